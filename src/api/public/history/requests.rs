//! The read path of past requests: merges the archives with the proxies' memory, filters, and hides query values.
//!
//! The archives have only a sample of a busy app's requests, and lack the last second. Memory has all of the latest.

use super::paths::{Request, SLOW_MS};
use crate::public::scope::Scope;
use crate::public::workloads::target;
use crate::{Api, Fault};
use futures_util::{Stream, StreamExt, stream};
use nodectl_base::query_values;
use nodectl_logs::NANOS_PER_MS;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// Bounds the memory for a `tail`.
const TAIL_MAX: u32 = 100_000;
/// Keeps a reply below the size of a message.
const REPLY_LINES_MAX: usize = 500;

struct Filter {
    request: v1::RequestHistoryRequest,
    statuses: RangeInclusive<u16>,
    instance: Option<u64>,
    client: Option<IpAddr>,
}

struct Merge {
    filter: Filter,
    /// From the proxies, oldest first.
    latest: VecDeque<v1::FoundLogLine>,
    /// The errors of the nodes whose proxies did not answer.
    unavailable: BTreeMap<String, String>,
    /// Not sent yet.
    selected: VecDeque<v1::FoundLogLine>,
}

impl Api {
    /// Of the archived requests, it reads only those that contain `text`.
    pub(crate) async fn read_requests(
        &self,
        request: v1::RequestHistoryRequest,
        text: &str,
    ) -> Result<impl Stream<Item = Result<v1::SearchLogsReply, Fault>> + Send + use<>, Fault> {
        let filter = Filter::new(request.clone())?;
        let tail = request.tail.filter(|_| filter.is_known_to_archives());
        let archived = self.search_requests(v1::RequestHistoryRequest { tail, ..request.clone() }, text)?;

        let state = self.store.view().state;
        let scope = Scope::of(&request.tenant)?;
        let target = target::parse(&request.target)?;
        let app = scope.routed(&state, target.app.as_str())?;
        let shows_values = request.with_query_values && scope.allows(&app.key, Role::Deployer);
        let since = v1::AccessLogRequest { since_ms: request.since_ms.unwrap_or(0), ..Default::default() };
        let mut memory = self.read_proxies(&state, &app, target.process.as_ref(), since).await;
        memory.unavailable.retain(|node, _| request.node.is_empty() || *node == request.node);

        let latest = memory.entries.into_iter().map(|entry| to_line(entry, shows_values));
        let latest = latest
            .collect::<Result<VecDeque<_>, _>>()
            .map_err(|error| Fault::Internal(format!("a proxy sent an invalid access log: {error}")))?;
        let mut merge = Merge { filter, latest, unavailable: memory.unavailable, selected: VecDeque::new() };

        Ok(archived.map(Some).chain(stream::iter([None])).flat_map(move |reply| {
            stream::iter(match reply.transpose() {
                Ok(reply) => merge.advance(reply).into_iter().map(Ok).collect(),
                Err(fault) => vec![Err(fault)],
            })
        }))
    }
}

impl Merge {
    /// Takes the next reply of the archives, or `None` at their end.
    fn advance(&mut self, archived: Option<v1::SearchLogsReply>) -> Vec<v1::SearchLogsReply> {
        let is_last = archived.is_none();
        let v1::SearchLogsReply { lines, mut missing } = archived.unwrap_or_default();
        self.unavailable
            .retain(|node, _| !missing.iter().any(|it| it.node == *node && it.until_ms.is_none()));

        for line in lines {
            self.select_latest_before(line.at_unix_nanos);
            let mut simultaneous = self.latest.iter().take_while(|it| it.at_unix_nanos == line.at_unix_nanos);
            if !simultaneous.any(|it| it.node == line.node) {
                self.select(line);
            }
        }
        if is_last {
            self.select_latest_before(u64::MAX);
            for (node, reason) in std::mem::take(&mut self.unavailable) {
                missing.push(v1::MissingLogs { node, reason, ..Default::default() });
            }
        }

        let mut replies = vec![v1::SearchLogsReply { lines: Vec::new(), missing }];
        while !self.selected.is_empty() && (is_last || self.filter.request.tail.is_none()) {
            let count = self.selected.len().min(REPLY_LINES_MAX);
            replies.push(v1::SearchLogsReply {
                lines: self.selected.drain(..count).collect(),
                missing: Vec::new(),
            });
        }
        replies.retain(|reply| !reply.lines.is_empty() || !reply.missing.is_empty());
        replies
    }

    fn select_latest_before(&mut self, unix_nanos: u64) {
        while let Some(line) = self.latest.pop_front_if(|line| line.at_unix_nanos < unix_nanos) {
            self.select(line);
        }
    }

    fn select(&mut self, line: v1::FoundLogLine) {
        if self.filter.selects(&line) {
            self.selected.push_back(line);
        }
        if self.filter.request.tail.is_some_and(|tail| self.selected.len() > tail as usize) {
            self.selected.pop_front();
        }
    }
}

