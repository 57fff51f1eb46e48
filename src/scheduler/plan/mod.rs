//! Plans changes from one snapshot, visiting apps in key order and then their processes. Each
//! change records the versions it read, so that `apply` rejects only stale changes.

mod freed;
mod priorities;
mod release_command;
mod replacement;
mod schedule;
mod shared;
mod volumes;

use super::context::Context;
use super::placement::cordon;
use super::placement::forecast::pool_with_reservations;
use super::placement::placer::Placer;
use super::placement::pool::Pool;
use super::placement::requirements::PlacementRequirements;
use super::placement::unplaced::Unplaced;
use super::preemption::Claims;
use super::rollout::command_volumes::unstopped_donor;
use super::rollout::eviction::plan_evictions;
use super::rollout::goal::{Goal, Why};
use super::rollout::process::Process;
use super::rollout::stage::{self, Deploying, Sorted};
use super::rollout::starts::{Opening, Starts};
use super::rollout::succession::Succession;
use super::rollout::verdict::is_up;
use super::rollout::{Step, Stop, in_place, plan_dropped, plan_stops};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::cluster::node::Node;
use nodectl_model::command::{Change, ChangeKind, Expect};
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_model::instance::Instance;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// The limit on changes per plan: about 200 KiB as a log entry, so that no entry stalls replication.
pub const MAX_CHANGES: usize = 1000;

/// The changes to make now, and the instances that cannot be placed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub changes: Vec<Change>,
    /// Desired instances that no node can take.
    pub report: Vec<Unplaced>,
    /// The nearest deadline, at which to replan even if nothing changes.
    pub wake_at: Option<Timestamp>,
    /// The nearest deadline of each app that has one.
    pub wakes: BTreeMap<AppKey, Timestamp>,
    /// Planned apps whose instance count depends on the number of nodes or zones.
    pub followers: BTreeSet<AppKey>,
    /// Apps that are due for canary analysis.
    pub trials: BTreeSet<AppKey>,
    /// The app at which the plan became full. It and all later apps must be replanned after this plan is
    /// applied.
    pub unfinished: Option<AppKey>,
}

/// Plans the `dirty` apps, or all if `None`. Pure: equal arguments give an equal plan, and a converged state
/// gives no changes.
pub fn plan(state: &ClusterState, dirty: Option<&BTreeSet<AppKey>>, now: Timestamp) -> Plan {
    plan_with(state, dirty, now, None)
}

/// As [`plan`]. With `schedule_time`, scaling schedules stand still at that time and set no timers.
pub(crate) fn plan_with(
    state: &ClusterState,
    dirty: Option<&BTreeSet<AppKey>>,
    now: Timestamp,
    schedule_time: Option<Timestamp>,
) -> Plan {
    let mut apps: Vec<&App> = match dirty {
        Some(keys) => keys.iter().filter_map(|key| state.app(key)).map(|app| &**app).collect(),
        None => state.apps.values().map(|app| &**app).collect(),
    };
    let in_key_order = plan_apps(state, &apps, now, schedule_time);
    if !priorities::is_inverted(state, &in_key_order) {
        return in_key_order;
    }

    // Otherwise an instance would be placed only to be preempted.
    priorities::sort_by_priority(state, &mut apps);
    let mut plan = plan_apps(state, &apps, now, schedule_time);
    if let Some(first) = plan.unfinished.take() {
        plan.unfinished = apps.iter().map(|app| &app.key).skip_while(|key| **key != first).min().cloned();
    }
    plan
}

fn plan_apps<'a>(
    state: &'a ClusterState,
    apps: &[&'a App],
    now: Timestamp,
    schedule_time: Option<Timestamp>,
) -> Plan {
    let ctx = Context::new(state, now);
    let mut planner = Planner {
        state,
        ctx: &ctx,
        schedule_time,
        pool: None,
        claims: Claims::of(&ctx),
        freed: Vec::new(),
        shared: Default::default(),
        weight: 0,
        plan: Plan::default(),
    };

    planner.hold_claims();
    planner.hold_freed(apps);
    planner.apps(apps.iter().copied());
    planner.release_freed(|_| true);
    if planner.plan.unfinished.is_none() && !planner.plan.report.is_empty() {
        planner.preempt();
    }
    planner.plan
}

