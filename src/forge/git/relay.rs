//! A SOCKS5 proxy (RFC 1928) for one `git fetch`, which lets it reach only what a container could.
//!
//! Checking the URL would not be enough: git follows redirects, and resolves names again.

use super::Error;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ipnet::Ipv4Net;
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::{self, names};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::routes::internal::app_of_full_name;
use nodectl_model::routes::policy::{Requester, Source};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// As for a push. Git has no limit of its own for a fetch.
const RESPONSE_BYTES_MAX: u64 = 512 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const NO_AUTHENTICATION: [u8; 2] = [5, 0];
const CONNECTED: [u8; 10] = [5, 0, 0, 1, 0, 0, 0, 0, 0, 0];

/// The addresses that a fetch may connect to.
#[derive(Clone)]
pub struct Destinations {
    node_addresses: BTreeSet<IpAddr>,
    /// The proxies' listeners at those addresses, behind which a forge may run as an app.
    public_listeners: BTreeSet<SocketAddr>,
    /// Hosts and ports that an administrator named.
    exempt: Vec<(String, u16)>,
    /// The tenant's egress limit, which has no exemptions.
    egress: Option<Vec<Ipv4Net>>,
    /// The repository's host, if that is an app, and the app that deploys from it. A redirect or a submodule leads to
    /// no other app.
    forge_app: Option<(String, AppKey)>,
}

impl Destinations {
    pub fn new(state: &ClusterState, tenant: &TenantName, exempt: Vec<(String, u16)>) -> Self {
        let egress = state.network_options(tenant).egress.map(|groups| {
            groups.iter().filter_map(|name| state.cidr_group(tenant, name)).flatten().collect()
        });

        let mut destinations = Self {
            node_addresses: BTreeSet::new(),
            public_listeners: BTreeSet::new(),
            exempt,
            egress,
            forge_app: None,
        };
        for node in state.nodes.values() {
            let endpoints = &node.health.endpoints;
            let advertised = node.addresses.iter().chain(&node.hops);
            let advertised = advertised.filter_map(|address| address.parse::<SocketAddr>().ok());
            destinations.node_addresses.extend(advertised.map(|address| address.ip()));
            destinations.node_addresses.extend(endpoints.addresses.iter().copied().map(IpAddr::V4));
            destinations.public_listeners.extend(endpoints.public().map(SocketAddr::V4));
        }
        destinations
    }

    /// Lets `app` fetch from the repository at `url`, if that has the internal name of an app that it may call.
    pub fn with_repository(mut self, url: &str, app: &AppKey) -> Self {
        let mut words = url.split(['/', ':', '@']);
        let host = words.find(|word| app_of_full_name(word).is_some());
        self.forge_app = host.map(|host| (host.to_owned(), app.clone()));
        self
    }

    /// Starts an HTTP client for `host`, which connects only to the addresses that are allowed now.
    pub async fn http_client(&self, host: &str, port: u16) -> Result<reqwest::ClientBuilder, Error> {
        if let Some(call) = self.app_call(host, port) {
            return Ok(call.http_client());
        }
        let addresses = self.resolve(host, port).await?;
        Ok(outbound::http_client().no_proxy().resolve_to_addrs(host, &addresses))
    }

    fn app_call(&self, host: &str, port: u16) -> Option<Call> {
        let (_, app) = self.forge_app.as_ref().filter(|(named, _)| named.eq_ignore_ascii_case(host))?;
        Call::to_host(host, port, Requester::Deploy(Source::of_app(app)))
    }

    /// Keeps only the exemptions of `host`, so that a third party cannot redirect to the others.
    pub(super) fn for_host(&self, host: &str) -> Self {
        let mut destinations = self.clone();
        destinations.exempt.retain(|it| it.0 == host);
        destinations.forge_app.take_if(|(named, _)| !named.eq_ignore_ascii_case(host));
        destinations
    }

    /// The addresses of `host` that may be used.
    pub async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
        let ips = match host.parse::<IpAddr>() {
            Ok(ip) => vec![ip],
            Err(_) => names::resolve(host)
                .await
                .map_err(|error| Error::Refused(format!("could not resolve {host}: {error}")))?,
        };

        let mut addresses: Vec<SocketAddr> =
            ips.into_iter().map(|ip| SocketAddr::new(ip.to_canonical(), port)).collect();
        if !addresses.iter().all(|address| self.allows(host, *address)) {
            return Err(Error::Refused(format!(
                "{host}:{port} is a private port of a node, a container or a link-local address, which apps cannot reach either"
            )));
        }

