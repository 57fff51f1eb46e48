//! Deploys from git: pushes (`git`), commits on a forge (GitHub, GitLab or Gitea), and previews of pull requests.
//!
//! ```text
//! a webhook ─► a mark in the state ─┐
//!                         a timer ──┴─► observe.rs ─► plan.rs ─► job.rs ─► git::Fetched::deploy
//!                                       asks the forge   pure     one for the branch, one per pull request
//! ```
//!
//! A webhook only says that the forge is worth a look, so its content, its order and its loss do not matter.
//! `leader.rs` runs the loops, and `records.rs` has their state. `ci.rs` judges the checks of a commit that waits for
//! them. Every deploy of a preview passes `confine.rs`.
//! `api` implements [`Platform`], [`Deployer`] and [`git::Gate`].

pub mod access;
mod ci;
pub mod client;
pub mod confine;
pub mod database;
pub mod git;
pub mod grants;
mod job;
pub mod leader;
mod observe;
pub mod paths;
mod plan;
pub mod previews;
pub mod records;
mod rename;

use nodectl_controller::fault::Fault;
use nodectl_controller::store::Store;
use nodectl_controller::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Grant;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// One server's access to connections and previews.
#[derive(Clone)]
pub struct Forge {
    pub store: Arc<dyn Store>,
    pub vault: Option<Vault>,
    /// `None` if this server keeps no repositories.
    pub receiver: Option<Arc<git::Receiver>>,
    pub platform: Arc<dyn Platform>,
    /// Cancelled when the server stops.
    pub stopping: CancellationToken,
}

/// The services of the API that previews and commit statuses use.
#[tonic::async_trait]
pub trait Platform: Send + Sync {
    /// The URL to show for an app: one with HTTPS and a real host name, if it has one.
    fn main_url(&self, state: &ClusterState, app: &AppKey) -> String;

    /// Starts a preview's fork of `original`, unless it exists.
    async fn fork_for_preview(&self, original: &AppKey, fork: &AppKey) -> Result<(), Fault>;

    /// Starts the removal of a database with its data.
    async fn purge_database(&self, key: &AppKey) -> Result<(), Fault>;
}

/// Serves the API to the deploy of a fetched commit.
pub trait Deployer: Send + Sync {
    fn push_commit(&self, app: AppKey, author: Author) -> git::Push;
}

/// A connection as the caller of the API.
pub struct Author {
    pub name: String,
    pub grant: Grant,
    pub is_preview: bool,
    /// The deploy loses its rights once this is false.
    pub is_valid: Validity,
}

pub type Validity = Box<dyn Fn(&dyn Store) -> bool + Send>;

impl Forge {
    fn vault(&self) -> Result<&Vault, Fault> {
        self.vault.as_ref().ok_or_else(|| Fault::Internal("this server has no key for secrets".into()))
    }

    async fn report_service(&self, used: &ClusterState, service: Service, error: Option<String>) {
        nodectl_controller::services::report(&*self.store, used, service, error).await;
    }
}

impl From<git::Error> for Fault {
    fn from(error: git::Error) -> Self {
        let message = error.to_string();
        match error {
            git::Error::Denied(_) | git::Error::Refused(_) | git::Error::DeployFailed { .. } => {
                Fault::Invalid(message)
            }
            git::Error::Busy(_) | git::Error::GitMissing => Fault::Conflict(message),
            git::Error::Io(cause) => Fault::Internal(format!("could not run git: {cause}")),
        }
    }
}
