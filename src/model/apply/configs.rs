//! Applies config changes and removals, and merges config for a release.

use super::Effects;
use crate::model::app::AppSpec;
use crate::model::app::config::{
    Config, ConfigKey, ConfigRecord, Merged, Origin, Override, Owner, check_variable,
};
use crate::model::app::secret::{SecretId, SecretRef};
use crate::model::command::{Rejection, Reply};
use crate::model::event::EventKind;
use crate::model::ids::{AppKey, ConfigSetName, SecretName, TenantName};
use crate::model::state::ClusterState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The per-tenant limit on config sets and configs of undeployed apps, which users manage by hand.
const SETS_MAX: usize = 1000;

/// A config set or secret that a manifest names but that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    Set(ConfigSetName),
    Secret(SecretName),
}

/// `config set common`, `secret db-password`.
impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Missing::Set(set) => write!(f, "config set {set}"),
            Missing::Secret(secret) => write!(f, "secret {secret}"),
        }
    }
}

/// A spec whose environment is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configured {
    pub spec: AppSpec,
    pub overrides: Vec<Override>,
    /// About variables that a dependency publishes and the release lacks.
    pub(crate) warnings: Vec<String>,
    /// The configs read, each with the log index of its last change; 0 for an absent one.
    pub reads: BTreeMap<ConfigKey, u64>,
}

impl ClusterState {
    pub fn config(&self, key: &ConfigKey) -> Option<&Arc<ConfigRecord>> {
        self.configs.get(key)
    }

    /// Names of the tenant's sets, in their order.
    pub fn config_sets<'a>(&'a self, tenant: &'a TenantName) -> impl Iterator<Item = &'a ConfigSetName> {
        self.configs.keys().filter(move |key| key.tenant == *tenant).filter_map(|key| match &key.owner {
            Owner::Set(set) => Some(set),
            Owner::App(_) => None,
        })
    }

    /// Merges the environment for a release of `app` from the manifest and sets in `spec` and the current
    /// configs and dependencies. Pins each secret to its newest version.
    ///
    /// # Errors
    /// A referenced config set or secret does not exist.
    pub fn configure(&self, app: &AppKey, spec: &AppSpec) -> Result<Configured, Missing> {
        let (mut merged, mut reads) = (Merged::default(), BTreeMap::new());
        let exists = |name: &SecretName| {
            self.secret(&SecretId { tenant: app.tenant.clone(), name: name.clone() }).is_some()
        };
        if let Some(name) = spec.network.published_secrets.values().find(|name| !exists(name)) {
            return Err(Missing::Secret(name.clone()));
        }
        let mut warnings = self.inject_dependencies(app, spec, &mut merged);
        for set in spec.config_sets() {
            let key = ConfigKey::of_set(&app.tenant, set);
            let record = self.config(&key).ok_or_else(|| Missing::Set(set.clone()))?;
            merged.lay(&Origin::Set(set.clone()), &record.values);
            reads.insert(key, record.modified);
        }
        let secrets = spec.manifest_secrets();
        merged.lay(&Origin::Manifest, spec.manifest_env());
        merged.lay_secrets(&Origin::Manifest, &secrets);
        let own = ConfigKey::of_app(app);
        let record = self.config(&own);
        if let Some(record) = record {
            merged.lay(&Origin::App, &record.values);
        }
        warnings.retain(|variable, _| !merged.origins.contains_key(variable));
        let is_merged =
            record.is_some() || !spec.config_sets().is_empty() || !spec.network.depends_on.is_empty();
        // Record an absent config too, so that creating one concurrently causes a conflict.
        reads.insert(own, record.map_or(0, |record| record.modified));
        let mut result = spec.clone();
        // With only a manifest, leave `config` unset so that such releases stay the same as before.
        result.config = is_merged.then(|| Config {
            sets: spec.config_sets().to_vec(),
            manifest: spec.manifest_env().clone(),
            manifest_secrets: secrets,
            origins: merged.origins,
        });
        result.env = merged.values;
        let newest = merged.secrets.into_iter().map(|(variable, name)| (variable, SecretRef::newest(name)));
        result.secrets = newest.collect();
        self.pin_secrets(&app.tenant, &mut result).map_err(Missing::Secret)?;
        Ok(Configured {
            spec: result,
            overrides: merged.overrides,
            warnings: warnings.into_values().collect(),
            reads,
        })
    }

