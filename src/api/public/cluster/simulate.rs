//! Simulates node loss or addition by running the scheduler on a copy of the state.

use super::nodes;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::Timing;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{RaftId, Zone};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::resources::Resources;
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use nodectl_scheduler::simulate::{Survival, Survives, What, simulate_with_victims, survives};
use std::collections::BTreeMap;
use std::time::Duration;

/// Above this many nodes, status requests do not simulate the loss of each one.
const TRIED_MAX: usize = 200;

impl Api {
    pub(crate) async fn what_if(&self, request: v1::SimulateRequest) -> Result<v1::SimulateReply, Fault> {
        let state = self.view(false).await?.state;
        let mut what = Vec::new();
        for node in &request.lose_nodes {
            match (nodes::find(&state, node), zone_of(&state, node)) {
                (Ok(node), _) => what.push(What::LoseNode(node.id)),
                (Err(_), Ok(zone)) => what.push(What::LoseZone(zone)),
                (Err(unknown), Err(_)) => return Err(unknown),
            }
        }

        for zone in &request.lose_zones {
            what.push(What::LoseZone(zone_of(&state, zone)?));
        }
        for add in request.add {
            what.push(added(&state, add)?);
        }

        if what.is_empty() {
            return Err(Fault::Invalid(
                "specify a scenario: --lose node-3, --lose zone-b, --add 3x8GB".into(),
            ));
        }

        let voters = self.store.voters();
        let is_lost = |node: &Node| {
            node.status == NodeStatus::Down
                || what.iter().any(|what| match what {
                    What::LoseNode(id) => *id == node.id,
                    What::LoseZone(zone) => *zone == node.zone,
                    What::AddNodes { .. } => false,
                })
        };
        let lost = state
            .servers()
            .filter(|node| node.raft_id.is_some_and(|id| voters.contains(&id)) && is_lost(node));
        let without_quorum = lost.count() * 2 >= voters.len().max(1);
        let volumes = crate::public::drills::losses::volume_losses(&state, is_lost, self.store.now());
        let databases = super::database_losses::describe(&state, is_lost, without_quorum);

        let loses_nodes = what.iter().any(|what| !matches!(what, What::AddNodes { .. }));
        let detection = if loses_nodes { detection_time(state.timing) } else { Duration::ZERO };
        let (simulation, victims) = tokio::task::spawn_blocking(move || simulate_with_victims(&state, &what))
            .await
            .map_err(|error| Fault::Internal(error.to_string()))?;
        let within =
            if simulation.moves.is_empty() { simulation.within } else { simulation.within + detection };

        let without_image = simulation.impact.without_image.iter().map(|(instance, image)| {
            format!(
                "{instance}: its image {image} would be on no remaining node; add a server in another zone"
            )
        });
        let interrupted =
            simulation.impact.interrupted.into_iter().map(|(process, delay)| (String::new(), process, delay));
        let moves = simulation.moves.into_iter().map(|moved| v1::SimulatedMove {
            name: moved.name,
            from: moved.from.map(|node| node.to_string()).unwrap_or_default(),
            to: moved.to.to_string(),
        });

        Ok(v1::SimulateReply {
            moves: moves.collect(),
            unplaced: simulation.unplaced.iter().map(ToString::to_string).chain(without_image).collect(),
            unplaced_before: simulation.unplaced_before.iter().map(ToString::to_string).collect(),
            short: Some(simulation.short.into()),
            within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
            settles: !simulation.unsettled,
            interruptions: interruptions(interrupted, detection),
            without_quorum,
            volumes,
            databases,
            preempted: victims,
        })
    }

    /// Computes which node and zone losses the cluster survives; `None` if there are too many nodes.
    pub(crate) async fn survives(&self, state: &ClusterState) -> Option<Survives> {
        if state.nodes.len() > TRIED_MAX {
            return None;
        }
        let state = state.clone();
        tokio::task::spawn_blocking(move || survives(&state)).await.ok()
    }

    /// Converts `survival` to its API message, adding the nodes or zones whose loss would break the quorum.
    pub(crate) fn survival(
        &self,
        state: &ClusterState,
        survival: &Survival,
        part: impl Fn(&Node) -> String,
    ) -> v1::Survival {
        let quorum_needs = quorum_needs(state, &self.store.voters(), &part);
        let mut short: Vec<_> = survival.short_without.iter().collect();
        short.sort_by_key(|(_, missing)| std::cmp::Reverse((missing.memory_bytes, missing.cpu_milli)));

        let short = short.into_iter().map(|(without, missing)| v1::Short {
            without: without.clone(),
            missing: Some((*missing).into()),
            pinned: pinned(state, |node| part(node) == *without),
        });

        v1::Survival {
            is_given: survival.is_given() && quorum_needs.is_empty(),
            short: short.collect(),
            interruptions: interruptions(survival.interrupted.iter().cloned(), detection_time(state.timing)),
            quorum_needs,
        }
    }
}

