//! Lists everything that an app relies on, and when it did. Pure. Start at [`Reliance::of`].
//!
//! Its volumes and jobs need no list, because their events are in the app's own journal.

use super::Entry;
use super::marks::{Mark, Weight};
use super::periods::Symptom;
use nodectl_model::ClusterState;
use nodectl_model::app::{App, AppSpec, ProcessSpec};
use nodectl_model::event::EventKind;
use nodectl_model::ids::{AppKey, AppName, NodeId, TenantName};
use nodectl_model::ingress::certificates::CertificateIndex;
use nodectl_model::routes::internal::{parse_host, parse_qualified_host};
use nodectl_proto::v1;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// Each costs a read of its history. The nearest are kept.
const APPS_MAX: usize = 30;

#[derive(Debug, Default)]
pub struct Reliance {
    /// Databases and other apps, the direct ones first.
    pub apps: Vec<Upstream>,
    /// The apps that it names, each until the creation of the present app of that name, if there is one.
    former_apps: Vec<Upstream>,
    /// By instance id, including past instances.
    pub placements: BTreeMap<u64, Placement>,
    /// The names of certificates, as their alerts have them.
    pub(super) certificates: BTreeSet<String>,
    /// Secrets and config sets, as the targets of their events.
    pub(super) settings: BTreeSet<String>,
}

/// An app or a database that the app calls, directly or through others.
#[derive(Clone, Debug)]
pub struct Upstream {
    pub key: AppKey,
    /// The kind of its marks: "database", "dependency", or "project" for a member that the app only may call.
    kind: &'static str,
    during_ms: RangeInclusive<u64>,
}

#[derive(Clone, Debug)]
pub struct Placement {
    /// Such as `web.1`.
    pub name: String,
    pub node: NodeId,
    pub(super) during_ms: RangeInclusive<u64>,
}

impl Reliance {
    /// `entries` is the app's journal. An app that the caller may not see is left out, with everything behind it.
    pub fn of(
        state: &ClusterState,
        app: &App,
        entries: &[Entry],
        certificates: &CertificateIndex,
        may_see: impl Fn(&AppKey) -> bool,
    ) -> Self {
        let mut settings = BTreeSet::new();
        for release in state.releases_of(&app.key) {
            settings.extend(release.spec.all_secrets().into_iter().map(|secret| secret.name.to_string()));
            settings.extend(release.spec.config_sets().iter().map(|set| format!("set {set}")));
        }

        Self {
            apps: upstreams(state, app, &may_see),
            former_apps: former_upstreams(state, app, may_see),
            placements: placements(state, app, entries),
            certificates: certificate_names(state, app, certificates),
            settings,
        }
    }

    /// The last removal of each app that it called, from the `cluster`'s journal.
    pub(super) fn removals(&self, app: &App, cluster: &[Entry]) -> Vec<Mark> {
        let removal = |upstream: &Upstream| {
            let entry = cluster
                .iter()
                .rfind(|it| it.is_removal_of(&upstream.key) && it.at_ms > app.created_at.unix_ms)?;
            let mark = Mark { until_ms: u64::MAX, ..Mark::of(entry, "stop", Weight::Outage) };
            upstream.pass_on(&entry.target, &mark)
        };
        self.former_apps.iter().filter_map(removal).collect()
    }

    pub fn has_database(&self) -> bool {
        self.apps.iter().any(|upstream| upstream.kind == "database")
    }

    /// Whether it names this app or outside service of its own tenant.
    pub(super) fn names(&self, name: &str) -> bool {
        self.former_apps.iter().any(|upstream| upstream.key.app.as_str() == name)
    }

    /// Whether `other` is a client of one of its databases, and not one of its own dependencies.
    pub(super) fn shares_database_with(&self, state: &ClusterState, other: &App) -> bool {
        let mut databases = self.apps.iter().filter(|upstream| upstream.kind == "database").peekable();
        if databases.peek().is_none() || self.apps.iter().any(|it| it.key == other.key && it.is_called()) {
            return false;
        }
        let called = callees(state, other);
        databases.any(|database| called.contains_key(&database.key))
    }

    /// The nodes that had instances in the period, those with the latest instances first.
    pub fn nodes_during(&self, period: v1::TimePeriod) -> Vec<NodeId> {
        let mut placements: Vec<&Placement> = self.placements.values().collect();
        placements
            .retain(|it| *it.during_ms.start() <= period.until_ms && *it.during_ms.end() >= period.from_ms);
        placements.sort_by_key(|it| Reverse(period.until_ms.min(*it.during_ms.end())));

        let mut seen = BTreeSet::new();
        placements.into_iter().map(|it| it.node).filter(|node| seen.insert(*node)).collect()
    }

    /// Limits a mark of a node to the time in which the app had instances there.
    pub fn on_node(&self, node: NodeId, mark: &Mark) -> Option<Mark> {
        let placements = self.placements.values().filter(|placement| placement.node == node);
        let parts = placements.filter_map(|placement| limit(mark, &placement.during_ms));
        parts.reduce(|all, part| Mark {
            from_ms: all.from_ms.min(part.from_ms),
            until_ms: all.until_ms.max(part.until_ms),
            ..all
        })
    }
}

