//! The routing table as one worker uses it: an index by host, and the worker's own backends
//! behind each service. Built anew from each table; backends that stay keep their pools.

use super::backend::Backend;
use super::balance::Balance;
use super::parking::Queue;
use super::stats::ServiceCounters;
use super::sticky;
use crate::model::ids::{ProcessKey, ProcessName, ViewVersion};
use crate::model::routes::internal::parse_host;
use crate::model::routes::{self, Backend as Listed, RoutingTable, path_matches};
use std::collections::HashMap;
use std::rc::Rc;

#[derive(Debug)]
pub struct Table {
    pub version: ViewVersion,
    /// Rules of one host, each with its place in the whole order.
    by_host: HashMap<Box<str>, Vec<Rule>>,
    any_host: Vec<Rule>,
    services: Vec<Rc<Service>>,
    /// By the number in their address.
    inside: HashMap<u16, Inside>,
}

/// What an app's address leads to.
#[derive(Debug)]
pub struct Inside {
    name: Box<str>,
    main: Option<Rc<Service>>,
    processes: HashMap<Box<str>, Rc<Service>>,
    tcp: HashMap<u16, Rc<Service>>,
}

#[derive(Debug)]
struct Rule {
    place: usize,
    path: Box<str>,
    service: usize,
}

/// A process with its backends.
#[derive(Debug)]
pub struct Service {
    pub key: ProcessKey,
    pub backends: Balance,
    pub counters: Rc<ServiceCounters>,
    pub queue: Rc<Queue>,
    /// One is on its way, or wanted.
    pub expected: bool,
    /// One of before has not gone yet, and may have to first.
    pub leaving: bool,
    /// By which people stay with their release, if there is more than one to have.
    pub cookie: Option<Box<str>>,
}

/// What a worker has of a service beyond its tables.
#[derive(Clone, Debug, Default)]
pub struct Lasting {
    pub counters: Rc<ServiceCounters>,
    pub queue: Rc<Queue>,
}

impl Table {
    /// `backend` and `lasting` give what the worker already has, or something new; `random` by chance.
    pub fn build(
        table: &RoutingTable,
        mut backend: impl FnMut(&Listed) -> Rc<Backend>,
        mut lasting: impl FnMut(&ProcessKey) -> Lasting,
        random: impl Fn() -> u64,
    ) -> Self {
        let mut places = HashMap::new();
        let mut services = Vec::new();
        for (key, service) in &table.services {
            places.insert(key, services.len());
            let near = |listed: &Listed| table.zone.is_none() || table.zone_of(listed) == table.zone.as_ref();
            let backends = service.backends.iter().map(|listed| (backend(listed), near(listed))).collect();
            services.push(Rc::new(Service::new(key, backends, lasting(key), service, &random)));
        }
        let mut by_host: HashMap<Box<str>, Vec<Rule>> = HashMap::new();
        let mut any_host = Vec::new();
        for (place, rule) in table.rules.iter().enumerate() {
            // A rule may come before its service: then it leads to a service without backends.
            let service = *places.entry(&rule.to).or_insert_with(|| {
                let (key, none) = (&rule.to, routes::Service::default());
                services.push(Rc::new(Service::new(key, Vec::new(), lasting(key), &none, &random)));
                services.len() - 1
            });
            let entry = Rule { place, path: rule.path.as_str().into(), service };
            match &rule.host {
                Some(host) => by_host.entry(host.as_str().into()).or_default().push(entry),
                None => any_host.push(entry),
            }
        }
        let inside = inside(table, |key| places.get(key).map(|at| Rc::clone(&services[*at])));
        Self { version: table.version, by_host, any_host, services, inside }
    }

    pub fn services(&self) -> impl Iterator<Item = &Rc<Service>> {
        self.services.iter()
    }

    pub fn inside(&self, number: u16) -> Option<&Inside> {
        self.inside.get(&number)
    }

    /// The service that the first matching rule leads to; as `RoutingTable::find`.
    pub fn find(&self, host: &str, path: &str) -> Option<&Rc<Service>> {
        let first = |rules: &'_ [Rule]| rules.iter().position(|rule| path_matches(&rule.path, path));
        let own = self.by_host.get(host).and_then(|rules| first(rules).map(|at| &rules[at]));
        let any = first(&self.any_host).map(|at| &self.any_host[at]);
        let rule = match (own, any) {
            (Some(own), Some(any)) => Some(if own.place < any.place { own } else { any }),
            (own, any) => own.or(any),
        };
        rule.map(|rule| &self.services[rule.service])
    }
}

fn inside(
    table: &RoutingTable,
    service: impl Fn(&ProcessKey) -> Option<Rc<Service>>,
) -> HashMap<u16, Inside> {
    let mut inside = HashMap::new();
    let mut app_of = HashMap::new();
    for (app, listed) in &table.internal {
        let of = |process: &ProcessName| service(&ProcessKey { app: app.clone(), process: process.clone() });
        let tcp = listed.tcp.iter().filter_map(|(port, process)| Some((*port, of(process)?)));
        let entry = Inside {
            name: app.app.as_str().into(),
            main: listed.main.as_ref().and_then(of),
            processes: HashMap::new(),
            tcp: tcp.collect(),
        };
        inside.insert(listed.number, entry);
        app_of.insert(app, listed.number);
    }
    for key in table.services.keys() {
        let app = app_of.get(&key.app).and_then(|number| inside.get_mut(number));
        if let Some((app, service)) = app.zip(service(key)) {
            app.processes.insert(key.process.as_str().into(), service);
        }
    }
    inside
}