    /// Whether any config that a deploy read has changed since.
    pub fn has_config_moved(&self, reads: &BTreeMap<ConfigKey, u64>) -> bool {
        reads.iter().any(|(key, modified)| self.config(key).map_or(0, |record| record.modified) != *modified)
    }

    /// The apps whose serving or target release uses the set.
    pub fn apps_with_set(&self, tenant: &TenantName, set: &ConfigSetName) -> Vec<AppKey> {
        let apps = self.apps.values().filter(|app| app.key.tenant == *tenant && !app.removing);
        apps.filter(|app| self.current_releases(app).any(|release| release.spec.config_sets().contains(set)))
            .map(|app| app.key.clone())
            .collect()
    }

    pub(in crate::model) fn set_config(
        &mut self,
        fx: &mut Effects<'_>,
        key: &ConfigKey,
        wanted: &BTreeMap<String, Option<String>>,
    ) -> Result<Reply, Rejection> {
        for (name, value) in wanted {
            check_variable(name, value.as_deref().unwrap_or_default()).map_err(Rejection::Invalid)?;
        }
        if let Some(app) = key.app()
            && self.apps.get(&app).is_some_and(|app| app.removing)
        {
            return Err(Rejection::Conflict(format!("app {app} is being removed")));
        }
        let old = self.configs.get(key);
        let is_set = matches!(key.owner, Owner::Set(_));
        let is_ownerless = self.is_ownerless(key);
        let without_app = || {
            let all = self.configs.keys().filter(|known| known.tenant == key.tenant);
            all.filter(|known| self.is_ownerless(known)).count()
        };
        if old.is_none() && is_ownerless && without_app() >= SETS_MAX {
            return Err(Rejection::Conflict(format!(
                "the limit of {SETS_MAX} config sets and configs of undeployed apps is reached: remove unused ones (see `nodectl config ls`)"
            )));
        }
        let mut record =
            old.map_or_else(|| ConfigRecord::new(key.clone()), |record| ConfigRecord::clone(record));
        let changes = record.difference(wanted);
        // An empty set is still created: a manifest may name it before it has variables.
        if changes.is_empty() && (old.is_some() || !is_set) {
            return Ok(Reply::Unchanged);
        }
        let names: Vec<&str> = changes.keys().map(String::as_str).collect();
        let message = format!("config of {key} changed: {}", names.join(", "));
        record.change(fx.command.at, &fx.command.by, changes).map_err(Rejection::Invalid)?;
        record.modified = fx.index;
        fx.event(EventKind::ConfigChanged, key.app().as_ref(), key.to_string(), message);
        // An emptied config without an app was probably a typo, and no app removal would clean it up.
        if is_ownerless && !is_set && record.values.is_empty() {
            self.configs.remove(key);
        } else {
            self.configs.insert(key.clone(), Arc::new(record));
        }
        Ok(Reply::Done)
    }

    /// Whether the config is a set or belongs to an app that does not exist.
    fn is_ownerless(&self, key: &ConfigKey) -> bool {
        key.app().is_none_or(|app| !self.apps.contains_key(&app))
    }

