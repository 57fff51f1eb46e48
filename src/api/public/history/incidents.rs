//! `why --since`: gathers an app's metrics, events, requests and logs for the search for incidents.

use super::OUT_OF_TIME;
use super::evidence::{CONCURRENT_READS, Reader, may_audit};
use super::origin::{Origin, Places};
use super::paths::{Paths, Request, SLOW_MS};
use super::quotes::{Case, Logs, Source};
use crate::public::scope::Scope;
use crate::{Api, Fault};
use futures_util::StreamExt;
use futures_util::future::join_all;
use nodectl_controller::history::incidents::{
    BASELINE_MS, INCIDENTS_MAX, NOTICEABLE_MS, Timeline, keep_newest_and_worst, problems,
};
use nodectl_controller::history::{HOUR_MS, Query, RETENTION_MS, Resolution, Subject, reliance, shared};
use nodectl_logs::NANOS_PER_MS;
use nodectl_model::app::App;
use nodectl_proto::v1;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time for the requests of all incidents, and then for their logs. It outlasts the wait for a silent node, and
/// keeps the whole call within a client's 30 seconds.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(6);
/// Each search has its own connection to every node.
const CONCURRENT_SEARCHES: usize = 5;
const REQUESTS_READ_MAX: usize = 50_000;
/// A request reaches the metrics up to a report later than the log, and the clocks of nodes differ.
const SEARCH_MARGIN_MS: u64 = 3000;
/// The requests that show whether other instances did well in one part of an incident.
const PEER_REQUESTS: u32 = 500;
/// More apps are read at the coarse resolution, which has a twentieth of the points.
const FINE_APPS_MAX: usize = 50;
/// The kinds of events that explain an incident better than the load of a client does.
const OTHER_CAUSES: [&str; 5] = ["database", "dependency", "deploy", "node-lost", "setting"];

/// The incidents of an app, a node or another part of the cluster, before any search of requests.
struct Report {
    reply: v1::IncidentsReply,
    context: Arc<Context>,
}

/// The data for the searches of an app's requests and logs.
#[derive(Default)]
struct Context {
    places: Places,
    logs: Logs,
}

impl Api {
    pub(super) async fn find_incidents(
        &self,
        request: v1::IncidentsRequest,
    ) -> Result<v1::IncidentsReply, Fault> {
        let state = self.store.view().state;
        let scope = Scope::of(&request.tenant)?;
        let only = match request.app.as_str() {
            "" => None,
            name => Some(&**scope.app(&state, name)?),
        };
        let now_ms = self.store.now().unix_ms;
        let range = range_of(&request, only, now_ms)?;

        let mut apps: Vec<&App> = state.apps.values().map(|app| &**app).collect();
        apps.retain(|app| match only {
            Some(only) => app.key == only.key,
            None => {
                scope.shows(&app.key)
                    && (request.all_tenants || app.key.tenant == scope.tenant)
                    && app.created_at.unix_ms <= range.until_ms
            }
        });

        let from_ms = range.from_ms.saturating_sub(BASELINE_MS);
        let resolution = if apps.len() > FINE_APPS_MAX {
            Resolution::Coarse
        } else {
            Resolution::reaching(from_ms, now_ms)
        };
        let with_baseline = v1::TimePeriod { from_ms, ..range };
        let reader = Reader::open(self, &state, with_baseline, resolution, request.brief).await?;

        // The oldest app comes first, because its gaps stand for those of all.
        apps.sort_by_key(|app| app.created_at);
        let mut reports = Vec::new();
        for apps in apps.chunks(CONCURRENT_READS) {
            let mut reads = Vec::new();
            for app in apps {
                reads.push(report_app(&reader, app, range));
            }
            for report in join_all(reads).await {
                reports.push(report?);
            }
        }
        if only.is_none() && scope.is_cluster() {
            reports.extend(report_cluster(&reader, range));
        }

        let mut reply =
            v1::IncidentsReply { range: Some(range), step_ms: resolution.step_ms(), ..Default::default() };
        let mut incidents = combine(reports, &mut reply);
        if !request.brief {
            // The newest come first, in case time runs out.
            incidents.reverse();
            let deadline = Instant::now() + SEARCH_TIME_MAX;
            let mut bad_requests = Vec::new();
            for incidents in incidents.chunks_mut(CONCURRENT_SEARCHES) {
                let mut searches = Vec::new();
                for (incident, context) in incidents {
                    searches.push(self.add_requests(incident, &context.places, deadline));
                }
                for starts_ms in join_all(searches).await {
                    bad_requests.push(starts_ms?);
                }
            }

            let mut cases = Vec::new();
            for ((incident, context), bad_requests_ms) in incidents.iter_mut().zip(bad_requests) {
                cases.push(Case { incident, logs: &context.logs, bad_requests_ms });
            }
            Box::pin(self.add_quotes(&state, cases, Instant::now() + SEARCH_TIME_MAX)).await?;
            incidents.reverse();
        }
        if let Some(app) = only.filter(|_| !request.brief && request.until_ms.is_none()) {
            reply.maintenance = crate::public::controls::maintenance::describe(&state, app);
            let likeliest = incidents.last().and_then(|(incident, _)| incident.coincided.first());
            let has_other_cause = likeliest.is_some_and(|mark| OTHER_CAUSES.contains(&mark.kind.as_str()));
            reply.clients = Box::pin(self.explain_clients(&state, app, None, has_other_cause)).await;
        }
        reply.incidents = incidents.into_iter().map(|(incident, _)| incident).collect();
        Ok(reply)
    }

