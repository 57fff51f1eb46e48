//! Builds a worker's table, app by app. While the [`Layout`] stays, only the apps that changed are built again.

use super::{Inside, Service, ServiceState, Table};
use crate::access::Access;
use crate::by_address::Subnets;
use crate::routing::{Index, InternalRoutes, Route, forward_auth, sign_in};
use crate::upstream::backend::Backend;
use crate::{cache, outside};
use nodectl_model::ids::{AppKey, ProcessKey, ProcessName};
use nodectl_model::routes::instances::SERVICE_SLOT;
use nodectl_model::routes::internal::Internal;
use nodectl_model::routes::outside::Outside;
use nodectl_model::routes::{self, Backend as Listed, RoutingTable};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

/// Everything that is derived from more than one app. It is valid for as long as [`RoutingTable::keeps_layout`] holds.
#[derive(Debug)]
pub(super) struct Layout {
    pub index: Index,
    pub numbers: HashMap<AppKey, u16>,
    apps: BTreeMap<AppKey, AppLayout>,
    /// By the position of the rule.
    receives_cookies: Vec<bool>,
    /// Each outside service that has an app, with that app.
    sharing: Vec<(AppKey, AppKey)>,
    has_tenants: bool,
}

#[derive(Debug, Default)]
struct AppLayout {
    processes: Vec<ProcessKey>,
    /// The positions of its rules.
    rules: Vec<usize>,
    trusted_headers: Option<Rc<BTreeSet<String>>>,
}

type BackendSource<'a> = dyn FnMut(&Listed, Option<Box<outside::Server>>) -> Rc<Backend> + 'a;

/// The inputs of one build, and the services that it has made so far.
struct Builder<'a> {
    table: &'a RoutingTable,
    backend: &'a mut BackendSource<'a>,
    lasting: &'a mut dyn FnMut(&ProcessKey) -> ServiceState,
    random: &'a dyn Fn() -> u64,
    services: HashMap<&'a ProcessKey, Rc<Service>>,
}

impl Table {
    /// `kept` is the previous table with the apps that have changed since, if the layout is the same. `backend` and
    /// `lasting` return the worker's existing state, or create it. `random` supplies randomness.
    pub fn build(
        table: &RoutingTable,
        kept: Option<(Table, &BTreeSet<AppKey>)>,
        mut backend: impl FnMut(&Listed, Option<Box<outside::Server>>) -> Rc<Backend>,
        mut lasting: impl FnMut(&ProcessKey) -> ServiceState,
        random: impl Fn() -> u64,
    ) -> Self {
        let (kept, changed) = kept.unzip();
        let mut built = kept.unwrap_or_else(|| Table::without_apps(table));
        built.version = table.version;
        built.has_peers = !table.peers.is_empty();
        let layout = Rc::clone(&built.layout);
        let apps = layout.affected_by(changed);

        let mut builder = Builder {
            table,
            backend: &mut backend,
            lasting: &mut lasting,
            random: &random,
            services: HashMap::new(),
        };
        let processes = apps.iter().flat_map(|app| &layout.apps[*app].processes);
        builder.add_services(
            processes.filter_map(|key| table.services.get_key_value(key)).collect(),
            &mut built,
        );

        let mut routes = BTreeMap::new();
        for app in apps {
            routes.extend(builder.add_app(&layout, app, &mut built));
        }
        match changed {
            None => built.routes = routes.into_values().collect(),
            Some(_) => routes.into_iter().for_each(|(position, route)| built.routes[position] = route),
        }

        built
    }

    fn without_apps(table: &RoutingTable) -> Self {
        Self {
            version: table.version,
            node: table.node,
            has_peers: false,
            subnets: Rc::new(Subnets::of(table)),
            layout: Rc::new(Layout::of(table)),
            routes: Vec::new(),
            services: BTreeMap::new(),
            inside: HashMap::new(),
            shared_with: HashMap::new(),
        }
    }
}

