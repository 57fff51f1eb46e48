//! The warnings of changes that delete a volume or leave its data behind. Each names one volume.

use crate::public::dry_runs::forecast;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::copies::program;
use nodectl_model::finding::{self, Finding, Means, code};
use nodectl_model::ids::{AppKey, NodeName};
use nodectl_model::task::Task;
use nodectl_scheduler::standby::{groups, last_copies_on};
use std::collections::BTreeSet;
use std::sync::Arc;

/// For deploying `spec`: one for each of [`unmounted_volumes`], and for each withdrawn standby.
pub(crate) fn unmounted(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Vec<String> {
    let mut warnings: Vec<Finding> =
        unmounted_volumes(state, app, spec).iter().map(|record| unmount_warning(record)).collect();
    warnings.extend(withdrawn_standbys(state, app, spec));
    finding::notes(&warnings)
}

pub(crate) fn unmount_warning(record: &VolumeRecord) -> Finding {
    let key = &record.key;
    let text = format!(
        "this release does not mount volume {key}: its data stays on disk, unused, until a release mounts {:?} again",
        key.name
    );
    Finding::warning(key, text)
        .with_remedy("delete it afterwards", Means::Command(format!("nodectl volume rm {key}")))
}

/// The volumes that the app mounts now and would not with `spec`. A new app is compared with the volumes that an
/// earlier app of its name left.
pub(crate) fn unmounted_volumes(
    state: &ClusterState,
    app: &AppKey,
    spec: &AppSpec,
) -> Vec<Arc<VolumeRecord>> {
    let current: Vec<_> = state.app(app).into_iter().flat_map(|app| state.current_releases(app)).collect();
    let is_unmounted = |record: &&Arc<VolumeRecord>| {
        let was_mounted =
            current.is_empty() || current.iter().any(|release| mounts(app, &release.spec, record));
        was_mounted
            && !mounts(app, spec, record)
            && state.sharers_of(&record.key).iter().all(|it| it.key == *app)
    };

    let shared: BTreeSet<_> = current.iter().flat_map(|release| release.spec.shared_volumes(app)).collect();
    let of_others = shared.iter().filter(|key| key.app != *app).filter_map(|key| state.volumes.get(key));
    state.volumes_of(app).chain(of_others).filter(is_unmounted).cloned().collect()
}

/// For deploying `spec`: the volumes that would lose their standby.
pub(crate) fn withdrawn_standbys(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Vec<Finding> {
    let mut warnings = Vec::new();
    for VolumeRecord { key, .. } in groups(state, app).into_iter().flat_map(|group| group.volumes) {
        if !spec
            .processes
            .values()
            .any(|it| it.placement.standby.is_some() && it.mounts_volume(app, key.slot, &key))
        {
            let text = format!(
                "this release has no standby for volume {key}, so its standby is deleted: deploy with the \
                 `standby` key to have one"
            );
            warnings.push(Finding::warning(&key, text));
        }
    }
    warnings
}

/// The commands of `run --volumes` that keep the app's instances from starting.
pub(crate) fn opened_by_tasks(state: &ClusterState, app: &AppKey) -> Vec<Finding> {
    let warning = |Task { id, volumes, created_by, .. }: Task| {
        let text = format!(
            "the command {id} of {created_by} has mounted volume {app}/{}, so its instance cannot start before that ends",
            volumes.join(", ")
        );
        Finding::warning(app, text)
            .with_remedy("end it", Means::Command(format!("nodectl job task cancel {id}")))
    };
    state.tasks_with_volumes(app).into_iter().map(warning).collect()
}

pub(crate) fn mounts(app: &AppKey, spec: &AppSpec, record: &VolumeRecord) -> bool {
    spec.processes.values().any(|process| process.mounts_volume(app, record.key.slot, &record.key))
}

/// For removing volumes without `--purge`. `noun` precedes each name.
pub(crate) fn deleted<'a>(
    state: &ClusterState,
    records: impl IntoIterator<Item = &'a Arc<VolumeRecord>>,
    noun: &str,
) -> Vec<String> {
    let warning = |record: &Arc<VolumeRecord>| {
        let key = &record.key;
        let outcome = if state.can_trash(record) {
            format!(
                "goes to the trash for a week, space permitting: `{} volume undelete {key}` brings it back",
                program(&key.app)
            )
        } else {
            "is forgotten: its data remains only on a node that left the cluster".to_owned()
        };
        let text = format!("{noun} {key} {outcome}");
        // A dry run has all these volumes in one of its losses.
        if state.can_trash(record) {
            forecast::record_findings(&[Finding::note(key, &text).with_code(code::FORECAST)]);
        }
        format!("warning: {text}")
    };

    records.into_iter().map(warning).collect()
}

pub(crate) fn purged<'a>(records: impl IntoIterator<Item = &'a Arc<VolumeRecord>>) -> Vec<String> {
    records.into_iter().map(|record| format!("warning: volume {} is deleted for good", record.key)).collect()
}

/// For removing an app without `--purge`.
pub(crate) fn kept_secrets(state: &ClusterState, app: &AppKey) -> Option<String> {
    let variables = state.secrets_outlasting(app);
    (!variables.is_empty()).then(|| {
        format!(
            "its secrets stay as long as its data and backups, and the next app named {app} gets them: {}",
            variables.join(", ")
        )
    })
}

/// For `join --replace`, which removes the node `name`.
pub(crate) fn stranded(state: &ClusterState, name: &NodeName) -> Vec<String> {
    let replaced = state.nodes.values().filter(|node| node.name == *name);
    let warning = |record: Arc<VolumeRecord>| {
        let key = &record.key;
        format!(
            "replacing {name} strands volume {}/{}.{}: its only copy is in the old node's data directory; see `nodectl help volume adopt`",
            key.app.qualified(),
            key.name,
            key.slot
        )
    };

    let only_copies = replaced.flat_map(|node| {
        state.volumes_on(node.id).cloned().chain(last_copies_on(state, node.id).into_iter().map(Arc::new))
    });
    only_copies.map(warning).collect()
}

/// For a volume that came back on another node than its instance's other volumes.
pub(crate) fn split_slot(state: &ClusterState, record: &VolumeRecord) -> Option<String> {
    let key = &record.key;
    let sibling = state.volumes_of(&key.app).find(|other| {
        other.process == record.process && other.key.slot == key.slot && other.node != record.node
    })?;
    Some(format!(
        "warning: volumes {key} and {} are on different nodes, so no instance can mount both: see `nodectl help volume move`",
        sibling.key
    ))
}
