//! Reports the instances, volumes and databases that a drain cannot move.

use crate::{Api, Fault};
use nodectl_controller::databases::relocation;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::NodeId;
use nodectl_model::resources::Bytes;
use nodectl_scheduler::Unplaced;
use nodectl_scheduler::simulate::stays_on;
use nodectl_scheduler::volume_drain::{Outlook, candidates, groups_on};
use nodectl_scheduler::volume_move::group_obstacle;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The command waits for the measurements. Each move checks the space again when it starts.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    /// Describes everything on a draining node that cannot be placed elsewhere.
    ///
    /// Volumes are judged in the state `before` the drain: the leader may already have begun a move that cannot succeed.
    pub(crate) async fn staying(&self, before: &ClusterState, node: NodeId) -> Result<Vec<String>, Fault> {
        let mut state = self.store.view().state;
        state.now = self.store.now().max(state.now);

        let volumes = match state.nodes.get(&node) {
            Some(draining) => self.staying_volumes(before, draining).await,
            None => Vec::new(),
        };
        let found = tokio::task::spawn_blocking(move || {
            let mut unplaced = stays_on(&state, node);
            unplaced.retain(|it| state.database(&it.app).is_none());

            let databases = relocation::databases_on(&state, node).into_iter().filter_map(|database| {
                let obstacle = relocation::obstacle(&state, state.database_with_roles(&database.key)?, node)?;
                Some(format!("database {} stays: {obstacle}", database.key.qualified()))
            });
            unplaced.iter().map(Unplaced::to_string).chain(volumes).chain(databases).collect()
        });
        found.await.map_err(|error| Fault::Internal(error.to_string()))
    }

    /// Describes the projects that the node's drain splits.
    pub(crate) async fn split_by_drain(&self, node: NodeId) -> Result<Vec<String>, Fault> {
        let mut state = self.store.view().state;
        state.now = self.store.now().max(state.now);
        let found =
            tokio::task::spawn_blocking(move || nodectl_scheduler::split::drain_warnings(&state, node));
        found.await.map_err(|error| Fault::Internal(error.to_string()))
    }

    async fn staying_volumes(&self, state: &ClusterState, node: &Node) -> Vec<String> {
        let mut groups = groups_on(state, node);
        groups.retain(|group| group.is_wanted(state));

        let deadline = Instant::now() + MEASURE_TIMEOUT;
        let mut obstacles = Vec::new();
        for mut group in groups {
            // A copy in progress has taken some of the space that it needs.
            if matches!(group.outlook, Outlook::MovesTo(_)) && Instant::now() < deadline {
                let shortage =
                    timeout_at(deadline, self.shortage_everywhere(state, node, &group.volumes)).await;
                if let Ok(Some(reason)) = shortage {
                    group.outlook = Outlook::Stays(reason);
                }
            }
            obstacles.extend(group.obstacle());
        }
        obstacles
    }

    /// Describes the best destination's lack of disk space, unless some destination has enough.
    async fn shortage_everywhere(
        &self,
        state: &ClusterState,
        node: &Node,
        volumes: &[VolumeRecord],
    ) -> Option<String> {
        let mut destinations = candidates(state, node, volumes);
        destinations.retain(|other| group_obstacle(state, volumes, other).is_none());

        let usage = self.total_volume_usage(volumes).await;
        let mut first = None;
        for destination in destinations {
            let reason = self.space_shortage(&volumes[0], usage, destination).await?;
            first.get_or_insert((&destination.name, reason));
        }
        let (name, reason) = first?;
        Some(format!("its {} fit on no other node; on {name}: {reason}", Bytes(usage.bytes)))
    }
}
