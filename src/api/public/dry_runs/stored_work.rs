//! Describes stored operations and queued restores from their records, which are all that the leader acts on.

use super::effects::{app_name, volume_name};
use super::forecast::Effect;
use crate::auth;
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::Subject;
use nodectl_model::cluster::node::Node;
use nodectl_model::database::origin::Point;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::operation::{
    DatabasePassword, DatabaseReplacement, NodeLeave, NodeRestart, Operation, Plan, ProjectData, VolumeMove,
};
use nodectl_operations::backups::job::{Replacement, Task};
use nodectl_operations::database::relocation;
use nodectl_operations::database::replacement::named_by;
use nodectl_operations::project_data::undo_entry;
use nodectl_scheduler::volume_drain::groups_on;
use std::collections::BTreeSet;

/// The effects of a new operation, apart from those on releases and instances, which its handler rehearses.
pub(crate) fn of_operation(state: &ClusterState, operation: &Operation) -> Vec<Effect> {
    match &operation.plan {
        Plan::DatabaseReplacement(plan) => {
            plain(of_replacement(state, &operation.app_key(&plan.source), plan))
        }
        Plan::DatabasePassword(plan) => plain(of_password(state, &operation.app_key(&plan.database), plan)),
        Plan::ProjectData(plan) if plan.is_restore => of_project_restore(state, plan),
        Plan::ProjectData(plan) => {
            let stopped = listed(&plan.stopped).map(|apps| format!("Stops {apps} during the backup."));
            plain([format!("Backs up project {}.", plan.name)].into_iter().chain(stopped))
        }
        Plan::ProjectRollout(plan) => {
            let backup = plan.deploy.as_ref().and_then(|deploy| deploy.backup);
            Vec::from_iter(backup.map(|_| Effect::side(format!("Backs up project {} first.", plan.name))))
        }
        Plan::NodeRestart(plan) => plain(of_restart(state, plan)),
        Plan::NodeLeave(plan) => of_leave(state, plan),
        Plan::VolumeMove(plan) => plain(of_move(plan)),
        // `DataRollbacks/Plan` has its sentences.
        Plan::DataRollback(_) => Vec::new(),
    }
}

pub(crate) fn of_backup_task(state: &ClusterState, task: &Task) -> Vec<Effect> {
    match task {
        Task::Restore(replacements) => {
            replacements.iter().flat_map(|it| of_volume_restore(state, it)).collect()
        }
        Task::Remove { subject, ids } => {
            let ids = listed(ids.iter().map(|id| format!("{id:.8}"))).unwrap_or_default();
            vec![Effect::loss(format!("Deletes these backups of {subject} for good: {ids}."))]
        }
        Task::BackUp(subjects) => {
            // The cluster's state joins only if it has changed, which must not change the fingerprint.
            let volumes = listed(subjects.iter().filter_map(Subject::volume).map(volume_name));
            plain(volumes.map(|volumes| format!("Backs up {volumes}.")))
        }
        Task::Verify(_) | Task::VerifyDatabase(_) => Vec::new(),
    }
}

fn plain(sentences: impl IntoIterator<Item = String>) -> Vec<Effect> {
    sentences.into_iter().map(Effect::from).collect()
}

fn of_volume_restore(state: &ClusterState, replacement: &Replacement) -> Vec<Effect> {
    let Replacement { source, target, backup, .. } = replacement;
    let mut effects = plain([match replacement.starts_empty() {
        true => format!("Volume {target} starts empty."),
        false => {
            let time = format_time(backup.at_ms, "UTC");
            format!("Volume {target} gets the data of {source} from {time} (backup {:.8}).", backup.id)
        }
    }]);

    effects.push(match replacement.replaces {
        0 if state.app(&target.app).is_none() => {
            format!("Volume {target} is new, and there is no app {} to mount it.", target.app).into()
        }
        0 => format!("Volume {target} is new.").into(),
        _ if replacement.is_lost => lost_data(target),
        _ => Effect::loss(format!("The present data of volume {target} goes to the trash.")),
    });
    effects.extend(restarts_for(state, target).map(Effect::from));
    effects
}

