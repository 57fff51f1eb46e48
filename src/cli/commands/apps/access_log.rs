//! `nodectl logs --access`: the requests that the proxies served for an app.

use super::logs::LogsArguments;
use crate::client::follow::{Backoff, in_words};
use crate::client::{Client, request};
use crate::output::{Out, Tone, plain, say, units};
use nodectl_proto::v1::routing_client::RoutingClient;
use nodectl_proto::v1::{AccessLogEntry, AccessLogReply, AccessLogRequest};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(args: &LogsArguments, target: String, out: &Out, client: &Client) -> anyhow::Result<()> {
    let since_ms = args.since.map_or(0, units::Since::to_ms);
    let mut message = AccessLogRequest { target, tail: args.tail, since_ms, ..Default::default() };
    let (mut backoff, mut unavailable) = (Backoff::default(), BTreeMap::new());
    loop {
        let reply = match fetch(client, message.clone()).await {
            Ok(reply) => reply,
            Err(error) if !args.follow => return Err(in_words(error)),
            Err(error) => {
                backoff.wait(error).await?;
                continue;
            }
        };

        backoff.succeeded();
        for (node, error) in reply.unavailable.iter().filter(|(node, _)| !unavailable.contains_key(*node)) {
            say(Tone::Warn, &format!("requests served by {node} are missing: {error}"));
        }

        reply.entries.into_iter().try_for_each(|entry| print(out, entry))?;
        if !args.follow {
            return Ok(());
        }

        (message.cursors, message.tail, unavailable) = (reply.cursors, None, reply.unavailable);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch(client: &Client, message: AccessLogRequest) -> anyhow::Result<AccessLogReply> {
    Ok(RoutingClient::new(client.channel().await?).access_log(request(message)).await?.into_inner())
}

fn print(out: &Out, entry: AccessLogEntry) -> anyhow::Result<()> {
    let mut fields: Map<String, Value> = serde_json::from_str(&entry.json)?;
    fields.insert("at".into(), units::rfc3339(entry.at_unix_nanos / 1_000_000).into());
    fields.insert("node".into(), entry.node.into());

    let fields = Value::Object(fields);
    if out.is_json() {
        return out.json_line(&fields);
    }

    let [at, client, method, host, path, id] = ["at", "client", "method", "host", "path", "request_id"]
        .map(|name| fields[name].as_str().unwrap_or("-"));
    let [status, bytes, ms] = ["status", "bytes", "duration_ms"].map(|name| &fields[name]);
    let cause = fields["cause"].as_str().map(|cause| format!(" cause={cause:?}")).unwrap_or_default();
    out.line(plain(&format!(
        "{at} {client} {method} {host}{path} {status} {bytes}B {ms}ms id={}{cause}",
        id.replace([' ', '\t'], "_")
    )))
}
