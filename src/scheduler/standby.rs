//! Decides where standbys are kept, when they take a round, and when they are promoted. Start with [`plan_step`].

use crate::placement::destination::{self, Purpose};
use crate::volume_move::group_obstacle;
use nodectl_model::ClusterState;
use nodectl_model::app::placement::{EXCLUSIVE_DEADLINE, EXCLUSIVE_LIFE};
use nodectl_model::app::volume::copies::{Kind, program};
use nodectl_model::app::volume::standby::{Phase, Standby, StandbySpec};
use nodectl_model::app::volume::trash::{DeletedVolume, VolumeChange};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::syntax::quantity::Span;
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A standby's node may be down for this long before another takes its place: time for a reboot.
const REPLACED_AFTER: Duration = Duration::from_mins(10);
/// The alert about a failover outlasts a weekend.
const REPORTED_FOR: Duration = Duration::from_hours(72);
/// A node that had no space for a standby is not chosen for it again sooner. Also the longest wait for another round there.
const FULL_FOR: Duration = Duration::from_hours(1);

/// The volumes of one instance that should have a standby.
pub struct Group {
    /// By name. They are on one node, and there is at least one.
    pub volumes: Vec<VolumeRecord>,
    pub spec: StandbySpec,
    reschedule: Duration,
    should_run: bool,
}

impl Group {
    fn overlaps(&self, standby: &Standby) -> bool {
        self.volumes.iter().any(|record| standby.is_of(record))
    }
}

#[derive(Debug)]
pub enum Step {
    Save(Box<Standby>),
    Round(StandbySpec),
    /// Stage the copies for these records, and then propose [`promotion`].
    Promote(Vec<VolumeRecord>),
    /// Move the copies to the trash as these entries, and then retire the standby.
    Trash(Vec<Arc<DeletedVolume>>),
    /// Delete the copy, and then the record.
    Discard,
}

/// A reason against a failover.
#[derive(Debug, PartialEq, Eq)]
pub struct Obstacle(pub String);

pub fn groups(state: &ClusterState, key: &AppKey) -> Vec<Group> {
    let mut groups = Vec::new();
    let Some(app) = state.app(key) else { return groups };
    let Some(release) = state.current_releases(app).next() else { return groups };

    for (name, process) in &release.spec.processes {
        let Some(spec) = process.placement.standby else { continue };
        // A volume that a deploy adds has no record until its instance is placed.
        let mounted =
            state.volumes_of(key).filter(|record| process.volumes().any(|it| it == record.key.name));
        for slot in mounted.map(|record| record.key.slot).collect::<BTreeSet<u32>>() {
            let keys = process.volume_keys(key, slot);
            let records = keys.iter().filter_map(|key| state.volumes.get(key));
            let volumes: Vec<VolumeRecord> = records.map(|record| VolumeRecord::clone(record)).collect();
            if volumes.first().is_some_and(|first| volumes.iter().all(|record| record.node == first.node)) {
                let should_run = !app.stopped && slot <= app.count(name, process).max(1);
                groups.push(Group { volumes, spec, reschedule: process.placement.reschedule, should_run });
            }
        }
    }
    groups
}

/// A standby for one of the groups that have none.
pub fn plan_new(state: &ClusterState, id: u64) -> Option<Standby> {
    let active: Vec<Standby> =
        state.volume_standbys().filter(|it| it.is_active() && !it.is_superseded).collect();
    state.apps.keys().flat_map(|app| groups(state, app)).find_map(|group| {
        let first = group.volumes.first()?;
        if active.iter().any(|standby| group.overlaps(standby))
            || state.outage_of(first.node).is_some()
            || state.user_of(first).is_some_and(|user| first.awaits_first_start(user))
        {
            return None;
        }
        let predecessors = state.volume_standbys().filter(|it| group.overlaps(it));
        let mut full_nodes: Vec<(NodeId, Timestamp)> = predecessors.flat_map(|it| it.full_nodes).collect();
        full_nodes.retain(|(_, at)| state.now.since(*at) < FULL_FOR);
        full_nodes.sort_unstable();
        full_nodes.dedup();
        Some(Standby {
            id,
            tenant: first.key.app.tenant.clone(),
            app: first.key.app.app.clone(),
            slot: first.key.slot,
            volumes: group.volumes.iter().map(|it| (it.key.name.clone(), it.created_at)).collect(),
            source: first.node,
            node: choose_node(state, &group, &full_nodes).or_else(|| choose_node(state, &group, &[]))?,
            phase: Phase::Copying,
            is_superseded: false,
            sealed: None,
            attempted_at: Timestamp::default(),
            failures: 0,
            problem: None,
            approved_outage: None,
            full_nodes,
        })
    })
}

