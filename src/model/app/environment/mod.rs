//! Keeps the environments of a manifest apart where they share a tenant. Start at [`ClusterState::plan_environment`].
//!
//! Resources are compared by their descriptions, such as `database main`, which releases also record.

use super::config::{ConfigKey, Origin};
use super::network::Dependency;
use super::secret::build_secrets_key;
use super::secret::database_url::database_in;
use super::{App, AppSpec};
use crate::ClusterState;
use crate::cluster::records::BUILD_SECRETS;
use crate::ids::{AppKey, AppName, ConfigSetName, TenantName};
use crate::manifest::inherited::{Inherited, Reference};
use crate::manifest::{Manifest, ManifestError};
use crate::routes::exposure::adds_restriction;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The usual names of the production environment.
pub const PRODUCTION_NAMES: [&str; 2] = ["production", "prod"];
/// An environment whose name has one of these words is not production.
const TEST_WORDS: [&str; 13] = [
    "staging",
    "stage",
    "stg",
    "dev",
    "development",
    "test",
    "testing",
    "qa",
    "uat",
    "preview",
    "review",
    "sandbox",
    "demo",
];

/// The environment that a release was deployed in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// Empty for a deploy without one.
    pub name: String,
    /// The app at the top level of the manifest.
    pub original: String,
    /// The apps of the manifest that count as production.
    pub production: Vec<String>,
    /// The resources that the environment's table does not name.
    pub inherited: Vec<String>,
}

/// The client's knowledge beyond one manifest.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// The environment that a directory is applied in, also if this manifest has no table for it.
    pub name: String,
    /// The environment's apps, by their top-level names.
    pub renamed_apps: BTreeMap<String, String>,
    /// The variables that the deploy sets with `--env`.
    pub variables: Vec<String>,
}

/// The effect of a deploy on the environment that its app remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub environment: Option<Environment>,
    /// Describes a change that needs consent: `environment production with staging`.
    pub replacement: Option<String>,
    /// Each resource that the environment inherits, and that a production app of the tenant uses.
    pub shared: Vec<ManifestError>,
}

impl ClusterState {
    /// Points the manifest's dependencies at the apps of its environment, and decides what the release records.
    pub fn plan_environment(&self, key: &AppKey, manifest: &mut Manifest, context: &Context) -> Outcome {
        let selected = manifest.variant.environment.clone();
        let inferred = self.app(key).and_then(|app| self.infer_environment(app, manifest));
        let remembered = self.app(key).and_then(|app| self.environment_of(app)).or(inferred.as_ref());
        if selected.is_empty() {
            return without_selection(remembered, manifest, context);
        }

        let mut renamed = self.renamed_apps(&key.tenant, &selected);
        renamed.extend(context.renamed_apps.clone());
        manifest.follow_renamed(&renamed);

        // The client's `--app` replaces the name at the top level.
        let replaced_name = context.renamed_apps.iter().find(|(_, app)| *app == key.app.as_str());
        let original = replaced_name.map_or(&manifest.variant.original, |(name, _)| name).clone();
        let production = production_apps(manifest, &original);
        let inherited = self.inherited_resources(key, manifest, &context.variables);
        let shared = self.shared_resources(key, manifest, &production, &inherited);

        let is_adoption = |before: &str| before.is_empty() && is_production(&selected);
        let before = remembered.map(|it| it.name.as_str()).filter(|it| *it != selected && !is_adoption(it));
        let replacement = before.map(|before| describe_replacement(before, &selected));
        let inherited = inherited.into_iter().map(|(resource, _)| resource).collect();
        let environment = Environment { name: selected, original, production, inherited };
        Outcome { environment: Some(environment), replacement, shared }
    }

