//! One worker's view of the routing table: an index by host, and the worker's own backends for each service.
//! `build.rs` makes it from each table; backends that remain keep their pools.

mod build;

use super::access::Access;
use super::by_address::Subnets;
use super::cache;
use super::http::pages::Problem;
use super::outside::share::Share;
use super::routing::access_log::AccessLog;
use super::routing::{InternalRoutes, Route};
use super::stats::ServiceCounters;
use super::upstream::backend::Backend;
use super::upstream::balance::Balance;
use super::upstream::departed::Departed;
use super::upstream::pending::{ON_DEMAND_TIMEOUT, Queue};
use super::upstream::sticky;
use build::Layout;
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessKey, ViewVersion};
use nodectl_model::routes;
use nodectl_model::routes::instances::NamedSlots;
use nodectl_model::routes::internal::is_internal;
use nodectl_model::routes::matcher::RequestFacts;
use nodectl_model::routes::outside::Outside;
use nodectl_model::routes::project::{ProjectService, SERVICE_INDEX};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

/// A clone shares all routes and services.
#[derive(Clone, Debug)]
pub struct Table {
    pub version: ViewVersion,
    pub node: Option<NodeId>,
    pub has_peers: bool,
    pub subnets: Rc<Subnets>,
    layout: Rc<Layout>,
    routes: Vec<Rc<Route>>,
    services: BTreeMap<AppKey, Rc<[Rc<Service>]>>,
    /// Apps by the number in their internal address.
    inside: HashMap<u16, Rc<Inside>>,
    /// For each outside service whose app has a share: that app's process.
    shared_with: HashMap<ProcessKey, ProcessKey>,
}

/// The entries of a table that the next one replaces.
#[derive(Debug, Default)]
pub struct Replaced {
    pub services: Vec<Rc<Service>>,
    inside: Vec<(u16, Rc<Inside>)>,
}

/// The policy, routes and TCP services at an app's internal address.
#[derive(Debug)]
pub struct Inside {
    pub access: Access,
    pub routes: InternalRoutes,
    /// The identity headers that other apps may not send to it.
    pub trusted_headers: Option<Rc<BTreeSet<String>>>,
    pub slots: NamedSlots,
    tcp: HashMap<u16, Rc<Service>>,
    /// The services that have an address of their own, by its index.
    by_index: HashMap<u16, Rc<Service>>,
    /// For the ports in `tcp` that do not lead to their process's own port: the port in the container.
    pub target_ports: BTreeMap<u16, u16>,
    /// The app as a service of its project, with the backends of a process that has a port.
    pub project: Option<(Arc<ProjectService>, Option<Rc<Service>>)>,
}

/// A process with its backends.
#[derive(Debug)]
pub struct Service {
    pub key: ProcessKey,
    pub backends: Balance,
    pub departed: Rc<Departed>,
    pub counters: Rc<ServiceCounters>,
    pub queue: Rc<Queue>,
    pub log: Rc<AccessLog>,
    pub newest: Rc<RefCell<Weak<Service>>>,
    pub has_restricted_route: Cell<bool>,
    /// An instance is starting or is wanted.
    pub expected: bool,
    /// A previous instance is still stopping, and may have to exit before the next starts.
    pub leaving: bool,
    /// It scales to zero, and a waiting request starts it.
    pub on_demand: bool,
    /// With `on_demand` or `chosen`: how long a request waits.
    pub wake_timeout: Duration,
    /// For a database: the only instances that may keep their connections.
    pub chosen: Option<Vec<InstanceId>>,
    /// The name of the release affinity cookie, if the service is sticky and its traffic is split.
    pub cookie: Option<Box<str>>,
    pub outside: Option<Arc<Outside>>,
    /// Set for an outside service whose app has or had a share.
    pub share: Option<Share>,
    pub cached_release: Option<cache::Release>,
}

/// A worker's state for a service, which outlives routing tables.
#[derive(Clone, Debug, Default)]
pub struct ServiceState {
    pub counters: Rc<ServiceCounters>,
    pub queue: Rc<Queue>,
    pub log: Rc<AccessLog>,
    pub departed: Rc<Departed>,
    /// For an outside service: the last app that had a share.
    last_app: Rc<RefCell<Option<AppKey>>>,
    newest: Rc<RefCell<Weak<Service>>>,
}

