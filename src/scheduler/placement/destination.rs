//! Ranks the nodes for a volume that moves, gets a standby or is restored, by asking the [`Placer`] where it would put
//! the volume's instance. A [`Purpose`] supplies the facts that the placer cannot see.

use super::forecast::pool_with_reservations;
use super::placer::Placer;
use super::pool::Pool;
use super::requirements::PlacementRequirements;
use super::spread::Spread;
use crate::context::Context;
use crate::volume_move::Owner;
use nodectl_model::ClusterState;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::volume::standby::Standby;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::resources::Resources;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// The volume leaves this node.
    Move(&'a Node),
    /// The volume stays on this node, and gets a copy elsewhere.
    Standby(&'a Node),
    /// With the bytes of memory that the same restore already claims on each node.
    Restore(&'a BTreeMap<NodeId, u64>),
}

/// The other nodes that accept instances, the best first. Those that the placer rejects are listed too, so that
/// `volume_move::obstacle` can say why.
pub(crate) fn rank<'a>(state: &'a ClusterState, key: &VolumeKey, purpose: Purpose<'_>) -> Vec<&'a Node> {
    let mut nodes: Vec<&Node> = state.nodes.values().map(|node| &**node).collect();
    nodes.retain(|node| node.accepts_volumes() && Some(node.id) != purpose.source());
    if nodes.len() < 2 {
        return nodes;
    }

    let positions: BTreeMap<NodeId, usize> = ask_placer(state, key, purpose).into_iter().zip(0..).collect();
    nodes.sort_by_key(|node| {
        let fails_with_source = matches!(purpose, Purpose::Standby(source) if source.zone == node.zone);
        (fails_with_source, positions.get(&node.id).copied().unwrap_or(usize::MAX))
    });
    nodes
}

impl Purpose<'_> {
    fn source(self) -> Option<NodeId> {
        match self {
            Self::Move(node) | Self::Standby(node) => Some(node.id),
            Self::Restore(_) => None,
        }
    }
}

fn ask_placer(state: &ClusterState, key: &VolumeKey, purpose: Purpose<'_>) -> Vec<NodeId> {
    // A volume that no process mounts is placed like a process without rules.
    let default_name = ProcessName::new("main").expect("a DNS label");
    let default_spec = ProcessSpec::default();
    let owner = Owner::all_of(state, key).into_iter().next();
    let (app, name, spec) = match &owner {
        Some(owner) => (&owner.app.key, owner.name, owner.process),
        None => (&key.app, &default_name, &default_spec),
    };
    let peers = owner.as_ref().map_or_else(Vec::new, |owner| owner.peers(state, key.slot));

    let ctx = Context::new(state, state.now);
    let mut requirements = PlacementRequirements::of(&ctx, app, name, spec, peers.iter().copied(), &[]);
    let mut spread = Spread::over(spec.placement.group_by.as_ref());
    for node in peers {
        spread.add(node, true);
    }

    let mut pool = match purpose {
        Purpose::Move(source) => {
            requirements.home_zone = Some(&source.zone);
            let pool = pool_with_reservations(&ctx);
            avoid_own_standby(state, key, &pool, &mut requirements);
            pool
        }
        Purpose::Standby(source) => {
            count_standbys(state, source, &mut requirements, &mut spread);
            pool_with_reservations(&ctx)
        }
        Purpose::Restore(claimed) => {
            let mut pool = Pool::of(state);
            for (node, bytes) in claimed {
                pool.take_on(*node, Resources { memory_bytes: *bytes, ..Resources::default() });
            }
            pool
        }
    };
    if let Some(at) = purpose.source().and_then(|id| pool.at(id)) {
        pool.closed.insert(at);
    }
    Placer::new(&mut pool, requirements, &spread, (app, name), &BTreeSet::new()).into_ranking()
}

/// The standby has taken space on its node, and its successor needs a node too. Every other rule matters more.
fn avoid_own_standby(
    state: &ClusterState,
    key: &VolumeKey,
    pool: &Pool<'_>,
    requirements: &mut PlacementRequirements<'_>,
) {
    let Some(standby) = state.volumes.get(key).and_then(|record| state.standby_of(record)) else { return };
    let companions = &requirements.companions;
    if companions.is_single && !companions.nodes.contains(&standby.node) && !requirements.has_scores() {
        pool.avoid_if_possible(requirements, &[standby.node]);
    }
}

/// Spreads the cluster's standbys, but joins those of companions that would fail together, if all fit on that node.
fn count_standbys<'a>(
    state: &'a ClusterState,
    source: &Node,
    requirements: &mut PlacementRequirements<'_>,
    spread: &mut Spread<'a>,
) {
    if requirements.has_scores() {
        return;
    }

    let mut of_companions: BTreeMap<NodeId, Vec<VolumeRecord>> = BTreeMap::new();
    for standby in state.volume_standbys().filter(Standby::is_active) {
        let Some(node) = state.nodes.get(&standby.node) else { continue };
        spread.add(node, false);
        if standby.source == source.id && requirements.companions.apps.contains(&standby.app_key()) {
            of_companions.entry(node.id).or_default().extend(standby.originals(state));
        }
    }

    of_companions.retain(|id, records| {
        let users = state.users_of_any(records.iter().map(|record| &record.key));
        let need =
            users.iter().map(|it| state.need_of(it)).fold(requirements.need, Resources::saturating_add);
        state.nodes.get(id).is_some_and(|node| node.capacity.saturating_sub(state.used_on(*id)).covers(need))
    });
    requirements.companions.nodes = of_companions.into_keys().collect();
}
