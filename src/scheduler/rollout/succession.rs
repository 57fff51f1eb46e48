//! Decides which instances may stop ahead of their successors. A process with volumes, an exclusive
//! process and a recreate rollout all stop first, so a successor without a place would mean an
//! outage. Its predecessors keep running instead, and it is reported as unplaced.
//!
//! A volume that passes to another process is handed over here too, a few slots at a time.

use super::goal::Why;
use super::process::Process;
use super::successor::Successor;
use super::verdict::is_failing;
use crate::context::Context;
use crate::placement::forecast::Forecast;
use crate::placement::pool::Pool;
use crate::placement::refusal::Refusal;
use crate::placement::unplaced::Unplaced;
use nodectl_model::app::volume::SHARED_SLOT;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{InstanceId, NodeId, ProcessName};
use nodectl_model::instance::Instance;
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::resources::Resources;
use std::collections::{BTreeMap, BTreeSet};

/// The verdicts on the outdated instances of one goal.
#[derive(Default)]
pub(crate) struct Succession {
    /// Instances that must keep running, unless a drain's deadline has passed.
    pub kept: BTreeSet<InstanceId>,
    /// Instances that have a successor. Those of a dropped process stop only once they are `released`.
    pub succeeded: BTreeSet<InstanceId>,
    /// Instances to stop now, because another process or slot takes over their volumes.
    pub released: BTreeSet<InstanceId>,
    /// The capacity that an instance's successor needs beyond what the instance frees.
    pub growth: BTreeMap<InstanceId, (NodeId, Resources)>,
    /// The successors without a place.
    pub unplaced: Vec<Unplaced>,
}

impl Succession {
    /// Whether [`Self::plan`] can have anything to decide. Spares most plans the pool.
    pub fn is_needed(processes: &[Process<'_>]) -> bool {
        processes.iter().any(|process| process.stops_first || process.recreate)
            && processes.iter().any(|process| !process.old.is_empty() || !process.lost.is_empty())
    }

    pub fn plan<'a>(ctx: &Context<'a>, processes: &[Process<'a>], pool: &Pool<'a>) -> Self {
        let successors = Successor::all_of(ctx, processes);
        let recreates = processes.iter().any(|process| process.recreate);
        let mut forecast = Forecast::new(ctx);
        let mut refills = Vec::new();
        if recreates {
            refills = forecast_refills(ctx, processes, &successors, pool, &mut forecast);
            forecast.stop_together(processes.iter().flat_map(|p| &p.old).map(|(instance, _)| *instance));
        }

        let mut succession = Self::default();
        for of_process in successors.chunk_by(|a, b| a.process.name == b.process.name) {
            succession.find_places(ctx, of_process, &refills, pool, &mut forecast);
            succession.keep_extra_slots(of_process);
        }

        let outdated = processes.iter().flat_map(|process| &process.old).map(|(instance, _)| *instance);
        succession.kept.extend(outdated.filter(|it| ctx.state.awaits_turn(it)).map(|instance| instance.id));

        succession.keep_together(&successors);
        if recreates {
            succession.keep_release_whole(processes);
        }
        for of_process in successors.chunk_by(|a, b| a.process.name == b.process.name) {
            succession.hand_over(processes, of_process);
            succession.unblock_vacant_slot(ctx, of_process);
            succession.stop_shared_slot_last(of_process);
        }
        succession
    }

    /// Keeps the predecessors of those successors of one process that no node can take.
    fn find_places<'a>(
        &mut self,
        ctx: &Context<'a>,
        successors: &[Successor<'_, 'a>],
        refills: &[(&ProcessName, NodeId)],
        pool: &Pool<'a>,
        forecast: &mut Forecast<'_, 'a>,
    ) {
        let process = successors[0].process;
        let Some(mut requirements) = process.requirements(ctx, &process.current, &pool.placed) else {
            return;
        };
        if process.recreate {
            // The app's other processes are about to stop too, so their locations say nothing.
            requirements.relations.retain(|relation| relation.affinity.app != process.app.app);
        }

        // Slots that are already vacant start first, and count against the limits.
        let (vacant, occupied): (Vec<_>, Vec<_>) = successors.iter().partition(|s| s.predecessors.is_empty());
        let refilled = refills.iter().filter(|(name, _)| *name == process.name).map(|(_, node)| *node);
        let nodes = vacant.iter().filter_map(|successor| successor.home()).chain(refilled);
        nodes.filter_map(|node| ctx.state.nodes.get(&node)).for_each(|node| requirements.count(node));

        let mut placed = (process.current.len() - process.silent.len()) as u32;
        for successor in occupied {
            let ids = || successor.predecessors.iter().map(|instance| instance.id);
            self.succeeded.extend(ids());
            let is_worth_keeping = |instance: &&Instance| process.stops_first || !is_failing(instance);
            if !successor.predecessors.iter().any(is_worth_keeping) {
                continue;
            }

            match forecast.place(pool, &mut requirements, successor) {
                Some(growth) => {
                    placed += 1;
                    self.growth.extend(ids().take(1).map(|id| (id, growth)));
                }
                None if !process.stops_first && process.excused > 0 && placed >= process.required() => {}
                None if is_planted(Bug::StopsWithoutPlace) => {}
                None => {
                    self.kept.extend(ids());
                    self.report(ctx, successor, || forecast.refusal(pool, &requirements, successor));
                }
            }
        }
    }

