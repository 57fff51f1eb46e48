//! Forward and reverse lookup of the apps in the routing table. Pure.
//!
//! An app of another tenant has a name only for callers that it allows or that depend on it.

use super::instances::{ALL, Instances, Reach, split_host_name};
use super::projects::Projects;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::instances::parse_address;
use nodectl_model::routes::internal::{
    API_ADDRESS, API_HOST, DOMAIN, Internal, TENANT_ZONE, qualified_host, range,
};
use nodectl_model::routes::matcher::host_matches;
use nodectl_model::routes::policy::{Caller, CallerPolicy};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The names of one table.
#[derive(Debug, Default)]
pub struct Names {
    apps: BTreeMap<AppKey, App>,
    by_number: BTreeMap<u16, AppKey>,
    /// From a container's address to that of its slot.
    containers: BTreeMap<Ipv4Addr, Ipv4Addr>,
    projects: Projects,
    /// The public hosts, which may be wildcards, each with its app.
    routes: Vec<(String, AppKey)>,
    reach: Reach,
    /// Stands in for an unknown source while all apps are in the default tenant.
    unknown: Option<Caller>,
}

#[derive(Debug)]
struct App {
    address: Ipv4Addr,
    callers: CallerPolicy,
    instances: Instances,
    /// Each serving process, with the port on the app's address that routes to it, if any.
    processes: BTreeMap<String, Option<u16>>,
}

/// The result of looking up a name in our zones.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// There is no such name.
    Nothing,
    /// The name exists but has no records, or only names below it do.
    Empty,
    /// `internal.` itself, or the apps' addresses' reverse zone.
    Apex,
    Address(Ipv4Addr),
    /// The instances of a process.
    Addresses(Vec<Ipv4Addr>),
    Service {
        port: u16,
        target: String,
    },
    Pointer(String),
}

impl Names {
    pub fn of(table: &RoutingTable) -> Self {
        let unknown = (!table.has_tenants()).then(|| Caller::of_tenant(TenantName::default_tenant()));
        let mut names =
            Self { unknown, projects: Projects::of(table), reach: Reach::of(table), ..Self::default() };
        for (key, internal) in &table.internal {
            let app = App {
                address: internal.address(),
                callers: internal.callers.clone(),
                instances: Instances { app_number: internal.number, slots: internal.slots.clone() },
                processes: BTreeMap::new(),
            };
            names.containers.extend(app.instances.containers(&names.reach));
            names.by_number.insert(internal.number, key.clone());
            names.apps.insert(key.clone(), app);
        }

        names.routes =
            table.rules.iter().filter_map(|it| Some((it.host.clone()?, it.to.app.clone()))).collect();
        for key in table.services.keys() {
            if let Some((app, internal)) = names.apps.get_mut(&key.app).zip(table.internal.get(&key.app)) {
                let port = port_of(internal, key.process.as_str());
                app.processes.insert(key.process.to_string(), port);
            }
        }

        names
    }

    /// Looks up `labels` (the first one first, in lower case, without the root) for `caller`; `None`: the
    /// name is not ours.
    pub fn find(&self, caller: Option<&Caller>, labels: &[Vec<u8>]) -> Option<Found> {
        let caller = caller.or(self.unknown.as_ref());
        let labels: Vec<&[u8]> = labels.iter().map(Vec::as_slice).collect();
        // Every container resolves it, so that the proxy can tell a denied one the remedy.
        if labels.iter().copied().eq(API_HOST.split('.').map(str::as_bytes)) {
            return Some(Found::Address(API_ADDRESS));
        }
        if let Some(address) = caller.and_then(|caller| self.projects.find(caller, &labels)) {
            return Some(Found::Address(address));
        }
        if let Some(host) = reverse(&labels) {
            return Some(self.pointer(caller, host));
        }
        if let Some(address) = reverse_address(&labels) {
            let is_ours = self.containers.contains_key(&address)
                || parse_address(address).is_some()
                || self.reach.is_assigned(address);
            let name = caller.and_then(|caller| self.instance_name(caller, address));
            return is_ours.then(|| name.map_or(Found::Nothing, Found::Pointer));
        }

        let (last, rest) = labels.split_last()?;
        if *last != DOMAIN.as_bytes() {
            return self.route_for_rehearsal(caller?, &labels).map(Found::Address);
        }

        // A label that is not UTF-8 cannot be one of our names.
        let Ok(rest) = rest.iter().map(|label| std::str::from_utf8(label)).collect::<Result<Vec<_>, _>>()
        else {
            return Some(Found::Nothing);
        };

        let (below, app, tenant) = match rest.as_slice() {
            [] => return Some(Found::Apex),
            // `_web._tcp.tenant.internal` belongs to an app named `tenant`.
            [below @ .., app, tenant, TENANT_ZONE] if *tenant != "_tcp" => (below, *app, Some(*tenant)),
            [below @ .., app] => (below, *app, None),
        };
        match caller.and_then(|caller| self.visible_app(caller, tenant, app)) {
            Some((app, host)) => Some(app.find(below, host, &self.reach).unwrap_or(Found::Nothing)),
            None if below.is_empty() => {
                let address = caller.and_then(|caller| self.host_name_address(caller, tenant, app));
                Some(address.map_or(Found::Nothing, Found::Address))
            }
            // Clouds and companies have zones here too, such as `ec2.internal`. A name directly under
            // `internal` stays ours: an upstream denial would be cached long after the app is deployed.
            None if tenant.is_none() => None,
            None => Some(Found::Nothing),
        }
    }

