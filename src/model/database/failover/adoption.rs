//! The first roles of a database: new ones, or those on its disks when the cluster's own may be out of date.

use super::planted::{Bug, is_planted};
use super::{Decision, Inputs, Seeding};
use crate::database::protocol::{Report, State, Version};
use crate::database::roles::{Phase, Roles, SEED_SLOT};
use std::time::Duration;

/// The time for members to start, before their absence is reported.
const PATIENCE: Duration = Duration::from_secs(15);

pub(super) fn assign(inputs: &Inputs, waited: Duration) -> Option<Decision> {
    let roles = &inputs.roles;
    if is_planted(Bug::TrustsRecoveredRoles) && roles.phase != Phase::Unassigned {
        return Some(Decision::quiet(Roles { incarnation: inputs.incarnation, ..roles.clone() }));
    }

    if is_seed_chosen(inputs) {
        return Some(Decision::quiet(Roles {
            incarnation: inputs.incarnation,
            blocked: None,
            ..roles.clone()
        }));
    }

    let knows_data = |stored: &&Roles| stored.system_id.is_some();
    let stored = inputs.reports.values().filter_map(|report| report.roles.as_ref()).filter(knows_data);
    match stored.max_by_key(|stored| stored.version) {
        Some(latest) if is_latest(inputs, latest) || roles.accepts_loss => Some(adopt(inputs, latest)),
        None if inputs.seeding != Seeding::Existing && roles.system_id.is_none() => create(inputs),
        _ if waited < PATIENCE => None,
        _ => inputs.block(
            "its roles must be read from the disks, and too few members with data answer to tell which was \
             the last primary"
                .into(),
        ),
    }
}

/// Records the identity and the history of the seed's data.
pub(super) fn finish_creating(inputs: &Inputs) -> Option<Decision> {
    let seed = seed(inputs)?;
    if Some(seed.member) != inputs.roles.primary {
        return Some(Decision::quiet(Roles { primary: Some(seed.member), ..inputs.revised() }));
    }

    let seed = inputs.running_primary()?;
    Some(Decision::quiet(Roles {
        phase: Phase::Syncing,
        system_id: Some(seed.system_id?),
        floor: seed.position,
        offset_base: seed.offset_base,
        // An asynchronous seed may be a database in use, which must not wait for its first standby.
        is_replicated: inputs.members > 1 && !inputs.is_asynchronous,
        last_timeline: seed.history.last()?.timeline,
        history: seed.history.clone(),
        ..inputs.revised()
    }))
}

/// Whether the restore of a cluster has chosen the volume of an asynchronous database, and no member knows yet.
fn is_seed_chosen(inputs: &Inputs) -> bool {
    let roles = &inputs.roles;
    let mut stored = inputs.reports.values().filter_map(|report| report.roles.as_ref());
    inputs.is_asynchronous
        && roles.phase == Phase::Creating
        && inputs.reports.len() >= inputs.members as usize
        && stored.all(|stored| stored.version.generation < roles.version.generation)
}

fn create(inputs: &Inputs) -> Option<Decision> {
    // A recovered cluster may only have forgotten that the data was created.
    let has_begun = inputs.roles.phase != Phase::Unassigned;
    if has_begun && inputs.reports.len() < inputs.members as usize {
        return None;
    }

    Some(Decision::quiet(Roles {
        version: next_generation(inputs),
        incarnation: inputs.incarnation,
        phase: Phase::Creating,
        primary: Some(seed(inputs)?.member),
        ..Roles::default()
    }))
}

/// The seed's report, once it may be told to run. An empty one would create a database in place of the copy.
fn seed(inputs: &Inputs) -> Option<&Report> {
    let roles = &inputs.roles;
    if inputs.is_asynchronous && roles.phase == Phase::Creating {
        // Its data is whatever the chosen volume has.
        return inputs.reports.get(&roles.primary?.slot);
    }
    inputs
        .reports
        .get(&SEED_SLOT)
        .filter(|seed| inputs.seeding == Seeding::Initdb || seed.system_id.is_some())
}

/// Whether no later epoch can have acknowledged a commit. That takes a primary and a standby, so one of any two
/// members would know of it. A primary that has never had a standby cannot have been replaced.
fn is_latest(inputs: &Inputs, latest: &Roles) -> bool {
    let is_sole_copy = |report: &Report| !latest.is_replicated && Some(report.member) == latest.primary;
    let witnesses = || witnesses(inputs, latest);
    witnesses().count() >= 2 || witnesses().any(is_sole_copy)
}

fn witnesses<'a>(inputs: &'a Inputs, latest: &'a Roles) -> impl Iterator<Item = &'a Report> {
    inputs.reports.values().filter(|report| {
        report.roles.is_some()
            && report.system_id == latest.system_id
            && !matches!(report.state, State::Empty | State::Copying)
    })
}

/// Starts an election, because the silent member may have seen later changes within the epoch.
fn adopt(inputs: &Inputs, latest: &Roles) -> Decision {
    let mut holders = latest.holders.clone();
    holders.extend(witnesses(inputs, latest).map(|report| report.member));
    holders.sort();
    holders.dedup();

    let roles = Roles {
        version: next_generation(inputs),
        incarnation: inputs.incarnation,
        phase: Phase::Fencing,
        holders,
        // The silent member may have been promoted once more.
        last_timeline: latest.last_timeline.max(inputs.roles.last_timeline) + 1,
        successor: None,
        accepts_loss: inputs.roles.accepts_loss,
        stoppable: None,
        blocked: None,
        ..latest.clone()
    };
    Decision::new(roles, "took its roles from the members' disks; choosing a primary")
}

/// A version above all that any member has, including a silent one of an earlier incarnation.
fn next_generation(inputs: &Inputs) -> Version {
    let stored = inputs.reports.values().filter_map(|report| report.roles.as_ref());
    let highest = stored.chain([&inputs.roles]).map(|roles| roles.version.generation).max().unwrap_or(0);
    Version { generation: inputs.incarnation.max(highest + 1), epoch: 1, revision: 1 }
}
