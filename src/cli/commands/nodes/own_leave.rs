//! `nodectl node leave` on a worker, which has no API: the node itself asks the servers, and reports the progress.

use super::node::report_left;
use super::service::installed_data_dir;
use crate::client::address::{Address, default_data_dir};
use crate::client::{self, Client};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::failure::Failure;
use crate::output::{Out, plain};
use nodectl_model::cluster::own_leave::{Request, SOCKET_NAME, Update};
use std::io::ErrorKind;
use std::process::ExitCode;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// Connects to the worker on this machine. `None` if none runs, or the options select another cluster.
pub(super) async fn connect(client: &Client) -> anyhow::Result<Option<UnixStream>> {
    let is_selected = client.has_given_address() || client.given_context().is_some();
    let socket = match client.address()? {
        Address::Socket { socket, named: true } => socket.with_file_name(SOCKET_NAME),
        Address::Mesh { .. } if is_selected => return Ok(None),
        _ => installed_data_dir().map_or_else(default_data_dir, Ok)?.join(SOCKET_NAME),
    };

    match client::connect(&socket).await {
        Ok(stream) => Ok(Some(stream)),
        // A server is reached in the usual way, with the usual errors.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(Failure::new(format!("could not connect to {}: {error}", socket.display())).into()),
    }
}

pub(super) async fn run(mut stream: UnixStream, request: Request, out: &Out) -> anyhow::Result<ExitCode> {
    stream.write_all(format!("{}\n", serde_json::to_string(&request)?).as_bytes()).await?;

    let mut lines = BufReader::new(stream).lines();
    loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            _ = tokio::signal::ctrl_c() => {
                out.note("the node goes on leaving; `nodectl operation cancel` on a server ends that");
                return Ok(ExitCode::from(INTERRUPTED));
            }
        };
        let line = line.ok_or_else(|| {
            Failure::new("the node stopped before it had left").hint("start it, and repeat the command")
        })?;

        match serde_json::from_str(&line)? {
            Update::Progress(text) => out.note(plain(&text)),
            Update::Failed(reason) => return Err(Failure::new(plain(&reason)).into()),
            Update::Left(node) => {
                return report_left(out, node, request.force || !request.accepted.is_empty());
            }
        }
    }
}
