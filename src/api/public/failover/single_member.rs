//! Says what the loss of its node would cost a Valkey that has one member. Pure.

use crate::auth;
use nodectl_controller::history::reliance;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::copies::program;
use nodectl_model::database::Engine;
use nodectl_model::finding::{Finding, Means};

/// A cluster of one node loses everything with it, which needs no finding for each database.
pub(crate) fn check(state: &ClusterState, app: &App) -> Vec<Finding> {
    let key = &app.key;
    let Some(database) = state.database(key) else { return Vec::new() };
    let is_single = database.engine == Engine::Valkey && state.intended_members(database) == 1;
    if !is_single || database.is_temporary() || app.removing || state.nodes.len() < 2 {
        return Vec::new();
    }
    let Some(volume) = state.volumes_of(key).next() else { return Vec::new() };
    let Some(node) = state.nodes.get(&volume.node) else { return Vec::new() };

    let backup = state.latest_backup(&volume.key).filter(|it| it.at_ms >= database.created_at.unix_ms);
    let cost = match backup {
        Some(backup) => format!("every write since its backup of {}", format_time(backup.at_ms, "UTC")),
        None => "all its data, which has no backup".to_owned(),
    };
    let text = format!("database {key} has one member, so the loss of {} would cost {cost}", node.name);
    let command = format!("{} db resize {key} --members 3", program(key));
    let means = if state.nodes.len() < 3 {
        Means::Advice(format!("add a third node, and run `{command}`"))
    } else {
        Means::Command(command)
    };
    vec![Finding::warning(key, text).with_remedy("add failover", means)]
}

/// The same for the databases that the app uses, and that the caller may see.
pub(crate) fn check_databases_of(state: &ClusterState, app: &App) -> Vec<Finding> {
    let keys = reliance::databases(state, app);
    let visible = keys.iter().filter(|key| **key != app.key && auth::sees_app(key));
    visible.filter_map(|key| state.app(key)).flat_map(|database| check(state, database)).collect()
}
