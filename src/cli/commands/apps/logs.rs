//! `nodectl logs`: prints logs, prefixed by instance when there are several. `-f` resumes across
//! node restarts without losing or repeating lines. `search.rs` reads the archives, for a period or a filter.

mod by_request;
pub(super) mod search;

use crate::client::follow::{Backoff, in_words};
use crate::client::{Client, request};
use crate::commands::deployments::releases::parse_release;
use crate::output::{Out, OutputArguments, Tone, escapes, plain, say, units};
use crate::target::TargetArguments;
use crate::time::{self, At};
use crate::{target, views};
use clap::Args;
use nodectl_model::app::sidecar::log_name;
use nodectl_proto::v1::{FoundLogLine, LogEntry, LogsRequest, StatusRequest};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Args, Debug, Default)]
pub struct LogsArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Stream new lines, reconnecting if the node restarts
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last N lines of each instance [default: all]
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u32>,
    /// Search from this time on, across restarts and deploys: 5m, 2d, yesterday, 14:30, 2026-11-21T13:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time::parse_since, allow_hyphen_values = true)]
    pub since: Option<At>,
    /// Search up to this time
    #[arg(long, value_name = "TIME", value_parser = time::parse_until, allow_hyphen_values = true)]
    pub until: Option<At>,
    /// Search for lines that match a regular expression
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    pub grep: Option<String>,
    /// Ignore case in --grep
    #[arg(short, long, requires = "grep")]
    pub ignore_case: bool,
    /// Take --grep as plain text
    #[arg(short = 'F', long, requires = "grep")]
    pub fixed_strings: bool,
    /// Search the lines of one release, such as v3
    #[arg(long, value_name = "RELEASE", value_parser = parse_release)]
    pub release: Option<u64>,
    /// Search the lines of one node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Show the HTTP requests that the app received instead of its output
    #[arg(long, conflicts_with = "previous")]
    pub access: bool,
    /// Show the lines of all apps that contain a request's id, with their tracebacks
    #[arg(long, value_name = "ID", conflicts_with_all = ["follow", "tail", "grep", "release", "node", "access"])]
    pub request: Option<String>,
    /// Show only the lines of this sidecar
    #[arg(long, value_name = "NAME", conflicts_with_all = ["access", "request"])]
    pub sidecar: Option<String>,
    /// Include earlier attempts and replaced instances
    #[arg(short, long)]
    pub previous: bool,
    /// Prefix each line with its timestamp (UTC)
    #[arg(short, long)]
    pub timestamps: bool,
    #[command(flatten)]
    pub output: OutputArguments,
    /// Labels every line, even those of a single instance, and puts this text before the label.
    #[arg(skip)]
    pub label_prefix: Option<String>,
}

impl LogsArguments {
    /// Whether it has options that only a search supports.
    pub(super) fn has_filters(&self) -> bool {
        self.until.is_some() || self.grep.is_some() || self.release.is_some() || self.node.is_some()
    }
}

/// Follows an app across deploys, for output that also has other lines.
pub(crate) async fn follow_with_labels(
    app: &str,
    since_ms: u64,
    shows_app: bool,
    client: Client,
) -> anyhow::Result<()> {
    let args = LogsArguments {
        target: TargetArguments { target: Some(target::Target::app(app)), app: None },
        follow: true,
        since: Some(At::from_ms(since_ms)),
        label_prefix: Some(if shows_app { format!("{app}/") } else { String::new() }),
        ..LogsArguments::default()
    };
    run(args, client).await
}

