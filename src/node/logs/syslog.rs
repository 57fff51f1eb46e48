//! Delivers syslog over TLS.
//!
//! Syslog has no acknowledgements, and a successful write proves only that the kernel has the bytes. So the
//! sender closes the connection every few seconds. A receiver that closes its side in answer has read
//! everything; after any other ending, all lines of that connection are sent again.

use super::ship::{BATCH_BYTES, Failure, IDLE_PAUSE, Shipper, failure};
use nodectl_base::outbound::{names, tls};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

/// Bounds the lines that a failure repeats.
const CONNECTION_AGE: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(30);

type Connection = TlsStream<TcpStream>;

/// Runs until a failure. The first connection is made even without lines, to show whether the sink works.
pub(super) async fn deliver(shipper: &mut Shipper) -> Result<Infallible, Failure> {
    let connector = TlsConnector::from(Arc::new(tls::client_config(&shipper.sink.ca_pem)));
    let mut is_first = true;
    loop {
        let (lines, mut frames) = shipper.take(BATCH_BYTES).await?;
        if lines == 0 && !is_first {
            tokio::time::sleep(IDLE_PAUSE).await;
            continue;
        }
        is_first = false;

        let mut connection = connect(&connector, shipper).await?;
        let opened = Instant::now();
        loop {
            match frames.is_empty() {
                true => {
                    within("the connection failed", TIMEOUT, stays_open(&mut connection, IDLE_PAUSE)).await?
                }
                false => within("could not send", TIMEOUT, send(&mut connection, &frames)).await?,
            }
            if lines == 0 || opened.elapsed() >= CONNECTION_AGE {
                break;
            }
            frames = shipper.take(BATCH_BYTES).await?.1;
        }

        within("the receiver did not confirm the end of the connection", TIMEOUT, close(&mut connection))
            .await?;
        shipper.confirm().await?;
    }
}

async fn connect(connector: &TlsConnector, shipper: &Shipper) -> Result<Connection, Failure> {
    let host = &shipper.endpoint.host;
    let name =
        ServerName::try_from(host.clone()).map_err(|error| failure("invalid host", &error.to_string()))?;
    let socket = match shipper.app_call() {
        Some(call) => within("could not connect", CONNECT_TIMEOUT, call.connect()).await?,
        None => connect_outside(host, shipper.endpoint.port).await?,
    };
    within("the TLS handshake failed", CONNECT_TIMEOUT, connector.connect(name, socket)).await
}

async fn connect_outside(host: &str, port: u16) -> Result<TcpStream, Failure> {
    let addresses = match host.parse::<std::net::IpAddr>() {
        Ok(address) => vec![address],
        Err(_) => {
            let lookup =
                async { names::resolve_all(host).await.map_err(|error| io::Error::other(error.to_string())) };
            within("could not resolve the host", CONNECT_TIMEOUT, lookup).await?
        }
    };

    let mut last = failure("could not connect", "the host has no address");
    for address in addresses {
        match within("could not connect", CONNECT_TIMEOUT, TcpStream::connect((address, port))).await {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn send(connection: &mut Connection, frames: &[u8]) -> io::Result<()> {
    connection.write_all(frames).await?;
    connection.flush().await
}

/// Waits for `period`, and fails if the receiver closes the connection meanwhile.
async fn stays_open(connection: &mut Connection, period: Duration) -> io::Result<()> {
    match tokio::time::timeout(period, read_to_close(connection)).await {
        Err(_) => Ok(()),
        Ok(Ok(())) => Err(io::Error::other("the receiver closed it")),
        Ok(Err(error)) => Err(error),
    }
}

async fn close(connection: &mut Connection) -> io::Result<()> {
    // A receiver that left earlier must not pass for one that answers.
    stays_open(connection, Duration::from_millis(10)).await?;
    connection.shutdown().await?;
    read_to_close(connection).await?;
    connection.get_ref().0.take_error()?.map_or(Ok(()), Err)
}

async fn read_to_close(connection: &mut Connection) -> io::Result<()> {
    let mut ignored = [0; 256];
    loop {
        match connection.read(&mut ignored).await {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            // Many servers close without TLS's closing alert.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

async fn within<T>(
    stage: &str,
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result.map_err(|error| failure(stage, &error.to_string())),
        Err(_) => Err(failure(stage, &format!("no answer within {} s", limit.as_secs()))),
    }
}
