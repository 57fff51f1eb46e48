//! The Config service: app variables and shared config sets.

use super::passwords::ConfigUpdate;
use super::{config_write, database_variables};
use crate::public::edits::variables;
use crate::public::workloads::rollout::redeploy::Roll;
use crate::public::workloads::rollout::reports::release_changes;
use crate::public::workloads::rollout::rules::notices::failed_secrets;
use crate::public::workloads::target;
use crate::transaction::Transaction;
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::config::{ConfigKey, Origin, Owner};
use nodectl_model::app::secret::{SecretId, SecretRef};
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, ConfigSetName, TenantName};
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::config_server::Config for Api {
    async fn change(
        &self,
        request: Request<v1::ChangeConfigRequest>,
    ) -> Result<Response<v1::ChangeConfigReply>, Status> {
        Ok(Response::new(self.change_config(request.into_inner()).await?))
    }

    async fn show(
        &self,
        request: Request<v1::ShowConfigRequest>,
    ) -> Result<Response<v1::ShowConfigReply>, Status> {
        let key = key_of(request.into_inner().key)?;
        let state = self.view(false).await?.state;
        let mut reply = match &key.owner {
            Owner::App(_) => show_app(self, &state, &key)?,
            Owner::Set(set) => show_set(self, &state, &key, set)?,
        };

        let from_file = state.file_variables(&key);
        for value in &mut reply.values {
            value.is_from_file = from_file.contains(&value.variable);
        }

        Ok(Response::new(reply))
    }

    async fn history(
        &self,
        request: Request<v1::ShowConfigRequest>,
    ) -> Result<Response<v1::ConfigHistoryReply>, Status> {
        let key = key_of(request.into_inner().key)?;
        let state = self.view(false).await?.state;
        check_there(&state, &key)?;

        let changes = state.concealed_history(&key).iter().map(Into::into).collect();
        Ok(Response::new(v1::ConfigHistoryReply { changes }))
    }

    async fn list_sets(
        &self,
        request: Request<v1::ListConfigSetsRequest>,
    ) -> Result<Response<v1::ListConfigSetsReply>, Status> {
        let tenant = tenant(&request.into_inner().tenant)?;
        let state = self.view(false).await?.state;
        let view = |set: &ConfigSetName| {
            let record = state.config(&ConfigKey::of_set(&tenant, set));
            let last = record.and_then(|record| record.history.back());
            v1::ConfigSetView {
                name: set.to_string(),
                variables: record.map_or(0, |record| (record.values.len() + record.secrets.len()) as u32),
                used_by: users(&state, &tenant, set),
                changed_at_ms: last.map_or(0, |change| change.at.unix_ms),
                changed_by: last.map(|change| change.by.clone()).unwrap_or_default(),
            }
        };

        Ok(Response::new(v1::ListConfigSetsReply { sets: state.config_sets(&tenant).map(view).collect() }))
    }

    async fn remove_set(
        &self,
        request: Request<v1::RemoveConfigSetRequest>,
    ) -> Result<Response<v1::RemoveConfigSetReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let set = set_name(&request.set)?;
        let state = self.view(false).await?.state;
        check_there(&state, &ConfigKey::of_set(&tenant, &set))?;
        let removal = Action::RemoveConfigSet { tenant, set };
        self.store.propose(&self.by(), removal).await.map_err(Fault::from)?;
        Ok(Response::new(v1::RemoveConfigSetReply {}))
    }
}

