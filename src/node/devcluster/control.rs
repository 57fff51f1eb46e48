//! The gRPC service behind `nodectl cluster chaos`. Actions run one at a time.

use super::machines::Machines;
use futures_util::TryStreamExt;
use nodectl_proto::v1::chaos_server::{Chaos, ChaosServer};
use nodectl_proto::{server, v1};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// Binds the socket, which its owner alone may open.
///
/// # Errors
/// The directory is not writable.
pub fn bind(directory: &Path, name: &str) -> std::io::Result<UnixListener> {
    let dir = std::fs::File::open(directory)?;
    // A socket path is limited to 107 bytes, and a data directory's path may be longer.
    let path = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let listener = std::os::unix::net::UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Serves for as long as it is polled.
///
/// # Errors
/// The socket fails.
pub async fn serve(listeners: Vec<UnixListener>, machines: Machines) -> anyhow::Result<()> {
    let service = ChaosServer::new(Control { machines, turn: tokio::sync::Mutex::new(()) });
    let incoming = futures_util::stream::select_all(listeners.into_iter().map(UnixListenerStream::new));
    let connections = Box::pin(incoming.map_ok(server::connection));
    let service = server::Service::new(Routes::new(service));
    Ok(server::serve(Server::builder(), service, connections, Box::pin(std::future::pending())).await?)
}

struct Control {
    machines: Machines,
    turn: tokio::sync::Mutex<()>,
}

#[nodectl_macros::async_impl]
impl Chaos for Control {
    async fn r#do(&self, request: Request<v1::ChaosRequest>) -> Result<Response<v1::ChaosReply>, Status> {
        let _turn = self.turn.lock().await;
        let done = self.machines.act(request.into_inner()).await?;
        let machines = self.machines.views().await;
        Ok(Response::new(v1::ChaosReply { done, machines }))
    }

    async fn list(&self, _: Request<v1::ListMachinesRequest>) -> Result<Response<v1::ChaosReply>, Status> {
        Ok(Response::new(v1::ChaosReply { done: Vec::new(), machines: self.machines.views().await }))
    }
}
