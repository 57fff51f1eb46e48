//! Names the volumes on which a release may have migrated data, so that the previous one can no longer open it. Pure.

use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::may_have_migrated;

/// The volumes that new code has taken over from the previous release, each with the time from which a write
/// is the new release's. One that an old instance still uses is left out: old code evidently can open it.
pub(super) fn used_by<'a>(
    state: &'a ClusterState,
    deployment: &'a Deployment,
) -> Vec<(&'a VolumeRecord, Timestamp)> {
    let app = &deployment.app;
    let previous = deployment.previous.and_then(|number| state.release(app, number));
    let Some(previous) = previous.filter(|_| may_have_migrated(state, deployment)) else {
        return Vec::new();
    };
    let mounts = |instance: &Instance, key: &VolumeKey| {
        let release = state.release(app, instance.release);
        let process = release.and_then(|release| release.spec.processes.get(&instance.process));
        process.is_some_and(|process| process.mounts_volume(app, instance.slot, key))
    };
    let command_began = command_began(state, deployment);
    let releases = [deployment.release, state.running_release(deployment)];

    let mut used = Vec::new();
    for volume in state.volumes.values().filter(|volume| volume.key.app.tenant == app.tenant) {
        let key = &volume.key;
        if !previous.spec.processes.values().any(|process| process.mounts_volume(app, key.slot, key)) {
            continue;
        }

        let users = || state.instances_of(app).filter(|it| mounts(it, key));
        let has_old_user = users().any(|it| !releases.contains(&it.release) && it.desired == Desired::Run);
        let new_users = users().filter(|it| releases.contains(&it.release));
        let since = new_users.map(|it| it.created_at).chain(command_began).min();
        used.extend(since.filter(|_| !has_old_user).map(|since| (&**volume, since)));
    }
    used
}

/// The time of the release command's start, or an earlier one if its instance is forgotten. It runs beside the old
/// instance, whose later writes therefore count too.
fn command_began(state: &ClusterState, deployment: &Deployment) -> Option<Timestamp> {
    let (_, command) = state.release(&deployment.app, deployment.release)?.spec.release_command()?;
    let instance = state.instance(deployment.command.filter(|_| !command.container.skips_volumes)?);
    Some(instance.map_or(deployment.started_at, |instance| instance.created_at))
}

/// The reason for keeping a release that has written to `volume`.
pub(super) fn describe(volume: &VolumeKey) -> String {
    format!("it has written to volume {volume}, which the previous release may be unable to open")
}
