//! Checks whether a domain's name resolves to this cluster, as seen by the server that answers.

use crate::{Api, auth};
use futures_util::{StreamExt, stream};
use nodectl_base::outbound::{self, names};
use nodectl_model::ClusterState;
use nodectl_model::cluster::addresses::is_private;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::ingress::serving::ADDRESS_LABEL;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;
use tokio::time::Instant;

/// For all names together. A slow resolver must not hold up the command.
const TIMEOUT: Duration = Duration::from_secs(4);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_LOOKUPS: usize = 32;
/// Keeps the advice readable in a large cluster.
const SHOWN_MAX: usize = 3;

enum Answer {
    Addresses(Vec<IpAddr>),
    NoRecord,
    /// With the cause.
    Unknown(String),
}

impl Api {
    /// Fills in `dns`, `addresses` and `advice`.
    pub(super) async fn check_names(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        domains: &mut [v1::DomainView],
    ) {
        let Some(first) = domains.first() else { return };
        // Behind NAT or a load balancer, the cluster domain knows the public address and the nodes do not.
        let app = AppName::new(&first.app).ok().map(|app| AppKey { tenant: tenant.clone(), app });
        let own_host =
            app.zip(IngressOption::Domain.get(state)).map(|(app, domain)| app.default_host(domain));
        let nodes = state.nodes.values().filter(|node| !node.witness).flat_map(|node| &node.addresses);
        let node_hosts = nodes.filter_map(|address| Some(address.rsplit_once(':')?.0.to_owned()));
        let cluster_names: Vec<String> = node_hosts.collect();
        let hosts: Vec<String> = domains.iter().map(|domain| domain.host.replace('*', "any-name")).collect();

        let deadline = Instant::now() + TIMEOUT;
        let (mut cluster, of_cluster, answers) = tokio::join!(
            serving_addresses(own_host, deadline),
            look_up(cluster_names, deadline),
            look_up(hosts, deadline)
        );
        // Visitors should not be sent to every address that belongs to the cluster.
        let mut advised = cluster.clone();
        advised.extend(state.public_addresses().into_values().flatten());
        cluster.extend(state.nodes.values().flat_map(|node| node.labelled_ips()));
        for answer in of_cluster {
            if let Answer::Addresses(addresses) = answer {
                cluster.extend(addresses);
            }
        }

        // A development node is reached at this machine's loopback address.
        let is_local = self.host.ingress().has_local_ca;
        let is_own = |address: &IpAddr| {
            // Every host can bind these, and DNS filters answer with the unspecified one.
            let is_bindable_anywhere =
                address.is_unspecified() || address.is_multicast() || (address.is_loopback() && !is_local);
            cluster.contains(address) || (!is_bindable_anywhere && UdpSocket::bind((*address, 0)).is_ok())
        };
        let is_shown = |address: &IpAddr| auth::is_administrator() || is_public(address);
        let mut targets: Vec<IpAddr> = advised.into_iter().filter(is_shown).collect();
        if targets.iter().any(is_public) {
            targets.retain(is_public);
        }

        for (domain, answer) in domains.iter_mut().zip(answers) {
            judge(domain, answer, &is_own, &is_shown, &targets);
        }
    }
}

/// The addresses of `host` at which a nodectl proxy answers. The cluster domain may itself still point at an old
/// server. Only that domain is probed, since an administrator chose it.
async fn serving_addresses(host: Option<String>, deadline: Instant) -> BTreeSet<IpAddr> {
    let mut serving = BTreeSet::new();
    let Some(host) = host else { return serving };
    let Answer::Addresses(addresses) = look_up_one(host.clone(), deadline).await else { return serving };

    let probes: Vec<_> = addresses.iter().map(|address| is_proxy(*address, &host)).collect();
    for (address, result) in addresses.iter().zip(futures_util::future::join_all(probes).await) {
        match result {
            Ok(is_serving) => serving.extend(is_serving.then_some(*address)),
            Err(error) => {
                tracing::debug!(%address, %error, "an address of the cluster domain does not answer")
            }
        }
    }
    serving
}

async fn is_proxy(address: IpAddr, host: &str) -> reqwest::Result<bool> {
    let client = outbound::http_client().no_proxy().redirect(reqwest::redirect::Policy::none());
    let client =
        client.timeout(PROBE_TIMEOUT).tls_backend_preconfigured(outbound::tls::client_config("")).build()?;
    let url = format!("http://{}/.well-known/nodectl/health", SocketAddr::new(address, 80));

    let mut response = client.get(url).header("host", host).send().await?;
    Ok(matches!(response.chunk().await?.as_deref(), Some(b"ok\n" | b"draining\n" | b"starting\n")))
}