    /// The line of plain `why` about the last day. It reads 83 kB, which this server has written lately.
    pub(crate) fn explain_recent_problems(&self, app: &App) -> Option<String> {
        let until_ms = self.store.now().unix_ms;
        let from_ms = until_ms.saturating_sub(24 * HOUR_MS);
        let resolution = Some(Resolution::Coarse);
        let query = Query { subject: Subject::of(app), from_ms, until_ms, resolution, has_entries: false };

        let clauses = match self.host.usage().store()?.read(&query) {
            Ok(excerpt) => problems(&excerpt.total()),
            Err(error) => return Some(format!("could not read the history of {}: {error}", app.key)),
        };
        (!clauses.is_empty()).then(|| {
            format!("in the last 24 hours: {}; see `nodectl why {} --since 24h`", clauses.join("; "), app.key)
        })
    }

    /// Adds the worst paths and the origin. Returns the times at which the bad requests began.
    async fn add_requests(
        &self,
        incident: &mut v1::Incident,
        places: &Places,
        deadline: Instant,
    ) -> Result<Vec<u64>, Fault> {
        let Some(period) = incident.period.filter(|_| incident.requests > 0) else { return Ok(Vec::new()) };
        // Requests that were rejected, or only slower than usual, are among the samples.
        let has_symptom = |symptom: &str| incident.symptoms.iter().any(|name| name == symptom);
        let is_only_slower = incident.slow_requests == 0 && has_symptom("slow");
        let is_rejecting = has_symptom("rejecting");
        if !["down", "failing", "rejecting", "slow", "crashed"].into_iter().any(has_symptom) {
            return Ok(Vec::new());
        }
        if Instant::now() >= deadline {
            incident.warnings.push(format!("the requests were not read: {OUT_OF_TIME}"));
            return Ok(Vec::new());
        }

        let search = v1::RequestHistoryRequest {
            tenant: incident.tenant.clone(),
            target: incident.app.clone(),
            since_ms: Some(period.from_ms.saturating_sub(SEARCH_MARGIN_MS)),
            until_ms: Some(period.until_ms + SEARCH_MARGIN_MS),
            only_problems: !is_only_slower && !is_rejecting,
            ..Default::default()
        };
        let mut replies = self.search_requests(search.clone(), "")?;

        let mut paths = Paths::new(if is_only_slower { NOTICEABLE_MS } else { SLOW_MS }, is_rejecting);
        let mut origin = Origin::default();
        let mut starts_ms = Vec::new();
        let mut read = 0;
        loop {
            let Ok(reply) = timeout_at(deadline, replies.next()).await else {
                incident.warnings.push(format!("only {read} archived requests were read: {OUT_OF_TIME}"));
                break;
            };
            let Some(reply) = reply.transpose()? else { break };
            for missing in reply.missing {
                let node = if missing.node.is_empty() { "every node" } else { &missing.node };
                incident.warnings.push(format!("the paths may lack requests of {node}: {}", missing.reason));
            }
            for line in &reply.lines {
                let Some(request) = Request::parse(&line.line).filter(|it| paths.is_bad(it)) else {
                    continue;
                };
                paths.add(&request);
                let at_ms = line.at_unix_nanos / NANOS_PER_MS;
                origin.add_bad(at_ms, &request);
                starts_ms.push(at_ms.saturating_sub(request.duration_ms as u64));
            }

            read += reply.lines.len();
            if read >= REQUESTS_READ_MAX {
                incident
                    .warnings
                    .push(format!("the paths are counted from the first {read} archived requests"));
                break;
            }
        }

        for part in origin.parts(places) {
            let meanwhile = v1::RequestHistoryRequest {
                since_ms: Some(*part.start()),
                until_ms: Some(*part.end()),
                tail: Some(PEER_REQUESTS),
                only_problems: false,
                ..search.clone()
            };
            let mut replies = self.search_requests(meanwhile, "")?;
            let mut instances = Vec::new();
            // Without these requests, no instance is named.
            while let Ok(Some(reply)) = timeout_at(deadline, replies.next()).await {
                let reply = reply?;
                let requests = reply.lines.iter().filter_map(|line| Request::parse(&line.line));
                instances.extend(
                    requests.filter(|it| it.status < 400 && !paths.is_bad(it)).filter_map(|it| it.instance),
                );
            }
            origin.add_good(instances);
        }

        incident.warnings.dedup();
        incident.origin = origin.describe(places);
        incident.paths = paths.worst();
        Ok(starts_ms)
    }
}

