//! Turns each Postgres database of a restored state into a restore of itself, which the node's loop fills.
//!
//! The saved roles describe disks that no longer exist, so they are dropped, and the restored data starts as a
//! new database does. It gets one member: with three, it could commit nothing until another node has joined.

use super::source::Source;
use super::volumes::command;
use nodectl_controller::archive::catalogue::{self, Survey};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::backup::Provenance;
use nodectl_model::database::origin::{self, Point, Purpose};
use nodectl_model::database::{Database, Engine, Origin};
use nodectl_proto::v1::StoredSnapshot;
use std::sync::Arc;

/// Returns the warnings for the operator.
pub(super) fn restore(source: &Source, state: &mut ClusterState) -> anyhow::Result<Vec<String>> {
    let databases = state.databases.values().filter(|database| database.engine == Engine::Postgres);
    let databases: Vec<Arc<Database>> = databases.cloned().collect();

    let mut warnings = Vec::new();
    for database in databases {
        let (key, nodectl) = (&database.key, command(&database.key));
        let directory = state.archive_directory(key);
        let mut surveys = source.archives(&directory)?;
        surveys.retain(|survey: &Survey| survey.description().is_some_and(|saved| saved.id == database.id));
        let lineage = state.lineage();
        let is_own =
            |base: &StoredSnapshot| lineage.includes(&Provenance::from_labels(&base.labels), base.time_ms);
        surveys.retain(|survey| survey.bases.iter().any(is_own));

        let own = |path: String| {
            let point = Point::Archive { path, at_us: source.at_ms.map(|at_ms| at_ms.saturating_mul(1000)) };
            origin::Source::new(key.app.clone(), point, database.major, Purpose::Kept)
        };
        let from = match (catalogue::choose(&surveys, source.at_ms.unwrap_or(u64::MAX)), database.source()) {
            (Ok((survey, as_of_ms)), _) => {
                let (name, time) = (key.qualified(), format_time(as_of_ms, "UTC"));
                println!("database {name} will be restored as of {time} when the node starts");
                own(survey.path.clone())
            }
            // A temporary fork, or a copy that never served, is made again.
            (Err(_), Some(from)) if database.is_temporary() || !from.is_filled => from.clone(),
            (Err(problem), _) => {
                warnings.push(format!(
                    "database {} {problem} and stays down: remove it with `{nodectl} db rm {key}`",
                    key.qualified()
                ));
                own(format!("{directory}/none"))
            }
        };

        if database.members > 1 {
            warnings.push(format!(
                "database {} now has one member; once three nodes have joined, run `{nodectl} db resize {key} \
                 --members 3`",
                key.qualified()
            ));
        }
        await_data(state, &database, from);
    }
    Ok(warnings)
}

/// Leaves the database without volumes, members and roles, like a new copy.
fn await_data(state: &mut ClusterState, database: &Database, from: origin::Source) {
    let key = &database.key;
    let volumes: Vec<_> = state.volumes_of(key).map(|record| record.key.clone()).collect();
    for volume in &volumes {
        state.volumes.remove(volume);
    }
    if let Some(app) = state.apps.get_mut(key) {
        Arc::make_mut(app).scale.insert(database.engine.process(), 0);
    }

    let origin = Origin::Copy(origin::Source { is_filled: false, problem: None, ..from });
    let waiting = Database { members: 1, origin, roles: Default::default(), ..database.clone() };
    state.databases.insert(key.clone(), Arc::new(waiting));
}
