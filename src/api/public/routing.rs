//! The `Routing` service: `route ls`, `route explain` and `logs --access`.

use super::scope::{Routed, Scope};
use super::workloads::{redact, target};
use crate::{Api, Fault, MESSAGE_BYTES_MAX};
use futures_util::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::routes::internal::is_internal;
use nodectl_model::routes::matcher::{Matcher, Mismatch, RequestFacts};
use nodectl_model::routes::{Backend, BackendLocation, RoutingTable, Rule, normal_host, path};
use nodectl_model::{ClusterState, project};
use nodectl_proto::v1;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tonic::{Request, Response, Status};

/// Nodes asked for their access log at a time.
const CONCURRENT_NODES: usize = 16;
/// Characters that a client escapes before it sends a URL.
const URL_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

#[nodectl_macros::async_impl]
impl v1::routing_server::Routing for Api {
    async fn list(
        &self,
        request: Request<v1::ListRoutesRequest>,
    ) -> Result<Response<v1::ListRoutesReply>, Status> {
        let request = request.into_inner();
        let (scope, state) = (Scope::of(&request.tenant)?, self.view_of_here().await?.state);
        if !request.app.is_empty() {
            scope.routed(&state, &request.app)?;
        }

        let table = table(&state);
        let is_wanted = |rule: &&Rule| {
            rule.to.app.tenant == scope.tenant
                && scope.shows(&rule.to.app)
                && (request.app.is_empty() || rule.to.app.app.as_str() == request.app)
        };
        let routes = table.rules.iter().filter(is_wanted).map(|rule| view(&table, &scope, rule)).collect();
        Ok(Response::new(v1::ListRoutesReply { routes }))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRouteRequest>,
    ) -> Result<Response<v1::ExplainRouteReply>, Status> {
        let (scope, state) = (Scope::of("")?, self.view_of_here().await?.state);
        Ok(Response::new(explain(&state, &scope, request.get_ref())?))
    }

    async fn access_log(
        &self,
        request: Request<v1::AccessLogRequest>,
    ) -> Result<Response<v1::AccessLogReply>, Status> {
        Ok(Response::new(self.collect_access_log(request.into_inner()).await?))
    }
}

impl Api {
    async fn collect_access_log(&self, request: v1::AccessLogRequest) -> Result<v1::AccessLogReply, Fault> {
        let (scope, target) = (Scope::of(&request.tenant)?, target::parse(&request.target)?);
        if target.slot.is_some() {
            return Err(Fault::Invalid("the access log is kept per process: name APP or APP/PROCESS".into()));
        }

        let state = self.view_of_here().await?.state;
        let app = scope.routed(&state, target.app.as_str())?;
        if let Some((app, process)) = state.app(&app.key).zip(target.process.as_ref()) {
            target::process(&state, app, process)?;
        }
        Ok(self.read_proxies(&state, &app, target.process.as_ref(), request).await)
    }

    /// The requests in the proxies' memory, with their query values. Takes only the bounds from `request`.
    pub(crate) async fn read_proxies(
        &self,
        state: &ClusterState,
        app: &Routed,
        process: Option<&ProcessName>,
        request: v1::AccessLogRequest,
    ) -> v1::AccessLogReply {
        let mut reply = v1::AccessLogReply { cursors: request.cursors, ..Default::default() };

        // Older entries belong to a removed app of the same name.
        let created_ms = app.created_ms;
        let mut calls = Vec::new();
        for node in state.nodes.values() {
            let (id, name) = (node.id, node.name.to_string());
            if node.status != NodeStatus::Up {
                reply.unavailable.insert(name, "the node is down".into());
                continue;
            }

            let query = v1::NodeAccessLogRequest {
                tenant: app.key.tenant.to_string(),
                app: app.key.app.to_string(),
                process: process.map(ToString::to_string).unwrap_or_default(),
                after_unix_nanos: reply
                    .cursors
                    .get(&name)
                    .copied()
                    .unwrap_or(request.since_ms.saturating_mul(1_000_000))
                    .max(created_ms.saturating_mul(1_000_000)),
            };

            let host = self.host.clone();
            calls.push(async move { (name, host.node(Some(id)).access_log(query).await) });
        }

        let mut pages = futures_util::stream::iter(calls).buffer_unordered(CONCURRENT_NODES);
        while let Some((node, page)) = pages.next().await {
            match page {
                Ok(page) => {
                    reply.entries.extend(
                        page.entries
                            .into_iter()
                            .map(|entry| v1::AccessLogEntry { node: node.clone(), ..entry }),
                    );
                    reply.cursors.insert(node, page.until_unix_nanos);
                    keep_newest(&mut reply.entries, request.tail.unwrap_or(u32::MAX));
                }
                Err(error) => _ = reply.unavailable.insert(node, error.to_string()),
            }
        }

        reply
    }
}