struct Planner<'c, 'a> {
    state: &'a ClusterState,
    ctx: &'c Context<'a>,
    schedule_time: Option<Timestamp>,
    /// Built when the first instance needs placing.
    pool: Option<Pool<'a>>,
    claims: Claims<'a>,
    freed: Vec<freed::Freed<'a>>,
    shared: shared::NewSharedVolumes,
    /// The size of the changes so far, in units of `COMMON_BYTES`.
    weight: usize,
    plan: Plan,
}

/// The size of a typical change. A change with a long message counts as several, so that a plan always fits
/// in one log entry.
const COMMON_BYTES: usize = 256;

impl<'a> Planner<'_, 'a> {
    /// Plans the apps until the plan is full.
    fn apps(&mut self, mut apps: impl Iterator<Item = &'a App>) {
        while self.plan.unfinished.is_none() {
            let Some(app) = apps.next() else { return };
            if self.remaining_changes() == 0 {
                self.plan.unfinished = Some(app.key.clone());
            } else {
                self.app(app);
            }
        }
    }

    fn remaining_changes(&self) -> usize {
        MAX_CHANGES.saturating_sub(self.weight)
    }

    fn push(&mut self, expects: Vec<Expect>, kind: ChangeKind) {
        self.weight += match &kind {
            ChangeKind::EndDeployment { message, .. } | ChangeKind::Evict { reason: message, .. } => {
                1 + message.len() / COMMON_BYTES
            }
            ChangeKind::OpenPeriods { open, .. } => {
                1 + open.iter().map(String::len).sum::<usize>() / COMMON_BYTES
            }
            _ => 1,
        };
        self.plan.changes.push(Change { expects, kind });
    }

    fn app(&mut self, app: &'a App) {
        let sorted = |goal: Goal<'a>| {
            let processes = Process::all_of(self.ctx, &goal);
            (goal, processes)
        };
        let mut goals: Vec<Sorted<'a>> = Goal::all_of(self.state, app).into_iter().map(sorted).collect();
        if self.update_periods(app, &goals) {
            return;
        }

        for (_, processes) in &goals {
            self.forget(app, processes);
            if processes.iter().any(|process| process.follows_nodes) {
                self.plan.followers.insert(app.key.clone());
            }
        }

        if !app.stopped && !self.state.kept_places(&app.key).is_empty() {
            let ctx = self.ctx;
            self.pool.get_or_insert_with(|| pool_with_reservations(ctx)).release_places(&app.key);
        }

        // Evict first, so that an instance on a bad node does not fail the deployment.
        if self.evict(app, &goals) {
            return;
        }
        if let Some(change) = stage::due(self.ctx, app, &goals, &mut self.pool) {
            // Proposed alone: it changes the app's version, which every other change expects.
            let mut expects = vec![Expect::App(app.key.clone(), app.modified)];
            let deployment = Deploying::of(&goals).map(|deploying| deploying.deployment);
            expects.extend(deployment.map(|d| Expect::Deployment(app.key.clone(), d.id, d.modified)));
            self.push(expects, change);
            return;
        }

        if let Some(deploying) = Deploying::of(&goals) {
            deploying.wakes(self.ctx).for_each(|at| self.wake_at(app, at));
            if deploying.is_judged() {
                self.plan.trials.insert(app.key.clone());
            }
        }

        let donors = self.stop_donors(&goals);
        for (_, processes) in &mut goals {
            processes.retain(|process| !donors.contains(process.name));
        }

        for (goal, processes) in &goals {
            let replace_lost = |process: &Process<'a>| {
                self.with_claims_of(&app.key, Some(process.name), |this| this.replace_lost(goal, process))
            };
            let made: Vec<Vec<&Node>> = processes.iter().map(replace_lost).collect();
            self.goal(goal, processes, &made);
        }
    }

    /// Returns whether an instance is evicted. The app's next plan replaces it.
    fn evict(&mut self, app: &App, goals: &[Sorted<'a>]) -> bool {
        let evictions: Vec<_> =
            goals.iter().flat_map(|goal| plan_evictions(self.ctx, goal, &mut self.pool)).collect();
        let has_evictions = !evictions.is_empty();

        for (instance, reason) in evictions {
            if self.remaining_changes() == 0 {
                self.plan.unfinished = Some(app.key.clone());
                break;
            }
            let expects = vec![
                Expect::App(app.key.clone(), app.modified),
                Expect::Instance(instance.id, instance.modified),
            ];
            self.push(expects, ChangeKind::Evict { instance: instance.id, reason: reason.into() });
        }

        has_evictions
    }

    /// Plans one release of an app. `made`: for each process, the nodes on which `replace_lost` just placed
    /// instances.
    fn goal(&mut self, goal: &Goal<'a>, processes: &[Process<'a>], made: &[Vec<&'a Node>]) {
        let app = goal.app;
        if goal.place.is_none() {
            self.stop_app(goal, processes);
            return;
        }
        let remnants = processes.iter().any(|process| self.has_remnants(goal, process));
        let others_done = processes.iter().filter(|p| p.spec.is_some()).all(Process::is_complete);
        let mut succession = self.with_claims_of(&app.key, None, |this| this.succession(processes));
        self.plan.report.append(&mut succession.unplaced);
        for (process, made) in processes.iter().zip(made) {
            for at in process.wakes(self.ctx) {
                self.wake_at(app, at);
            }
            if process.spec.is_some() {
                self.release_freed(|instance| instance.app == app.key && instance.process == *process.name);
                self.with_claims_of(&app.key, Some(process.name), |this| {
                    this.process(goal, process, &succession, made, remnants);
                });
                continue;
            }

            // Keep a process that the new release dropped until the others are ready, because the
            // deployment may still revert.
            let may_revert = goal.deployment.is_some() && !others_done && !recreates(goal);
            let stops = plan_dropped(self.ctx, process, &succession, !may_revert && goal.held.is_none());
            self.stop_for_successors(goal, stops, &succession);
        }
    }

    fn succession(&mut self, processes: &[Process<'a>]) -> Succession {
        if !Succession::is_needed(processes) {
            return Succession::default();
        }
        let ctx = self.ctx;
        Succession::plan(ctx, processes, self.pool.get_or_insert_with(|| pool_with_reservations(ctx)))
    }

    /// Stops instances, and keeps the rest of this plan from using capacity that their successors need.
    fn stop_for_successors(&mut self, goal: &Goal<'a>, stops: Vec<Stop<'a>>, succession: &Succession) {
        if let Some(pool) = &mut self.pool {
            let growth = stops.iter().filter_map(|stop| succession.growth.get(&stop.instance.id));
            growth.for_each(|(node, amount)| pool.take_on(*node, *amount));
        }
        self.stop(goal, stops);
    }

    fn wake_at(&mut self, app: &App, at: Timestamp) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |earlier| earlier.min(at)));
        let wake = self.plan.wakes.entry(app.key.clone()).or_insert(at);
        *wake = at.min(*wake);
    }

    /// Removes the records of instances that are gone and will not be reported again.
    fn forget(&mut self, app: &App, processes: &[Process<'a>]) {
        for instance in processes.iter().flat_map(|process| &process.gone) {
            if self.remaining_changes() == 0 {
                self.plan.unfinished = Some(app.key.clone());
                return;
            }
            let reason = if self.state.nodes.contains_key(&instance.node) {
                "its node has cleaned it up"
            } else {
                "its node is no longer in the cluster"
            };
            let expects = vec![Expect::Instance(instance.id, instance.modified)];
            self.push(expects, ChangeKind::Forget { instance: instance.id, reason: reason.into() });
        }
    }

    fn stop_app(&mut self, goal: &Goal<'a>, processes: &[Process<'a>]) {
        let app = goal.app;
        for process in processes {
            self.stop(goal, process.stop_all(goal.why_nothing()));
        }
        if app.removing && processes.iter().all(Process::is_gone) {
            let expects = vec![Expect::App(app.key.clone(), app.modified)];
            self.push(expects, ChangeKind::ForgetApp { app: app.key.clone() });
        }
    }

    /// Whether a recreate rollout must still wait for another release's instances to stop.
    fn has_remnants(&self, goal: &Goal<'_>, process: &Process<'_>) -> bool {
        let other = |instance: &Instance| goal.place.is_some_and(|r| r.number != instance.release);
        // A down node cannot confirm a stop. The instance's slot stays vacant, so its volumes get no second writer.
        let skips_down_nodes = (process.excused > 0 || process.is_final) && !process.exclusive;
        let is_excused = |instance: &Instance| skips_down_nodes && !is_up(self.state, instance);
        process.recreate
            && (process.old.iter().any(|(i, why)| matches!(why, Why::Release) && other(i))
                || process.stopping.iter().any(|i| other(i) && !is_excused(i)))
            || process.spec.is_none()
                && recreates(goal)
                && !(process.old.is_empty() && process.stopping.is_empty())
    }

    fn process(
        &mut self,
        goal: &Goal<'a>,
        process: &Process<'a>,
        succession: &Succession,
        made: &[&'a Node],
        remnants: bool,
    ) {
        let (Some(release), Some(_)) = (goal.place, process.spec) else { return };
        let (state, ctx) = (self.state, self.ctx);
        let mut step = plan_stops(ctx, process, succession);
        made.iter().for_each(|node| step.spread.add(node, false));

        let stops = std::mem::take(&mut step.stops);
        let has_stops = !stops.is_empty();
        let mut starts = Starts::of(ctx, process, &step, &stops, process.recreate && remnants);
        self.stop_for_successors(goal, stops, succession);
        if starts.count == 0 || unstopped_donor(state, goal).is_some() {
            return;
        }

        let pool = self.pool.get_or_insert_with(|| pool_with_reservations(ctx));
        let Some(mut requirements) = process.requirements(ctx, &step.current, &pool.placed) else { return };
        if goal.deployment.is_some() && step.current.is_empty() && starts.count == 1 {
            pool.avoid_if_possible(&mut requirements, &state.nodes_of_failed_deploys(process.app));
        }

        if !has_stops && let Some(stop) = in_place::plan_stop(ctx, goal, process, &requirements, pool) {
            self.stop(goal, vec![stop]);
            return;
        }

        let number = release.number;
        let access = state.release_command_access(release).filter(|_| process.spec.is_some_and(|it| it.once));
        if let Some(access) = access.filter(|access| !access.mounted.is_empty()) {
            self.place_command(goal, process, &step, &mut starts, (release, access), requirements);
        } else if process.is_bound() {
            self.place_bound(goal, process, &step, &mut starts, number, requirements);
        } else {
            self.place_free(goal, process, &step, &mut starts, number, requirements);
        }
    }

    /// Places instances without volumes: the node is chosen first, then the slot.
    fn place_free(
        &mut self,
        goal: &Goal<'a>,
        process: &Process<'a>,
        step: &Step<'a>,
        starts: &mut Starts<'_, 'a>,
        number: ReleaseNumber,
        requirements: PlacementRequirements<'a>,
    ) {
        let remaining_changes = self.remaining_changes();
        let ctx = self.ctx;
        let mut unplaced = Vec::new();
        let pool = self.pool.get_or_insert_with(|| pool_with_reservations(ctx));
        let all_or_none =
            requirements.placement.all_zones && goal.deployment.is_some() && step.current.is_empty();
        let zones = if all_or_none { pool.zones_without_place(&requirements) } else { BTreeSet::new() };

        let held = process.holders(ctx, goal);
        let mut placer = Placer::new(pool, requirements, &step.spread, (process.app, process.name), &held);
        let mut placed = Vec::new();
        let mut kept_nodes = cordon::kept_nodes(ctx, process.app, process.name).into_iter();
        for n in 0..starts.count {
            if placed.len() == remaining_changes {
                self.plan.unfinished = Some(goal.app.key.clone());
                break;
            }

            let resumed = kept_nodes.find_map(|node| placer.place_resumed(node));
            let node = resumed.or_else(|| if zones.is_empty() { placer.place() } else { None });
            let Some(node) = node else {
                let slots = (n..starts.count).filter_map(|_| starts.next(ctx, None, goal));
                unplaced.extend(slots.map(|opening| opening.slot));
                break;
            };
            let Some(opening) = starts.next(ctx, Some(node), goal) else { break };
            placed.push((node, opening));
        }

        if all_or_none && !unplaced.is_empty() {
            for (node, opening) in placed.drain(..) {
                placer.give_back(node);
                unplaced.push(opening.slot);
            }
            unplaced.sort_unstable();
        }

        if !unplaced.is_empty() {
            // Also report instances that are still waiting to move, since they have the same requirements.
            // Those that stop first are reported with their succession.
            let taken: BTreeSet<u32> =
                placed.iter().map(|(_, opening): &(_, Opening)| opening.slot).collect();
            let known: BTreeSet<u32> = unplaced.iter().copied().collect();
            let rest = step.leaving().map(|(i, _)| i.slot).filter(|slot| !taken.contains(slot));
            unplaced.extend(
                rest.filter(|slot| !known.contains(slot) && !process.recreate && !process.stops_first),
            );
            unplaced.sort_unstable();

            let stays = step.leaving().filter(|(i, _)| unplaced.contains(&i.slot));
            self.plan.report.push(Unplaced {
                app: goal.app.key.clone(),
                process: process.name.clone(),
                release: number,
                leaving: stays.map(|(_, node)| node.name.clone()).collect(),
                slots: unplaced,
                refusal: placer.refusal(&zones),
                zones: zones.into_iter().cloned().collect(),
            });
        }

        for (node, opening) in placed {
            self.place(goal, process, number, node, opening);
        }
    }

    fn place(
        &mut self,
        goal: &Goal<'a>,
        process: &Process<'a>,
        release: ReleaseNumber,
        node: &Node,
        opening: Opening,
    ) {
        let app = goal.app.key.clone();
        let expects = vec![Expect::App(app.clone(), goal.app.modified), Expect::Node(node.id, node.modified)];

        let kind = ChangeKind::Place {
            app,
            process: process.name.clone(),
            slot: opening.slot,
            release,
            generation: goal.app.generation,
            node: node.id,
            reason: opening.reason.into(),
        };
        self.push(expects, kind);
    }

    fn stop(&mut self, goal: &Goal<'a>, stops: Vec<Stop<'a>>) {
        for stop in stops {
            if self.remaining_changes() == 0 {
                self.plan.unfinished = Some(goal.app.key.clone());
                return;
            }

            let instance = stop.instance;
            let mut expects = vec![
                Expect::App(goal.app.key.clone(), goal.app.modified),
                Expect::Instance(instance.id, instance.modified),
            ];
            let node = self.state.nodes.get(&instance.node).filter(|_| stop.reads_node);
            expects.extend(node.map(|node| Expect::Node(node.id, node.modified)));
            self.push(expects, ChangeKind::Stop { instance: instance.id, reason: stop.reason });
        }
    }
}