async fn report_app(reader: &Reader<'_>, app: &App, range: v1::TimePeriod) -> Result<Report, Fault> {
    let range =
        v1::TimePeriod { from_ms: app.created_at.unix_ms.clamp(range.from_ms, range.until_ms), ..range };
    let mut evidence = reader.evidence(app).await?;
    let mut logs = Logs { from_ms: range.from_ms, ..Logs::default() };
    // A lock in a database is an incident of its clients too. The other servers are asked before the logs take time.
    let is_suspect = !evidence.timeline(range).report().incidents.is_empty()
        || (evidence.reliance.has_database() && !reader.is_brief);
    if is_suspect {
        logs.sources = reader.add_surroundings(app, &evidence.reliance, &mut evidence.marks).await?;
    }

    let known_marks = evidence.marks.len();
    let has_read_logs = Box::pin(reader.add_log_errors(app, range, &mut evidence)).await?;
    if !is_suspect && evidence.marks.len() > known_marks {
        logs.sources = reader.add_surroundings(app, &evidence.reliance, &mut evidence.marks).await?;
    }

    let mut reply = evidence.timeline(range).report();
    if !reply.incidents.is_empty() {
        logs.bad_periods = evidence.timeline(reader.range).measured_periods();
    }
    if !has_read_logs {
        let warning = format!(
            "a part of the log of {} was not searched for errors: it is large, or a node is down",
            app.key
        );
        reply.warnings.push(warning);
    }

    for incident in &mut reply.incidents {
        incident.tenant = app.key.tenant.to_string();
        incident.app = app.key.app.to_string();
        if evidence.excerpt.truncated_ms >= incident.period.map(|period| period.from_ms) {
            incident.warnings.push("events may be missing: the app's journal reached its size limit".into());
        }
        if reader.has_skipped_servers() {
            incident.warnings.push(format!("the other servers' history was not read: {OUT_OF_TIME}"));
        }
        if incident.errors > 0 {
            for callee in reliance::denied_callees(reader.state, app) {
                let name = format!("{}/{}", callee.tenant, callee.app);
                let advice = format!("see `nodectl why {} --to {name}`", app.key);
                incident.warnings.push(format!("connections to {name} are denied at present; {advice}"));
            }
        }
        if incident.coincided.is_empty() && !may_audit(Some(&app.key.tenant)) {
            incident.warnings.push("only the tenant's owners see the changes in the audit log".into());
        }
    }

    let places = evidence.reliance.placements.iter().map(|(id, placement)| {
        let node = reader.state.nodes.get(&placement.node);
        let node =
            node.map_or_else(|| format!("the removed node {}", placement.node), |node| node.name.to_string());
        (*id, (placement.name.clone(), node))
    });
    let places = places.collect();

    let own = Source { key: app.key.clone(), name: app.key.to_string(), reliance: evidence.reliance };
    logs.sources.insert(0, own);
    Ok(Report { reply, context: Arc::new(Context { places, logs }) })
}