/// Sorts by time, and keeps at most `tail` entries and no more than fit one message.
fn keep_newest(entries: &mut Vec<v1::AccessLogEntry>, tail: u32) {
    entries.sort_by_key(|entry| entry.at_unix_nanos);
    let mut bytes = 0;
    let fitting = entries.iter().rev().take(tail as usize).take_while(|entry| {
        bytes += prost::Message::encoded_len(*entry);
        bytes < MESSAGE_BYTES_MAX / 4 * 3
    });
    let surplus = entries.len() - fitting.count();
    entries.drain(..surplus);
}

/// The table as seen from outside the cluster, in which every backend names its node.
fn table(state: &ClusterState) -> RoutingTable {
    project::routing_table(state, NodeId(0))
}

fn backends<'a>(table: &'a RoutingTable, rule: &Rule) -> &'a [Backend] {
    table.services.get(&rule.to).map_or(&[], |service| &service.backends)
}

fn view(table: &RoutingTable, scope: &Scope, rule: &Rule) -> v1::RouteView {
    let outside = table.services.get(&rule.to).and_then(|service| service.outside.as_deref());
    let mut options = redact::route_options(&rule.to.app, &rule.options);
    options.extend(outside.and_then(|it| Some(format!("app={}:{}%", it.app.as_ref()?, it.app_percent))));
    v1::RouteView {
        host: rule.host.clone(),
        path: rule.path.clone(),
        app: scope.name(&rule.to.app),
        process: rule.to.process.to_string(),
        options,
        ready_backends: outside.map_or(backends(table, rule).len(), |it| it.servers.len()) as u32,
    }
}

fn explain(
    state: &ClusterState,
    scope: &Scope,
    request: &v1::ExplainRouteRequest,
) -> Result<v1::ExplainRouteReply, Fault> {
    let (uri, headers) = (parse_url(&request.url)?, parse_headers(&request.headers)?);
    let authority = headers
        .get(http::header::HOST)
        .and_then(|host| host.to_str().ok())
        .or(uri.host())
        .unwrap_or_default();
    let host = normal_host(authority).ok_or_else(|| Fault::Invalid(format!("invalid host {authority:?}")))?;
    if is_internal(&host) {
        return Err(Fault::Invalid(format!("{host} is reachable only from containers: give a public URL")));
    }
    let method = if request.method.is_empty() { "GET".into() } else { request.method.to_ascii_uppercase() };
    let (raw_path, query) = (uri.path(), uri.query().unwrap_or_default());
    let path = path::normalize(raw_path);
    let facts =
        RequestFacts { host: &host, method: &method, raw_path, path: &path, query, headers: &headers };

    let table = table(state);
    let mut matchers: Vec<Matcher> = table.rules.iter().cloned().map(Matcher::new).collect();
    // As in the proxy, the most specific host decides which tenant's rules apply.
    let owner = matchers.iter().find(|matcher| !matches!(matcher.check(&facts), Err(Mismatch::Host)));
    let owner = owner.map(|matcher| matcher.rule.to.app.tenant.clone());
    matchers.retain(|matcher| Some(&matcher.rule.to.app.tenant) == owner.as_ref());
    let matching = |other: &RequestFacts<'_>| {
        matchers.iter().find(|matcher| matcher.check(other).is_ok()).map(|matcher| (matcher, &matcher.rule))
    };
    let first = |other: &RequestFacts<'_>| {
        let (found, _) = matching(other)?;
        Some(found.guard_of_suffix(other, matching, |rule| rule.to == found.rule.to).unwrap_or(found))
    };
    let mut steps = Vec::new();
    for listed in &matchers {
        let verdict = listed.check(&facts);
        let guard = verdict
            .ok()
            .and_then(|()| listed.guard_of_suffix(&facts, matching, |it| it.to == listed.rule.to));
        let matcher = guard.unwrap_or(listed);
        let rule = &matcher.rule;
        let step = |matched, detail| v1::RouteStep {
            route: Some(view(&table, scope, rule)),
            matched,
            detail,
            backends: Vec::new(),
        };
        match verdict {
            Err(Mismatch::Host) => {}
            Err(_) if !scope.shows(&rule.to.app) => {}
            Ok(()) if !scope.shows(&rule.to.app) => {
                return Err(Fault::NotFound(format!(
                    "this request matches a route that is not visible to you in tenant {}",
                    scope.tenant
                )));
            }
            Err(mismatch) => steps.push(step(false, mismatch.to_string())),
            Ok(()) => {
                let response = match matcher.is_ambiguous(&facts, first) {
                    true => {
                        Some("respond 400: the path could also mean a route with access restrictions".into())
                    }
                    false => own_response(matcher, &facts, uri.scheme_str() == Some("https")),
                };
                let mut step = response.map(|detail| step(true, detail)).unwrap_or_else(|| v1::RouteStep {
                    backends: backends(&table, rule)
                        .iter()
                        .map(|backend| backend_view(state, backend))
                        .collect(),
                    ..step(true, forwarding(matcher, scope, &facts))
                });
                let share = rule.options.percent.filter(|percent| *percent < 100);
                if let Some(percent) = share {
                    step.detail = format!("for {percent}% of requests, {}", step.detail);
                }
                steps.push(step);
                if share.is_none() {
                    break;
                }
            }
        }
    }
    Ok(v1::ExplainRouteReply {
        host: host.to_string(),
        path: String::from_utf8_lossy(&path).into_owned(),
        steps,
    })
}

