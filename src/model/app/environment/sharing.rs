//! Finds the resources that an environment would share with production, although its table does not name them.
//!
//! Resources are compared by their descriptions, such as `database main`, which releases also record. For a resource
//! of the cluster, the [`Confinement`] says whether it is production's. No policy can stop the use of a secret or of
//! a database on the internet, so those count as production's if a production app of the manifest has them.

use super::{Confinement, Environment, Outcome, PRODUCTION_NAMES, TEST_WORDS, is_test};
use crate::ClusterState;
use crate::app::config::{ConfigKey, Origin};
use crate::app::network::Dependency;
use crate::app::secret::build_secrets_key;
use crate::app::secret::database_url::database_in;
use crate::app::volume::{Mount, SHARED_SLOT, Source};
use crate::app::{App, AppSpec};
use crate::cluster::records::BUILD_SECRETS;
use crate::finding::Finding;
use crate::ids::{AppKey, AppName, ConfigSetName, TenantName};
use crate::manifest::inherited::{Inherited, Reference};
use crate::manifest::{Manifest, ManifestError};
use crate::routes::internal::apps_named_in;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

impl ClusterState {
    /// Refuses each resource of production that `spec` has without naming it.
    pub fn check_sharing(&self, key: &AppKey, spec: &AppSpec, outcome: &Outcome) -> Vec<Finding> {
        let Some(environment) = &outcome.environment else { return Vec::new() };
        let confinement = self.confinement_of(key, outcome);
        let kept = match self.app(key) {
            Some(app) if outcome.adds_restriction => self.resources_of(app),
            _ => BTreeSet::new(),
        };

        let mut enforced = BTreeSet::new();
        if let Some(confinement) = &confinement {
            enforced = self.production_targets(key, spec, confinement);
        }
        let mut of_production = enforced.clone();
        for (_, used) in self.production_resources(&key.tenant, &environment.production) {
            of_production.extend(used);
        }

        let mut findings = Vec::new();
        for (resource, error) in &outcome.inherited_keys {
            if of_production.contains(resource) && !kept.contains(resource) {
                findings.push(Finding::of_manifest(resource, error.clone()));
            }
        }
        findings.sort_by_key(|finding| finding.place.as_ref().map(|place| place.line));

        if outcome.lacks_table {
            findings.extend(enforced.iter().map(|resource| unnamed_resource(environment, resource)));
        }

        // A deploy of an image has no manifest, but its app remembers what that left out.
        if let Some(confinement) = confinement.as_ref().filter(|_| outcome.is_remembered) {
            let mut unnamed: BTreeSet<String> = environment.inherited.iter().cloned().collect();
            unnamed.retain(|resource| enforced.contains(resource));
            if let Some(base) = self.app(key).and_then(|app| self.base_release(app)) {
                unnamed.extend(self.mounts_of_unknown_origin(key, &base.spec, confinement));
            }
            findings.extend(unnamed.iter().map(|resource| unnamed_resource(environment, resource)));
        }

        if let Some(confinement) = &confinement {
            let mut unreachable = self.unreachable_in_variables(key, spec, confinement);
            unreachable.retain(|app, _| {
                !kept.contains(&self.describe_dependency(key, &Dependency::local(app.clone())))
            });
            findings.extend(unreachable_variables(&environment.name, spec, &unreachable));
        }
        findings
    }

    /// The warning for an environment that runs with resources of production, and has not chosen to.
    pub fn environment_warning(&self, app: &App) -> Option<String> {
        // A preview has only what its original allows it.
        let spec = &self.active_release(app).filter(|release| !release.spec.network.is_isolated)?.spec;
        let mut own = self.resources_of(app);
        // These come with a database or a dependency.
        for (_, secret) in
            spec.secrets.iter().filter(|(name, _)| matches!(spec.origin(name), Origin::Dependency(_)))
        {
            own.remove(&format!("secret {}", secret.name));
        }

        let remembered = self.environment_of(app);
        let candidates =
            remembered.map_or_else(|| guess_production(&app.key.app), |it| it.production.clone());

        for (production, used) in self.production_resources(&app.key.tenant, &candidates) {
            let mut shared: Vec<String> = own.intersection(&used).cloned().collect();
            shared.retain(|resource| remembered.is_none_or(|it| it.inherited.contains(resource)));
            if !shared.is_empty() {
                return Some(format!(
                    "the app shares the {} with the production app {production}: in its [environment] table, \
                     name its own, or the same to share it, and deploy",
                    shared.join(", the ")
                ));
            }
        }
        None
    }