impl Layout {
    fn of(table: &RoutingTable) -> Self {
        let mut apps: BTreeMap<AppKey, AppLayout> =
            table.internal.keys().map(|app| (app.clone(), AppLayout::default())).collect();
        let mut sharing = Vec::new();
        for (key, service) in &table.services {
            apps.entry(key.app.clone()).or_default().processes.push(key.clone());
            sharing.extend(service.outside.as_ref().and_then(|it| Some((key.app.clone(), it.app.clone()?))));
        }
        for (position, rule) in table.rules.iter().enumerate() {
            apps.entry(rule.to.app.clone()).or_default().rules.push(position);
        }
        for (app, names) in forward_auth::trusted_headers(table) {
            apps.entry(app.clone()).or_default().trusted_headers = Some(names);
        }

        let with_sign_in = table.rules.iter().filter(|rule| rule.options.sign_in.is_some());
        let mut sign_in_hosts: Vec<&str> = with_sign_in.filter_map(|rule| rule.host.as_deref()).collect();
        sign_in_hosts.dedup();

        Self {
            index: Index::new(&table.rules),
            numbers: table.internal.iter().map(|(app, listed)| (app.clone(), listed.number)).collect(),
            apps,
            receives_cookies: table
                .rules
                .iter()
                .map(|it| sign_in::receives_cookies(it, &sign_in_hosts))
                .collect(),
            sharing,
            has_tenants: table.has_tenants(),
        }
    }

    /// The apps to build: all for `None`. An outside service and its app refer to each other, so they go together.
    pub fn affected_by(&self, changed: Option<&BTreeSet<AppKey>>) -> BTreeSet<&AppKey> {
        let Some(changed) = changed else { return self.apps.keys().collect() };

        let mut affected: BTreeSet<&AppKey> = changed.iter().collect();
        affected
            .extend(self.sharing.iter().filter(|(service, _)| changed.contains(service)).map(|(_, app)| app));
        for (service, app) in &self.sharing {
            if affected.contains(app) {
                affected.insert(service);
            }
        }
        affected.into_iter().filter_map(|app| Some(self.apps.get_key_value(app)?.0)).collect()
    }
}

impl<'a> Builder<'a> {
    /// Outside services come last, because they include their apps' services.
    fn add_services(&mut self, mut listed: Vec<(&'a ProcessKey, &'a routes::Service)>, built: &mut Table) {
        listed.sort_by_key(|(_, service)| service.outside.is_some());
        for (key, listed) in listed {
            let state = (self.lasting)(key);
            let shared = listed.outside.as_deref().filter(|declared| has_had_share(&state, declared));
            let mut service = Service::new(key, self.backends_of(key, listed), state, listed, self.random);
            service.cached_release = cache::Release::of(listed, self.table.version.incarnation);
            if let Some(declared) = shared {
                self.add_share(&mut service, declared, built);
            }
            self.services.insert(key, Rc::new(service));
        }
    }

    fn add_share(&mut self, service: &mut Service, declared: &Outside, built: &mut Table) {
        let table = self.table;
        let main = declared.app.as_ref().and_then(|app| {
            let main = ProcessKey { app: app.clone(), process: table.internal.get(app)?.main.clone()? };
            Some((Rc::clone(self.services.get(&main)?), table.services.get(&main)?))
        });
        // Otherwise the app's release has no port, so its share has no backends.
        let none = routes::Service::default();
        let (app, app_listed) = main.unwrap_or_else(|| {
            (
                Rc::new(Service::new(&service.key, Vec::new(), ServiceState::default(), &none, self.random)),
                &none,
            )
        });

        if declared.app_percent > 0 {
            // The routes of both lead to the app, so a path on one could bypass a restriction of the other.
            built.shared_with.insert(service.key.clone(), app.key.clone());
            app.has_restricted_route.set(true);
            service.has_restricted_route.set(true);
        }
        let instances = self.backends_of(&app.key, app_listed);
        service.share_with(app, instances, &app_listed.shares, declared.app_percent, self.random);
    }

