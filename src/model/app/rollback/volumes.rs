//! Gives an old release the volumes that the app mounts now. Start at [`keep`].

use crate::ClusterState;
use crate::app::volume::Mount;
use crate::app::volume::separate_volumes::has_several_instances;
use crate::app::{AppSpec, ProcessSpec};
use crate::ids::{AppKey, ProcessName};
use crate::project::main_process;
use std::collections::BTreeSet;

/// Mounts the volumes of each process of `present` in the process of that name. Returns those whose mount changed.
pub(super) fn keep(
    state: &ClusterState,
    app: &AppKey,
    spec: &mut AppSpec,
    present: &AppSpec,
) -> BTreeSet<String> {
    let serving = state.app(app).and_then(|it| state.release(app, it.serving?));
    // The volume of a rollout that is stuck may be the reason, and has no data unless it was created.
    let is_in_use = |volume: &str| {
        let mut mounts = serving.iter().flat_map(|it| it.spec.processes.values()).flat_map(|it| &it.mounts);
        mounts.any(|mount| mount.volume_name() == Some(volume))
            || state.volumes_of(app).any(|record| record.key.name == volume)
    };

    let mut names = BTreeSet::new();
    for (name, wanted) in &present.processes {
        let name = &former_name(name, spec, present);
        for mount in &wanted.mounts {
            let Some(volume) = mount.volume_name().filter(|volume| is_in_use(volume)) else { continue };
            let belongs_to_another = spec.processes.iter().any(|(other, process)| {
                let keeps_it = present.processes.get(other).is_some_and(|it| position(it, volume).is_some());
                other != name && !keeps_it && process.volumes().any(|it| it == volume)
            });
            let Some(process) = spec.processes.get_mut(name).filter(|_| !belongs_to_another) else {
                continue;
            };

            if mount_in(process, mount, volume, wanted) {
                names.insert(volume.to_owned());
            }
        }
    }

    // Two releases cannot run side by side on one volume.
    if !names.is_empty() && spec.deploy.strategy.tries_first() {
        spec.deploy.strategy = present.deploy.strategy;
        spec.deploy.canary = None;
        spec.deploy.auto_promote = true;
    }
    names
}

/// The name in `spec` of a process of `present`. Only a renamed main process can be recognized.
fn former_name(name: &ProcessName, spec: &AppSpec, present: &AppSpec) -> ProcessName {
    let is_renamed = !spec.processes.contains_key(name) && main_process(present) == Some(name);
    let former = main_process(spec).filter(|former| is_renamed && !present.processes.contains_key(*former));
    former.unwrap_or(name).clone()
}

/// Returns whether the process has changed. A volume that it has already stays at the path that its code expects.
fn mount_in(process: &mut ProcessSpec, mount: &Mount, volume: &str, wanted: &ProcessSpec) -> bool {
    match position(process, volume) {
        Some(at) if process.mounts[at].is_shared() == mount.is_shared() => return false,
        Some(at) => process.mounts[at].source = mount.source.clone(),
        None => {
            process.mounts.retain(|other| other.path != mount.path);
            process.mounts.push(mount.clone());
        }
    }

    let mounted: BTreeSet<&str> = process.mounts.iter().filter_map(Mount::volume_name).collect();
    process.backups.retain(|name, _| mounted.contains(name.as_str()));
    process.backups.extend(wanted.backups.get(volume).map(|backup| (volume.to_owned(), backup.clone())));
    process.placement.standby = wanted.placement.standby;

    // Further instances would each start with an empty volume.
    if !mount.is_shared() && (has_several_instances(process, None) || has_several_instances(wanted, None)) {
        process.count = wanted.count;
        process.autoscale.clone_from(&wanted.autoscale);
        process.schedule.clone_from(&wanted.schedule);
        process.placement.extent = wanted.placement.extent;
    }
    true
}

fn position(process: &ProcessSpec, volume: &str) -> Option<usize> {
    process.mounts.iter().position(|mount| mount.volume_name() == Some(volume))
}