        if let Some(ranges) = &self.egress {
            addresses.retain(|address| {
                matches!(address.ip(), IpAddr::V4(ip) if ranges.iter().any(|range| range.contains(&ip)))
            });
            if addresses.is_empty() {
                return Err(Error::Refused(format!(
                    "{host} is outside the tenant's egress limit: see `nodectl network ls`"
                )));
            }
        }
        Ok(addresses)
    }

    fn allows(&self, host: &str, address: SocketAddr) -> bool {
        let is_exempt = self.exempt.iter().any(|it| it.0 == host && it.1 == address.port());
        if is_exempt || self.public_listeners.contains(&address) {
            return true;
        }
        !self.node_addresses.contains(&address.ip())
            && !nodectl_agent::task::is_closed_to_containers(address.ip())
    }

    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, Error> {
        if let Some(call) = self.app_call(host, port) {
            let refused =
                |error: io::Error| Error::Refused(format!("could not connect to {host}:{port}: {error}"));
            return call.connect().await.map_err(refused);
        }
        let addresses = self.resolve(host, port).await?;

        let mut reason = "it has no address".to_owned();
        for address in addresses {
            match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => reason = error.to_string(),
                Err(_) => reason = "it did not answer in time".to_owned(),
            }
        }
        Err(Error::Refused(format!("could not connect to {host}:{port}: {reason}")))
    }
}

/// Relays connections until one fails for a reason that the user should see. With `fixed_target`, as for ssh,
/// they all go there and do not speak SOCKS.
pub(super) async fn serve(
    listener: TcpListener,
    destinations: &Destinations,
    fixed_target: Option<(&str, u16)>,
) -> Error {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => connections.push(relay(client, destinations, fixed_target)),
                Err(error) => return Error::Io(error),
            },
            Some(result) = connections.next() => {
                if let Err(error) = result {
                    return error;
                }
            }
        }
    }
}

/// Git reports a broken connection itself, so that is no error here.
async fn relay(
    mut client: TcpStream,
    destinations: &Destinations,
    fixed_target: Option<(&str, u16)>,
) -> Result<(), Error> {
    let mut server = match fixed_target {
        Some((host, port)) => destinations.connect(host, port).await?,
        None => {
            let Ok((host, port)) = read_request(&mut client).await else { return Ok(()) };
            let server = destinations.connect(&host, port).await?;
            client.write_all(&CONNECTED).await?;
            server
        }
    };
    // The protocols send small messages in turn, which Nagle's algorithm would delay.
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (mut from_client, mut to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let mut from_server = from_server.take(RESPONSE_BYTES_MAX);
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
    }

    if from_server.limit() == 0 {
        let limit_mib = RESPONSE_BYTES_MAX >> 20;
        return Err(Error::Refused(format!("the commit is too large: the limit is {limit_mib} MiB")));
    }
    Ok(())
}

/// Answers the greeting, and returns the host and port of the CONNECT request.
async fn read_request(client: &mut TcpStream) -> io::Result<(String, u16)> {
    let _version = client.read_u8().await?;
    let _methods = read_counted(client).await?;
    client.write_all(&NO_AUTHENTICATION).await?;

    let host = match client.read_u32().await?.to_be_bytes() {
        [5, 1, 0, 1] => Ipv4Addr::from(client.read_u32().await?).to_string(),
        [5, 1, 0, 3] => String::from_utf8_lossy(&read_counted(client).await?).to_ascii_lowercase(),
        [5, 1, 0, 4] => Ipv6Addr::from(client.read_u128().await?).to_string(),
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    Ok((host, client.read_u16().await?))
}

async fn read_counted(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = client.read_u8().await?;
    let mut bytes = vec![0; usize::from(length)];
    client.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::cluster::settings::SettingChange;
    use nodectl_model::command::{Action, Command};

    #[tokio::test]
    async fn a_port_of_this_machine_is_open_only_if_an_administrator_named_it() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = server.local_addr().unwrap().port();
        let (state, tenant) = (ClusterState::default(), TenantName::default_tenant());

        for exempt in [Vec::new(), vec![("git.test".to_owned(), port)]] {
            let refusal =
                Destinations::new(&state, &tenant, exempt).connect("127.0.0.1", port).await.unwrap_err();
            assert!(refusal.to_string().contains("apps cannot reach"), "{refusal}");
        }

        let destinations = Destinations::new(&state, &tenant, vec![("127.0.0.1".to_owned(), port)]);
        destinations.connect("127.0.0.1", port).await.unwrap();
    }

    #[tokio::test]
    async fn the_egress_limit_of_the_tenant_applies_to_administrators_too() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = server.local_addr().unwrap().port();

        for (range, is_allowed) in [("127.0.0.1/32", true), ("127.0.0.2/32", false)] {
            let mut state = ClusterState::default();
            let policy = vec![
                SettingChange::set("network/default/group/forge", range),
                SettingChange::set("network/default/options", r#"{"egress":["forge"]}"#),
            ];
            let command = Command::new(state.now, "test", Action::ChangeSettings(policy));
            state.apply(1, &command).0.into_result().unwrap();

            let exempt = vec![("127.0.0.1".to_owned(), port)];
            let destinations = Destinations::new(&state, &TenantName::default_tenant(), exempt);
            assert_eq!(destinations.connect("127.0.0.1", port).await.is_ok(), is_allowed, "{range}");
        }
    }
}
