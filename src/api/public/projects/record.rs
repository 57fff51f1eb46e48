//! The record of a project: its text, values and passwords. It is a secret of the tenant, and outlasts the apps.

use super::{catalogs, to_json};
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::ids::{AppKey, AppName, SecretName, TenantName};
use nodectl_model::tenant::rights::Role;
use nodectl_project::compose::is_secret_of;
use nodectl_project::compose::template::{self, Record, Template};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::{Request, Response, Status};

const REMOVAL_EFFECT: &str = "the project keeps running, but `project set` and `update` fail until you restore \
    a backup of it or deploy its Compose file";

#[nodectl_macros::async_impl]
impl v1::project_records_server::ProjectRecords for Api {
    async fn get(
        &self,
        request: Request<v1::GetProjectRequest>,
    ) -> Result<Response<v1::ProjectRecord>, Status> {
        let key = project_key(&request.get_ref().tenant, &request.get_ref().project)?;
        let state = self.view(false).await?.state;
        let (record, problem) = match self.current_record(&state, &key) {
            Err(Fault::Conflict(problem)) => (Record::default(), problem),
            found => (found?.unwrap_or_default(), String::new()),
        };

        let mut overrides = Vec::new();
        for (service, release) in members(&state, &key) {
            let edits = state.edits_of(&release).into_iter().filter(|edit| !edit.is_adopted());
            overrides.extend(edits.map(|edit| format!("{service}: {edit}")));
            overrides.extend(
                own_variables(&state, &release.app).iter().map(|name| format!("{service}: variable {name}")),
            );
        }
        Ok(Response::new(v1::ProjectRecord {
            is_stored: text_of(&record).is_some()
                || !record.template.is_empty()
                || record.environment.is_some(),
            has_update: has_update(&state, &record),
            template: record.template,
            host: record.host,
            variables: record.variables.into_keys().collect(),
            overrides,
            problem,
            services: record.services,
            can_encrypt_passwords: auth::has_role(&key.tenant, None, Role::Deployer),
        }))
    }
}

impl Api {
    /// The record of the last deploy, which may have been from files.
    pub(crate) fn current_record(
        &self,
        state: &ClusterState,
        project: &AppKey,
    ) -> Result<Option<Record>, Fault> {
        match self.open_record(state, project, &files_record_id(project)?)? {
            Some(record) => Ok(Some(record)),
            None => self.stored_record(state, project),
        }
    }

    /// The record of the last template or Compose text that a server was given.
    pub(crate) fn stored_record(
        &self,
        state: &ClusterState,
        project: &AppKey,
    ) -> Result<Option<Record>, Fault> {
        self.open_record(state, project, &record_id(project)?)
    }

    fn open_record(
        &self,
        state: &ClusterState,
        project: &AppKey,
        id: &SecretId,
    ) -> Result<Option<Record>, Fault> {
        let Some(secret) = state.secret(id) else { return Ok(None) };
        let value = self.vault()?.open(state, id, secret.newest()).ok();
        let record = value.and_then(|value| serde_json::from_slice(value.expose()).ok());
        let unreadable = || {
            Fault::Conflict(format!(
                "the secret {id}, which has the passwords of project {}, is unreadable: `nodectl project restore` \
                 replaces it, and an administrator can inspect it with `nodectl cluster record show {}`",
                project.app,
                listed_key(id)
            ))
        };
        record.map(Some).ok_or_else(unreadable)
    }

    /// The unreadable records of all projects, for `cluster record`. Their values are secret.
    pub(crate) fn unreadable_project_records(
        &self,
        state: &ClusterState,
    ) -> Result<Vec<(SecretId, v1::UnreadableRecord)>, Fault> {
        let owners = state.apps.keys().chain(state.volumes.keys().map(|volume| &volume.app));
        let projects: BTreeSet<AppKey> = owners.filter_map(|key| project_of(state, key)).collect();
        let mut found = Vec::new();
        for project in &projects {
            for id in [record_id(project)?, files_record_id(project)?] {
                if !matches!(self.open_record(state, project, &id), Err(Fault::Conflict(_))) {
                    continue;
                }
                let newest = state.secret(&id).and_then(|secret| secret.versions.values().next_back());
                let record = v1::UnreadableRecord {
                    key: listed_key(&id),
                    problem: format!("the record of project {project} cannot be read"),
                    updated_at_ms: newest.map_or(0, |version| version.at.unix_ms),
                    value: None,
                    has_secret: true,
                    removal_effect: REMOVAL_EFFECT.to_owned(),
                };
                found.push((id, record));
            }
        }
        Ok(found)
    }

    /// Fails if the record has changed since `state`.
    pub(super) async fn store_record(
        &self,
        state: &ClusterState,
        project: &AppKey,
        record: &Record,
    ) -> Result<(), Fault> {
        let actions =
            self.actions_to_set(state, &record_id(project)?, &SecretValue::new(to_json(record)?))?;
        Ok(self.propose_all(actions).await?)
    }

    /// Gives the projects of version 0.4 their template's text, before a catalogue changes.
    pub(super) async fn adopt_projects(&self) -> Result<(), Fault> {
        let state = self.view(false).await?.state;
        let keys: BTreeSet<AppKey> = state.apps.keys().filter_map(|key| project_of(&state, key)).collect();
        for key in keys {
            // One tenant's record must not keep the catalogues from changing.
            if let Err(error) = self.adopt_project(&state, &key).await {
                tracing::warn!(project = key.qualified(), %error, "could not store a project's template");
            }
        }
        Ok(())
    }

