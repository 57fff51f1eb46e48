//! Refuses a deploy or an edit after which an app would serve without one of its volumes, unless the caller consents.
//!
//! Rollbacks, reverts and changes of config keep the volumes, and do not come here.

use crate::Fault;
use crate::public::workloads::rollout::deploy::Prepared;
use crate::public::workloads::storage::volume_warnings::{mounts, unmounted_volumes};
use nodectl_model::cluster::features::LEVEL_8;

/// The volumes that the app's active release mounts, and the new one does not.
///
/// Empty below level 8, because an older server drops the consent from the requests that it stores.
pub(crate) fn find(prepared: &Prepared) -> Vec<String> {
    let Prepared { state, app, spec, .. } = prepared;
    let active = state.app(app).and_then(|app| state.active_release(app));
    let Some(active) = active.filter(|_| state.feature_level >= LEVEL_8) else { return Vec::new() };

    let mut records = unmounted_volumes(state, app, spec);
    // A rollout that is already leaving a volume has had the consent.
    records.retain(|record| mounts(app, &active.spec, record));
    records.iter().map(|record| record.key.to_string()).collect()
}

pub(crate) fn check(prepared: &Prepared, has_consent: bool) -> Result<(), Fault> {
    let volumes = find(prepared);
    if has_consent || volumes.is_empty() {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "app {} would run without the data of volume {}, so nothing was changed: keep the mount, or use --yes \
         (nodectl 0.8 or later; leave_volumes in the API)",
        prepared.app,
        volumes.join(", ")
    )))
}
