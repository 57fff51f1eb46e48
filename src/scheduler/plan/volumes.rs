//! Places instances with volumes: the slot is chosen first, and often determines the node.

use super::Planner;
use super::shared::Unrecorded;
use crate::context::Context;
use crate::placement::cordon::Occupant;
use crate::placement::forecast::pool_with_reservations;
use crate::placement::placer::Placer;
use crate::placement::requirements::PlacementRequirements;
use crate::placement::unplaced::Unplaced;
use crate::rollout::Step;
use crate::rollout::goal::Goal;
use crate::rollout::process::Process;
use crate::rollout::starts::Starts;
use nodectl_model::app::volume::layer_files::NewVolume;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{NodeId, ReleaseNumber};
use nodectl_model::instance::Instance;
use std::collections::BTreeSet;

impl<'a> Planner<'_, 'a> {
    pub(super) fn place_bound(
        &mut self,
        goal: &Goal<'a>,
        process: &Process<'a>,
        step: &Step<'a>,
        starts: &mut Starts<'_, 'a>,
        release: ReleaseNumber,
        requirements: PlacementRequirements<'a>,
    ) {
        let ctx = self.ctx;
        let remaining_changes = self.remaining_changes();
        let mut count = starts.count as usize;
        let pool = self.pool.get_or_insert_with(|| pool_with_reservations(ctx));
        let holders = process.holders(ctx, goal);
        let mut placer = Placer::new(pool, requirements, &step.spread, (process.app, process.name), &holders);
        let is_up = |user: &&Instance| ctx.node_of(user).is_some_and(|node| node.status == NodeStatus::Up);

        // Place pinned slots first, so that the others are spread around them.
        let (pinned, new): (Vec<u32>, Vec<u32>) =
            starts.slots().into_iter().partition(|slot| !process.data_of(ctx, *slot).is_empty());
        let unrecorded = Unrecorded::of(ctx, goal, process);
        let mut placed = Vec::new();
        let mut unplaced = Vec::new();
        for slot in pinned.into_iter().chain(new) {
            if placed.len() == count {
                break;
            }
            if placed.len() == remaining_changes {
                self.plan.unfinished = Some(goal.app.key.clone());
                break;
            }

            // The slot starts when its move ends, and no other slot takes its place meanwhile.
            let mut keys = process.spec.into_iter().flat_map(|spec| spec.volume_keys(process.app, slot));
            if keys.any(|key| ctx.state.is_volume_held(&key)) {
                count -= 1;
                continue;
            }

            // A volume has one writer. The slot waits for any other instance that mounts it, whatever its
            // process, and is reported only if that instance's node cannot confirm the stop.
            placer.requirements.bound = process.data_of(ctx, slot);
            placer.requirements.bound.extend(self.shared.nodes_of(&unrecorded));
            placer.requirements.returns_to = process.returns_to(ctx, slot, Occupant::None);
            let users = if placer.requirements.bound.is_empty() {
                Vec::new()
            } else {
                process.volume_users(ctx, slot)
            };
            if users.iter().any(is_up) || unrecorded.awaits_files(ctx, goal) {
                continue;
            }

            let node = match placer.requirements.bound.first().copied().or(starts.home_of(slot)) {
                _ if !users.is_empty() => None,
                Some(node) => placer.place_pinned(node, slot),
                None => {
                    let with_files = node_with_files(ctx, goal, process, slot);
                    let mut preferred =
                        with_files.into_iter().chain(self.shared.preferred_node(ctx, &unrecorded));
                    preferred.find_map(|node| placer.place_on(node)).or_else(|| placer.place())
                }
            };
            if let Some(node) = node {
                self.shared.add(&unrecorded, node.id);
            }
            match node {
                Some(node) => placed.push((node, starts.fill(ctx, slot, goal))),
                None => unplaced.push(Unplaced {
                    app: goal.app.key.clone(),
                    process: process.name.clone(),
                    release,
                    slots: vec![slot],
                    leaving: BTreeSet::new(),
                    zones: BTreeSet::new(),
                    refusal: placer.refusal(&BTreeSet::new()),
                }),
            }
        }

        self.plan.report.extend(unplaced.into_iter().take(count - placed.len()));
        for (node, opening) in placed {
            self.place(goal, process, release, node, opening);
        }
    }
}

/// The node that keeps the files with which one of the slot's new volumes starts.
fn node_with_files<'a>(
    ctx: &Context<'a>,
    goal: &Goal<'a>,
    process: &Process<'a>,
    slot: u32,
) -> Option<NodeId> {
    let spec = &*goal.place?.spec;
    process.spec?.mounts.iter().find_map(|mount| {
        let volume = NewVolume { spec, process: process.name, slot, mount };
        ctx.state.layer_for(process.app, &volume).map(|(deleted, _)| deleted.record.node)
    })
}