async fn look_up(hosts: Vec<String>, deadline: Instant) -> Vec<Answer> {
    stream::iter(hosts).map(|host| look_up_one(host, deadline)).buffered(CONCURRENT_LOOKUPS).collect().await
}

async fn look_up_one(host: String, deadline: Instant) -> Answer {
    // Browsers never ask DNS for these (RFC 6761).
    if host == "localhost" || host.ends_with(".localhost") {
        return Answer::Addresses(Vec::new());
    }

    // The final dot keeps the resolver from trying its search domains.
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let name =
        if is_address || !host.contains('.') { host } else { format!("{}.", host.trim_end_matches('.')) };
    match tokio::time::timeout_at(deadline, names::resolve_all(&name)).await {
        Ok(Ok(addresses)) => Answer::Addresses(addresses),
        Ok(Err(names::Error::NotFound)) => Answer::NoRecord,
        Ok(Err(error)) => Answer::Unknown(error.to_string()),
        Err(_) => Answer::Unknown(names::Error::Timeout.to_string()),
    }
}

fn judge(
    domain: &mut v1::DomainView,
    answer: Answer,
    is_own: &dyn Fn(&IpAddr) -> bool,
    is_shown: &dyn Fn(&IpAddr) -> bool,
    targets: &[IpAddr],
) {
    let list = |addresses: &[IpAddr]| {
        addresses.iter().take(SHOWN_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ")
    };
    let host = &domain.host;
    let target = if targets.is_empty() { "the public address of a node".to_owned() } else { list(targets) };

    let (status, advice) = match answer {
        Answer::Addresses(addresses) => {
            domain.addresses = addresses.iter().filter(|it| is_shown(it)).map(ToString::to_string).collect();
            let foreign: Vec<IpAddr> = addresses.into_iter().filter(|it| !is_own(it)).collect();
            let shown: Vec<IpAddr> = foreign.iter().copied().filter(|it| is_shown(it)).collect();
            let place = if shown.is_empty() { "a private address".to_owned() } else { list(&shown) };
            let remedy = if foreign.iter().any(is_public) && !targets.iter().any(is_public) {
                format!(
                    "if a node has it through NAT, keep the record, and have an administrator run \
                     `nodectl node label NODE {ADDRESS_LABEL}=IP`"
                )
            } else {
                format!(
                    "unless that is its NAT address or a proxy in front of it, change the DNS record to {target}"
                )
            };
            let advice =
                format!("{host} points to {place}, which is not a known address of this cluster: {remedy}");
            if foreign.is_empty() { ("ok", String::new()) } else { ("elsewhere", advice) }
        }
        Answer::NoRecord => {
            ("missing", format!("{host} has no DNS record yet: add an A or AAAA record with {target}"))
        }
        Answer::Unknown(cause) => ("unknown", format!("could not check where {host} points: {cause}")),
    };
    (domain.dns, domain.advice) = (status.to_owned(), advice);
}

/// Members of tenants do not learn the addresses of the cluster's private network.
fn is_public(address: &IpAddr) -> bool {
    !is_private(*address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_record_is_never_advised_to_become_private() {
        let mut domain = v1::DomainView::default();
        let answer = Answer::Addresses(vec!["203.0.113.1".parse().unwrap()]);
        judge(&mut domain, answer, &|_| false, &|_| true, &["10.0.0.1".parse().unwrap()]);
        assert!(
            domain.advice.contains("public-address=") && !domain.advice.contains("10.0.0.1"),
            "{}",
            domain.advice
        );
    }

    #[test]
    fn a_name_is_right_only_if_all_its_addresses_are_the_clusters() {
        let own: IpAddr = "192.0.2.1".parse().unwrap();
        let addresses =
            |texts: &[&str]| Answer::Addresses(texts.iter().map(|it| it.parse().unwrap()).collect());
        for (answer, status, advice) in [
            (addresses(&["192.0.2.1"]), "ok", ""),
            (addresses(&["192.0.2.1", "2001:db8::1"]), "elsewhere", "points to 2001:db8::1, which"),
            (addresses(&["10.0.0.9"]), "elsewhere", "points to a private address"),
            (Answer::NoRecord, "missing", "record with 192.0.2.1"),
            (Answer::Unknown("timeout".into()), "unknown", "points: timeout"),
        ] {
            let mut domain = v1::DomainView { host: "shop.example.com".into(), ..Default::default() };
            judge(&mut domain, answer, &|address: &IpAddr| *address == own, &is_public, &[own]);

            assert_eq!((domain.dns.as_str(), domain.advice.is_empty()), (status, advice.is_empty()));
            assert!(domain.advice.contains(advice), "{}", domain.advice);
        }
    }
}
