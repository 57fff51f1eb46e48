//! Names an app's busiest and refused clients for `why`, from the requests that the proxies have in memory.

use super::blocks::trusted_proxies;
use crate::{Api, auth};
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::cluster::addresses::is_private;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, ProcessName};
use nodectl_model::ingress::controls::{Network, NetworkSet};
use nodectl_proto::v1;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

const PERIOD_MINUTES: u64 = 10;
/// A sample is enough, and `why` must not wait for a node that hangs.
const NODES_MAX: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A client with fewer requests is not busy.
const REQUESTS_MIN: usize = 20;
const CLIENTS_SHOWN: usize = 3;
/// So many browsers behind one private address suggest a load balancer that forwards TCP.
const SHARED_ADDRESS_AGENTS: usize = 5;
/// Requests a second. Fewer are no flood, whatever their share.
const FLOOD_RATE_MIN: u64 = 10;
/// The share of failed or slow requests that makes an incident.
const BAD_PERCENT_MIN: usize = 10;
const SLOW_MS: f64 = 1000.0;
/// A flood takes some time to fill an app's queues. A load that the app has served for longer is not the cause.
const BUILD_UP_MS: u64 = 10_000;
/// Half a minute of the slowest flood.
const SERVED_BEFORE_MIN: usize = 300;

/// The fields of an access log entry.
#[derive(serde::Deserialize)]
struct Visit {
    client: IpAddr,
    user_agent: Option<String>,
    peer: Option<String>,
    status: u16,
    /// `None` if the proxy answered by itself.
    release: Option<u64>,
    /// The time until the response began, or 0 for a long poll.
    wait_ms: Option<f64>,
    #[serde(skip)]
    at_ms: u64,
}

impl Visit {
    fn is_bad(&self) -> bool {
        self.status >= 500 || self.status == 429 || self.wait_ms.is_some_and(|ms| ms >= SLOW_MS)
    }
}

#[derive(Default)]
struct Client {
    requests: usize,
    /// The requests that named another client.
    forwarded: usize,
    user_agents: BTreeSet<String>,
}

/// The facts besides the requests that decide the advice.
struct Context<'a> {
    app: &'a AppKey,
    trusted: Vec<Network>,
    /// Only administrators may read and set the trusted proxies.
    is_administrator: bool,
    has_other_cause: bool,
}

impl Api {
    /// Empty unless the app, or its `process`, has a busy client or refuses most requests.
    /// `has_other_cause`: the caller knows of another reason for bad requests, such as a database that is down.
    pub(crate) async fn explain_clients(
        &self,
        state: &ClusterState,
        app: &App,
        process: Option<&ProcessName>,
        has_other_cause: bool,
    ) -> Vec<String> {
        let now_ms = self.store.now().unix_ms;
        let since_ms = now_ms.saturating_sub(PERIOD_MINUTES * 60_000).max(app.created_at.unix_ms);
        let query = v1::NodeAccessLogRequest {
            tenant: app.key.tenant.to_string(),
            app: app.key.app.to_string(),
            process: process.map(ToString::to_string).unwrap_or_default(),
            after_unix_nanos: since_ms.saturating_mul(1_000_000),
        };
        let visits = self.recent_visits(state, query).await;

        let blocked = NetworkSet::new(state.blocks(None).into_iter().chain(state.blocks(Some(&app.key))));
        let (of_blocked, visits): (Vec<Visit>, Vec<Visit>) =
            visits.into_iter().partition(|visit| blocked.contains(visit.client, || now_ms));
        let refusals = describe_refusals(&of_blocked, &visits, &app.key);
        let context = Context {
            app: &app.key,
            trusted: trusted_proxies(state),
            is_administrator: auth::is_administrator(),
            has_other_cause: has_other_cause || !super::maintenance::describe(state, app).is_empty(),
        };
        refusals.into_iter().chain(describe(&visits, &context)).collect()
    }

    async fn recent_visits(&self, state: &ClusterState, query: v1::NodeAccessLogRequest) -> Vec<Visit> {
        let mut calls = Vec::new();
        for node in state.nodes.values().filter(|node| node.status == NodeStatus::Up).take(NODES_MAX) {
            let node = self.host.node(Some(node.id));
            let query = query.clone();
            calls.push(tokio::time::timeout(READ_TIMEOUT, async move { node.access_log(query).await }));
        }

        let entries = join_all(calls).await.into_iter().flatten().flatten().flat_map(|reply| reply.entries);
        let parse = |entry: v1::AccessLogEntry| {
            let visit: Visit = serde_json::from_str(&entry.json).ok()?;
            Some(Visit { at_ms: entry.at_unix_nanos / 1_000_000, ..visit })
        };
        entries.filter_map(parse).collect()
    }
}

