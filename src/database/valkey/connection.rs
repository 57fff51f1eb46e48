//! The supervisor's connection to its Valkey, with as much of RESP as its few commands need.

use crate::Error;
use nodectl_model::database::Engine;
use std::io;
use std::net::Ipv4Addr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Drop it after an error, because later replies may belong to earlier commands.
pub(super) struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
    /// The number of replies that have not been read yet.
    awaited: usize,
}

impl Connection {
    pub async fn open(password: &str) -> Result<Self, Error> {
        let stream =
            TcpStream::connect((Ipv4Addr::LOCALHOST, Engine::Valkey.port())).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;

        let mut connection = Self { stream, received: Vec::new(), awaited: 0 };
        connection.send(&[format!("AUTH {password}")]).await?;
        Ok(connection)
    }

    /// Sends the commands in one write, so that Valkey runs no other client's between them. They are in the inline
    /// format, in which spaces separate the arguments.
    pub async fn send(&mut self, commands: &[String]) -> Result<(), Error> {
        let text: String = commands.iter().flat_map(|command| [command.as_str(), "\r\n"]).collect();
        self.awaited += commands.len();
        self.stream.write_all(text.as_bytes()).await.map_err(failed)
    }

    /// Has a standby tell its primary how much it has. It would otherwise do so once a second. There is no reply.
    pub async fn acknowledge(&mut self) -> Result<(), Error> {
        self.stream.write_all(b"REPLCONF GETACK *\r\n").await.map_err(failed)
    }

    /// Reads the replies to all commands so far, and returns the last.
    ///
    /// # Cancel safety
    /// The next call continues where a dropped one has stopped.
    pub async fn last_reply(&mut self) -> Result<String, Error> {
        loop {
            let Some((reply, length)) = parse(&self.received)? else {
                if self.stream.read_buf(&mut self.received).await.map_err(failed)? == 0 {
                    return Err(failed(io::ErrorKind::UnexpectedEof.into()));
                }
                continue;
            };

            self.received.drain(..length);
            self.awaited = self.awaited.saturating_sub(1);
            if self.awaited == 0 {
                return Ok(reply);
            }
        }
    }
}

fn failed(error: io::Error) -> Error {
    Error::Query(error.to_string())
}

/// The text of the first reply and its length in `bytes`; `None` while it is incomplete.
fn parse(bytes: &[u8]) -> Result<Option<(String, usize)>, Error> {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else { return Ok(None) };
    let line = String::from_utf8_lossy(&bytes[..end]);
    let start = end + 2;

    if let Some(text) = line.strip_prefix(['+', ':']) {
        return Ok(Some((text.to_owned(), start)));
    }
    let Some(length) = line.strip_prefix('$').and_then(|digits| digits.parse::<u32>().ok()) else {
        return Err(Error::Query(line.trim_start_matches('-').to_owned()));
    };
    let end = start + length as usize;
    if bytes.len() < end + 2 {
        return Ok(None);
    }
    Ok(Some((String::from_utf8_lossy(&bytes[start..end]).into_owned(), end + 2)))
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn reply_is_read_only_once_it_is_complete() {
        assert_eq!(parse(b"+OK\r\n:1\r\n").unwrap(), Some(("OK".to_owned(), 5)));
        assert_eq!(parse(b"$4\r\na\r\nb\r\n").unwrap(), Some(("a\r\nb".to_owned(), 10)));
        assert_eq!(parse(b"$4\r\na\r\nb\r").unwrap(), None);
        assert_eq!(parse(b"+O").unwrap(), None);
        assert_eq!(parse(b"-BUSY script\r\n").unwrap_err().to_string(), "a query failed: BUSY script");
    }
}
