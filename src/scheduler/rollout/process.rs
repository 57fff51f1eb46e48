//! One process's instances, classified against the desired state.

use super::goal::{Goal, Standing, Why, standing};
use super::{Stop, off_hours, shortfall};
use crate::context::Context;
use crate::extent;
use crate::placement::cordon::{self, Occupant};
use crate::placement::requirements::{Placed, PlacementRequirements};
use nodectl_model::app::placement::{EXCLUSIVE_DEADLINE, Extent};
use nodectl_model::app::variants::Platforms;
use nodectl_model::app::volume::{Mount, SHARED_SLOT};
use nodectl_model::app::{ProcessSpec, Release, Stage, Strategy};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// A process and its instances, grouped by [`Standing`].
pub struct Process<'a> {
    pub app: &'a AppKey,
    pub name: &'a ProcessName,
    /// `None` if the desired release does not have the process.
    pub spec: Option<&'a ProcessSpec>,
    /// The desired release.
    pub release: Option<ReleaseNumber>,
    pub wanted: u32,
    /// The wanted instances that cannot run now, and that the rollout goes without. See `shortfall.rs`.
    pub excused: u32,
    /// No revert can bring another release back.
    pub is_final: bool,
    /// Instances beyond this count are surplus: `wanted`, or a held release's count if that is higher.
    pub most: u32,
    /// The deployment is paused. A slot may then have one instance of each release, and both stay.
    pub paused: bool,
    /// The count that old instances are kept to maintain until the deployment is complete: the larger of
    /// `wanted` and the previous release's count, unless the process stops first.
    pub kept_for: u32,
    /// The previous release's count, if any. Caps the number of instances that must be kept.
    pub had: Option<u32>,
    /// The release that a rolling deployment replaces, and its full instance count.
    pub before: Option<(ReleaseNumber, u32)>,
    pub surge: u32,
    pub unavailable: u32,
    pub recreate: bool,
    /// A slot never has two running instances: the old one stops before the new one starts.
    pub stops_first: bool,
    pub exclusive: bool,
    /// The desired count depends on the set of nodes.
    pub follows_nodes: bool,
    /// Instances that match the goal, including those on nodes that are briefly down.
    pub current: Vec<&'a Instance>,
    /// Current instances whose node is down. They count as unready regardless of their last report.
    pub silent: BTreeSet<InstanceId>,
    pub old: Vec<(&'a Instance, Why<'a>)>,
    pub lost: Vec<(&'a Instance, &'a Node)>,
    pub staying: Vec<(&'a Instance, &'a Node)>,
    /// The earliest time at which an instance on a down node is replaced.
    pub due: Option<Timestamp>,
    pub stopping: Vec<&'a Instance>,
    pub gone: Vec<&'a Instance>,
    /// The lowest slot number: 1, except in a database that has shrunk or moved.
    pub first_slot: u32,
    /// The highest slot number. Exceeds `wanted` when other releases use the remaining slots.
    pub last_slot: u32,
    /// Slots used by other releases that run side by side with this one.
    pub beside: BTreeSet<u32>,
    /// Slots with an instance of a held, failed release that is unready or is being replaced.
    pub held: BTreeSet<u32>,
}