impl Api {
    async fn change_config(
        &self,
        mut request: v1::ChangeConfigRequest,
    ) -> Result<v1::ChangeConfigReply, Fault> {
        let key = key_of(request.key)?;
        let state = self.view(false).await?.state;
        let users = key.app().map_or_else(|| touched(&state, &key), |app| vec![app]);
        let mut warnings = database_variables::protect(&state, &users, &mut request.set, request.is_import)?;
        warnings.extend(nodectl_model::finding::notes(&super::references::warnings(&request.set)));

        let is_in_manifest =
            |name: &str| key.app().is_some_and(|app| variables::is_in_manifest(&state, &app, name));
        // A name that is given twice is unset twice: in the config, and then in the manifest below that.
        let mut seen = BTreeSet::new();
        let (of_manifest, unset): (Vec<String>, Vec<String>) = request.unset.into_iter().partition(|name| {
            let is_covered = seen.insert(name.clone()) && is_in_config(&state, &key, name);
            !is_covered && !request.set.contains_key(name) && is_in_manifest(name)
        });
        let uncovered: Vec<String> = unset
            .iter()
            .filter(|name| is_in_manifest(name))
            .map(|name| {
                format!("{name} now has its value from the manifest; unset it again to remove that too")
            })
            .collect();

        let values = wanted(&state, &key, request.set, unset)?;
        // An empty set can be created, because a manifest may reference it before it has variables.
        if values.is_empty() && of_manifest.is_empty() && matches!(key.owner, Owner::App(_)) {
            return Err(Fault::Invalid("specify a change, such as LOG_LEVEL=debug".into()));
        }

        let update = ConfigUpdate::sort(&state, &key, values, request.is_import)?;
        let touched = touched(&state, &key);
        let requested = request.roll.unwrap_or_default();
        let is_rolled = requested.deploy && !requested.dry_run;
        if let (Owner::App(_), [app], true, false) = (&key.owner, &touched[..], is_rolled, requested.force)
            && let Some(running) = state.app(app).filter(|app| app.deployment.is_some())
        {
            if of_manifest.is_empty()
                && !self.changes_config(&state, &key, &update)?
                && let Some(rollout) = self.rollout_to_join(&state, app)
            {
                let number = config_write::version(&state, &key);
                return Ok(v1::ChangeConfigReply { apps: vec![rollout], number, ..Default::default() });
            }
            return Err(Fault::Conflict(format!(
                "app {app} is being deployed (v{}), so its config was not changed: wait \
                 for it (`nodectl status {app} --watch`), save the change with --no-deploy, or supersede \
                 the rollout with --force",
                running.target.unwrap_or_default()
            )));
        }

        if let Some(app) = key.app().filter(|_| !of_manifest.is_empty()) {
            if let Some(name) = update.secrets.keys().chain(update.passwords.keys()).next() {
                return Err(Fault::Invalid(format!(
                    "{name} is a secret: set it separately from unsetting {}",
                    of_manifest.join(", ")
                )));
            }
            return Box::pin(self.unset_in_manifest(state, &app, of_manifest, update.plain, requested)).await;
        }

        let roll = Roll::new(Some(requested), &key.to_string(), &touched)?;
        let add_change = |transaction: &mut Transaction| -> Result<Vec<String>, Fault> {
            let changed_secrets = self.add_config_update(transaction, &update)?;
            if !request.file_variables.is_empty() && state.feature_level >= LEVEL_9 {
                let record = transaction.state().record_file_variables(&key, &request.file_variables);
                transaction.add(Action::ChangeSettings(vec![record]))?;
            }
            Ok(changed_secrets)
        };
        let mut transaction = self.transaction(&state);
        let changed_secrets = add_change(&mut transaction)?;
        let mut changed = changed_variables(&state, &key, &update.plain, &changed_secrets);

        let mut side_effects = None;
        if let (Owner::App(_), [app], true) = (&key.owner, &touched[..], is_rolled) {
            roll.check_capacity(transaction.state(), app).await?;
            side_effects = release_changes::side_effects(transaction.state(), app, &changed);
        }

        let simulated = roll.dry_run.then(|| Box::new(transaction.state().clone()));
        let change = |again: &mut Transaction| add_change(again).map(drop);
        let commit = Box::pin(self.commit_and_roll(transaction, &change, &roll, &touched));
        let (apps, own) = config_write::record(&key, commit).await?;
        if let Some(own) = &own {
            changed = changed_variables(&own.before, &key, &update.plain, &changed_secrets);
        }
        let after = own.map(|own| own.after).or(simulated);
        let after = after.map_or_else(|| self.store.view().state, |state| *state);
        let has_release = apps.iter().any(|app| matches!(app.what, Some(v1::rolled_app::What::Started(_))));

        Ok(v1::ChangeConfigReply {
            changed: !changed.is_empty(),
            changed_variables: changed,
            apps,
            number: config_write::version(&after, &key),
            notes: mistyped(&after, &key)
                .into_iter()
                .chain(side_effects.filter(|_| has_release))
                .chain(warnings)
                .chain(uncovered)
                .chain(update.secrets.keys().map(|name| {
                    format!("{name} stays a secret that cannot be read back; to change that, unset it first")
                }))
                .chain(
                    update
                        .passwords
                        .keys()
                        .filter(|name| changed_secrets.contains(name))
                        .map(|name| format!("{name} is stored as a secret; `nodectl config get` prints it")),
                )
                .collect(),
        })
    }

