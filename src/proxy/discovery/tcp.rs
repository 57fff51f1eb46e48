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

pub(super) async fn accept(desk: Rc<Resolver>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // Over the global or per-container limit: close the connection.
                let Some(taken) = desk.connections.take(from.ip()) else { continue };
                let desk = Rc::clone(&desk);
                tokio::task::spawn_local(async move {
                    let _taken = taken;
                    // Connection errors are the client's concern.
                    let _ = converse(&desk, stream, from.ip()).await;
                });
            }
            Err(error) => {
                tracing::debug!(%error, "could not accept a DNS connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn converse(desk: &Resolver, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
    loop {
        let late = |_| io::Error::from(io::ErrorKind::TimedOut);
        // The whole query has one deadline, which a trickle of bytes does not extend.
        let question = tokio::time::timeout(desk.limits.idle, read(&mut stream)).await.map_err(late)??;
        let answer = match desk.judge(from, &question, true) {
            Verdict::Answer(answer) => Some(answer),
            Verdict::Silence => return Ok(()),
            Verdict::Forward => match desk.wait(from) {
                Some(_taken) => desk.forward(&question, true).await,
                None => failed(&question),
            },
        };
        let Some(answer) = answer else { return Ok(()) };
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let framed = [&length.to_be_bytes(), &answer[..]].concat();
        tokio::time::timeout(desk.limits.idle, stream.write_all(&framed)).await.map_err(late)??;
    }
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    if length > QUESTION_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut question = vec![0; usize::from(length)];
    stream.read_exact(&mut question).await?;
    Ok(question)
}
