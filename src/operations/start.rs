//! Decides whether an operation may start, and builds its first record.

use crate::{Error, kinds, node_leave};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::LEVEL_8;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::ids::TenantName;
use nodectl_model::operation::{
    Author, Operation, Plan, RECORD_BYTES_MAX, SPLIT_RECORD_BYTES_MAX, START_KEY,
};
use nodectl_model::time::Timestamp;

/// The author of the work that the leader starts by itself.
pub const CONTROLLER: &str = "controller";

/// For each tenant, and for the cluster.
const ACTIVE_MAX: usize = 32;
/// The share of a record that its notes and errors may take.
const NOTES_BYTES_MAX: usize = 25_000;
/// A record grows by up to two rollouts for each app.
const BYTES_PER_APP: usize = 250;

pub fn new_operation(
    state: &ClusterState,
    id: String,
    tenant: Option<TenantName>,
    plan: Plan,
    author: Author,
    now: Timestamp,
) -> Operation {
    let steps = kinds::steps(&plan);
    Operation::new(id, tenant, plan, steps, author, state.incarnation, now)
}

/// Refuses a plan whose record, with this many apps, could outgrow the settings that the cluster's level gives it.
pub fn check_size(state: &ClusterState, plan: &Plan, apps: usize) -> Result<(), Error> {
    let plan_bytes = serde_json::to_vec(plan).expect("a plan has a JSON form").len();
    let record_bytes = plan_bytes + apps * BYTES_PER_APP + NOTES_BYTES_MAX;
    if record_bytes > SPLIT_RECORD_BYTES_MAX {
        return Err(Error::TooLarge(format!(
            "the {} of {} has too many apps or nodes for one operation: divide it",
            plan.kind(),
            plan.subject()
        )));
    }
    if record_bytes > RECORD_BYTES_MAX {
        state.require_level(LEVEL_8, "an operation on this many apps or nodes")?;
    }
    Ok(())
}

/// The active operation that `new` repeats. Refuses a conflicting one.
pub fn repeated(state: &ClusterState, new: &Operation) -> Result<Option<Operation>, Error> {
    state.require_readable_operations(new.tenant.as_ref())?;
    match state.active_operations().find(|active| active.conflicts_with(new)) {
        Some(active) if !active.plan.is_repeated_by(&new.plan) => Err(active.refusal().into()),
        active => Ok(active),
    }
}

/// The changes that start an operation. They are refused if another one starts first.
pub fn admit<S>(state: &ClusterState, new: &Operation) -> Result<Vec<SettingChange<S>>, Error> {
    if let Some(active) = repeated(state, new)? {
        return Err(active.refusal().into());
    }
    if state.active_operations().filter(|active| active.tenant == new.tenant).count() >= ACTIVE_MAX {
        return Err(Error::Conflict(format!(
            "{ACTIVE_MAX} operations are active, which is the limit: see `nodectl operation ls`"
        )));
    }
    // Under `START_KEY`, so that the last two servers cannot both leave.
    if let Plan::NodeLeave(leave) = &new.plan {
        node_leave::check(state, leave)?;
    }
    Ok(first_write(state, new))
}

pub(crate) fn first_write<S>(state: &ClusterState, new: &Operation) -> Vec<SettingChange<S>> {
    let mut changes = new.write(state);
    changes.push(SettingChange::set(START_KEY, "").if_version(state.setting_version(START_KEY)));
    changes
}
