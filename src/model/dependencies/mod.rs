//! Resolves an app's `depends_on`: whether each entry is usable, and the variables that it provides.
//!
//! A release stores a copy of those variables, like the rest of its environment. A change in a
//! dependency therefore reaches a dependent only with the dependent's next release. The exception are the
//! values of another tenant's approval: see `requests.rs` and `values.rs`.

pub mod change;
mod explain;
pub mod requests;
pub mod values;

use super::ClusterState;
use super::app::config::{Merged, Origin, check_variable};
use super::app::network::Dependency;
use super::app::secret::{SecretId, named};
use super::app::{App, AppSpec};
use super::command::Rejection;
use super::ids::{AppKey, SecretName, TenantName};
use super::internal::tcp_services;
use super::project::main_process;
use super::routes::internal::{DOMAIN, HTTP_PORT, qualified_host};
use std::collections::{BTreeMap, BTreeSet};

impl ClusterState {
    /// The entries of `depends_on` that `app` cannot use, each with the cause and the fix.
    pub fn unresolved_dependencies<'a>(
        &self,
        app: &AppKey,
        spec: &'a AppSpec,
    ) -> Vec<(&'a Dependency, String)> {
        let unresolved = spec.network.depends_on.iter().filter_map(|dependency| {
            let problem = self.resolve_dependency(app, spec, dependency).err()?;
            Some((dependency, format!("unresolved dependency \"{dependency}\": {problem}")))
        });
        unresolved.collect()
    }

    /// Refuses a new release that has an unresolved dependency or database, or an unknown egress group.
    pub fn check_dependencies(&self, app: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        if let Some((_, problem)) = self.unresolved_dependencies(app, spec).into_iter().next() {
            return Err(Rejection::Conflict(problem));
        }
        self.resolve_databases(app, spec).map_err(Rejection::Conflict)?;
        self.check_egress(&app.tenant, &spec.network).map_err(Rejection::Conflict)
    }

    /// Refuses to remove an app that others in its tenant depend on. Other tenants cannot prevent
    /// the removal.
    pub(crate) fn check_no_dependents(&self, app: &AppKey) -> Result<(), Rejection> {
        self.check_has_no_share(app)?;
        let dependents = self.dependents_of(app);
        if dependents.is_empty() {
            return Ok(());
        }
        Err(Rejection::Conflict(format!(
            "app {app} is a dependency of {}: remove those apps first, or deploy them without \"{app}\" in \
             depends_on",
            named(&dependents)
        )))
    }

    /// A note that names the dependents whose variables `spec` would make outdated.
    pub fn note_outdated_dependents(&self, key: &AppKey, spec: &AppSpec) -> Option<String> {
        let app = self.app(key)?;
        let current = self.offering_spec(app)?;
        let offer = |spec: &AppSpec| (plain_variables(app, spec, ""), spec.network.published_secrets.clone());
        if offer(current) == offer(spec) {
            return None;
        }

        let dependents = Some(self.dependents_of(key)).filter(|dependents| !dependents.is_empty())?;
        Some(format!(
            "the variables that {key} provides change; its dependents get them with their next deploy: {}",
            named(&dependents)
        ))
    }

    /// Adds the variables of every resolved dependency to `merged`, and returns a warning for each
    /// variable that is left out.
    pub(crate) fn inject_dependencies(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        merged: &mut Merged,
    ) -> BTreeMap<String, String> {
        let mut dependencies: Vec<&Dependency> = spec.network.depends_on.iter().collect();
        // The longer prefix comes later and wins, so `db` cannot replace `DB_REPLICA_URL` of `db-replica`.
        dependencies.sort_by_cached_key(|dependency| dependency.variable_prefix());

        let mut warnings = BTreeMap::new();
        for dependency in dependencies {
            let Ok(provider) = self.resolve_dependency(key, spec, dependency) else { continue };
            let callee = dependency.key(&key.tenant);
            let is_same_tenant = callee.tenant == key.tenant;
            let host = if is_same_tenant { format!("{callee}.{DOMAIN}") } else { qualified_host(&callee) };

            let prefix = dependency.variable_prefix();
            let origin = Origin::Dependency(dependency.clone());
            let Some((app, offered)) = provider else {
                let address =
                    [("URL", format!("http://{host}")), ("PORT", HTTP_PORT.to_string()), ("HOST", host)];
                let mut values =
                    BTreeMap::from(address.map(|(name, value)| (format!("{prefix}{name}"), value)));
                values.retain(|name, value| check_variable(name, value).is_ok());
                merged.lay(&origin, &values);
                continue;
            };
            let (mut values, mut secrets) = (BTreeMap::new(), BTreeMap::new());
            let mut omit = |variable: String, cause: String| {
                let warning = format!("warning: {variable} from {dependency} is not set: {cause}");
                warnings.insert(variable, warning);
            };
            let mut variables = plain_variables(app, offered, &host);
            let temporary_user = self.database(&app.key).and_then(|database| self.temporary_user(database));
            variables.extend(temporary_user.map(|user| ("USER".to_owned(), user.to_owned())));
            for (name, value) in variables {
                let variable = format!("{prefix}{name}");
                match check_variable(&variable, &value) {
                    Ok(()) => _ = values.insert(variable, value),
                    Err(problem) => omit(variable, problem),
                }
            }

            for (name, secret) in &offered.network.published_secrets {
                let variable = format!("{prefix}{name}");
                let id = SecretId { tenant: app.key.tenant.clone(), name: secret.clone() };
                if !is_same_tenant {
                    omit(
                        variable,
                        "secrets are not shared between tenants; set the variable yourself".into(),
                    );
                } else if self.secret(&id).is_none() {
                    omit(variable, format!("the secret {secret} does not exist"));
                } else if let Err(problem) = check_variable(&variable, "") {
                    omit(variable, problem);
                } else {
                    secrets.insert(variable, secret.clone());
                }
            }

            secrets.extend(self.approved_values(key, &app.key, spec.network.environment.as_deref()));

            merged.lay(&origin, &values);
            merged.lay_secrets(&origin, &secrets);
        }

        warnings
    }

    /// The apps whose current releases publish the secret.
    pub(crate) fn publishers_of(&self, id: &SecretId) -> Vec<AppKey> {
        self.apps_where(&id.tenant, |spec| {
            spec.network.published_secrets.values().any(|name| *name == id.name)
        })
    }

    /// The secrets that the manifests of the app's retained releases name.
    fn secrets_named_by(&self, app: &AppKey) -> BTreeSet<SecretName> {
        self.releases_of(app).flat_map(|release| named_secrets(&release.spec)).collect()
    }

    /// The secrets that the manifest of `spec` names, and that no retained release of the app names.
    pub fn newly_named_secrets(&self, app: &AppKey, spec: &AppSpec) -> Vec<SecretName> {
        named_secrets(spec).difference(&self.secrets_named_by(app)).cloned().collect()
    }

    /// The dependency and the spec that its variables come from (`None` for an outside service), or the cause and the fix.
    fn resolve_dependency(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        dependency: &Dependency,
    ) -> Result<Option<(&App, &AppSpec)>, String> {
        let callee = dependency.key(&key.tenant);
        if callee == *key {
            return Err("an app cannot depend on itself; remove it from depends_on".into());
        }

        if dependency.alias.is_some() && self.database(&callee).is_some() {
            return Err("a managed database takes no alias; name its variable in `databases` instead".into());
        }

        // The policy comes first, so that a refusal does not reveal whether another tenant's app exists.
        let environment = spec.network.environment.as_deref();
        self.check_connection(key, &spec.network, &callee)
            .map_err(|denial| self.explain_denial(&denial, environment))?;

        // The network path is the app's, but an approval may be for another of its environments.
        if !self.has_allowance(key, &callee)
            && self.approvals_for(key, &callee, environment).is_empty()
            && let Some(problem) = self.explain_unapproved(key, &callee, environment)
        {
            return Err(problem);
        }

        let state = match self.app(&callee) {
            None if self.is_declared_service(&callee) => return Ok(None),
            None => "does not exist",
            Some(app) if app.removing => "is being removed",
            Some(app) => match self.offering_spec(app) {
                Some(offered) => return Ok(Some((&**app, offered))),
                None => "has no working release",
            },
        };
        Err(format!("the app {state}; deploy it first, or remove it from depends_on"))
    }

    /// The serving release decides, because a release that is being deployed may still be reverted.
    fn offering_spec(&self, app: &App) -> Option<&AppSpec> {
        self.release(&app.key, app.serving.or(app.target)?).map(|release| &*release.spec)
    }

    /// The apps of the same tenant whose current releases depend on `app`.
    pub fn dependents_of(&self, app: &AppKey) -> Vec<AppKey> {
        self.apps_where(&app.tenant, |spec| {
            spec.network.depends_on.iter().any(|dependency| dependency.key(&app.tenant) == *app)
        })
    }

    fn apps_where(&self, tenant: &TenantName, matches: impl Fn(&AppSpec) -> bool) -> Vec<AppKey> {
        let apps = self.apps_of(tenant).filter(|app| !app.removing);
        let apps = apps.filter(|app| self.current_releases(app).any(|release| matches(&release.spec)));
        apps.map(|app| app.key.clone()).collect()
    }
}

