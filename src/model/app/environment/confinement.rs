//! The part of its tenant that an environment reaches without naming it. The network policy enforces this.

use super::{Environment, Outcome, is_production, is_test};
use crate::ClusterState;
use crate::app::App;
use crate::app::network::NetworkSpec;
use crate::cluster::features::LEVEL_9;
use crate::ids::{AppKey, AppName};
use crate::tenant::network::caller_of;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Keeps a message on one line. `why --to` answers for the others.
const LISTED_MAX: usize = 20;

/// Closes production to a release of another environment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    pub environment: String,
    /// In a tenant without production, an app without an environment belongs to staging, and so only these apps of
    /// the manifest are closed, once they exist. `None` closes every such app, database and outside service.
    pub production: Option<BTreeSet<AppName>>,
    /// The services of its own Compose project that remember no environment yet, because they are deployed in turn.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub siblings: BTreeSet<AppName>,
}

impl Confinement {
    /// Whether an app of the same tenant, which was deployed in `environment`, counts as production.
    pub fn excludes(&self, app: &AppName, environment: &str) -> bool {
        let is_sibling = environment.is_empty() && self.siblings.contains(app);
        if environment == self.environment || is_test(environment) || is_sibling {
            return false;
        }
        is_production(environment) || self.production.as_ref().is_none_or(|names| names.contains(app))
    }
}

impl ClusterState {
    /// The confinement that a deploy with this outcome gets now. `None` for production.
    pub fn confinement_of(&self, key: &AppKey, outcome: &Outcome) -> Option<Confinement> {
        let environment = outcome.environment.as_ref()?;
        // An app without a name of its own may have become production's too, so only `apply` can tell.
        if outcome.is_remembered && environment.original.is_empty() {
            return self.base_release(self.app(key)?)?.spec.network.confinement.clone();
        }
        self.confinement_for(key, environment)
    }

    fn confinement_for(&self, key: &AppKey, environment: &Environment) -> Option<Confinement> {
        let has_production = || self.has_production(key, environment);
        if self.feature_level < LEVEL_9
            || environment.name.is_empty()
            || is_production(&environment.name)
            || (environment.original.is_empty() && !has_production())
        {
            return None;
        }

        // Regions such as `eu` and `us` are production themselves, unless the manifest has another one that runs.
        let has_own_production =
            self.existing_production(key, environment).any(|name| name.is_empty() || is_production(name));
        if !is_test(&environment.name) && !has_own_production {
            return None;
        }

        let names = environment.production.iter().filter_map(|name| AppName::new(name).ok());
        let production = if has_production() { None } else { Some(names.collect()) };

        let is_sibling = |app: &&Arc<App>| {
            self.membership_of(app).is_some_and(|it| it.name.as_str() == environment.project)
                && self.environment_name(&app.key).is_empty()
        };
        let siblings = self.apps_of(&key.tenant).filter(is_sibling).map(|app| app.key.app.clone()).collect();
        Some(Confinement { environment: environment.name.clone(), production, siblings })
    }

    /// The apps and outside services that a release reaches, and would not with the network `after`. `None` for none.
    pub fn describe_lost_apps(
        &self,
        key: &AppKey,
        before: &NetworkSpec,
        after: &NetworkSpec,
    ) -> Option<String> {
        if before.confinement == after.confinement {
            return None;
        }

        let caller_before =
            caller_of(key, &NetworkSpec { confinement: before.confinement.clone(), ..after.clone() });
        let caller_after = caller_of(key, after);
        let is_lost = |callee: &AppKey| {
            let policy = self.caller_policy(callee);
            policy.check(&caller_before, callee).is_ok() && policy.check(&caller_after, callee).is_err()
        };

        let apps = self.apps_of(&key.tenant).filter(|app| !app.removing).map(|app| app.key.clone());
        let services = self.declared_service_keys().filter(|service| service.tenant == key.tenant);
        let lost: Vec<String> =
            apps.chain(services).filter(is_lost).map(|lost| lost.app.to_string()).collect();
        match lost.len() {
            0 => None,
            1..=LISTED_MAX => Some(lost.join(", ")),
            count => Some(format!("{} and {} more", lost[..LISTED_MAX].join(", "), count - LISTED_MAX)),
        }
    }

    /// The warning for an environment whose release is older than the rule, or than its tenant's production.
    pub fn confinement_warning(&self, app: &App) -> Option<String> {
        let spec = &self.active_release(app)?.spec;
        if spec.network.confinement.as_ref().is_some_and(|it| it.production.is_none()) {
            return None;
        }

        let environment = self.environment_of(app).filter(|it| !it.original.is_empty())?;
        let confinement = self.confinement_for(&app.key, environment)?;
        let mounts = self.mounts_of_unknown_origin(&app.key, spec, &confinement);
        let confined = NetworkSpec { confinement: Some(confinement), ..spec.network.clone() };
        let apps = self.describe_lost_apps(&app.key, &spec.network, &confined);
        let reached: Vec<String> = apps.into_iter().chain(mounts).collect();
        (!reached.is_empty()).then(|| {
            format!(
                "environment {} can reach production's {}, until a deploy limits it to what its table names",
                environment.name,
                reached.join(", ")
            )
        })
    }

    /// Whether `confinement` keeps the app `key` from `target`, which exists, unless it names that.
    pub(super) fn is_excluded(&self, key: &AppKey, confinement: &Confinement, target: &AppKey) -> bool {
        target.tenant == key.tenant
            && target != key
            && (self.app(target).is_some() || self.is_declared_service(target))
            && confinement.excludes(&target.app, self.environment_name(target))
    }

    /// Whether an app of the tenant is deployed as production, or is the production of an environment.
    fn has_production(&self, key: &AppKey, own: &Environment) -> bool {
        let others = self.apps_of(&key.tenant).filter(|app| app.key != *key);
        let mut environments = [own].into_iter().chain(others.filter_map(|app| self.environment_of(app)));
        environments.any(|environment| {
            is_production(&environment.name) || self.existing_production(key, environment).next().is_some()
        })
    }

    /// The environments of the apps that `environment` takes for its production, except the app `key` itself.
    fn existing_production<'a>(
        &'a self,
        key: &'a AppKey,
        environment: &'a Environment,
    ) -> impl Iterator<Item = &'a str> {
        let names = environment.production.iter().filter_map(|name| AppName::new(name).ok());
        let keys = names.map(|app| AppKey { tenant: key.tenant.clone(), app });
        let existing = keys.filter(move |other| other != key && self.app(other).is_some());
        existing.map(|other| self.environment_name(&other)).filter(|name| !is_test(name))
    }
}
