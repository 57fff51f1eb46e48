//! Applies priorities to a plan: the order of apps when room is short, claims, and preemptions.

use super::{Plan, Planner};
use crate::placement::forecast::pool_with_reservations;
use crate::preemption::{Contender, Search};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::priority::{Preemptor, Rank};
use nodectl_model::command::{ChangeKind, Expect};
use nodectl_model::ids::{AppKey, ProcessKey, ProcessName};
use nodectl_model::instance::Instance;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Whether the plan places an instance while one with a higher priority lacks room.
pub(super) fn is_inverted(state: &ClusterState, plan: &Plan) -> bool {
    let contenders = plan.report.iter().filter_map(|unplaced| Contender::of_unplaced(state, unplaced));
    let waiting: BTreeSet<Rank<'_>> = contenders.map(|contender| contender.rank).collect();

    let outranks_placed = |kind: &ChangeKind| {
        let ChangeKind::Place { app, process, release, .. } = kind else { return false };
        let spec = state.release(app, *release).and_then(|release| release.spec.processes.get(process));
        let placed = spec.map(|spec| state.process_rank(app, spec));
        placed.is_some_and(|placed| waiting.iter().any(|rank| rank.outranks(&placed)))
    };
    !waiting.is_empty() && plan.changes.iter().any(|change| outranks_placed(&change.kind))
}

/// Sorts apps by their most important process. Equal ones keep their order.
pub(super) fn sort_by_priority(state: &ClusterState, apps: &mut [&App]) {
    apps.sort_by_cached_key(|app| {
        let specs = state.current_releases(app).flat_map(|release| release.spec.processes.values());
        let rank = specs.filter(|spec| !spec.once).map(|spec| state.process_rank(&app.key, spec)).max();
        let (limited, priority) = rank.map_or((0, 0), |rank| (rank.limited, rank.priority));
        (Reverse(limited), app.key.tenant.clone(), Reverse(priority))
    });
}

impl<'a> Planner<'_, 'a> {
    /// Takes all claimed room out of the pool.
    pub(super) fn hold_claims(&mut self) {
        if !self.claims.is_empty() {
            let ctx = self.ctx;
            self.claims.hold(ctx, self.pool.get_or_insert_with(|| pool_with_reservations(ctx)), |_| true);
        }
    }

    /// Runs `step` with the claimed room of one process, or of the whole app, back in the pool.
    pub(super) fn with_claims_of<T>(
        &mut self,
        app: &AppKey,
        process: Option<&ProcessName>,
        step: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let is_own = |it: &Contender<'a>| it.app.key == *app && process.is_none_or(|name| name == it.name);
        if let Some(pool) = &mut self.pool {
            self.claims.release(pool, is_own);
        }
        let result = step(self);
        if let Some(pool) = &mut self.pool {
            self.claims.hold(self.ctx, pool, is_own);
        }
        result
    }

    /// Makes room for the unplaced instances of processes that are below their count.
    pub(super) fn preempt(&mut self) {
        let (state, ctx) = (self.state, self.ctx);
        let Some(mut pool) = self.pool.take() else { return };

        // A process with volumes is reported once for each slot.
        let mut waiting: Vec<(Contender<'a>, Vec<u32>)> = Vec::new();
        let is_same = |one: &crate::Unplaced, other: &crate::Unplaced| {
            (&one.app, &one.process, one.release) == (&other.app, &other.process, other.release)
        };
        for reports in self.plan.report.chunk_by(is_same) {
            let contender = reports.iter().find_map(|unplaced| Contender::of_unplaced(state, unplaced));
            let slots = reports.iter().flat_map(|unplaced| unplaced.slots.iter().copied());
            waiting.extend(contender.map(|contender| (contender, slots.collect())));
        }

        // During a rollout, both releases may want the same missing instance. The earlier one gets it.
        let mut seen = BTreeSet::new();
        waiting.retain(|(contender, _)| {
            let Contender { app, name, .. } = *contender;
            let shortfall = contender.shortfall(ctx, &pool.placed);
            if let Some(at) = shortfall.grows_at {
                self.wake_at(app, at);
            }
            shortfall.count > 0 && seen.insert((&app.key, name))
        });
        if waiting.is_empty() {
            return;
        }

        waiting.sort_by_key(|(contender, _)| {
            (
                Reverse(contender.rank.limited),
                contender.app.key.tenant.clone(),
                Reverse(contender.rank.priority),
            )
        });
        let ranks: BTreeSet<Rank<'a>> = waiting.iter().map(|(contender, _)| contender.rank).collect();
        let stopped = self.plan.changes.iter().filter_map(|change| match change.kind {
            ChangeKind::Stop { instance, .. } | ChangeKind::Evict { instance, .. } => Some(instance),
            _ => None,
        });
        let Some(mut search) = Search::new(ctx, &pool, &ranks, stopped.collect()) else { return };

        for (contender, slots) in waiting {
            self.claims.release(&mut pool, |it| it.app.key == contender.app.key && it.name == contender.name);
            let shortfall = contender.shortfall(ctx, &pool.placed);
            for victim in search.make_room(&mut pool, &self.claims, &contender, &shortfall, &slots) {
                // The next plan continues, since the contender is still waiting.
                if self.remaining_changes() == 0 {
                    return;
                }
                self.push_preemption(&contender, victim);
            }
        }
    }

    fn push_preemption(&mut self, contender: &Contender<'a>, victim: &Instance) {
        let app = contender.app;
        let mut expects =
            vec![Expect::App(app.key.clone(), app.modified), Expect::Instance(victim.id, victim.modified)];
        expects.extend(self.ctx.node_of(victim).map(|node| Expect::Node(node.id, node.modified)));

        let process = ProcessKey { app: app.key.clone(), process: contender.name.clone() };
        let by = Preemptor { process, release: contender.release.number };
        self.push(expects, ChangeKind::Preempt { instance: victim.id, by });
    }
}