pub fn plan_step(state: &ClusterState, standby: &Standby, now: Timestamp) -> Option<Step> {
    let now = now.max(state.now);
    match standby.phase {
        Phase::Retired => {
            let is_down = state.nodes.get(&standby.node).is_some_and(|node| node.down_since.is_some());
            (!is_down).then_some(Step::Discard)
        }
        Phase::Promoted { at, .. } => {
            let is_over = now.since(at) > REPORTED_FOR || state.app(&standby.app_key()).is_none();
            is_over.then(|| enter(standby, Phase::Retired))
        }
        Phase::Trashed { .. } => {
            let entries: Vec<_> =
                state.deleted_volumes(now).filter(|it| standby.is_trashed_as(&it.record)).cloned().collect();
            if entries.is_empty() {
                return Some(enter(standby, Phase::Retired));
            }
            state.outage_of(standby.node).is_none().then_some(Step::Trash(entries))
        }
        _ if standby.originals(state).is_empty() || !state.nodes.contains_key(&standby.node) => {
            Some(enter(standby, Phase::Retired))
        }
        _ if standby.attempted_at > now => {
            // The cluster's clock was set back, so the age of the copy is unknown.
            let mut reset = Standby { attempted_at: Timestamp::default(), ..standby.clone() };
            if let Some(sealed) = &mut reset.sealed {
                sealed.at = Timestamp::default();
            }
            Some(Step::Save(Box::new(reset)))
        }
        _ => match state.loss_of(&standby.originals(state)) {
            Some(outage) => plan_failover(state, standby, outage, now),
            None => plan_round(state, standby, now),
        },
    }
}

/// The command that gives the volumes to the standby. It is refused if their node has returned since `state`.
pub fn promotion(
    state: &ClusterState,
    standby: &Standby,
    records: Vec<VolumeRecord>,
    now: Timestamp,
) -> Action {
    let outage = state.loss_of(&standby.originals(state)).unwrap_or_default();
    let has_lease = is_source_down(state, standby) && is_leased(state, standby);
    let lost_until = if has_lease { outage.saturating_add(EXCLUSIVE_LIFE) } else { now };

    let promoted =
        Standby { phase: Phase::Promoted { at: now, lost_until }, problem: None, ..standby.clone() };
    let steps = vec![
        Action::ChangeSettings(vec![promoted.write(state)]),
        Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Promote { records, outage })),
    ];
    Action::Transaction { reads: Default::default(), steps }
}

/// Whether a person could promote the standby once its source is down.
pub fn is_promotable(state: &ClusterState, standby: &Standby) -> bool {
    state.outage_of(standby.node).is_none() && newest_copies(state, standby).len() == standby.volumes.len()
}

/// The volumes that are unavailable on their own node, and whose newest standby is on `node`.
pub fn last_copies_on(state: &ClusterState, node: NodeId) -> Vec<VolumeRecord> {
    let is_last_copy = |record: &&VolumeRecord| {
        let mut copies = state.copies_of(&record.key, state.now).into_iter();
        copies.find(|copy| matches!(copy.kind, Kind::Standby(_))).is_some_and(|copy| copy.node == Some(node))
    };
    let records = state.volumes.values().map(|record| &**record);
    records.filter(|record| state.is_volume_lost(record)).filter(is_last_copy).cloned().collect()
}

/// Warns that volumes which have moved have no standby yet, or can get none.
pub fn describe_gap(state: &ClusterState, key: &VolumeKey) -> Option<String> {
    let group =
        groups(state, &key.app).into_iter().find(|group| group.volumes.iter().any(|it| it.key == *key))?;
    if state.standby_of(&group.volumes[0]).is_some_and(|standby| standby.sealed.is_some()) {
        return None;
    }
    let end = match choose_node(state, &group, &[]) {
        Some(_) => "its first copy is complete: see `nodectl volume ls`",
        None => "another node can run its instance: uncordon or add one",
    };
    Some(format!("warning: {key} has no standby until {end}"))
}