impl Filter {
    fn new(request: v1::RequestHistoryRequest) -> Result<Self, Fault> {
        let v1::RequestHistoryRequest { status, instance, client, .. } = &request;
        let statuses = statuses(status).ok_or_else(|| {
            Fault::Invalid(format!(
                "invalid status {status:?}: use a status such as 404, or a class such as 5xx"
            ))
        })?;
        let instance = (!instance.is_empty()).then(|| instance.parse::<u64>()).transpose().map_err(|_| {
            Fault::Invalid(format!(
                "invalid instance {instance:?}: use the number in a request's `instance` field"
            ))
        })?;
        let client = (!client.is_empty())
            .then(|| client.parse::<IpAddr>().map(|address| address.to_canonical()))
            .transpose()
            .map_err(|_| Fault::Invalid(format!("invalid client {client:?}: use an IP address")))?;

        let mut filter = Self { request, statuses, instance, client };
        if filter.request.tail > Some(TAIL_MAX) {
            if !filter.is_known_to_archives() {
                return Err(Fault::Invalid(format!(
                    "with these filters, the tail is at most {TAIL_MAX} requests"
                )));
            }
            // The archives apply it, and the few requests from memory come on top.
            filter.request.tail = None;
        }
        Ok(filter)
    }

    /// Whether the nodes can apply the whole filter, and so the `tail` too.
    fn is_known_to_archives(&self) -> bool {
        let v1::RequestHistoryRequest { status, path, instance, client, min_duration_ms, .. } = &self.request;
        status.is_empty()
            && path.is_empty()
            && instance.is_empty()
            && client.is_empty()
            && *min_duration_ms == 0
    }

    fn selects(&self, line: &v1::FoundLogLine) -> bool {
        let wanted = &self.request;
        let Some(request) = Request::parse(&line.line) else { return self.is_known_to_archives() };
        let is_slow =
            request.duration_ms > SLOW_MS && (request.status != 101 || request.waited_ms() > SLOW_MS);

        wanted.until_ms.is_none_or(|until_ms| line.at_unix_nanos / NANOS_PER_MS <= until_ms)
            && (wanted.node.is_empty() || wanted.node == line.node)
            && wanted.release.is_none_or(|release| release == line.release)
            && (!wanted.only_problems || request.cause.is_some() || request.status >= 500 || is_slow)
            && self.statuses.contains(&request.status)
            && self.instance.is_none_or(|instance| request.instance == Some(instance))
            && self.client.is_none_or(|client| request.client == Some(client))
            && request.duration_ms >= wanted.min_duration_ms as f64
            && request.path_without_query().contains(&wanted.path)
    }
}

/// `None` if the text is neither empty, a status nor a class.
fn statuses(text: &str) -> Option<RangeInclusive<u16>> {
    match text.as_bytes() {
        [] => Some(0..=u16::MAX),
        [class @ b'1'..=b'5', b'x' | b'X', b'x' | b'X'] => {
            let first = u16::from(class - b'0') * 100;
            Some(first..=first + 99)
        }
        _ => text
            .parse::<u16>()
            .ok()
            .filter(|status| (100..1000).contains(status))
            .map(|status| status..=status),
    }
}

fn to_line(entry: v1::AccessLogEntry, shows_values: bool) -> serde_json::Result<v1::FoundLogLine> {
    let mut fields = Value::Object(serde_json::from_str::<Map<String, Value>>(&entry.json)?);
    if !shows_values {
        for name in ["path", "referer"] {
            fields[name] = fields[name].as_str().map(query_values::hide).into();
        }
    }

    Ok(v1::FoundLogLine {
        target: ["app", "process"].map(|name| fields[name].as_str().unwrap_or_default()).join("/"),
        at_unix_nanos: entry.at_unix_nanos,
        line: fields.to_string().into(),
        instance: fields["instance"].as_u64().unwrap_or(0),
        release: fields["release"].as_u64().unwrap_or(0),
        node: entry.node,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use v1::RequestHistoryRequest as Wanted;

    /// Request N ends at N ns, takes N ms on instance N, and fails if N is odd.
    fn line(number: u64) -> v1::FoundLogLine {
        let json = serde_json::json!({
            "path": format!("/page{number}?token=hush"),
            "status": 200 + number % 2 * 303,
            "instance": number,
            "client": format!("192.0.2.{}", number % 3),
            "duration_ms": number,
        });
        let entry = v1::AccessLogEntry { at_unix_nanos: number, node: "a".into(), json: json.to_string() };
        to_line(entry, false).unwrap()
    }

    #[test]
    fn archive_and_memory_are_merged_once_and_filtered_before_the_tail() {
        for (wanted, expected) in [
            (Wanted::default(), vec![1, 2, 3, 4, 5, 6]),
            (Wanted { status: "5xx".into(), tail: Some(2), ..Wanted::default() }, vec![3, 5]),
            (Wanted { status: "200".into(), min_duration_ms: 4, ..Wanted::default() }, vec![4, 6]),
            (Wanted { instance: "2".into(), ..Wanted::default() }, vec![2]),
            (Wanted { client: "192.0.2.1".into(), ..Wanted::default() }, vec![1, 4]),
            (Wanted { path: "page6".into(), ..Wanted::default() }, vec![6]),
            (Wanted { path: "token".into(), ..Wanted::default() }, vec![]),
        ] {
            let filter = Filter::new(wanted).unwrap();
            let latest = (3..=6).map(line).collect();
            let mut merge = Merge { filter, latest, unavailable: BTreeMap::new(), selected: VecDeque::new() };
            let archived = v1::SearchLogsReply { lines: [1, 2, 4].map(line).into(), missing: Vec::new() };

            let replies = [Some(archived), None].into_iter().flat_map(|reply| merge.advance(reply));
            let found: Vec<u64> = replies.flat_map(|reply| reply.lines).map(|line| line.instance).collect();
            assert_eq!(found, expected);
        }
        assert!(String::from_utf8_lossy(&line(1).line).contains("/page1?token=*"));
        assert_eq!(["6xx", "50", "bad"].map(statuses), [None, None, None]);
    }
}
