//! A node's routing table: ordered rules, their ready backends, and peer proxies for remote
//! backends. Also rule matching and table deltas. The proxy sees only these types, never the
//! cluster state.

pub mod account;
pub mod assets;
pub mod cache;
pub mod clients;
pub mod counted;
pub mod direct;
pub mod exposure;
pub mod forward_auth;
pub mod grpc;
pub mod instances;
pub mod internal;
pub mod matcher;
pub mod options;
pub mod outside;
pub mod pages;
pub mod path;
pub mod policy;
pub mod project;

use super::cluster::endpoints::Endpoints;
use super::cluster::subnets::Allocation;
use super::ids::{AppKey, InstanceId, NodeId, ProcessKey, ReleaseNumber, ViewVersion, Zone};
use super::planted::{Bug, is_planted};
use internal::Internal;
use options::RouteOptions;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The whole table of one view. A proxy swaps it in as one value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingTable {
    pub version: ViewVersion,
    /// In order; the first rule that matches wins. `model::project::routing` defines the order.
    pub rules: Vec<Rule>,
    pub services: BTreeMap<ProcessKey, Service>,
    /// The node that owns the table and its local backends. `None` in a table built without a state.
    pub node: Option<NodeId>,
    /// That node's zone; `None` prefers no zone.
    pub zone: Option<Zone>,
    /// The container subnet of `node`.
    #[serde(default)]
    pub subnet: Allocation,
    /// The other nodes. A node that is not listed is not a cluster member, and its proxy is never contacted.
    pub peers: BTreeMap<NodeId, Peer>,
    /// The apps that containers can reach by name.
    pub internal: BTreeMap<AppKey, Internal>,
}

/// Another node, as a proxy sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its proxy's hop listeners, `ADDRESS:PORT`; tried in order. Hints, never identity.
    pub hops: Vec<String>,
    pub zone: Zone,
    /// `false` if the cluster considers the node down.
    pub up: bool,
    /// For the firewall; the proxy receives only the subnet.
    #[serde(default)]
    pub endpoints: Endpoints,
}

/// Routes `host` and `path` to a process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rule {
    /// Lower case, without port and trailing dot, possibly starting with `*.`; `None` matches every host.
    pub host: Option<String>,
    /// Matches whole segments: `/api` matches `/api` and `/api/x`, not `/apix`. `/` matches all.
    pub path: String,
    pub to: ProcessKey,
    #[serde(default)]
    pub options: Arc<RouteOptions>,
}

/// The backends of a process and how to balance over them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub backends: Vec<Backend>,
    /// An instance is starting, or is desired but missing, so holding a connection may be worthwhile.
    pub expected: bool,
    /// No instance is ready and an old one is still draining; its replacement may have to wait for it.
    pub leaving: bool,
    /// Traffic weights by release, regardless of where its instances run. The share of a release with no
    /// ready instance goes to the others. If empty, all instances are treated equally.
    pub shares: BTreeMap<ReleaseNumber, u32>,
    /// Clients stay with the release that first served them.
    pub sticky: bool,
    /// It scales to zero: a waiting request starts it, and may wait longer than usual.
    #[serde(default)]
    pub on_demand: bool,
    /// With `on_demand` or `chosen`: how long a request waits. `None` for the proxy's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wake_timeout_ms: Option<u64>,
    /// For a database: only these instances may be backends, and connections to any other are reset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<Vec<InstanceId>>,
    /// Set for an outside service, which has no `backends`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outside: Option<Arc<outside::Outside>>,
    /// `None` while no response may come from a cache, as during a rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cached_release: Option<cache::SoleRelease>,
}

/// A ready instance. (instance, attempt) names it; an address alone never does, since
/// addresses are used again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Backend {
    pub instance: InstanceId,
    pub attempt: u32,
    pub place: BackendLocation,
    /// The instance's release, for traffic splits.
    pub release: ReleaseNumber,
}

/// The location of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BackendLocation {
    /// On the table's own node, at this address.
    Here(SocketAddr),
    /// On another node, by a hop to its proxy, which alone knows the address.
    On(NodeId),
}

/// The difference between a table and a newer one. It holds only the services that differ, and the rules only
/// if they changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDelta {
    /// The version that this delta was made against.
    pub base: ViewVersion,
    pub version: ViewVersion,
    /// `None`: the rules stay as they are.
    pub rules: Option<Vec<Rule>>,
    pub changed: BTreeMap<ProcessKey, Service>,
    pub removed: Vec<ProcessKey>,
    pub node: Option<NodeId>,
    pub zone: Option<Zone>,
    /// The container subnet of `node`.
    #[serde(default)]
    pub subnet: Allocation,
    /// `None`: the peers stay as they are.
    pub peers: Option<BTreeMap<NodeId, Peer>>,
    pub internal_changed: BTreeMap<AppKey, Internal>,
    pub internal_removed: Vec<AppKey>,
}