/// The alerts that belong to no app.
fn report_cluster(reader: &Reader<'_>, range: v1::TimePeriod) -> Vec<Report> {
    let step_ms = reader.resolution.step_ms();
    let points = &BTreeMap::new();
    let mut reports = Vec::new();
    for (target, marks) in shared::marks_of_cluster(&reader.cluster) {
        let mut reply = Timeline { range, step_ms, points, earlier_points: points, marks: &marks }.report();
        reply.unmeasured.clear();
        if reader.state.nodes.values().any(|node| node.name.as_str() == target) {
            reply.incidents.iter_mut().for_each(|incident| incident.node.clone_from(&target));
        }
        reports.push(Report { reply, context: Arc::default() });
    }
    reports
}

/// Sums the reports in `total`, and returns the newest and worst incidents, oldest first. Each report's worst is
/// taken before any second worst, so that one noisy app cannot hide the others.
fn combine(reports: Vec<Report>, total: &mut v1::IncidentsReply) -> Vec<(v1::Incident, Arc<Context>)> {
    let badness = |incident: &v1::Incident| Reverse(incident.errors + incident.slow_requests);
    total.unmeasured = reports.first().map(|report| report.reply.unmeasured.clone()).unwrap_or_default();

    let mut ranked = Vec::new();
    for Report { mut reply, context } in reports {
        total.requests += reply.requests;
        total.errors += reply.errors;
        total.omitted += reply.omitted;
        total.warnings.append(&mut reply.warnings);
        reply.incidents.sort_by_key(badness);
        ranked.extend(reply.incidents.into_iter().map(|incident| (incident, context.clone())).enumerate());
    }

    total.omitted += ranked.len().saturating_sub(INCIDENTS_MAX) as u32;
    ranked.sort_by_key(|(rank, (incident, _))| (*rank, badness(incident)));
    keep_newest_and_worst(&mut ranked, |(_, (incident, _))| {
        incident.period.map_or(0, |period| period.from_ms)
    });
    ranked.sort_by_key(|(_, (incident, _))| incident.period.map(|period| period.from_ms));
    ranked.into_iter().map(|(_, found)| found).collect()
}

fn range_of(request: &v1::IncidentsRequest, app: Option<&App>, now_ms: u64) -> Result<v1::TimePeriod, Fault> {
    let until_ms = request.until_ms.unwrap_or(now_ms).min(now_ms);
    let window_ms = if request.window_ms == 0 { RETENTION_MS } else { request.window_ms };
    let since_ms = request.since_ms.unwrap_or(until_ms.saturating_sub(window_ms));
    if since_ms > until_ms {
        return Err(Fault::Invalid("--since is in the future, or later than --until".into()));
    }

    let created_ms = app.map_or(0, |app| app.created_at.unix_ms);
    let oldest_ms = created_ms.clamp(now_ms.saturating_sub(RETENTION_MS), now_ms);
    if until_ms < oldest_ms {
        return Err(Fault::NotFound(match app {
            Some(app) => format!(
                "app {} has no history of that time: it is kept for 30 days, from the app's creation",
                app.key
            ),
            None => "there is no history of that time: it is kept for 30 days".to_owned(),
        }));
    }
    Ok(v1::TimePeriod { from_ms: since_ms.max(oldest_ms), until_ms })
}
