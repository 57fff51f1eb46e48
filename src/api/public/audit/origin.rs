//! Finds the token behind a member's login or SSH key. A member can make any number of those, so the
//! log shares its room between tokens.

use crate::Store;
use crate::auth::{Call, Credential};
use crate::public::git::sponsor_of_key;
use nodectl_model::ClusterState;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::rights::Rights;

/// The `origin` of an entry of `call` in the log of `tenant`. Empty if the credential stands for itself.
pub(super) fn of_call(store: &dyn Store, call: &Call, tenant: Option<&TenantName>) -> String {
    if call.rights == Rights::Administrator {
        return String::new();
    }

    let state = store.view().state;
    let token = match &call.credential {
        Credential::Login(id) => token_of_login(&state, *id, tenant),
        Credential::SshKey(fingerprint) => match sponsor_of_key(&state, &call.tenant, fingerprint) {
            Some(Credential::Login(id)) => token_of_login(&state, id, tenant),
            Some(Credential::Token(id)) => Some(id),
            _ => None,
        },
        Credential::Token(_) | Credential::Local | Credential::None | Credential::Repository { .. } => None,
    };

    token.map(|id| format!("token {id}")).unwrap_or_default()
}

/// A tenant's log must not name the token of another tenant.
fn token_of_login(state: &ClusterState, id: u128, tenant: Option<&TenantName>) -> Option<String> {
    let mut memberships = state.operators.get(&id)?.memberships.iter().flatten();
    let held = memberships.find(|held| tenant.is_none_or(|tenant| held.grant.tenant == *tenant))?;
    Some(held.token.clone())
}