/// Why a delta was not applied; the caller acts differently on each.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaRefused {
    /// The current table is at least as new: nothing to do.
    #[error("the table {offered:?} is not newer than {held:?}")]
    Stale { held: ViewVersion, offered: ViewVersion },
    /// Made against another base: ask for the whole table.
    #[error("the delta is against {base:?}, but {held:?} is held")]
    OtherBase { held: ViewVersion, base: ViewVersion },
}

impl RoutingTable {
    /// The backend's zone; `None` if its node is unknown.
    pub fn zone_of(&self, backend: &Backend) -> Option<&Zone> {
        match backend.place {
            BackendLocation::Here(_) => self.zone.as_ref(),
            BackendLocation::On(node) => self.peers.get(&node).map(|peer| &peer.zone),
        }
    }

    /// The first matching rule, by linear search. The proxy uses an index that is tested to give the same
    /// result.
    pub fn find(&self, host: &str, path: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.matches(host, path))
    }

    /// The delta from this table to `newer`.
    pub fn difference(&self, newer: &RoutingTable) -> TableDelta {
        let (changed, removed) = compare(&self.services, &newer.services);
        let (internal_changed, internal_removed) = compare(&self.internal, &newer.internal);
        TableDelta {
            base: self.version,
            version: newer.version,
            rules: (self.rules != newer.rules).then(|| newer.rules.clone()),
            changed,
            removed: match is_planted(Bug::KeepsWhatIsGone) {
                true => Vec::new(),
                false => removed,
            },
            node: newer.node,
            zone: newer.zone.clone(),
            subnet: newer.subnet,
            peers: (self.peers != newer.peers).then(|| newer.peers.clone()),
            internal_changed,
            internal_removed,
        }
    }

    /// Whether `delta` only replaces entries, as the steps of most deploys do. The rules, the nodes, the outside services,
    /// the sets of apps and processes, and their addresses and ports all stay.
    pub fn keeps_layout(&self, delta: &TableDelta) -> bool {
        let keeps_service = |(key, new): (&ProcessKey, &Service)| {
            self.services.get(key).is_some_and(|old| old.outside.is_none() && new.outside.is_none())
        };
        let keeps_address = |(key, new): (&AppKey, &Internal)| {
            let old = self.internal.get(key);
            old.is_some_and(|old| old.number == new.number && old.main == new.main && old.tcp == new.tcp)
        };

        delta.version.incarnation == self.version.incarnation
            && (delta.node, &delta.zone, delta.subnet) == (self.node, &self.zone, self.subnet)
            && delta.rules.is_none()
            && delta.peers.is_none()
            && delta.removed.is_empty()
            && delta.internal_removed.is_empty()
            && delta.changed.iter().all(keeps_service)
            && delta.internal_changed.iter().all(keeps_address)
    }

    /// Checks that [`Self::apply`] would accept `delta`.
    pub fn check_delta(&self, delta: &TableDelta) -> Result<(), DeltaRefused> {
        if delta.version <= self.version {
            return Err(DeltaRefused::Stale { held: self.version, offered: delta.version });
        }
        if delta.base != self.version && !is_planted(Bug::TakesAnyDifference) {
            return Err(DeltaRefused::OtherBase { held: self.version, base: delta.base });
        }
        Ok(())
    }

    /// Applies `delta` to this table.
    ///
    /// # Errors
    /// The delta is stale, or made against a table other than this; nothing was changed.
    pub fn apply(&mut self, delta: TableDelta) -> Result<(), DeltaRefused> {
        self.check_delta(&delta)?;
        if let Some(rules) = delta.rules {
            self.rules = rules;
        }
        for key in &delta.removed {
            self.services.remove(key);
        }

        self.services.extend(delta.changed);
        for key in &delta.internal_removed {
            self.internal.remove(key);
        }

        self.internal.extend(delta.internal_changed);
        if let Some(peers) = delta.peers {
            self.peers = peers;
        }
        self.node = delta.node;
        self.zone = delta.zone;
        self.subnet = delta.subnet;
        self.version = delta.version;

        Ok(())
    }
}

/// The entries that are new or differ, and the keys that are gone. It makes one pass, and looks nothing up.
fn compare<K: Ord + Clone, V: PartialEq + Clone>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> (BTreeMap<K, V>, Vec<K>) {
    let mut changed = BTreeMap::new();
    let mut removed = Vec::new();
    let mut old = old.iter().peekable();
    for (key, value) in new {
        // Equality comes first, because shared names make it cheap.
        let old_value = loop {
            if let Some((_, old_value)) = old.next_if(|(old_key, _)| *old_key == key) {
                break Some(old_value);
            }
            match old.next_if(|(old_key, _)| *old_key < key) {
                Some((gone, _)) => removed.push(gone.clone()),
                None => break None,
            }
        };
        if old_value != Some(value) {
            changed.insert(key.clone(), value.clone());
        }
    }

    removed.extend(old.map(|(gone, _)| gone.clone()));
    (changed, removed)
}

