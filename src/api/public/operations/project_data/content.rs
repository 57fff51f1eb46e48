//! The releases, config, secrets and record in a project's backup, and their return to the cluster's state.

use super::databases;
use crate::public::projects::record;
use crate::public::workloads::rollout::deploy::content_hash;
use crate::public::workloads::rollout::refusals::privileges;
use crate::public::workloads::target;
use crate::transaction::Transaction;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::edit::{Basis, Edit};
use nodectl_model::app::secret::{SecretId, SecretRef, SecretValue, placeholder};
use nodectl_model::app::volume::Source;
use nodectl_model::app::{AppSpec, Check, Release};
use nodectl_model::backup::project::{CONTENT, path};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, ProcessName, SecretName};
use nodectl_model::operation::ProjectData;
use nodectl_model::operation::start_order::Dependencies;
use nodectl_project::compose::template::{Record, host_of};
use nodectl_project::compose::{app_label, is_secret_of, secret_name};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use zeroize::Zeroizing;

/// It must fit into one log entry.
const BYTES_MAX: usize = 512 << 10;

#[derive(Serialize, Deserialize)]
pub struct Content {
    pub services: BTreeMap<String, Service>,
    pub record: Option<Record>,
    #[serde(default)]
    pub dependencies: Dependencies,
}

#[derive(Serialize, Deserialize)]
pub struct Service {
    #[serde(with = "encoded_release")]
    pub release: Release,
    pub is_stopped: bool,
    /// See [`ClusterState::has_completed`].
    #[serde(default)]
    pub has_completed: bool,
    scale: BTreeMap<ProcessName, u32>,
    variables: BTreeMap<String, String>,
    /// The secret's name by variable.
    secret_variables: BTreeMap<String, String>,
    /// The project's and the app's own secrets in hex, by name. The tenant's other secrets are not restored.
    secrets: BTreeMap<String, String>,
    /// It becomes part of a copy, which gets none of the original's attachments.
    #[serde(default)]
    pub is_copy: bool,
}

impl Content {
    pub fn capture(api: &Api, state: &ClusterState, project: &AppKey) -> Result<Self, Fault> {
        let services = Self::capture_services(api, state, project)?;
        if services.is_empty() {
            return Err(Fault::NotFound(format!(
                "project {} has no deployed service: see `nodectl project ls`",
                project.app
            )));
        }
        let dependencies = super::order::declared(state, project, &services);
        Ok(Self { services, dependencies, record: api.current_record(state, project)? })
    }

    /// The project as it was before `plan` stopped it. A service that has left only its volumes takes its release
    /// from `restored`, since no volume can be restored without one.
    pub fn capture_replaced(
        api: &Api,
        state: &ClusterState,
        project: &AppKey,
        plan: &ProjectData,
        restored: Self,
    ) -> Result<Self, Fault> {
        let swap = plan.swap.clone().unwrap_or_default();
        let mut services = Self::capture_services(api, state, project)?;
        for service in services.values_mut() {
            let app = &service.release.app.app;
            service.is_stopped = !plan.stopped.contains(app);
            service.has_completed = swap.completed.contains(app);
        }

        let was_removed = services.is_empty();
        for (name, service) in restored.services {
            if was_removed || swap.undo.iter().flat_map(|undo| &undo.volumes).any(|it| it.service == name) {
                services.entry(name).or_insert(service);
            }
        }
        let record = match api.current_record(state, project) {
            // A restore is the remedy for an unreadable record.
            Err(Fault::Conflict(_)) => None,
            record => record?,
        };
        let dependencies = super::order::declared(state, project, &services);
        Ok(Self { services, dependencies, record })
    }

