//! Checks the changes that may take the last owner from a tenant.

use crate::transaction::Transaction;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::{Membership, Role};

impl Api {
    /// Adds `change` to `transaction`.
    ///
    /// Refuses to leave a tenant without an owner, unless that is forced or the caller is an administrator,
    /// who can appoint another. Returns a warning for each tenant that is left without one.
    pub(super) fn reduce_access(
        &self,
        transaction: &mut Transaction,
        change: TenantChange,
        is_forced: bool,
    ) -> Result<Vec<String>, Fault> {
        let state = transaction.state();
        let now = self.store.now();
        let must_keep_owner = !is_forced && !auth::is_administrator();
        if must_keep_owner {
            state.check_owner_remains(&change, now)?;
        }
        let ownerless = state.tenants_losing_last_owner(&change, now);
        // An owner must not learn of a member's other tenants.
        let kept = if auth::is_administrator() { kept_ownerships(state, &change) } else { Vec::new() };

        transaction.add(match change {
            change if must_keep_owner => Action::ChangeTenant(TenantChange::KeepingOwner(Box::new(change))),
            TenantChange::RevokeToken { id } => Action::RevokeToken { id },
            change => Action::ChangeTenant(change),
        })?;

        let warnings = ownerless.iter().map(|tenant| {
            format!(
                "tenant {tenant} has lost its last owner: an administrator can invite one with \
                 `nodectl tenant invite {tenant} --role owner`"
            )
        });
        Ok(warnings.chain(kept).collect())
    }
}

/// A warning for each login that outlasts `change` as the owner of a tenant that a user created.
fn kept_ownerships(state: &ClusterState, change: &TenantChange) -> Vec<String> {
    let mut warnings = Vec::new();
    for user in state.operators.values() {
        let ends = |held: &Membership| match change {
            TenantChange::RevokeToken { id } => held.token == *id,
            TenantChange::RemoveUser { user: id, tenant } => {
                *id == user.id && tenant.as_ref().is_none_or(|tenant| *tenant == held.grant.tenant)
            }
            _ => false,
        };
        let (ended, kept): (Vec<&Membership>, Vec<&Membership>) =
            user.memberships.iter().flatten().partition(|held| ends(held));
        if ended.is_empty() {
            continue;
        }

        let is_own = |held: &&Membership| {
            held.grant.role == Role::Owner && state.tenant(&held.grant.tenant).creator == Some(user.account())
        };
        warnings.extend(kept.into_iter().filter(is_own).map(|held| {
            let (name, tenant) = (user.label(), &held.grant.tenant);
            format!(
                "{name} still owns tenant {tenant}: to end the whole login, run `nodectl user rm '{name}'`"
            )
        }));
    }

    warnings
}
