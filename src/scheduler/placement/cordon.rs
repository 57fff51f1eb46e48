//! The exceptions to a cordon or a drain. Such a node refuses new data and new instances, but not the return of an
//! instance to its data, or to the place that a suspension has kept for it.

use crate::context::Context;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::placement::Extent;
use nodectl_model::ids::{AppKey, NodeId, ProcessName};

/// The instance that a slot has now.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Occupant {
    None,
    /// A deploy or a restart replaces it.
    Outdated,
    /// At most its node must change.
    UpToDate,
}

/// The node that has all volumes of the slot, if the slot may start there regardless of a cordon.
///
/// A draining node does not replace an instance that is up to date, because its successor would have to leave too. It
/// does replace an outdated one: the move of the volumes may be waiting for the operation that deploys it.
pub(crate) fn node_with_data(
    ctx: &Context<'_>,
    app: &AppKey,
    spec: &ProcessSpec,
    slot: u32,
    occupant: Occupant,
) -> Option<NodeId> {
    // A per-node or per-zone process does not count a cordoned node once its instance there has stopped.
    if spec.placement.extent != Extent::Count && occupant != Occupant::None {
        return None;
    }

    let keys = spec.volume_keys(app, slot);
    let mut nodes = keys.iter().map(|key| ctx.state.volumes.get(key).map(|record| record.node));
    let node = ctx.state.nodes.get(&nodes.clone().flatten().next()?)?;
    // A drain takes a new volume away with the slot's others. Under a plain cordon, it would stay.
    let has_all = nodes.all(|other| other.map_or(node.draining, |other| other == node.id));
    let must_leave = node.draining && occupant == Occupant::UpToDate;
    (has_all && !must_leave && !ctx.is_overdue(node)).then_some(node.id)
}

/// A node for each suspended instance of the process that has yet to return.
pub(crate) fn kept_nodes(ctx: &Context<'_>, app: &AppKey, process: &ProcessName) -> Vec<NodeId> {
    let places = ctx.state.kept_places(app).into_iter().filter(|place| place.process == *process);
    let nodes = places.filter_map(|place| ctx.state.nodes.get(&place.node));
    nodes.filter(|node| !ctx.is_overdue(node)).map(|node| node.id).collect()
}
