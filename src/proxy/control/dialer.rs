//! The node's side of its own connections to apps. `node_calls.rs` has the proxy's.

use crate::ANSWER_TIMEOUT;
use crate::discovery::{Found, Names};
use crate::node_calls::{Destination, Preamble};
use futures_util::future::BoxFuture;
use nodectl_base::outbound::apps::{Call, Dialer, Target};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::internal::{app_of_full_name, check_port};
use nodectl_model::routes::policy::{CallerPolicy, Requester};
use nodectl_model::sign_in::signed::Key;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;

/// Connects to apps through the proxy's listener for containers.
pub struct AppDialer {
    pub(super) proxy: SocketAddr,
    pub(super) key: Key,
    pub(super) tables: watch::Receiver<Option<Arc<RoutingTable>>>,
}

impl Dialer for AppDialer {
    fn dial<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, io::Result<TcpStream>> {
        Box::pin(async move {
            let preamble =
                Preamble { key: self.key.clone(), to: self.destination(call)?, is_quiet: call.is_quiet };
            let opened = tokio::time::timeout(ANSWER_TIMEOUT, self.open(&preamble)).await;
            let opened = opened.unwrap_or_else(|elapsed| Err(elapsed.into()));
            opened.map_err(|error| {
                io::Error::other(format!("this node's proxy did not take the connection: {error}"))
            })
        })
    }
}

impl AppDialer {
    fn destination(&self, call: &Call) -> io::Result<Destination> {
        let (host, requester) = match &call.target {
            Target::Name { host, requester } => (host, requester),
            Target::Instance { id, node } => {
                return Ok(Destination::Instance { id: *id, node: *node, port: call.port });
            }
        };

        let table = self.tables.borrow().clone();
        let table = table.ok_or_else(|| io::Error::other("this node has no routes yet"))?;
        resolve(&table, requester, host, call.port).map_err(io::Error::other)
    }

    async fn open(&self, preamble: &Preamble) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        // No container can have this source, and the firewall does not translate it.
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let mut stream = socket.connect(self.proxy).await?;
        stream.set_nodelay(true)?;

        stream.write_all(&preamble.encode()).await?;
        stream.read_u8().await?;
        Ok(stream)
    }
}

/// Does what DNS and the firewall do for a container. The proxy checks the policy again, but could only reset the
/// connection.
fn resolve(
    table: &RoutingTable,
    requester: &Requester,
    host: &str,
    port: u16,
) -> Result<Destination, String> {
    let callee = app_of_full_name(host).ok_or("it is not the internal name of an app")?;
    let internal = table.internal.get(&callee);
    requester.check(&callee, internal.map_or(&CallerPolicy::default(), |internal| &internal.callers))?;
    let internal = internal.ok_or_else(|| format!("there is no app {}", callee.qualified()))?;

    let caller = requester.caller_of(&callee);
    let labels: Vec<Vec<u8>> =
        host.trim_end_matches('.').split('.').map(|label| label.to_ascii_lowercase().into_bytes()).collect();
    let Some(Found::Address(address)) = Names::of(table).find(Some(&caller), &labels) else {
        return Err(format!("app {} has no such process or instance", callee.qualified()));
    };
    if address == internal.address() {
        check_port(&callee, internal.ports(), port)?;
    }
    Ok(Destination::Address { address: SocketAddrV4::new(address, port), caller: Arc::new(caller) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};
    use nodectl_model::routes::internal::Internal;

    #[test]
    fn a_requester_reaches_what_the_policy_allows_and_learns_nothing_else() {
        let callers = CallerPolicy {
            declared_only: true,
            allowed: ["store", "billing/api"].into_iter().map(|source| source.parse().unwrap()).collect(),
            ..CallerPolicy::default()
        };
        let main = Some(ProcessName::new("web").unwrap());
        let key = AppKey { tenant: TenantName::new("ops").unwrap(), app: AppName::new("otel").unwrap() };
        let table = RoutingTable {
            internal: [(key, Internal { number: 7, main, callers, ..Internal::default() })].into(),
            ..RoutingTable::default()
        };

        for (from, name, port, expected) in [
            ("", "otel", 80, "240.209.0.7:80"),
            ("ops", "OTEL", 80, "240.209.0.7:80"),
            ("store", "otel", 80, "240.209.0.7:80"),
            ("billing/api", "otel", 80, "240.209.0.7:80"),
            (
                "billing",
                "otel",
                80,
                "ops/otel is in another tenant and does not allow connections from billing;",
            ),
            (
                "billing",
                "loki",
                80,
                "ops/loki is in another tenant and does not allow connections from billing;",
            ),
            ("", "loki", 80, "there is no app ops/loki"),
            ("", "9.web.otel", 80, "app ops/otel has no such process or instance"),
            ("", "otel", 4318, "the internal name of ops/otel has no service on port 4318: use http://"),
        ] {
            let requester = from.parse().map_or(Requester::Cluster, Requester::Tenant);
            let outcome = match resolve(&table, &requester, &format!("{name}.ops.tenant.internal"), port) {
                Ok(Destination::Address { address, .. }) => address.to_string(),
                Ok(Destination::Instance { .. }) => "an instance".to_owned(),
                Err(reason) => reason,
            };
            assert!(outcome.starts_with(expected), "{from} to {name}: {outcome}");
        }
    }
}
