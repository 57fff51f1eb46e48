//! Removes a tenant, and says what becomes of its trash and its backups.

use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::finding::{Finding, Means, code};
use nodectl_model::ids::TenantName;
use nodectl_model::inventory::Removal;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::time::Duration;

/// Below the CLI's timeout for a purge.
const PURGE_WAIT: Duration = Duration::from_mins(2);

impl Api {
    /// With `purge`, a name without a tenant loses the data of all tenants that it has had.
    pub(super) async fn remove_tenant_and_data(
        &self,
        tenant: TenantName,
        purge: bool,
    ) -> Result<v1::RemoveTenantReply, Fault> {
        let state = self.view(false).await?.state;
        let removed = state.removed_tenants(&tenant, self.store.now());
        if purge && !state.has_tenant(&tenant) && (!removed.is_empty() || state.is_purging(&tenant)) {
            removed.iter().try_for_each(|created_at| check_deletable(&state, &tenant, *created_at))?;
            for created_at in removed {
                self.change_tenant(TenantChange::Purge { tenant: tenant.clone(), created_at }).await?;
            }
            self.await_purge(&tenant).await?;
            return Ok(v1::RemoveTenantReply::default());
        }

        state.check_tenant_unused(&tenant)?;
        let findings = findings(&state, &tenant, purge)?;
        forecast::add_findings(&findings);

        let purges_later = purge && state.keeps_data_of_removed_tenants();
        let purged_since = if purges_later { state.tenant_data_since(&tenant) } else { None };
        if let Some(created_at) = purged_since {
            check_deletable(&state, &tenant, created_at)?;
        }

        self.change_tenant(TenantChange::Remove { tenant: tenant.clone() }).await?;
        if let Some(created_at) = purged_since {
            self.change_tenant(TenantChange::Purge { tenant: tenant.clone(), created_at }).await?;
            self.await_purge(&tenant).await?;
        }
        Ok(v1::RemoveTenantReply { findings: findings.iter().map(v1::Finding::from).collect() })
    }

    /// Waits until the leader has deleted the backups.
    async fn await_purge(&self, tenant: &TenantName) -> Result<(), Fault> {
        let is_pending = |state: &ClusterState| state.is_purging(tenant) && are_backups_on(state);
        if self.is_dry_run {
            return Ok(());
        }

        let mut watch = self.store.watch();
        let _ = tokio::time::timeout(PURGE_WAIT, async {
            while is_pending(&self.store.view().state) && watch.changed().await.is_some() {}
        })
        .await;
        if is_pending(&self.store.view().state) {
            return Err(Fault::Conflict(format!(
                "tenant {tenant} is removed, but its backups are not deleted yet: the store or a node that holds backups \
                 may be down. The cluster goes on, and `nodectl tenant rm {tenant} --purge` waits again"
            )));
        }
        Ok(())
    }
}

fn are_backups_on(state: &ClusterState) -> bool {
    state.backup_store().is_some_and(|store| store.is_on)
}

fn check_deletable(state: &ClusterState, tenant: &TenantName, created_at: Timestamp) -> Result<(), Fault> {
    if are_backups_on(state) || !state.has_backups_of(tenant, created_at) {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "nothing was changed, because backups are off, so those of {tenant} cannot be deleted: an administrator turns \
         them on with `nodectl backups set --store STORE`"
    )))
}

/// The copies that the removal deletes, or a note that they stay. `purge` is the consent to delete them.
fn findings(state: &ClusterState, tenant: &TenantName, purge: bool) -> Result<Vec<Finding>, Fault> {
    let mut losses = state.losses(&Removal::Tenant(tenant), state.now);
    if !state.keeps_data_of_removed_tenants() {
        // The trash is then deleted in any case, and the backups in none.
        losses.retain(|loss| loss.code != code::LOST_BACKUP);
        if !purge && let Some(loss) = losses.iter().find(|loss| loss.lacks_consent(&[])) {
            return Err(Fault::Conflict(format!(
                "not removed: {}; to keep it, finish the upgrade to 0.9 first, and to delete it, add --purge",
                loss.text
            )));
        }
    } else if !purge && !losses.is_empty() {
        // Such a volume never expires, and no list would show it any more.
        if let Some(protected) = losses.iter().find(|loss| loss.code == code::LOST_LAST_COPY) {
            return Err(Fault::Conflict(format!("not removed: {}", protected.sentence())));
        }
        let undelete = Means::Command(format!("nodectl tenant add {tenant} --undelete"));
        let note =
            Finding::note(tenant, format!("the trash and the backups of {tenant} stay until they expire"));
        return Ok(vec![note.with_remedy("get them back as an administrator", undelete)]);
    }

    let warning = |loss: Finding| Finding::warning(loss.subject, loss.text).with_code(&loss.code);
    Ok(losses.into_iter().map(warning).collect())
}