    fn changes_config(
        &self,
        state: &ClusterState,
        key: &ConfigKey,
        update: &ConfigUpdate,
    ) -> Result<bool, Fault> {
        let changes_values = state.config(key).is_none_or(|it| !it.difference(&update.plain).is_empty());
        Ok(changes_values || !self.add_config_update(&mut self.transaction(state), update)?.is_empty())
    }

    /// Describes a secret variable of the config `key`. Only a deployer gets the value, and only of a readable secret.
    fn secret_view(
        &self,
        state: &ClusterState,
        key: &ConfigKey,
        variable: &str,
        secret: &SecretRef,
    ) -> Result<v1::ConfigValue, Fault> {
        let is_deployer = auth::has_role(&key.tenant, key.app().map(|it| it.app).as_ref(), Role::Deployer);
        let mut password = None;
        if secret.name.is_readable() && is_deployer {
            let id = SecretId { tenant: key.tenant.clone(), name: secret.name.clone() };
            let value = self.vault()?.open(state, &id, secret.version);
            password =
                value.map_err(|error| Fault::Internal(error.to_string()))?.as_variable().map(str::to_owned);
        }

        Ok(v1::ConfigValue {
            variable: variable.to_owned(),
            value: format!("(secret {}, version {})", secret.name, secret.version),
            is_secret: true,
            is_hidden: secret.name.is_readable() && !is_deployer,
            password,
            ..Default::default()
        })
    }
}

/// The sorted names of `changed_secrets`, and of the `values` that differ from the config in `before`.
fn changed_variables(
    before: &ClusterState,
    key: &ConfigKey,
    values: &BTreeMap<String, Option<String>>,
    changed_secrets: &[String],
) -> Vec<String> {
    let mut changed: Vec<String> = match before.config(key) {
        Some(record) => record.difference(values).into_keys().collect(),
        None => values.iter().filter(|(_, value)| value.is_some()).map(|(name, _)| name.clone()).collect(),
    };
    changed.extend_from_slice(changed_secrets);
    changed.sort();
    changed
}

/// Merges the variables to set and unset. Unsetting a missing variable is an error: it is probably a typo.
pub(in crate::public::workloads) fn wanted(
    state: &ClusterState,
    key: &ConfigKey,
    set: BTreeMap<String, String>,
    unset: Vec<String>,
) -> Result<BTreeMap<String, Option<String>>, Fault> {
    if !unset.is_empty() {
        check_there(state, key)?;
    }

    let mut values: BTreeMap<_, _> = set.into_iter().map(|(name, value)| (name, Some(value))).collect();
    for name in unset {
        let known = state.config(key).map(|record| &record.values);
        if !is_in_config(state, key, &name) {
            let names = known.into_iter().flat_map(|known| known.keys().map(String::as_str));
            let hint = match nearest(&name, names) {
                Some(suggestion) => format!("did you mean {suggestion}?"),
                None => "see `nodectl config show --origin`".to_owned(),
            };
            let hint = source_hint(state, key, &name).unwrap_or(hint);
            return Err(Fault::NotFound(format!("{name} is not set in the config of {key}: {hint}")));
        }
        if values.insert(name.clone(), None).is_some() {
            return Err(Fault::Invalid(format!("{name} cannot be both set and unset")));
        }
    }

    Ok(values)
}

