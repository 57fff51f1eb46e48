//! The resources that the steps of a node's start share.

use crate::member::Cluster;
use crate::network::direct::DirectPaths;
use crate::state::fallback::Fallback;
use crate::state::source::StateSource;
use nodectl_controller::vault::Vault;
use nodectl_model::ids::NodeId;
use nodectl_proxy::Supervisor;
use nodectl_runtime::SealedExe;
use nodectl_runtime::network::Network;
use std::path::PathBuf;
use std::sync::Arc;

/// The API's socket in the data directory.
pub(crate) const SOCKET_NAME: &str = "api.sock";

pub(crate) struct Context {
    pub node: NodeId,
    /// The node's name at startup.
    pub name: String,
    /// Distinguishes this node's host resources from those of other nodes on the same host.
    pub tag: String,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub program: SealedExe,
    pub state_source: StateSource,
    /// Stays empty on a worker.
    pub fallback: Fallback,
    /// `None` for a standalone node.
    pub cluster: Option<Cluster>,
    /// `None` on a worker.
    pub vault: Option<Vault>,
    /// `None` in trial mode, like `direct`.
    pub network: Option<Arc<Network>>,
    pub direct: Option<Arc<DirectPaths>>,
    pub supervisor: Arc<Supervisor>,
}

impl Context {
    pub fn socket(&self) -> PathBuf {
        self.data_dir.join(SOCKET_NAME)
    }
}
