//! Keeps the room that victims free for the process that preempted them. Victims stop one by one, and would
//! otherwise take their own room again before it is enough.
//!
//! A claim is derived in every plan and never stored. It lasts while a recent preemptor is below its count
//! and will fit on a node of its victims.

use super::{Contender, held_on, lesser};
use crate::context::Context;
use crate::placement::filter::{self, Offer};
use crate::placement::pool::Pool;
use nodectl_model::ids::{AppKey, NodeId, ProcessName, ReleaseNumber};
use nodectl_model::instance::Desired;
use nodectl_model::resources::Resources;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Highest priority first.
pub(crate) struct Claims<'a>(Vec<Claim<'a>>);

struct Claim<'a> {
    contender: Contender<'a>,
    nodes: BTreeSet<NodeId>,
    /// The amounts that are taken out of the pool, by the index of their node.
    held: Vec<(usize, Resources)>,
}

impl<'a> Claims<'a> {
    pub fn of(ctx: &Context<'a>) -> Self {
        let mut recent: BTreeMap<(AppKey, ProcessName), (u64, BTreeSet<NodeId>)> = BTreeMap::new();
        for (_, record) in ctx.state.preemptions(ctx.now) {
            let node = record.node();
            let (release, nodes) = recent.entry((record.by_app, record.by_process)).or_default();
            *release = record.by_release.max(*release);
            nodes.insert(node);
        }

        let claims = recent.into_iter().filter_map(|((app, process), (release, nodes))| {
            let contender = Contender::of(ctx.state, &app, &process, ReleaseNumber(release))?;
            (contender.shortfall(ctx, &[]).count > 0).then(|| Claim { contender, nodes, held: Vec::new() })
        });
        let mut claims: Vec<Claim<'a>> = claims.collect();
        claims.sort_by_key(|claim| Reverse(claim.contender.rank));
        Self(claims)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the room of the selected claims out of the pool.
    pub fn hold(
        &mut self,
        ctx: &Context<'a>,
        pool: &mut Pool<'a>,
        is_selected: impl Fn(&Contender<'a>) -> bool,
    ) {
        for claim in self.0.iter_mut().filter(|claim| is_selected(&claim.contender)) {
            claim.hold(ctx, pool);
        }
    }

    /// Returns the room of the selected claims to the pool, so that their owners can use it.
    pub fn release(&mut self, pool: &mut Pool<'a>, is_selected: impl Fn(&Contender<'a>) -> bool) {
        for claim in self.0.iter_mut().filter(|claim| is_selected(&claim.contender)) {
            claim.held.drain(..).for_each(|(at, amount)| pool.release(at, amount));
        }
    }

    pub(super) fn has(&self, contender: &Contender<'a>, node: NodeId) -> bool {
        self.0.iter().any(|claim| {
            claim.contender.is(&contender.app.key, contender.name) && claim.nodes.contains(&node)
        })
    }
}

impl<'a> Claim<'a> {
    fn hold(&mut self, ctx: &Context<'a>, pool: &mut Pool<'a>) {
        let shortfall = self.contender.shortfall(ctx, &pool.placed);
        let mut requirements = self.contender.requirements(ctx, &shortfall, &pool.placed);

        for id in &self.nodes {
            let Some(at) = pool.at(*id) else { continue };
            let stopping = held_on(ctx.state, *id, |instance| instance.desired == Desired::Stop);
            let mut offer =
                Offer { node: pool.nodes[at].node, free: pool.nodes[at].free.saturating_add(stopping) };

            while self.held.len() < shortfall.count as usize && filter::check(&requirements, &offer).is_ok() {
                offer.free = offer.free.saturating_sub(requirements.need);
                requirements.count(offer.node);

                let amount = lesser(requirements.need, pool.nodes[at].free);
                pool.take(at, amount);
                self.held.push((at, amount));
            }
        }
    }
}
