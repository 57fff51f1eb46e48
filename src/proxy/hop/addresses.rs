//! Chooses among a peer's addresses: its cluster address, and then its public ones.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The head start of each address over the next, as in RFC 8305. It keeps traffic on a private network that works.
const STAGGER: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Addresses {
    pub list: Vec<SocketAddr>,
    /// The position of the address at which the peer last answered; past the end before that.
    proven: AtomicUsize,
}

impl Addresses {
    /// Nodes advertise IP addresses, so no name resolution is needed.
    pub fn parse(hops: &[String]) -> Self {
        Self {
            list: hops.iter().filter_map(|hop| hop.parse().ok()).collect(),
            proven: AtomicUsize::new(usize::MAX),
        }
    }

    /// Returns the first attempt that succeeds. A refusal at the proven address is the peer's own, so the others, at
    /// which a firewall may stay silent, are not awaited.
    pub async fn race<T, F>(&self, attempt: impl Fn(SocketAddr) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut attempts = FuturesUnordered::new();
        for (position, address) in self.list.iter().enumerate() {
            let connecting = attempt(*address);
            attempts.push(async move {
                if position > 0 {
                    tokio::time::sleep(STAGGER * position as u32).await;
                }
                (position, connecting.await)
            });
        }

        let mut last_error = None;
        while let Some((position, result)) = attempts.next().await {
            match result {
                Ok(connection) => {
                    self.proven.store(position, Relaxed);
                    return Ok(connection);
                }
                Err(error)
                    if error.kind() == io::ErrorKind::ConnectionRefused
                        && self.proven.load(Relaxed) == position =>
                {
                    return Err(error);
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error
            .unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, "it has no address for hops")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_is_final_only_at_the_address_that_worked() {
        let addresses = Addresses::parse(&["10.0.0.1:1".into(), "203.0.113.1:2".into()]);
        for (silent, refusing, expected) in [(1, 0, Some(2)), (0, 1, Some(2)), (2, 0, Some(1)), (2, 1, None)]
        {
            let result = addresses.race(|address| async move {
                match address.port() {
                    port if port == silent => std::future::pending().await,
                    port if port == refusing => Err(io::ErrorKind::ConnectionRefused.into()),
                    port => Ok(port),
                }
            });
            assert_eq!(result.await.ok(), expected);
        }
    }
}