    /// Leads a rehearsal from a public host of its tenant to that app's internal address, where the policy applies.
    /// A balancer in front of the cluster would pass it for a visitor.
    fn route_for_rehearsal(&self, caller: &Caller, labels: &[&[u8]]) -> Option<Ipv4Addr> {
        if !caller.is_rehearsal {
            return None;
        }

        let name = String::from_utf8(labels.join(&b'.')).ok()?;
        let mut own = self.routes.iter().filter(|(_, app)| app.tenant == caller.tenant);
        let (_, app) = own.find(|(host, _)| host_matches(Some(host), &name))?;
        Some(self.apps.get(app)?.address)
    }

    /// Lists the caller under the address that it asks `from`. A member looks for its peers before the table has its
    /// address, and would take itself for one of them.
    pub fn correct_own_address(&self, addresses: &mut [Ipv4Addr], caller: &Caller, from: Ipv4Addr) {
        let listed = self.listed_address(caller);
        if let Some(own) = addresses.iter_mut().find(|address| Some(**address) == listed) {
            *own = from;
        }
    }

    /// Answers a caller's reverse lookup of the address that it asks `from`, for the same reason.
    pub fn find_own_name(&self, caller: &Caller, from: Ipv4Addr, labels: &[Vec<u8>]) -> Option<Found> {
        let labels: Vec<&[u8]> = labels.iter().map(Vec::as_slice).collect();
        reverse_address(&labels).filter(|address| *address == from)?;
        self.instance_name(caller, self.listed_address(caller)?).map(Found::Pointer)
    }

    fn listed_address(&self, caller: &Caller) -> Option<Ipv4Addr> {
        let app = self.apps.get(&AppKey { tenant: caller.tenant.clone(), app: caller.app.clone()? })?;
        app.instances.local_address(caller.instance?)
    }

    /// The name of the instance whose container or slot has the address. Within a tenant, it is `NODECTL_HOST`.
    fn instance_name(&self, caller: &Caller, address: Ipv4Addr) -> Option<String> {
        let (number, index) = parse_address(self.containers.get(&address).copied().unwrap_or(address))?;
        let key = self.by_number.get(&number)?;
        let app = self.apps.get(key).filter(|app| app.callers.is_visible_to(caller, key))?;
        Some(format!("{}.{}", app.instances.labels(index)?, host_for(caller, key)))
    }

    /// Returns an app with its name for `caller`. Without `tenant`, the app is in the caller's own.
    fn visible_app(&self, caller: &Caller, tenant: Option<&str>, app: &str) -> Option<(&App, String)> {
        let tenant = tenant.map_or_else(|| Ok(caller.tenant.clone()), TenantName::new).ok()?;
        let key = AppKey { tenant, app: AppName::new(app).ok()? };
        let app = self.apps.get(&key).filter(|app| app.callers.is_visible_to(caller, &key))?;
        Some((app, host_for(caller, &key)))
    }

    /// Resolves a container's host name, such as `db-web-2`. If several instances have it, it refers to the one in
    /// the caller's app, or else to none.
    fn host_name_address(&self, caller: &Caller, tenant: Option<&str>, label: &str) -> Option<Ipv4Addr> {
        let is_own_tenant = tenant.is_none_or(|tenant| tenant == caller.tenant.as_str());
        let mut found = Vec::new();
        for (name, process, slot) in split_host_name(label) {
            let address = self
                .visible_app(caller, tenant, name)
                .and_then(|(app, _)| app.instances.address(process, slot));
            if address.is_some()
                && is_own_tenant
                && caller.app.as_ref().is_some_and(|own| own.as_str() == name)
            {
                return address;
            }
            found.extend(address);
        }

        found.pop().filter(|_| found.is_empty())
    }

