//! Chooses the text and the record for a request. A change of values keeps the stored text, and an update keeps
//! the values.

use super::compare::{Comparison, Running};
use super::record::{self, has_update, text_of};
use super::{Prepared, blocking, catalogs, to_json};
use crate::public::images::ImageScope;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{SecretId, VALUE_BYTES_MAX};
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::routes::options::TlsMode;
use nodectl_model::tenant::hosts::LOCALHOST;
use nodectl_model::tenant::rights::Role;
use nodectl_project::compose::template::{self, GivenValues, Ingress, Origin, Record, Template};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

impl Api {
    pub(super) async fn prepare_project(
        &self,
        message: &v1::DeployProjectRequest,
    ) -> Result<Prepared, Fault> {
        let wanted = message.template.trim().to_lowercase().replace(['_', '.'], "-");
        let name = if message.project.is_empty() { short_name(&wanted) } else { &message.project };
        let key = record::project_key(&message.tenant, name)?;
        let state = self.view(false).await?.state;
        let exists = record::exists(&state, &key);

        let stored = if wanted.is_empty() && message.compose.is_empty() {
            self.current_record(&state, &key)?
        } else {
            self.stored_record(&state, &key)?
        };
        // A variable can copy a password into the summary, so a viewer's is made with other passwords.
        let may_deploy = auth::has_role(&key.tenant, None, Role::Deployer);
        let live = stored.as_ref().filter(|_| exists && may_deploy);
        let (view, template, is_update) = choose_text(&state, &key, message, &wanted, live)?;
        let fresh = Record {
            template: view.as_ref().map(|it| format!("{}/{}", it.catalog, it.name)).unwrap_or_default(),
            seed: nodectl_base::clock::random_bytes(),
            created_at_ms: self.store.now().unix_ms,
            ..Record::default()
        };
        let previous = kept_record(&key, exists, stored.clone(), &fresh.template)?.filter(|_| may_deploy);
        let mut record = previous.clone().unwrap_or(fresh);
        let is_outdated = has_update(&state, &record);
        record.uses_level_5 |= !exists || message.update || (is_update && is_outdated);
        record.encrypts_passwords |= record.template.is_empty();
        if record.origin == Origin::Cluster {
            record.files = catalogs::pack_text(&template.compose, template.settings.as_deref())?;
        }

        let running = if may_deploy { self.running_services(&state, &key)? } else { BTreeMap::new() };
        let apps = record::members(&state, &key)
            .into_iter()
            .map(|(service, release)| (service, release.app.app.to_string()));
        let request = template::Request {
            project: key.app.to_string(),
            read_at_index: state.index,
            given: given_values(message, &record).filter(|_| !is_update),
            template,
            record,
            ingress: self.ingress_of(&state, &key),
            apps: apps.collect(),
            tls: tls_modes(&running),
            previous,
            backs_up_first: false,
            backs_up_for_new_image: false,
            refreshed_images: BTreeSet::new(),
            is_backup_optional: !message.update,
            keeps_stopped: wanted.is_empty() && !is_update,
            keeps_digests: !is_update && !message.pull,
            moves_all_tags: message.update,
        };

        let is_running = !running.is_empty();
        let comparison = Comparison { message: message.clone(), running, is_update, state: state.clone() };
        let (mut summary, mut request) = blocking(move || comparison.summarize(request)).await?;
        if is_outdated && !is_update {
            summary.warnings.push(format!(
                "this keeps the template's version; `nodectl project update {name}` takes the newer one"
            ));
        }
        if request.record.origin != Origin::Cluster {
            summary.warnings.push("the next deploy of the project's files replaces these values".into());
        }
        if to_json(&request.record)?.len() > VALUE_BYTES_MAX {
            request.record.files.clear();
            request.record.compose.clear();
            summary.warnings.push("the project's text is too large for the cluster to keep".into());
        }
        let may_back_up = !message.no_backup && state.backup_store().is_some_and(|store| store.is_on);
        request.backs_up_first = may_back_up && is_update && view.is_some() && !summary.changes.is_empty();
        request.is_backup_optional &= !request.backs_up_first;
        request.backs_up_for_new_image = may_back_up && is_running;
        if message.update && !message.pull {
            let images = summary.services.iter().map(|service| service.image.clone());
            request.refreshed_images =
                images.filter(|image| self.is_pulled_tag(&state, &key, image)).collect();
        }

        let is_new = request.previous.is_none() && (view.is_some() || !request.record.files.is_empty());
        summary.template = view;
        Ok(Prepared { key, request, summary, is_new, state })
    }

    /// An image that was loaded or pushed must not be replaced by a public one of the same name.
    fn is_pulled_tag(&self, state: &ClusterState, project: &AppKey, image: &str) -> bool {
        let scope = ImageScope::of_caller(project.tenant.clone());
        !image.contains('@')
            && self.find_image(state, &scope, image).is_ok_and(|(_, it)| it.variants.is_pulled)
    }

    fn running_services(
        &self,
        state: &ClusterState,
        project: &AppKey,
    ) -> Result<BTreeMap<String, Running>, Fault> {
        let mut services = BTreeMap::new();
        for (service, release) in record::members(state, project) {
            if state.app(&release.app).is_none_or(|app| app.serving.is_none()) {
                continue;
            }
            let own_variables = record::own_variables(state, &release.app);
            let mut secrets = BTreeMap::new();
            for (variable, secret) in
                release.spec.secrets.iter().filter(|(name, _)| !own_variables.contains(*name))
            {
                let id = SecretId { tenant: project.tenant.clone(), name: secret.name.clone() };
                let value = self
                    .vault()?
                    .open(state, &id, secret.version)
                    .map_err(|error| Fault::Internal(error.to_string()))?;
                secrets.insert(variable.clone(), value);
            }
            services.insert(service, Running { release, secrets, own_variables });
        }
        Ok(services)
    }

