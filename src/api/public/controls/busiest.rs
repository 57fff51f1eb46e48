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

/// The fields of an access log entry.
#[derive(serde::Deserialize)]
struct Visit {
    client: IpAddr,
    user_agent: Option<String>,
    peer: Option<String>,
    status: u16,
    /// `None` if the proxy answered by itself.
    release: Option<u64>,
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
}

impl Api {
    /// Empty unless the app, or its `process`, has a busy client or refuses most requests.
    pub(crate) async fn explain_clients(
        &self,
        state: &ClusterState,
        app: &App,
        process: Option<&ProcessName>,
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
        };
        refusals.into_iter().chain(describe(visits, &context)).collect()
    }

    async fn recent_visits(&self, state: &ClusterState, query: v1::NodeAccessLogRequest) -> Vec<Visit> {
        let mut calls = Vec::new();
        for node in state.nodes.values().filter(|node| node.status == NodeStatus::Up).take(NODES_MAX) {
            let node = self.host.node(Some(node.id));
            let query = query.clone();
            calls.push(tokio::time::timeout(READ_TIMEOUT, async move { node.access_log(query).await }));
        }

        let entries = join_all(calls).await.into_iter().flatten().flatten().flat_map(|reply| reply.entries);
        entries.filter_map(|entry| serde_json::from_str(&entry.json).ok()).collect()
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

fn describe(visits: Vec<Visit>, context: &Context<'_>) -> Vec<String> {
    let mut clients = BTreeMap::<IpAddr, Client>::new();
    for visit in visits.into_iter().filter(|visit| visit.peer.as_deref() != Some("container")) {
        let client = clients.entry(visit.client).or_default();
        client.requests += 1;
        client.forwarded += usize::from(visit.peer.as_deref() == Some("untrusted_proxy"));
        client.user_agents.extend(visit.user_agent);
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
    vec![
        format!("busiest clients in the last {total} requests: {}", shown.join(", ")),
        advise(*address, busiest, context),
    ]
}

fn advise(address: IpAddr, client: &Client, context: &Context<'_>) -> String {
    if context.trusted.iter().any(|network| network.contains(address)) {
        return format!("{address} is a trusted proxy that names no clients: have it send X-Forwarded-For");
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
    match (is_private(address), forwards) {
        (true, true) => {
            format!("{address} looks like a load balancer, since it forwards for other clients: {trust}")
        }
        (true, false) if client.user_agents.len() >= SHARED_ADDRESS_AGENTS => format!(
            "{address} looks like a load balancer, since it has many user agents: {trust}, and have it send \
             X-Forwarded-For or the PROXY protocol"
        ),
        // Any client can send these headers, and a trusted one could then evade every block.
        (false, true) => format!(
            "{address} claims to forward for other clients: if it is your own load balancer or CDN, {trust}; \
             otherwise block it with {block}"
        ),
        (_, false) => format!("if {address} is abusive, block it with {block}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppName, TenantName};

    /// Each row is a count, an address, a kind of peer and a number of user agents.
    fn lines(rows: &[(usize, &str, Option<&str>, usize)], is_administrator: bool) -> Vec<String> {
        let mut visits = Vec::new();
        for (count, address, peer, agents) in rows {
            visits.extend((0..*count).map(|number| Visit {
                client: address.parse().unwrap(),
                user_agent: Some(format!("agent {}", number % agents)),
                peer: peer.map(str::to_owned),
                status: 200,
                release: Some(1),
            }));
        }
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let trusted = vec!["10.9.0.0/16".parse().unwrap()];
        describe(visits, &Context { app: &app, trusted, is_administrator })
    }

    #[test]
    fn the_busiest_outside_client_comes_with_the_command_that_blocks_it() {
        let rows =
            [(5, "192.0.2.1", None, 1), (40, "203.0.113.7", None, 9), (90, "10.1.0.2", Some("container"), 1)];
        assert_eq!(
            lines(&rows, true),
            [
                "busiest clients in the last 45 requests: 203.0.113.7 (40), 192.0.2.1 (5)",
                "if 203.0.113.7 is abusive, block it with `nodectl ingress block add 203.0.113.7 --for 1h -a shop`"
            ]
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