/// A block or an `allow` list that shuts out most visitors raises no alert, because its responses are intended.
fn describe_refusals(of_blocked: &[Visit], of_others: &[Visit], app: &AppKey) -> Option<String> {
    let total = of_blocked.len() + of_others.len();
    let refused =
        |visits: &[Visit]| visits.iter().filter(|it| it.status == 403 && it.release.is_none()).count();
    let causes = [
        (refused(of_blocked), format!("a block: see `nodectl ingress block ls -a {app}`")),
        (
            refused(of_others),
            format!("a route's restriction or an earlier block: see `nodectl ingress route ls {app}`"),
        ),
    ];

    let (count, cause) = causes.into_iter().find(|(count, _)| *count >= REQUESTS_MIN && count * 2 > total)?;
    Some(format!("{count} of the last {total} requests got 403 from {cause}"))
}

fn describe(visits: &[Visit], context: &Context<'_>) -> Vec<String> {
    let mut clients = BTreeMap::<IpAddr, Client>::new();
    for visit in visits.iter().filter(|visit| visit.peer.as_deref() != Some("container")) {
        let client = clients.entry(visit.client).or_default();
        client.requests += 1;
        client.forwarded += usize::from(visit.peer.as_deref() == Some("untrusted_proxy"));
        client.user_agents.extend(visit.user_agent.clone());
    }
    let total: usize = clients.values().map(|client| client.requests).sum();

    let mut ranked = Vec::from_iter(clients);
    ranked.sort_by_key(|(_, client)| Reverse(client.requests));
    let Some((address, busiest)) = ranked.first().filter(|(_, client)| client.requests >= REQUESTS_MIN)
    else {
        return Vec::new();
    };

    let share = |(address, client): &(IpAddr, Client)| format!("{address} ({})", client.requests);
    let shown: Vec<String> = ranked.iter().take(CLIENTS_SHOWN).map(share).collect();
    let mut lines = vec![format!("busiest clients in the last {total} requests: {}", shown.join(", "))];
    let is_cause = !context.has_other_cause && explains_incident(*address, visits);
    lines.extend(advise(*address, busiest, is_cause, context));
    lines
}

/// Whether many requests are bad, and that began with a flood from this client that makes up most of them.
fn explains_incident(address: IpAddr, visits: &[Visit]) -> bool {
    let bad_ms: Vec<u64> = visits.iter().filter(|visit| visit.is_bad()).map(|visit| visit.at_ms).collect();
    let (Some(first_ms), Some(last_ms)) = (bad_ms.iter().min(), bad_ms.iter().max()) else { return false };
    if bad_ms.len() * 100 < visits.len() * BAD_PERCENT_MIN {
        return false;
    }

    let is_own = |visit: &&Visit| visit.client == address;
    let meanwhile = || visits.iter().filter(|visit| (*first_ms..=*last_ms).contains(&visit.at_ms));
    let own = meanwhile().filter(is_own).count();
    let is_flood = own >= REQUESTS_MIN && own as u64 * 1000 >= FLOOD_RATE_MIN * (last_ms - first_ms);
    let served_before =
        visits.iter().filter(is_own).filter(|visit| visit.at_ms + BUILD_UP_MS < *first_ms).count();
    is_flood && own * 2 > meanwhile().count() && served_before < SERVED_BEFORE_MIN
}

