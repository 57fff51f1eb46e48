//! `nodectl logs --access`: the requests that the proxies served for an app.
//!
//! Past requests come from `History.Requests`. Following polls the proxies for the later ones.

use super::logs::LogsArguments;
use super::logs::search::describe;
use crate::client::follow::{Backoff, in_words};
use crate::client::{Client, request};
use crate::commands::mcp::is_tool_call;
use crate::failure::Failure;
use crate::output::{Out, Tone, escapes, plain, say, units};
use crate::time::At;
use nodectl_base::query_values;
use nodectl_proto::v1::history_client::HistoryClient;
use nodectl_proto::v1::routing_client::RoutingClient;
use nodectl_proto::v1::{AccessLogEntry, AccessLogReply, AccessLogRequest, RequestHistoryRequest};
use regex::{Regex, RegexBuilder};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of requests that are shown without a filter or `--tail`.
const LATEST_REQUESTS: u32 = 10_000;

struct Printer<'a> {
    args: &'a LogsArguments,
    out: &'a Out,
    pattern: Option<Regex>,
    /// Until the past requests end: the number of `--tail`, and the last lines so far.
    tail: Option<(usize, VecDeque<String>)>,
}

pub async fn run(args: &LogsArguments, target: String, out: &Out, client: &Client) -> anyhow::Result<()> {
    let pattern = args.grep.as_ref().map(|text| compile(text, args)).transpose()?;
    let tail = args.tail.map(|count| (count as usize, VecDeque::new()));
    let mut printer = Printer { args, out, pattern, tail };
    if !args.follow {
        print_past(client, &target, &BTreeMap::new(), &mut printer).await.map_err(in_words)?;
        return printer.end_tail();
    }

    let mut needs_past = true;
    let mut message =
        AccessLogRequest { target, since_ms: args.since.map_or(0, At::ms), ..Default::default() };
    let (mut backoff, mut unavailable) = (Backoff::default(), BTreeMap::new());
    loop {
        let asked_ms = units::now_ms();
        let reply = match fetch(client, message.clone()).await {
            Ok(reply) => reply,
            Err(error) => {
                backoff.wait(error).await?;
                continue;
            }
        };

        backoff.succeeded();
        for (node, error) in reply.unavailable.iter().filter(|(node, _)| !unavailable.contains_key(*node)) {
            say(Tone::Warn, &format!("requests served by {node} are missing: {error}"));
        }

        if std::mem::take(&mut needs_past) {
            print_past(client, &message.target, &reply.cursors, &mut printer).await.map_err(in_words)?;
        } else {
            reply.entries.into_iter().try_for_each(|entry| printer.add(entry))?;
        }
        printer.end_tail()?;
        if args.until.is_some_and(|until| until.ms() < asked_ms) {
            return Ok(());
        }

        message.cursors = reply.cursors;
        unavailable = reply.unavailable;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints the requests up to each node's cursor.
async fn print_past(
    client: &Client,
    target: &str,
    cursors: &BTreeMap<String, u64>,
    printer: &mut Printer<'_>,
) -> anyhow::Result<()> {
    let args = printer.args;
    let is_search = args.since.is_some() || args.has_filters();
    let message = RequestHistoryRequest {
        target: target.to_owned(),
        since_ms: args.since.map(At::ms),
        until_ms: args.until.map(At::ms),
        release: args.release,
        node: args.node.clone().unwrap_or_default(),
        tail: args.tail.filter(|_| args.grep.is_none()).or((!is_search).then_some(LATEST_REQUESTS)),
        with_query_values: true,
        ..Default::default()
    };
    let mut replies = HistoryClient::new(client.channel().await?).requests(message).await?.into_inner();

    while let Some(reply) = replies.message().await? {
        // Gaps in the archive do not concern the latest requests, but a node that does not answer does.
        for missing in reply.missing.iter().filter(|missing| is_search || missing.until_ms.is_none()) {
            say(Tone::Warn, &describe(missing));
        }
        for line in reply.lines {
            let at_unix_nanos = line.at_unix_nanos;
            if cursors.get(&line.node).is_none_or(|cursor| at_unix_nanos <= *cursor) {
                let json = String::from_utf8_lossy(&line.line).into_owned();
                printer.add(AccessLogEntry { at_unix_nanos, node: line.node, json })?;
            }
        }
    }
    Ok(())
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

impl Printer<'_> {
    fn add(&mut self, entry: AccessLogEntry) -> anyhow::Result<()> {
        let Some(line) = self.format_selected(entry)? else { return Ok(()) };
        let Some((count, lines)) = &mut self.tail else { return self.out.verbatim().line(line) };
        lines.push_back(line);
        if lines.len() > *count {
            lines.pop_front();
        }
        Ok(())
    }

    fn end_tail(&mut self) -> anyhow::Result<()> {
        self.tail
            .take()
            .into_iter()
            .flat_map(|(_, lines)| lines)
            .try_for_each(|line| self.out.verbatim().line(line))
    }

    /// `None` if a filter excludes the entry. The pattern applies to the line of text, also for JSON output.
    fn format_selected(&self, entry: AccessLogEntry) -> anyhow::Result<Option<String>> {
        let args = self.args;
        let at_ms = entry.at_unix_nanos / 1_000_000;
        let mut fields: Map<String, Value> = serde_json::from_str(&entry.json)?;
        fields.insert("at".into(), units::rfc3339(at_ms).into());
        fields.insert("node".into(), entry.node.clone().into());

        let mut fields = Value::Object(fields);
        // Before the filter, whose matches would reveal the values.
        if is_tool_call() {
            hide_query_values(&mut fields);
        }
        let is_selected = args.until.is_none_or(|until| at_ms <= until.ms())
            && args.node.as_ref().is_none_or(|node| *node == entry.node)
            && args.release.is_none_or(|release| fields["release"].as_u64() == Some(release))
            && self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(&to_text(&fields)));
        if !is_selected {
            return Ok(None);
        }

        // A request looks the same in a period's results before and after it has left the proxy's memory.
        if args.since.is_some() || args.until.is_some() {
            hide_query_values(&mut fields);
        }
        Ok(Some(if self.out.is_json() {
            escapes::harmless_json(fields.to_string())
        } else {
            to_text(&fields)
        }))
    }
}

fn hide_query_values(fields: &mut Value) {
    for name in ["path", "referer"] {
        fields[name] = fields[name].as_str().map(query_values::hide).into();
    }
}

fn to_text(fields: &Value) -> String {
    format!("{} {}", plain(fields["at"].as_str().unwrap_or("-")), describe_request(fields))
}

/// A request without its time. An app that called another appears by its name.
pub(super) fn describe_request(fields: &Value) -> String {
    let [client, method, host, path, id] =
        ["client", "method", "host", "path", "request_id"].map(|name| fields[name].as_str().unwrap_or("-"));
    let client = fields["caller"].as_str().unwrap_or(client);
    let [status, bytes, ms] = ["status", "bytes", "duration_ms"].map(|name| &fields[name]);
    let cause = fields["cause"].as_str().map(|cause| format!(" cause={cause:?}")).unwrap_or_default();
    plain(&format!(
        "{client} {method} {host}{path} {status} {bytes}B {ms}ms id={}{cause}",
        id.replace([' ', '\t'], "_")
    ))
}
