//! `nodectl events`: lists events, oldest first; `-f` follows them across node restarts.

use crate::client::Client;
use crate::client::follow::{Backoff, in_words};
use crate::output::{Out, OutputArguments, Tone, plain, say, units};
use crate::target::TargetArguments;
use crate::time::{self, At};
use crate::{target, views};
use clap::Args;
use nodectl_proto::v1::{Event, EventBatch, WatchEventsRequest};

#[derive(Args, Debug)]
pub struct EventsArguments {
    #[command(flatten)]
    pub target: TargetArguments,
    /// Show all events, ignoring ./nodectl.toml
    #[arg(short = 'A', long, conflicts_with_all = ["target", "app"])]
    pub all: bool,
    /// Stream new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show only events after this position (N or N.SUB)
    #[arg(long, value_name = "N", value_parser = parse_position)]
    pub after: Option<Position>,
    /// Show events from this time on, up to 30 days back: 12h, yesterday, 2026-11-21T13:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time::parse_since, allow_hyphen_values = true)]
    pub since: Option<At>,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// A position in the event stream; the events after it are requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Position {
    index: u64,
    sub: u32,
}

/// Reads `N` (after everything of index N) or `N.SUB` (after that one event).
///
/// # Errors
/// The text has neither form.
pub fn parse_position(text: &str) -> Result<Position, String> {
    let (index, sub) = match text.split_once('.') {
        None => (text.parse().ok(), Some(u32::MAX)),
        Some((index, sub)) => (index.parse().ok(), sub.parse().ok()),
    };
    match (index, sub) {
        (Some(index), Some(sub)) => Ok(Position { index, sub }),
        _ => Err("expected an event position such as 1200 or 1200.1".to_owned()),
    }
}

pub async fn run(args: EventsArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let chosen = if args.all { None } else { target::choose_optional(&args.target)? };
    if let Some(note) = chosen.as_ref().and_then(|chosen| chosen.note.as_ref()) {
        out.note(format!("{note}; for all events: nodectl events -A"));
    }
    let target = chosen.map(|chosen| chosen.target.to_string()).unwrap_or_default();
    out.note_age(args.stale);
    At::explain(args.since, "--since", &out);

    let mut position = args.after.unwrap_or_default();
    let mut backoff = Backoff::default();
    loop {
        let request = WatchEventsRequest {
            tenant: String::new(),
            after_index: position.index,
            after_sub: position.sub,
            follow: args.follow,
            target: target.clone(),
            stale: args.stale,
            since_ms: args.since.map(At::ms),
        };
        match stream(&out, &client, request, &mut position, &mut backoff).await {
            Ok(()) => return Ok(()),
            Err(error) if !args.follow => return Err(in_words(error)),
            Err(error) => backoff.wait(error).await?,
        }
    }
}

async fn stream(
    out: &Out,
    client: &Client,
    request: WatchEventsRequest,
    position: &mut Position,
    backoff: &mut Backoff,
) -> anyhow::Result<()> {
    let mut stream = client.events().await?.watch(request).await?.into_inner();
    while let Some(batch) = stream.message().await? {
        backoff.succeeded();
        show(out, &batch)?;
        *position = Position { index: batch.index, sub: batch.sub };
    }
    Ok(())
}

fn show(out: &Out, batch: &EventBatch) -> anyhow::Result<()> {
    if batch.gap {
        say(Tone::Warn, "older events have expired: there is a gap before this one");
    }

    for event in &batch.events {
        if out.is_json() {
            out.json_line(&views::Event::new(event))?;
        } else {
            out.prose(line(out, event), 4)?;
        }
    }

    Ok(())
}

fn line(out: &Out, event: &Event) -> String {
    let instant = units::rfc3339(event.at_ms);
    // On a terminal, a short UTC timestamp is enough for recent events: `11-21 16:42:07`.
    let short = instant.get(5..19).map(|text| text.replace('T', " ")).filter(|_| out.is_terminal);
    let at = out.paint.paint(Tone::Dim, &short.unwrap_or(instant));
    // Padded to the longest kind, `instance-stopping`; most targets fit in 14 columns.
    let kind = format!("{:<17}", event.kind);
    let text = format!("{at}  {kind}  {:<14}  {}", plain(&event.target), plain(&event.message));
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_without_sub_index_skips_the_whole_index() {
        assert_eq!(parse_position("12"), Ok(Position { index: 12, sub: u32::MAX }));
        assert_eq!(parse_position("12.3"), Ok(Position { index: 12, sub: 3 }));
        for text in ["", "x", "1.", "-1", "1.2.3"] {
            assert!(parse_position(text).is_err(), "{text}");
        }
    }
}
