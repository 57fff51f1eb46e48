//! Commits the changes that may take the last owner from a tenant.

use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::LEVEL_3;
use nodectl_model::command::Action;
use nodectl_model::tenant::change::TenantChange;

impl Api {
    /// Refuses to leave a tenant without an owner, unless that is forced or the caller is an administrator,
    /// who can appoint another. Returns a warning for each tenant that is left without one.
    pub(super) async fn reduce_access(
        &self,
        state: &ClusterState,
        change: TenantChange,
        is_forced: bool,
    ) -> Result<Vec<String>, Fault> {
        let (now, must_keep_owner) = (self.store.now(), !is_forced && !auth::is_administrator());
        if must_keep_owner {
            state.check_owner_remains(&change, now)?;
        }
        let ownerless = state.tenants_losing_last_owner(&change, now);

        match change {
            change if must_keep_owner && state.feature_level >= LEVEL_3 => {
                self.change_tenant(TenantChange::KeepingOwner(Box::new(change))).await?;
            }
            TenantChange::RevokeToken { id } => {
                self.store.propose(&self.by(), Action::RevokeToken { id }).await?;
            }
            change => self.change_tenant(change).await?,
        }

        let warnings = ownerless.iter().map(|tenant| {
            format!(
                "tenant {tenant} has lost its last owner: an administrator can invite one with \
                 `nodectl tenant invite {tenant} --role owner`"
            )
        });
        Ok(warnings.collect())
    }
}
