//! The part of a running instance's output that has left its shim's files and is only in the archive.

use super::now_ms;
use nodectl_api::{HostError, LogItem, LogLine, LogQuery};
use nodectl_logs::{Archive, NANOS_PER_MS, Query, Search, TAIL_LINES_MAX, Tail, TailScope};
use nodectl_model::project::Assignment;
use std::sync::Arc;
use tokio::sync::mpsc;

/// An instance's creation is in cluster time, and its lines are in this node's.
const CLOCK_SKEW_MS: u64 = 60_000;

pub(crate) struct EarlierLines {
    pub archive: Arc<Archive>,
    pub assignment: Assignment,
}

impl EarlierLines {
    /// Sends the lines before `first`, which is the oldest of `kept` lines that the files hold. If the archive
    /// cannot be read, those are still worth showing, so that is no error.
    pub async fn send(
        self,
        wanted: &LogQuery,
        first: &LogLine,
        kept: usize,
        sender: &mpsc::Sender<Result<LogItem, HostError>>,
    ) {
        let missing =
            wanted.tail.map(|tail| tail.saturating_sub(kept as u64).min(TAIL_LINES_MAX as u64) as u32);
        if missing == Some(0) {
            return;
        }

        let (archive, Assignment { instance, release, .. }) = (self.archive, self.assignment);
        let created_nanos = instance.created_at.unix_ms.saturating_sub(CLOCK_SKEW_MS) * NANOS_PER_MS;
        let query = Query {
            app: instance.app.dotted(),
            instance: Some(instance.id.0),
            sidecar: Some(wanted.sidecar.clone().unwrap_or_default()),
            created_ms: release.created_at.unix_ms,
            since_nanos: wanted.since_unix_nanos.unwrap_or(0).max(created_nanos),
            until_nanos: Some(first.at_unix_nanos.saturating_sub(1)),
            tail: missing.map(|lines| Tail { lines, scope: TailScope::All }),
            ..Query::default()
        };
        let started = tokio::task::spawn_blocking(move || archive.search(query, now_ms()));
        let Ok(Ok(mut search)) = started.await else { return };

        while let Some((rest, lines)) = step(search).await {
            search = rest;
            for line in lines {
                let is_wanted =
                    wanted.earlier_attempts || wanted.sidecar.is_some() || line.attempt == first.attempt;
                if is_wanted && sender.send(Ok(LogItem::Line(line))).await.is_err() {
                    return;
                }
            }
        }
    }
}

async fn step(mut search: Search) -> Option<(Search, Vec<LogLine>)> {
    let work = tokio::task::spawn_blocking(move || {
        let lines = search.step().ok()??.lines.into_iter().map(|line| LogLine {
            at_unix_nanos: line.at_nanos,
            stream: line.channel as u32,
            is_partial: line.is_partial,
            attempt: line.source.attempt,
            line: line.text.into(),
        });
        let lines: Vec<LogLine> = lines.collect();
        Some((search, lines))
    });
    work.await.ok().flatten()
}
