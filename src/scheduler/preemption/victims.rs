//! Chooses the node and the victims for each missing instance: the lowest priorities first, then the fewest
//! instances. Room that stopping instances are about to free is used before anything is stopped.

use super::{Claims, Contender, Shortfall, held_on, is_running, lesser};
use crate::context::Context;
use crate::placement::filter::{self, Offer};
use crate::placement::pool::Pool;
use crate::placement::spread::Spread;
use nodectl_model::ClusterState;
use nodectl_model::app::priority::Rank;
use nodectl_model::app::{App, ProcessSpec};
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::resources::Resources;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The search of one plan, in which each instance and each piece of room is given away once.
pub(crate) struct Search<'c, 'a> {
    ctx: &'c Context<'a>,
    candidates: BTreeMap<NodeId, Vec<Candidate<'a>>>,
    /// The instances that this plan stops.
    stopped: BTreeSet<InstanceId>,
    /// For each node of the pool: the room that stopping instances will free and that is not yet promised.
    coming: Vec<Resources>,
}

#[derive(Clone, Copy)]
struct Candidate<'a> {
    instance: &'a Instance,
    rank: Rank<'a>,
    need: Resources,
}

/// A victim's priority as the contender sees it. Above its tenant's limit, it counts only within the tenant.
type Level = (u32, u32);

impl<'c, 'a> Search<'c, 'a> {
    /// `None` if nothing runs that any of the contenders could preempt.
    pub fn new(
        ctx: &'c Context<'a>,
        pool: &Pool<'a>,
        ranks: &BTreeSet<Rank<'a>>,
        stopped: BTreeSet<InstanceId>,
    ) -> Option<Self> {
        let state = ctx.state;
        let mut candidates: BTreeMap<NodeId, Vec<Candidate<'a>>> = BTreeMap::new();
        for candidate in state.apps.values().flat_map(|app| candidates_of(state, app, ranks)) {
            candidates.entry(candidate.instance.node).or_default().push(candidate);
        }
        if candidates.is_empty() {
            return None;
        }

        let is_stopping =
            |instance: &Instance| instance.desired == Desired::Stop || stopped.contains(&instance.id);
        let coming = pool.nodes.iter().map(|entry| held_on(state, entry.node.id, is_stopping)).collect();
        Some(Self { ctx, candidates, stopped, coming })
    }

    /// Finds room for as many of the slots as the contender lacks. Returns the instances to stop.
    pub fn make_room(
        &mut self,
        pool: &mut Pool<'a>,
        claims: &Claims<'a>,
        contender: &Contender<'a>,
        shortfall: &Shortfall<'a>,
        slots: &[u32],
    ) -> Vec<&'a Instance> {
        let mut requirements = contender.requirements(self.ctx, shortfall, &pool.placed);
        let need = requirements.need;
        let mut spread = Spread::over(contender.spec.placement.group_by.as_ref());
        shortfall.nodes.iter().copied().for_each(|node| spread.add(node, true));

        let mut options: Vec<_> =
            (0..pool.nodes.len()).map(|at| self.victims_on(pool, at, contender)).collect();
        let mut all = Vec::new();
        for slot in slots.iter().take(shortfall.count as usize) {
            let volumes = contender.spec.volume_keys(&contender.app.key, *slot);
            let records = volumes.into_iter().filter_map(|key| self.ctx.state.volumes.get(&key));
            requirements.bound = records.map(|record| record.node).collect();

            let costs = options.iter().enumerate().filter_map(|(at, victims)| {
                let (node, victims) = (pool.nodes[at].node, victims.as_ref()?);
                filter::check(&requirements, &Offer { node, free: need }).ok()?;
                Some((
                    (!victims.is_empty(), !(victims.is_empty() && claims.has(contender, node.id))),
                    requirements.avoided.contains_key(&node.id),
                    victims.iter().map(|victim| level(contender, victim)).max(),
                    victims.len(),
                    spread.groups.get(spread.group_of(node)).copied(),
                    -requirements.points(node),
                    spread.nodes.get(&node.id).copied(),
                    total(victims.iter()).memory_bytes,
                    at,
                ))
            });
            let Some((.., at)) = costs.min() else { continue };

            let victims = options[at].take().unwrap_or_default();
            self.stopped.extend(victims.iter().map(|victim| victim.instance.id));
            all.extend(victims.iter().map(|victim| victim.instance));
            self.promise(pool, at, total(victims.iter()), need);

            requirements.count(pool.nodes[at].node);
            spread.add(pool.nodes[at].node, true);
            options[at] = self.victims_on(pool, at, contender);
        }