pub async fn run(args: LogsArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    if let Some(id) = &args.request {
        return by_request::run(&args, id, &out, &client).await;
    }
    let chosen = target::choose(&args.target)?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }
    At::explain(args.since, "--since", &out);
    At::explain(args.until, "--until", &out);
    if args.access {
        return super::access_log::run(&args, chosen.target.to_string(), &out, &client).await;
    }

    let mut request = LogsRequest {
        tenant: String::new(),
        target: chosen.target.to_string(),
        tail: args.tail,
        follow: args.follow,
        since_ms: args.since.map(At::ms),
        previous: args.previous,
        sidecar: args.sidecar.clone().unwrap_or_default(),
    };

    let mut printer = Printer::new(&out, args.timestamps);
    printer.label_prefix.clone_from(&args.label_prefix);
    if !out.is_json() {
        printer.expect(instances_of(&client, &request.target, args.sidecar.as_deref()).await?);
    }
    let began_ms = units::now_ms();

    let first = request.clone();
    let mut seen = LogCursor::default();
    let mut backoff = Backoff::default();
    let searches = args.has_filters() || args.since.is_some() || args.previous;
    loop {
        let result = match searches {
            true => search::stream(&client, &args, &request, &mut seen, &mut printer, &mut backoff).await,
            false => stream(&client, &request, &mut seen, &mut printer, &mut backoff).await,
        };

        match result {
            // A node that shuts down sends an error, so a clean end of the stream is the end of the log.
            Ok(()) => return printer.flush(),
            Err(error) if !args.follow => {
                printer.flush()?;
                return Err(in_words(error));
            }
            Err(error) => backoff.wait(error).await?,
        }
        request = resume(&first, &mut seen, began_ms);
    }
}

/// Returns the labels of the target's current instances. Empty for a removed app, whose logs may still be
/// stored. Other errors are left for the log request to report.
async fn instances_of(client: &Client, target: &str, only: Option<&str>) -> anyhow::Result<BTreeSet<String>> {
    let message = StatusRequest { target: target.to_owned(), ..StatusRequest::default() };
    let reply = match client.apps().await?.status(request(message)).await {
        Ok(reply) => reply.into_inner().message().await.ok().flatten().unwrap_or_default(),
        Err(_) => return Ok(BTreeSet::new()),
    };

    let mut labels = BTreeSet::new();
    for instance in reply.apps.iter().flat_map(|app| &app.instances) {
        let listed = instance.sidecars();
        let sidecars = listed.iter().map(|sidecar| Some(sidecar.name.as_str()));
        for sidecar in sidecars.chain([None]).filter(|sidecar| only.is_none() || *sidecar == only) {
            labels.insert(format!("{}.{}", log_name(&instance.process, sidecar), instance.slot));
        }
    }
    Ok(labels)
}

async fn stream(
    client: &Client,
    request: &LogsRequest,
    seen: &mut LogCursor,
    printer: &mut Printer<'_>,
    backoff: &mut Backoff,
) -> anyhow::Result<()> {
    let mut stream = client.instances().await?.logs(request.clone()).await?.into_inner();
    // The stream is established, so retry failures from now on.
    backoff.succeeded();

    while let Some(entry) = stream.message().await? {
        if !entry.missing.is_empty() {
            say(
                Tone::Warn,
                &plain(&format!("could not read the logs of {}: {}", entry.target, entry.missing)),
            );
        } else if seen.is_new((entry.instance, entry.attempt), entry.at_unix_nanos) {
            let LogEntry { target, at_unix_nanos, stream, line, partial, instance, attempt, .. } = entry;
            let (release, node) = (0, String::new());
            printer.entry(FoundLogLine {
                target,
                at_unix_nanos,
                stream,
                line,
                partial,
                instance,
                attempt,
                release,
                node,
            })?;
            printer.write()?;
        }
    }

    Ok(())
}