/// A volume that the instance needs, but that was added after the standby was created.
pub fn missing_volume(state: &ClusterState, standby: &Standby) -> Option<VolumeRecord> {
    let related = groups(state, &standby.app_key()).into_iter().filter(|group| group.overlaps(standby));
    related.flat_map(|group| group.volumes).find(|record| !standby.is_of(record))
}

/// The time of the automatic failover, for a source that has been down since `outage`.
///
/// # Errors
/// There will be none as things are.
pub fn failover_at(
    state: &ClusterState,
    standby: &Standby,
    outage: Timestamp,
) -> Result<Timestamp, Obstacle> {
    let refuse = |reason: &str| Err(Obstacle(reason.to_owned()));
    let Some(group) = group_of(state, standby) else { return refuse("the process has changed") };
    let Some(max_loss) = group.spec.max_loss else { return refuse("max_loss is not set") };
    let Some(sealed) = standby.sealed else { return refuse("there is no complete copy") };
    let Some(node) = state.nodes.get(&standby.node).filter(|node| node.accepts_volumes()) else {
        return refuse("the standby's node is down or accepts no instances");
    };

    if !group.should_run {
        return refuse("the instance is stopped");
    }
    if !is_source_down(state, standby) || !is_leased(state, standby) {
        return refuse("the time of the last write is unknown");
    }
    if outage.saturating_add(EXCLUSIVE_LIFE).since(sealed.at) > max_loss {
        return refuse(&format!("it could lose more than {} of writes", Span(max_loss)));
    }
    match group_obstacle(state, &group.volumes, node) {
        Some(reason) => Err(Obstacle(reason)),
        None => Ok(outage.saturating_add(group.reschedule.max(EXCLUSIVE_DEADLINE))),
    }
}

/// The state of a group's standby, for `why` and for alerts.
pub fn explain(state: &ClusterState, group: &Group) -> Vec<String> {
    let first = &group.volumes[0];
    let Some(standby) = state.standby_of(first) else {
        return vec![format!("{} has no standby: it needs two nodes that are up and can run it", first.key)];
    };

    let mut lines = vec![standby.describe(state)];
    let related = state.volume_standbys().filter(|it| it.is_active() && group.overlaps(it));
    lines.extend(related.filter_map(|it| it.problem));
    if let Some(outage) = state.outage_of(standby.source) {
        lines.push(match failover_at(state, &standby, outage) {
            Ok(at) => format!("it fails over once its node has been down for {}", Span(at.since(outage))),
            Err(Obstacle(reason)) => format!(
                "it does not fail over by itself, because {reason}: wait for its node, or run `{} backups restore {}`",
                program(&first.key.app),
                first.key
            ),
        });
    } else if let Some(node) = state.nodes.get(&standby.node)
        && let Some(reason) = group_obstacle(state, &group.volumes, node)
    {
        lines.push(format!("it could not take over now: {reason}"));
    }
    lines
}

/// Never retires the standby, which may be the only copy.
fn plan_failover(state: &ClusterState, standby: &Standby, outage: Timestamp, now: Timestamp) -> Option<Step> {
    let is_due = standby.approved_outage == Some(outage)
        || failover_at(state, standby, outage).is_ok_and(|at| at <= now);
    if !is_due || !is_promotable(state, standby) || missing_volume(state, standby).is_some() {
        return None;
    }

    let Phase::Promoting { at } = standby.phase else {
        let newest = standby.volumes.values().max()?;
        let at = now.max(newest.saturating_add(Duration::from_millis(1)));
        return Some(enter(standby, Phase::Promoting { at }));
    };
    let copy = |original: VolumeRecord| VolumeRecord { node: standby.node, created_at: at, ..original };
    Some(Step::Promote(standby.originals(state).into_iter().map(copy).collect()))
}

