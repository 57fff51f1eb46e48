//! Serves `nodectl node leave` on a worker: starts the node's leave at a server, and relays its progress.
//! `model::cluster::own_leave` has the protocol.

use crate::member::Cluster;
use crate::member::identity::WithSession;
use nodectl_base::background::{Policy, Tasks};
use nodectl_model::cluster::own_leave::{Request, Update};
use nodectl_proto::v1::departures_client::DeparturesClient;
use nodectl_proto::v1::{Operation, OwnLeaveRequest};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

const REQUEST_BYTES_MAX: u64 = 16 << 10;
/// Covers an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn spawn(tasks: &mut Tasks, listener: UnixListener, cluster: Cluster, session: WithSession) {
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("leave socket", Policy::Finite, async move {
        let mut clients = JoinSet::new();
        while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
            while clients.try_join_next().is_some() {}
            match accepted {
                Ok((stream, _)) => {
                    drop(clients.spawn(serve(stream, cluster.clone(), session.clone(), shutdown.clone())))
                }
                Err(error) => {
                    tracing::warn!(%error, "could not accept a client of the leave socket");
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }

        // The removal shuts the node down, and its client has yet to hear of it.
        while clients.join_next().await.is_some() {}
        Ok(())
    });
}

/// An error means that the client has gone. The operation continues without it.
async fn serve(
    mut stream: UnixStream,
    cluster: Cluster,
    session: WithSession,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let failure = match shutdown.run_until_cancelled(follow(&mut stream, &cluster, &session)).await {
        Some(ended) => ended?,
        None if cluster.settings().removed => None,
        None => Some("the node stopped before it had left".to_owned()),
    };
    send(&mut stream, &failure.map_or_else(|| Update::Left(cluster.settings().name), Update::Failed)).await
}

/// Returns the reason if the node stays in the cluster.
async fn follow(
    stream: &mut UnixStream,
    cluster: &Cluster,
    session: &WithSession,
) -> io::Result<Option<String>> {
    let mut line = String::new();
    BufReader::new((&mut *stream).take(REQUEST_BYTES_MAX)).read_line(&mut line).await?;
    let request: Request = serde_json::from_str(&line)?;

    let mut operation = match call(cluster, session, &request, "").await {
        Ok(operation) => operation,
        Err(status) => return Ok(Some(status.message().to_owned())),
    };

    let mut shown = Vec::new();
    loop {
        let lines = operation.notes.iter().chain([&operation.waiting]).filter(|line| !line.is_empty());
        let lines: Vec<String> = lines.cloned().collect();
        for line in lines.iter().filter(|line| !shown.contains(*line)) {
            send(stream, &Update::Progress(line.clone())).await?;
        }
        shown = lines;

        match operation.state.as_str() {
            "running" | "undoing" => tokio::time::sleep(POLL_INTERVAL).await,
            "done" => return Ok(None),
            state if operation.error.is_empty() => {
                return Ok(Some(format!("operation {} is {state}", operation.id)));
            }
            _ => return Ok(Some(operation.error)),
        }
        match call(cluster, session, &request, &operation.id).await {
            Ok(newer) => operation = newer,
            Err(status) if status.code() == Code::NotFound => return Ok(Some(status.message().to_owned())),
            // Servers refuse a removed node, which then shuts down.
            Err(status) => tracing::debug!("could not read the progress of the leave: {}", status.message()),
        }
    }
}

async fn call(
    cluster: &Cluster,
    session: &WithSession,
    request: &Request,
    operation_id: &str,
) -> Result<Operation, Status> {
    let reply = cluster.servers.call_in_turn(CALL_TIMEOUT, |channel| {
        let request = OwnLeaveRequest {
            force: request.force,
            operation_id: operation_id.to_owned(),
            accepted_findings: request.accepted.clone(),
        };
        let mut client = DeparturesClient::with_interceptor(channel, session.clone());
        async move { client.leave(request).await }
    });
    reply.await
}

async fn send(stream: &mut UnixStream, update: &Update) -> io::Result<()> {
    let mut line = serde_json::to_vec(update)?;
    line.push(b'\n');
    stream.write_all(&line).await
}
