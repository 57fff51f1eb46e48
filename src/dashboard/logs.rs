//! Streams the log of an app or a task to its tab. Lines travel as JSON strings, never as HTML.

use super::live::Events;
use super::log_search;
use super::pages::Context;
use futures_util::StreamExt;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, task_event::Event};
use serde_json::{Value, json};
use std::time::Duration;
use tonic::Status;

const BATCH_LINES_MAX: usize = 500;
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const LINE_BYTES_MAX: usize = 4096;
/// The number of lines to start with, over all instances.
const TAIL_LINES: usize = 1000;
/// Allows for the clocks of different nodes. The tab drops the lines that it already has.
const OVERLAP_MS: u64 = 2000;

/// Sends the page's log, if it has one. With `follows`, it never returns.
pub(super) async fn send(context: &Context, events: &Events, follows: bool) {
    // For an app, the time of the last line in nanoseconds; for a task, the number of lines.
    let mut position: u64 = context.field("since").parse().unwrap_or(0);
    loop {
        let result = match context.path.split_once('/') {
            Some(("apps", target)) if context.field("tab") == "logs" && log_search::is_search(context) => {
                // A tab that has the result sends a position.
                if position == 0 {
                    log_search::send(context, target, events).await;
                }
                Ok(())
            }
            Some(("apps", target)) if context.field("tab") == "logs" => {
                send_app(context, target, &mut position, events, follows).await
            }
            Some(("tasks", id)) => send_task(context, id, &mut position, events, follows).await,
            _ => Ok(()),
        };
        if let Err(error) = &result {
            events.send("log-notice", json!(format!("The log is unavailable: {}", error.message()))).await;
        }
        if !follows {
            return;
        }
        if result.is_ok() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn send_app(
    context: &Context,
    target: &str,
    position: &mut u64,
    events: &Events,
    follow: bool,
) -> Result<(), Status> {
    let app = context.app(target.split('/').next().unwrap_or_default());
    let instances = app.filter(|_| !target.contains('.')).map_or(1, |app| app.instances.len().max(1));
    let request = v1::LogsRequest {
        target: target.to_owned(),
        tail: Some((TAIL_LINES / instances).max(1) as u32),
        follow,
        since_ms: (*position > 0).then(|| (*position / 1_000_000).saturating_sub(OVERLAP_MS)),
        previous: !context.field("previous").is_empty(),
        ..Default::default()
    };
    let mut batches =
        context.client.stream(rpc::instances::LOGS, request).await?.ready_chunks(BATCH_LINES_MAX);
    events.send("log-start", Value::Null).await;

    while let Some(batch) = batches.next().await {
        let (mut lines, mut result) = (Vec::new(), Ok(()));
        for entry in batch {
            match entry {
                Ok(entry) if entry.missing.is_empty() => {
                    *position = entry.at_unix_nanos.max(*position);
                    let source = entry.target.split_once('/').map_or("", |(_, instance)| instance);
                    lines.push(json!([entry.at_unix_nanos.to_string(), source, text(&entry.line)]));
                }
                Ok(entry) => {
                    events.send("log-notice", json!(format!("{}: {}", entry.target, entry.missing))).await
                }
                Err(error) => result = Err(error),
            }
        }

        events.send("log", Value::Array(lines)).await;
        result?;
        tokio::time::sleep(BATCH_INTERVAL).await;
    }

    Ok(())
}

async fn send_task(
    context: &Context,
    id: &str,
    position: &mut u64,
    events: &Events,
    follow: bool,
) -> Result<(), Status> {
    let request = v1::TaskRequest { id: id.to_owned(), follow, ..Default::default() };
    let mut chunks = context.client.stream(rpc::tasks::LOGS, request).await?;
    events.send("log-start", Value::Null).await;

    let (mut pending, mut number) = (Vec::new(), 0);
    loop {
        let chunk = chunks.next().await.transpose()?;
        let is_over = chunk.is_none();
        if let Some(Event::Stdout(bytes) | Event::Stderr(bytes)) = chunk.and_then(|it| it.event) {
            pending.extend_from_slice(&bytes);
        }

        let complete = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let end = if is_over || pending.len() - complete > LINE_BYTES_MAX { pending.len() } else { complete };
        let mut lines = Vec::new();
        for line in pending[..end].split_inclusive(|byte| *byte == b'\n') {
            number += 1;
            if number > *position {
                *position = number;
                lines.push(json!([number.to_string(), "", text(line)]));
            }
        }

        pending.drain(..end);
        if !lines.is_empty() {
            events.send("log", Value::Array(lines)).await;
        }
        if is_over {
            return Ok(());
        }
    }
}

pub(super) fn text(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
    format!("{}{}", text.trim_end(), if line.len() > LINE_BYTES_MAX { " …" } else { "" })
}
