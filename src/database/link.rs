//! The supervisor's end of its link to the node: a line of JSON in, a line of JSON out.
//!
//! The node connects from inside the container's network namespace. The container has no way to call the node.

use crate::{Error, log};
use nodectl_model::database::layout::{MESSAGE_BYTES_MAX, SUPERVISOR_PORT};
use nodectl_model::database::protocol::{Directive, Report};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

/// The leader has one request in flight, and each status command another.
const REQUESTS_MAX: usize = 32;

pub(crate) struct Request {
    pub directive: Directive,
    pub reply: oneshot::Sender<Report>,
}

pub(crate) async fn listen() -> Result<mpsc::Receiver<Request>, Error> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, SUPERVISOR_PORT)).await;
    let listener = listener
        .map_err(|error| Error::Other(format!("could not listen on port {SUPERVISOR_PORT}: {error}")))?;

    let (sender, requests) = mpsc::channel(REQUESTS_MAX);
    tokio::spawn(accept(listener, sender));
    Ok(requests)
}

async fn accept(listener: TcpListener, requests: mpsc::Sender<Request>) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) if peer.ip().is_loopback() => {
                drop(tokio::spawn(serve(stream, requests.clone())))
            }
            // A health check, or another app that uses the instance's name.
            Ok(_) => {}
            Err(error) => {
                log(format!("could not accept a connection: {error}"));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Ends at the first line that is not a directive, so that no other protocol can carry one in its payload.
async fn serve(stream: TcpStream, requests: mpsc::Sender<Request>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);

    loop {
        let mut line = Vec::new();
        (&mut stream).take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line).await?;
        let directive: Directive = serde_json::from_slice(&line)?;

        let (reply, report) = oneshot::channel();
        if requests.send(Request { directive, reply }).await.is_err() {
            return Ok(());
        }
        let Ok(report) = report.await else { return Ok(()) };

        let mut line = serde_json::to_vec(&report)?;
        line.push(b'\n');
        stream.write_all(&line).await?;
    }
}
