//! Reconciles the Raft membership with the servers in the state, one change at a time.

use super::POLL_INTERVAL;
use crate::membership::{self, Change, Members, Server};
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_raft::{Handle, Member};

pub(crate) async fn run(store: Handle) {
    loop {
        rest::poll(POLL_INTERVAL).await;
        let state = store.view().state;
        let Some(change) = next_change(&store, &state) else { continue };

        tracing::info!(?change, "changing Raft membership");
        let result = match change {
            Change::AddLearner(raft_id) => match member(&state, raft_id) {
                Some(member) => store.add_learner(raft_id, member).await,
                None => continue,
            },
            Change::SetVoters(voters) => store.set_voters(voters).await,
            Change::RemoveLearner(raft_id) => store.remove_learner(raft_id).await,
            Change::HandOver { to } => {
                store.hand_over(to).await;
                Ok(())
            }
        };
        if let Err(error) = result {
            tracing::warn!(%error, "could not change Raft membership; retrying");
        }
    }
}

fn next_change(store: &Handle, state: &ClusterState) -> Option<Change> {
    let now = store.now();
    let servers = state.servers().filter_map(|node| {
        Some(Server {
            raft_id: node.raft_id?.0,
            zone: node.zone.clone(),
            down_for: node.down_since.map(|since| now.since(since)),
        })
    });
    // A departing server loses its vote as a removed one does, but stays a learner until its removal.
    let departing = state.departing_servers();
    let servers: Vec<Server> = servers.filter(|server| !departing.contains(&server.raft_id)).collect();
    if servers.is_empty() {
        return None;
    }

    let metrics = store.metrics();
    let members = Members {
        leader: metrics.raft_id,
        voters: metrics.voters.iter().copied().collect(),
        learners: metrics.learners.iter().copied().filter(|id| !departing.contains(id)).collect(),
        settled: metrics.membership_settled,
        last_log: metrics.last_log_index,
        matched: metrics.matched.clone(),
    };
    store.unfinished_voters().map(Change::SetVoters).or_else(|| membership::next(&servers, &members))
}

fn member(state: &ClusterState, raft_id: u64) -> Option<Member> {
    let node = state.servers().find(|node| node.raft_id.is_some_and(|id| id.0 == raft_id))?;
    Some(Member {
        address: node.addresses.first().cloned().unwrap_or_default(),
        node_id: node.id.to_string(),
    })
}