/// Builds the request that resumes an interrupted stream. It overlaps the previous one, because node clocks
/// differ and lines are not ordered across instances; [`LogCursor`] drops the duplicates.
fn resume(first: &LogsRequest, seen: &mut LogCursor, began_ms: u64) -> LogsRequest {
    const OVERLAP_MS: u64 = 10_000;
    seen.begin_again();

    let floor = first.since_ms.unwrap_or(0);
    let since_ms = match seen.latest_ms() {
        Some(latest) => Some(latest.saturating_sub(OVERLAP_MS).max(floor)),
        // No lines arrived. With `--tail`, no older lines are wanted either.
        None if first.tail.is_some() => Some(began_ms.max(floor)),
        None => first.since_ms,
    };
    let tail = None;
    LogsRequest { since_ms, tail, ..first.clone() }
}

/// An instance and an attempt. Each start of a sidecar has an attempt of its own.
type ContainerKey = (u64, u32);

/// The position up to which each container's log has been shown. A container's lines arrive in timestamp
/// order, and several may share a timestamp.
#[derive(Default)]
struct LogCursor {
    containers: BTreeMap<ContainerKey, Mark>,
    /// Entries with the mark's timestamp that were received again on this connection.
    again: BTreeMap<ContainerKey, u32>,
    resumed: bool,
}

struct Mark {
    at_unix_nanos: u64,
    /// Entries with exactly that time.
    entries: u32,
}

impl LogCursor {
    fn is_new(&mut self, container: ContainerKey, at: u64) -> bool {
        let Some(mark) = self.containers.get_mut(&container) else {
            self.containers.insert(container, Mark { at_unix_nanos: at, entries: 1 });
            return true;
        };
        if at < mark.at_unix_nanos {
            // An older timestamp is a duplicate while catching up after a reconnect. Otherwise the clock was
            // set back, and the line is new.
            return !self.resumed || !self.again.contains_key(&container);
        }
        if at > mark.at_unix_nanos {
            *mark = Mark { at_unix_nanos: at, entries: 1 };
            self.again.remove(&container);
            return true;
        }

        if let Some(again) = self.again.get_mut(&container) {
            *again += 1;
            if *again <= mark.entries {
                return false;
            }
        }

        mark.entries += 1;
        true
    }

    fn begin_again(&mut self) {
        self.resumed = true;
        self.again = self.containers.keys().map(|&container| (container, 0)).collect();
    }

    fn latest_ms(&self) -> Option<u64> {
        self.containers.values().map(|mark| mark.at_unix_nanos / 1_000_000).max()
    }
}

/// A line longer than this is shown in pieces rather than kept in memory.
const LONGEST_LINE: usize = 1 << 20;

/// Joins partial entries into lines and prints them.
struct Printer<'a> {
    out: &'a Out,
    timestamps: bool,
    label_prefix: Option<String>,
    /// Instance labels in order of appearance; the position selects the colour.
    labels: Vec<String>,
    width: usize,
    /// Partial lines that are waiting for their remainder.
    open: BTreeMap<(u64, u32, u32), FoundLogLine>,
    /// Formatted lines that [`Printer::write`] has yet to print.
    text: String,
}

impl<'a> Printer<'a> {
    fn new(out: &'a Out, timestamps: bool) -> Self {
        Self {
            out,
            timestamps,
            label_prefix: None,
            labels: Vec::new(),
            width: 0,
            open: BTreeMap::new(),
            text: String::new(),
        }
    }

    /// Registers the expected instances, so that prefixes have the same width from the first line.
    fn expect(&mut self, labels: BTreeSet<String>) {
        for label in labels {
            self.place(&label);
        }
    }

    fn place(&mut self, label: &str) -> usize {
        if let Some(position) = self.labels.iter().position(|known| known == label) {
            return position;
        }
        self.width = self.width.max(label.len());
        self.labels.push(label.to_owned());
        self.labels.len() - 1
    }

    fn entry(&mut self, entry: FoundLogLine) -> anyhow::Result<()> {
        let key = (entry.instance, entry.attempt, entry.stream);
        let goes_on = entry.partial;
        let whole = match self.open.remove(&key) {
            None => entry,
            Some(before) => {
                let line = [before.line.as_ref(), entry.line.as_ref()].concat();
                FoundLogLine { line: line.into(), ..before }
            }
        };
        if goes_on && whole.line.len() < LONGEST_LINE {
            self.open.insert(key, whole);
            return Ok(());
        }

        self.line(&whole)
    }

