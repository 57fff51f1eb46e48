//! Deploys by `git push`, using the host's `git`.
//!
//! ```text
//! ssh.rs, or HTTPS in `api` ─► receive.rs ─► git receive-pack ─► hook.rs ─► driver::child
//!   authenticate        one per app                       its exit status accepts or rejects the push
//! ```
//!
//! The deploy calls the API through a socket of its own, which has only the pusher's rights.
//! `fetch.rs` runs the same hook on a commit that the server has fetched from another repository, and `linked.rs`
//! adds its submodules and Git LFS files.

mod checkout;
mod fetch;
mod gate;
pub mod hook;
pub mod keys;
mod lfs;
mod linked;
mod protocol;
mod receive;
mod relay;
mod remote;
mod scope;
mod source;
pub mod ssh;
mod tree;

pub use fetch::{DeployOptions, Fetched};
pub use gate::{Gate, Push};
pub use linked::LinkPolicy;
pub use receive::Mode;
pub use receive::Receiver;
pub use relay::Destinations;
pub use remote::Remote;
pub use source::Source;

use nodectl_driver::child::Origin;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, AppName, TenantName};

/// Open on every node while at least one SSH key is registered.
pub const SSH_PORT: u16 = 7422;

/// The reason that a push was refused, in words for the person who pushed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("git is not installed on this server: install it there, or use `nodectl deploy`")]
    GitMissing,
    #[error("another push to {0} is running: try again when it has finished")]
    Busy(AppName),
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Refused(String),
    #[error("the deploy failed; its output has the cause")]
    DeployFailed {
        /// For a caller who does not see that output.
        cause: Option<String>,
    },
    #[error("could not receive the push: {0}")]
    Io(#[from] std::io::Error),
}

/// The app of a push, and the directory of the repository that holds its source.
#[derive(Debug)]
pub struct Destination {
    pub app: AppKey,
    /// Empty for the repository's root.
    pub subdirectory: String,
}

/// Parses the path of a remote's URL: `/[TENANT/]APP.git[/SUBDIRECTORY]`.
pub fn destination_of(path: &str, default_tenant: &TenantName) -> Result<Destination, Error> {
    let (repository, subdirectory) = path.split_once(".git/").unwrap_or((path, ""));
    if subdirectory.contains(char::is_control) || subdirectory.split('/').any(|name| name == "..") {
        return Err(Error::Refused(format!("invalid directory {subdirectory:?} in the remote's URL")));
    }

    let subdirectory = subdirectory.trim_matches('/').to_owned();
    Ok(Destination { app: app_of(repository, default_tenant)?, subdirectory })
}

/// A directory of a repository as a user writes it, without the slashes around it. Empty for the root.
pub fn subdirectory_of(text: &str) -> Result<String, Error> {
    let names: Vec<&str> = text.trim().split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if text.contains(char::is_control) || names.contains(&"..") {
        return Err(Error::Refused(format!("{text:?} is not a directory inside the repository")));
    }
    Ok(names.join("/"))
}

/// The record with which an app remembers a repository that this server fetched.
pub fn origin(url: &str, reference: &str, directory: &str) -> Origin {
    let directory = match Selection::of(directory) {
        Selection::File(path) => path,
        selection => selection.directory(),
    };
    Origin { url: url.to_owned(), reference: reference.to_owned(), directory: directory.to_owned() }
}

/// The part of a repository to deploy. A path that ends in a file settles whether that is an app or a project.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Selection<'a> {
    Directory(&'a str),
    /// The directory of a `Dockerfile` or `nodectl.toml`.
    App(&'a str),
    /// A Compose file, which may refer to the whole repository.
    Project(&'a str),
    /// The file of another platform, or a Dockerfile whose build may need the whole repository.
    File(&'a str),
}

impl<'a> Selection<'a> {
    pub fn of(path: &'a str) -> Self {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        match (name, name.rsplit_once('.')) {
            _ if nodectl_project::ways::is_named_from_top(path) => Self::File(path),
            ("Dockerfile" | "nodectl.toml", _) => Self::App(directory),
            (_, Some((_, "yaml" | "yml"))) => Self::Project(path),
            _ => Self::Directory(path),
        }
    }

    /// Empty for the repository's root.
    pub fn directory(self) -> &'a str {
        match self {
            Self::Directory(directory) | Self::App(directory) => directory,
            Self::Project(_) | Self::File(_) => "",
        }
    }
}

/// The app that a repository path names: `/billing/shop.git`, or `/shop.git` in `default_tenant`.
fn app_of(path: &str, default_tenant: &TenantName) -> Result<AppKey, Error> {
    let path = path.trim_start_matches('~').trim_matches('/');
    let path = path.strip_suffix(".git").unwrap_or(path);
    let (tenant, app) = path.split_once('/').unwrap_or((default_tenant.as_str(), path));
    let invalid = |kind: &str, name: &str| {
        Error::Refused(format!("invalid {kind} name {name:?} in the remote's URL: use a-z, 0-9 and hyphens"))
    };
    Ok(AppKey {
        tenant: TenantName::new(tenant).map_err(|_| invalid("tenant", tenant))?,
        app: AppName::new(app).map_err(|_| invalid("app", app))?,
    })
}

/// The directory of an app's repository. With the time in it, a later tenant of the same name
/// inherits none.
pub fn directory_name(state: &ClusterState, key: &AppKey) -> String {
    if key.tenant.is_default() {
        return key.app.to_string();
    }
    let created_at_ms = state.tenant_created_at(&key.tenant).map_or(0, |time| time.unix_ms);
    format!("{}.{}.{created_at_ms}", key.app, key.tenant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_an_app_and_optionally_its_tenant() {
        for (path, app) in [
            ("/shop.git", Some("shop")),
            ("~/shop", Some("shop")),
            ("/billing/shop.git/", Some("billing/shop")),
            ("/../shop.git", None),
            ("/billing/shop/x.git", None),
        ] {
            let key = app_of(path, &TenantName::default_tenant()).ok();
            assert_eq!(key.map(|key| key.qualified()).as_deref(), app, "{path}");
        }
    }

    #[test]
    fn a_directory_may_follow_the_repository() {
        let parse = |path| {
            let found = destination_of(path, &TenantName::default_tenant()).ok()?;
            Some(format!("{} {}", found.app.qualified(), found.subdirectory))
        };
        assert_eq!(parse("/billing/shop.git/apps/api/").unwrap(), "billing/shop apps/api");
        assert_eq!(parse("/shop.git/").unwrap(), "shop ");
        assert_eq!(parse("/shop.git/a/../.."), None);
    }
}
