//! Waits for a database to become ready, and prints the obstacles meanwhile.

use super::service;
use crate::client::follow::Backoff;
use crate::client::{Client, request};
use crate::failure::Failure;
use crate::output::{Out, Tone, plain, say};
use nodectl_proto::v1::{DatabaseStatus, ListDatabasesRequest};
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter waits are normal.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// A script should not hang on a database that makes no progress.
const STALLED_AFTER: Duration = Duration::from_secs(15 * 60);

/// Returns the status once the database is ready, or `None` after Ctrl-C.
pub(crate) async fn until_ready(
    out: &Out,
    client: &Client,
    name: &str,
) -> anyhow::Result<Option<DatabaseStatus>> {
    until(out, client, name, |status| status.state == "ready").await
}

/// As [`until_ready`], for any condition.
pub(super) async fn until(
    out: &Out,
    client: &Client,
    name: &str,
    is_done: fn(&DatabaseStatus) -> bool,
) -> anyhow::Result<Option<DatabaseStatus>> {
    tokio::select! {
        status = poll(out, client, name, is_done) => status.map(Some),
        _ = tokio::signal::ctrl_c() => {
            say(Tone::Warn, &format!("\nthis continues in the background: see `nodectl db show {name}`"));
            Ok(None)
        }
    }
}

async fn poll(
    out: &Out,
    client: &Client,
    name: &str,
    is_done: fn(&DatabaseStatus) -> bool,
) -> anyhow::Result<DatabaseStatus> {
    // The request that started the change succeeded, so a lost connection is opened again.
    let mut backoff = Backoff::default();
    backoff.succeeded();

    let (mut reason, mut since, mut is_reported) = (String::new(), Instant::now(), false);
    loop {
        let status = match read(client, name).await {
            Ok(status) => status,
            Err(error) => {
                backoff.wait(error).await?;
                continue;
            }
        };
        backoff.succeeded();
        if is_done(&status) {
            return Ok(status);
        }

        if status.reason != reason {
            (reason, since, is_reported) = (status.reason.clone(), Instant::now(), false);
        }
        if matches!(status.state.as_str(), "failed" | "removing" | "stopped")
            || since.elapsed() > STALLED_AFTER
        {
            let verb = if status.state == "failed" { "has" } else { "is" };
            let message = format!("database {name} {verb} {}: {}", status.state, plain(&reason));
            return Err(Failure::new(message.trim_end_matches(": "))
                .hint(format!("see `nodectl why {name}` and `nodectl logs {name}`"))
                .into());
        }
        if !is_reported && !reason.is_empty() && since.elapsed() > REPORT_AFTER {
            out.note(format!("waiting: {}", plain(&reason)));
            is_reported = true;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Errors keep their gRPC status, from which `Backoff` tells whether they may pass.
async fn read(client: &Client, name: &str) -> anyhow::Result<DatabaseStatus> {
    let message = ListDatabasesRequest { name: name.to_owned(), ..Default::default() };
    let mut reply = service(client).await?.list(request(message)).await?.into_inner();
    Ok(reply.databases.pop().unwrap_or_default())
}