    fn capture_services(
        api: &Api,
        state: &ClusterState,
        project: &AppKey,
    ) -> Result<BTreeMap<String, Service>, Fault> {
        let mut services = BTreeMap::new();
        for (name, release) in record::members(state, project) {
            let Some(app) = state.app(&release.app).filter(|app| app.serving.is_some() && !app.removing)
            else {
                continue;
            };
            if app.deployment.is_some() {
                return Err(Fault::Conflict(format!(
                    "app {} is being deployed: back up the project afterwards",
                    app.key
                )));
            }

            let config_key = ConfigKey::of_app(&app.key);
            let config = state.config(&config_key);
            let own = config.map(|it| it.secrets.clone()).unwrap_or_default();
            let generated = release
                .spec
                .all_secrets()
                .into_iter()
                .filter(|it| is_secret_of(project.app.as_str(), it.name.as_str()));
            let mut secrets = BTreeMap::new();
            for secret in generated.chain(own.values()) {
                let id = SecretId { tenant: project.tenant.clone(), name: secret.name.clone() };
                let value = api.vault()?.open(state, &id, secret.version).map_err(internal)?;
                secrets.insert(secret.name.to_string(), hex::encode(value.expose()));
            }
            let service = Service {
                release: Release::clone(&release),
                is_stopped: app.stopped,
                has_completed: state.has_completed(&app.key),
                scale: app.scale.clone(),
                variables: config.map(|it| it.values.clone()).unwrap_or_default(),
                secret_variables: own
                    .iter()
                    .map(|(variable, it)| (variable.clone(), it.name.to_string()))
                    .collect(),
                secrets,
                is_copy: false,
            };
            services.insert(name, service);
        }
        Ok(services)
    }

    pub fn load(api: &Api, state: &ClusterState, project: &AppKey, id: &str) -> Result<Self, Fault> {
        let prefix = format!("{CONTENT}{}/", path(project, id));
        let mut bytes = Zeroizing::new(Vec::new());
        for (part, _) in state.settings_under(&prefix) {
            bytes.extend_from_slice(
                api.vault()?.open_setting(state, &format!("{prefix}{part}")).map_err(internal)?.expose(),
            );
        }
        Self::decode(&bytes)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        serde_json::from_slice(bytes)
            .map_err(|_| internal("the releases of the project's backup are unreadable"))
    }

    pub fn encode(&self) -> Result<Zeroizing<Vec<u8>>, Fault> {
        let bytes = Zeroizing::new(serde_json::to_vec(self).map_err(internal)?);
        if bytes.len() > BYTES_MAX {
            return Err(Fault::TooLarge(
                "the project's settings exceed 512 KiB: back up each app with `nodectl backups run`".into(),
            ));
        }
        Ok(bytes)
    }

    /// Gives each service its app in `project`, which is `source` itself or a copy.
    pub fn retarget(&mut self, state: &ClusterState, source: &AppKey, project: &AppKey) -> Result<(), Fault> {
        let members = record::members(state, project);
        for (name, service) in &mut self.services {
            if project != source {
                if let Some(path) = service.writable_host_paths().next() {
                    return Err(Fault::Conflict(format!(
                        "no copy was made, because its {name} would write to the original's host path {path}: \
                         give {name} a volume instead, and back up again"
                    )));
                }
                if let Some(record) = &mut self.record {
                    let routes = &service.release.spec.routes;
                    record.variables.retain(|_, value| {
                        routes.iter().all(|it| it.host.as_deref() != Some(host_of(value)))
                    });
                    record.host.clear();
                    record.published.clear();
                    record.is_copy = record.template.is_empty();
                }
                service.release.app.app = target::app_name(&app_label(&format!("{}-{name}", project.app)))?;
                service.is_copy = true;
                service.rename_secrets(project.app.as_str())?;
                detach(Arc::make_mut(&mut service.release.spec), &project.app);
            } else if let Some(present) = members.get(name) {
                // The app may have been renamed.
                service.release.app = present.app.clone();
            }

            let key = &service.release.app;
            if state.app(key).is_some() && state.project_of(key).as_ref() != Some(&project.app) {
                return Err(Fault::Conflict(format!(
                    "app {key} exists outside project {}: restore under another name",
                    project.app
                )));
            }
            state.check_not_database(key)?;
            privileges::check_confinement(state, key, &service.release.spec)?;
        }
        Ok(())
    }

    /// The names of the secrets that [`Self::install`] sets.
    pub fn secret_names(&self) -> impl Iterator<Item = &String> {
        self.services.values().flat_map(|service| service.secrets.keys())
    }

