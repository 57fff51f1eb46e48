//! Turns each Postgres database of a restored state into a restore of itself, which the node's loop fills.
//!
//! The saved roles describe disks that no longer exist, so they are dropped, and the restored data starts as a
//! new database does. It gets one member: with three, it could commit nothing until another node has joined.
//! The leader adds the others later. A Valkey with members likewise keeps one of its volumes.

use super::source::{Source, note_newer};
use anyhow::Context;
use nodectl_controller::archive::catalogue::{self, Choice, Survey, Uploaded};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::copies::program;
use nodectl_model::backup::Provenance;
use nodectl_model::cluster::records::DATABASE_REGROWTH;
use nodectl_model::command::{Action, Command};
use nodectl_model::database::members::REGROWTH_PREFIX;
use nodectl_model::database::origin::{self, Point, Purpose};
use nodectl_model::database::{Database, Engine, Origin};
use nodectl_model::ids::NodeId;
use nodectl_proto::v1::StoredSnapshot;
use std::sync::Arc;

/// Returns the warnings for the operator.
pub(super) fn restore(
    source: &Source,
    state: &mut ClusterState,
    accepts_data_loss: bool,
) -> anyhow::Result<Vec<String>> {
    let databases = state.databases.values().filter(|database| database.engine == Engine::Postgres);
    let databases: Vec<Arc<Database>> = databases.cloned().collect();

    let mut warnings = Vec::new();
    for database in databases {
        let key = &database.key;
        let nodectl = program(key);
        let directory = state.archive_directory(key);
        let mut surveys = source.archives(&directory)?;
        warnings.extend(replacement_warning(&surveys, &database, source.at_ms.unwrap_or(u64::MAX)));
        surveys.retain(|survey: &Survey| survey.description().is_none_or(|saved| saved.id == database.id));
        let lineage = state.lineage();
        let is_own =
            |base: &StoredSnapshot| lineage.includes(&Provenance::from_labels(&base.labels), base.time_ms);
        surveys.retain(|survey| survey.bases.is_empty() || survey.bases.iter().any(is_own));
        if let Some(uploaded) = state.database_archive(&database).as_ref().and_then(Uploaded::recorded) {
            uploaded.apply_to(&mut surveys);
        }

        let own = |path: String| {
            let point = Point::Archive { path, at_us: source.at_ms.map(|at_ms| at_ms.saturating_mul(1000)) };
            origin::Source::new(key.app.clone(), point, database.major, Purpose::Kept)
        };
        let from = match (catalogue::choose(&surveys, source.at_ms.unwrap_or(u64::MAX)), database.source()) {
            (Ok(Choice { survey, as_of_ms, loss }), _) => {
                let (name, time) = (key.qualified(), format_time(as_of_ms, "UTC"));
                match &loss {
                    Some(loss) if accepts_data_loss => warnings.push(format!("database {name} {loss}")),
                    Some(loss) => anyhow::bail!(
                        "database {name} {loss}: put the missing files back, or add --accept-data-loss to \
                         restore the commits before the hole"
                    ),
                    None => {}
                }
                println!("database {name} will be restored as of {time} when the node starts");
                if let Ok(newest) = catalogue::choose(&surveys, u64::MAX)
                    && newest.as_of_ms > as_of_ms
                {
                    note_newer(&format!("database {name}"), newest.as_of_ms);
                }
                origin::Source { accepts_data_loss: loss.is_some(), ..own(survey.path.clone()) }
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

        warnings.extend(plan_regrowth(state, &database)?);
        await_data(state, &database, from);
    }
    Ok(warnings)
}

/// Starts a database anew on the base backup of its `primary`, from a backup file. Returns the volume for that.
pub(crate) fn start_on_base_backup(
    state: &mut ClusterState,
    primary: &VolumeRecord,
    node: NodeId,
) -> anyhow::Result<VolumeRecord> {
    let key = &primary.key.app;
    let database = state.postgres(key).cloned().with_context(|| format!("{key} is no Postgres database"))?;
    if let Some(warning) = plan_regrowth(state, &database)? {
        eprintln!("warning: {warning}");
    }

    let point = Point::Fork { id: database.id.clone() };
    let own = origin::Source::new(key.app.clone(), point, database.major, Purpose::Kept);
    let from = database.source().cloned().unwrap_or(own);
    await_data(state, &database, from.clone());
    if let Some(waiting) = state.databases.get_mut(key) {
        Arc::make_mut(waiting).origin = Origin::Copy(origin::Source { is_filled: true, ..from });
    }
    if let Some(app) = state.apps.get_mut(key) {
        Arc::make_mut(app).scale.insert(database.engine.process(), 1);
    }
    Ok(database.first_volume(node, primary.created_at))
}

/// Leaves each Valkey with roles one member, whose volume `choose` selects. Returns the warnings for the operator.
pub(crate) fn keep_one_valkey_member(
    state: &mut ClusterState,
    choose: impl Fn(&ClusterState, &Database) -> Option<u32>,
) -> anyhow::Result<Vec<String>> {
    let databases = state.databases.keys().filter_map(|key| state.valkey_with_roles(key));
    let databases: Vec<Arc<Database>> = databases.cloned().collect();

    let mut warnings = Vec::new();
    for database in databases {
        let Some(slot) = choose(state, &database) else { continue };
        warnings.extend(plan_regrowth(state, &database)?);

        let key = &database.key;
        let others = state.volumes_of(key).filter(|record| record.key.slot != slot);
        for volume in others.map(|record| record.key.clone()).collect::<Vec<_>>() {
            state.volumes.remove(&volume);
        }
        if let Some(app) = state.apps.get_mut(key) {
            Arc::make_mut(app).scale.insert(database.engine.process(), 1);
        }
        let roles = state.seeded_roles(&database, slot);
        let single = Database { members: 1, skipped_slots: slot - 1, roles, ..Database::clone(&database) };
        state.databases.insert(key.clone(), Arc::new(single));
    }
    Ok(warnings)
}

/// The slot of a Valkey's member that has the newest backup, or else that of its primary.
pub(super) fn backed_up_slot(state: &ClusterState, database: &Database) -> Option<u32> {
    let backed_up = state.last_backed_up_member(database, None).filter(|key| state.volumes.contains_key(key));
    backed_up.map(|key| key.slot).or(database.roles.primary.map(|primary| primary.slot))
}

/// Has the leader add the other members later. Returns a warning if there are any.
fn plan_regrowth(state: &mut ClusterState, database: &Database) -> anyhow::Result<Option<String>> {
    if database.wanted_members() <= 1 {
        return Ok(None);
    }

    let change = DATABASE_REGROWTH.set(format!("{REGROWTH_PREFIX}{}", database.id), &database.members);
    let record = Command::new(state.now, "operator", Action::ChangeSettings(vec![change]));
    state.apply(state.index + 1, &record).0.into_result()?;
    Ok(Some(format!(
        "database {} has one member, and so no failover, until the cluster has {} nodes again",
        database.key.qualified(),
        database.members
    )))
}

/// The state and the newest archive may be from different sides of an upgrade or a restore that kept the name.
fn replacement_warning(surveys: &[Survey], database: &Database, at_ms: u64) -> Option<String> {
    let newest = catalogue::choose(surveys, at_ms).ok()?;
    let is_replaced =
        newest.survey.description()?.id != database.id && newest.as_of_ms > database.created_at.unix_ms;
    is_replaced.then(|| {
        format!(
            "the newest backup of database {0} is of other data than the restored state knows: `{1} db restore {0} \
             --keep-name --at {2}` restores it",
            database.key,
            program(&database.key),
            catalogue::exact_time(newest.as_of_ms)
        )
    })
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

    // No drill is left to remove its copy, so that expires at once.
    let created_at = if from.purpose == Purpose::Drill { Default::default() } else { database.created_at };
    let origin = Origin::Copy(origin::Source { is_filled: false, problem: None, ..from });
    // The data may be older or newer than the state.
    let mut own = database.own.clone();
    if !own.is_empty() {
        own.mark_outdated();
    }
    let waiting = Database {
        own,
        members: 1,
        skipped_slots: 0,
        origin,
        created_at,
        roles: Default::default(),
        ..database.clone()
    };
    state.databases.insert(key.clone(), Arc::new(waiting));
}