impl Table {
    pub fn services(&self) -> impl Iterator<Item = &Rc<Service>> {
        self.services.values().flat_map(|services| services.iter())
    }

    pub fn inside(&self, number: u16) -> Option<&Inside> {
        self.inside.get(&number).map(Rc::as_ref)
    }

    pub fn number_of(&self, app: &AppKey) -> Option<u16> {
        self.layout.numbers.get(app).copied()
    }

    pub fn inside_of(&self, app: &AppKey) -> Option<&Inside> {
        self.inside(self.number_of(app)?)
    }

    /// The entries that [`Table::build`] replaces when the apps in `changed` have changed; `None` stands for all.
    pub fn replaced_by(&self, changed: Option<&BTreeSet<AppKey>>) -> Replaced {
        let mut replaced = Replaced::default();
        for app in self.layout.affected_by(changed) {
            replaced.services.extend(self.services.get(app).into_iter().flat_map(|it| it.iter().cloned()));
            let address = self.number_of(app).and_then(|number| self.inside.get_key_value(&number));
            replaced.inside.extend(address.map(|(number, inside)| (*number, Rc::clone(inside))));
        }
        replaced
    }

    /// Whether an address of `old` has another policy in this table.
    pub fn changes_policy_of(&self, old: &Replaced) -> bool {
        old.inside
            .iter()
            .any(|(number, old)| self.inside(*number).is_some_and(|new| new.access != old.access))
    }

    /// Whether a route names `host`, exactly or with a wildcard.
    pub fn has_host(&self, host: &str) -> bool {
        self.layout.index.has_host(host)
    }

    /// Returns the first route that matches a public request. `draw` decides for routes with a percentage.
    ///
    /// # Errors
    /// No route matches, or the path is spelled so that it could bypass one with access restrictions.
    pub fn find(
        &self,
        request: &RequestFacts<'_>,
        draw: impl Fn(&Route) -> bool,
    ) -> Result<&Rc<Route>, Problem> {
        let matching = |request: &RequestFacts<'_>| {
            let accepts =
                |route: &Route| route.is_plain || (route.matcher.check(request).is_ok() && draw(route));
            self.layout
                .index
                .find(request.host, request.path, |at| accepts(&self.routes[at]))
                .map(|at| &self.routes[at])
        };
        let shares_target = |route: &Route, other: &routes::Rule| {
            self.final_target(&other.to) == self.final_target(&route.service.key)
        };
        let first = |request: &RequestFacts<'_>| {
            let route = matching(request)?;
            if !route.service.has_restricted_route.get() {
                return Some(route);
            }
            let guard = route.matcher.guard_of_suffix(
                request,
                |other| matching(other).map(|found| (found, &found.matcher.rule)),
                |other| shares_target(route, other),
            );
            Some(guard.unwrap_or(route))
        };

        let route = first(request).filter(|_| !is_internal(request.host));
        let route = route.ok_or_else(|| Problem::NoRule { host: request.host.to_owned() })?;
        if route.service.has_restricted_route.get()
            && route.matcher.is_ambiguous_among(
                request,
                |other| first(other).map(|route| &route.matcher),
                |other| shares_target(route, other),
            )
        {
            return Err(Problem::Malformed("its path is ambiguous"));
        }

        Ok(route)
    }

    fn final_target<'a>(&'a self, key: &'a ProcessKey) -> &'a ProcessKey {
        self.shared_with.get(key).unwrap_or(key)
    }
}

impl Inside {
    pub fn tcp(&self, port: u16) -> Option<&Rc<Service>> {
        self.tcp.get(&port)
    }

    /// The service behind the address with this index, unless that is a single instance's.
    pub fn service_at(&self, index: u16) -> Option<&Rc<Service>> {
        self.by_index.get(&index)
    }

    /// Whether the address with this index leads to a whole process, and not to a single instance.
    pub fn is_service_address(&self, index: u16) -> bool {
        self.by_index.contains_key(&index) || (index == SERVICE_INDEX && self.project.is_some())
    }
}

