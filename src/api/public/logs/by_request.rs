//! `logs --request`: the lines that contain a request's id in all apps that the caller may view, with their tracebacks.

use super::redact::Redactor;
use super::request::created_ms;
use super::search::{self, Plan};
use super::traceback;
use crate::public::scope::Scope;
use crate::stream::Reply;
use crate::{Api, Fault, auth};
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use nodectl_logs::{NANOS_PER_MS, Pattern, Query, Tail, TailScope};
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1::{self, FoundLogLine};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Within a client's 30 seconds.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(20);
const CONCURRENT_APPS: usize = 8;
/// A shorter text would match by chance.
const ID_BYTES: std::ops::RangeInclusive<usize> = 4..=512;
/// Of each app.
const MATCHES_MAX: usize = 1000;
/// A traceback is written within this time of its first line, and within this many lines of it.
const CONTEXT_MS: u64 = 1000;
const CONTEXT_LINES: usize = 2000;
/// Keeps the reply below the size of a message.
const REPLY_BYTES_MAX: usize = 3 << 20;

/// The search in one app.
struct Search<'a> {
    api: &'a Api,
    state: &'a ClusterState,
    app: &'a AppKey,
    request: &'a v1::FindRequestLogsRequest,
    deadline: Instant,
    missing: Vec<v1::MissingLogs>,
}

impl Api {
    pub(super) async fn find_request_logs(
        &self,
        request: v1::FindRequestLogsRequest,
    ) -> Result<v1::SearchLogsReply, Fault> {
        let scope = Scope::of(&request.tenant)?;
        let state = self.view_of_here().await?.state;
        let apps: Vec<&AppKey> = match request.app.as_str() {
            "" => state.apps.keys().filter(|key| auth::sees_app(key)).collect(),
            name => vec![&scope.app(&state, name)?.key],
        };
        if !ID_BYTES.contains(&request.id.len()) || request.id.contains(char::is_control) {
            return Err(Fault::Invalid(
                "a request's id has 4 to 512 characters: take it from X-Request-Id or `nodectl logs --access`".into(),
            ));
        }

        let deadline = Instant::now() + SEARCH_TIME_MAX;
        let mut total = v1::SearchLogsReply::default();
        for apps in apps.chunks(CONCURRENT_APPS) {
            let mut searches = Vec::new();
            for app in apps {
                let search = Search {
                    api: self,
                    state: &state,
                    app,
                    request: &request,
                    deadline,
                    missing: Vec::new(),
                };
                searches.push(Box::pin(search.run(scope.name(app))));
            }
            for (app, found) in apps.iter().zip(join_all(searches).await) {
                let found = found.unwrap_or_else(|error| {
                    let reason = format!("could not search {}: {error}", scope.name(app));
                    let missing = vec![v1::MissingLogs { reason, ..Default::default() }];
                    v1::SearchLogsReply { lines: Vec::new(), missing }
                });
                total.lines.extend(found.lines);
                for missing in found.missing {
                    if !total.missing.contains(&missing) {
                        total.missing.push(missing);
                    }
                }
            }
        }

        total.lines.sort_by_key(|line| line.at_unix_nanos);
        let mut bytes = 0;
        let excess = total.lines.iter().position(|line| {
            bytes += prost::Message::encoded_len(line);
            bytes > REPLY_BYTES_MAX
        });
        if let Some(count) = excess {
            total.lines.truncate(count);
            total.missing.push(too_many());
        }
        Ok(total)
    }
}