    /// A release with a lower count stops the extra slots first, but not while none of its instances has a place.
    fn keep_extra_slots(&mut self, successors: &[Successor<'_, '_>]) {
        let process = successors[0].process;
        let shrinks = process.stops_first && process.had.is_some_and(|had| had > process.kept_for);
        let is_blocked = |successor: &Successor<'_, '_>| {
            successor.predecessors.iter().any(|old| self.kept.contains(&old.id))
        };
        let has_started =
            !process.current.is_empty() || process.old.iter().any(|(_, why)| !matches!(why, Why::Release));

        if shrinks && !has_started && successors.iter().all(is_blocked) {
            self.kept.extend(process.old.iter().map(|(instance, _)| instance.id));
        }
    }

    fn report(
        &mut self,
        ctx: &Context<'_>,
        successor: &Successor<'_, '_>,
        refusal: impl FnOnce() -> Refusal,
    ) {
        let process = successor.process;
        let nodes = || successor.predecessors.iter().filter_map(|instance| ctx.node_of(instance));
        // A slot is reported when its placement fails if its instance is lost, or stops at a drain's deadline.
        let is_lost = |node: &Node| node.status == NodeStatus::Down;
        if nodes().all(|node| if is_lost(node) { !process.exclusive } else { ctx.is_overdue(node) }) {
            return;
        }
        let Some(release) = process.release else { return };
        let is_leaving = |node: &&Node| node.draining && node.status == NodeStatus::Up;
        let leaving: BTreeSet<_> = nodes().filter(is_leaving).map(|node| node.name.clone()).collect();

        // Slots that could run anywhere fail for the same reason.
        let is_alike = |last: &&mut Unplaced| {
            last.process == *process.name && !last.refusal.bound && successor.home().is_none()
        };
        if let Some(last) = self.unplaced.last_mut().filter(is_alike) {
            last.slots.push(successor.slot);
            last.leaving.extend(leaving);
            return;
        }
        self.unplaced.push(Unplaced {
            app: process.app.clone(),
            process: process.name.clone(),
            release,
            slots: vec![successor.slot],
            leaving,
            zones: BTreeSet::new(),
            refusal: refusal(),
        });
    }

    /// A successor cannot start while one predecessor is kept, so the others are kept too.
    fn keep_together(&mut self, successors: &[Successor<'_, '_>]) {
        loop {
            let before = self.kept.len();
            for successor in successors {
                let ids = || successor.predecessors.iter().map(|instance| instance.id);
                if successor.blocker.is_some() || ids().any(|id| self.kept.contains(&id)) {
                    self.kept.extend(ids());
                }
            }
            if self.kept.len() == before {
                return;
            }
        }
    }