    /// The warnings for a deploy of production, about the environments that have inherited the resources of `spec`.
    pub fn sharing_warnings(&self, key: &AppKey, spec: &AppSpec) -> Vec<String> {
        let warn = |app: &Arc<App>| {
            let is_its = |it: &&Environment| it.production.iter().any(|name| name == key.app.as_str());
            let Environment { name, inherited, .. } = self.environment_of(app).filter(is_its)?;
            let used = self.resources_in(key, spec);
            let resource = inherited.iter().find(|it| used.contains(*it))?;
            Some(format!(
                "{} also uses the {resource}: in [environment.{name}], name its own or the same, and deploy it",
                app.key.app
            ))
        };
        self.apps_of(&key.tenant).filter_map(warn).collect()
    }

    /// The resources of the cluster that `spec` declares or mounts, and that `confinement` counts as production's.
    fn production_targets(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        confinement: &Confinement,
    ) -> BTreeSet<String> {
        let mut targets = self.production_mounts(key, spec, confinement);
        for dependency in declared_apps(spec).chain(spec.deploy.rehearsal_depends_on.iter().cloned()) {
            if self.is_excluded(key, confinement, &dependency.key(&key.tenant)) {
                targets.insert(self.describe_dependency(key, &dependency));
            }
        }
        targets
    }

    /// The mounts of production in a release from before feature level 9, which did not record who had named them.
    pub(super) fn mounts_of_unknown_origin(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        confinement: &Confinement,
    ) -> BTreeSet<String> {
        match spec.network.confinement {
            Some(_) => BTreeSet::new(),
            None => self.production_mounts(key, spec, confinement),
        }
    }

    fn production_mounts(&self, key: &AppKey, spec: &AppSpec, confinement: &Confinement) -> BTreeSet<String> {
        let mut resources = BTreeSet::new();
        for mount in spec.all_processes().flat_map(|process| &process.mounts) {
            let Some(resource) = describe_mount(mount) else { continue };
            if self.other_users_of(key, mount).iter().any(|user| self.is_excluded(key, confinement, user)) {
                resources.insert(resource);
            }
        }
        resources
    }

    /// The tenant's apps that own or mount the files of a shared volume or a host path.
    fn other_users_of(&self, key: &AppKey, mount: &Mount) -> Vec<AppKey> {
        let Source::Host { path } = &mount.source else {
            let Some(volume) = mount.volume_key(key, SHARED_SLOT) else { return Vec::new() };
            let sharers = self.sharers_of(&volume).into_iter().map(|app| app.key.clone());
            return sharers.chain([volume.app.clone()]).collect();
        };

        let overlaps = |other: &Mount| match &other.source {
            Source::Host { path: other } => {
                Path::new(path).starts_with(other) || Path::new(other).starts_with(path)
            }
            _ => false,
        };
        let mounts_it = |app: &&Arc<App>| {
            let mut processes = self.current_releases(app).flat_map(|release| release.spec.all_processes());
            processes.any(|process| process.mounts.iter().any(overlaps))
        };
        self.apps_of(&key.tenant).filter(mounts_it).map(|app| app.key.clone()).collect()
    }