/// The address and the published values of `app`, without the prefix. Published variables win.
fn plain_variables(app: &App, spec: &AppSpec, host: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    if let Some(main) = main_process(spec) {
        let (mut port, mut url) = (HTTP_PORT, format!("http://{host}"));
        let is_extra =
            |port: u16| spec.tcp.iter().any(|tcp| tcp.port == Some(port) && tcp.target_port.is_some());
        for (tcp_port, process) in tcp_services(app, spec).into_iter().filter(|(port, _)| !is_extra(*port)) {
            if process == *main {
                (port, url) = (tcp_port, format!("tcp://{host}:{tcp_port}"));
            } else {
                let process = process.as_str().to_ascii_uppercase().replace('-', "_");
                variables.insert(format!("{process}_PORT"), tcp_port.to_string());
            }
        }

        variables.insert("HOST".to_owned(), host.to_owned());
        variables.insert("PORT".to_owned(), port.to_string());
        variables.insert("URL".to_owned(), url);
    }

    variables.extend(spec.network.published.clone());
    variables.retain(|name, _| !spec.network.published_secrets.contains_key(name));
    variables
}

/// The secrets that a manifest names itself, as opposed to those that dependencies provide.
pub(crate) fn named_secrets(spec: &AppSpec) -> BTreeSet<SecretName> {
    let of_processes = spec.all_processes().flat_map(|process| {
        process.secrets.values().chain(process.secret_files.iter().map(|file| &file.secret))
    });
    let mut names: BTreeSet<SecretName> = of_processes.map(|secret| secret.name.clone()).collect();
    names.extend(spec.manifest_secrets().into_values());
    names.extend(spec.network.published_secrets.values().cloned());
    names
}