impl Service {
    fn new(
        key: &ProcessKey,
        backends: Vec<(Rc<Backend>, bool)>,
        lasting: ServiceState,
        listed: &routes::Service,
        random: impl Fn() -> u64,
    ) -> Self {
        let ServiceState { counters, queue, log, departed, newest, .. } = lasting;
        counters.releases.has(&listed.backends.iter().map(|backend| backend.release).collect());

        let backends = Balance::new(backends, &listed.shares, random);
        backends.with_share().for_each(|backend| backend.had_share.set(true));
        let cookie = (listed.sticky && backends.is_split()).then(|| sticky::name(key).into());
        let (expected, leaving) = (listed.expected, listed.leaving);

        Self {
            key: key.clone(),
            backends,
            departed,
            counters,
            queue,
            log,
            newest,
            has_restricted_route: Cell::new(false),
            expected,
            leaving,
            on_demand: listed.on_demand,
            wake_timeout: listed.wake_timeout_ms.map_or(ON_DEMAND_TIMEOUT, Duration::from_millis),
            chosen: listed.chosen.clone(),
            cookie,
            outside: listed.outside.clone(),
            share: None,
            cached_release: None,
        }
    }

    /// Returns this service as the newest table has it.
    pub fn newest(&self) -> Option<Rc<Service>> {
        self.newest.borrow().upgrade()
    }

    /// Returns the backends that the table lists, including those of a side without a share.
    pub fn listed_backends(&self) -> impl Iterator<Item = &Rc<Backend>> {
        self.backends.iter().chain(self.share.iter().flat_map(|share| &share.idle))
    }

    /// Returns the listed and the departed backends.
    pub fn recent_backends(&self) -> impl Iterator<Item = Rc<Backend>> {
        self.listed_backends().cloned().chain(self.departed.backends())
    }

    pub fn may_run_several_releases(&self) -> bool {
        self.backends.has_several_releases || !self.departed.is_empty() || self.share.is_some()
    }

    /// Whether it has scaled to zero, so that only a waiting request gets it an instance.
    #[inline]
    pub fn is_asleep(&self) -> bool {
        self.on_demand && self.expected && self.backends.iter().next().is_none()
    }

    /// Whether a request that no backend accepts is worth queueing: an instance is expected, or one is still
    /// listed and a newer table will report its state.
    pub fn may_come(&self) -> bool {
        self.expected || self.backends.iter().next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};
    use nodectl_model::routes::{self as model, RoutingTable};

