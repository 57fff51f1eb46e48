//! Brings the cluster state to this node's agent and proxy: from Raft on a server, and from the projection
//! stream on a worker. Start with `source.rs`.

mod cache;
mod certificates;
pub(crate) mod fallback;
mod held;
pub(crate) mod proxy_progress;
pub mod publish;
mod routes;
pub(crate) mod source;
pub(crate) mod worker;

use crate::member::Cluster;
use crate::setup::data_dir::DataDir;
use crate::setup::machine;
use nodectl_base::clock;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName, RaftId, Zone};
use source::StateSource;
use std::path::Path;
use worker::Link;

/// Opens the node's state source, and returns it with the node's name.
pub(crate) async fn open(
    cluster: Option<&Cluster>,
    data_dir: &DataDir,
    run_dir: &Path,
    keyring: &nodectl_pki::Keyring,
) -> anyhow::Result<(StateSource, String)> {
    let raft_dir = data_dir.path.join("raft");
    let Some(cluster) = cluster else {
        let key = Some(keyring.storage_key()?);
        let raft =
            nodectl_raft::open(nodectl_raft::Config { key, ..nodectl_raft::Config::new(raft_dir) }).await?;
        nodectl_base::rest::allow();
        let name = register_standalone(&raft, data_dir.node, &data_dir.path).await?;
        return Ok((StateSource::Server(raft), name));
    };

    let source = if cluster.is_server() {
        let raft = nodectl_raft::open(cluster.store_config(raft_dir).await?).await?;
        nodectl_base::rest::allow();
        cluster.store_is_made()?;
        StateSource::Server(raft)
    } else {
        StateSource::Worker(Link::open(cluster.clone(), &data_dir.path, run_dir)?)
    };
    Ok((source, cluster.settings().name))
}

/// Initializes the cluster on the first start, and registers this node on every start.
async fn register_standalone(
    raft: &nodectl_raft::Handle,
    node: NodeId,
    data_dir: &Path,
) -> anyhow::Result<String> {
    let state = raft.view().state;
    if state.cluster_id == 0 {
        raft.propose(
            "node",
            Action::InitCluster { cluster_id: clock::random_u128(), timing: Default::default() },
        )
        .await?;
    }

    let name = match state.nodes.get(&node) {
        Some(known) => known.name.clone(),
        None => NodeName::new(&machine::host_name())?,
    };
    let facts = NodeFacts {
        id: node,
        name: name.clone(),
        zone: Zone::new("local")?,
        pool: String::new(),
        labels: Default::default(),
        capacity: machine::capacity(data_dir),
        platform: machine::platform(),
        version: crate::upgrade::reported_version(),
        addresses: Vec::new(),
        hops: Vec::new(),
        witness: false,
        raft_id: Some(RaftId(raft.metrics().raft_id)),
    };
    raft.propose("node", Action::RegisterNode(facts)).await?;

    if let Some(level) = raft.view().state.next_feature_level() {
        raft.propose("node", Action::RaiseFeatureLevel { level }).await?;
    }
    if let Some(action) =
        state.plan_trial_record(nodectl_base::trial::is_enabled(), nodectl_base::trial::host_directory())
    {
        raft.propose("node", action).await?;
    }
    Ok(name.to_string())
}
