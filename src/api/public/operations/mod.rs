//! Stored operations: the RPCs that start them, and the effects that their steps request. The crate `operations` has
//! the decisions, and `controller::operations` the loop that calls [`Performer::perform`].

mod data_rollback;
mod database_effects;
mod database_import;
mod database_password;
mod database_restore;
mod database_upgrade;
mod node_restart;
mod project_data;
mod project_deploy;
mod project_rollout;
mod replaced;
mod service;
pub(crate) mod show;
mod standby;
mod start;
mod volume_copy;
mod volume_effects;
pub(crate) mod volume_move;

pub use node_restart::Restarter;

use crate::auth::{self, Call, Credential, Requirement, Rule};
use crate::listen::Origin;
use crate::{Api, Fault};
use futures_util::FutureExt;
use nodectl_controller::operations::Performer;
use nodectl_model::ClusterState;
use nodectl_model::ids::{NodeId, TenantName};
use nodectl_model::operation::Operation;
use nodectl_model::tenant::rights::{Rights, Role};
use nodectl_operations::{Effect, Reply, Request};
use nodectl_pki::mesh::Caller;
use std::sync::Arc;

#[nodectl_macros::async_impl]
impl Performer for Api {
    fn node_id(&self) -> Option<NodeId> {
        self.node
    }

    async fn perform(&self, request: Box<Request>) -> Result<Reply, Fault> {
        let Request { effect, state, operation, .. } = *request;
        let work = match (effect, &operation) {
            (Effect::Authorize, Some(operation)) => {
                return Ok(Reply::Flag(self.is_authorized(&state, operation)));
            }
            (Effect::Database(database, effect), Some(operation)) => {
                database_effects::perform(self, &state, operation, database, effect).boxed()
            }
            (Effect::Project(project, effect), Some(operation)) => {
                project_data::perform(self, &state, operation, project, effect).boxed()
            }
            (Effect::Rollout(effect), Some(operation)) => {
                project_rollout::perform(self, &state, operation, effect).boxed()
            }
            (Effect::RollBack { app, release }, Some(operation)) => {
                data_rollback::roll_back(self, &state, operation, app, release).boxed()
            }
            (Effect::Roll { app, force }, _) => database_effects::roll(self, &state, app, force).boxed(),
            (Effect::Node(effect), _) => node_restart::perform(self, &state, effect).boxed(),
            (Effect::Volume(effect), _) => volume_effects::perform(self, &state, *effect).boxed(),
            (Effect::Standby(standby, effect), _) => standby::perform(self, &state, *standby, effect).boxed(),
            _ => return Err(Fault::Internal("the API cannot perform this effect".into())),
        };
        match &operation {
            Some(operation) => {
                auth::scope(Arc::new(call_of(operation)), Some(self.store.clone()), work).await
            }
            None => work.await,
        }
    }

    async fn record_project_backups(&self) {
        project_data::scheduled::run(self).await;
    }
}

impl Api {
    fn is_authorized(&self, state: &ClusterState, operation: &Operation) -> bool {
        let author = &operation.author;
        let suffice = |rights: Rights| match author.rights {
            Rights::Administrator => rights == Rights::Administrator,
            Rights::Member(_) => operation.is_allowed_for(state, &rights),
        };
        match &author.credential {
            Credential::Login(_) | Credential::Token(_) => {
                author.credential.rights(state, self.store.now()).is_some_and(suffice)
            }
            Credential::SshKey(fingerprint) => {
                super::git::keys::rights_of(&*self.store, fingerprint).into_iter().any(suffice)
            }
            Credential::Local | Credential::None | Credential::Repository { .. } => true,
        }
    }
}

fn call_of(operation: &Operation) -> Call {
    let author = operation.author.clone();
    let method = format!("operation {}", operation.id);
    Call {
        credential: author.credential,
        name: author.name,
        rights: author.rights,
        tenant: operation.tenant.clone().unwrap_or_else(TenantName::default_tenant),
        rule: Rule::write(Requirement::App(Role::Deployer)),
        ..Call::anonymous(Origin { caller: Caller::Stranger, source: None }, &method)
    }
}
