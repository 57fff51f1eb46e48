//! Places a release command that mounts its app's volumes: on their node, beside the running instance.
//!
//! A new volume starts with the files of the running instance, which that instance gives up only when it stops. It
//! therefore stops before the command, and stays stopped until the command has ended.

use super::Planner;
use crate::context::Context;
use crate::placement::forecast::pool_with_reservations;
use crate::placement::placer::Placer;
use crate::placement::requirements::PlacementRequirements;
use crate::placement::unplaced::Unplaced;
use crate::rollout::command_volumes::{data_nodes, donors};
use crate::rollout::goal::Goal;
use crate::rollout::process::Process;
use crate::rollout::stage::Sorted;
use crate::rollout::starts::Starts;
use crate::rollout::verdict::is_up;
use crate::rollout::{Step, Stop};
use nodectl_model::app::Release;
use nodectl_model::app::volume::SHARED_SLOT;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::instance::Desired;
use nodectl_model::task::access::Access;
use std::collections::BTreeSet;

impl<'a> Planner<'_, 'a> {
    /// Stops the instances whose files go to the command's new volumes. Returns their processes, which must not be
    /// planned meanwhile.
    pub(super) fn stop_donors(&mut self, goals: &[Sorted<'a>]) -> BTreeSet<&'a ProcessName> {
        let state = self.state;
        let Some((goal, _)) = goals.iter().find(|(goal, _)| goal.deployment.is_some()) else {
            return BTreeSet::new();
        };
        let processes = donors(state, goal);
        if processes.is_empty() {
            return processes;
        }

        // One on a node that is down keeps its place, so that its files are not given up.
        let instances = state.instances_of(&goal.app.key).filter(|instance| {
            processes.contains(&instance.process)
                && instance.slot == SHARED_SLOT
                && instance.desired == Desired::Run
                && is_up(state, instance)
        });
        let stops = instances.map(|instance| Stop {
            instance,
            reason: "its files move to a new volume, which the release command mounts".into(),
            reads_node: true,
        });
        self.stop(goal, stops.collect());
        processes
    }

    pub(super) fn place_command(
        &mut self,
        goal: &Goal<'a>,
        process: &Process<'a>,
        step: &Step<'a>,
        starts: &mut Starts<'_, 'a>,
        (release, access): (&'a Release, Access<'a>),
        own: PlacementRequirements<'a>,
    ) {
        let ctx = self.ctx;
        if access.keys().iter().any(|key| ctx.state.is_volume_held(key)) {
            return;
        }

        let pool = self.pool.get_or_insert_with(|| pool_with_reservations(ctx));
        let nodes = data_nodes(ctx.state, release, &access);
        let mut requirements = own;
        if nodes.is_empty() {
            // This places the volumes, so the node must suit their process too.
            let mut need = access.owner_spec.need();
            need.memory_bytes = need.memory_bytes.max(requirements.need.memory_bytes);
            need.cpu_milli = need.cpu_milli.max(requirements.need.cpu_milli);
            let no_nodes = std::iter::empty();
            let of_owner = PlacementRequirements::of(
                ctx,
                process.app,
                access.owner,
                access.owner_spec,
                no_nodes,
                &pool.placed,
            );
            requirements = PlacementRequirements {
                need,
                platforms: requirements.platforms,
                avoided: requirements.avoided,
                ..of_owner
            };
        }
        let pinned = nodes.first().copied();
        requirements.returns_to = pinned.filter(|id| !is_overdue(ctx, *id));
        requirements.bound = nodes;

        let holders = process.holders(ctx, goal);
        let mut placer = Placer::new(pool, requirements, &step.spread, (process.app, process.name), &holders);
        let node = match pinned {
            Some(id) => placer.place_on(id),
            None => {
                let is_shared = access.mounted.iter().any(|mount| mount.is_shared());
                let of_project = ctx.state.shared_volume_node(process.app, release.spec.project_name());
                of_project.filter(|_| is_shared).and_then(|id| placer.place_on(id)).or_else(|| placer.place())
            }
        };

        match node {
            Some(node) => {
                let opening = starts.fill(ctx, SHARED_SLOT, goal);
                self.place(goal, process, release.number, node, opening);
            }
            None => self.plan.report.push(Unplaced {
                app: goal.app.key.clone(),
                process: process.name.clone(),
                release: release.number,
                slots: vec![SHARED_SLOT],
                leaving: BTreeSet::new(),
                zones: BTreeSet::new(),
                refusal: placer.refusal(&BTreeSet::new()),
            }),
        }
    }
}

/// Whether the node has reached the deadline of its drain.
fn is_overdue(ctx: &Context<'_>, id: NodeId) -> bool {
    ctx.state.nodes.get(&id).is_some_and(|node| ctx.is_overdue(node))
}
