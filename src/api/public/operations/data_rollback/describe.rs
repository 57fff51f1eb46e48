//! Describes a rollback with data, for the user's consent: the writes that it sets aside, and the apps that it affects.

use super::sibling;
use crate::public::operations::show::sentence;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::backup::restore_point::RestorePoint;
use nodectl_model::ids::{AppKey, AppName, ReleaseNumber};
use nodectl_model::operation::{DataRollback, Operation, SwapTarget};
use nodectl_model::task::{Kind, State};
use nodectl_operations::backups::project::stored;
use nodectl_operations::database::replacement::named_by;
use nodectl_proto::v1;
use std::collections::BTreeSet;

pub(super) fn of_plan(
    state: &ClusterState,
    app: &App,
    plan: &DataRollback,
    point: &RestorePoint,
) -> v1::DataRollbackPlan {
    let key = &app.key;
    let time = format_time(point.at_ms, "UTC");
    let mut notes = vec![
        format!(
            "{key} returns to v{}, and its data to the restore point before {}",
            plan.release, point.occasion
        ),
        format!("this sets aside all writes since {time}:"),
    ];
    for database in &plan.databases {
        notes.push(format!(
            "  in database {}, whose present data is kept as database {}",
            database.source, database.target
        ));
    }
    for target in plan.swap.targets.iter().filter(|it| it.replaces != 0) {
        notes.push(format!("  in volume {}, whose present data is kept in the trash", target.key));
    }

    let mut other_apps = BTreeSet::new();
    for database in plan.databases.iter().map(|it| &it.source) {
        for user in users_of(state, &sibling(key, database)).into_iter().filter(|user| *user != key.app) {
            notes.push(format!(
                "warning: app {user} also uses database {database}, so its writes are set aside too"
            ));
            other_apps.insert(user);
        }
    }
    for SwapTarget { key: volume, .. } in &plan.swap.targets {
        let users = state.sharers_of(volume).into_iter().map(|user| user.key.app.clone());
        for user in users.filter(|user| *user != key.app) {
            notes.push(format!(
                "warning: app {user} also mounts volume {volume}, so its writes are set aside too"
            ));
            other_apps.insert(user);
        }
    }

    notes.extend(torn_volumes(state, plan));
    notes.extend(untouched(state, app, plan));
    let stopped: Vec<&str> = plan.writers().map(AppName::as_str).collect();
    notes.push(format!("the instances and jobs of {} stop during the swap", stopped.join(", ")));
    v1::DataRollbackPlan {
        notes,
        other_apps: other_apps.iter().map(ToString::to_string).collect(),
        ..summary(key, plan)
    }
}

/// The loss of the plan, as one sentence.
pub(super) fn lost_writes(plan: &v1::DataRollbackPlan) -> String {
    let places = [plan.databases.as_slice(), plan.volumes.as_slice()].concat().join(", ");
    format!("All writes to {places} since {} are set aside.", format_time(plan.at_ms, "UTC"))
}

/// For a command that joins the operation.
pub(super) fn of_active(app: &AppKey, plan: &DataRollback, operation: &Operation) -> v1::DataRollbackPlan {
    v1::DataRollbackPlan { notes: vec![sentence(operation)], ..summary(app, plan) }
}

fn summary(app: &AppKey, plan: &DataRollback) -> v1::DataRollbackPlan {
    v1::DataRollbackPlan {
        app: app.to_string(),
        release: plan.release,
        restore_point: plan.point.clone(),
        at_ms: plan.backup.at_ms,
        databases: plan.databases.iter().map(|it| it.source.to_string()).collect(),
        volumes: plan.swap.targets.iter().map(|it| it.key.to_string()).collect(),
        ..v1::DataRollbackPlan::default()
    }
}

fn users_of(state: &ClusterState, database: &AppKey) -> BTreeSet<AppName> {
    let mut users: BTreeSet<AppName> = named_by(state, database).into_iter().map(|key| key.app).collect();
    users.extend(state.database(database).into_iter().flat_map(|it| state.users_of_database(it).into_keys()));
    users
}

/// A change of config runs the release command again, so the previous release may have the bad migration too.
pub(super) fn same_image(state: &ClusterState, app: &App, release: ReleaseNumber) -> Option<String> {
    let image = |number| state.release(&app.key, number).map(|release| &release.image);
    let is_same = app.serving.is_some_and(|serving| serving != release && image(serving) == image(release));
    is_same.then(|| {
        format!("v{release} has the present image; to undo an earlier migration, name the release before it")
    })
}

/// A volume with `max_pause = "0s"` is copied without a pause.
fn torn_volumes(state: &ClusterState, plan: &DataRollback) -> Vec<String> {
    let mut notes = Vec::new();
    for (volume, target) in plan.backup.volumes.iter().zip(&plan.swap.targets) {
        if stored(state, volume).is_some_and(|backup| !backup.consistency.is_consistent()) {
            notes.push(format!("warning: the files of volume {} changed while they were copied", target.key));
        }
    }
    notes
}

/// The app's data that the point lacks, and its one-off commands.
fn untouched(state: &ClusterState, app: &App, plan: &DataRollback) -> Vec<String> {
    let key = &app.key;
    let mut names = Vec::new();
    if let Some(release) = state.base_release(app) {
        let mut databases = state.rehearsed_databases(key, &release.spec);
        databases.retain(|database| plan.databases.iter().all(|it| it.source != database.key.app));
        names.extend(databases.iter().map(|database| format!("database {}", database.key)));

        let mut volumes = state.existing_mounts(key, &release.spec);
        volumes.retain(|volume| plan.swap.targets.iter().all(|it| it.key != *volume));
        names.extend(volumes.iter().map(|volume| format!("volume {volume}")));
    }

    let mut notes: Vec<String> = names
        .iter()
        .map(|name| format!("{name} is not part of the restore point, and keeps its data"))
        .collect();
    for task in state.tasks() {
        let is_own = task.tenant == key.tenant.as_str() && task.owner == key.app.as_str();
        if is_own && task.kind == Kind::Run && task.observed_state(state) == State::Running {
            notes.push(format!("warning: the one-off command {} of {key} keeps running", task.id));
        }
    }
    notes
}