    /// The apps of production that the variables of `spec` name and that it does not declare, each with one variable.
    fn unreachable_in_variables<'a>(
        &self,
        key: &AppKey,
        spec: &'a AppSpec,
        confinement: &Confinement,
    ) -> BTreeMap<AppName, &'a str> {
        let declared: BTreeSet<AppKey> = declared_apps(spec).map(|it| it.key(&key.tenant)).collect();
        let mut unreachable = BTreeMap::new();
        for (variable, target) in self.apps_in_variables(key, spec) {
            if !declared.contains(&target) && self.is_excluded(key, confinement, &target) {
                unreachable.entry(target.app).or_insert(variable);
            }
        }
        unreachable
    }

    /// The apps that the variables of `spec` name, by their internal names or by those in its project.
    fn apps_in_variables<'a>(&self, key: &AppKey, spec: &'a AppSpec) -> Vec<(&'a str, AppKey)> {
        let mut services = BTreeMap::new();
        for app in self.apps_of(&key.tenant).take_while(|_| spec.project_name().is_some()) {
            if let Some(member) = self.membership_of(app).filter(|it| Some(&it.name) == spec.project_name()) {
                services.extend(member.names.iter().map(|name| (name.as_str(), &app.key)));
            }
        }

        let mut named = Vec::new();
        for (name, value) in variables_of(spec) {
            let mut apps = apps_named_in(value, &key.tenant);
            apps.extend(host_of(value).and_then(|host| services.get(host).copied().cloned()));
            named.extend(apps.into_iter().map(|app| (name.as_str(), app)));
        }
        named
    }

    /// The resources that the app would get from top-level keys, each with its refusal.
    pub(super) fn inherited_keys(
        &self,
        key: &AppKey,
        manifest: &Manifest,
        flags: &[String],
    ) -> Vec<(String, ManifestError)> {
        let name = &manifest.variant.environment;
        let with_error = |(resource, setting): (String, &Inherited)| {
            let message = format!(
                "environment {name} would share the {resource} with production: in [environment.{name}], set {0} \
                 to its own, or add {0} = {1} to share it",
                setting.key, setting.value
            );
            (resource, manifest.inherited_error(setting, message))
        };
        self.inherited_resources(key, manifest, flags).into_iter().map(with_error).collect()
    }

    fn inherited_resources<'a>(
        &self,
        key: &AppKey,
        manifest: &'a Manifest,
        flags: &[String],
    ) -> Vec<(String, &'a Inherited)> {
        let spec = &manifest.spec;
        let own = self.config(&ConfigKey::of_app(key));
        let is_set_on_app = |name: &str| {
            flags.iter().any(|flag| flag == name)
                || own.is_some_and(|it| it.values.contains_key(name) || it.secrets.contains_key(name))
        };
        let is_overridden = |name: &str| {
            is_set_on_app(name) || spec.env.contains_key(name) || spec.secrets.contains_key(name)
        };

        let mut resources = Vec::new();
        for setting in &manifest.variant.inherited {
            let mut add = |resource: String| resources.push((resource, setting));
            match &setting.reference {
                _ if setting.key.strip_prefix("env.").is_some_and(is_set_on_app) => {}
                Reference::Database(name) => add(format!("database {name}")),
                Reference::Secret(name) => add(format!("secret {name}")),
                Reference::Dependencies => {
                    spec.network.depends_on.iter().for_each(|it| add(self.describe_dependency(key, it)));
                }
                Reference::RehearsalDependencies => {
                    spec.deploy
                        .rehearsal_depends_on
                        .iter()
                        .for_each(|it| add(self.describe_dependency(key, it)));
                }
                Reference::Mounts(process) => {
                    let of_process =
                        spec.processes.iter().filter(|(name, _)| Some(name.as_str()) == process.as_deref());
                    let mut processes: Vec<_> = of_process.map(|(_, process)| process).collect();
                    if process.is_none() {
                        processes.extend(spec.jobs.iter().map(|job| &job.process));
                    }
                    processes.iter().flat_map(|it| &it.mounts).filter_map(describe_mount).for_each(&mut add);
                }
                Reference::ConfigSet(name) => {
                    let set = ConfigSetName::new(name).ok();
                    let Some(set) = set.and_then(|set| self.config(&ConfigKey::of_set(&key.tenant, &set)))
                    else {
                        continue;
                    };
                    databases_in(set.values.iter().filter(|(name, _)| !is_overridden(name)))
                        .for_each(&mut add);
                    for (_, secret) in set.secrets.iter().filter(|(name, _)| !is_overridden(name)) {
                        add(format!("secret {}", secret.name));
                    }
                }
            }
        }
        resources
    }

    /// The apps with these names that exist as production, each with its resources.
    fn production_resources(
        &self,
        tenant: &TenantName,
        names: &[String],
    ) -> Vec<(&AppName, BTreeSet<String>)> {
        let key = |name: &String| Some(AppKey { tenant: tenant.clone(), app: AppName::new(name).ok()? });
        let apps = names.iter().filter_map(|name| self.app(&key(name)?));
        let apps = apps.filter(|app| self.environment_of(app).is_none_or(|it| !is_test(&it.name)));
        apps.map(|app| (&app.key.app, self.resources_of(app))).collect()
    }

    fn resources_of(&self, app: &App) -> BTreeSet<String> {
        let of_build = self.readable(&BUILD_SECRETS, &build_secrets_key(&app.key)).unwrap_or_default();
        let mut resources: BTreeSet<String> = of_build.iter().map(|name| format!("secret {name}")).collect();
        for release in self.current_releases(app) {
            resources.extend(self.resources_in(&app.key, &release.spec));
        }
        resources
    }

    fn resources_in(&self, key: &AppKey, spec: &AppSpec) -> BTreeSet<String> {
        let network = &spec.network;
        let secrets = spec.secret_references().map(|it| &it.name).chain(network.published_secrets.values());
        let mounts = spec.all_processes().flat_map(|process| &process.mounts);

        let mut resources: BTreeSet<String> = secrets.map(|name| format!("secret {name}")).collect();
        resources.extend(network.attached.values().map(|name| format!("database {name}")));
        resources.extend(network.depends_on.iter().map(|it| self.describe_dependency(key, it)));
        resources.extend(databases_in(variables_of(spec)));
        resources.extend(mounts.filter_map(describe_mount));
        for (_, app) in self.apps_in_variables(key, spec) {
            let dependency = Dependency { tenant: Some(app.tenant), ..Dependency::local(app.app) };
            resources.insert(self.describe_dependency(key, &dependency));
        }
        resources
    }

    fn describe_dependency(&self, user: &AppKey, dependency: &Dependency) -> String {
        let key = dependency.key(&user.tenant);
        if key.tenant != user.tenant {
            format!("dependency {dependency}")
        } else if self.database(&key).is_some() {
            format!("database {}", key.app)
        } else {
            format!("dependency {}", key.app)
        }
    }
}