fn restarts_for(state: &ClusterState, volume: &VolumeKey) -> Option<String> {
    let mut users: BTreeSet<AppKey> = state.sharers_of(volume).iter().map(|app| app.key.clone()).collect();
    users.insert(volume.app.clone());
    users.retain(|key| state.app(key).is_some_and(|app| !app.stopped));
    visible(users).map(|apps| format!("Restarts the instances of {apps} that mount {}.", volume_name(volume)))
}

/// The moves of data that the leader starts for a drain. The scheduler's simulation has none of them.
pub(crate) fn of_drain(state: &ClusterState, node: &Node) -> Vec<Effect> {
    let mut groups = groups_on(state, node);
    groups.retain(|group| group.is_wanted(state) && group.obstacle().is_none());

    let mut effects = Vec::new();
    for record in groups.iter().flat_map(|group| &group.volumes) {
        effects.push(format!(
            "Volume {} moves to another node, if one has the space.",
            volume_name(&record.key)
        ));
        effects.extend(restarts_for(state, &record.key));
    }
    for database in relocation::databases_on(state, node.id) {
        if relocation::obstacle(state, database, node.id).is_none() {
            effects
                .push(format!("The member of database {} moves to another node.", app_name(&database.key)));
        }
    }
    effects.into_iter().map(Effect::side).collect()
}

fn of_project_restore(state: &ClusterState, plan: &ProjectData) -> Vec<Effect> {
    let ProjectData { name, backup, .. } = plan;
    let time = format_time(backup.at_ms, "UTC");
    let mut effects =
        plain([format!("Project {name} gets the data and releases from {time} (backup {}).", backup.id)]);
    effects
        .extend(listed(&plan.stopped).map(|apps| Effect::from(format!("Stops {apps} during the restore."))));

    let Some(swap) = &plan.swap else { return effects };
    for target in &swap.targets {
        let key = &target.key;
        let fate = match undo_entry(state, swap, key) {
            _ if target.replaces == 0 => {
                effects.push(format!("Volume {key} is new.").into());
                continue;
            }
            _ if target.is_lost => {
                effects.push(lost_data(key));
                continue;
            }
            Some(_) if swap.is_in_place => "is backed up, and deleted before the restore",
            Some(_) => "is backed up, and replaced",
            None => "is not backed up, and goes to the trash",
        };
        effects.push(Effect::loss(format!("The present data of volume {key} {fate}.")));
    }
    for (key, _) in &swap.undeleted {
        effects.push(format!("Volume {key} returns from the trash.").into());
    }
    let omitted = listed(&backup.omitted_volumes);
    effects.extend(omitted.map(|names| {
        Effect::from(format!("The backup lacks these volumes, which keep their data: {names}."))
    }));
    effects
}

fn lost_data(volume: &VolumeKey) -> Effect {
    Effect::loss(format!("The present data of volume {volume} is out of reach, and is replaced."))
}

fn of_replacement(state: &ClusterState, key: &AppKey, plan: &DatabaseReplacement) -> Vec<String> {
    let DatabaseReplacement { source, target, image, .. } = plan;
    let mut effects = vec![match &plan.restore {
        Some(restore) => {
            let time = match restore.backup.point {
                Point::Archive { at_us, .. } => describe_moment(at_us),
                Point::Fork { .. } => "now".to_owned(),
            };
            format!("Database {source} gets the data of {} as of {time}.", restore.backup.database)
        }
        None if plan.import.is_some() => format!("Database {source} gets the data of the dump."),
        None if plan.keeps_name => format!("The data of database {source} is copied to {image}."),
        None => format!("The data of database {source} is copied to the new database {target}, on {image}."),
    }];

    effects.push(match plan.keeps_name {
        true => format!("Its present data stays as database {target}, from which a restore brings it back."),
        false => {
            format!("Its apps are attached to {target} and rolled out. {source} then admits only superusers.")
        }
    });
    effects.extend(users_of(state, key).map(|apps| format!("{apps} cannot connect meanwhile.")));
    effects
}

