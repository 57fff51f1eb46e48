//! Compares the cluster file with the cluster, and lists the requests that make them equal. Pure.

use super::description::{
    App, Backups, Database, EAB_KEY_VARIABLE, Ingress, Outside, Quota, Receiver, Variables,
};
use super::file::{ClusterFile, Errors};
use super::observe::Observed;
use nodectl_model::app::secret::private_values::OMITTED;
use nodectl_model::ingress::options::EAB_KEY;
use nodectl_model::manifest::ManifestError;
use nodectl_proto::v1::{self, PlanDifference, assumed_change::Kind, config_key::Owner};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// One request, and the differences that it removes.
pub struct Change {
    /// The table in the file, such as `["database", "main"]`.
    pub path: Vec<String>,
    pub is_new: bool,
    pub differences: Vec<PlanDifference>,
    pub request: Request,
    /// In a preview: the secrets and rights that the caller lacks to make the request.
    pub needs: Vec<String>,
    /// The table in the cluster and in the file, with the values that `differences` hides.
    before: serde_json::Value,
    after: serde_json::Value,
}

pub enum Request {
    /// One that the server checks beforehand, and assumes in the plans of the apps.
    Assumed(Box<Kind>),
    Backups {
        message: Box<v1::SetBackupStoreRequest>,
        needs_credentials: bool,
    },
    /// Waits for a change of this database that has already started.
    AwaitDatabase(String),
    DatabaseSettings(v1::ConfigureDatabaseRequest),
    Scale(v1::ScaleRequest),
    /// Raises an app's share of an outside service's requests.
    Share(Box<v1::SetOutsideRequest>),
}

impl Change {
    pub fn subject(&self) -> String {
        self.path.join(".")
    }

    /// Whether it needs the apps to be deployed. All other changes precede them.
    pub fn follows_apps(&self) -> bool {
        matches!(self.request, Request::Scale(_) | Request::Share(_))
    }

    /// Whether this change would overwrite a value that was set after its plan. `present` is the change of the same
    /// table that a new plan has.
    pub fn is_overtaken_by(&self, present: &Self) -> bool {
        let is_changed = |difference: &PlanDifference| {
            present.before[&difference.key] != self.before[&difference.key]
                || present.after[&difference.key] != self.after[&difference.key]
        };
        self.is_new != present.is_new || present.differences.iter().any(is_changed)
    }

    pub fn assumed(&self) -> Option<&Kind> {
        match &self.request {
            Request::Assumed(kind) if self.needs.is_empty() => Some(kind),
            _ => None,
        }
    }
}

/// The changes, in the order of their dependencies. `shell` has the variables with the file's secrets.
///
/// A receiver whose URL is given is always among them, because only the server can compare that. A preview makes no
/// request, so it does not need the secrets.
pub fn changes(
    file: &ClusterFile,
    observed: &Observed,
    shell: &BTreeMap<String, String>,
    is_preview: bool,
) -> Result<Vec<Change>, Vec<ManifestError>> {
    let wanted = &file.wanted;
    let errors = Errors::of(file);
    let mut comparison =
        Comparison { observed, shell, is_preview, needs: Vec::new(), errors, changes: Vec::new() };

    // First, because only this request itself can find out whether the store works.
    wanted.backups.iter().for_each(|backups| comparison.backups(backups));
    wanted.tenant.iter().for_each(|(name, quota)| comparison.tenant(name, quota));
    wanted.ingress.iter().for_each(|ingress| comparison.ingress(ingress));
    wanted.receiver.iter().for_each(|(name, receiver)| comparison.receiver(name, receiver));
    wanted.outside.iter().for_each(|(name, service)| comparison.outside(name, service));
    wanted.config.iter().for_each(|(name, variables)| comparison.config_set(name, variables));
    wanted.database.iter().for_each(|(name, database)| comparison.database(name, database));
    wanted.app.iter().for_each(|(name, app)| comparison.app(name, app));

    comparison.errors.finish()?;
    for change in &mut comparison.changes {
        let own = comparison.needs.iter().filter(|(path, _)| path.starts_with(&change.path));
        change.needs = own.map(|(_, need)| need.clone()).collect();
    }
    comparison.changes.sort_by_key(Change::follows_apps);
    Ok(comparison.changes)
}