    pub(in crate::model) fn remove_config_set(
        &mut self,
        fx: &mut Effects<'_>,
        tenant: &TenantName,
        set: &ConfigSetName,
    ) -> Result<Reply, Rejection> {
        let key = ConfigKey::of_set(tenant, set);
        if !self.configs.contains_key(&key) {
            return Err(Rejection::NotFound(format!(
                "there is no config set {set}: see `nodectl config ls`"
            )));
        }
        let users: Vec<String> = self.apps_with_set(tenant, set).iter().map(ToString::to_string).collect();
        if !users.is_empty() {
            return Err(Rejection::Conflict(format!(
                "the config set {set} is in use by {}: take it out of `config` in their manifests, and deploy them",
                users.join(", ")
            )));
        }
        self.configs.remove(&key);
        fx.event(EventKind::ConfigChanged, None, key.to_string(), format!("config set {set} removed"));
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::command::Action;
    use crate::model::command::Command;
    use crate::scheduler::tests::world::{World, key};

    fn act(world: &mut World, action: Action) -> Result<Reply, Rejection> {
        let command = Command::new(world.now, "ann", action);
        let index = world.state.index + 1;
        world.state.apply(index, &command).0.into_result()
    }

    fn set(name: &str) -> ConfigKey {
        ConfigKey::of_set(&TenantName::default_tenant(), &ConfigSetName::new(name).unwrap())
    }

    fn values(pairs: &[(&str, Option<&str>)]) -> BTreeMap<String, Option<String>> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned))).collect()
    }

    fn change(world: &mut World, key: ConfigKey, pairs: &[(&str, Option<&str>)]) -> Result<Reply, Rejection> {
        act(world, Action::SetConfig { key, values: values(pairs) })
    }

    fn spec(sets: &[&str], env: &[(&str, &str)]) -> AppSpec {
        let env: BTreeMap<String, String> =
            env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let sets: Vec<_> = sets.iter().map(|name| ConfigSetName::new(name).unwrap()).collect();
        let config = (!sets.is_empty()).then(|| Config { sets, manifest: env.clone(), ..Config::default() });
        AppSpec { env, config, ..AppSpec::default() }
    }

    fn deploy(world: &mut World, configured: Configured) -> Result<Reply, Rejection> {
        let image = crate::model::ids::Digest::new(&format!("sha256:{:064x}", 1)).unwrap();
        act(
            world,
            Action::Deploy {
                app: key("shop"),
                image,
                image_name: "shop".into(),
                hash: format!("{:?}", configured.spec),
                spec: Arc::new(configured.spec),
                force: true,
                reset_scale: false,
                reads: configured.reads,
            },
        )
    }

    #[test]
    fn a_manifest_alone_is_left_as_it_is() {
        let world = World::new();
        let plain = spec(&[], &[("A", "1")]);
        let configured = world.state.configure(&key("shop"), &plain).unwrap();
        assert_eq!(configured.spec, plain);
        assert_eq!(configured.reads, [(ConfigKey::of_app(&key("shop")), 0)].into(), "that there is none");
    }

    #[test]
    fn a_release_is_merged_again_of_what_its_manifest_said() {
        let mut world = World::new();
        let app = key("shop");
        change(&mut world, set("common"), &[("A", Some("set")), ("B", Some("set"))]).unwrap();
        let first = world.state.configure(&app, &spec(&["common"], &[("B", "env")])).unwrap();
        assert_eq!(first.spec.env["B"], "env");
        assert_eq!(first.spec.origin("A").to_string(), "set common");
        change(&mut world, ConfigKey::of_app(&app), &[("B", Some("app")), ("C", Some("app"))]).unwrap();
        change(&mut world, set("common"), &[("A", None)]).unwrap();
        let second = world.state.configure(&app, &first.spec).unwrap();
        assert_eq!(second.spec.env.keys().collect::<Vec<_>>(), ["B", "C"], "what the set has lost is gone");
        assert_eq!(second.spec.env["B"], "app");
        change(&mut world, ConfigKey::of_app(&app), &[("B", None), ("C", None)]).unwrap();
        let third = world.state.configure(&app, &second.spec).unwrap();
        assert_eq!(third.spec.env["B"], "env", "the manifest's own is not lost below");
    }

    #[test]
    fn a_deploy_of_what_has_moved_is_refused() {
        let mut world = World::new();
        let app = key("shop");
        change(&mut world, set("common"), &[("A", Some("1"))]).unwrap();
        let merged = world.state.configure(&app, &spec(&["common"], &[])).unwrap();
        for moves in [set("common"), ConfigKey::of_app(&app)] {
            let state = world.state.clone();
            let mut world = World::new();
            world.state = state;
            change(&mut world, moves, &[("A", Some("2"))]).unwrap();
            let refused = deploy(&mut world, merged.clone()).expect_err("it has moved").to_string();
            assert!(refused.contains("deploy again"), "{refused}");
            assert_eq!(world.state.apps.len(), 0);
        }
        // An app's first config is created concurrently with its deploy.
        let plain = world.state.configure(&app, &spec(&[], &[("A", "1")])).unwrap();
        let mut beside = World::new();
        change(&mut beside, ConfigKey::of_app(&app), &[("B", Some("2"))]).unwrap();
        let refused = deploy(&mut beside, plain).expect_err("it would lack B").to_string();
        assert!(refused.contains("deploy again"), "{refused}");
        deploy(&mut world, merged).expect("nothing has moved");
        assert_eq!(world.state.apps_with_set(&app.tenant, &ConfigSetName::new("common").unwrap()), [app]);
    }

    #[test]
    fn a_set_that_is_in_use_is_not_removed_and_an_app_takes_its_config_along() {
        let mut world = World::new();
        let app = key("shop");
        change(&mut world, set("common"), &[]).expect("an empty set is one");
        change(&mut world, ConfigKey::of_app(&app), &[("A", Some("1"))]).unwrap();
        let merged = world.state.configure(&app, &spec(&["common"], &[])).unwrap();
        deploy(&mut world, merged).unwrap();
        let remove = || Action::RemoveConfigSet {
            tenant: TenantName::default_tenant(),
            set: ConfigSetName::new("common").unwrap(),
        };
        let refused = act(&mut world, remove()).expect_err("in use").to_string();
        assert!(refused.contains("in use by shop"), "{refused}");
        act(&mut world, Action::RemoveApp { app: app.clone(), volumes: false }).unwrap();
        let kind = crate::model::command::ChangeKind::ForgetApp { app: app.clone() };
        let changes = vec![crate::model::command::Change { expects: Vec::new(), kind }];
        act(&mut world, Action::Apply { term: 1, changes }).unwrap();
        assert!(world.state.config(&ConfigKey::of_app(&app)).is_none());
        act(&mut world, remove()).expect("nobody names it");
        assert!(matches!(act(&mut world, remove()), Err(Rejection::NotFound(_))));
        assert!(world.state.configs.is_empty());
    }

    #[test]
    fn a_config_of_an_app_that_is_not_there_counts_and_goes_with_its_last_value() {
        let mut world = World::new();
        let own = |name: &str| ConfigKey::of_app(&key(name));
        for n in 0..SETS_MAX {
            change(&mut world, own(&format!("app-{n}")), &[("A", Some("1"))]).unwrap();
        }
        let refused = change(&mut world, own("shpo"), &[("A", Some("1"))]).expect_err("full").to_string();
        assert!(refused.contains("configs of undeployed apps"), "{refused}");
        change(&mut world, set("common"), &[]).expect_err("sets count too");
        change(&mut world, own("app-0"), &[("A", Some("2"))]).expect("it is there");
        change(&mut world, own("app-0"), &[("A", None)]).unwrap();
        assert!(world.state.config(&own("app-0")).is_none(), "nothing is left of it");
        change(&mut world, own("shpo"), &[("A", Some("1"))]).expect("one has gone");
    }

    #[test]
    fn a_change_is_remembered_with_who_made_it_and_what_was_before() {
        let mut world = World::new();
        change(&mut world, set("common"), &[("A", Some("1"))]).unwrap();
        assert_eq!(change(&mut world, set("common"), &[("A", Some("1"))]), Ok(Reply::Unchanged));
        change(&mut world, set("common"), &[("A", Some("2")), ("B", Some("1"))]).unwrap();
        let record = world.state.config(&set("common")).unwrap();
        let last = record.history.back().unwrap();
        assert_eq!((record.number, last.by.as_str(), last.changes.len()), (2, "ann", 2));
        assert_eq!(last.changes["A"].before.as_deref(), Some("1"));
        let refused = change(&mut world, set("common"), &[("PORT", Some("1"))]).expect_err("not for it");
        assert!(matches!(refused, Rejection::Invalid(_)));
    }
}