    /// Reverse lookup. `host` holds the address's host octets, as many as the name gives.
    fn pointer(&self, caller: Option<&Caller>, host: Vec<u8>) -> Found {
        let name = |key: &AppKey| {
            let caller = caller?;
            self.apps.get(key)?.callers.is_visible_to(caller, key).then(|| host_for(caller, key))
        };
        match host[..] {
            [] => Found::Apex,
            [third] => {
                let numbers = u16::from_be_bytes([third, 0])..=u16::from_be_bytes([third, u8::MAX]);
                let has_any = self.by_number.range(numbers).any(|(_, key)| name(key).is_some());
                if has_any { Found::Empty } else { Found::Nothing }
            }
            [third, fourth] => {
                let key = self.by_number.get(&u16::from_be_bytes([third, fourth]));
                key.and_then(name).map_or(Found::Nothing, Found::Pointer)
            }
            _ => Found::Nothing,
        }
    }
}

impl App {
    /// Looks up the labels before the app's own name, which is `host`.
    fn find(&self, labels: &[&str], host: String, reach: &Reach) -> Option<Found> {
        match labels {
            [] => Some(Found::Address(self.address)),
            ["_tcp"] => Some(Found::Empty),
            [process] if self.processes.contains_key(*process) => {
                Some(Found::Address(self.instances.service_address(process).unwrap_or(self.address)))
            }
            // NXDOMAIN would deny the names below it too (RFC 8020).
            [process] => self.instances.has_process(process).then_some(Found::Empty),
            [service, "_tcp"] => {
                let port = (*self.processes.get(service.strip_prefix('_')?)?)?;
                Some(Found::Service { port, target: host })
            }
            [ALL, process] => {
                let exists = self.instances.has_process(process) || self.processes.contains_key(*process);
                exists.then(|| Found::Addresses(self.instances.all(process, reach)))
            }
            [slot, process] => self.instances.address(process, slot).map(Found::Address),
            _ => None,
        }
    }
}

/// The shortest absolute name by which `caller` reaches an app.
fn host_for(caller: &Caller, key: &AppKey) -> String {
    if key.tenant == caller.tenant {
        format!("{}.{DOMAIN}.", key.app)
    } else {
        format!("{}.", qualified_host(key))
    }
}

/// Returns the port on the app's address that routes to a process: its TCP service's port, or else the HTTP
/// port if it is the main process.
fn port_of(internal: &Internal, process: &str) -> Option<u16> {
    let tcp = internal.tcp.iter().find(|(_, to)| to.as_str() == process).map(|(port, _)| *port);
    let is_main = internal.main.as_ref().is_some_and(|main| main.as_str() == process);
    tcp.or(is_main.then_some(nodectl_model::routes::internal::HTTP_PORT))
}

/// Parses a name in the reverse zone of app addresses (RFC 1035 §3.5) into its host octets, in address order.
/// Invalid labels yield three octets, which match no address.
fn reverse(labels: &[&[u8]]) -> Option<Vec<u8>> {
    let [one, two, ..] = range().0.octets();
    let suffix = [two.to_string(), one.to_string(), "in-addr".into(), "arpa".into()];
    let at = labels.len().checked_sub(suffix.len())?;
    let (host, zone) = labels.split_at(at);
    if !zone.iter().zip(&suffix).all(|(label, expected)| *label == expected.as_bytes()) {
        return None;
    }

    let octets: Option<Vec<u8>> = host.iter().rev().copied().map(parse_octet).collect();
    Some(octets.unwrap_or_else(|| vec![0; 3]))
}

/// Parses the reverse name of a whole IPv4 address.
fn reverse_address(labels: &[&[u8]]) -> Option<Ipv4Addr> {
    let [fourth, third, second, first, b"in-addr", b"arpa"] = *labels else { return None };
    Some(Ipv4Addr::new(parse_octet(first)?, parse_octet(second)?, parse_octet(third)?, parse_octet(fourth)?))
}

fn parse_octet(label: &[u8]) -> Option<u8> {
    let text = std::str::from_utf8(label).ok()?;
    let octet: u8 = text.parse().ok()?;
    (octet.to_string() == text).then_some(octet)
}

/// Returns the zone of one of our names, which is the owner name of its SOA record.
pub fn zone_of(labels: &[Vec<u8>]) -> String {
    match labels {
        [.., second, first, _, last] if last == b"arpa" => {
            format!("{}.{}.in-addr.arpa.", second.escape_ascii(), first.escape_ascii())
        }
        _ => format!("{DOMAIN}."),
    }
}