impl Search<'_> {
    /// `name` is that of the app for the caller.
    async fn run(mut self, name: String) -> Result<v1::SearchLogsReply, Fault> {
        let mut lines = self.requests().await?;
        let matches = self.matches().await?;

        let mut seen = BTreeSet::new();
        for found in &matches {
            if seen.contains(&identity(found)) {
                continue;
            }
            let record = self.record_of(found).await?;
            let new: Vec<_> = record.into_iter().filter(|line| !seen.contains(&identity(line))).collect();
            seen.extend(new.iter().map(identity));
            // One time for all, so that the lines of other instances do not come between them.
            let at_unix_nanos = new.first().map_or(0, |line| line.at_unix_nanos);
            lines.extend(new.into_iter().map(|line| FoundLogLine { at_unix_nanos, partial: false, ..line }));
        }

        for line in &mut lines {
            line.target = format!("{name}/{}", line.target.rsplit('/').next().unwrap_or_default());
        }
        Ok(v1::SearchLogsReply { lines, missing: self.missing })
    }

    /// The entries of the access log.
    async fn requests(&mut self) -> Result<Vec<FoundLogLine>, Fault> {
        let v1::FindRequestLogsRequest { id, since_ms, until_ms, .. } = self.request.clone();
        let request = v1::RequestHistoryRequest {
            tenant: self.app.tenant.to_string(),
            target: self.app.app.to_string(),
            since_ms,
            until_ms,
            ..Default::default()
        };
        let reading = Box::pin(self.api.read_requests(request, &id));
        let Ok(replies) = timeout_at(self.deadline, reading).await else {
            self.missing.push(out_of_time());
            return Ok(Vec::new());
        };
        let replies = replies?.map(|reply| {
            let mut reply = reply?;
            reply.lines.retain(|line| contains(line, &id));
            // Every busy app has periods in which only a sample was stored.
            reply.missing.retain(|missing| missing.until_ms.is_none());
            Ok::<_, Fault>(reply)
        });
        self.collect(Box::pin(replies), MATCHES_MAX).await
    }

    async fn matches(&mut self) -> Result<Vec<FoundLogLine>, Fault> {
        let v1::FindRequestLogsRequest { id, since_ms, until_ms, .. } = self.request.clone();
        let query = Query {
            since_nanos: since_ms.unwrap_or(0).saturating_mul(NANOS_PER_MS),
            until_nanos: until_ms.map(|ms| ms.saturating_add(1).saturating_mul(NANOS_PER_MS) - 1),
            pattern: Pattern { text: id, ignores_case: false, is_fixed: true },
            ..Query::default()
        };
        let matches = self.search(query, None, MATCHES_MAX).await?;
        self.missing.extend((matches.len() == MATCHES_MAX).then(too_many));
        Ok(matches)
    }

    /// The line with its traceback.
    async fn record_of(&mut self, found: &FoundLogLine) -> Result<Vec<FoundLogLine>, Fault> {
        let at_nanos = found.at_unix_nanos;
        let own = Query { instance: Some(found.instance), ..Query::default() };
        let before = Query {
            since_nanos: at_nanos.saturating_sub(CONTEXT_MS * NANOS_PER_MS),
            until_nanos: Some(at_nanos.saturating_sub(1)),
            tail: Some(Tail { lines: CONTEXT_LINES as u32, scope: TailScope::All }),
            ..own.clone()
        };
        let after =
            Query { since_nanos: at_nanos, until_nanos: Some(at_nanos + CONTEXT_MS * NANOS_PER_MS), ..own };

        let mut context = self.search(before, Some(found.node.clone()), CONTEXT_LINES).await?;
        context.extend(self.search(after, Some(found.node.clone()), CONTEXT_LINES).await?);
        Ok(record_in(&context, found))
    }

    async fn search(
        &mut self,
        query: Query,
        node: Option<String>,
        lines_max: usize,
    ) -> Result<Vec<FoundLogLine>, Fault> {
        let query = Query { app: self.app.dotted(), created_ms: created_ms(self.state, self.app), ..query };
        let matcher = query.pattern.compile().map_err(crate::peer::logs::to_fault)?;
        let app = self.app.clone();
        let plan = Plan {
            app,
            query,
            node,
            follows: false,
            reads_only_copies: false,
            unknown_target: None,
            expired: None,
        };

        let mut replies: Reply<v1::SearchLogsReply> =
            self.api.until_stopped(search::start(self.api.clone(), plan));
        if let Some(redactor) = Redactor::for_viewer(self.api, self.app) {
            replies = redactor.hide_in_search(replies, matcher);
        }
        let replies =
            replies.map(|reply| reply.map_err(|status| Fault::Unavailable(status.message().to_owned())));
        self.collect(replies, lines_max).await
    }

    async fn collect(
        &mut self,
        mut replies: impl Stream<Item = Result<v1::SearchLogsReply, Fault>> + Unpin,
        lines_max: usize,
    ) -> Result<Vec<FoundLogLine>, Fault> {
        let mut lines = Vec::new();
        while lines.len() < lines_max {
            let Ok(reply) = timeout_at(self.deadline, replies.next()).await else {
                self.missing.push(out_of_time());
                break;
            };
            let Some(reply) = reply.transpose()? else { break };
            lines.extend(reply.lines);
            self.missing.extend(reply.missing);
        }
        lines.truncate(lines_max);
        Ok(lines)
    }
}

/// The record of `found` among the lines of its instance. A traceback may follow at once on the other stream.
fn record_in(context: &[FoundLogLine], found: &FoundLogLine) -> Vec<FoundLogLine> {
    let record_around = |line: &FoundLogLine| {
        let stream: Vec<&FoundLogLine> = context.iter().filter(|other| other.stream == line.stream).collect();
        let index = stream.iter().position(|other| identity(other) == identity(line))?;
        let texts: Vec<_> = stream.iter().map(|other| String::from_utf8_lossy(&other.line)).collect();
        let texts: Vec<&str> = texts.iter().map(|text| &**text).collect();
        let extent = traceback::record_around(&texts, index);
        Some(stream[extent].iter().map(|line| (*line).clone()).collect::<Vec<_>>())
    };
    let mut record = record_around(found).unwrap_or_else(|| vec![found.clone()]);

    let next = context.iter().skip_while(|line| identity(line) != identity(found)).nth(1);
    let header = next.filter(|next| {
        next.stream != found.stream && traceback::is_header(&String::from_utf8_lossy(&next.line))
    });
    record.extend(header.and_then(record_around).into_iter().flatten());
    record
}

fn identity(line: &FoundLogLine) -> (u64, u32, u64, bytes::Bytes) {
    (line.instance, line.stream, line.at_unix_nanos, line.line.clone())
}

fn contains(line: &FoundLogLine, id: &str) -> bool {
    String::from_utf8_lossy(&line.line).contains(id)
}

fn out_of_time() -> v1::MissingLogs {
    v1::MissingLogs { reason: "time ran out; name an app, or add --since".into(), ..Default::default() }
}

fn too_many() -> v1::MissingLogs {
    v1::MissingLogs {
        reason: "too many contain this id; add --since or --until".into(),
        ..Default::default()
    }
}