    pub fn host_path_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, service) in &self.services {
            let warning = |path: &str| format!("warning: the backup lacks the host path {path} of {name}");
            warnings.extend(service.writable_host_paths().map(warning));
        }
        warnings
    }

    /// Gives `apps` their releases, and leaves them stopped. A rollout could fail, and would then start the newer
    /// release on the restored data.
    pub fn install(
        &self,
        api: &Api,
        transaction: &mut Transaction,
        project: &AppKey,
        apps: &[AppName],
    ) -> Result<(), Fault> {
        let mut pending: Vec<&Service> =
            self.services.values().filter(|it| apps.contains(&it.release.app.app)).collect();
        // One service may need another to give up a route or to share a volume first.
        while !pending.is_empty() {
            let count = pending.len();
            for service in std::mem::take(&mut pending) {
                let mut trial = transaction.clone();
                match service.install(api, &mut trial, project) {
                    Ok(()) => *transaction = trial,
                    Err(fault) if pending.len() + 1 == count => return Err(fault),
                    Err(_) => pending.push(service),
                }
            }
        }
        Ok(())
    }

    pub fn install_record(
        &self,
        api: &Api,
        transaction: &mut Transaction,
        project: &AppKey,
    ) -> Result<(), Fault> {
        let Some(stored) = &self.record else { return Ok(()) };
        let value = SecretValue::new(serde_json::to_vec(stored).map_err(internal)?);
        let id = secret_id(project, &stored.secret_name(project.app.as_str()))?;
        let of_files = record::files_record_id(project)?;
        if id != of_files && transaction.state().secret(&of_files).is_some() {
            transaction.add(Action::RemoveSecret { id: of_files })?;
        }
        api.add_secret(transaction, &id, &value).map(drop)
    }
}

impl Service {
    fn writable_host_paths(&self) -> impl Iterator<Item = &str> {
        let mounts = self.release.spec.processes.values().flat_map(|process| &process.mounts);
        mounts.filter_map(|mount| match &mount.source {
            Source::Host { path } if !mount.read_only => Some(path.as_str()),
            _ => None,
        })
    }

    fn install(&self, api: &Api, transaction: &mut Transaction, project: &AppKey) -> Result<(), Fault> {
        let app = &self.release.app;
        for (name, value) in &self.secrets {
            api.add_secret(
                transaction,
                &secret_id(project, name)?,
                &SecretValue::new(hex::decode(value).map_err(internal)?),
            )?;
        }
        if !self.is_copy {
            databases::attach(transaction, &self.release);
        }
        let present = transaction.state().with_present_databases(&self.release);
        let mut spec = present.unwrap_or_else(|| AppSpec::clone(&self.release.spec));
        for secret in spec.secrets_mut() {
            *secret = newest(transaction.state(), project, secret.name.as_str())?;
        }
        transaction.state().resolve_shared_volumes(app, &mut spec)?;

        let hash = content_hash(&self.release.image, &spec);
        let deploy = |basis: Option<Basis>| Action::Deploy {
            app: app.clone(),
            image: self.release.image.clone(),
            image_name: self.release.image_name.clone(),
            spec: Arc::new(AppSpec { basis, ..spec.clone() }),
            hash: hash.clone(),
            force: true,
            reset_scale: true,
            reads: BTreeMap::new(),
        };
        if transaction.state().app(app).is_none() {
            transaction.add(deploy(None))?;
        }
        transaction.add(Action::SetStopped { app: app.clone(), stopped: true })?;
        let state = transaction.state();
        let release =
            state.app(app).and_then(|it| state.base_release(it)).map(|it| it.number).unwrap_or_default();
        transaction.add(deploy(Some(Basis { release, keeps_stopped: true, ..Basis::default() })))?;
        if !self.scale.is_empty() {
            transaction.add(Action::Scale { app: app.clone(), counts: self.scale.clone() })?;
        }

        let present = record::own_variables(transaction.state(), app).into_iter();
        let mut values: BTreeMap<String, Option<String>> = present
            .filter(|name| !self.secret_variables.contains_key(name))
            .map(|name| (name, None))
            .collect();
        values.extend(self.variables.iter().map(|(name, value)| (name.clone(), Some(value.clone()))));
        transaction.add(Action::SetConfig { key: ConfigKey::of_app(app), values })?;
        for (variable, name) in &self.secret_variables {
            let secret = newest(transaction.state(), project, name)?;
            transaction.add(Action::GiveSecret { app: app.clone(), variable: variable.clone(), secret })?;
        }
        Ok(())
    }

