//! The trash of a removed tenant, which a later tenant of the same name must not see.

use super::Effects;
use crate::app::volume::trash::DeletedVolume;
use crate::ids::TenantName;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::sync::Arc;

impl ClusterState {
    /// Gives the tenant's entries whose [`DeletedVolume::removed_tenant`] is `from` the value `to`.
    pub(crate) fn mark_tenant_trash(
        &mut self,
        tenant: &TenantName,
        from: Option<Timestamp>,
        to: Option<Timestamp>,
    ) {
        let own: Vec<_> = self.trash.values().filter(|it| is_of(it, tenant, from)).cloned().collect();
        for deleted in own {
            let marked = DeletedVolume { removed_tenant: to, ..DeletedVolume::clone(&deleted) };
            self.trash.insert(marked.key(), Arc::new(marked));
        }
    }

    /// Deletes the tenant's entries whose [`DeletedVolume::removed_tenant`] is `removed`.
    pub(crate) fn purge_tenant_trash(
        &mut self,
        fx: &mut Effects<'_>,
        tenant: &TenantName,
        removed: Option<Timestamp>,
    ) {
        self.retain_trash(fx, |_, deleted| !is_of(deleted, tenant, removed));
    }
}

fn is_of(deleted: &DeletedVolume, tenant: &TenantName, removed: Option<Timestamp>) -> bool {
    deleted.record.key.app.tenant == *tenant && deleted.removed_tenant == removed
}
