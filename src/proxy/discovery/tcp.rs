//! Serves DNS over TCP (RFC 7766), one query at a time. Slow clients are disconnected.

use super::answer::{Verdict, failed};
use super::serve::Resolver;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A query holds only a name and a few options.
const QUESTION_BYTES_MAX: u16 = 4096;

pub(super) async fn accept(resolver: Rc<Resolver>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // Over the global or per-container limit: close the connection.
                let Some(taken) = resolver.connections.take(from.ip()) else { continue };
                let resolver = Rc::clone(&resolver);
                tokio::task::spawn_local(async move {
                    let _taken = taken;
                    // Connection errors are the client's concern.
                    let _ = converse(&resolver, stream, from.ip()).await;
                });
            }
            Err(error) => {
                tracing::debug!(%error, "could not accept a DNS connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn converse(resolver: &Resolver, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
    loop {
        let late = |_| io::Error::from(io::ErrorKind::TimedOut);
        // The whole query has one deadline, which a trickle of bytes does not extend.
        let query = tokio::time::timeout(resolver.limits.idle, read(&mut stream)).await.map_err(late)??;
        let response = match resolver.judge(from, &query, true) {
            Verdict::Answer(response) => Some(response),
            Verdict::Silence => return Ok(()),
            Verdict::Forward => match resolver.wait(from) {
                Some(_taken) => resolver.forward(&query, true).await,
                None => failed(&query),
            },
        };
        let Some(response) = response else { return Ok(()) };

        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        let framed = [&length.to_be_bytes(), &response[..]].concat();
        tokio::time::timeout(resolver.limits.idle, stream.write_all(&framed)).await.map_err(late)??;
    }
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    if length > QUESTION_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; usize::from(length)];
    stream.read_exact(&mut query).await?;
    Ok(query)
}
