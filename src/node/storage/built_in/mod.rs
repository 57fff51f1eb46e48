//! The built-in backup store on this node, and the way to it on other nodes.
//!
//! ```text
//! job's child (`client`) ── socket ──▶ its node ── mutual TLS ──▶ a server ──▶ the holder (`disk`)
//! ```
//! A step is left out where both ends are one node. Workers accept no connection from each other, so a server is
//! between them, and checks that a worker changes only the backups of its own data. The files are encrypted.

pub(super) mod client;
mod disk;
pub(crate) mod handover;

use crate::member::Cluster;
use crate::run::Context;
use crate::state::source::StateSource;
use crate::storage::budget::Budget;
use disk::Disk;
use nodectl_base::background::{self, Policy, Tasks};
use nodectl_model::ids::NodeId;
use nodectl_pki::Role;
use nodectl_pki::mesh::{Caller, Dialer};
use nodectl_proto::v1::backup_file_request::Action;
use nodectl_proto::v1::backup_files_client::BackupFilesClient;
use nodectl_proto::v1::backup_files_server::BackupFilesServer;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupFileReply as Reply, BackupFileRequest as Request, BackupJobFailure};
use prost::Message;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// Both are in the data directory.
pub(crate) const DIRECTORY: &str = "backup-store";
pub(crate) const SOCKET_NAME: &str = "backup-store.sock";
/// Small enough not to delay other jobs, which share the connection.
const PART_BYTES: usize = 512 << 10;
/// Enough for a slow disk to sync a file.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Covers the listing of a week's WAL, which has a file for every 15 seconds.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

#[derive(Clone)]
pub(crate) struct BuiltInStore {
    node: NodeId,
    disk: Arc<Disk>,
    dialer: Dialer,
    state_source: StateSource,
}

impl BuiltInStore {
    pub fn new(context: &Context, cluster: &Cluster, budget: Arc<Budget>) -> Self {
        let make_room = Box::new(move |bytes: u64| budget.make_room_for_backup(bytes));
        let disk = Arc::new(Disk::new(&context.data_dir, cluster.settings().disk_floor(), make_room));
        let dialer = cluster.dialer.clone();
        Self { node: context.node, disk, dialer, state_source: context.state_source.clone() }
    }

    pub fn server(&self) -> BackupFilesServer<Self> {
        BackupFilesServer::new(self.clone())
    }

    /// Serves this node's jobs. Each message on `listener` follows its length.
    pub fn spawn(&self, tasks: &mut Tasks, listener: UnixListener) {
        tasks.spawn_until_shutdown("built-in store", Policy::Essential, self.clone().accept(listener));
    }

    async fn accept(self, listener: UnixListener) -> anyhow::Result<()> {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(background::spawn(self.clone().serve_job(stream))),
                Err(error) => {
                    tracing::warn!(%error, "could not accept a backup job's connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }

    /// Ends with an error when the job closes the connection.
    async fn serve_job(self, mut stream: UnixStream) -> io::Result<()> {
        loop {
            let mut message = vec![0; stream.read_u32().await? as usize];
            stream.read_exact(&mut message).await?;
            let request = Request::decode(bytes::Bytes::from(message)).map_err(io::Error::other)?;

            let reply = self.perform(request).await.encode_to_vec();
            stream.write_u32(u32::try_from(reply.len()).map_err(io::Error::other)?).await?;
            stream.write_all(&reply).await?;
        }
    }

    async fn perform(&self, request: Request) -> Reply {
        let outcome = if request.holder == self.node.to_string() {
            let disk = self.disk.clone();
            let crashed = |message: String| BackupJobFailure::new(Kind::Other, message);
            background::blocking(move || disk.perform(&request), crashed).await
        } else {
            self.forward(request).await
        };
        outcome.unwrap_or_else(|failure| Reply { failure: Some(failure), ..Reply::default() })
    }

    async fn forward(&self, request: Request) -> Result<Reply, BackupJobFailure> {
        let unreachable = |cause: &str| BackupJobFailure::new(Kind::Unreachable, cause);
        let next = if self.state_source.store().is_some() { &request.holder } else { &request.server };
        let next: NodeId = next.parse().map_err(|_| unreachable("no server is known"))?;

        let mut client = BackupFilesClient::new(self.dialer.file_channel(next))
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        match tokio::time::timeout(TIMEOUT, client.call(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                Err(BackupJobFailure::new(Kind::Other, status.message()))
            }
            Ok(Err(status)) => {
                tracing::debug!(%status, "could not reach the built-in store");
                Err(unreachable("the node does not answer"))
            }
            Err(_) => Err(unreachable("the node is too slow")),
        }
    }

    fn permits(&self, caller: Option<&Caller>, request: &Request) -> bool {
        let Some(identity) = caller.and_then(|caller| caller.identity()) else { return false };
        let is_change = matches!(request.action(), Action::Write | Action::Delete);
        let has_data = |raft: &nodectl_raft::Handle| {
            raft.view().state.may_write_backup_file(NodeId(identity.id), &request.path)
        };
        identity.role == Role::Server || !is_change || self.state_source.store().is_some_and(has_data)
    }
}

#[nodectl_macros::async_impl]
impl v1::backup_files_server::BackupFiles for BuiltInStore {
    async fn call(&self, request: tonic::Request<Request>) -> Result<tonic::Response<Reply>, tonic::Status> {
        if !self.permits(request.extensions().get::<Caller>(), request.get_ref()) {
            return Err(tonic::Status::permission_denied(
                "a worker may change only the backups of its own volumes",
            ));
        }
        Ok(tonic::Response::new(self.perform(request.into_inner()).await))
    }
}
