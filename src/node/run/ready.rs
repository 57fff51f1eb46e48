//! Waits until a started node has its role and serves again, so that it can report being up.

use super::{Node, Standing};
use crate::state::source::StateSource;
use nodectl_controller::membership;
use nodectl_model::ids::ViewVersion;
use nodectl_model::project;
use std::time::Duration;

/// The longest wait for the node's role, and for apps that ran before to serve again.
const SETTLE: Duration = Duration::from_secs(10);
/// How long a new server may take to copy the state and get its vote.
const VOTE_WITHIN: Duration = Duration::from_secs(300);

impl Node {
    /// Returns the node's role in its cluster, once it has one or the wait is over. `None` for a standalone node.
    pub(super) async fn standing(&self) -> Option<Standing> {
        let cluster = self.context.cluster.as_ref()?;
        let (role, is_first) = match &self.context.state_source {
            StateSource::Server(raft) => self.standing_of_server(raft).await,
            StateSource::Worker(link) => {
                let mut held = link.held();
                let accepted = async {
                    link.registered.cancelled().await;
                    held.wait_for(|held| held.table.node.is_some()).await.is_ok()
                };
                let role = match tokio::time::timeout(SETTLE, accepted).await {
                    Ok(_) => "worker",
                    Err(_) => "worker (no server has accepted it yet; it runs its last known instances)",
                };
                (role.to_owned(), false)
            }
        };

        let settings = cluster.settings();
        Some(Standing {
            name: settings.name,
            zone: settings.zone,
            advertise: settings.advertise,
            role,
            is_first,
        })
    }

    async fn standing_of_server(&self, raft: &nodectl_raft::Handle) -> (String, bool) {
        // A new server that hears a leader may need long to copy the state. Any other wait is brief, since
        // there may be no quorum.
        let started_at = std::time::Instant::now();
        let mut timeout = SETTLE;
        while membership::awaits_own_vote(raft) && started_at.elapsed() < timeout {
            let metrics = raft.metrics();
            if metrics.leader.is_some() && !metrics.voters.contains(&metrics.raft_id) {
                timeout = VOTE_WITHIN.min(started_at.elapsed() + SETTLE);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let _ = tokio::time::timeout(SETTLE, self.registered(raft)).await;

        let is_known = !membership::awaits_own_vote(raft);
        let metrics = raft.metrics();
        let position = metrics.voters.iter().position(|id| *id == metrics.raft_id);
        let is_witness = raft.view().state.nodes.get(&self.context.node).is_some_and(|node| node.witness);
        let role = match position {
            Some(position) if is_witness => {
                format!("a witness, voter {} of {}: it runs nothing", position + 1, metrics.voters.len())
            }
            Some(position) => format!("voter {} of {}", position + 1, metrics.voters.len()),
            None if is_known => "server (others vote; it does when it is needed)".to_owned(),
            None if metrics.leader.is_some() => "server (still catching up; it does not vote yet)".to_owned(),
            None => "server (not taken in yet: no leader has been heard)".to_owned(),
        };
        (role, metrics.voters.len() == 1 && raft.view().state.nodes.len() <= 1)
    }

    /// A joiner has no capacity until it registers, so a command that followed `ready` could place nothing on it.
    async fn registered(&self, raft: &nodectl_raft::Handle) {
        let lacks_capacity = || {
            let state = raft.view().state;
            state
                .nodes
                .get(&self.context.node)
                .is_some_and(|node| !node.witness && node.capacity.memory_bytes == 0)
        };
        while lacks_capacity() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the previous workloads are running again or have failed to.
    pub(super) async fn settled(&self) {
        match &self.context.state_source {
            StateSource::Server(_) => self.agent.clone().settled().await,
            // It may take a long time for a server to receive the worker's reports.
            StateSource::Worker(_) => self.agent.clone().stepped().await,
        }

        let serves = async {
            while self.context.state_source.is_settling(self.context.node) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let mut served = self.context.supervisor.served();
            match &self.context.state_source {
                StateSource::Server(raft) => {
                    let version = project::view_version(&raft.view().state);
                    let arrived =
                        |at: &Option<ViewVersion>| at.is_some_and(|at| at.incarnation == version.incarnation);
                    let _ = served.wait_for(arrived).await;
                }
                StateSource::Worker(_) => drop(served.wait_for(Option::is_some).await),
            }
        };
        let _ = tokio::time::timeout(SETTLE, serves).await;
    }
}