/// The entries of `depends_on`, and the databases.
fn declared_apps(spec: &AppSpec) -> impl Iterator<Item = Dependency> {
    let network = &spec.network;
    let databases = network.databases.iter().map(|entry| &entry.database).chain(network.attached.values());
    network.depends_on.iter().cloned().chain(databases.cloned().map(Dependency::local))
}

fn variables_of(spec: &AppSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.env.iter().chain(spec.all_processes().flat_map(|process| &process.env))
}

/// The host of a URL or of `HOST:PORT`. A single word may mean anything, such as `STORE=redis`.
fn host_of(value: &str) -> Option<&str> {
    let Some((_, rest)) = value.split_once("://") else {
        let (host, port) = value.split_once(':')?;
        return port.parse::<u16>().is_ok().then_some(host);
    };
    let authority = rest.split(['/', '?']).next()?;
    authority.rsplit('@').next()?.split(':').next()
}

/// `None` if no other app can see what is written to it.
fn describe_mount(mount: &Mount) -> Option<String> {
    match &mount.source {
        Source::Shared { name, .. } => Some(format!("volume {name}")),
        Source::Host { path } if !mount.read_only => Some(format!("host path {path}")),
        Source::Host { .. } | Source::Volume { .. } | Source::Tmpfs { .. } => None,
    }
}

fn unnamed_resource(environment: &Environment, resource: &str) -> Finding {
    let name = &environment.name;
    let table = match environment.project.is_empty() {
        true => format!("[environment.{name}]"),
        false => format!("the service's x-nodectl.environment.{name}"),
    };
    let text = format!(
        "environment {name} would share the {resource} with production: in {table}, name its own, or the same to share \
         it, and deploy that manifest"
    );
    Finding::conflict(resource, text)
}

/// Every finding has the same `depends_on`, which shares all of these apps.
fn unreachable_variables(
    environment: &str,
    spec: &AppSpec,
    unreachable: &BTreeMap<AppName, &str>,
) -> Vec<Finding> {
    let declared = spec.network.depends_on.iter().map(ToString::to_string);
    let entries: Vec<String> = declared.chain(unreachable.keys().map(ToString::to_string)).collect();

    let refuse = |(target, variable): (&AppName, &&str)| {
        let key = key_of_variable(spec, variable);
        let text = format!(
            "{variable} names production's {target}, which environment {environment} does not reach: in \
             [environment.{environment}], set {key} to its own, or add depends_on = {entries:?} to \
             share it"
        );
        Finding::conflict(target, text)
    };
    unreachable.iter().map(refuse).collect()
}

/// The key that an environment must set to change the variable. It replaces a list of sidecars as a whole.
fn key_of_variable(spec: &AppSpec, variable: &str) -> String {
    for (name, process) in &spec.processes {
        if process.env.contains_key(variable) {
            return format!("process.{name}.env.{variable}");
        }
        if process.containers().any(|sidecar| sidecar.env.contains_key(variable)) {
            return format!("process.{name}.sidecar");
        }
    }
    format!("env.{variable}")
}

/// The names that production may have, for an app such as `shop-staging` that remembers no environment.
fn guess_production(app: &AppName) -> Vec<String> {
    if !is_test(app.as_str()) {
        return Vec::new();
    }
    let words: Vec<&str> = app.as_str().split('-').filter(|word| !TEST_WORDS.contains(word)).collect();
    let stem = words.join("-");
    PRODUCTION_NAMES.iter().map(|name| format!("{stem}-{name}")).chain([stem.clone()]).collect()
}

fn databases_in<'a>(
    variables: impl Iterator<Item = (&'a String, &'a String)>,
) -> impl Iterator<Item = String> {
    variables.filter_map(|(name, value)| Some(format!("database {}", database_in(name, value)?)))
}