fn is_in_config(state: &ClusterState, key: &ConfigKey, name: &str) -> bool {
    state
        .config(key)
        .is_some_and(|record| record.values.contains_key(name) || record.secrets.contains_key(name))
}

/// The way to remove a variable that the app has from elsewhere.
fn source_hint(state: &ClusterState, key: &ConfigKey, name: &str) -> Option<String> {
    match state.base_release(state.app(&key.app()?)?)?.spec.origin(name) {
        Origin::Set(set) => {
            Some(format!("it comes from the shared set {set}; use `nodectl config unset {name} --set {set}`"))
        }
        Origin::Dependency(dependency) if state.database(&dependency.key(&key.tenant)).is_some() => {
            Some(format!("it comes from database {dependency}; see `nodectl db detach`"))
        }
        Origin::Dependency(dependency) => Some(format!("it comes from {dependency} in depends_on")),
        Origin::Manifest | Origin::App => None,
    }
}

/// Warns if the app does not exist but one with a similar name does. This is not an error, because an app may
/// have a config before its first deploy.
pub(crate) fn mistyped(state: &ClusterState, key: &ConfigKey) -> Option<String> {
    let wanted = key.app().filter(|app| state.app(app).is_none())?;
    let names = target::visible_apps(state, &key.tenant).map(|known| known.key.app.as_str());
    let suggestion = nearest(wanted.app.as_str(), names)?;
    Some(format!("there is no app {wanted}: did you mean {suggestion}?"))
}

/// The apps whose releases use the config.
pub(in crate::public::workloads) fn touched(state: &ClusterState, key: &ConfigKey) -> Vec<AppKey> {
    match &key.owner {
        Owner::Set(set) => state.apps_with_set(&key.tenant, set),
        Owner::App(app) => {
            let key = AppKey { tenant: key.tenant.clone(), app: app.clone() };
            state.app(&key).map(|app| app.key.clone()).into_iter().collect()
        }
    }
}

fn users(state: &ClusterState, tenant: &TenantName, set: &ConfigSetName) -> Vec<String> {
    state.apps_with_set(tenant, set).iter().map(ToString::to_string).collect()
}

pub(in crate::public::workloads) fn key_of(key: Option<v1::ConfigKey>) -> Result<ConfigKey, Fault> {
    let key = key.unwrap_or_default();
    let tenant = tenant(&key.tenant)?;
    let owner = match key.owner {
        Some(v1::config_key::Owner::App(app)) => Owner::App(target::app_name(&app)?),
        Some(v1::config_key::Owner::Set(set)) => Owner::Set(set_name(&set)?),
        None => return Err(Fault::Invalid("specify an app or a config set".into())),
    };
    let key = ConfigKey { tenant, owner };
    match key.app() {
        Some(app) => auth::check_app(&app)?,
        None => auth::check_whole_tenant(&key.tenant)?,
    }

    Ok(key)
}

fn set_name(name: &str) -> Result<ConfigSetName, Fault> {
    ConfigSetName::new(name).map_err(|error| Fault::Invalid(error.to_string()))
}

