//! `nodectl logs` with a period or a filter: searches the archives of all nodes.

use super::{LogCursor, LogsArguments, Printer};
use crate::client::Client;
use crate::client::follow::Backoff;
use crate::output::{Tone, plain, say, units};
use nodectl_proto::v1::logs_client::LogsClient;
use nodectl_proto::v1::{LogTailScope, LogsRequest, MissingLogs, SearchLogsRequest};

/// The parts of a search that stay the same when it is resumed.
pub(super) fn filters(args: &LogsArguments) -> SearchLogsRequest {
    let scope = if args.previous { LogTailScope::Instance } else { LogTailScope::Slot };
    SearchLogsRequest {
        until_ms: args.until.map(|until| until.ms()),
        grep: args.grep.clone().unwrap_or_default(),
        ignore_case: args.ignore_case,
        fixed_string: args.fixed_strings,
        release: args.release,
        node: args.node.clone().unwrap_or_default(),
        sidecar: args.sidecar.clone().unwrap_or_default(),
        tail_scope: scope as i32,
        ..SearchLogsRequest::default()
    }
}

/// Prints the search's lines.
pub(super) async fn stream(
    client: &Client,
    args: &LogsArguments,
    request: &LogsRequest,
    seen: &mut LogCursor,
    printer: &mut Printer<'_>,
    backoff: &mut Backoff,
) -> anyhow::Result<()> {
    let LogsRequest { target, since_ms, tail, follow, .. } = request.clone();
    // Following resumes at the time of the last line.
    let joins_lines = !follow && !args.timestamps && !printer.out.is_json();
    let message = SearchLogsRequest { target, since_ms, tail, follow, joins_lines, ..filters(args) };

    let mut replies = LogsClient::new(client.channel().await?).search(message).await?.into_inner();
    backoff.succeeded();

    while let Some(reply) = replies.message().await? {
        for missing in &reply.missing {
            say(Tone::Warn, &describe(missing));
        }
        for mut line in reply.lines {
            // The rest of the line may not match, and another line would be joined to it.
            line.partial &= args.grep.is_none();
            if seen.is_new((line.instance, line.attempt), line.at_unix_nanos) {
                printer.entry(line)?;
            }
        }
        printer.write()?;
    }

    Ok(())
}

pub fn describe(missing: &MissingLogs) -> String {
    let node = if missing.node.is_empty() { String::new() } else { format!(" of {}", missing.node) };
    let period = match (missing.from_ms.map(units::rfc3339), missing.until_ms.map(units::rfc3339)) {
        (Some(from), Some(until)) => format!(" from {from} to {until}"),
        (Some(from), None) => format!(" after {from}"),
        (None, Some(until)) => format!(" before {until}"),
        (None, None) => String::new(),
    };
    plain(&format!("warning: lines{node}{period} may be missing: {}", missing.reason))
}
