//! Replaces lost instances of the old release during a rollout, so that a failed deployment does
//! not leave the app short of capacity.

use super::Planner;
use crate::placement::forecast::pool_with_reservations;
use crate::placement::placer::Placer;
use crate::placement::spread::Spread;
use crate::placement::unplaced::Unplaced;
use crate::rollout::goal::Goal;
use crate::rollout::process::Process;
use crate::rollout::starts::Opening;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::ProcessName;
use std::collections::BTreeSet;

impl<'a> Planner<'_, 'a> {
    /// Recreates the previous release's lost instances (see [`Process::owed`]), and returns their nodes.
    pub(super) fn replace_lost(&mut self, goal: &Goal<'a>, process: &Process<'a>) -> Vec<&'a Node> {
        let (owed, Some(before)) = (process.owed(), goal.before()) else { return Vec::new() };
        if owed == 0 {
            return Vec::new();
        }
        let Some(former) = named(Process::all_of(self.ctx, &before), process.name) else { return Vec::new() };
        let (Some(release), ctx) = (former.release, self.ctx) else { return Vec::new() };

        let there: Vec<_> =
            former.current.iter().copied().filter(|instance| !former.silent.contains(&instance.id)).collect();
        let mut spread = Spread::over(former.spec.and_then(|spec| spec.placement.group_by.as_ref()));
        there.iter().filter_map(|instance| ctx.node_of(instance)).for_each(|node| spread.add(node, true));

        let others = process.current.iter().copied().chain(process.old.iter().map(|(i, _)| *i));
        let others = others.filter(|i| i.release != release);
        others.filter_map(|instance| ctx.node_of(instance)).for_each(|node| spread.add(node, false));

        let held = former.holders(ctx, &before);
        let taken: BTreeSet<u32> =
            there.iter().copied().chain(former.old.iter().map(|(i, _)| *i)).map(|i| i.slot).collect();
        let slots = (1..=former.last_slot).filter(|slot| !taken.contains(slot));
        let slots: Vec<u32> = slots.take((owed as usize).min(self.remaining_changes())).collect();
        let pool = self.pool.get_or_insert_with(|| pool_with_reservations(ctx));
        let Some(requirements) = former.requirements(ctx, &there, &pool.placed) else { return Vec::new() };

        let mut placer = Placer::new(pool, requirements, &spread, (former.app, former.name), &held);
        let mut placed = Vec::new();
        let mut unplaced = Vec::new();
        for slot in slots {
            match placer.place() {
                Some(node) => placed.push((slot, node)),
                None => unplaced.push(slot),
            }
        }

        if !unplaced.is_empty() {
            self.plan.report.push(Unplaced {
                app: former.app.clone(),
                process: former.name.clone(),
                release,
                leaving: BTreeSet::new(),
                slots: unplaced,
                refusal: placer.refusal(&BTreeSet::new()),
                zones: BTreeSet::new(),
            });
        }

        let nodes = placed.iter().map(|(_, node)| *node).collect();
        for (slot, node) in placed {
            let lost = process.lost.iter().find(|(lost, _)| lost.slot == slot && lost.release == release);
            let down = lost.map(|(_, node)| format!("{} is down, and ", node.name)).unwrap_or_default();
            let reason = format!("{down}v{release} serves until another is ready");
            self.place(&before, &former, release, node, Opening { slot, reason });
        }

        nodes
    }
}

fn named<'a>(processes: Vec<Process<'a>>, name: &ProcessName) -> Option<Process<'a>> {
    processes.into_iter().find(|process| process.name == name)
}
