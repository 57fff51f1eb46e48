//! Keeps the capacity that an instance freed for its successor (`rollout/in_place.rs`) from other processes.
//! Otherwise their pending instances would take it, and a rollout would give away one instance after another.

use super::Planner;
use crate::placement::forecast::pool_with_reservations;
use nodectl_model::app::App;
use nodectl_model::instance::{Instance, Phase};
use nodectl_model::reason::Reason;
use nodectl_model::resources::Resources;

/// Capacity that is out of the pool until the process of `predecessor` is planned.
pub(super) struct Freed<'a> {
    predecessor: &'a Instance,
    node_index: usize,
    amount: Resources,
}

impl<'a> Planner<'_, 'a> {
    /// The report of a stop queues its app, so the next plan always has that app among `apps`.
    pub(super) fn hold_freed(&mut self, apps: &[&'a App]) {
        let ctx = self.ctx;
        for app in apps {
            let stopped = ctx.state.instances_of(&app.key).filter(|it| it.observed.phase == Phase::Stopped);
            for predecessor in stopped.filter(|it| it.cause.reason.has(Reason::MakesRoom)) {
                let release = app.target.and_then(|number| ctx.state.release(&app.key, number));
                let spec = release.and_then(|release| release.spec.processes.get(&predecessor.process));
                let pool = self.pool.get_or_insert_with(|| pool_with_reservations(ctx));
                let Some((spec, node_index)) = spec.zip(pool.at(predecessor.node)) else { continue };

                let free = pool.nodes[node_index].free;
                let amount = free.saturating_sub(free.saturating_sub(spec.need()));
                pool.take(node_index, amount);
                self.freed.push(Freed { predecessor, node_index, amount });
            }
        }
    }

    /// Returns the capacity of the selected predecessors to the pool.
    pub(super) fn release_freed(&mut self, is_selected: impl Fn(&Instance) -> bool) {
        let Some(pool) = &mut self.pool else { return };
        for freed in self.freed.extract_if(.., |freed| is_selected(freed.predecessor)) {
            pool.release(freed.node_index, freed.amount);
        }
    }
}
