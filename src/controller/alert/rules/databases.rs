//! Rules for Postgres databases that admit no clients, have too few members to survive a loss, or run out of a resource.

use super::cluster::Outages;
use super::{
    DATABASE_CONNECTIONS, DATABASE_DEGRADED, DATABASE_DISK, DATABASE_DOWN, DATABASE_WRAPAROUND, Inputs,
    Observation,
};
use crate::alert::records::Alert;
use nodectl_model::ClusterState;
use nodectl_model::database::Database;
use nodectl_model::database::usage::Resource;
use std::time::Duration;

/// A failover ends well within this time.
const DOWN_DELAY: Duration = Duration::from_secs(30);
/// So does the return of a member after its restart.
const DEGRADED_DELAY: Duration = Duration::from_secs(60);
/// And the switchover from a primary with a full disk.
const FULL_DELAY: Duration = Duration::from_secs(10);
/// And a burst of connections, as when old and new instances overlap.
const SHORTAGE_DELAY: Duration = Duration::from_secs(15);

pub(super) fn evaluate(inputs: &Inputs<'_>, outages: &Outages, found: &mut Vec<Observation>) {
    let state = inputs.state;
    for database in state.databases.keys().filter_map(|key| state.database_with_roles(key)) {
        let (key, roles) = (&database.key, &database.roles);
        let is_created = roles.system_id.is_some() || roles.blocked.is_some();
        if !is_created || state.app(key).is_none_or(|app| app.stopped || app.removing) {
            continue;
        }

        shortages(state, database, found);

        let alert = |rule, summary: String| Alert::new(rule, Some(key), key.app.as_str(), &summary);
        let members = roles.standbys.len() + 1;
        if roles.is_down() {
            // No outage covers it: the database is meant to survive one.
            let alert = alert(DATABASE_DOWN, format!("database {key} accepts no connections"));
            let delay = if roles.blocked.is_some() { Duration::ZERO } else { DOWN_DELAY };
            found.push(Observation { alert: alert.critical(true).with_details(&roles.summary()), delay });
        } else if let Some(slot) = state.full_members(database).first() {
            let is_unwritable =
                roles.primary.is_some_and(|it| state.full_members(database).contains(&it.slot));
            let alert =
                alert(DATABASE_DEGRADED, format!("the disk of member {slot} of database {key} is full"));
            let details = if is_unwritable { "writes fail, or are about to" } else { "it cannot take over" };
            let alert = alert.critical(is_unwritable).with_details(details);
            found.push(Observation { alert, delay: FULL_DELAY });
        } else if members < database.wanted_members() as usize {
            let summary = format!("database {key} has {members} of {} members", database.members);
            let details = match roles.is_replicated {
                true => "the loss of another one would stop it",
                false => "its commits are on one disk only",
            };
            let covered_by = state.volumes_of(key).find_map(|record| outages.of_node(record.node));
            let alert = Alert { covered_by, ..alert(DATABASE_DEGRADED, summary).with_details(details) };
            found.push(Observation { alert, delay: DEGRADED_DELAY });
        }
    }
}

fn shortages(state: &ClusterState, database: &Database, found: &mut Vec<Observation>) {
    let (key, shortages) = (&database.key, state.database_shortages(database));
    for resource in Resource::ALL {
        let of_resource = shortages.iter().filter(|shortage| shortage.resource == resource);
        let slots: Vec<String> = of_resource.map(|shortage| format!("member {}", shortage.slot)).collect();
        if slots.is_empty() {
            continue;
        }

        let (rule, effect) = match resource {
            Resource::Connections => (DATABASE_CONNECTIONS, "at the limit, new clients are refused"),
            Resource::Disk => (DATABASE_DISK, "on a full disk, writes fail"),
            Resource::TransactionIds => (DATABASE_WRAPAROUND, "half are used; without any, writes fail"),
        };
        let summary = format!("database {key} is running out of {}", resource.noun());
        let alert = Alert::new(rule, Some(key), key.app.as_str(), &summary)
            .critical(resource == Resource::TransactionIds)
            .with_details(&format!("{}: {effect}", slots.join(", ")));
        found.push(Observation { alert, delay: SHORTAGE_DELAY });
    }
}
