//! Checks the steps that surround a project's rollouts, and performs those on its secrets and its record.

use super::project_data::latest_rollout;
use crate::public::projects::record::{self, is_own_secret};
use crate::public::workloads::target;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{SecretId, SecretValue, VALUE_BYTES_MAX};
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::operation::project_rollout::{Backup, Deploy, ProjectRollout, Seen, Service, State};
use nodectl_model::operation::{Plan, Status};
use nodectl_model::tenant::rights::Role;
use nodectl_project::compose::template::{Origin, Record};
use nodectl_proto::v1;
use std::collections::BTreeSet;

/// Adds the steps of `given` to the plan.
pub(super) fn complete_plan(
    state: &ClusterState,
    project: &AppKey,
    plan: &mut ProjectRollout,
    given: &v1::ProjectDeploy,
) -> Result<(), Fault> {
    let has_tenant_role = auth::has_role(&project.tenant, None, Role::Deployer);
    if !has_tenant_role && (!given.secrets.is_empty() || given.is_partial) {
        return Err(Fault::Denied(
            "a project's secrets and values need a deployer of the whole tenant".into(),
        ));
    }
    for (name, value) in &given.secrets {
        let id = record::secret_id(project, name)?;
        if !is_own_secret(state, project, &id) || !(1..=VALUE_BYTES_MAX).contains(&value.len()) {
            return Err(Fault::Invalid(format!(
                "the secret {id} must belong to project {}, and have 1 to {VALUE_BYTES_MAX} bytes",
                project.app
            )));
        }
    }

    let backs_up = given.backs_up && has_tenant_role && state.backup_store().is_some_and(|store| store.is_on);
    let mut deploy = Deploy {
        began_at_index: given.began_at_index.min(state.index),
        backup: backs_up.then_some(if given.requires_backup { Backup::Required } else { Backup::Optional }),
        stages_secrets: !given.secrets.is_empty(),
        has_record: has_tenant_role && !given.record.is_empty(),
        ..Deploy::default()
    };
    if deploy.has_record {
        read_record(given)?;
    }
    for (app, seen) in &given.seen {
        deploy.seen.insert(
            target::app_name(app)?,
            Seen { deployment: seen.deployment, is_stopped: seen.is_stopped },
        );
    }
    for app in BTreeSet::from_iter(&given.orphans) {
        let key = AppKey { tenant: project.tenant.clone(), app: target::app_name(app)? };
        auth::check_app(&key)?;
        if state.project_of(&key).as_ref() != Some(&project.app) || plan.apps().contains(&&key.app) {
            return Err(Fault::Conflict(format!(
                "app {key} is no former service of project {}",
                project.app
            )));
        }
        crate::public::forge::check_removable(state, &key)?;
        deploy.orphans.push(key.app);
    }

    if given.is_partial {
        add_other_services(state, project, plan);
    }
    plan.deploy = Some(Box::new(deploy));
    Ok(())
}

/// Refuses a deploy that would replace the record of a later one.
pub(super) fn check_not_superseded(
    state: &ClusterState,
    project: &AppKey,
    began_at_index: u64,
    is_from_record: bool,
) -> Result<(), Fault> {
    let records = [record::record_id(project)?, record::files_record_id(project)?];
    let has_newer_record =
        records.iter().filter_map(|id| state.secret(id)).any(|it| it.modified > began_at_index);
    let has_later_deploy = state.operations().iter().any(|operation| {
        let Plan::ProjectRollout(plan) = &operation.plan else { return false };
        operation.tenant.as_ref() == Some(&project.tenant)
            && operation.incarnation == state.incarnation
            && operation.status == Status::Done
            && plan.name == project.app.as_str()
            && plan.deploy.as_ref().is_some_and(|it| it.began_at_index > began_at_index)
    });

    if has_newer_record && (is_from_record || has_later_deploy) {
        return Err(Fault::Conflict(format!(
            "nothing was deployed, because another command has changed project {} meanwhile: run this one again to replace its changes",
            project.app
        )));
    }
    Ok(())
}