    /// A recreate rollout starts nothing while an instance of another release runs, so those are kept or
    /// stopped as a whole. Failing ones alone are no reason to wait.
    fn keep_release_whole(&mut self, processes: &[Process<'_>]) {
        let old = processes.iter().flat_map(|process| &process.old);
        let replaced =
            old.filter(|(_, reason)| matches!(reason, Why::Release)).map(|(instance, _)| *instance);

        if replaced.clone().any(|instance| self.kept.contains(&instance.id) && !is_failing(instance)) {
            self.kept.extend(replaced.map(|instance| instance.id));
        } else {
            for instance in replaced {
                self.kept.remove(&instance.id);
            }
        }
    }

    /// When a volume becomes shared or stops being shared, an old instance can block a vacant slot of its own process.
    /// `max_unavailable` would make each wait for the other, so one is released once nothing else can progress.
    fn unblock_vacant_slot<'a>(&mut self, ctx: &Context<'a>, successors: &[Successor<'_, 'a>]) {
        let process = successors[0].process;
        let is_stalled = process.stopping.is_empty()
            && process.ready_current() as usize == process.current.len()
            && successors.iter().all(|successor| !successor.predecessors.is_empty());
        if !is_stalled || !process.is_bound() {
            return;
        }

        let vacant = successors.iter().filter(|it| process.old.iter().all(|(old, _)| old.slot != it.slot));
        let users = vacant.flat_map(|successor| process.volume_users(ctx, successor.slot));
        let is_own = |user: &Instance| process.old.iter().any(|(old, _)| old.id == user.id);
        let next = users
            .filter(|user| is_own(user) && !self.kept.contains(&user.id))
            .min_by_key(|user| user.is_ready());
        self.released.extend(next.map(|instance| instance.id));
    }

    /// The slot that inherits a shared volume cannot start while another slot shares it, so it serves until then.
    fn stop_shared_slot_last(&mut self, successors: &[Successor<'_, '_>]) {
        for heir in successors.iter().filter(|it| it.slot == SHARED_SLOT && !it.process.recreate) {
            let own = heir.predecessors.iter().filter(|old| old.process == *heir.process.name);
            if own.clone().any(|old| old.slot != SHARED_SLOT) {
                self.kept
                    .extend(own.filter(|old| old.slot == SHARED_SLOT && old.is_ready()).map(|old| old.id));
            }
        }
    }

    /// Releases the instances of other processes that mount the volumes of one process's successors, within
    /// that process's `max_unavailable`.
    fn hand_over(&mut self, processes: &[Process<'_>], successors: &[Successor<'_, '_>]) {
        let process = successors[0].process;
        let is_served = |successor: &&Successor<'_, '_>| successor.predecessors.iter().any(|i| i.is_ready());
        let mut serving = process.ready_current() + successors.iter().filter(is_served).count() as u32;
        let floor = process.required().saturating_sub(process.unavailable.max(1));
        // A process that no longer has volumes starts its own successors first, and then stops the instance.
        let starts_first = |instance: &&Instance| {
            let owner = processes.iter().find(|owner| *owner.name == instance.process);
            owner.is_some_and(|owner| owner.spec.is_some() && !owner.stops_first && !owner.recreate)
        };

        for successor in successors {
            let (own, others): (Vec<&Instance>, Vec<&Instance>) =
                successor.predecessors.iter().copied().partition(|i| i.process == *process.name);
            if others.iter().any(starts_first) {
                self.kept.extend(own.iter().map(|instance| instance.id));
                continue;
            }

            let is_kept = others.iter().any(|instance| self.kept.contains(&instance.id));
            let is_next = process.recreate || own.is_empty() && (!is_served(&successor) || serving > floor);
            if is_next && !is_kept {
                serving = serving.saturating_sub(u32::from(is_served(&successor)));
                self.released.extend(others.iter().map(|instance| instance.id));
            }
        }
    }
}

/// Finds nodes for the vacant slots that no volume pins. Otherwise each plan of a drain or restart would offer the
/// room for one instance to the next, and stop them all. While another release runs, vacant slots do not start first.
fn forecast_refills<'a>(
    ctx: &Context<'a>,
    processes: &[Process<'a>],
    successors: &[Successor<'_, 'a>],
    pool: &Pool<'a>,
    forecast: &mut Forecast<'_, 'a>,
) -> Vec<(&'a ProcessName, NodeId)> {
    let mut old = processes.iter().flat_map(|process| &process.old);
    if old.any(|(_, why)| matches!(why, Why::Release)) {
        return Vec::new();
    }

    let mut refills = Vec::new();
    for of_process in successors.chunk_by(|a, b| a.process.name == b.process.name) {
        let process = of_process[0].process;
        let restarting = process.old.iter().filter(|(_, why)| matches!(why, Why::Restart)).map(|(it, _)| it);
        let staying: Vec<&Instance> = process.current.iter().chain(restarting).copied().collect();
        let Some(mut requirements) = process.requirements(ctx, &staying, &pool.placed) else { continue };

        for vacant in of_process.iter().filter(|it| it.predecessors.is_empty() && it.home().is_none()) {
            let place = forecast.place(pool, &mut requirements, &vacant.with_stopping_of_slot());
            refills.extend(place.map(|(node, _)| (process.name, node)));
        }
    }
    refills
}
