//! Plans one rollout step for a process: which instances to stop and how many to start. At most
//! `wanted + surge` run at any step, and an old one is stopped only if `wanted - unavailable` ready
//! ones remain. `scheduler/placement/spread.rs` chooses which. The exceptions are nodes that are down
//! (`shortfall.rs`) or full (`in_place.rs`), and volumes that another instance needs (`succession.rs`).

pub(super) mod command_volumes;
pub(super) mod eviction;
pub(super) mod goal;
pub(super) mod in_place;
mod off_hours;
pub(super) mod process;
mod shortfall;
pub(super) mod stage;
pub(super) mod starts;
pub(super) mod succession;
pub(super) mod successor;
pub(super) mod verdict;
pub(super) mod watch;

use super::context::Context;
use super::placement::spread::{Among, Candidate, Removal, Spread};
use goal::Why;
use nodectl_model::app::volume::SHARED_SLOT;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Instance;
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::reason::Message;
use process::Process;
use std::collections::{BTreeMap, BTreeSet};
use succession::Succession;

/// An instance to stop.
pub(super) struct Stop<'a> {
    pub instance: &'a Instance,
    pub reason: Message,
    /// The decision depends on the node's state.
    pub reads_node: bool,
}

/// One step's stops, and the instances of the process that remain after them.
pub(super) struct Step<'a> {
    pub stops: Vec<Stop<'a>>,
    pub spread: Spread<'a>,
    pub current: Vec<&'a Instance>,
    pub old: Vec<(&'a Instance, Why<'a>)>,
}

impl<'a> Step<'a> {
    /// The remaining instances that must leave their node.
    pub fn leaving(&self) -> impl Iterator<Item = (&'a Instance, &'a Node)> {
        self.old.iter().filter_map(|(instance, why)| match why {
            Why::Leaving(node) => Some((*instance, *node)),
            _ => None,
        })
    }
}

/// Chooses the instances to stop, within the limits that `succession` sets.
pub(super) fn plan_stops<'a>(ctx: &Context<'a>, process: &Process<'a>, succession: &Succession) -> Step<'a> {
    let by = process.spec.and_then(|spec| spec.placement.group_by.as_ref());
    let mut spread = Spread::over(by);
    for instance in &process.current {
        ctx.node_of(instance).into_iter().for_each(|node| spread.add(node, true));
    }

    for (instance, why) in &process.old {
        if counts_as_spread(ctx, instance, why) {
            ctx.node_of(instance).into_iter().for_each(|node| spread.add(node, false));
        }
    }

    let mut stops = Vec::new();
    let mut stopped = BTreeSet::new();
    for candidate in surplus(ctx, process, &mut spread) {
        stopped.insert(candidate.instance.id);
        let double = candidate.tier <= READY_DOUBLE;
        let reason = match double {
            true => format!("duplicate of {}", candidate.instance.name()),
            false => format!("scaled down to {}", process.most),
        };
        stops.push(Stop { instance: candidate.instance, reason: reason.into(), reads_node: false });
    }

    let kept_ready =
        process.current.iter().filter(|i| !stopped.contains(&i.id) && process.is_ready(i)).count() as u32;
    let mut old = forced(ctx, process, succession);
    let forced: BTreeSet<InstanceId> = old.iter().map(|(i, _)| i.id).collect();
    let rest = process.old.iter().copied().filter(|(i, _)| !forced.contains(&i.id));
    if process.recreate {
        old.extend(rest.filter(|(instance, _)| !succession.kept.contains(&instance.id)));
    } else {
        old.extend(replaced(ctx, process, rest.collect(), &succession.kept, kept_ready, &mut spread));
    }

    for (instance, why) in old {
        stopped.insert(instance.id);
        if let (Why::Leaving(node), true) = (why, process.recreate || process.stops_first) {
            ctx.leaves(node);
        }
        stops.push(stop_of_old(ctx, process, instance, why));
    }

    for (instance, node) in &process.lost {
        let taken = process.current.iter().any(|i| i.slot == instance.slot && process.is_ready(i));
        let enough = !process.follows_nodes && kept_ready >= process.wanted;
        // Otherwise a replaced release would serve again when the node returns.
        let is_obsolete = process.is_final && Some(instance.release) != process.release;
        if (taken || enough || is_obsolete || process.exclusive) && !succession.kept.contains(&instance.id) {
            let reason = format!("replaced, since {} is down", node.name);
            stops.push(Stop { instance, reason: reason.into(), reads_node: true });
        }
    }

    for (instance, node) in &process.staying {
        if is_last_on(ctx, node) || ctx.is_overdue(node) {
            let reason = format!("{} is draining and has no other instances left", node.name);
            stops.push(Stop { instance, reason: reason.into(), reads_node: true });
        }
    }

    Step {
        stops,
        spread,
        current: process.current.iter().copied().filter(|i| !stopped.contains(&i.id)).collect(),
        old: process.old.iter().copied().filter(|(i, _)| !stopped.contains(&i.id)).collect(),
    }
}

