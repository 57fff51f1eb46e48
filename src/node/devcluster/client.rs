//! Queries development nodes over their sockets for readiness, the leader and join tokens.

use nodectl_pki::mesh;
use nodectl_proto::v1;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::transport::Channel;

/// Request timeout. A slower node is retried or skipped.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Just long enough for startup.
const TOKEN_LIFE_S: u64 = 600;

async fn channel(socket: &Path) -> anyhow::Result<Channel> {
    let socket = socket.to_owned();
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { Ok::<_, std::io::Error>(mesh::transport(connect(&socket).await?)) }
    });
    Ok(mesh::client_endpoint().connect_with_connector(connector).await?)
}

/// Connects through the directory's descriptor: a socket path is limited to 107 bytes, and a data directory's
/// path may be longer.
pub async fn connect(socket: &Path) -> std::io::Result<UnixStream> {
    let (Some(dir), Some(name)) = (socket.parent(), socket.file_name()) else {
        return Err(std::io::ErrorKind::InvalidInput.into());
    };
    let dir = std::fs::File::open(dir)?;
    UnixStream::connect(PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name)).await
}

async fn in_time<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(ANSWER_WITHIN, work).await?
}

pub async fn status(socket: &Path) -> anyhow::Result<v1::ClusterStatusReply> {
    in_time(async {
        let mut client = v1::cluster_client::ClusterClient::new(channel(socket).await?);
        Ok(client.status(v1::ClusterStatusRequest {}).await?.into_inner())
    })
    .await
}

/// Creates a single-use join token for a server or worker.
pub async fn token(socket: &Path) -> anyhow::Result<String> {
    in_time(async {
        let mut client = v1::tokens_client::TokensClient::new(channel(socket).await?);
        let message = v1::CreateTokenRequest {
            kind: v1::TokenKind::Server.into(),
            lifetime_s: Some(TOKEN_LIFE_S),
            uses: Some(1),
            ..Default::default()
        };
        Ok(client.create(message).await?.into_inner().token)
    })
    .await
}