    fn ingress_of(&self, state: &ClusterState, project: &AppKey) -> Ingress {
        let domain = IngressOption::Domain.get(state);
        let tls = domain.map_or("off", |_| IngressOption::DomainTls.get(state).unwrap_or("auto"));
        let host = project.default_host(domain.unwrap_or(LOCALHOST));
        Ingress {
            domain: host.split_once('.').unwrap_or_default().1.to_owned(),
            tls: tls.to_owned(),
            http_port: self.host.http_port().unwrap_or(80),
            https_port: self.host.ingress().https_port,
        }
    }
}

/// Also returns whether the text is meant to replace the project's. `live` is the record of an existing project.
fn choose_text(
    state: &ClusterState,
    project: &AppKey,
    message: &v1::DeployProjectRequest,
    wanted: &str,
    live: Option<&Record>,
) -> Result<(Option<v1::Template>, Template, bool), Fault> {
    let invalid =
        || Fault::Invalid("give either a template, optionally with a host, or a Compose file".into());
    if !message.compose.is_empty() {
        let template = Template { compose: message.compose.clone(), ..Template::default() };
        return (wanted.is_empty() && message.host.is_empty())
            .then_some((None, template, true))
            .ok_or_else(invalid);
    }

    let from_catalog = |name: &str, is_update: bool| {
        if name.is_empty() {
            return Err(Fault::Conflict(format!(
                "project {} does not exist, or is from no template: deploy its Compose file",
                message.project
            )));
        }
        catalogs::find(state, name).map(|(view, template)| (Some(view), template, is_update))
    };
    let live = live.filter(|it| ["", it.template.as_str(), short_name(&it.template)].contains(&wanted));
    let Some(record) = live else { return from_catalog(wanted, true) };
    if let Some(environment) = record.environment.as_ref().filter(|_| !message.update) {
        for name in message.variables.keys() {
            record.check_can_set(name).map_err(|error| Fault::Invalid(error.to_string()))?;
        }
        let images =
            record::members(state, project).into_iter().map(|(service, it)| (service, it.image_name.clone()));
        let compose = environment.to_compose(&images.collect());
        return Ok((None, Template { compose, ..Template::default() }, false));
    }
    if record.origin != Origin::Cluster && record.compose.is_empty() {
        return Err(Fault::Conflict(format!(
            "project {} needs more than one Compose file and its values: change its files, and deploy them",
            message.project
        )));
    }

    let is_update = message.update || !(wanted.is_empty() || changes_values(message, record));
    let Some(template) = text_of(record).filter(|_| !is_update) else {
        // The error names the template as the user wrote it.
        return from_catalog(&record.template, is_update)
            .or_else(|fault| if wanted.is_empty() { Err(fault) } else { from_catalog(wanted, is_update) });
    };
    let view = record.template.split_once('/').map(|(catalog, name)| v1::Template {
        catalog: catalog.to_owned(),
        name: name.to_owned(),
        ..Default::default()
    });
    Ok((view, template, false))
}

/// `None` if the request is for the record's whole text: it sets no value, or has a flag for all services.
fn given_values(message: &v1::DeployProjectRequest, record: &Record) -> Option<GivenValues> {
    let given = GivenValues {
        variables: message.variables.keys().cloned().collect(),
        has_host: !message.host.is_empty(),
        has_ports: !message.publish.is_empty() || !message.unpublish.is_empty(),
    };
    let sets_value = !given.variables.is_empty() || given.has_host || given.has_ports;
    let is_for_all = message.pull || message.discard_edits || message.reset_scale || message.remove_orphans;
    (record.environment.is_some() || (sets_value && !is_for_all)).then_some(given)
}

/// A script that repeats its first command changes no value, and so still updates the project.
fn changes_values(message: &v1::DeployProjectRequest, record: &Record) -> bool {
    let host = template::host_of(message.host.trim()).to_lowercase();
    let is_host_kept = host.is_empty() || host == record.host;
    let are_ports_kept = message.publish.is_empty() && message.unpublish.is_empty();
    let are_variables_kept = message
        .variables
        .iter()
        .all(|(name, value)| record.variables.get(name).map_or("", String::as_str) == value);
    !(is_host_kept && are_ports_kept && are_variables_kept)
}

/// New passwords would lock a project out of its own data, so one that has apps or volumes keeps its record.
fn kept_record(
    project: &AppKey,
    exists: bool,
    stored: Option<Record>,
    template: &str,
) -> Result<Option<Record>, Fault> {
    let origin = match stored {
        Some(stored) if stored.template == template => return Ok(Some(stored)),
        Some(stored) if exists && !stored.template.is_empty() => {
            format!("is from the template {}", stored.template)
        }
        _ if exists && !template.is_empty() => format!(
            "is from no template, or has lost the secret {} with its passwords",
            record::record_id(project)?
        ),
        _ => return Ok(None),
    };
    Err(Fault::Conflict(format!(
        "project {} has apps or volumes, and {origin}: choose another name",
        project.app
    )))
}

fn tls_modes(running: &BTreeMap<String, Running>) -> BTreeMap<String, String> {
    let mut modes = BTreeMap::new();
    for route in running.values().flat_map(|service| &service.release.spec.routes) {
        let mode = match route.options.tls {
            TlsMode::Off => "off",
            TlsMode::Auto => "auto",
            TlsMode::Manual => "manual",
        };
        modes.extend(route.host.clone().map(|host| (host, mode.to_owned())));
    }
    modes
}

fn short_name(template: &str) -> &str {
    template.rsplit('/').next().unwrap_or_default()
}