    /// The outcome of a deploy without a manifest, or of an edit.
    pub fn keep_environment(&self, key: &AppKey) -> Outcome {
        let environment = match self.app(key) {
            Some(app) => self.environment_of(app).cloned(),
            None => Some(Environment::default()),
        };
        Outcome { environment, ..Outcome::default() }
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

    fn environment_of(&self, app: &App) -> Option<&Environment> {
        self.base_release(app)?.spec.metadata.environment.as_ref()
    }

    /// For an app that remembers no environment: another one than the manifest's, if only that has the app's variables.
    fn infer_environment(&self, app: &App, manifest: &Manifest) -> Option<Environment> {
        let running = self.base_release(app)?.spec.manifest_env();
        if *running == manifest.spec.env {
            return None;
        }

        let variant = &manifest.variant;
        let deploys_app = |name: &String| {
            variant.apps.get(name).map_or(variant.original.as_str(), AppName::as_str) == app.key.app.as_str()
        };
        let (name, _) = variant.variables.iter().find(|(name, it)| *it == running && deploys_app(name))?;
        Some(Environment { name: name.clone(), ..Environment::default() })
    }

    /// The tenant's apps in an environment, by their top-level names. A name that several have is left out.
    fn renamed_apps(&self, tenant: &TenantName, name: &str) -> BTreeMap<String, String> {
        let mut apps = BTreeMap::<&str, Vec<&AppName>>::new();
        for app in self.apps_of(tenant).filter(|app| !app.removing) {
            if let Some(environment) = self.environment_of(app).filter(|it| it.name == name) {
                apps.entry(&environment.original).or_default().push(&app.key.app);
            }
        }
        apps.retain(|_, apps| apps.len() == 1);
        apps.into_iter().map(|(original, apps)| (original.to_owned(), apps[0].to_string())).collect()
    }

    fn shared_resources(
        &self,
        key: &AppKey,
        manifest: &Manifest,
        production: &[String],
        inherited: &[(String, &Inherited)],
    ) -> Vec<ManifestError> {
        let production = self.production_resources(&key.tenant, production);
        let name = &manifest.variant.environment;

        // A new restriction does not wait for a decision on what the app shares already.
        let is_restricted = |app: &&Arc<App>| {
            self.active_release(app)
                .is_some_and(|it| adds_restriction(&it.spec.routes, &manifest.spec.routes))
        };
        let kept = self.app(key).filter(is_restricted).map(|app| self.resources_of(app)).unwrap_or_default();

        let mut errors = Vec::new();
        for (resource, setting) in inherited.iter().filter(|(resource, _)| !kept.contains(resource)) {
            let Some((app, _)) = production.iter().find(|(_, used)| used.contains(resource)) else {
                continue;
            };
            let message = format!(
                "environment {name} would share the {resource} with the production app {app}: in \
                 [environment.{name}], set {0} to its own, or add {0} = {1} to share it",
                setting.key, setting.value
            );
            errors.push(manifest.inherited_error(setting, message));
        }
        errors.sort_by_key(|error| error.line);
        errors
    }

    /// The resources that the app would get from top-level keys.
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
        let variables = spec.env.iter().chain(spec.all_processes().flat_map(|process| &process.env));

        let mut resources: BTreeSet<String> = secrets.map(|name| format!("secret {name}")).collect();
        resources.extend(network.attached.values().map(|name| format!("database {name}")));
        resources.extend(network.depends_on.iter().map(|it| self.describe_dependency(key, it)));
        resources.extend(databases_in(variables));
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

fn without_selection(remembered: Option<&Environment>, manifest: &Manifest, context: &Context) -> Outcome {
    let named = remembered.filter(|it| !it.name.is_empty());
    let has_table = |it: &&Environment| manifest.variant.apps.contains_key(&it.name);
    let replacement = named.filter(has_table).map(|it| describe_replacement(&it.name, ""));

    // A manifest without the app's table, such as an exported one, says nothing about its environment.
    let environment = match named {
        Some(kept) if replacement.is_none() && context.name.is_empty() => {
            Environment { inherited: Vec::new(), ..kept.clone() }
        }
        _ => Environment { name: context.name.clone(), ..Environment::default() },
    };
    Outcome { environment: Some(environment), replacement, shared: Vec::new() }
}

/// The names of the other apps in the manifest that may be production.
fn production_apps(manifest: &Manifest, original: &str) -> Vec<String> {
    let variant = &manifest.variant;
    if is_production(&variant.environment) {
        return Vec::new();
    }

    // An environment that keeps the top-level app is production itself, unless another one has that name.
    let is_certain = manifest.app.as_str() == original || variant.apps.keys().any(|name| is_production(name));
    let may_be_production = |name: &str| is_production(name) || !(is_certain || is_test(name));
    let apps = variant.apps.iter().filter(|(name, _)| may_be_production(name)).map(|(_, app)| app.as_str());
    let names: BTreeSet<&str> =
        apps.chain([original]).filter(|name| *name != manifest.app.as_str()).collect();
    names.into_iter().map(str::to_owned).collect()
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

fn describe_replacement(before: &str, after: &str) -> String {
    let describe = |name: &str| match name {
        "" => "the settings without an environment".to_owned(),
        name => format!("environment {name}"),
    };
    format!("{} with {}", describe(before), describe(after))
}

fn is_production(name: &str) -> bool {
    PRODUCTION_NAMES.contains(&name)
}

fn is_test(name: &str) -> bool {
    name.split('-').any(|word| TEST_WORDS.contains(&word))
}