/// Chooses the instances to stop of a process that the release does not have. Those whose volumes pass to
/// another process wait for their turn; the others stop if `is_due`.
pub(super) fn plan_dropped<'a>(
    ctx: &Context<'a>,
    process: &Process<'a>,
    succession: &Succession,
    is_due: bool,
) -> Vec<Stop<'a>> {
    let mut stops = process.stop_all("the release does not have this process");
    stops.retain(|stop| {
        let id = &stop.instance.id;
        match succession.succeeded.contains(id) || succession.kept.contains(id) {
            true => is_forced(ctx, stop.instance, succession),
            false => is_due,
        }
    });
    stops
}

/// The old instances that stop regardless of how many others are ready.
fn forced<'a>(
    ctx: &Context<'a>,
    process: &Process<'a>,
    succession: &Succession,
) -> Vec<(&'a Instance, Why<'a>)> {
    process.old.iter().filter(|(instance, _)| is_forced(ctx, instance, succession)).copied().collect()
}

/// Whether another process or slot is due to take over the instance's volumes, or its node's drain deadline has passed.
fn is_forced(ctx: &Context<'_>, instance: &Instance, succession: &Succession) -> bool {
    succession.released.contains(&instance.id)
        || ctx.node_of(instance).is_some_and(|node| ctx.is_overdue(node))
}

/// Whether only per-node instances remain on the node.
fn is_last_on(ctx: &Context<'_>, node: &Node) -> bool {
    use nodectl_model::instance::Phase;
    ctx.state.instances_on(node.id).all(|i| i.observed.phase == Phase::Stopped || ctx.is_everywhere(i))
}

fn stop_of_old<'a>(
    ctx: &Context<'a>,
    process: &Process<'a>,
    instance: &'a Instance,
    why: Why<'a>,
) -> Stop<'a> {
    let late = ctx.node_of(instance).filter(|node| ctx.is_overdue(node));
    let reason = match why {
        _ if late.is_some() => {
            let node = late.map(|node| node.name.to_string()).unwrap_or_default();
            format!("the drain deadline of {node} has passed")
        }
        Why::Unmatched(node) => format!("{} no longer matches", node.name),
        Why::Leaving(node) => move_reason(node),
        Why::Restart => "restart".to_owned(),
        Why::Release => format!("replaced by v{}", process.release.unwrap_or_default()),
    };

    Stop { instance, reason: reason.into(), reads_node: matches!(why, Why::Leaving(_) | Why::Unmatched(_)) }
}

fn move_reason(node: &Node) -> String {
    format!("moving off {}, which is {}", node.name, if node.draining { "draining" } else { "stopping" })
}

/// Removal tiers for duplicate instances of a slot.
const DOUBLE: u8 = 0;
const READY_DOUBLE: u8 = 1;

