//! Names the login or token behind a call, so that its rights can be read again later.

use crate::ClusterState;
use crate::tenant::rights::Rights;
use crate::time::Timestamp;

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credential {
    /// The caller has no login or token.
    None,
    /// The Unix socket.
    Local,
    Login(u128),
    Token(String),
    /// The fingerprint of a `git push`'s key, whose rights depend on the tenant.
    SshKey(String),
    /// The leader deploys a commit of a connected repository.
    Repository {
        is_preview: bool,
    },
}

impl Credential {
    /// `None` once the credential is revoked or has expired.
    pub fn rights(&self, state: &ClusterState, now: Timestamp) -> Option<Rights> {
        match self {
            Credential::None | Credential::SshKey(_) | Credential::Repository { .. } => None,
            Credential::Local => Some(Rights::Administrator),
            Credential::Login(id) => state.operators.get(id)?.rights(now),
            Credential::Token(id) => {
                let token = state.tokens.get(id)?;
                token.expires_at.is_none_or(|at| at > now).then(|| Rights::of_grants(token.grants()))
            }
        }
    }
}
