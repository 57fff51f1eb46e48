//! Records what the members report beside their roles: the progress of settings, full disks and shortages. Pure.

use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{DATABASE_FULL_MEMBERS, DATABASE_SHORTAGES};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::database::failover::Inputs;
use nodectl_model::database::members::FULL_PREFIX;
use nodectl_model::database::parameters::Step;
use nodectl_model::database::usage::{self, SHORTAGES_PREFIX};
use nodectl_model::database::{Change, Database, Engine};
use nodectl_model::event::{EventKind, Fact, Notice};

pub(super) fn plan(state: &ClusterState, database: &Database, inputs: &Inputs) -> Option<Action> {
    plan_full_disks(state, database, inputs)
        .or_else(|| plan_parameters(state, database, inputs))
        .or_else(|| plan_shortages(state, database, inputs))
}

/// Without events: connections may be short many times a day, and the alert reports a shortage that lasts.
fn plan_shortages(state: &ClusterState, database: &Database, inputs: &Inputs) -> Option<Action> {
    let known = state.database_shortages(database);
    let current = usage::shortages(database.slots(), &inputs.reports, &known);
    let key = format!("{SHORTAGES_PREFIX}{}", database.id);
    (current != known).then(|| record(database, DATABASE_SHORTAGES.set(key, &current), []))
}

fn plan_full_disks(state: &ClusterState, database: &Database, inputs: &Inputs) -> Option<Action> {
    let known = state.full_members(database);
    let is_full = |slot: &u32| inputs.reports.get(slot).map_or(known.contains(slot), |it| it.is_disk_full);
    let full: Vec<u32> = database.slots().filter(is_full).collect();
    if full == known {
        return None;
    }

    let filled = full.iter().filter(|slot| !known.contains(slot));
    let freed = known.iter().filter(|slot| !full.contains(slot));
    let events = filled
        .map(|slot| (format!("the disk of member {slot} is full"), Fact::MemberDiskFull { slot: *slot }))
        .chain(freed.map(|slot| {
            (format!("the disk of member {slot} has free space again"), Fact::MemberDiskFreed { slot: *slot })
        }));
    Some(record(database, DATABASE_FULL_MEMBERS.set(format!("{FULL_PREFIX}{}", database.id), &full), events))
}

fn plan_parameters(state: &ClusterState, database: &Database, inputs: &Inputs) -> Option<Action> {
    if database.engine != Engine::Postgres {
        return None;
    }
    let is_whole = inputs.outdated.is_empty() && inputs.reports.len() >= database.members as usize;
    let primary = database.roles.primary.map(|primary| primary.slot);
    let Step { parameters, restarts, event } =
        state.database_parameters(database)?.step(&inputs.reports, primary, is_whole)?;

    let event = event.map(|message| (message, Fact::Other));
    let mut steps = vec![record(database, parameters.write(state, database), event)];
    steps.extend(restarts.then(|| Action::Restart { app: database.key.clone(), process: None, slot: None }));
    Some(Change::Steps.of(&database.key, steps))
}

fn record(
    database: &Database,
    change: SettingChange,
    events: impl IntoIterator<Item = (String, Fact)>,
) -> Action {
    let key = &database.key;
    let notice = |(message, fact)| Notice {
        kind: EventKind::Database,
        app: Some(key.clone()),
        target: key.to_string(),
        node: None,
        message,
        fact: Some(fact),
    };
    Action::Record { changes: vec![change], notices: events.into_iter().map(notice).collect() }
}
