//! The `Upgrades` gRPC service. Every node serves it; a server forwards requests for other nodes.

use super::{FAILURE, PHASE, Phase, candidate};
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::Dialer;
use nodectl_proto::v1::reboots_server::RebootsServer;
use nodectl_proto::v1::upgrades_client::UpgradesClient;
use nodectl_proto::v1::upgrades_server::{Upgrades, UpgradesServer};
use nodectl_proto::v1::{BinaryChunk, UpgradeRequest, UpgradeStatus, UploadBinaryReply};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex, OnceCell};
use tokio_stream::StreamExt;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Ten times a release build, and enough for one with debug information.
const BINARY_BYTES_MAX: usize = 512 << 20;
const CHUNK_BYTES: usize = 256 << 10;

pub(crate) struct Service {
    node: NodeId,
    pub(super) data_dir: PathBuf,
    /// Absent on a worker.
    raft: Option<nodectl_raft::Handle>,
    dialer: Option<Dialer>,
    running_sha256: OnceCell<String>,
    /// Held while a binary is checked for activation, so that no other request swaps it.
    activation: Mutex<()>,
    /// When the reboot command last succeeded. Held while it runs.
    pub(super) rebooted_at: Mutex<Option<std::time::Instant>>,
}

impl Service {
    pub(crate) fn new(
        node: NodeId,
        data_dir: &Path,
        raft: Option<nodectl_raft::Handle>,
        dialer: Option<Dialer>,
    ) -> Arc<Self> {
        let (running_sha256, activation) = Default::default();
        let rebooted_at = Mutex::default();
        Arc::new(Self {
            node,
            data_dir: data_dir.into(),
            raft,
            dialer,
            running_sha256,
            activation,
            rebooted_at,
        })
    }

    /// Adds the services `Upgrades` and `Reboots`.
    pub(crate) fn add_to(self: Arc<Self>, routes: Routes) -> Routes {
        routes.add_service(UpgradesServer::from_arc(self.clone())).add_service(RebootsServer::from_arc(self))
    }

    /// Prepares `request` for its node, and returns a client if that is another node.
    fn route(&self, request: &mut UpgradeRequest) -> Result<Option<UpgradesClient<Channel>>, Status> {
        let level = self.raft.as_ref().map_or(0, |raft| raft.view().state.feature_level);
        request.feature_level = request.feature_level.max(level);
        Ok(self.peer(&std::mem::take(&mut request.node))?.map(UpgradesClient::new))
    }

    /// The connection to the node of that name; `None` for this one, or without a name.
    pub(super) fn peer(&self, name: &str) -> Result<Option<Channel>, Status> {
        if name.is_empty() {
            return Ok(None);
        }

        let state = self.raft.as_ref().map(|raft| raft.view().state).unwrap_or_default();
        match (state.nodes.values().find(|node| node.name.as_str() == name), &self.dialer) {
            (Some(node), _) if node.id == self.node => Ok(None),
            (Some(node), Some(dialer)) => Ok(Some(dialer.channel(node.id))),
            _ => Err(Status::not_found(format!("there is no node {name}: see `nodectl node ls`"))),
        }
    }

    pub(super) fn is_standalone(&self) -> bool {
        self.raft.is_some() && self.dialer.is_none()
    }

    async fn own_status(&self) -> Result<Response<UpgradeStatus>, Status> {
        let running = || candidate::sha256(Path::new(candidate::RUNNING));
        let sha256 = self.running_sha256.get_or_try_init(running).await?.clone();
        Ok(Response::new(UpgradeStatus {
            sha256,
            version: env!("CARGO_PKG_VERSION").into(),
            is_settled: *PHASE.borrow() == Phase::Running,
            failure: std::env::var(FAILURE).unwrap_or_default(),
        }))
    }

    pub(super) async fn transfer_leadership(&self) {
        if let Some(raft) = &self.raft {
            crate::member::leadership::transfer(raft).await;
        }
    }
}

#[nodectl_macros::async_impl]
impl Upgrades for Service {
    async fn upload(
        &self,
        request: Request<Streaming<BinaryChunk>>,
    ) -> Result<Response<UploadBinaryReply>, Status> {
        let directory = super::directory(&self.data_dir);
        std::fs::create_dir_all(&directory)?;

        let (file, path) = tempfile::NamedTempFile::new_in(directory)?.into_parts();
        let (mut file, mut chunks, mut size_bytes) =
            (tokio::fs::File::from_std(file), request.into_inner(), 0);
        while let Some(chunk) = chunks.message().await? {
            size_bytes += chunk.data.len();
            if size_bytes > BINARY_BYTES_MAX {
                return Err(Status::resource_exhausted("the binary is larger than the limit of 512 MiB"));
            }
            file.write_all(&chunk.data).await?;
        }

        file.flush().await?;
        let sha256 = candidate::sha256(&path).await?;
        path.persist(candidate::uploaded(&self.data_dir)).map_err(std::io::Error::from)?;
        Ok(Response::new(UploadBinaryReply { sha256 }))
    }

    async fn stage(&self, request: Request<UpgradeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let (mut request, uploaded) = (request.into_inner(), candidate::uploaded(&self.data_dir));
        if let Some(mut node) = self.route(&mut request)? {
            let file = tokio::fs::File::open(uploaded).await?;
            // A read error shortens the copy, which then fails the digest check.
            let chunks = tokio_util::io::ReaderStream::with_capacity(file, CHUNK_BYTES).map_while(Result::ok);
            node.upload(chunks.map(|data| BinaryChunk { data })).await?;
            return node.stage(request).await;
        }
        check(&self.data_dir, &uploaded, &request).await?;

        self.own_status().await
    }

    async fn activate(&self, request: Request<UpgradeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let mut request = request.into_inner();
        if let Some(mut node) = self.route(&mut request)? {
            return node.activate(request).await;
        }

        let _activation = self.activation.lock().await;
        if *PHASE.borrow() != Phase::Running {
            return Err(Status::failed_precondition("the node is starting or already being upgraded"));
        }

        let activated = candidate::activated(&self.data_dir);
        std::fs::rename(candidate::uploaded(&self.data_dir), &activated)
            .map_err(|error| Status::failed_precondition(format!("no binary is staged: {error}")))?;
        check(&self.data_dir, &activated, &request).await?;
        tracing::warn!(sha256 = request.sha256, "restarting to upgrade the binary");
        self.transfer_leadership().await;
        PHASE.send_replace(Phase::Restarting);

        self.own_status().await
    }

    async fn status(&self, request: Request<UpgradeRequest>) -> Result<Response<UpgradeStatus>, Status> {
        let mut request = request.into_inner();
        match self.route(&mut request)? {
            Some(mut node) => node.status(request).await,
            None => self.own_status().await,
        }
    }
}

async fn check(data_dir: &Path, path: &Path, request: &UpgradeRequest) -> Result<(), Status> {
    let checked = candidate::check(path, &request.sha256, request.feature_level).await;
    checked.map_err(|error| Status::failed_precondition(error.to_string()))?;

    // Without its key service, the node would come back on neither binary.
    let unwrapped = crate::keys::check(data_dir).await;
    unwrapped
        .map_err(|error| Status::failed_precondition(format!("the node could not restart now: {error:#}")))
}
