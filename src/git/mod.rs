//! Deploys by `git push`, using the host's `git`.
//!
//! ```text
//! ssh.rs, api/public/git.rs ─► receive.rs ─► git receive-pack ─► hook.rs ─► nodectl deploy
//!   authenticate        one per app                       its exit status accepts or rejects the push
//! ```

pub mod hook;
pub(crate) mod keys;
mod receive;
pub(crate) mod ssh;

pub(crate) use receive::Mode;
pub use receive::Receiver;

use crate::model::ids::AppName;

/// Open on every node while at least one SSH key is registered.
pub(crate) const SSH_PORT: u16 = 7422;

/// The reason that a push was refused, in words for the person who pushed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("git is not installed on this server: install it there, or use `nodectl deploy`")]
    GitMissing,
    #[error("another push to {0} is running: try again when it has finished")]
    Busy(AppName),
    #[error("{0}")]
    Refused(String),
    #[error("could not receive the push: {0}")]
    Io(#[from] std::io::Error),
}

/// The app that a repository path such as `/shop.git` names.
pub(crate) fn app_of(path: &str) -> Result<AppName, Error> {
    let name = path.trim_start_matches('~').trim_matches('/');
    let name = name.strip_suffix(".git").unwrap_or(name);
    AppName::new(name).map_err(|_| {
        Error::Refused(format!("invalid app name {name:?} in the remote's URL: use a-z, 0-9 and hyphens"))
    })
}