impl Rule {
    /// Checks host (as [`normal_host`] gives it) and path prefix. [`matcher::Matcher`] checks all conditions.
    pub fn matches(&self, host: &str, path: &str) -> bool {
        matcher::host_matches(self.host.as_deref(), host) && path_matches(&self.path, path)
    }
}

/// Whether `path` equals `rule` or is below it, by whole segments.
pub fn path_matches(rule: &str, path: &str) -> bool {
    path::strip_segments(rule, path.as_bytes()).is_some()
}

/// The host of an authority as rules spell it: lower case, without port and trailing dot;
/// `None` where it is no host (RFC 3986 §3.2.2, without percent-encoding, which no DNS name
/// needs, and without user information, which RFC 9110 §4.2.4 has recipients refuse).
pub fn normal_host(authority: &str) -> Option<Cow<'_, str>> {
    let host = if authority.starts_with('[') {
        let end = authority.find(']')?;
        let (host, port) = authority.split_at(end + 1);
        host[1..end].parse::<std::net::Ipv6Addr>().ok()?;
        check_port(port)?;
        host
    } else {
        let end = authority.find(':').unwrap_or(authority.len());
        let (host, port) = authority.split_at(end);
        check_port(port)?;
        let host = host.strip_suffix('.').unwrap_or(host);
        // Underscores are invalid in host names, but occur in practice and are harmless.
        let fits = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
        if !host.bytes().all(fits) || (host.is_empty() && !authority.is_empty()) {
            return None;
        }
        host
    };

    Some(if host.bytes().any(|b| b.is_ascii_uppercase()) {
        Cow::Owned(host.to_ascii_lowercase())
    } else {
        Cow::Borrowed(host)
    })
}

