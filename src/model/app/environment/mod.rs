//! Keeps the environments of a manifest apart where they share a tenant. Start at [`ClusterState::plan_environment`].
//!
//! This file decides which environment a release records. `confinement.rs` has the part of the tenant that it may
//! reach, and `sharing.rs` compares its resources with production's.

mod confinement;
mod sharing;

pub use confinement::Confinement;

use super::{App, RouteSpec};
use crate::ClusterState;
use crate::cluster::features::LEVEL_9;
use crate::ids::{AppKey, AppName, TenantName};
use crate::manifest::{Manifest, ManifestError};
use crate::routes::exposure::adds_restriction;
use std::collections::{BTreeMap, BTreeSet};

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
    /// The Compose project that a cluster file gives to the environment; empty for none.
    pub project: String,
}

/// The client's knowledge beyond one manifest.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// The environment that a directory is applied in, also if this manifest has no table for it.
    pub name: String,
    /// The environment's apps and Compose projects, by their top-level names.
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
    /// Each inherited resource, with the error at its key if it turns out to be production's.
    pub inherited_keys: Vec<(String, ManifestError)>,
    /// The deploy adds a restriction to a route, which does not wait for a decision on what the app shares already.
    pub adds_restriction: bool,
    /// There is no manifest, so `environment` is the one that the app remembers.
    pub is_remembered: bool,
    /// The manifest has no table for the environment that it is applied in, and so names nothing.
    pub lacks_table: bool,
    /// The routes of the manifest's production, if the environment's table replaces them.
    pub production_routes: Vec<RouteSpec>,
}

impl ClusterState {
    /// Points the manifest's dependencies at the apps of its environment, and decides what the release records.
    pub fn plan_environment(&self, key: &AppKey, manifest: &mut Manifest, context: &Context) -> Outcome {
        let selected = manifest.variant.environment.clone();
        let inferred = self.app(key).and_then(|app| self.infer_environment(app, manifest));
        let remembered = self.app(key).and_then(|app| self.environment_of(app)).or(inferred.as_ref());
        let service = self.as_service(key, manifest, context);
        if selected.is_empty() {
            return without_selection(remembered, manifest, context, service);
        }

        let mut renamed = self.renamed_apps(&key.tenant, &selected);
        renamed.extend(context.renamed_apps.clone());
        manifest.follow_renamed(&renamed);

        // The client's `--app` replaces the name at the top level.
        let replaced_name = context.renamed_apps.iter().find(|(_, app)| *app == key.app.as_str());
        let original = match &service {
            Some(service) if !service.original.is_empty() => service.original.clone(),
            _ => replaced_name.map_or(&manifest.variant.original, |(name, _)| name).clone(),
        };
        let production = production_apps(manifest, &original);
        let inherited_keys = self.inherited_keys(key, manifest, &context.variables);
        let active = self.app(key).and_then(|app| self.active_release(app));
        let adds_restriction =
            active.is_some_and(|it| adds_restriction(&it.spec.routes, &manifest.spec.routes));

        let is_adoption = |before: &str| before.is_empty() && is_production(&selected);
        let before = remembered.map(|it| it.name.as_str()).filter(|it| *it != selected && !is_adoption(it));
        let replacement = before.map(|before| describe_replacement(before, &selected));
        let inherited = inherited_keys.iter().map(|(resource, _)| resource.clone()).collect();
        let project = service.map(|service| service.project).unwrap_or_default();
        let environment = Environment { name: selected, original, production, inherited, project };
        Outcome {
            environment: Some(environment),
            replacement,
            inherited_keys,
            adds_restriction,
            is_remembered: false,
            lacks_table: false,
            production_routes: manifest.variant.production_routes.clone(),
        }
    }

    /// The outcome of a deploy without a manifest, or of an edit.
    pub fn keep_environment(&self, key: &AppKey) -> Outcome {
        let environment = match self.app(key) {
            Some(app) => self.environment_of(app).cloned(),
            None => Some(Environment::default()),
        };
        Outcome { environment, is_remembered: true, ..Outcome::default() }
    }

    /// The name of the environment that an app was deployed in. Empty for none, and for an outside service.
    pub fn environment_name(&self, key: &AppKey) -> &str {
        self.app(key).and_then(|app| self.environment_of(app)).map_or("", |environment| &environment.name)
    }

    /// The routes of the running apps that an app's environment takes for its production.
    pub fn routes_of_production(&self, app: &App) -> Vec<RouteSpec> {
        let names = self.environment_of(app).into_iter().flat_map(|environment| &environment.production);
        let key =
            |name: &String| Some(AppKey { tenant: app.key.tenant.clone(), app: AppName::new(name).ok()? });
        let apps = names.filter_map(|name| self.app(&key(name)?));
        let releases = apps
            .filter(|it| !is_test(self.environment_name(&it.key)))
            .filter_map(|it| self.active_release(it));
        releases.flat_map(|release| release.spec.routes.clone()).collect()
    }

    /// The environment of a service whose Compose project is applied in one. Its production is the same service in the
    /// project with the top-level name.
    fn as_service(&self, key: &AppKey, manifest: &Manifest, context: &Context) -> Option<Environment> {
        let project = manifest.spec.project_name()?.as_str();
        let (top_level, _) = context.renamed_apps.iter().find(|(_, name)| *name == project)?;
        let service = key.app.as_str().strip_prefix(project).filter(|rest| rest.starts_with('-'))?;
        if self.feature_level < LEVEL_9 || context.name.is_empty() {
            return None;
        }

        let mut environment =
            Environment { name: context.name.clone(), project: project.to_owned(), ..Environment::default() };
        if top_level != project && !is_production(&context.name) {
            environment.original = format!("{top_level}{service}");
            environment.production = vec![environment.original.clone()];
        }
        Some(environment)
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
}

fn without_selection(
    remembered: Option<&Environment>,
    manifest: &Manifest,
    context: &Context,
    service: Option<Environment>,
) -> Outcome {
    let named = remembered.filter(|it| !it.name.is_empty());
    let has_table = |it: &&Environment| manifest.variant.apps.contains_key(&it.name);
    let replacement = named.filter(has_table).map(|it| describe_replacement(&it.name, ""));

    // A manifest without the app's table, such as an exported one, says nothing about its environment.
    let environment = match named {
        // Without an original, it was only applied along with that environment, and may be shared.
        Some(kept) if replacement.is_none() && context.name.is_empty() && !kept.original.is_empty() => {
            Environment { inherited: Vec::new(), ..kept.clone() }
        }
        _ => service.unwrap_or_else(|| Environment { name: context.name.clone(), ..Environment::default() }),
    };
    Outcome {
        environment: Some(environment),
        replacement,
        lacks_table: !context.name.is_empty(),
        ..Outcome::default()
    }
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

fn describe_replacement(before: &str, after: &str) -> String {
    let describe = |name: &str| match name {
        "" => "the settings without an environment".to_owned(),
        name => format!("environment {name}"),
    };
    format!("{} with {}", describe(before), describe(after))
}

/// Whether this is a usual name of the production environment.
pub fn is_production(name: &str) -> bool {
    PRODUCTION_NAMES.contains(&name)
}

fn is_test(name: &str) -> bool {
    name.split('-').any(|word| TEST_WORDS.contains(&word))
}
