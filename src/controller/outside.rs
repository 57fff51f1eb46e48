//! The leader's loop for declared outside services. It resolves their names, checks each server, and records the
//! changes, from which the routing tables and alerts follow.

use crate::alert::records::plain_text;
use crate::store::Store;
use crate::{EffectError, services};
use futures_util::future::join_all;
use nodectl_base::clock;
use nodectl_base::outbound::server::{self, Trust};
use nodectl_base::outbound::tls::is_untrusted;
use nodectl_base::outbound::{names, port};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::OUTSIDE_STATUS;
use nodectl_model::cluster::services::Service;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::outside::guard::Forbidden;
use nodectl_model::outside::{Address, OutsideService, Server, Status, guard, status_key};
use nodectl_model::routes::normal_host;
use nodectl_proto::v1::HostPortReply;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

const INTERVAL: Duration = Duration::from_secs(5);
/// For one lookup or check.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A failed check is repeated once, so that a restart or a lost packet causes no log entry.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;
const ERROR_BYTES_MAX: usize = 200;
const MISDIRECTED: u16 = 421;

/// Asks a node to run [`check_host_port`].
#[tonic::async_trait]
pub trait HostPorts: Send + Sync {
    async fn check(&self, node: NodeId, address: SocketAddr) -> Result<HostPortReply, EffectError>;
}

/// The reason that a server is unhealthy.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("its certificate is not trusted: give its CA with --tls-ca")]
    Untrusted,
    #[error("no response within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("the health check got no HTTP response")]
    NotHttp,
    #[error("the health check got status {0}")]
    Status(u16),
    #[error("refused, because {0}")]
    Forbidden(Forbidden),
    #[error("{reason} on node {node}")]
    OnNode { node: String, reason: String },
    #[error("node {0} does not answer")]
    NodeSilent(String),
}

/// Checks a server on this node's own host.
///
/// # Errors
/// The node's own listeners could not be listed.
pub async fn check_host_port(address: SocketAddr) -> std::io::Result<HostPortReply> {
    if port::is_own(address)? {
        return Ok(HostPortReply { is_own: true, error: None });
    }
    // A server with a full backlog must not look like a node that does not answer.
    let result = tokio::time::timeout(TIMEOUT / 2, port::probe(address)).await;
    let error = result.unwrap_or_else(|elapsed| Err(elapsed.into())).err();
    Ok(HostPortReply { is_own: false, error: error.map(|error| error.to_string()) })
}

/// The servers of a declared address, which have not passed the guard yet.
///
/// # Errors
/// The lookup failed.
pub async fn resolve(address: &Address) -> Result<Vec<Server>, names::Error> {
    let found = tokio::time::timeout(TIMEOUT, names::resolve(&address.host)).await;
    Ok(address.servers(found.map_err(|_| names::Error::Timeout)??))
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, ports: Arc<dyn HostPorts>) {
    // Kept between rounds, because each new one reads the system's CAs.
    let mut trusts: BTreeMap<AppKey, Trust> = BTreeMap::new();
    loop {
        clock::tick(INTERVAL).await;
        let state = store.view().state;
        let declared: Vec<OutsideService> = state.declared_services().collect();

        trusts.retain(|key, _| state.is_declared_service(key));
        let mut rounds = Vec::new();
        for service in &declared {
            if service.declaration.tls {
                trusts.insert(service.key(), Trust::new(&service.declaration.tls_ca, false));
            }
            rounds.push(update(&*store, &*ports, &state, service));
        }
        join_all(rounds).await;
    }
}

async fn update(store: &dyn Store, ports: &dyn HostPorts, state: &ClusterState, service: &OutsideService) {
    let key = service.key();
    let Ok(addresses) = service.declaration.parse_addresses() else { return };
    let old = state.outside_status(&key);

    let mut new = look_up(&addresses, &old).await;
    let mut checks = Vec::new();
    for server in &mut new.servers {
        server.is_own_port = old.servers.iter().any(|it| it.address == server.address && it.is_own_port);
        checks.push(check(ports, state, service, server));
    }
    join_all(checks).await;

    if is_transition(&old, &new) {
        tracing::info!(service = %key.qualified(), status = ?new, "the servers of an outside service changed");
        // Each change of the declaration gives the status a new version too.
        let version = state.setting_version(&status_key(&key));
        let change = OUTSIDE_STATUS.set(status_key(&key), &new).if_version(version);
        if let Err(error) = store.propose("services", Action::ChangeSettings(vec![change])).await {
            tracing::debug!(%error, "could not record the servers of an outside service");
        }
    }
    if new.servers.iter().any(|server| server.error.is_none()) {
        services::report(store, state, Service::Declared(key), None).await;
    }
}

/// Ignores the numbers in errors: that of an expired certificate has the current time and its age.
fn is_transition(old: &Status, new: &Status) -> bool {
    let without_numbers = |status: &Status| {
        let mut status = status.clone();
        let errors = status.servers.iter_mut().filter_map(|server| server.error.as_mut());
        errors
            .chain(status.lookup_errors.values_mut())
            .for_each(|error| error.retain(|c| !c.is_ascii_digit()));
        status
    };
    without_numbers(old) != without_numbers(new)
}