impl Upstream {
    /// False for a member of the project that the app only may call.
    pub fn is_called(&self) -> bool {
        self.kind != "project"
    }

    /// Turns one of its marks into a mark of the app that relies on it. `name` is its name for the caller.
    pub fn pass_on(&self, name: &str, mark: &Mark) -> Option<Mark> {
        let weight = match (self.kind, mark.weight) {
            ("project", Weight::Outage | Weight::Fault) => Weight::Circumstance,
            ("project", _) | (_, Weight::Routine) => return None,
            (_, weight) => weight,
        };
        let message = format!("{name}: {}", mark.message);
        // A worker that waits for a lock shows nothing itself.
        let symptom = mark.symptom.filter(|symptom| *symptom == Symptom::Blocked && self.kind == "database");
        Some(Mark { kind: self.kind, message, weight, symptom, ..limit(mark, &self.during_ms)? })
    }
}

/// The apps, databases and outside services that the app's current releases name.
pub fn current_callees(state: &ClusterState, app: &App) -> Vec<AppKey> {
    let current = callees(state, app).into_iter().filter(|(_, during_ms)| *during_ms.end() == u64::MAX);
    current.map(|(key, _)| key).collect()
}

/// The databases among the [`current_callees`].
pub fn databases(state: &ClusterState, app: &App) -> Vec<AppKey> {
    current_callees(state, app).into_iter().filter(|key| state.database(key).is_some()).collect()
}

/// The apps of other tenants that the app names, but may not call now. Anyone who may view the app can find that out.
pub fn denied_callees(state: &ClusterState, app: &App) -> BTreeSet<AppKey> {
    let named = state.current_releases(app).take(1).flat_map(|release| named_apps(state, app, &release.spec));
    named.filter(|key| key.tenant != app.key.tenant && !state.explain_connection(app, key).0).collect()
}

fn limit(mark: &Mark, during_ms: &RangeInclusive<u64>) -> Option<Mark> {
    let from_ms = mark.from_ms.max(*during_ms.start());
    let until_ms = mark.until_ms.min(*during_ms.end());
    (from_ms <= until_ms).then(|| Mark { from_ms, until_ms, ..mark.clone() })
}

fn upstreams(state: &ClusterState, app: &App, may_see: impl Fn(&AppKey) -> bool) -> Vec<Upstream> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::from([app.key.clone()]);
    let mut callers = VecDeque::from([(app, 0..=u64::MAX)]);
    while let Some((caller, outer_ms)) = callers.pop_front() {
        for (key, inner_ms) in callees(state, caller) {
            let Some(callee) = state.app(&key).filter(|_| may_see(&key)) else { continue };
            if found.len() < APPS_MAX && seen.insert(key.clone()) {
                let during_ms = *outer_ms.start().max(inner_ms.start())..=*outer_ms.end().min(inner_ms.end());
                let kind = if state.database(&key).is_some() { "database" } else { "dependency" };
                callers.push_back((&**callee, during_ms.clone()));
                found.push(Upstream { key, kind, during_ms });
            }
        }
    }

    let members = state.current_releases(app).take(1).flat_map(|it| project_members(state, app, &it.spec));
    for (key, _) in members.filter(|(key, _)| !seen.contains(key) && may_see(key)) {
        found.push(Upstream { key, kind: "project", during_ms: 0..=u64::MAX });
    }
    found.truncate(APPS_MAX);
    found
}

fn former_upstreams(state: &ClusterState, app: &App, may_see: impl Fn(&AppKey) -> bool) -> Vec<Upstream> {
    let mut found = Vec::new();
    for (key, named_ms) in callees(state, app) {
        if key.tenant == app.key.tenant && may_see(&key) {
            let created_ms = state.app(&key).map_or(u64::MAX, |present| present.created_at.unix_ms);
            let during_ms = *named_ms.start()..=created_ms.min(*named_ms.end());
            found.push(Upstream { key, kind: "dependency", during_ms });
        }
    }
    found
}

/// The apps that the retained releases name, each from the first such release until the last one was replaced.
fn callees(state: &ClusterState, app: &App) -> BTreeMap<AppKey, RangeInclusive<u64>> {
    let mut callees = BTreeMap::<AppKey, RangeInclusive<u64>>::new();
    let releases: Vec<_> = state.releases_of(&app.key).collect();
    for (index, release) in releases.iter().enumerate() {
        // The oldest stands for those that are no longer retained.
        let from_ms = if index == 0 { 0 } else { release.created_at.unix_ms };
        let is_current = [app.target, app.serving].contains(&Some(release.number));
        let successor = releases.get(index + 1).filter(|_| !is_current);
        let until_ms = successor.map_or(u64::MAX, |next| next.created_at.unix_ms);

        let authenticators = release.spec.authenticators(&app.key.tenant).into_iter().map(|it| it.app);
        for key in named_apps(state, app, &release.spec).into_iter().chain(authenticators) {
            let during_ms = callees.entry(key).or_insert(from_ms..=until_ms);
            *during_ms = *during_ms.start()..=until_ms.max(*during_ms.end());
        }
    }

    for database in state.databases_of(&app.key.tenant) {
        if database.attachments.contains_key(&app.key.app) {
            callees.entry(database.key.clone()).or_insert(0..=u64::MAX);
        }
    }
    callees
}