/// `""`, `":"` or `":8080"` (RFC 3986 allows the empty port).
fn check_port(port: &str) -> Option<()> {
    let Some(digits) = port.strip_prefix(':') else { return port.is_empty().then_some(()) };
    (digits.is_empty() || (digits.bytes().all(|b| b.is_ascii_digit()) && digits.parse::<u16>().is_ok()))
        .then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AppKey, AppName, ProcessName, TenantName};
    use proptest::prelude::*;

    fn key(app: &str) -> ProcessKey {
        ProcessKey {
            app: AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() },
            process: ProcessName::new("web").unwrap(),
        }
    }

    #[test]
    fn paths_match_by_whole_segments() {
        for (rule, path, expected) in [
            ("/", "/", true),
            ("/", "/anything", true),
            ("/", "*", true),
            ("/api", "/api", true),
            ("/api", "/api/x", true),
            ("/api/", "/api/x", true),
            ("/api/", "/api", true),
            ("/api", "/apix", false),
            ("/api", "/ap", false),
            ("/api", "/x/api", false),
            ("/a/b", "/a/b/c", true),
            ("/a/b", "/a", false),
        ] {
            assert_eq!(path_matches(rule, path), expected, "{rule} {path}");
        }
    }

    #[test]
    fn hosts_lose_port_case_and_trailing_dot() {
        for (given, expected) in [
            ("Shop.Localhost:8080", Some("shop.localhost")),
            ("shop.localhost.", Some("shop.localhost")),
            ("shop.localhost.:80", Some("shop.localhost")),
            ("shop:", Some("shop")),
            ("[::1]:80", Some("[::1]")),
            ("[::1]", Some("[::1]")),
            ("127.0.0.1:8080", Some("127.0.0.1")),
            ("", Some("")),
            (".", None),
            (":80", None),
            ("a b", None),
            ("a:b", None),
            ("a:99999", None),
            ("user@a", None),
            ("a/b", None),
            ("[::1", None),
            ("[x]", None),
            ("[::1]x", None),
            ("a:+1", None),
        ] {
            assert_eq!(normal_host(given).as_deref(), expected, "{given:?}");
        }
    }

    #[test]
    fn first_rule_in_order_wins() {
        let rule = |host: Option<&str>, path: &str, to: &str| Rule {
            host: host.map(str::to_owned),
            path: path.to_owned(),
            to: key(to),
            options: Default::default(),
        };
        let table = RoutingTable {
            rules: vec![rule(Some("a"), "/x", "one"), rule(Some("a"), "/", "two"), rule(None, "/", "rest")],
            ..Default::default()
        };
        for (host, path, expected) in
            [("a", "/x/y", "one"), ("a", "/y", "two"), ("b", "/x", "rest"), ("", "/", "rest")]
        {
            assert_eq!(table.find(host, path).map(|r| &r.to), Some(&key(expected)), "{host}{path}");
        }
    }

    fn tables() -> impl Strategy<Value = RoutingTable> {
        let app = proptest::sample::select(vec!["a", "b", "c", "d"]);
        let backend = (0u64..6, 0u32..3).prop_map(|(id, attempt)| Backend {
            instance: InstanceId(id),
            attempt,
            place: match id % 2 {
                0 => BackendLocation::Here(([127, 0, 0, 1], 1000 + id as u16).into()),
                _ => BackendLocation::On(NodeId(id.into())),
            },
            release: ReleaseNumber(1),
        });

        let peer = (any::<bool>(), proptest::sample::select(vec!["a", "b"])).prop_map(|(up, zone)| Peer {
            hops: vec!["127.0.0.1:7443".into()],
            zone: Zone::new(zone).unwrap(),
            up,
            endpoints: Endpoints::default(),
        });
        let peers = proptest::collection::btree_map((0u128..4).prop_map(NodeId), peer, 0..3);
        let service = (proptest::collection::vec(backend, 0..4), any::<bool>())
            .prop_map(|(backends, expected)| Service { backends, expected, ..Service::default() });

        let internal = (1u16..4, proptest::option::of(1u16..3)).prop_map(|(number, port)| Internal {
            number,
            main: port.map(|_| ProcessName::new("web").unwrap()),
            tcp: port.into_iter().map(|port| (port, ProcessName::new("web").unwrap())).collect(),
            ..Internal::default()
        });
        let internal =
            proptest::collection::btree_map(app.clone().prop_map(|app| key(app).app), internal, 0..4);

        let rule = (proptest::option::of(app.clone()), app.clone()).prop_map(|(host, to)| Rule {
            host: host.map(str::to_owned),
            path: "/".to_owned(),
            to: key(to),
            options: Default::default(),
        });

        (
            proptest::collection::vec(rule, 0..4),
            proptest::collection::btree_map(app.prop_map(key), service, 0..4),
            0u64..3,
            0u64..5,
            peers,
            internal,
        )
            .prop_map(|(rules, services, incarnation, index, peers, internal)| RoutingTable {
                version: ViewVersion { incarnation, index, own: 0 },
                rules,
                services,
                node: Some(NodeId(index.into())),
                zone: peers.values().next().map(|peer| peer.zone.clone()),
                subnet: if index == 0 { Allocation::Pending } else { Allocation::Unavailable },
                peers,
                internal,
            })
    }

    proptest! {
        #[test]
        fn applying_a_delta_yields_the_newer_table(older in tables(), newer in tables()) {
            let mut held = older.clone();
            let result = held.apply(older.difference(&newer));
            if newer.version > older.version {
                prop_assert_eq!(result, Ok(()));
                prop_assert_eq!(held, newer);
            } else {
                let stale = DeltaRefused::Stale { held: older.version, offered: newer.version };
                prop_assert_eq!(result, Err(stale));
                prop_assert_eq!(held, older);
            }
        }
    }

    #[test]
    fn only_replaced_entries_keep_the_layout() {
        let old = RoutingTable {
            services: [(key("a"), Service::default())].into(),
            internal: [(key("a").app, Internal::default())].into(),
            ..RoutingTable::default()
        };
        let keeps_layout = |change: fn(&mut RoutingTable)| {
            let mut new = old.clone();
            change(&mut new);
            old.keeps_layout(&old.difference(&new))
        };

        assert!(keeps_layout(|it| it.services.values_mut().for_each(|service| service.expected = true)));
        assert!(keeps_layout(|it| it.internal.values_mut().for_each(|app| app.callers.declared_only = true)));
        assert!(!keeps_layout(|it| it
            .services
            .values_mut()
            .for_each(|it| it.outside = Some(Arc::default()))));
        assert!(!keeps_layout(|it| it.internal.values_mut().for_each(|app| app.number = 2)));
        assert!(!keeps_layout(|it| drop(it.services.insert(key("b"), Service::default()))));
        assert!(!keeps_layout(|it| it.services.clear()));
        assert!(!keeps_layout(|it| it.internal.clear()));
        assert!(!keeps_layout(|it| it.version.incarnation = 2));
        assert!(!keeps_layout(|it| it.subnet = Allocation::Pending));
    }

    #[test]
    fn delta_with_wrong_base_version_is_rejected() {
        let at = |index| RoutingTable {
            version: ViewVersion { incarnation: 1, index, own: 0 },
            ..Default::default()
        };
        let mut held = at(1);
        let refused = held.apply(at(2).difference(&at(3))).unwrap_err();
        assert_eq!(refused, DeltaRefused::OtherBase { held: at(1).version, base: at(2).version });
        assert_eq!(held, at(1));
    }
}
