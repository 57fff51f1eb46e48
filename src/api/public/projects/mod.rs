//! The Projects service: deploys a template of `catalogs.rs`, or the text of a Compose file, through `run.rs`.

mod catalogs;
mod run;

use super::git::PushGate;
use crate::{Api, Fault, auth};
use nodectl_base::fair_queue::{FairQueue, Limits, Owner};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::ids::{AppKey, AppName, SecretName, TenantName};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::tenant::hosts::LOCALHOST;
use nodectl_model::tenant::rights::Role;
use nodectl_project::compose::template::{self, Ingress, Record, Template};
use nodectl_project::compose::{Deployed, Outcome, Target};
use nodectl_proto::v1;
use std::sync::LazyLock;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// A Compose file may expand to 64 MiB while it is read.
static READERS: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::new(Limits { per_tenant: 1, total: 2, reserve: 0 }));

/// A request, with what the cluster knows about its project.
struct Prepared {
    key: AppKey,
    request: template::Request,
    summary: v1::ProjectSummary,
    /// The record differs from the one in `state`.
    is_changed: bool,
    state: ClusterState,
}

#[tonic::async_trait]
impl v1::projects_server::Projects for PushGate {
    type DeployStream = ReceiverStream<Result<v1::DeployProjectOutput, Status>>;

    async fn inspect(
        &self,
        request: Request<v1::DeployProjectRequest>,
    ) -> Result<Response<v1::ProjectSummary>, Status> {
        Ok(Response::new(self.api.prepare_project(request.get_ref()).await?.summary))
    }

    async fn deploy(
        &self,
        request: Request<v1::DeployProjectRequest>,
    ) -> Result<Response<Self::DeployStream>, Status> {
        let message = request.into_inner();
        let call = auth::current().ok_or_else(|| Fault::Internal("the caller is unknown".into()))?;
        let Prepared { key, request, summary, is_changed, state } =
            self.api.prepare_project(&message).await?;
        if !summary.refusals.is_empty() {
            let reasons = summary.refusals.join("\n");
            return Err(Fault::Invalid(format!("project {} cannot be deployed:\n{reasons}", key.app)).into());
        }

        let slot = run::Slot::take(&key)?;
        if is_changed && !message.dry_run {
            // This fails if another deploy has stored its own seed meanwhile.
            let value = SecretValue::new(to_json(&request.record)?);
            let actions = self.api.actions_to_set(&state, &record_id(&key)?, &value)?;
            self.api.propose_all(actions).await.map_err(Fault::from)?;
        }

        let (push, input) = (self.push_for(auth::Call::clone(&call), key), to_json(&request)?);
        // A slow reader holds up the deploy's output, as in a push.
        let (output, chunks) = mpsc::channel(16);
        let stopping = self.api.stopping.clone();
        tokio::spawn(async move {
            let (project, arguments) = (push.app.qualified(), run::arguments(&message));
            tracing::info!(project, template = request.record.template, "deploying a project");
            let work = Box::pin(run::deploy(push, &arguments, &input, &output));
            let stopped = Err(Fault::Unavailable("the server is stopping; deploy again to continue".into()));
            let result = stopping.run_until_cancelled(work).await.unwrap_or(stopped);

            drop(slot);
            tracing::info!(project, is_ok = result.is_ok(), "the deploy of a project has ended");
            if let Err(fault) = result {
                let _ = output.send(Err(fault.into())).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(chunks)))
    }
}

impl Api {
    async fn prepare_project(&self, message: &v1::DeployProjectRequest) -> Result<Prepared, Fault> {
        let tenant = auth::tenant(&message.tenant)?;
        let state = self.view(false).await?.state;
        let (view, template) = source_of(&state, message)?;
        let name =
            view.as_ref().filter(|_| message.project.is_empty()).map_or(&message.project, |it| &it.name);
        let invalid = |_| {
            Fault::Invalid(format!("invalid project name {name:?}: use up to 40 of a-z, 0-9 and hyphens"))
        };
        let key = AppKey { tenant, app: AppName::new(name).map_err(invalid)? };

        let stored = self.stored_record(&state, &key)?;
        let qualified = view.as_ref().map(|it| format!("{}/{}", it.catalog, it.name)).unwrap_or_default();
        let fresh = Record {
            template: qualified,
            seed: nodectl_base::clock::random_bytes(),
            created_at_ms: self.store.now().unix_ms,
            ..Record::default()
        };
        let kept = choose_record(&state, &key, stored.clone(), fresh.clone())?;
        // A variable can copy a password into the summary, so a viewer's is made with other passwords.
        let may_deploy = auth::has_role(&key.tenant, None, Role::Deployer);
        let record = with_choices(if may_deploy { kept } else { fresh }, message);
        let is_changed = view.is_some() && stored.as_ref() != Some(&record);

        let members =
            state.apps_of(&key.tenant).filter_map(|app| Some((state.membership_of(app)?, &app.key)));
        let members = members.filter(|(project, _)| project.name == key.app);
        let apps =
            members.filter_map(|(project, key)| Some((project.names.first()?.clone(), key.app.to_string())));
        let ingress = self.ingress_of(&state, &key);
        let request = template::Request {
            project: key.app.to_string(),
            template,
            record,
            ingress,
            apps: apps.collect(),
        };

        let (mut summary, request) = blocking(move || (summarize(&request), request)).await?;
        check_variables(message, &request.template, &mut summary);
        summary.template = view;
        Ok(Prepared { key, request, summary, is_changed, state })
    }