struct Comparison<'a> {
    observed: &'a Observed,
    shell: &'a BTreeMap<String, String>,
    is_preview: bool,
    /// The entries of [`Change::needs`], each with the path of its key.
    needs: Vec<(Vec<String>, String)>,
    errors: Errors<'a>,
    changes: Vec<Change>,
}

impl Comparison<'_> {
    fn backups(&mut self, wanted: &Backups) {
        let old = self.observed.actual.backups.as_ref();
        let same_store = old.filter(|old| old.store == wanted.store && old.endpoint == wanted.endpoint);
        // The API cannot return it to its default.
        let path_style = wanted.path_style.or(same_store.and_then(|old| old.path_style));
        let message = Box::new(v1::SetBackupStoreRequest {
            url: wanted.store.clone(),
            endpoint: Some(wanted.endpoint.clone()),
            region: Some(wanted.region.clone()),
            ca_pem: Some(wanted.ca.clone()),
            path_style,
            schedule: wanted.schedule.clone(),
            retention: wanted.retention.map(String::from),
            ..Default::default()
        });

        // The shell's credentials may be for something else, so they never replace those of the same store.
        let needs_credentials = same_store.is_none() && wanted.store.starts_with("s3://");
        if needs_credentials {
            self.secret(&["backups", "store"], "AWS_ACCESS_KEY_ID");
            self.secret(&["backups", "store"], "AWS_SECRET_ACCESS_KEY");
        }
        let new = Backups { path_style, ..wanted.clone() };
        self.add(&["backups"], old, &new, Request::Backups { message, needs_credentials });
    }

    fn tenant(&mut self, name: &str, wanted: &Quota) {
        let old = self.observed.actual.tenant.get(name);
        let quota = Some(wanted.to_wire());
        let kind = match old {
            Some(_) => {
                Kind::SetQuota(v1::SetQuotaRequest { name: name.to_owned(), quota, replaces_all: true })
            }
            None => {
                Kind::CreateTenant(v1::CreateTenantRequest { name: name.to_owned(), quota, undelete: false })
            }
        };
        if self.is_preview && !self.observed.is_administrator {
            self.needs.push((owned(&["tenant", name]), "an administrator".to_owned()));
        }
        self.add(&["tenant", name], old, wanted, assumed(kind));
    }

    fn ingress(&mut self, wanted: &Ingress) {
        let old = self.observed.actual.ingress.clone().unwrap_or_default();
        let mut new = wanted.clone();
        let key_variable = new.remove(EAB_KEY_VARIABLE);
        // The server adds an unusual port.
        if let Some((host, stored)) = new.get_mut("dashboard_host").zip(old.get("dashboard_host"))
            && stored.0.starts_with(&format!("{}:", host.0))
        {
            host.clone_from(stored);
        }

        let mut values = BTreeMap::new();
        for key in old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)) {
            values.insert(
                key.replace('_', "-"),
                new.get(key).map_or_else(String::new, |value| value.0.clone()),
            );
        }
        if let Some(variable) = key_variable.filter(|_| values.contains_key("acme-eab-kid")) {
            values.insert(EAB_KEY.to_owned(), self.secret(&["ingress", EAB_KEY_VARIABLE], &variable.0));
        }
        let message = v1::IngressOptions { values, ..Default::default() };
        self.add(&["ingress"], Some(&old), &new, assumed(Kind::SetIngress(message)));
    }

    fn receiver(&mut self, name: &str, wanted: &Receiver) {
        if let Some(refusal) = self.observed.denied.get("receiver") {
            self.errors.add(&["receiver", name], refusal);
            return;
        }

        let old = self.observed.actual.receiver.get(name).map(|old| Receiver {
            url_env: wanted.url_env.clone(),
            password_env: wanted.password_env.clone(),
            // The default follows from the URL, and is never "none".
            tls: old.tls.clone().filter(|mode| wanted.tls.is_some() || mode == "none"),
            ..old.clone()
        });
        if old.as_ref() == Some(wanted) && !self.shell.contains_key(&wanted.url_env) {
            return;
        }

        let message = v1::SetAlertReceiverRequest {
            name: format!("{}{name}", self.observed.receiver_prefix()),
            kind: wanted.kind.clone(),
            url: self.secret(&["receiver", name, "url_env"], &wanted.url_env),
            password: match &wanted.password_env {
                Some(variable) => self.secret(&["receiver", name, "password_env"], variable),
                None => String::new(),
            },
            teams: wanted.teams.clone(),
            critical_only: wanted.critical_only,
            deploys: wanted.deploys,
            interval_ms: wanted.interval.map_or(0, |interval| interval.0),
            from: wanted.from.clone(),
            to: wanted.to.clone(),
            tls: wanted.tls.clone().unwrap_or_default(),
            ca_pem: wanted.ca.clone(),
        };
        self.changes.push(change(
            &["receiver", name],
            old.as_ref(),
            wanted,
            assumed(Kind::SetReceiver(message)),
        ));
    }

    fn outside(&mut self, name: &str, wanted: &Outside) {
        let old = self.observed.actual.outside.get(name);
        let message = |service: &Outside| v1::SetOutsideRequest {
            name: name.to_owned(),
            spec: Some(service.to_wire()),
            ..Default::default()
        };

        // An app gets more requests only after its deploy.
        let present_share = old.filter(|old| old.app == wanted.app).map_or(0, |old| old.app_percent);
        let first = Outside { app_percent: wanted.app_percent.min(present_share), ..wanted.clone() };
        self.add(&["outside", name], old, &first, assumed(Kind::SetOutside(message(&first))));
        self.add(
            &["outside", name, "app_percent"],
            Some(&first),
            wanted,
            Request::Share(Box::new(message(wanted))),
        );
    }

    fn config_set(&mut self, name: &str, wanted: &Variables) {
        let old = self.observed.actual.config.get(name);
        let stated =
            wanted.iter().filter(|(_, value)| value.0 != OMITTED).map(|(name, _)| name.clone()).collect();
        let mut wanted = without_hidden(wanted, old);
        for (variable, value) in wanted.iter_mut().filter(|(_, value)| value.0 == OMITTED) {
            match old.and_then(|old| old.get(variable)) {
                Some(present) => value.clone_from(present),
                None => self.errors.add(
                    &["config", name, variable],
                    format!(
                        "the value is missing: set it with `nodectl config set --set {name} {variable}=VALUE`"
                    ),
                ),
            }
        }

        // A value that no file gave was kept out of it on purpose, and may exist nowhere else.
        for variable in self.observed.private_in_sets.get(name).into_iter().flatten() {
            if let Some(present) = old.and_then(|old| old.get(variable)) {
                wanted.entry(variable.clone()).or_insert_with(|| present.clone());
            }
        }
        self.add(
            &["config", name],
            old,
            &wanted,
            config_request(Owner::Set(name.to_owned()), old, &wanted, stated),
        );
    }

    fn database(&mut self, name: &str, wanted: &Database) {
        let old = self.observed.actual.database.get(name);
        match old {
            Some(old) if old.engine != wanted.engine => {
                let problem = format!("the database exists, and is {}: choose another name", old.engine);
                return self.errors.add(&["database", name, "engine"], problem);
            }
            Some(old) => self.resize_database(name, old, wanted),
            None => {
                let message = v1::CreateDatabaseRequest {
                    name: name.to_owned(),
                    engine: wanted.engine.to_string(),
                    image: wanted.image.clone().unwrap_or_default(),
                    members: wanted.members,
                    memory_bytes: wanted.memory.map(|size| size.0),
                    cpu_milli: wanted.cpu.map(|cpu| cpu.0),
                    ..Default::default()
                };
                let new = Database { settings: None, attach: BTreeMap::new(), ..wanted.clone() };
                self.add(&["database", name], None, &new, assumed(Kind::CreateDatabase(message)));
            }
        }

        if let Some(settings) = &wanted.settings {
            let before = old.and_then(|old| old.settings.clone()).unwrap_or_default();
            let (set, unset) = variable_changes(Some(&before), settings);
            let message =
                v1::ConfigureDatabaseRequest { tenant: String::new(), name: name.to_owned(), set, unset };
            self.add(
                &["database", name, "settings"],
                Some(&before),
                settings,
                Request::DatabaseSettings(message),
            );
        }
        for (app, variable) in &wanted.attach {
            let before =
                old.and_then(|old| old.attach.get(app)).map(|old| BTreeMap::from([("variable", old)]));
            let after = BTreeMap::from([("variable", variable)]);
            let (variable, full_name) = match variable.split_once('=') {
                Some((variable, own)) => (variable, format!("{name}/{own}")),
                None => (variable.as_str(), name.to_owned()),
            };
            let message = v1::AttachDatabaseRequest {
                name: full_name,
                app: app.clone(),
                variable: variable.to_owned(),
                ..Default::default()
            };
            self.add(
                &["database", name, "attach", app],
                before.as_ref(),
                &after,
                assumed(Kind::AttachDatabase(message)),
            );
        }
    }

    /// Never changes the image, and never removes members, which would delete their volumes.
    fn resize_database(&mut self, name: &str, old: &Database, wanted: &Database) {
        let path = ["database", name];
        let new = Database {
            members: wanted.members.max(old.members),
            memory: wanted.memory.or(old.memory),
            cpu: wanted.cpu.or(old.cpu),
            ..old.clone()
        };
        let request = assumed(Kind::UpdateDatabase(v1::UpdateDatabaseRequest {
            name: name.to_owned(),
            members: new.members.filter(|_| new.members != old.members),
            memory_bytes: new.memory.map(|size| size.0),
            cpu_milli: new.cpu.map(|cpu| cpu.0),
            ..Default::default()
        }));

        // An earlier run was interrupted, or the first rollout has failed, which an update starts again.
        let state = self.observed.database_states.get(name).map_or("", String::as_str);
        let request = match state {
            "creating" | "updating" if new == *old => Request::AwaitDatabase(name.to_owned()),
            "failed" if new == *old => request,
            _ => return self.add(&path, Some(old), &new, request),
        };
        self.add(
            &path,
            Some(&BTreeMap::from([("state", state)])),
            &BTreeMap::from([("state", "ready")]),
            request,
        );
    }

    /// Variables and counts that the file does not name stay, as they do in a deploy.
    fn app(&mut self, name: &str, wanted: &App) {
        let mut old = self.observed.actual.app.get(name).cloned().unwrap_or_default();
        for variable in
            wanted.secrets.iter().filter(|it| !old.secrets.contains(it) && !old.config.contains_key(*it))
        {
            let problem = format!(
                "the secret {variable} is missing: set it with `nodectl secret set {variable} -a {name}`"
            );
            self.errors.add(&["app", name, "secrets"], problem);
        }
        for variable in wanted.config.keys().filter(|variable| old.secrets.contains(variable)) {
            self.errors.add(
                &["app", name, "config", variable],
                "it is a secret of the app: list its name in `secrets` instead",
            );
        }

        old.config.retain(|variable, _| wanted.config.contains_key(variable));
        let config = without_hidden(&wanted.config, Some(&old.config));
        let stated = config.keys().cloned().collect();
        let request = config_request(Owner::App(name.to_owned()), Some(&old.config), &config, stated);
        self.add(&["app", name, "config"], Some(&old.config), &config, request);

        old.scale.retain(|process, _| wanted.scale.contains_key(process));
        let message =
            v1::ScaleRequest { app: name.to_owned(), counts: wanted.scale.clone(), ..Default::default() };
        self.add(&["app", name, "scale"], Some(&old.scale), &wanted.scale, Request::Scale(message));
    }

    /// Adds the request, unless the values are equal.
    fn add<T: PartialEq + Serialize>(&mut self, path: &[&str], old: Option<&T>, new: &T, request: Request) {
        if let Some(refusal) = self.observed.denied.get(path[0]) {
            self.errors.add(path, refusal);
        } else if old != Some(new) {
            self.changes.push(change(path, old, new, request));
        }
    }

    /// The value of a variable. It is empty if the variable is not set.
    fn secret(&mut self, path: &[&str], variable: &str) -> String {
        let value = self.shell.get(variable).cloned();
        value.unwrap_or_else(|| {
            if self.is_preview {
                self.needs.push((owned(path), format!("the environment variable {variable}")));
            } else if !self.observed.denied.contains_key(path[0]) {
                self.errors.add(path, format!("the environment variable {variable} is not set"));
            }
            String::new()
        })
    }
}