async fn look_up(addresses: &[Address], old: &Status) -> Status {
    let mut lookups = Vec::new();
    for address in addresses {
        lookups.push(resolve(address));
    }
    let results = join_all(lookups).await;

    let mut status = Status::default();
    for (address, result) in addresses.iter().zip(results) {
        match result {
            Ok(servers) => status.servers.extend(servers),
            Err(error) => {
                status.servers.extend(old.servers.iter().filter(|it| it.source == *address).cloned());
                status
                    .lookup_errors
                    .insert(address.to_string(), plain_text(&error.to_string(), ERROR_BYTES_MAX));
            }
        }
    }
    status
}

async fn check(ports: &dyn HostPorts, state: &ClusterState, service: &OutsideService, server: &mut Server) {
    let mut result = check_once(ports, state, service, server).await;
    if !matches!(result, Ok(()) | Err(Failure::Forbidden(_))) {
        tokio::time::sleep(REPEAT_AFTER).await;
        result = check_once(ports, state, service, server).await;
    }
    server.error = result.err().map(|failure| plain_text(&failure.to_string(), ERROR_BYTES_MAX));
}

async fn check_once(
    ports: &dyn HostPorts,
    state: &ClusterState,
    service: &OutsideService,
    server: &mut Server,
) -> Result<(), Failure> {
    guard::check_server(state, &service.declaration, server.address).map_err(Failure::Forbidden)?;
    let Some(node) = guard::node_of(state, &service.declaration) else {
        return tokio::time::timeout(TIMEOUT, probe(service, server)).await.unwrap_or(Err(Failure::Timeout));
    };

    let Ok(Ok(reply)) = tokio::time::timeout(TIMEOUT, ports.check(node.id, server.address)).await else {
        return Err(Failure::NodeSilent(node.name.to_string()));
    };
    server.is_own_port = reply.is_own;
    match reply.error {
        _ if reply.is_own => Err(Failure::Forbidden(Forbidden::OwnPort)),
        Some(reason) => Err(Failure::OnNode { node: node.name.to_string(), reason }),
        None => Ok(()),
    }
}

async fn probe(service: &OutsideService, to: &Server) -> Result<(), Failure> {
    let declaration = &service.declaration;
    if declaration.tcp_port().is_some() {
        server::check_not_local(to.address.ip())?;
        return Ok(port::probe(to.address).await?);
    }

    let host = host_header(service, to);
    let path = &declaration.health_path;
    let Some(name) = declaration.tls_name_of(to) else {
        return get(server::connect(to.address).await?, &host, path).await;
    };

    let trust = Trust::new(&declaration.tls_ca, false);
    match (get_with_tls(&trust, name, to, &host, path).await, normal_host(&host)) {
        // As the proxies do for a server that wants the request's host in SNI.
        (Err(Failure::Status(MISDIRECTED)), Some(virtual_host)) if server::is_sni_name(&virtual_host) => {
            get_with_tls(&trust.also_accepting(name)?, &virtual_host, to, &host, path).await
        }
        (result, _) => result,
    }
}

async fn get_with_tls(trust: &Trust, name: &str, to: &Server, host: &str, path: &str) -> Result<(), Failure> {
    let stream = server::connect(to.address).await?;
    let stream = trust.handshake(name, stream).await.map_err(|error| {
        if is_untrusted(&error.to_string()) { Failure::Untrusted } else { Failure::Io(error) }
    })?;
    get(stream, host, path).await
}

/// The host that requests have, since a server with several sites chooses by it.
fn host_header(service: &OutsideService, server: &Server) -> String {
    let routed = service.routes.iter().filter(|route| route.options.redirect.is_none());
    let mut hosts = std::iter::once(&service.declaration.host_header).chain(routed.map(|route| &route.host));
    let host = hosts.find(|host| !host.is_empty() && !host.starts_with('*'));
    host.cloned().unwrap_or_else(|| server.source.to_string())
}

/// Requests `path`, unless it is empty. Follows no redirect, whose target would not pass the guard.
async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin, host: &str, path: &str) -> Result<(), Failure> {
    if path.is_empty() {
        return Ok(());
    }
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: nodectl\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;

    let mut response = BufReader::new(stream.take(RESPONSE_BYTES_MAX));
    let mut line = Vec::new();
    while response.read_until(b'\n', &mut line).await? > 0 {
        match status_in(&line) {
            // An interim response, or one of its headers.
            None | Some(100..200) => line.clear(),
            Some(200..400) => {
                // Many servers log an error if the client leaves before the end of the response.
                let _ = tokio::time::timeout(REPEAT_AFTER, response.read_to_end(&mut line)).await;
                return Ok(());
            }
            Some(status) => return Err(Failure::Status(status)),
        }
    }
    Err(Failure::NotHttp)
}

fn status_in(line: &[u8]) -> Option<u16> {
    std::str::from_utf8(line.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn health_check_judges_the_final_status() {
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\n\r\n", None),
            ("HTTP/1.1 302\r\nLocation: /a\r\n\r\n", None),
            (
                "HTTP/1.1 103 Hints\r\nLink: a\r\n\r\nHTTP/1.1 503 No\r\n\r\n",
                Some("the health check got status 503"),
            ),
            ("SSH-2.0-OpenSSH\r\n", Some("the health check got no HTTP response")),
        ] {
            let stream = tokio::io::join(response.as_bytes(), tokio::io::sink());
            let failure = get(stream, "a.test", "/up").await.err().map(|failure| failure.to_string());
            assert_eq!(failure.as_deref(), expected);
        }
    }
}