/// The instances that their volumes bind to the nodes that `is_lost` selects.
fn pinned(state: &ClusterState, is_lost: impl Fn(&Node) -> bool) -> Vec<String> {
    let has_volumes = |instance: &Instance| {
        let release = state.release(&instance.app, instance.release);
        let process = release.and_then(|release| release.spec.processes.get(&instance.process));
        process.is_some_and(|process| process.has_volumes())
    };

    let lost = state.nodes.values().filter(|node| node.status == NodeStatus::Up && is_lost(node));
    let instances = lost.flat_map(|node| state.instances_on(node.id));
    let is_pinned =
        |i: &Instance| i.desired == Desired::Run && has_volumes(i) && !state.survives_loss(&i.app, &is_lost);
    instances.filter(|i| is_pinned(i)).map(|i| i.qualified_name()).collect()
}

/// The longest silence that the failure detector tolerates: ten heartbeats.
fn detection_time(timing: Timing) -> Duration {
    Duration::from_secs(if timing == Timing::Wan { 20 } else { 5 })
}

/// Converts interruptions to API messages, longest first.
fn interruptions(
    all: impl Iterator<Item = (String, String, Duration)>,
    detection: Duration,
) -> Vec<v1::Interruption> {
    let millis = |delay: Duration| u64::try_from((detection + delay).as_millis()).unwrap_or(u64::MAX);
    let mut all: Vec<_> = all
        .map(|(without, process, delay)| v1::Interruption {
            process,
            without,
            recovers_after_ms: millis(delay),
        })
        .collect();
    all.sort_by_key(|one| std::cmp::Reverse(one.recovers_after_ms));
    all
}

/// Parts of the cluster without which fewer than a majority of the voters would be up.
fn quorum_needs(state: &ClusterState, voters: &[RaftId], part: impl Fn(&Node) -> String) -> Vec<String> {
    let up = state
        .servers()
        .filter(|node| node.status == NodeStatus::Up && node.raft_id.is_some_and(|id| voters.contains(&id)));

    let mut by_part: BTreeMap<String, usize> = BTreeMap::new();
    let mut alive = 0;
    for node in up {
        *by_part.entry(part(node)).or_default() += 1;
        alive += 1;
    }

    let needed = voters.len() / 2 + 1;
    by_part.into_iter().filter(|(_, lost)| alive - lost < needed).map(|(part, _)| part).collect()
}

/// Finds a zone by name. `zone-b` also selects zone `b`, unless a zone is named `zone-b`.
fn zone_of(state: &ClusterState, text: &str) -> Result<Zone, Fault> {
    let known = |name: &str| state.nodes.values().map(|node| &node.zone).find(|zone| zone.as_str() == name);
    known(text).or_else(|| text.strip_prefix("zone-").and_then(known)).cloned().ok_or_else(|| {
        let names = state.nodes.values().map(|node| node.zone.as_str());
        let hint = nearest(text, names)
            .map_or("see `nodectl node ls`".to_owned(), |near| format!("did you mean {near}?"));
        Fault::NotFound(format!("there is no zone {text:?}: {hint}"))
    })
}

fn added(state: &ClusterState, add: v1::AddNodes) -> Result<What, Fault> {
    if add.count == 0 || add.count > 1000 {
        return Err(Fault::Invalid("between 1 and 1000 nodes can be added at a time".into()));
    }

    let requested = add.each.unwrap_or_default();
    // Unspecified resources default to the largest capacity of any node.
    let largest = |amount: fn(&Resources) -> u64, requested: u64| {
        let most = state.nodes.values().map(|node| amount(&node.capacity)).max().unwrap_or(0);
        if requested == 0 { most } else { requested }
    };
    let each = Resources {
        cpu_milli: largest(|r| r.cpu_milli, requested.cpu_milli),
        memory_bytes: largest(|r| r.memory_bytes, requested.memory_bytes),
        disk_bytes: largest(|r| r.disk_bytes, requested.disk_bytes),
    };

    let zone = if add.zone.is_empty() {
        None
    } else {
        Some(Zone::new(&add.zone).map_err(|e| Fault::Invalid(e.to_string()))?)
    };
    Ok(What::AddNodes { count: add.count, each, zone })
}