    /// A copy must not share secrets with its original.
    fn rename_secrets(&mut self, project: &str) -> Result<(), Fault> {
        let spec = Arc::make_mut(&mut self.release.spec);
        for (old, value) in std::mem::take(&mut self.secrets) {
            let new = match SecretName::new(&old) {
                Ok(name) if name.is_readable() => SecretName::readable(project, &old, "copy"),
                _ => SecretName::new(&secret_name(project, &old)).map_err(internal)?,
            };
            for secret in spec.secrets_mut().filter(|it| it.name.as_str() == old) {
                secret.name = new.clone();
            }
            let in_manifest = spec.config.iter_mut().flat_map(|config| config.manifest_secrets.values_mut());
            in_manifest.filter(|name| name.as_str() == old).for_each(|name| *name = new.clone());
            spec.for_each_process(|process| {
                let check = match &mut process.health.check {
                    Check::Command { command } => Some(command),
                    _ => None,
                };
                let words = process
                    .command
                    .iter_mut()
                    .chain(&mut process.container.entrypoint)
                    .chain(check)
                    .chain(process.stop.pre_stop.as_mut().map(|hook| &mut hook.command))
                    .chain(process.autoscale.as_mut().and_then(|it| Some(&mut it.command.as_mut()?.words)))
                    .flatten();
                words
                    .filter(|word| **word == placeholder(&old))
                    .for_each(|word| *word = placeholder(new.as_str()));
            });
            self.secret_variables
                .values_mut()
                .filter(|name| **name == old)
                .for_each(|name| *name = new.to_string());
            self.secrets.insert(new.to_string(), value);
        }
        Ok(())
    }
}

/// Moves a spec to another project, without the hosts and ports that the original keeps.
fn detach(spec: &mut AppSpec, project: &AppName) {
    if let Some(membership) = &mut spec.network.project {
        membership.name = project.clone();
    }
    let metadata = Arc::make_mut(&mut spec.metadata);
    metadata.rebased_edits.clear();
    metadata.edits.retain(|edit| edit.path.first().is_none_or(|key| key != "route" && key != "tcp"));
    metadata.edits.retain(|edit| edit.path.get(2).is_none_or(|key| key != "public_udp"));
    // The default host takes its access restrictions from the routes.
    if spec.routes.iter().any(|route| route.options.restricts_access()) {
        spec.network.is_private = true;
        metadata.edits.push(Edit {
            path: vec!["public".into()],
            original: None,
            value: Some("false".into()),
        });
    }
    spec.routes.clear();
    spec.tcp.iter_mut().for_each(|tcp| tcp.public_port = None);
    spec.processes.values_mut().for_each(|process| process.container.public_udp.clear());
}

fn newest(state: &ClusterState, project: &AppKey, name: &str) -> Result<SecretRef, Fault> {
    let id = secret_id(project, name)?;
    let missing = || {
        Fault::Conflict(format!(
            "the backup needs the secret {name}: set it with `nodectl secret set {name}`"
        ))
    };
    let version = state.secret(&id).ok_or_else(missing)?.newest();
    Ok(SecretRef { name: id.name, version })
}

fn secret_id(project: &AppKey, name: &str) -> Result<SecretId, Fault> {
    Ok(SecretId { tenant: project.tenant.clone(), name: SecretName::new(name).map_err(internal)? })
}

fn internal(error: impl std::fmt::Display) -> Fault {
    Fault::Internal(error.to_string())
}

/// A release in its protobuf form, which later versions keep reading.
mod encoded_release {
    use data_encoding::BASE64;
    use nodectl_model::app::Release;
    use nodectl_proto::v1;
    use prost::Message;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(release: &Release, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&BASE64.encode(&v1::Release::from(release).encode_to_vec()))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Release, D::Error> {
        let bytes = BASE64.decode(String::deserialize(from)?.as_bytes()).map_err(D::Error::custom)?;
        let wire = v1::Release::decode(bytes.as_slice()).map_err(D::Error::custom)?;
        Release::try_from(wire).map_err(D::Error::custom)
    }
}
