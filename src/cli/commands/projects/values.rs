//! Completes a project's values from the cluster, and refuses a deploy that would lose one.

use super::step::{self, Step};
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use nodectl_project::compose::template::Record;
use nodectl_project::compose::{Deployed, Draft, Gaps, Options, Source, Stored, Target};
use nodectl_project::dotenv::Variables;
use nodectl_proto::v1::{self, project_passwords_client::ProjectPasswordsClient};
use std::collections::BTreeMap;
use tonic::Code;

/// Reads a project on this machine. `planned_sets` are the config sets that will be changed before its deploy.
pub(crate) async fn load(
    options: Options,
    planned_sets: &BTreeMap<String, Variables>,
    client: &Client,
) -> anyhow::Result<Source> {
    let draft = Draft::read(options);
    let Some(project) = draft.incomplete_project() else { return Ok(draft.complete(&Stored::default())?) };

    match read_stored(&project, planned_sets, client).await {
        Ok(stored) => Ok(draft.complete(&stored)?),
        // A mistake in the files is reported without a cluster too.
        Err(error) => {
            let source = draft.complete(&Stored::default())?;
            let keys = source.translate(Target::Cluster(&Deployed::default()))?.keys;
            if keys.iter().any(|key| key.is_refused) { Ok(source) } else { Err(error) }
        }
    }
}

/// Reads the project of a commit. `options` have its config set already.
pub(super) async fn load_commit(options: Options, client: &Client) -> anyhow::Result<Source> {
    let draft = Draft::read(options);
    let mut stored = Stored { is_for_commit: true, ..Stored::default() };
    if let Some(project) = draft.incomplete_project() {
        stored.record = read_record(&project, client).await?;
    }
    Ok(draft.complete(&stored)?)
}

/// The config set with the project's name. `None` if the caller may not read config sets.
pub(crate) async fn config_set(name: &str, client: &Client) -> anyhow::Result<Option<Variables>> {
    let owner = Some(v1::config_key::Owner::Set(name.to_owned()));
    let key = Some(v1::ConfigKey { tenant: String::new(), owner });
    let values = match client.config().await?.show(request(v1::ShowConfigRequest { key })).await {
        Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => Vec::new(),
        Err(status) if status.code() == Code::PermissionDenied => return Ok(None),
        reply => reply.map_err(from_status)?.into_inner().values,
    };
    let visible = values.into_iter().filter(|it| !it.is_hidden);
    Ok(Some(visible.map(|it| (it.variable, it.password.unwrap_or(it.value))).collect()))
}

async fn read_stored(
    project: &str,
    planned_sets: &BTreeMap<String, Variables>,
    client: &Client,
) -> anyhow::Result<Stored> {
    let config_set = match planned_sets.get(project) {
        Some(values) => values.clone(),
        None => config_set(project, client).await?.unwrap_or_default(),
    };

    Ok(Stored { config_set, record: read_record(project, client).await?, is_for_commit: false })
}

async fn read_record(project: &str, client: &Client) -> anyhow::Result<Option<Record>> {
    let message = request(v1::GetProjectRequest { tenant: String::new(), project: project.to_owned() });
    let json = match ProjectPasswordsClient::new(client.channel().await?).get_stored(message).await {
        // `check_gaps` then protects the values.
        Err(status) if status.code() == tonic::Code::PermissionDenied => Vec::new(),
        reply => reply.map_err(from_status)?.into_inner().record,
    };
    let record = (!json.is_empty()).then(|| serde_json::from_slice::<Record>(&json)).transpose();
    // The parser's message could quote a password.
    Ok(record.map_err(|_| Failure::new(format!("the record of project {project} is unreadable")))?)
}

/// Refuses to replace a setting of a service that has served, if an absent value may be the cause.
pub(super) fn check_gaps(gaps: &Gaps, steps: &[Step], apps: &[v1::AppStatus]) -> Result<(), Failure> {
    for step in steps.iter().filter(|step| step::has_served(&step.app.name, apps)) {
        let mut replaced = step.plan.differences.iter().filter(|it| it.before.is_some());
        let refusal = |cause: String, change: &v1::PlanDifference| {
            Failure::new(format!(
                "not deployed: {cause}, and {} would lose its {}",
                step.app.name, change.key
            ))
        };

        if !gaps.env_files.is_empty()
            && let Some(change) = replaced.clone().find(|it| it.key.starts_with("env.") && it.after.is_none())
        {
            let cause = format!("the env file {} is missing", gaps.env_files.join(", "));
            return Err(
                refusal(cause, change).hint("restore the file, or create an empty one to deploy without it")
            );
        }

        let Some(keys) = gaps.keys.get(&step.app.service).filter(|keys| !keys.is_empty()) else { continue };
        let has_other_keys = keys.iter().any(|key| !key.starts_with("env."));
        let is_affected = |key: &str| match key.split('.').next() {
            Some("env") => keys.contains(key),
            Some("secret") => true,
            Some("image") => false,
            _ => has_other_keys,
        };
        if let Some(first) = gaps.variables.first()
            && let Some(change) = replaced.find(|it| is_affected(&it.key))
        {
            let cause = format!("there is no value for {}", gaps.variables.join(", "));
            return Err(refusal(cause, change)
                .hint(format!("set each in the shell or in .env; `{first}=` makes it empty on purpose")));
        }
    }
    Ok(())
}
