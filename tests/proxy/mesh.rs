//! Several nodes' proxies on loopback, each a process of its own, with the identities of one
//! cluster and tables that make each other's backends remote.

use crate::support::*;
use nodectl_base::clock;
use nodectl_model::ids::{InstanceId, NodeId, ReleaseNumber, ViewVersion, Zone};
use nodectl_model::routes::{Backend, BackendLocation, Peer, RoutingTable, Rule, Service};
use nodectl_pki::{Authority, Credentials, Identity, Role, SHORT_LIVED};
use nodectl_proxy::Limits;
use std::net::SocketAddr;
use std::time::Duration;

pub const CLUSTER: u128 = 77;

/// (instance, node, where it listens)
pub type Listed = (u64, usize, SocketAddr);

pub struct Mesh {
    pub authority: Authority,
    pub proxies: Vec<Proxy>,
    pub zones: Vec<&'static str>,
    /// Where each takes hops.
    pub nodes: Vec<SocketAddr>,
    index: u64,
}

/// Fast enough for tests, slow enough for a busy machine not to suspect the living.
pub fn limits() -> Limits {
    Limits {
        ping_interval: Duration::from_millis(250),
        suspect_after: Duration::from_millis(1500),
        ..impatient()
    }
}

pub fn node(at: usize) -> NodeId {
    NodeId(100 + at as u128)
}

pub fn identity(at: usize) -> Identity {
    Identity { cluster: CLUSTER, role: Role::Proxy, id: node(at).0 }
}

impl Mesh {
    pub async fn start(zones: &[&'static str]) -> Self {
        Self::with(zones, limits()).await
    }

    pub async fn with(zones: &[&'static str], limits: Limits) -> Self {
        let authority = Authority::generate(CLUSTER, clock::now()).unwrap();
        let mut mesh =
            Self { authority, proxies: Vec::new(), zones: zones.to_vec(), nodes: Vec::new(), index: 0 };
        for at in 0..zones.len() {
            let proxy = Proxy::with_hops(limits.clone(), vec!["127.0.0.1:0".parse().unwrap()]).await;
            proxy.supervisor().set_identity(mesh.credentials(identity(at), SHORT_LIVED));
            mesh.nodes.push(proxy.supervisor().hop_addresses()[0]);
            mesh.proxies.push(proxy);
        }

        mesh
    }

    pub fn credentials(&self, identity: Identity, lifetime: Duration) -> Credentials {
        self.authority.credentials(identity, clock::now(), lifetime).unwrap()
    }

    pub fn address(&self, at: usize) -> SocketAddr {
        self.proxies[at].address
    }

    pub fn hop(&self, at: usize) -> SocketAddr {
        self.nodes[at]
    }

    /// The table of one node, of the newest version.
    pub fn table(&self, at: usize, apps: &[(&str, &[Listed])]) -> RoutingTable {
        self.table_of(at, self.index, apps)
    }

    pub fn table_of(&self, at: usize, index: u64, apps: &[(&str, &[Listed])]) -> RoutingTable {
        let backend = |(id, on, address): &Listed| Backend {
            instance: InstanceId(*id),
            attempt: 0,
            place: if *on == at { BackendLocation::Here(*address) } else { BackendLocation::On(node(*on)) },
            release: ReleaseNumber(release_of(*id)),
        };

        let others = (0..self.nodes.len()).filter(|other| *other != at);
        let zone = |at: usize| Zone::new(self.zones[at]).unwrap();
        RoutingTable {
            internal: Default::default(),
            subnet: Default::default(),
            version: ViewVersion { incarnation: 1, index, own: 0 },
            rules: apps
                .iter()
                .map(|(app, _)| Rule {
                    host: Some(format!("{app}.localhost")),
                    path: "/".into(),
                    to: key(app),
                    options: Default::default(),
                })
                .collect(),
            services: apps
                .iter()
                .map(|(app, listed)| {
                    let backends = listed.iter().map(backend).collect();
                    (key(app), Service { backends, ..Default::default() })
                })
                .collect(),
            node: Some(node(at)),
            zone: Some(zone(at)),
            peers: others
                .map(|other| {
                    let hops = vec![self.nodes[other].to_string()];
                    (node(other), Peer { hops, zone: zone(other), up: true, endpoints: Default::default() })
                })
                .collect(),
        }
    }

    /// The number of the next table, which nobody serves yet.
    pub fn advance(&mut self) -> u64 {
        self.index += 1;
        self.index
    }

    /// Has every node serve the next table.
    pub async fn serve(&mut self, apps: &[(&str, &[Listed])]) {
        self.index += 1;
        for (at, proxy) in self.proxies.iter().enumerate() {
            proxy.serve(self.table(at, apps)).await;
        }
    }

    /// Has one node serve the next table, while the others stay as they are; gives its version.
    pub async fn serve_one(&mut self, at: usize, apps: &[(&str, &[Listed])]) -> u64 {
        self.serve_changed(at, apps, |_| {}).await
    }

    /// Has one node serve the next table, changed.
    pub async fn serve_changed(
        &mut self,
        at: usize,
        apps: &[(&str, &[Listed])],
        change: impl FnOnce(&mut RoutingTable),
    ) -> u64 {
        self.index += 1;
        let mut table = self.table(at, apps);
        change(&mut table);
        self.proxies[at].serve(table).await;
        self.index
    }

    pub async fn end(self) {
        for proxy in self.proxies {
            proxy.end().await;
        }
    }
}