fn recreates(goal: &Goal<'_>) -> bool {
    use nodectl_model::app::Strategy;
    goal.place.is_some_and(|release| release.spec.deploy.strategy == Strategy::Recreate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::ids::ProcessName;
    use nodectl_model::instance::Exit;
    use nodectl_model::resources::Resources;
    use std::collections::BTreeMap;

    fn world(count: u32, apps: &[&str]) -> World {
        let mut world = World::unchecked();
        let capacity = Resources { cpu_milli: 1 << 40, memory_bytes: 1 << 60, disk_bytes: 0 };
        world.add_node("node-1", "a", capacity);

        let web = ProcessName::new("web").expect("a process's name");
        let processes = BTreeMap::from([(web, ProcessSpec { count, ..ProcessSpec::default() })]);
        let spec = AppSpec { processes, ..AppSpec::default() };
        for app in apps {
            world.deploy(app, spec.clone(), false);
        }

        world
    }

    #[test]
    fn large_plan_is_split_into_bounded_batches() {
        let mut world = world(1200, &["blog", "shop"]);
        let mut sizes = Vec::new();
        loop {
            let planned = plan(&world.state, world.agenda.dirty(), world.now);
            world.agenda.planned(&world.state, &planned);
            if planned.changes.is_empty() {
                break;
            }
            sizes.push(planned.changes.len());
            assert_eq!(world.apply(&planned).refused, 0);
        }

        assert_eq!(sizes, [1000, 1000, 400]);
        assert_eq!(world.state.instances().count(), 2400);
    }

    #[test]
    fn crash_logs_do_not_inflate_plan_size() {
        let names: Vec<String> = (0..500).map(|n| format!("app-{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut world = world(1, &names);
        let planned = world.plan();
        world.apply(&planned);

        let lines = vec!["x".repeat(1000); 20];
        let all: Vec<_> = world.state.instances().map(|i| i.id).collect();
        for id in all {
            (0..3).for_each(|_| world.crash(id, Exit::Code(1), &lines));
        }

        let planned = world.plan();
        let bytes: usize = planned
            .changes
            .iter()
            .map(|change| match &change.kind {
                ChangeKind::EndDeployment { message, .. } => message.len(),
                _ => 0,
            })
            .sum();
        assert!(planned.unfinished.is_some(), "so much does not fit one plan");
        assert!(bytes < 512 * 1024, "{bytes}");
    }
}