/// The apps that a spec declares, whose credentials it has, or whose host is in a variable or a command.
fn named_apps(state: &ClusterState, app: &App, spec: &AppSpec) -> Vec<AppKey> {
    let tenant = &app.key.tenant;
    let network = &spec.network;
    let mut keys: Vec<AppKey> = network.depends_on.iter().map(|dependency| dependency.key(tenant)).collect();
    let databases = network.databases.iter().map(|used| &used.database).chain(network.attached.values());
    keys.extend(databases.map(|name| AppKey { tenant: tenant.clone(), app: name.clone() }));

    let secrets = spec.all_secrets();
    for database in state.databases_of(tenant) {
        if database.secrets().any(|name| secrets.iter().any(|secret| secret.name == name)) {
            keys.push(database.key.clone());
        }
    }

    let of_processes = spec
        .processes
        .values()
        .flat_map(ProcessSpec::containers)
        .flat_map(|it| it.env.values().chain(it.command.iter().flatten()));
    let is_separator = |it: char| !it.is_ascii_alphanumeric() && !matches!(it, '-' | '.' | '_');
    let texts = spec.env.values().chain(of_processes);
    let words: BTreeSet<&str> = texts.flat_map(|text| text.split(is_separator)).collect();
    keys.extend(words.iter().filter_map(|word| app_at(word, tenant)));

    // A bare name may also be an ordinary word, so it counts only with a port, in a URL or in a host's variable.
    let variables = || {
        spec.env
            .iter()
            .chain(spec.processes.values().flat_map(ProcessSpec::containers).flat_map(|process| &process.env))
    };
    let is_used = |host: &String| {
        let forms = [format!("{host}:"), format!("//{host}"), format!("@{host}")];
        words.contains(host.as_str())
            && variables().any(|(name, value)| {
                (name.contains("HOST") && value == host) || forms.iter().any(|form| value.contains(form))
            })
    };
    let members = project_members(state, app, spec).into_iter();
    keys.extend(members.filter(|(_, hosts)| hosts.iter().any(is_used)).map(|(key, _)| key));
    keys
}

/// The app of an internal host name.
fn app_at(host: &str, own: &TenantName) -> Option<AppKey> {
    let (tenant, app) = match parse_qualified_host(host) {
        Some((_, app, tenant)) => (TenantName::new(tenant).ok()?, app),
        None => (own.clone(), parse_host(host)?.1),
    };
    Some(AppKey { tenant, app: AppName::new(app).ok()? })
}

/// The apps of the spec's project, with their host names in it.
fn project_members(state: &ClusterState, app: &App, spec: &AppSpec) -> Vec<(AppKey, Vec<String>)> {
    let Some(project) = spec.project_name() else { return Vec::new() };
    let members = state.apps_of(&app.key.tenant).filter_map(|other| {
        let membership = state.current_releases(other).next()?.spec.network.project.as_ref()?;
        (membership.name == *project).then(|| (other.key.clone(), membership.names.clone()))
    });
    members.collect()
}

pub(super) fn placements(state: &ClusterState, app: &App, entries: &[Entry]) -> BTreeMap<u64, Placement> {
    let mut placements = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.kind.starts_with("instance-")) {
        let Some((id, node)) = entry.instance.zip(entry.node) else { continue };
        let from_ms = if entry.is(EventKind::InstancePlaced) { entry.at_ms } else { 0 };
        let placement = placements.entry(id).or_insert_with(|| Placement {
            name: entry.target.rsplit('/').next().unwrap_or(&entry.target).to_owned(),
            node: NodeId(node),
            during_ms: from_ms..=from_ms,
        });
        placement.during_ms = *placement.during_ms.start()..=entry.at_ms;
    }

    for instance in state.instances_of(&app.key) {
        let name = format!("{}.{}", instance.process, instance.slot);
        let during_ms = instance.created_at.unix_ms..=u64::MAX;
        placements.insert(instance.id.0, Placement { name, node: instance.node, during_ms });
    }
    placements
}

/// The certificates of the app's hosts, except those whose expiry another one covers.
fn certificate_names(state: &ClusterState, app: &App, index: &CertificateIndex) -> BTreeSet<String> {
    let hosts = state.current_releases(app).flat_map(|release| state.tls_hosts(&app.key, &release.spec));
    let is_usable =
        |name: &str| name.split_once('/').is_none_or(|(owner, _)| owner == app.key.tenant.as_str());

    let mut names = BTreeSet::new();
    for (host, _) in hosts {
        for certificate in index.covering(&host) {
            let expiry_ms = certificate.not_after_ms;
            if !index.covering(&host).any(|it| (it.not_before_ms..it.not_after_ms).contains(&expiry_ms)) {
                let named = index.all().find(|(name, it)| std::ptr::eq(*it, certificate) && is_usable(name));
                names.extend(named.map(|(name, _)| name.to_owned()));
            }
        }
    }
    names
}
