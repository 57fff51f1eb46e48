//! `nodectl logs --request`: one request's lines and access log entries, from all apps.

use super::search::describe;
use super::{LogsArguments, view};
use crate::client::{Client, request};
use crate::commands::apps::access_log;
use crate::failure::from_status;
use crate::output::{Out, Tone, escapes, say, units};
use crate::time::At;
use nodectl_proto::v1::logs_client::LogsClient;
use nodectl_proto::v1::{FindRequestLogsRequest, FoundLogLine};
use serde_json::Value;

/// The stream of an entry of the access log.
const ACCESS_STREAM: u32 = 0;

pub(super) async fn run(args: &LogsArguments, id: &str, out: &Out, client: &Client) -> anyhow::Result<()> {
    At::explain(args.since, "--since", out);
    At::explain(args.until, "--until", out);
    // The app of ./nodectl.toml does not narrow the search, because a request may pass several.
    let named = args.target.target.as_ref().map(|target| target.app.clone());
    let message = FindRequestLogsRequest {
        id: id.to_owned(),
        since_ms: args.since.map(At::ms),
        until_ms: args.until.map(At::ms),
        app: named.or_else(|| args.target.app.clone()).unwrap_or_default(),
        tenant: String::new(),
    };
    let reply = LogsClient::new(client.channel().await?).find_request(request(message)).await;
    let reply = reply.map_err(from_status)?.into_inner();
    for missing in &reply.missing {
        say(Tone::Warn, &describe(missing));
    }
    if reply.lines.is_empty() {
        out.note("no line contains this id");
    }

    let width = reply.lines.iter().map(|line| line.target.len()).max().unwrap_or(0);
    for line in &reply.lines {
        let text = if out.is_json() { to_json(line)? } else { to_text(out, line, width)? };
        out.verbatim().line(text)?;
    }
    Ok(())
}

fn to_json(line: &FoundLogLine) -> anyhow::Result<String> {
    let mut view = view(line);
    if line.stream == ACCESS_STREAM {
        view.stream = "access";
    }
    Ok(escapes::harmless_json(serde_json::to_string(&view)?))
}

fn to_text(out: &Out, line: &FoundLogLine, width: usize) -> anyhow::Result<String> {
    let at = out.paint.paint(Tone::Dim, &units::rfc3339(line.at_unix_nanos / 1_000_000));
    let text = match line.stream {
        ACCESS_STREAM => access_log::describe_request(&serde_json::from_slice::<Value>(&line.line)?),
        _ => out.paint.app_output(&line.line),
    };
    Ok(format!("{at} {:<width$} | {text}", line.target))
}