/// Backups take the order of the services from the latest deploy, and the next deploy its skipped migrations.
fn add_other_services(state: &ClusterState, project: &AppKey, plan: &mut ProjectRollout) {
    for earlier in latest_rollout(state, project) {
        let key = AppKey { tenant: project.tenant.clone(), app: earlier.app.clone() };
        if let Some(service) =
            plan.services.iter_mut().find(|it| it.name == earlier.name || it.app == earlier.app)
        {
            service.waits_for = earlier.waits_for;
            service.waits_for_start = earlier.waits_for_start;
        } else if state.app(&key).is_some() {
            let is_due = earlier.is_one_shot && earlier.state == State::Skipped;
            let progress = if is_due { State::Skipped } else { State::Unchanged };
            plan.services.push(Service { state: progress, error: String::new(), ..earlier });
        }
    }
}

pub(super) async fn stage_secrets(
    api: &Api,
    project: &AppKey,
    given: v1::ProjectDeploy,
) -> Result<(), Fault> {
    let mut values = Vec::new();
    for (name, value) in given.secrets {
        values.push((record::secret_id(project, &name)?, SecretValue::new(value)));
    }
    store_secrets(api, &values, None).await
}

/// Otherwise the next `config set` would deploy the values of the failed deploy.
pub(super) async fn restore_secrets(
    api: &Api,
    state: &ClusterState,
    project: &AppKey,
    given: v1::ProjectDeploy,
) -> Result<(), Fault> {
    let members = record::members(state, project);
    let vault = api.vault()?;
    let mut values = Vec::new();
    for (name, staged) in given.secrets {
        let id = record::secret_id(project, &name)?;
        let used = members.values().flat_map(|release| release.spec.all_secrets());
        let running = used.filter(|it| it.name == id.name).map(|it| it.version).max();
        let Some((secret, running)) = state.secret(&id).zip(running) else { continue };

        let open =
            |version| vault.open(state, &id, version).map_err(|error| Fault::Internal(error.to_string()));
        if open(secret.newest())? == SecretValue::new(staged) {
            values.push((id.clone(), open(running)?));
        }
    }
    store_secrets(api, &values, None).await
}

pub(super) async fn commit_record(
    api: &Api,
    project: &AppKey,
    given: v1::ProjectDeploy,
) -> Result<(), Fault> {
    let of_files = record::files_record_id(project)?;
    let origin = read_record(&given)?.origin;
    let value = SecretValue::new(given.record);
    if origin == Origin::Cluster {
        return store_secrets(api, &[(record::record_id(project)?, value)], Some(&of_files)).await;
    }
    store_secrets(api, &[(of_files, value)], None).await?;
    api.drop_project_text(project).await
}

pub(super) async fn prune_secrets(api: &Api, state: &ClusterState, project: &AppKey) -> Result<(), Fault> {
    let mut kept = BTreeSet::from([record::files_record_id(project)?.name]);
    for current in record::members(state, project).values() {
        let previous =
            state.code_served_before(&current.app).and_then(|number| state.release(&current.app, number));
        for release in previous.into_iter().chain([current]) {
            kept.extend(release.spec.all_secrets().into_iter().map(|secret| secret.name.clone()));
        }
    }

    let mut transaction = api.transaction(state);
    for id in state.secrets_of(&project.tenant).map(|secret| &secret.id) {
        if is_own_secret(state, project, id)
            && !kept.contains(&id.name)
            && state.apps_with_secret(id).is_empty()
        {
            transaction.add(Action::RemoveSecret { id: id.clone() })?;
        }
    }
    Ok(api.commit(transaction).await?)
}

/// Sets `values` and removes `outdated`, in one command.
async fn store_secrets(
    api: &Api,
    values: &[(SecretId, SecretValue)],
    outdated: Option<&SecretId>,
) -> Result<(), Fault> {
    let state = api.view(false).await?.state;
    let mut transaction = api.transaction(&state);
    for (id, value) in values {
        api.add_secret(&mut transaction, id, value)?;
    }
    if let Some(id) = outdated.filter(|id| state.secret(id).is_some()) {
        transaction.add(Action::RemoveSecret { id: id.clone() })?;
    }
    // The copy of the state has accepted it, so only a concurrent change can refuse it.
    api.commit(transaction).await.map_err(|error| Fault::Unavailable(error.to_string()))
}

fn read_record(given: &v1::ProjectDeploy) -> Result<Record, Fault> {
    if given.record.len() > VALUE_BYTES_MAX {
        return Err(Fault::TooLarge(format!("the project's values exceed {VALUE_BYTES_MAX} bytes")));
    }
    // The parser's message could quote a password.
    serde_json::from_slice(&given.record)
        .map_err(|_| Fault::Invalid("the project's record is invalid".into()))
}
