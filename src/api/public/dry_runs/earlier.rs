//! The steps that precede the call of a dry run. The deploy of a commit has some: it waits for other rollouts, and adds
//! the secrets and databases of its deployment file.

use crate::Fault;
use crate::auth::Call;
use nodectl_model::ClusterState;
use nodectl_proto::raw::TENANT_KEY;
use nodectl_proto::{rpc, v1};
use nodectl_scheduler::simulate::settled;
use prost::Message;
use std::sync::Arc;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// Has one encoded `DryRunRequest` for each step. Only `nodectl_driver::DryRun` sends it.
const KEY: &str = "nodectl-earlier-bin";

#[derive(Default)]
pub(super) struct Earlier {
    /// Set by the step `Waits/ForDeployment`.
    awaits_rollouts: bool,
    /// They run on the copy, so the dry run describes their changes too.
    pub calls: Vec<(Arc<Call>, v1::DryRunRequest)>,
}

impl Earlier {
    /// Authorizes each call too.
    pub fn read(metadata: &MetadataMap) -> Result<Self, Status> {
        let mut earlier = Self::default();
        for value in metadata.get_all_bin(KEY) {
            let step = value.to_bytes().ok().and_then(|bytes| v1::DryRunRequest::decode(bytes).ok());
            let step = step.ok_or_else(|| Status::invalid_argument(format!("{KEY} is no DryRunRequest")))?;
            let method = step.method.as_str();
            if method == rpc::waits::FOR_DEPLOYMENT.name {
                earlier.awaits_rollouts = true;
            } else if [rpc::secrets::SET.name, rpc::databases::CREATE.name].contains(&method) {
                let call = super::authorize(method, metadata.contains_key(TENANT_KEY))?;
                earlier.calls.push((Arc::new(call), step));
            } else {
                return Err(Status::invalid_argument(format!("{method:?} cannot precede a dry run")));
            }
        }
        Ok(earlier)
    }

    /// The state in which the first call is made.
    pub async fn start(&self, present: ClusterState) -> Result<ClusterState, Fault> {
        if !self.awaits_rollouts {
            return Ok(present);
        }
        let state = tokio::task::spawn_blocking(move || settled(&present)).await;
        state.map_err(|error| Fault::Internal(error.to_string()))
    }
}
