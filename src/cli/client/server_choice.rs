//! Chooses among a login's servers. One that is cut off from the others still accepts connections, so the first
//! to pass its health check wins.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_pki::{Credentials, Error, mesh};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The head start of each server over the next.
const STAGGER: Duration = Duration::from_millis(150);
/// Covers an election with WAN timing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(12);
/// The wait for a better server once one has failed its check. Without any quorum, every command takes this long.
const FALLBACK_AFTER: Duration = Duration::from_secs(2);

enum Attempt {
    /// `None` if the login must first be renewed for a newer CA.
    Usable(Option<Channel>),
    CutOff(Channel),
}

/// Connects to a server that reaches a quorum, or else to any, which can still explain the outage and serve
/// `--stale`. `None` if the server has a newer CA than the login.
pub(super) async fn connect(
    addresses: &[String],
    credentials: &Credentials,
) -> Result<Option<Channel>, Error> {
    let mut attempts = FuturesUnordered::new();
    for position in 0..addresses.len() {
        attempts.push(attempt(position, addresses, credentials));
    }

    let mut last_error = Error::Refused("the login has no server address".into());
    let fallback = loop {
        match attempts.next().await {
            Some(Ok(Attempt::Usable(channel))) => return Ok(channel),
            Some(Ok(Attempt::CutOff(channel))) => break channel,
            Some(Err(error)) => last_error = error,
            None => return Err(last_error),
        }
    };

    let deadline = Instant::now() + FALLBACK_AFTER;
    while let Ok(Some(result)) = timeout_at(deadline, attempts.next()).await {
        if let Ok(Attempt::Usable(channel)) = result {
            return Ok(channel);
        }
    }
    Ok(Some(fallback))
}

async fn attempt(position: usize, addresses: &[String], credentials: &Credentials) -> Result<Attempt, Error> {
    tokio::time::sleep(STAGGER * position as u32).await;
    let channel = mesh::channel_for_login(&addresses[position], addresses.to_vec(), credentials).await?;
    if let Some(channel) = channel.clone().filter(|_| addresses.len() > 1)
        && !is_serving(channel.clone()).await
    {
        return Ok(Attempt::CutOff(channel));
    }
    Ok(Attempt::Usable(channel))
}

async fn is_serving(channel: Channel) -> bool {
    let mut client = HealthClient::new(channel);
    match timeout(CHECK_TIMEOUT, client.check(HealthCheckRequest::default())).await {
        Ok(Ok(reply)) => reply.get_ref().status() == ServingStatus::Serving,
        // Every server would refuse an expired or revoked login, and the real call explains that.
        Ok(Err(status)) => !crate::failure::may_pass(&status),
        Err(_) => false,
    }
}
