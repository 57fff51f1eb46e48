//! `nodectl logs --access`: the requests that the proxies served for an app.

use super::logs::LogsArguments;
use crate::client::follow::{Backoff, in_words};
use crate::client::{Client, request};
use crate::failure::Failure;
use crate::output::{Out, Tone, escapes, plain, say, units};
use nodectl_proto::v1::routing_client::RoutingClient;
use nodectl_proto::v1::{AccessLogEntry, AccessLogReply, AccessLogRequest};
use regex::{Regex, RegexBuilder};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(args: &LogsArguments, target: String, out: &Out, client: &Client) -> anyhow::Result<()> {
    let pattern = args.grep.as_ref().map(|text| compile(text, args)).transpose()?;
    // With a filter, the last entries are chosen here.
    let mut tail = args.tail.map(|tail| tail as usize);
    let limit = args.tail.filter(|_| !args.has_filters());
    let mut message = AccessLogRequest {
        target,
        tail: limit,
        since_ms: args.since.map_or(0, |since| since.ms()),
        ..Default::default()
    };
    let (mut backoff, mut unavailable) = (Backoff::default(), BTreeMap::new());
    loop {
        let asked_ms = units::now_ms();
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

        let mut lines = Vec::<String>::new();
        for entry in reply.entries {
            lines.extend(format_selected(args, pattern.as_ref(), out, entry)?);
        }
        let skipped = tail.take().map_or(0, |tail| lines.len().saturating_sub(tail));
        lines.iter().skip(skipped).try_for_each(|line| out.line(line))?;
        if !args.follow || args.until.is_some_and(|until| until.ms() < asked_ms) {
            return Ok(());
        }

        (message.cursors, message.tail, unavailable) = (reply.cursors, None, reply.unavailable);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch(client: &Client, message: AccessLogRequest) -> anyhow::Result<AccessLogReply> {
    Ok(RoutingClient::new(client.channel().await?).access_log(request(message)).await?.into_inner())
}

fn compile(text: &str, args: &LogsArguments) -> anyhow::Result<Regex> {
    let expression = if args.fixed_strings { regex::escape(text) } else { text.to_owned() };
    let regex = RegexBuilder::new(&expression).case_insensitive(args.ignore_case).build();
    regex.map_err(|error| {
        Failure::new(format!("invalid pattern: {error}")).hint("for plain text, add -F").into()
    })
}

/// `None` if a filter excludes the entry. The pattern applies to the line of text, also for JSON output.
fn format_selected(
    args: &LogsArguments,
    pattern: Option<&Regex>,
    out: &Out,
    entry: AccessLogEntry,
) -> anyhow::Result<Option<String>> {
    let at_ms = entry.at_unix_nanos / 1_000_000;
    let mut fields: Map<String, Value> = serde_json::from_str(&entry.json)?;
    fields.insert("at".into(), units::rfc3339(at_ms).into());
    fields.insert("node".into(), entry.node.clone().into());

    let fields = Value::Object(fields);
    let text = to_text(&fields);
    let is_selected = args.until.is_none_or(|until| at_ms <= until.ms())
        && args.node.as_ref().is_none_or(|node| *node == entry.node)
        && args.release.is_none_or(|release| fields["release"].as_u64() == Some(release))
        && pattern.is_none_or(|pattern| pattern.is_match(&text));
    Ok(is_selected.then(|| if out.is_json() { escapes::harmless_json(fields.to_string()) } else { text }))
}

fn to_text(fields: &Value) -> String {
    let [at, client, method, host, path, id] = ["at", "client", "method", "host", "path", "request_id"]
        .map(|name| fields[name].as_str().unwrap_or("-"));
    let [status, bytes, ms] = ["status", "bytes", "duration_ms"].map(|name| &fields[name]);
    let cause = fields["cause"].as_str().map(|cause| format!(" cause={cause:?}")).unwrap_or_default();
    plain(&format!(
        "{at} {client} {method} {host}{path} {status} {bytes}B {ms}ms id={}{cause}",
        id.replace([' ', '\t'], "_")
    ))
}
