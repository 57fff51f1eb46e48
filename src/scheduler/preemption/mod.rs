//! Makes room for processes that lack instances, by stopping instances with a lower priority.
//!
//! ```text
//!   plan 1   a process is unplaced  ─► victims.rs chooses a node and its victims ─► `Preempt`
//!   plan 2…  the victims stop       ─► claims.rs keeps the freed room from everyone else
//!   plan n   the process is placed as usual; the victims are unplaced until there is room
//! ```
//!
//! The search starts from a plan's unplaced instances, so it costs nothing while everything fits. The tasks
//! of jobs never block an instance; `jobs/preemption.rs` stops them afterwards.

mod claims;
mod victims;

pub(crate) use claims::Claims;
pub(crate) use victims::Search;

use crate::context::Context;
use crate::extent;
use crate::placement::refusal::Reason;
use crate::placement::requirements::{Placed, PlacementRequirements};
use crate::placement::unplaced::Unplaced;
use nodectl_model::ClusterState;
use nodectl_model::app::placement::Extent;
use nodectl_model::app::priority::Rank;
use nodectl_model::app::{App, ProcessSpec, Release};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{AppKey, NodeId, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;

/// A process of one release that may preempt others.
#[derive(Clone, Copy)]
pub(crate) struct Contender<'a> {
    pub app: &'a App,
    pub release: &'a Release,
    pub name: &'a ProcessName,
    pub spec: &'a ProcessSpec,
    pub rank: Rank<'a>,
}

/// How far a process is below its count. Instances of every release count, so a surge is no shortfall.
pub(crate) struct Shortfall<'a> {
    pub count: u32,
    /// The node of each instance that counts.
    nodes: Vec<&'a Node>,
    /// The time at which an instance on a down node stops counting.
    pub grows_at: Option<Timestamp>,
}

impl<'a> Contender<'a> {
    /// `None` unless more room would help the unplaced instances.
    pub fn of_unplaced(state: &'a ClusterState, unplaced: &Unplaced) -> Option<Self> {
        let lacks_room = unplaced.refusal.by_reason.iter().any(|(reason, ..)| *reason == Reason::Resources);
        lacks_room.then(|| Self::of(state, &unplaced.app, &unplaced.process, unplaced.release))?
    }

    pub fn of(
        state: &'a ClusterState,
        key: &AppKey,
        name: &ProcessName,
        number: ReleaseNumber,
    ) -> Option<Self> {
        let (app, release) = (&**state.app(key)?, &**state.release(key, number)?);
        let (name, spec) = release.spec.processes.get_key_value(name)?;

        let is_current = [app.target, app.serving].contains(&Some(number))
            || app.split.as_ref().is_some_and(|split| split.wanted.contains_key(&number));
        // Such a deployment starts nothing unless all of it fits, so victims might stop in vain.
        let is_all_or_none = spec.placement.all_zones && app.deployment.is_some();
        let may_preempt = is_current && !is_all_or_none;

        (may_preempt && !app.stopped && !app.removing && !spec.once).then(|| Self {
            app,
            release,
            name,
            spec,
            rank: state.process_rank(&app.key, spec),
        })
    }

    /// `placed`: the placements of this plan.
    pub fn shortfall(&self, ctx: &Context<'a>, placed: &[Placed<'a>]) -> Shortfall<'a> {
        let placed = placed.iter().filter(|placed| self.is(placed.app, placed.process));
        let mut nodes: Vec<&Node> = placed.map(|placed| placed.node).collect();
        let mut grows_at = None;

        let own = ctx.state.instances_of(&self.app.key).filter(|i| i.process == *self.name && is_running(i));
        for node in own.filter_map(|instance| ctx.node_of(instance)).filter(|node| !node.draining) {
            if node.status == NodeStatus::Up {
                nodes.push(node);
                continue;
            }

            let due = ctx.due(node, self.spec);
            if due > ctx.now && self.spec.placement.extent != Extent::Everywhere {
                nodes.push(node);
                grows_at = grows_at.into_iter().chain([due]).min();
            }
        }

        let wanted = extent::wanted_of(ctx.state, self.app, self.name, self.spec, Some(self.release));
        Shortfall { count: wanted.saturating_sub(nodes.len() as u32), nodes, grows_at }
    }

    fn requirements(
        &self,
        ctx: &Context<'a>,
        shortfall: &Shortfall<'a>,
        placed: &[Placed<'a>],
    ) -> PlacementRequirements<'a> {
        let nodes = shortfall.nodes.iter().copied();
        let requirements = PlacementRequirements::of(ctx, &self.app.key, self.name, self.spec, nodes, placed);
        PlacementRequirements { platforms: ctx.state.platforms_of(self.release), ..requirements }
    }

    fn is(&self, app: &AppKey, process: &ProcessName) -> bool {
        self.app.key == *app && self.name == process
    }
}

fn is_running(instance: &Instance) -> bool {
    instance.desired == Desired::Run && instance.observed.phase != Phase::Stopped
}

/// The resources of the node's instances that `is_counted` selects.
fn held_on(state: &ClusterState, node: NodeId, is_counted: impl Fn(&Instance) -> bool) -> Resources {
    let counted = state.instances_on(node).filter(|instance| is_counted(instance));
    counted.map(|instance| state.need_of(instance)).fold(Resources::default(), Resources::saturating_add)
}

/// The smaller amount of each resource.
fn lesser(one: Resources, other: Resources) -> Resources {
    one.saturating_sub(one.saturating_sub(other))
}