    /// Prints the remaining partial lines.
    fn flush(&mut self) -> anyhow::Result<()> {
        for (_, entry) in std::mem::take(&mut self.open) {
            self.line(&entry)?;
        }
        self.write()
    }

    fn write(&mut self) -> anyhow::Result<()> {
        self.out.write(std::mem::take(&mut self.text).as_bytes())
    }

    fn line(&mut self, entry: &FoundLogLine) -> anyhow::Result<()> {
        if self.out.is_json() {
            self.text.push_str(&escapes::harmless_json(serde_json::to_string(&view(entry))?));
            self.text.push('\n');
            return Ok(());
        }

        let paint = self.out.paint;
        let label = entry.target.split_once('/').map_or(entry.target.as_str(), |(_, label)| label);
        let place = self.place(label);

        let mut prefix = String::new();
        if self.labels.len() > 1 || self.label_prefix.is_some() {
            let app = self.label_prefix.as_deref().unwrap_or_default();
            prefix.push_str(&paint.rotate(place, &format!("{app}{label:<width$} |", width = self.width)));
            prefix.push(' ');
        }

        if self.timestamps {
            let at = units::rfc3339(entry.at_unix_nanos / 1_000_000);
            prefix.push_str(&paint.paint(Tone::Dim, &at));
            prefix.push(' ');
        }

        // A search may have joined several lines.
        for line in entry.line.split(|byte| *byte == b'\n') {
            self.text.push_str(&prefix);
            self.text.push_str(&paint.app_output(line));
            self.text.push('\n');
        }
        Ok(())
    }
}

fn view(entry: &FoundLogLine) -> views::LogLine {
    views::LogLine {
        target: entry.target.clone(),
        at: units::rfc3339(entry.at_unix_nanos / 1_000_000),
        at_unix_nanos: entry.at_unix_nanos,
        stream: if entry.stream == 2 { "stderr" } else { "stdout" },
        line: String::from_utf8_lossy(&entry.line).into_owned(),
        instance: entry.instance,
        attempt: entry.attempt,
        release: (entry.release > 0).then_some(entry.release),
        node: (!entry.node.is_empty()).then(|| entry.node.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnect_deduplicates_lines_including_equal_timestamps() {
        let mut seen = LogCursor::default();
        for (instance, at) in [(1, 5), (1, 9), (1, 9), (2, 7)] {
            assert!(seen.is_new((instance, 1), at));
        }

        seen.begin_again();
        let came: Vec<bool> = [(1, 5), (2, 7), (1, 9), (1, 9), (1, 9), (2, 8), (1, 10), (3, 1)]
            .into_iter()
            .map(|(instance, at)| seen.is_new((instance, 1), at))
            .collect();
        assert_eq!(came, [false, false, false, false, true, true, true, true]);
    }

    #[test]
    fn clock_rollback_drops_no_log_lines() {
        let mut seen = LogCursor::default();
        assert!(seen.is_new((1, 1), 9));
        assert!(seen.is_new((1, 1), 3));
    }

    #[test]
    fn resume_overlaps_slightly_but_respects_since() {
        let first = LogsRequest { tail: Some(0), follow: true, ..LogsRequest::default() };
        let mut seen = LogCursor::default();
        assert_eq!(resume(&first, &mut seen, 77_000).since_ms, Some(77_000));
        seen.is_new((1, 1), 50_000_000_000);
        let again = resume(&first, &mut seen, 77_000);
        assert_eq!((again.since_ms, again.tail), (Some(40_000), None));
        let since = LogsRequest { since_ms: Some(45_000), ..first };
        assert_eq!(resume(&since, &mut seen, 77_000).since_ms, Some(45_000));
    }
}