/// Fails if neither the config nor its app exists. An app may have a config before its first deploy.
fn check_there(state: &ClusterState, key: &ConfigKey) -> Result<(), Fault> {
    if state.config(key).is_some() {
        return Ok(());
    }

    match &key.owner {
        Owner::App(app) => target::app(state, &key.tenant, app).map(drop),
        Owner::Set(set) => {
            let hint = match nearest(set.as_str(), state.config_sets(&key.tenant).map(ConfigSetName::as_str))
            {
                Some(suggestion) => format!("did you mean {suggestion}?"),
                None => format!("create it with `nodectl config set --set {set} KEY=VALUE`"),
            };
            Err(Fault::NotFound(format!("there is no config set {set}: {hint}")))
        }
    }
}

fn show_set(
    api: &Api,
    state: &ClusterState,
    key: &ConfigKey,
    set: &ConfigSetName,
) -> Result<v1::ShowConfigReply, Fault> {
    check_there(state, key)?;
    let record = state.config(key);
    let plain = |(variable, value): (&String, &String)| v1::ConfigValue {
        variable: variable.clone(),
        value: value.clone(),
        ..Default::default()
    };

    let mut values: Vec<_> = record.into_iter().flat_map(|record| &record.values).map(plain).collect();
    for (variable, secret) in record.into_iter().flat_map(|record| &record.secrets) {
        values.push(api.secret_view(state, key, variable, secret)?);
    }
    values.iter_mut().for_each(|value| value.origin = format!("set {set}"));
    values.sort_by(|one, other| one.variable.cmp(&other.variable));

    Ok(v1::ShowConfigReply { values, used_by: users(state, &key.tenant, set), ..Default::default() })
}

/// Shows the variables of the app's next release: its last deployed manifest with the current configs.
fn show_app(api: &Api, state: &ClusterState, key: &ConfigKey) -> Result<v1::ShowConfigReply, Fault> {
    check_there(state, key)?;
    let Owner::App(app) = &key.owner else { unreachable!("called for apps") };
    let app = AppKey { tenant: key.tenant.clone(), app: app.clone() };
    let release = state.app(&app).and_then(|app| target::base_of(state, app));
    let spec = release.map_or_else(AppSpec::default, |release| AppSpec::clone(&release.spec));
    let configured = state.configure(&app, &spec).map_err(|missing| {
        Fault::Conflict(format!(
            "app {app} uses the {missing}, which does not exist: create it, or deploy another manifest"
        ))
    })?;

    let mut notes: Vec<String> = configured.overrides.iter().map(ToString::to_string).collect();
    notes.extend(failed_secrets::find(state, &app, &configured.spec).map(|finding| finding.to_note()));
    let stays =
        |name: &String| configured.spec.env.contains_key(name) || configured.spec.secrets.contains_key(name);
    let gone = spec.env.keys().chain(spec.secrets.keys()).filter(|name| !stays(name));
    notes.extend(gone.map(|name| format!("{name}: removed in the next release")));

    for (process, own) in &spec.processes {
        let names: Vec<&str> = own.env.keys().map(String::as_str).collect();
        if !names.is_empty() {
            notes.push(format!("[process.{process}] overrides: {}", names.join(", ")));
        }
    }

    let value = |(variable, value): (&String, &String)| v1::ConfigValue {
        is_secret: false,
        is_hidden: false,
        is_from_file: false,
        password: None,
        variable: variable.clone(),
        value: value.clone(),
        origin: configured.spec.origin(variable).to_string(),
        pending: release.is_some() && spec.env.get(variable) != Some(value),
    };

    let mut values: Vec<_> = configured.spec.env.iter().map(value).collect();
    for (variable, secret) in &configured.spec.secrets {
        values.push(v1::ConfigValue {
            origin: configured.spec.origin(variable).to_string(),
            pending: release.is_some() && spec.secrets.get(variable) != Some(secret),
            ..api.secret_view(state, key, variable, secret)?
        });
    }
    values.sort_by(|one, other| one.variable.cmp(&other.variable));

    Ok(v1::ShowConfigReply {
        values,
        release: release.map(|release| release.number.0),
        used_by: Vec::new(),
        notes,
    })
}
