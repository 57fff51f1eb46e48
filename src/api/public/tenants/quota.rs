//! The parts of quotas that need more than the state machine has: pushed content, and the sizes of volumes.

use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use nodectl_controller::volume_sizes::VolumeMeter;
use nodectl_images::registry::usage::attached_bytes;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::quota::Quota;
use nodectl_model::tenant::reservation::Reservation;
use nodectl_scheduler::explain::Subject;

#[nodectl_macros::async_impl]
impl VolumeMeter for Api {
    async fn measure_volume(&self, record: &VolumeRecord) -> Option<u64> {
        Some(self.host.volume_usage(record).await.ok()?.unwrap_or_default().bytes)
    }
}

/// Everything that counts against the tenant's quota.
pub(super) fn usage(state: &ClusterState, tenant: &TenantName) -> Reservation {
    let image_bytes = attached_bytes(state, tenant, None);
    state.tenant_usage(tenant).plus(Reservation { image_bytes, ..Reservation::default() })
}

/// Refuses an image that does not fit under `name`. `apply` checks again, but without the pushed content.
pub(crate) fn check_image(
    state: &ClusterState,
    tenant: &TenantName,
    name: &str,
    image: &ImageRecord,
) -> Result<(), Fault> {
    if state.tenant(tenant).quota.image_bytes.is_none() {
        return Ok(());
    }
    Ok(state.check_image_quota(tenant, (name, image), attached_bytes(state, tenant, None))?)
}

/// `requested`, with the limits of `current` that a request without `replaces_all` keeps.
pub(super) fn keep_unknown_limits(requested: Quota, current: Quota) -> Quota {
    Quota {
        builds: requested.builds.or(current.builds),
        image_bytes: requested.image_bytes.or(current.image_bytes),
        volumes: requested.volumes.or(current.volumes),
        volume_bytes: requested.volume_bytes.or(current.volume_bytes),
        ..requested
    }
}

/// For the dry run of a new quota.
pub(super) fn report_change(state: &ClusterState, tenant: &TenantName, new: Quota) {
    let old = state.tenant(tenant).quota;
    if new != old {
        forecast::add_effects([format!("The quota of tenant {tenant} becomes: {new}. It is now: {old}.")]);
    }
    forecast::add_warnings(overruns(state, tenant, new));
}

/// Lines for `nodectl why APP`: the limits that its tenant is over.
pub(crate) fn explain(state: &ClusterState, subject: &Subject) -> Vec<String> {
    let Subject::App(app) = subject else { return Vec::new() };
    overruns(state, &app.tenant, state.tenant(&app.tenant).quota)
}

fn overruns(state: &ClusterState, tenant: &TenantName, quota: Quota) -> Vec<String> {
    if quota.is_unlimited() {
        return Vec::new();
    }

    let overruns = quota.describe_overruns(usage(state, tenant));
    overruns
        .iter()
        .map(|overrun| format!("tenant {tenant} is over its quota and cannot grow: {overrun}"))
        .collect()
}