    async fn adopt_project(&self, state: &ClusterState, key: &AppKey) -> Result<(), Fault> {
        let record =
            self.stored_record(state, key)?.filter(|it| it.files.is_empty() && !it.template.is_empty());
        let Some(record) = record else { return Ok(()) };
        let (_, template) = catalogs::find(state, &record.template)?;
        let files = catalogs::pack_text(&template.compose, template.settings.as_deref())?;
        tracing::info!(project = key.qualified(), "storing a project's template");
        self.store_record(state, key, &Record { files, ..record }).await
    }

    /// After a deploy from other files, setting a value must not bring the stored Compose text back.
    pub(crate) async fn drop_project_text(&self, project: &AppKey) -> Result<(), Fault> {
        if !auth::has_role(&project.tenant, None, Role::Deployer) {
            return Ok(());
        }
        let state = self.view(false).await?.state;
        let record =
            self.stored_record(&state, project)?.filter(|it| it.template.is_empty() && !it.files.is_empty());
        let Some(record) = record else { return Ok(()) };
        self.store_record(&state, project, &Record { seed: record.seed, ..Record::default() }).await
    }
}

pub(crate) fn project_key(tenant: &str, name: &str) -> Result<AppKey, Fault> {
    let tenant = auth::tenant(tenant)?;
    let invalid =
        |_| Fault::Invalid(format!("invalid project name {name:?}: use up to 40 of a-z, 0-9 and hyphens"));
    Ok(AppKey { tenant, app: AppName::new(name).map_err(invalid)? })
}

/// The current release of each of the project's apps, by service.
pub(crate) fn members(state: &ClusterState, project: &AppKey) -> BTreeMap<String, Arc<Release>> {
    let mut members = BTreeMap::new();
    for release in state.apps_of(&project.tenant).filter_map(|app| state.base_release(app)) {
        let membership = release.spec.network.project.as_ref().filter(|it| it.name == project.app);
        members
            .extend(membership.and_then(|it| it.names.first()).map(|name| (name.clone(), release.clone())));
    }
    members
}

/// The names from `config set` and `secret set`.
pub(crate) fn own_variables(state: &ClusterState, app: &AppKey) -> BTreeSet<String> {
    let key = ConfigKey::of_app(app);
    state.config(&key).into_iter().flat_map(|it| it.values.keys().chain(it.secrets.keys())).cloned().collect()
}

pub(super) fn text_of(record: &Record) -> Option<Template> {
    let (compose, settings) = if record.compose.is_empty() {
        catalogs::unpack(&record.files)?
    } else {
        (record.compose.clone(), None)
    };
    Some(Template { compose, settings, ..Template::default() })
}

pub(super) fn has_update(state: &ClusterState, record: &Record) -> bool {
    let texts = text_of(record).zip(catalogs::find(state, &record.template).ok());
    texts.is_some_and(|(old, (_, new))| old.compose != new.compose || old.settings != new.settings)
}

pub(crate) fn project_of(state: &ClusterState, app: &AppKey) -> Option<AppKey> {
    Some(AppKey { tenant: app.tenant.clone(), app: state.project_of(app)? })
}

/// The record of the app's project, if the cluster owns its text. An unreadable record cannot be the source of a
/// deploy, so it counts as none.
pub(crate) fn of_app(api: &Api, state: &ClusterState, app: &AppKey) -> Option<Record> {
    let project = project_of(state, app)?;
    api.current_record(state, &project).ok()?.filter(|record| record.origin == template::Origin::Cluster)
}

/// Such an app's user has no file to change, so edits outlast changes to its manifest.
pub(crate) fn is_from_template(api: &Api, state: &ClusterState, app: &AppKey) -> bool {
    of_app(api, state, app).is_some_and(|record| !record.template.is_empty())
}

/// Refuses to remove the only copy of a project's passwords, which no release names.
pub(crate) fn check_secret_removable(state: &ClusterState, id: &SecretId) -> Result<(), Fault> {
    match projects(state, &id.tenant).find(|name| template::record_name(name.as_str()) == id.name.as_str()) {
        Some(name) => Err(Fault::Conflict(format!(
            "the secret {id} has the passwords of project {name}: remove its apps and volumes first"
        ))),
        None => Ok(()),
    }
}

/// Whether the project has apps or volumes.
pub(crate) fn exists(state: &ClusterState, project: &AppKey) -> bool {
    projects(state, &project.tenant).any(|name| name == project.app)
}

/// The project of each of the tenant's apps and volumes.
fn projects<'a>(state: &'a ClusterState, tenant: &'a TenantName) -> impl Iterator<Item = AppName> + 'a {
    let owners = state.apps.keys().chain(state.volumes.keys().map(|volume| &volume.app));
    owners.filter(move |key| key.tenant == *tenant).filter_map(move |key| state.project_of(key))
}

/// Whether the secret is one that the project's deploys set.
pub(crate) fn is_own_secret(state: &ClusterState, project: &AppKey, id: &SecretId) -> bool {
    is_secret_of(project.app.as_str(), id.name.as_str())
        && !id.name.is_dependency_value()
        && state.owner_of_secret(id).is_none()
}

pub(crate) fn record_id(project: &AppKey) -> Result<SecretId, Fault> {
    secret_id(project, &template::record_name(project.app.as_str()))
}

pub(crate) fn files_record_id(project: &AppKey) -> Result<SecretId, Fault> {
    secret_id(project, &template::files_record_name(project.app.as_str()))
}

fn listed_key(id: &SecretId) -> String {
    format!("project/record/{}/{}", id.tenant, id.name)
}

pub(crate) fn secret_id(project: &AppKey, name: &str) -> Result<SecretId, Fault> {
    let name = SecretName::new(name);
    Ok(SecretId {
        tenant: project.tenant.clone(),
        name: name.map_err(|error| Fault::Invalid(error.to_string()))?,
    })
}