/// Describes the response that the proxy gives instead of forwarding, if any.
fn own_response(matcher: &Matcher, request: &RequestFacts<'_>, is_https: bool) -> Option<String> {
    let options = &matcher.rule.options;
    if options.redirects_to_https() && !is_https {
        return Some("redirect (308) to HTTPS".into());
    }
    if options.maintenance.is_some() {
        return Some("respond 503 with the maintenance page".into());
    }

    Some(format!(
        "redirect ({}) to {}",
        options.redirect_status.unwrap_or(308),
        matcher.redirect_location(request)?
    ))
}

fn forwarding(matcher: &Matcher, scope: &Scope, request: &RequestFacts<'_>) -> String {
    let rewritten =
        matcher.rewritten_target(request).map(|target| format!(" as {target}")).unwrap_or_default();
    format!("forward to {}/{}{rewritten}", scope.name(&matcher.rule.to.app), matcher.rule.to.process)
}

fn backend_view(state: &ClusterState, backend: &Backend) -> v1::RouteBackend {
    let node = match backend.place {
        BackendLocation::On(node) => state.nodes.get(&node).map(|node| node.name.to_string()),
        BackendLocation::Here(_) => None,
    };
    v1::RouteBackend {
        instance: backend.instance.0,
        release: backend.release.0,
        node: node.unwrap_or_default(),
    }
}

/// A URL without a scheme is read as HTTPS, so that the answer is not just the redirect.
fn parse_url(url: &str) -> Result<Uri, Fault> {
    let has_scheme = url.split_once("://").is_some_and(|(scheme, _)| !scheme.contains(['/', '?']));
    let full = format!(
        "{}{}",
        if has_scheme { "" } else { "https://" },
        utf8_percent_encode(url.trim(), URL_ESCAPES)
    );
    let uri = full.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    uri.ok_or_else(|| {
        Fault::Invalid(format!("invalid URL {url:?}: write it like https://shop.example.com/cart"))
    })
}

fn parse_headers(lines: &[String]) -> Result<HeaderMap, Fault> {
    let mut headers = HeaderMap::new();
    for line in lines {
        let added = line.split_once(':').and_then(|(name, value)| {
            headers
                .try_append(
                    name.trim().parse::<HeaderName>().ok()?,
                    HeaderValue::from_bytes(value.trim().as_bytes()).ok()?,
                )
                .ok()
        });
        added
            .ok_or_else(|| Fault::Invalid(format!("invalid header {line:?}: write it like \"X-Beta: 1\"")))?;
    }

    Ok(headers)
}