impl<'a> Process<'a> {
    /// All processes of the app: those in the release, and those that only existing instances have.
    pub fn all_of(ctx: &Context<'a>, goal: &Goal<'a>) -> Vec<Process<'a>> {
        let mut all = off_hours::with_test_instances(ctx, goal).unwrap_or_else(|| Self::classify(ctx, goal));
        shortfall::excuse(ctx, goal, &mut all);
        all
    }

    /// As [`Self::all_of`], with no instance excused.
    pub(super) fn classify(ctx: &Context<'a>, goal: &Goal<'a>) -> Vec<Process<'a>> {
        Self::classify_with(ctx, goal, &BTreeSet::new())
    }

    /// As [`Self::classify`], with at least one instance of each process in `tried`.
    pub(super) fn classify_with(
        ctx: &Context<'a>,
        goal: &Goal<'a>,
        tried: &BTreeSet<&ProcessName>,
    ) -> Vec<Process<'a>> {
        let mut all: BTreeMap<&ProcessName, Process<'a>> = BTreeMap::new();
        for name in goal.place.iter().flat_map(|release| release.spec.processes.keys()) {
            all.insert(name, Process::empty(ctx, name, goal, u32::from(tried.contains(name))));
        }

        let running = goal.app.deployment.and_then(|id| {
            let key = (goal.app.key.clone(), id);
            ctx.state.deployments.get(&key).filter(|d| d.stage == Stage::Preparing)?.command
        });
        for instance in ctx.state.instances_of(&goal.app.key) {
            if !goal.covers(instance, running == Some(instance.id)) {
                let runs = instance.desired == Desired::Run && instance.observed.phase != Phase::Stopped;
                if let Some(process) = all.get_mut(&instance.process).filter(|_| runs) {
                    process.beside.insert(instance.slot);
                }
                continue;
            }
            let process = all
                .entry(&instance.process)
                .or_insert_with(|| Process::empty(ctx, &instance.process, goal, 0));
            process.sort_in(ctx, goal, instance);
        }

        if goal.held.is_some() {
            all.values_mut().for_each(Self::set_aside_held);
        }
        all.into_values().collect()
    }

    fn empty(ctx: &Context<'a>, name: &'a ProcessName, goal: &Goal<'a>, minimum: u32) -> Self {
        let spec = goal.place.and_then(|release| release.spec.processes.get(name));
        let count = |release: Option<&Release>| {
            let spec = release.and_then(|release| release.spec.processes.get(name));
            spec.map_or(0, |spec| extent::wanted_of(ctx.state, goal.app, name, spec, release))
        };

        let all = count(goal.place).max(minimum);
        let wanted = goal.part_of(name, all);
        let policy = goal.place.map(|release| &release.spec.deploy);
        let unavailable = policy.map_or(0, |p| p.max_unavailable.of_rounded_down(wanted));

        // A paused deployment is frozen, including its surge instances.
        let paused = goal.app.deployment.is_some() && goal.held.is_some();
        let surges = if paused { goal.held.map(|release| &release.spec.deploy) } else { policy };
        let surge = surges.map_or(0, |policy| match policy.strategy {
            Strategy::BlueGreen => wanted,
            _ => policy.max_surge.of_rounded_up(wanted),
        });

        let recreate = policy.is_some_and(|p| p.strategy == Strategy::Recreate);
        let stands_alone = |spec: &ProcessSpec| spec.stops_first() || spec.placement.extent.follows_nodes();
        let before = goal.previous.filter(|before| {
            let specs = [Some(*before), goal.place].map(|r| r.and_then(|r| r.spec.processes.get(name)));
            let replaces = goal.place.is_some_and(|release| release.number != before.number);
            replaces && !recreate && specs.iter().all(|spec| spec.is_some_and(|spec| !stands_alone(spec)))
        });

        // Such a process never runs more than `wanted`, so keeping a higher count would block every start.
        let shrinks_first =
            spec.is_some_and(|spec| spec.stops_first() && !spec.placement.extent.follows_nodes());
        let kept_for = if shrinks_first { wanted } else { count(goal.previous).max(wanted) };

        let skipped_slots = ctx.state.skipped_slots(&goal.app.key);
        Process {
            app: &goal.app.key,
            name,
            spec,
            release: goal.place.map(|release| release.number),
            wanted,
            excused: 0,
            is_final: goal.deployment.is_none() && goal.held.is_none(),
            most: count(goal.held).max(wanted).saturating_add(if paused { surge } else { 0 }),
            paused,
            kept_for,
            had: Some(count(goal.previous)).filter(|before| *before > 0),
            before: before.map(|release| (release.number, count(Some(release)))),
            // With zero surge and zero unavailable, the rollout could never progress.
            surge: if unavailable == 0 { surge.max(1) } else { surge },
            unavailable,
            recreate,
            stops_first: spec.is_some_and(ProcessSpec::stops_first),
            exclusive: spec.is_some_and(|spec| spec.placement.exclusive),
            follows_nodes: spec.is_some_and(|spec| spec.placement.extent.follows_nodes()),
            current: Vec::new(),
            silent: BTreeSet::new(),
            old: Vec::new(),
            lost: Vec::new(),
            staying: Vec::new(),
            due: None,
            stopping: Vec::new(),
            gone: Vec::new(),
            first_slot: skipped_slots + 1,
            last_slot: all.max(wanted).saturating_add(skipped_slots),
            beside: BTreeSet::new(),
            held: BTreeSet::new(),
        }
    }

    fn sort_in(&mut self, ctx: &Context<'a>, goal: &Goal<'a>, instance: &'a Instance) {
        match standing(ctx, goal, self.spec, instance) {
            Standing::Current => self.current.push(instance),
            Standing::Silent(node) => {
                self.current.push(instance);
                self.silent.insert(instance.id);
                let due = self.spec.map(|spec| ctx.due(node, spec));
                self.due = self.due.into_iter().chain(due).min();
            }
            Standing::Staying(node) => self.staying.push((instance, node)),
            Standing::Old(why) => self.old.push((instance, why)),
            Standing::Lost(node) => self.lost.push((instance, node)),
            Standing::Stopping => match self.given_up_at(ctx, instance) {
                Some(at) if at <= ctx.now => {}
                at => {
                    self.due = self.due.into_iter().chain(at).min();
                    self.stopping.push(instance);
                }
            },
            Standing::Gone => self.gone.push(instance),
            Standing::Held => {
                self.held.insert(instance.slot);
            }
        }
    }

    /// Whether a current instance belongs to a held, failed release.
    pub(super) fn is_held(&self, instance: &Instance) -> bool {
        !self.paused && Some(instance.release) != self.release
    }

    /// A held release may be ready only between crashes. So an instance of it does not count as current if it
    /// would make a starting instance of the desired release surplus, in the same slot or in the total.
    fn set_aside_held(&mut self) {
        let (held, desired): (Vec<&Instance>, Vec<&Instance>) =
            self.current.iter().partition(|i| self.is_held(i));
        let held: BTreeSet<u32> = held.iter().map(|i| i.slot).collect();
        let filled: BTreeSet<u32> = desired.iter().map(|i| i.slot).collect();
        let ready: BTreeSet<u32> = desired.iter().filter(|i| self.is_ready(i)).map(|i| i.slot).collect();
        let starting = &filled - &ready;

        // Volumes belong to slots, so an instance with volumes is replaced only in its own slot.
        let most = if self.is_bound() { usize::MAX } else { self.most as usize };
        let excess = held.union(&filled).count().saturating_sub(most).min((&starting - &held).len());
        let mut aside = &held & &starting;
        aside.extend((&held - &filled).into_iter().rev().take(excess));

        let stays = |i: &&Instance| !(self.is_held(i) && aside.contains(&i.slot));
        self.current = self.current.iter().copied().filter(stays).collect();
        self.held.extend(aside);
    }

    /// When a recreate rollout stops waiting for an old instance on a down node: immediately, or for an
    /// exclusive process once the old instance is certain to be dead. Its node cannot confirm the stop, and
    /// the app is unavailable during the wait. Stop-first processes have their own rules and return `None`.
    fn given_up_at(&self, ctx: &Context<'a>, instance: &Instance) -> Option<Timestamp> {
        let node = ctx.node_of(instance).filter(|node| self.recreate && node.status == NodeStatus::Down)?;
        let release = ctx.state.release(self.app, instance.release)?;
        let spec = release.spec.processes.get(self.name)?;
        let since = node.down_since.unwrap_or_default();
        let at = if self.exclusive { since.saturating_add(EXCLUSIVE_DEADLINE) } else { since };
        (!spec.stops_first()).then_some(at)
    }

    /// Whether the instance is ready or has completed, and its node is not down.
    pub fn is_ready(&self, instance: &Instance) -> bool {
        super::verdict::is_settled(instance) && !self.silent.contains(&instance.id)
    }

    pub fn ready_current(&self) -> u32 {
        self.current.iter().filter(|i| self.is_ready(i)).count() as u32
    }

    /// The number of instances that must be ready for the rollout to finish.
    pub fn required(&self) -> u32 {
        self.wanted - self.excused
    }

    /// Whether all required instances are current and ready, so that no old instance is needed. One that waits for
    /// a drain to move its volumes counts as current.
    pub fn is_complete(&self) -> bool {
        let awaits_move = |(instance, why): &&(&Instance, Why<'_>)| {
            matches!(why, Why::Leaving(_))
                && self.is_bound()
                && Some(instance.release) == self.release
                && !self.is_beyond_count(instance.slot)
                && self.is_ready(instance)
        };
        self.ready_current() + self.old.iter().filter(awaits_move).count() as u32 >= self.required()
    }

    /// The number of the previous release's instances to recreate after node losses during a rollout. The
    /// previous release replaces them itself, because the new release counts only where it is ready.
    pub fn owed(&self) -> u32 {
        self.owed_with(self.old.iter().filter(|(i, _)| self.holds_place(i)).count() as u32)
    }

    /// Like [`Self::owed`], given `there` old instances that satisfy [`Self::holds_place`].
    pub fn owed_with(&self, there: u32) -> u32 {
        let Some((before, count)) = self.before.filter(|_| !self.is_complete()) else { return 0 };
        let lost = self.lost.iter().filter(|(i, _)| i.release == before).count() as u32;
        let count = if self.excused > 0 { count.min(self.required()) } else { count };
        lost.min(count.saturating_sub(self.unavailable + self.ready_current() + there))
    }

    /// Whether an old instance counts toward the previous release's total. A ready instance of a third
    /// release also counts.
    pub fn holds_place(&self, old: &Instance) -> bool {
        self.before.is_some_and(|(before, _)| old.release == before || old.is_ready())
    }

    /// Whether the process has no instances left on any node.
    pub fn is_gone(&self) -> bool {
        self.current.is_empty()
            && self.old.is_empty()
            && self.lost.is_empty()
            && self.staying.is_empty()
            && self.stopping.is_empty()
    }

    /// The placement requirements for one instance. `there` lists the current instances that stay.
    pub fn requirements(
        &self,
        ctx: &Context<'a>,
        there: &[&'a Instance],
        placed: &[Placed<'a>],
    ) -> Option<PlacementRequirements<'a>> {
        let nodes = there.iter().filter_map(|i| ctx.node_of(i));
        let requirements = PlacementRequirements::of(ctx, self.app, self.name, self.spec?, nodes, placed);
        Some(PlacementRequirements { platforms: self.platforms(ctx), ..requirements })
    }

    fn platforms(&self, ctx: &Context<'a>) -> Platforms<'a> {
        let state = ctx.state;
        let release = self.release.and_then(|number| state.release(self.app, number));
        release.map(|release| state.platforms_of(release)).unwrap_or_default()
    }

    /// Whether volumes bind each slot to a node.
    pub fn is_bound(&self) -> bool {
        self.spec.is_some_and(ProcessSpec::has_volumes)
    }

    /// Whether the slot is outside those that `most` instances occupy.
    pub fn is_beyond_count(&self, slot: u32) -> bool {
        slot.checked_sub(self.first_slot).is_none_or(|position| position >= self.most)
    }

    /// The number of current instances that must stop because their slots are beyond the count. Volumes belong
    /// to slots, so such an instance cannot stand in for an outdated one in a lower slot.
    pub fn displaced(&self) -> usize {
        if !self.is_bound() || self.follows_nodes {
            return 0;
        }

        let mut slots: BTreeSet<u32> = self.current.iter().map(|instance| instance.slot).collect();
        let beyond = slots.iter().filter(|slot| self.is_beyond_count(**slot)).count();
        slots.extend(
            self.old.iter().map(|(instance, _)| instance.slot).filter(|slot| !self.is_beyond_count(*slot)),
        );
        slots.len().saturating_sub(self.most as usize).min(beyond)
    }

    /// The nodes that hold the slot's volumes, shared ones included. More than one only after a release has
    /// combined volumes that were apart.
    pub fn data_of(&self, ctx: &Context<'_>, slot: u32) -> BTreeSet<NodeId> {
        let keys = self.spec.into_iter().flat_map(|spec| spec.volume_keys(self.app, slot));
        keys.filter_map(|key| ctx.state.volumes.get(&key)).map(|record| record.node).collect()
    }

    /// See [`cordon::node_with_data`].
    pub(crate) fn returns_to(&self, ctx: &Context<'_>, slot: u32, occupant: Occupant) -> Option<NodeId> {
        cordon::node_with_data(ctx, self.app, self.spec?, slot, occupant)
    }

    /// The instances of any process that may have one of the slot's volumes mounted, unless both share it.
    pub fn volume_users(&self, ctx: &Context<'a>, slot: u32) -> Vec<&'a Instance> {
        // A release may turn the volume of the first slot into a shared one, or back.
        let shares = self.spec.is_some_and(|spec| spec.mounts.iter().any(Mount::is_shared));
        let mut users = match shares || slot == SHARED_SLOT {
            true => ctx.state.instances_of(self.app).map(|instance| &**instance).collect(),
            false => ctx.instances_in_slot(self.app, slot),
        };
        users.retain(|i| self.spec.is_some_and(|spec| ctx.state.holds_volume_of(i, self.name, spec, slot)));
        users
    }

    pub fn is_everywhere(&self) -> bool {
        self.spec.is_some_and(|spec| spec.placement.extent == Extent::Everywhere)
    }

    /// The nodes on which a process that runs everywhere belongs, including cordoned ones.
    pub fn matching_nodes(&self, ctx: &Context<'a>) -> impl Iterator<Item = &'a Node> {
        let (spec, platforms) = (self.spec, self.platforms(ctx));
        let nodes = ctx.state.nodes.values().map(|node| &**node);
        nodes.filter(move |node| {
            node.status == NodeStatus::Up
                && !node.draining
                && platforms.include(node)
                && spec.is_some_and(|spec| extent::matches(spec, node))
        })
    }

    /// The lowest slot that has volumes on each node.
    pub fn data_slots(&self, ctx: &Context<'_>) -> BTreeMap<NodeId, u32> {
        let mut slots = BTreeMap::new();
        for record in ctx.state.volumes_of(self.app) {
            if self.spec.is_some_and(|spec| spec.volumes().any(|name| name == record.key.name)) {
                let slot = slots.entry(record.node).or_insert(record.key.slot);
                *slot = record.key.slot.min(*slot);
            }
        }
        slots
    }

    /// Nodes that run or ran the image, as far as the state remembers.
    pub fn holders(&self, ctx: &Context<'_>, goal: &Goal<'_>) -> BTreeSet<NodeId> {
        let Some(wanted) = goal.place else { return BTreeSet::new() };
        let mut known: BTreeMap<ReleaseNumber, bool> = BTreeMap::new();
        let mut holds = |number: ReleaseNumber| {
            *known.entry(number).or_insert_with(|| {
                ctx.state.release(self.app, number).is_some_and(|release| release.image == wanted.image)
            })
        };
        let has = |i: &&std::sync::Arc<Instance>| {
            !matches!(i.observed.phase, Phase::Pending | Phase::Preparing) && holds(i.release)
        };
        ctx.state.instances_of(self.app).filter(has).map(|i| i.node).collect()
    }

    /// The times at which to replan even if nothing changes.
    pub fn wakes(&self, ctx: &Context<'_>) -> impl Iterator<Item = Timestamp> {
        let old = self.old.iter().map(|(i, _)| *i).chain(self.staying.iter().map(|(i, _)| *i));
        let drained = old.filter_map(|i| ctx.node_of(i)).filter(|node| node.draining);
        let deadlines = drained.filter_map(|node| node.drain_deadline);
        let key = ProcessKey { app: self.app.clone(), process: self.name.clone() };
        let fence = ctx.state.fences.get(&key).copied().filter(|_| self.exclusive);

        let dead = self.stopping.iter().filter(|_| self.exclusive).filter_map(|i| {
            let node = ctx.node_of(i).filter(|node| node.status == NodeStatus::Down)?;
            Some(node.down_since?.saturating_add(EXCLUSIVE_DEADLINE))
        });
        let all: Vec<Timestamp> = self.due.into_iter().chain(deadlines).chain(fence).chain(dead).collect();
        let now = ctx.now;
        all.into_iter().filter(move |at| *at > now)
    }

    /// The ready count that old instances are kept to maintain.
    pub fn kept_now(&self) -> u32 {
        if self.is_complete() || self.excused > 0 { self.required() } else { self.kept_for }
    }

    /// Whether an incomplete deployment is raising the instance count.
    pub fn grows(&self) -> bool {
        !self.paused && !self.is_complete() && self.had.is_some_and(|had| had < self.kept_now())
    }

    /// The minimum ready count when stopping old instances, with `spare` allowed to be unavailable. Capped at
    /// the previous count, so that a deployment that scales up needs no capacity for all old and new
    /// instances at once.
    pub fn floor(&self, spare: u32) -> u32 {
        let floor = self.kept_now().saturating_sub(spare);
        self.had.filter(|_| !self.is_complete()).map_or(floor, |had| floor.min(had))
    }

    /// Stops all running instances at once.
    pub fn stop_all(&self, reason: &str) -> Vec<Stop<'a>> {
        let running = self.current.iter().copied();
        let old = self.old.iter().map(|(i, _)| *i);
        let others = self.lost.iter().chain(&self.staying).map(|(i, _)| *i);
        let mut all: Vec<&Instance> = running.chain(old).chain(others).collect();
        all.sort_by_key(|i| i.id);
        all.into_iter().map(|i| Stop { instance: i, reason: reason.into(), reads_node: false }).collect()
    }
}