/// Advises a block only if the client `is_cause` of an incident.
fn advise(address: IpAddr, client: &Client, is_cause: bool, context: &Context<'_>) -> Option<String> {
    if context.trusted.iter().any(|network| network.contains(address)) {
        return Some(format!(
            "{address} is a trusted proxy that names no clients: have it send X-Forwarded-For"
        ));
    }

    let block = format!("`nodectl ingress block add {address} --for 1h -a {}`", context.app);
    let trust = if context.is_administrator {
        let networks = context.trusted.iter().copied().chain([Network::from(address)]);
        let networks: Vec<String> = networks.map(|network| network.to_string()).collect();
        format!("trust it with `nodectl ingress set --trusted-proxies {}`", networks.join(","))
    } else {
        "an administrator can trust it with `nodectl ingress set --trusted-proxies`".to_owned()
    };

    let forwards = client.forwarded * 2 > client.requests;
    let advice = match (is_private(address), forwards) {
        (true, true) => {
            format!("{address} looks like a load balancer, since it forwards for other clients: {trust}")
        }
        (true, false) if client.user_agents.len() >= SHARED_ADDRESS_AGENTS => format!(
            "{address} looks like a load balancer, since it has many user agents: {trust}, and have it send \
             X-Forwarded-For or the PROXY protocol"
        ),
        // Any client can send these headers, and a trusted one could then evade every block.
        (false, true) => {
            let otherwise =
                if is_cause { format!("; otherwise block it with {block}") } else { String::new() };
            format!(
                "{address} claims to forward for other clients: if it is your own load balancer or CDN, {trust}{otherwise}"
            )
        }
        (_, false) if is_cause => format!("if {address} is abusive, block it with {block}"),
        (_, false) => return None,
    };
    Some(advice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppName, TenantName};

    /// Each row is a count, an address, a kind of peer and a number of user agents. All requests fail, at once.
    fn lines(rows: &[(usize, &str, Option<&str>, usize)], is_administrator: bool) -> Vec<String> {
        let mut visits = Vec::new();
        for (count, address, peer, agents) in rows {
            visits.extend((0..*count).map(|number| Visit {
                client: address.parse().unwrap(),
                user_agent: Some(format!("agent {}", number % agents)),
                peer: peer.map(str::to_owned),
                status: 503,
                release: Some(1),
                wait_ms: None,
                at_ms: 0,
            }));
        }
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let trusted = vec!["10.9.0.0/16".parse().unwrap()];
        describe(&visits, &Context { app: &app, trusted, is_administrator, has_other_cause: false })
    }

    /// Each period has a length in seconds, a number of requests a second, and their status.
    fn advises_block(periods: &[(u64, u64, u16)], has_other_cause: bool) -> bool {
        let mut visits = Vec::new();
        let mut at_ms = 0;
        for (seconds, rate, status) in periods {
            let json = format!(r#"{{"client": "203.0.113.7", "status": {status}}}"#);
            for _ in 0..seconds * rate {
                at_ms += 1000 / rate;
                let visit: Visit = serde_json::from_str(&json).unwrap();
                visits.push(Visit { at_ms, ..visit });
            }
        }
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let context = Context { app: &app, trusted: Vec::new(), is_administrator: true, has_other_cause };
        describe(&visits, &context).concat().contains("block add")
    }

    #[test]
    fn a_block_is_advised_only_if_the_load_explains_an_incident() {
        let flood = [(60, 1, 200), (5, 50, 200), (10, 50, 503)];
        assert!(advises_block(&flood, false));
        assert!(!advises_block(&flood, true), "a dependency is down");
        assert!(!advises_block(&[(10, 50, 200)], false), "there is no incident");
        assert!(!advises_block(&[(60, 2, 200), (60, 2, 502)], false), "the load is small");
        assert!(!advises_block(&[(60, 20, 200), (20, 20, 502)], false), "the app served this load before");
    }

    #[test]
    fn the_busiest_outside_client_comes_with_the_command_that_blocks_it() {
        let rows =
            [(5, "192.0.2.1", None, 1), (40, "203.0.113.7", None, 9), (90, "10.1.0.2", Some("container"), 1)];
        assert_eq!(
            lines(&rows[..2], true),
            [
                "busiest clients in the last 45 requests: 203.0.113.7 (40), 192.0.2.1 (5)",
                "if 203.0.113.7 is abusive, block it with `nodectl ingress block add 203.0.113.7 --for 1h -a shop`"
            ]
        );
        // Another app sends most of the load.
        assert_eq!(
            lines(&rows, true),
            ["busiest clients in the last 45 requests: 203.0.113.7 (40), 192.0.2.1 (5)"]
        );
        assert!(lines(&[(19, "203.0.113.7", None, 1)], true).is_empty());
    }

    #[test]
    fn a_load_balancer_is_to_be_trusted_besides_the_present_ones() {
        for (peer, agents) in [(Some("untrusted_proxy"), 1), (None, 5)] {
            let advice = &lines(&[(30, "10.0.0.5", peer, agents)], true)[1];
            assert!(advice.contains("--trusted-proxies 10.9.0.0/16,10.0.0.5`"), "{advice}");
            assert!(!advice.contains("block"), "{advice}");
            assert!(!lines(&[(30, "10.0.0.5", peer, agents)], false)[1].contains("10.9.0.0"));
        }
    }

    #[test]
    fn a_block_or_a_restriction_is_named_if_it_refuses_most_requests() {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let visits = |count: usize, fields: &str| -> Vec<Visit> {
            let json = format!(r#"{{"client": "192.0.2.1", {fields}}}"#);
            (0..count).map(|_| serde_json::from_str(&json).unwrap()).collect()
        };
        let refused = |count| visits(count, r#""status": 403"#);
        let served = |count| visits(count, r#""status": 403, "release": 2"#);

        assert_eq!(
            describe_refusals(&refused(30), &served(5), &app).unwrap(),
            "30 of the last 35 requests got 403 from a block: see `nodectl ingress block ls -a shop`"
        );
        assert_eq!(
            describe_refusals(&[], &refused(30), &app).unwrap(),
            "30 of the last 30 requests got 403 from a route's restriction or an earlier block: see `nodectl ingress route ls shop`"
        );
        assert_eq!(describe_refusals(&refused(30), &served(30), &app), None);
        assert_eq!(describe_refusals(&[], &refused(19), &app), None);
    }

    #[test]
    fn a_public_address_may_have_forged_its_headers() {
        let advice = &lines(&[(30, "203.0.113.7", Some("untrusted_proxy"), 1)], true)[1];
        assert!(advice.contains("if it is your own") && advice.contains("block add 203.0.113.7"), "{advice}");
    }
}