impl Inside {
    /// Whom a host means at this address: `APP.internal`, `PROCESS.APP.internal`. An error if it
    /// is not of this app.
    pub fn find(&self, host: &str) -> Result<Option<&Rc<Service>>, Elsewhere> {
        match parse_host(host) {
            Some((None, app)) if app == &*self.name => Ok(self.main.as_ref()),
            Some((Some(process), app)) if app == &*self.name => Ok(self.processes.get(process)),
            _ => Err(Elsewhere),
        }
    }

    pub fn tcp(&self, port: u16) -> Option<&Rc<Service>> {
        self.tcp.get(&port)
    }
}

/// The host is not one of the app whose address was connected to.
#[derive(Debug, PartialEq, Eq)]
pub struct Elsewhere;

impl Service {
    fn new(
        key: &ProcessKey,
        backends: Vec<(Rc<Backend>, bool)>,
        lasting: Lasting,
        listed: &routes::Service,
        random: impl Fn() -> u64,
    ) -> Self {
        let Lasting { counters, queue } = lasting;
        counters.releases.has(&listed.backends.iter().map(|backend| backend.release).collect());
        let backends = Balance::new(backends, &listed.shares, random);
        let cookie = (listed.sticky && backends.is_split()).then(|| sticky::name(key).into());
        let (expected, leaving) = (listed.expected, listed.leaving);
        Self { key: key.clone(), backends, counters, queue, expected, leaving, cookie }
    }

    /// Whether somebody may come for a request that nobody takes now: one is on its way, or was there a
    /// moment ago, and a newer table will say what became of it.
    pub fn may_come(&self) -> bool {
        self.expected || self.backends.iter().next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{AppKey, AppName, ProcessName, TenantName};
    use crate::model::routes as model;
    use proptest::prelude::*;

    fn key(app: &str) -> ProcessKey {
        ProcessKey {
            app: AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() },
            process: ProcessName::new("web").unwrap(),
        }
    }

    fn build(table: &RoutingTable) -> Table {
        Table::build(table, |_| unreachable!("no backends"), |_| Lasting::default(), || 0)
    }

    #[test]
    fn rule_without_service_leads_to_one_without_backends() {
        let rule =
            model::Rule { host: None, path: "/".into(), to: key("later"), options: Default::default() };
        let table = build(&RoutingTable { rules: vec![rule], ..Default::default() });
        assert!(table.find("x", "/").unwrap().backends.iter().next().is_none());
    }

    #[test]
    fn an_address_serves_its_own_apps_names_alone() {
        let web = ProcessName::new("web").unwrap();
        let internal = model::internal::Internal {
            number: 7,
            main: Some(web.clone()),
            tcp: [(5432, web), (1, ProcessName::new("gone").unwrap())].into(),
        };
        let table = RoutingTable {
            internal: [(key("shop").app, internal)].into(),
            services: [(key("shop"), model::Service::default())].into(),
            ..Default::default()
        };
        let table = build(&table);
        let shop = table.inside(7).unwrap();
        for host in ["shop.internal", "web.shop.internal"] {
            assert_eq!(shop.find(host).unwrap().map(|service| &service.key), Some(&key("shop")), "{host}");
        }
        assert!(shop.find("api.shop.internal").unwrap().is_none());
        for host in ["other.internal", "shop.localhost", "shop", "", "240.209.0.7", "a.web.shop.internal"] {
            assert_eq!(shop.find(host).unwrap_err(), Elsewhere, "{host}");
        }
        assert!(shop.tcp(5432).is_some() && shop.tcp(80).is_none() && shop.tcp(1).is_none());
        assert!(table.inside(8).is_none());
    }

    proptest! {
        #[test]
        fn index_finds_what_looking_at_each_rule_finds(
            rules in proptest::collection::vec((
                proptest::option::of(proptest::sample::select(vec!["a", "b"])),
                proptest::sample::select(vec!["/", "/x", "/x/y", "/z"]),
                proptest::sample::select(vec!["one", "two", "three"]),
            ), 0..8),
            host in proptest::sample::select(vec!["a", "b", "c"]),
            path in proptest::sample::select(vec!["/", "/x", "/x/y/z", "/xy", "*"]),
        ) {
            let rules = rules.into_iter().map(|(host, path, to)| model::Rule {
                host: host.map(str::to_owned), path: path.to_owned(), to: key(to), options: Default::default() });
            let table = RoutingTable { rules: rules.collect(), ..Default::default() };
            let found = build(&table).find(host, path).map(|service| service.key.clone());
            prop_assert_eq!(found, table.find(host, path).map(|rule| rule.to.clone()));
        }
    }
}