    fn key(app: &str) -> ProcessKey {
        ProcessKey {
            app: AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() },
            process: ProcessName::new("web").unwrap(),
        }
    }

    fn get<'a>(host: &'a str, path: &'a str) -> RequestFacts<'a> {
        static HEADERS: std::sync::LazyLock<http::HeaderMap> = std::sync::LazyLock::new(Default::default);
        RequestFacts {
            host,
            method: "GET",
            raw_path: path,
            path: path.as_bytes(),
            query: "",
            headers: &HEADERS,
        }
    }

    fn build(table: &RoutingTable) -> Table {
        Table::build(table, None, |_, _| unreachable!("no backends"), |_| ServiceState::default(), || 0)
    }

    #[test]
    fn rule_for_a_missing_service_has_no_backends() {
        let rule =
            model::Rule { host: None, path: "/".into(), to: key("later"), options: Default::default() };
        let table = build(&RoutingTable { rules: vec![rule], ..Default::default() });
        assert!(table.find(&get("x", "/"), |_| true).unwrap().service.backends.iter().next().is_none());
    }

    #[test]
    fn changed_app_is_rebuilt_with_its_outside_services_and_no_other_app() {
        let mut listed = RoutingTable::default();
        for (number, app) in (1..).zip(["blog", "old", "shop"]) {
            let host = Some(app.to_owned());
            listed.rules.push(model::Rule {
                host,
                path: "/".into(),
                to: key(app),
                options: Default::default(),
            });
            listed.services.insert(key(app), model::Service::default());
            let main = Some(key(app).process);
            listed
                .internal
                .insert(key(app).app, model::internal::Internal { number, main, ..Default::default() });
        }
        let outside = Outside { app: Some(key("shop").app), app_percent: 100, ..Outside::default() };
        listed.services.get_mut(&key("old")).unwrap().outside = Some(Arc::new(outside));
        let old = build(&listed);

        listed.services.get_mut(&key("shop")).unwrap().expected = true;
        listed.internal.get_mut(&key("shop").app).unwrap().callers.declared_only = true;
        let changed = BTreeSet::from([key("shop").app]);
        let mut rebuilt = Vec::new();
        let lasting = |key: &ProcessKey| {
            rebuilt.push(key.app.to_string());
            ServiceState::default()
        };
        let kept = Some((old.clone(), &changed));
        let new = Table::build(&listed, kept, |_, _| unreachable!("no backends"), lasting, || 0);

        let service =
            |table: &Table, host| Rc::clone(&table.find(&get(host, "/"), |_| true).unwrap().service);
        assert_eq!(rebuilt, ["shop", "old"]);
        assert!(Rc::ptr_eq(&service(&old, "blog"), &service(&new, "blog")));
        assert!(service(&new, "shop").expected && !service(&old, "shop").expected);
        assert!(service(&new, "old").assign(None, || 0).0.expected);
        assert!(service(&new, "shop").has_restricted_route.get());
        assert!(new.changes_policy_of(&old.replaced_by(Some(&changed))));
        assert_eq!(old.replaced_by(Some(&changed)).services.len(), 2);
    }

    #[test]
    fn virtual_ip_serves_its_own_app_whatever_the_host() {
        let web = ProcessName::new("web").unwrap();
        let internal = model::internal::Internal {
            number: 7,
            main: Some(web.clone()),
            tcp: [(5432, web), (1, ProcessName::new("gone").unwrap())].into(),
            ..Default::default()
        };

        let rule = |host: &str, path: &str, app, process| model::Rule {
            host: Some(host.into()),
            path: path.into(),
            to: ProcessKey { process: ProcessName::new(process).unwrap(), ..key(app) },
            options: Default::default(),
        };
        let table = RoutingTable {
            rules: vec![
                rule("admin.example", "/jobs", "shop", "api"),
                rule("admin.example", "/", "shop", "admin"),
                rule("other.example", "/", "other", "web"),
                rule("shop.example", "/api", "shop", "api"),
                rule("shop.example", "/", "shop", "web"),
            ],
            internal: [(key("shop").app, internal)].into(),
            services: [(key("shop"), model::Service::default())].into(),
            ..Default::default()
        };

        let table = build(&table);
        let shop = table.inside(7).unwrap();
        let find = |host, path| {
            shop.routes.find(&get(host, path), |_| true).map(|route| route.service.key.process.as_str())
        };
        for (host, path, process) in [
            ("shop.internal", "/", "web"),
            ("shop", "/", "web"),
            ("shop.internal", "/api/x", "api"),
            ("shop.internal", "/jobs", "web"),
            ("web.shop.internal", "/api", "web"),
            ("shop.default.tenant.internal", "/api", "api"),
            ("web.shop.default.tenant.internal", "/api", "web"),
            ("shop.example", "/api", "api"),
            ("admin.example", "/", "admin"),
        ] {
            assert_eq!(find(host, path), Ok(process), "{host}{path}");
        }
        assert!(matches!(find("gone.shop.internal", "/"), Err(Problem::NoRule { .. })));

        for host in [
            "other.internal",
            "other.example",
            "other",
            "",
            "240.209.0.7",
            "a.web.shop.internal",
            "shop.billing.tenant.internal",
            "other.default.tenant.internal",
        ] {
            let route = shop.routes.find(&get(host, "/"), |_| true).unwrap();
            assert_eq!(route.service.key, key("shop"), "{host}");
            assert_eq!(find(host, "/api"), Ok("api"), "{host}");
        }

        assert!(shop.tcp(5432).is_some() && shop.tcp(80).is_none() && shop.tcp(1).is_none());
        assert!(table.inside(8).is_none());
    }
}