fn owned(path: &[&str]) -> Vec<String> {
    path.iter().map(|part| (*part).to_owned()).collect()
}

fn assumed(kind: Kind) -> Request {
    Request::Assumed(Box::new(kind))
}

/// `wanted`, without the values whose present ones the caller may not read, and so cannot compare.
fn without_hidden(wanted: &Variables, present: Option<&Variables>) -> Variables {
    let mut wanted = wanted.clone();
    for (name, hidden) in present.into_iter().flatten().filter(|(_, value)| value.0 == OMITTED) {
        if let Some(value) = wanted.get_mut(name) {
            value.clone_from(hidden);
        }
    }
    wanted
}

fn config_request(
    owner: Owner,
    old: Option<&Variables>,
    new: &Variables,
    file_variables: Vec<String>,
) -> Request {
    let key = Some(v1::ConfigKey { tenant: String::new(), owner: Some(owner) });
    let (set, unset) = variable_changes(old, new);
    assumed(Kind::ChangeConfig(v1::ChangeConfigRequest {
        key,
        set,
        unset,
        file_variables,
        ..Default::default()
    }))
}

/// The variables to set, and those to unset.
fn variable_changes(old: Option<&Variables>, new: &Variables) -> (BTreeMap<String, String>, Vec<String>) {
    let set = new.iter().filter(|(name, value)| old.and_then(|old| old.get(*name)) != Some(*value));
    let unset = old.into_iter().flat_map(|old| old.keys()).filter(|name| !new.contains_key(*name));
    (set.map(|(name, value)| (name.clone(), value.0.clone())).collect(), unset.cloned().collect())
}