fn plan_round(state: &ClusterState, standby: &Standby, now: Timestamp) -> Option<Step> {
    if standby.is_superseded {
        // The source is up, but its data may be missing.
        let is_needed =
            newest_copies(state, standby).iter().any(|record| !is_standby_withdrawn(state, record));
        return (!is_needed).then(|| enter(standby, Phase::Retired));
    }

    let supersede = || Step::Save(Box::new(Standby { is_superseded: true, ..standby.clone() }));
    let Some(group) = group_of(state, standby).filter(|_| standby.phase == Phase::Copying) else {
        return Some(supersede());
    };
    let node = state.nodes.get(&standby.node)?;
    if let Some(since) = node.down_since {
        let is_replaced =
            now.since(since) > REPLACED_AFTER && choose_node(state, &group, &standby.full_nodes).is_some();
        return is_replaced.then(supersede);
    }

    // A cordon is often brief, as for a reboot. A drained or unsuitable node would never take the instance.
    let is_unsuitable =
        node.draining || (node.accepts_instances() && group_obstacle(state, &group.volumes, node).is_some());
    if (is_unsuitable || standby.is_out_of_space())
        && choose_node(state, &group, &standby.full_nodes).is_some_and(|other| other != standby.node)
    {
        return Some(supersede());
    }

    // A dropped round may have paused the app in vain, so the next waits longer.
    let mut interval = group.spec.every * (1 + standby.failures.min(3));
    if standby.is_out_of_space() {
        interval = interval.max((group.spec.every * 2_u32.pow(standby.failures.min(12))).min(FULL_FOR));
    }
    (now.since(standby.attempted_at) >= interval).then_some(Step::Round(group.spec))
}

fn choose_node(state: &ClusterState, group: &Group, full_nodes: &[(NodeId, Timestamp)]) -> Option<NodeId> {
    let is_full =
        |id: NodeId| full_nodes.iter().any(|(node, at)| *node == id && state.now.since(*at) < FULL_FOR);
    let source = state.nodes.get(&group.volumes.first()?.node)?;
    let mut ranked = destination::rank(state, &group.volumes[0].key, Purpose::Standby(source)).into_iter();
    ranked
        .find(|node| !is_full(node.id) && group_obstacle(state, &group.volumes, node).is_none())
        .map(|node| node.id)
}

/// The volumes of which the standby has the newest round.
fn newest_copies(state: &ClusterState, standby: &Standby) -> Vec<VolumeRecord> {
    let mut records = standby.originals(state);
    records.retain(|record| {
        state.standby_of(record).is_some_and(|it| it.id == standby.id && it.sealed.is_some())
    });
    records
}

/// Only a deploy that has finished withdraws a standby. One that fails does not, and nor does the app's removal,
/// which keeps the volumes.
fn is_standby_withdrawn(state: &ClusterState, record: &VolumeRecord) -> bool {
    let key = &record.key;
    let Some(app) = state.app(&key.app).filter(|app| app.serving.is_some() && !app.removing) else {
        return false;
    };
    let mut processes = state.current_releases(app).flat_map(|release| release.spec.processes.values());
    !processes.any(|it| it.placement.standby.is_some() && it.mounts_volume(&key.app, key.slot, key))
}

fn group_of(state: &ClusterState, standby: &Standby) -> Option<Group> {
    groups(state, &standby.app_key()).into_iter().find(|group| {
        group.volumes.len() == standby.volumes.len()
            && group.volumes.iter().all(|record| standby.is_of(record))
    })
}

/// False for a removed node, and for one that only misses the data.
fn is_source_down(state: &ClusterState, standby: &Standby) -> bool {
    state.nodes.get(&standby.source).is_some_and(|node| node.down_since.is_some())
}

/// Whether every writer ends with its lease. An instance of an earlier release may have none.
fn is_leased(state: &ClusterState, standby: &Standby) -> bool {
    standby.originals(state).iter().all(|record| {
        let mut users = state.users_of(&record.key).into_iter();
        state.check_no_task_mounts(&record.key).is_ok()
            && users.all(|user| state.spec_of(user).is_some_and(|spec| spec.placement.exclusive))
    })
}

fn enter(standby: &Standby, phase: Phase) -> Step {
    Step::Save(Box::new(Standby { phase, ..standby.clone() }))
}