/// Returns the surplus current instances: slot duplicates first, then those of a held release, then unready
/// ones, then the highest slot in the fullest location. A ready duplicate stays while a wanted slot is not
/// ready, so that the app does not fall below its count.
fn surplus<'a>(ctx: &Context<'a>, process: &Process<'a>, spread: &mut Spread<'a>) -> Vec<Candidate<'a>> {
    let place = |i: &Instance| (i.slot, process.paused.then_some(i.release));
    let mut best: BTreeMap<_, &Instance> = BTreeMap::new();
    for instance in &process.current {
        let rank = |i: &Instance| (!process.is_ready(i), process.is_held(i), i.id);
        let better = |a: &Instance, b: &Instance| rank(a) < rank(b);
        best.entry(place(instance))
            .and_modify(|kept| {
                if better(instance, kept) {
                    *kept = instance
                }
            })
            .or_insert(instance);
    }

    let doubles = process.current.len() - best.len();
    let more = best.len().saturating_sub(process.most as usize).max(process.displaced());
    if doubles + more == 0 {
        return Vec::new();
    }

    let candidates = process.current.iter().filter_map(|instance| {
        let node = ctx.node_of(instance)?;
        let double = best.get(&place(instance)).is_some_and(|kept| kept.id != instance.id);
        let ready = u8::from(process.is_ready(instance));

        // Among ready instances, first remove those whose slot another release also uses, so that each slot
        // ends up with one release.
        let is_alone = ready * u8::from(!process.beside.contains(&instance.slot));

        // Volumes belong to slots, so the slots within the count stay, ready or not.
        let is_beyond =
            process.is_bound() && !process.follows_nodes && process.is_beyond_count(instance.slot);
        let tier = match (double, is_beyond) {
            (true, _) => DOUBLE + ready,
            (false, true) => READY_DOUBLE + 1,
            (false, false) if process.is_held(instance) => READY_DOUBLE + 2,
            (false, false) => READY_DOUBLE + 3 + ready + is_alone,
        };
        Some(Candidate { instance, node, tier, rank: instance.slot.into(), counted: true, current: true })
    });

    let mut removal = Removal::new(Among::Current, candidates, spread);
    let old_ready = process.old.iter().filter(|(i, _)| i.is_ready()).count() as u32;
    let mut ready = process.ready_current() + old_ready;
    let at_once = process.recreate || process.stops_first || process.follows_nodes;
    let floor = if at_once { 0 } else { process.floor(process.unavailable) };

    let mut left = doubles + more;
    let mut surplus = Vec::new();
    while let Some(next) = removal.peek().filter(|_| left > 0) {
        if next.tier == READY_DOUBLE && ready <= floor {
            left -= removal.skip_tier();
            continue;
        }
        removal.pop(spread);
        ready -= u32::from(process.is_ready(next.instance));
        left -= 1;
        surplus.push(next);
    }

    surplus
}