/// The moment of a database's restore. The end of the backups moves with each commit, so it has no time.
pub(crate) fn describe_moment(at_us: Option<u64>) -> String {
    at_us.map_or_else(|| "the end of its backups".to_owned(), |at_us| format_time(at_us / 1000, "UTC"))
}

fn of_password(state: &ClusterState, key: &AppKey, plan: &DatabasePassword) -> Vec<String> {
    let rollouts = users_of(state, key).map(|apps| match plan.revokes_first {
        true => format!("Rolls out {apps}, which cannot open connections until then."),
        false => format!("Rolls out {apps} twice, which can connect throughout."),
    });
    [format!("Database {} gets a new password.", plan.database)].into_iter().chain(rollouts).collect()
}

fn of_restart(state: &ClusterState, plan: &NodeRestart) -> Vec<String> {
    let mut effects = Vec::new();
    for node in plan.nodes.iter().filter_map(|name| state.nodes.values().find(|node| node.name == *name)) {
        let jobs =
            if plan.job_timeout.is_some() { "once its jobs have ended" } else { "which ends its jobs" };
        effects.push(format!("Node {} reboots, {jobs}.", node.name));
        let apps = apps_on(state, node.id);
        effects.extend(apps.map(|apps| format!("That stops or moves its instances of {apps}.")));
    }
    effects
}

fn of_leave(state: &ClusterState, plan: &NodeLeave) -> Vec<Effect> {
    let name = &plan.name;
    let node = state.nodes.get(&plan.node);
    let mut sentences =
        vec![format!("Moves what it can off node {name}, and then removes it from the cluster.")];
    sentences.extend(
        apps_on(state, plan.node)
            .map(|apps| format!("Its instances of {apps} stop, and start on other nodes if they can.")),
    );
    sentences.extend(node.and_then(|node| super::effects::keys_on_disk(node)));
    let mut effects = plain(sentences);

    for group in node.into_iter().flat_map(|node| groups_on(state, node)) {
        for volume in group.volumes.iter().map(|record| volume_name(&record.key)) {
            effects.push(match group.obstacle() {
                None => format!("Volume {volume} moves to another node.").into(),
                Some(_) if plan.may_strand() => Effect::loss(format!(
                    "Volume {volume} cannot move, and is stranded on the disk of {name}."
                )),
                Some(_) => format!("Volume {volume} cannot move now.").into(),
            });
        }
    }

    let backs_up_state =
        state.backup_store().is_some_and(|it| it.is_built_in() && state.backs_up_state_to(&it));
    if backs_up_state && state.state_holder() == Some(plan.node) {
        effects.push(Effect::loss(
            "Its backups of the cluster's own state, in the built-in store, end.".to_owned(),
        ));
    }
    effects
}

fn of_move(plan: &VolumeMove) -> Vec<String> {
    let destination = &plan.destination_name;
    let moves = plan.volumes.iter().map(|it| format!("Volume {} moves to node {destination}.", it.key));
    let stops =
        listed(&plan.apps).map(|apps| format!("The instances of {apps} that mount the data restart there."));
    moves.chain(stops).collect()
}

fn apps_on(state: &ClusterState, node: NodeId) -> Option<String> {
    visible(state.instances_on(node).map(|instance| instance.app.clone()).collect())
}

fn users_of(state: &ClusterState, database: &AppKey) -> Option<String> {
    let mut users: BTreeSet<AppKey> = named_by(state, database).into_iter().collect();
    let attached =
        state.database(database).into_iter().flat_map(|it| state.users_of_database(it).into_keys());
    users.extend(attached.map(|app| AppKey { tenant: database.tenant.clone(), app }));
    visible(users)
}

/// The names of the apps, as the caller may know them.
fn visible(apps: BTreeSet<AppKey>) -> Option<String> {
    let mut names: Vec<String> = apps.iter().filter(|key| auth::sees_app(key)).map(app_name).collect();
    if names.len() < apps.len() {
        names.push("apps that you cannot see".to_owned());
    }
    listed(&names)
}

fn listed(names: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    super::effects::listed(names.into_iter())
}
