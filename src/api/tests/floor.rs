//! The calls that must work on a cluster below the floor, whose log refuses every newer field.

use super::{World, node_facts};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName};
use nodectl_proto::raw::REQUEST_ID_KEY;
use nodectl_proto::v1::{self, nodes_client::NodesClient};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

#[tokio::test]
async fn dead_node_is_removed_at_every_level_below_the_floor() {
    for level in 1..=7 {
        let world = World::new().await;
        let dead = NodeId(2);
        let name = NodeName::new("dead").unwrap();
        world.propose(Action::RegisterNode(NodeFacts { id: dead, name, raft_id: None, ..node_facts() }));
        world.store.change(|state| {
            state.feature_level = level;
            Arc::make_mut(state.nodes.get_mut(&dead).unwrap()).status = NodeStatus::Down;
        });
        world.store.refuses_newer_fields.store(true, Relaxed);

        let mut request =
            tonic::Request::new(v1::RemoveNodeRequest { node: "dead".into(), ..Default::default() });
        request.metadata_mut().insert(REQUEST_ID_KEY, "first".parse().unwrap());
        let removed = NodesClient::new(world.channel.clone()).remove(request).await;

        assert!(removed.is_ok(), "level {level}: {removed:?}");
        assert!(!world.store.state().nodes.contains_key(&dead), "level {level}");
    }
}