/// Returns the old instances that can stop now because enough others are ready. Those in `kept` never do.
fn replaced<'a>(
    ctx: &Context<'a>,
    process: &Process<'a>,
    those: Vec<(&'a Instance, Why<'a>)>,
    kept: &BTreeSet<InstanceId>,
    ready_current: u32,
    spread: &mut Spread<'a>,
) -> Vec<(&'a Instance, Why<'a>)> {
    let taken: BTreeSet<u32> =
        process.current.iter().filter(|i| process.is_ready(i)).map(|i| i.slot).collect();
    let reasons: BTreeMap<_, _> = those.iter().map(|(i, why)| (i.id, *why)).collect();
    let mut there = those.iter().filter(|(i, _)| process.holds_place(i)).count() as u32;

    let stoppable = those.iter().copied().filter(|(i, _)| !kept.contains(&i.id));
    let candidates = old_candidates(ctx, process, stoppable, &taken);
    let mut removal = Removal::new(Among::Old, candidates, spread);
    let mut old = those.len() as u32;
    let mut old_ready = those.iter().filter(|(i, _)| i.is_ready()).count() as u32;

    let is_own = |(i, why): &&(&Instance, Why<'_>)| i.is_ready() && !matches!(why, Why::Release);
    let mut own_ready = those.iter().filter(is_own).count() as u32;
    let mut stops = Vec::new();
    while let Some(next) = removal.peek() {
        let why = reasons[&next.instance.id];
        let spare = match why {
            // Allow at least one, because its replacement cannot start until it has stopped.
            _ if process.stops_first => process.unavailable.max(1),
            // A move never reduces the ready count, regardless of `max_unavailable`.
            Why::Leaving(_) => 0,
            Why::Restart if process.current.iter().any(|i| i.is_rebalancing(next.instance)) => 0,
            _ => process.unavailable,
        };

        if let (Why::Leaving(node), true) = (why, process.stops_first)
            && ctx.may_leave(node) == 0
        {
            removal.skip_tier();
            continue;
        }

        let floor = if is_planted(Bug::StopsOldFirst) { 0 } else { process.floor(spare) };
        let ready = next.instance.is_ready();
        let counts = ready && !matches!(why, Why::Release);

        // While a release scales up, its instances stop only once others of the same release replace them.
        let in_place = !counts
            || !process.grows()
            || own_ready + ready_current > process.kept_now().saturating_sub(spare);
        let enough = in_place && old + ready_current > floor && (!ready || old_ready + ready_current > floor);

        // Keep an instance, ready or not, if stopping it would only cause it to be recreated.
        let holds = process.holds_place(next.instance);
        if !enough || holds && process.owed_with(there - 1) > 0 {
            removal.skip_tier();
            continue;
        }

        removal.pop(spread);
        there -= u32::from(holds);
        old -= 1;
        old_ready -= u32::from(ready);
        own_ready -= u32::from(counts);
        stops.push((next.instance, why));
    }

    stops
}

/// Whether an old instance counts toward the spread. Those that stop first anyway do not, so that a
/// replacement can take their location.
fn counts_as_spread(ctx: &Context<'_>, old: &Instance, why: &Why<'_>) -> bool {
    old.is_ready() && !has_to_go(ctx, old, why)
}

/// Whether the instance must leave its node, regardless of why it is being replaced.
fn has_to_go(ctx: &Context<'_>, old: &Instance, why: &Why<'_>) -> bool {
    matches!(why, Why::Leaving(_) | Why::Unmatched(_))
        || ctx.node_of(old).is_some_and(|node| node.releases(old.id))
}

/// Ranks old instances for replacement: unready ones first, then those that must leave their node. Ties go to
/// those whose slot already has a new instance.
pub(super) fn old_candidates<'a>(
    ctx: &Context<'a>,
    process: &Process<'a>,
    old: impl Iterator<Item = (&'a Instance, Why<'a>)>,
    taken: &BTreeSet<u32>,
) -> impl Iterator<Item = Candidate<'a>> {
    let shared = process.spec.map(|spec| spec.shared_volumes(process.app)).unwrap_or_default();
    let creates_shared_volume = shared.iter().any(|key| !ctx.state.volumes.contains_key(key));

    old.filter_map(move |(instance, why)| {
        let node = ctx.node_of(instance)?;
        // Moves have a stricter availability limit. A separate tier keeps them from blocking replacements.
        let moves = matches!(why, Why::Leaving(_));
        let tier = match (has_to_go(ctx, instance, &why), moves) {
            // These wait for replacements of the same release, so they also get their own tier.
            _ if process.grows() && !matches!(why, Why::Release) => 3,
            (true, false) => 0,
            (true, true) => 1,
            (false, _) => 2,
        };

        // Among unready instances, those that would have to be recreated go last.
        let holds = process.holds_place(instance);
        let tier = tier + if instance.is_ready() { 8 } else { 4 * u8::from(holds) };

        // A slot beyond the count goes before those whose data is still wanted.
        let is_dropped =
            process.is_bound() && !process.follows_nodes && process.is_beyond_count(instance.slot);
        let tier = tier + 16 * u8::from(!is_dropped);

        // A new shared volume starts with the files of the first instance.
        let tier = tier + 32 * u8::from(creates_shared_volume && !is_dropped && instance.slot != SHARED_SLOT);

        // Lower slots first, the order that operators expect.
        let rank = u64::from(taken.contains(&instance.slot)) << 32 | u64::from(u32::MAX - instance.slot);
        let counted = counts_as_spread(ctx, instance, &why);
        Some(Candidate { instance, node, tier, rank, counted, current: false })
    })
}