fn change<T: Serialize>(path: &[&str], old: Option<&T>, new: &T, request: Request) -> Change {
    let table = |value: &T| serde_json::to_value(value).expect("the file's types serialize to JSON");
    let has_variables = matches!(path, ["config", _] | ["app", _, "config"]);
    let before = old.map(table).unwrap_or_default();
    let after = table(new);
    Change {
        path: owned(path),
        needs: Vec::new(),
        is_new: old.is_none(),
        differences: differences(&before, &after, has_variables),
        request,
        before,
        after,
    }
}

/// Plans end up in logs, so they show neither variables nor routes, which may have credentials.
fn differences(old: &serde_json::Value, new: &serde_json::Value, has_variables: bool) -> Vec<PlanDifference> {
    let shown = |key: &str, value: &serde_json::Value| match value.as_str() {
        _ if value.is_null() => None,
        _ if has_variables || matches!(key, "route" | "ca" | "acme_ca") => Some("…".to_owned()),
        Some(text) => Some(text.to_owned()),
        None => Some(value.to_string()),
    };

    let tables = [old, new].into_iter().filter_map(serde_json::Value::as_object);
    let keys: BTreeSet<&str> = tables.flat_map(|table| table.keys()).map(String::as_str).collect();
    let describe = |key: &str| PlanDifference {
        key: key.to_owned(),
        before: shown(key, &old[key]),
        after: shown(key, &new[key]),
        ..PlanDifference::default()
    };
    keys.into_iter().filter(|key| old[*key] != new[*key]).map(describe).collect()
}