    /// Each with whether it is in this node's zone.
    fn backends_of(&mut self, key: &ProcessKey, service: &routes::Service) -> Vec<(Rc<Backend>, bool)> {
        let table = self.table;
        let is_near = |listed: &Listed| table.zone.is_none() || table.zone_of(listed) == table.zone.as_ref();
        match &service.outside {
            None => service
                .backends
                .iter()
                .map(|listed| ((self.backend)(listed, None), is_near(listed)))
                .collect(),
            Some(declared) => {
                let servers = outside::backends(key, declared, table.node).into_iter();
                servers.map(|(listed, server)| ((self.backend)(&listed, server), true)).collect()
            }
        }
    }

    /// Puts the app's services and its address into `built`, and returns its routes by position.
    fn add_app(&mut self, layout: &Layout, app: &AppKey, built: &mut Table) -> Vec<(usize, Rc<Route>)> {
        let table = self.table;
        let parts = &layout.apps[app];
        let mut services: Vec<_> =
            parts.processes.iter().filter_map(|key| self.services.get(key).cloned()).collect();

        let mut routes = Vec::new();
        for position in parts.rules.iter().copied() {
            let rule = &table.rules[position];
            // A rule may come before its service: then it leads to a service without backends.
            let service = self.services.entry(&rule.to).or_insert_with(|| {
                let state = (self.lasting)(&rule.to);
                let none = routes::Service::default();
                let service = Rc::new(Service::new(&rule.to, Vec::new(), state, &none, self.random));
                services.push(Rc::clone(&service));
                service
            });
            if rule.options.restricts_access() {
                service.has_restricted_route.set(true);
            }

            let mut route = Route::new(rule.clone(), Rc::clone(service));
            route.receives_cookies = layout.receives_cookies[position];
            route.trusted_headers.clone_from(&parts.trusted_headers);
            routes.push((position, Rc::new(route)));
        }

        for service in &services {
            service.newest.replace(Rc::downgrade(service));
        }
        if let Some(listed) = table.internal.get(app) {
            let own_routes = routes.iter().map(|(_, route)| Rc::clone(route)).collect();
            let mut inside = inside(app, listed, own_routes, &services, layout.has_tenants);
            if routes.iter().any(|(_, route)| route.options().protects_page) {
                inside.trusted_headers.clone_from(&parts.trusted_headers);
            }
            built.inside.insert(listed.number, Rc::new(inside));
        }
        built.services.insert(app.clone(), services.into());

        routes
    }
}

/// Whether the service's present app has a share, or had one in an earlier table. Records a present share.
fn has_had_share(state: &ServiceState, declared: &Outside) -> bool {
    let mut last_app = state.last_app.borrow_mut();
    if declared.app_percent > 0 {
        last_app.clone_from(&declared.app);
    }
    last_app.is_some() && *last_app == declared.app
}

fn inside(
    app: &AppKey,
    listed: &Internal,
    routes: Vec<Rc<Route>>,
    services: &[Rc<Service>],
    has_tenants: bool,
) -> Inside {
    let of = |process: &ProcessName| services.iter().find(|service| service.key.process == *process).cloned();
    let whole = listed.slots.iter().filter(|(_, named)| named.slot == SERVICE_SLOT);

    Inside {
        access: Access::new(app, &listed.callers, has_tenants),
        routes: InternalRoutes::new(app, listed.main.clone(), routes, services),
        trusted_headers: None,
        slots: listed.slots.clone(),
        tcp: listed.tcp.iter().filter_map(|(port, process)| Some((*port, of(process)?))).collect(),
        by_index: whole.filter_map(|(index, named)| Some((*index, of(&named.process)?))).collect(),
        target_ports: listed.target_ports.clone(),
        project: listed.project.as_ref().map(|project| (Arc::clone(project), of(&project.process))),
    }
}