    fn stored_record(&self, state: &ClusterState, project: &AppKey) -> Result<Option<Record>, Fault> {
        let id = record_id(project)?;
        let Some(secret) = state.secret(&id) else { return Ok(None) };
        let value = self.vault()?.open(state, &id, secret.newest()).ok();
        let record = value.and_then(|value| serde_json::from_slice(value.expose()).ok());
        let unreadable = || {
            Fault::Conflict(format!(
                "the secret {id}, which has the passwords of project {}, is unreadable",
                project.app
            ))
        };
        record.map(Some).ok_or_else(unreadable)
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

fn source_of(
    state: &ClusterState,
    message: &v1::DeployProjectRequest,
) -> Result<(Option<v1::Template>, Template), Fault> {
    match (message.template.is_empty(), message.compose.is_empty()) {
        (false, true) => {
            catalogs::find(state, &message.template).map(|(view, template)| (Some(view), template))
        }
        (true, false) if message.host.is_empty() => {
            Ok((None, Template { compose: message.compose.clone(), ..Template::default() }))
        }
        _ => Err(Fault::Invalid("give either a template, optionally with a host, or a Compose file".into())),
    }
}

/// New passwords would lock a project out of its own data, so one that has apps or volumes keeps its record.
fn choose_record(
    state: &ClusterState,
    project: &AppKey,
    stored: Option<Record>,
    fresh: Record,
) -> Result<Record, Fault> {
    let exists = projects(state, &project.tenant).any(|name| name == project.app);

    let origin = match stored {
        Some(stored) if stored.template == fresh.template => return Ok(stored),
        Some(stored) if exists => format!("is from the template {}", stored.template),
        None if exists && !fresh.template.is_empty() => {
            format!("is from no template, or has lost the secret {} with its passwords", record_id(project)?)
        }
        _ => return Ok(fresh),
    };
    Err(Fault::Conflict(format!(
        "project {} has apps or volumes, and {origin}: choose another name",
        project.app
    )))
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

/// The project of each of the tenant's apps and volumes.
fn projects<'a>(state: &'a ClusterState, tenant: &'a TenantName) -> impl Iterator<Item = AppName> + 'a {
    let owners = state.apps.keys().chain(state.volumes.keys().map(|volume| &volume.app));
    owners.filter(move |key| key.tenant == *tenant).filter_map(move |key| state.project_of(key))
}

fn with_choices(mut record: Record, message: &v1::DeployProjectRequest) -> Record {
    record.variables.extend(message.variables.clone());
    record.variables.retain(|_, value| !value.is_empty());
    if !message.host.is_empty() {
        record.host = template::host_of(message.host.trim()).to_lowercase();
    }
    record
}

/// A misspelt password would silently be replaced by a generated one.
fn check_variables(
    message: &v1::DeployProjectRequest,
    template: &Template,
    summary: &mut v1::ProjectSummary,
) {
    let texts = [template.compose.as_str(), template.settings.as_deref().unwrap_or_default()];
    let mut words = texts
        .iter()
        .flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .collect::<Vec<_>>();
    words.extend(summary.variables.iter().map(|variable| variable.name.as_str()));

    let given = message.variables.iter().filter(|(_, value)| message.compose.is_empty() && !value.is_empty());
    let unknown = given.filter(|(name, _)| !words.contains(&name.as_str()));
    let refusals: Vec<String> =
        unknown.map(|(name, _)| format!("the template has no variable {name}")).collect();
    summary.refusals.extend(refusals);
}

fn summarize(request: &template::Request) -> v1::ProjectSummary {
    let mut summary = v1::ProjectSummary { project: request.project.clone(), ..Default::default() };
    if let Err(problem) = describe(request, &mut summary) {
        summary.refusals.push(problem.to_string());
    }

    let is_local = |url: &String| url.contains(&format!(".{}", request.ingress.domain));
    let mut urls = summary.services.iter().flat_map(|service| &service.urls);
    if request.ingress.domain.ends_with(LOCALHOST) && urls.any(is_local) {
        let advice = "give a --host, or set a cluster domain with `nodectl ingress set --domain`";
        summary.warnings.push(format!("a URL under localhost works only on a node: {advice}"));
    }
    summary
}

fn describe(
    request: &template::Request,
    summary: &mut v1::ProjectSummary,
) -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let template::Instance { source, inputs, mut urls } = request.instantiate(dir.path())?;
    summary.variables.extend(inputs.into_iter().map(|input| v1::ProjectVariable {
        name: input.name,
        default_value: input.default,
        is_required: input.is_required,
        is_generated: input.is_generated,
    }));

    let project = source.translate(Target::Cluster(&Deployed::default()))?;
    summary.services.extend(project.apps.iter().map(|app| v1::ProjectService {
        name: app.service.clone(),
        image: app.image().unwrap_or_default().to_owned(),
        ports: app.ports(),
        volumes: app.volumes(),
        urls: urls.remove(&app.service).unwrap_or_default(),
    }));
    for report in project.keys {
        match report.outcome {
            Outcome::Refused(reason) => summary.refusals.push(format!("{}: {reason}", report.key)),
            Outcome::Unsupported(reason) => summary.warnings.push(format!("{}: {reason}", report.key)),
            Outcome::Kept | Outcome::Changed(_) => {}
        }
    }
    Ok(())
}

fn record_id(project: &AppKey) -> Result<SecretId, Fault> {
    let name = SecretName::new(&template::record_name(project.app.as_str()));
    Ok(SecretId {
        tenant: project.tenant.clone(),
        name: name.map_err(|error| Fault::Invalid(error.to_string()))?,
    })
}

fn to_json(value: &impl serde::Serialize) -> Result<Vec<u8>, Fault> {
    serde_json::to_vec(value).map_err(|error| Fault::Internal(error.to_string()))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Fault> {
    let owner = crate::auth::current().map_or_else(|| Owner::named(""), |call| (&call.tenant).into());
    let permit = READERS.acquire(owner).await;
    nodectl_base::background::blocking(move || Ok((work(), permit).0), Fault::Internal).await
}