        all
    }

    /// Sets `need` aside on the node, from the room that is about to be freed first.
    fn promise(&mut self, pool: &mut Pool<'a>, at: usize, freed: Resources, need: Resources) {
        let coming = self.coming[at].saturating_add(freed);
        self.coming[at] = coming.saturating_sub(need);
        pool.take(at, need.saturating_sub(coming));
    }

    /// The victims that would make room for one instance on the node; `None` if all of them would not.
    fn victims_on(
        &self,
        pool: &Pool<'a>,
        at: usize,
        contender: &Contender<'a>,
    ) -> Option<Vec<Candidate<'a>>> {
        let entry = &pool.nodes[at];
        // A node whose capacity was lowered may hold more than it has.
        let excess = self.ctx.state.used_on(entry.node.id).saturating_sub(entry.node.capacity);
        let need = contender.spec.need().saturating_add(Resources { disk_bytes: 0, ..excess });
        let deficit = need.saturating_sub(entry.free.saturating_add(self.coming[at]));
        if deficit == Resources::default() {
            return Some(Vec::new());
        }

        let on_node = self.candidates.get(&entry.node.id)?.iter().copied();
        let eligible =
            on_node.filter(|it| !self.stopped.contains(&it.instance.id) && may_preempt(contender, it));
        fewest_lowest(contender, eligible.collect(), deficit)
    }
}

/// The app's running instances that one of `ranks` may preempt.
fn candidates_of<'a>(
    state: &'a ClusterState,
    app: &'a App,
    ranks: &BTreeSet<Rank<'a>>,
) -> Vec<Candidate<'a>> {
    let outranked = |spec: &ProcessSpec| {
        let rank = state.process_rank(&app.key, spec);
        let mut higher = ranks.iter().rev().take_while(|other| **other > rank);
        (higher.any(|other| other.outranks(&rank)) && state.is_preemptible(&app.key, spec)).then_some(rank)
    };

    // Most apps have no such process, which spares a look at their instances.
    let mut specs = state.current_releases(app).flat_map(|release| release.spec.processes.values());
    if !specs.any(|spec| outranked(spec).is_some()) {
        return Vec::new();
    }

    let running =
        state.instances_of(&app.key).map(|instance| &**instance).filter(|instance| is_running(instance));
    let candidates = running.filter_map(|instance| {
        let spec = state.release(&app.key, instance.release)?.spec.processes.get(&instance.process)?;
        Some(Candidate { instance, rank: outranked(spec)?, need: spec.need() })
    });
    candidates.collect()
}

fn may_preempt(contender: &Contender<'_>, candidate: &Candidate<'_>) -> bool {
    let Instance { app, process, .. } = candidate.instance;
    // The contender could not be placed without it.
    let is_needed = contender.spec.placement.affinities.iter().any(|affinity| {
        (affinity.required && !affinity.away)
            && (app.tenant == contender.app.key.tenant && app.app == affinity.app)
            && affinity.process.as_ref().is_none_or(|name| name == process)
    });
    contender.rank.outranks(&candidate.rank) && !contender.is(app, process) && !is_needed
}

fn level(contender: &Contender<'_>, candidate: &Candidate<'_>) -> Level {
    let Rank { limited, priority, .. } = candidate.rank;
    (limited, if candidate.instance.app.tenant == contender.app.key.tenant { priority } else { limited })
}

/// Victims that cover `deficit`, with the lowest possible top priority, and none of which is unnecessary.
fn fewest_lowest<'a>(
    contender: &Contender<'_>,
    mut candidates: Vec<Candidate<'a>>,
    deficit: Resources,
) -> Option<Vec<Candidate<'a>>> {
    candidates
        .sort_by_key(|it| (level(contender, it), Reverse(usefulness(it.need, deficit)), preference(it)));
    let mut freed = Resources::default();
    let last = candidates.iter().position(|it| {
        freed = freed.saturating_add(it.need);
        freed.covers(deficit)
    })?;

    let top = level(contender, &candidates[last]);
    let enough = candidates.iter().filter(|it| level(contender, it) <= top && it.need.covers(deficit));
    if let Some(single) = enough.min_by_key(|it| preference(it)) {
        return Some(vec![*single]);
    }

    // Spare the most important of those that the last one made unnecessary.
    candidates.truncate(last + 1);
    for at in (0..last).rev() {
        let without = freed.saturating_sub(candidates[at].need);
        if without.covers(deficit) {
            candidates.remove(at);
            freed = without;
        }
    }

    Some(candidates)
}

/// Lowest first: instances that do not serve, then small ones, then new ones.
fn preference(candidate: &Candidate<'_>) -> (bool, u64, Reverse<InstanceId>) {
    (candidate.instance.is_ready(), candidate.need.memory_bytes, Reverse(candidate.instance.id))
}

/// The thousandths of the missing CPU and memory that `need` would provide, added up.
fn usefulness(need: Resources, deficit: Resources) -> u64 {
    let useful = lesser(need, deficit);
    let share = |part: u64, whole: u64| part.saturating_mul(1000).checked_div(whole).unwrap_or(0);
    share(useful.cpu_milli, deficit.cpu_milli) + share(useful.memory_bytes, deficit.memory_bytes)
}

fn total<'i, 'a: 'i>(candidates: impl Iterator<Item = &'i Candidate<'a>>) -> Resources {
    candidates.map(|candidate| candidate.need).fold(Resources::default(), Resources::saturating_add)
}
