//! The ProjectLifecycle service: removes a project with one command, so that a refusal changes nothing.

use super::record::{self, project_key};
use crate::public::dry_runs::{forecast, summary};
use crate::public::forge;
use crate::public::workloads::storage::volume_warnings;
use crate::transaction::Transaction;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::project_lifecycle_server::ProjectLifecycle for Api {
    async fn remove(
        &self,
        request: Request<v1::RemoveProjectRequest>,
    ) -> Result<Response<v1::RemoveProjectReply>, Status> {
        Ok(Response::new(Box::pin(self.remove_project(request.into_inner())).await?))
    }
}

impl Api {
    async fn remove_project(
        &self,
        request: v1::RemoveProjectRequest,
    ) -> Result<v1::RemoveProjectReply, Fault> {
        let project = project_key(&request.tenant, &request.project)?;
        let state = self.view(false).await?.state;
        let apps = authorized_apps(&state, &project)?;
        // A repeated request waits for the same removal.
        let mut living = apps.clone();
        living.retain(|key| state.app(key).is_some_and(|app| !app.removing));

        let mut transaction = self.transaction(&state);
        add_apps(&mut transaction, living.clone(), request.volumes)?;
        add_secrets(&mut transaction, &project);
        let disconnection = forge::Disconnection::of_project(&state, &project);
        if let Some(disconnection) = &disconnection {
            transaction.add(disconnection.action())?;
        }

        let keeps_volumes = !request.volumes && apps.iter().any(|key| state.volumes_of(key).next().is_some());
        forecast::set_summary(format!(
            "Removes the project {} with its {}{}.",
            project.app,
            summary::counted(apps.len(), "app"),
            if keeps_volumes { ", and keeps its volumes" } else { "" }
        ));

        let mut reply = describe(&state, &project, &apps, request.volumes);
        for key in &living {
            reply.warnings.extend(self.removal_notes(&state, key).await);
        }

        self.commit(transaction).await?;
        if !self.is_dry_run {
            for key in &living {
                self.audit.record_for_app(
                    "ProjectLifecycle/Remove",
                    key,
                    &format!("project {}", project.app),
                );
            }
        }
        if let Some(disconnection) = disconnection {
            reply.notes.extend(disconnection.finish(self, &state).await);
        }
        Ok(reply)
    }
}

/// All apps of the project, if the caller may remove each of them.
fn authorized_apps(state: &ClusterState, project: &AppKey) -> Result<Vec<AppKey>, Fault> {
    let name = &project.app;
    let mut apps: Vec<AppKey> = state.apps_of(&project.tenant).map(|app| app.key.clone()).collect();
    apps.retain(|key| state.project_of(key).as_ref() == Some(name));
    if !apps.iter().any(auth::sees_app) {
        return Err(Fault::NotFound(format!("there is no project {name}: see `nodectl project ls`")));
    }

    for key in &apps {
        if !auth::has_role(&key.tenant, Some(&key.app), Role::Deployer) {
            return Err(Fault::Denied(format!(
                "project {name} has apps that you may not remove, so nothing was removed: ask a deployer of the \
                 whole tenant, or remove your app with `nodectl app rm`"
            )));
        }
        forge::check_removable(state, key)?;
    }
    Ok(apps)
}

/// Adds each app after those that depend on it, so that a refusal names an app outside the project.
fn add_apps(transaction: &mut Transaction, mut apps: Vec<AppKey>, volumes: bool) -> Result<(), Fault> {
    while !apps.is_empty() {
        let is_free =
            |key: &AppKey| !transaction.state().dependents_of(key).iter().any(|it| apps.contains(it));
        let next = apps.iter().position(is_free).unwrap_or(0);
        transaction.add(Action::RemoveApp { app: apps.remove(next), volumes })?;
    }
    Ok(())
}

/// If the project leaves data, `apply` deletes its secrets together with the last of that.
fn add_secrets(transaction: &mut Transaction, project: &AppKey) {
    let state = transaction.state().clone();
    if state.project_has_data(project) || !auth::has_role(&project.tenant, None, Role::Deployer) {
        return;
    }

    for id in state.secrets_of(&project.tenant).map(|secret| &secret.id) {
        if record::is_own_secret(&state, project, id) {
            // A secret that another app uses is refused, and stays.
            let _ = transaction.add(Action::RemoveSecret { id: id.clone() });
        }
    }
}

fn describe(
    state: &ClusterState,
    project: &AppKey,
    apps: &[AppKey],
    volumes: bool,
) -> v1::RemoveProjectReply {
    let mut reply = v1::RemoveProjectReply::default();
    for key in apps {
        reply.apps.push(key.app.to_string());
        reply.warnings.extend(volume_warnings::kept_secrets(state, key));
    }

    if volumes {
        let mut seen = BTreeSet::new();
        let mut removed: Vec<_> = apps.iter().flat_map(|key| state.volumes_removed_with(key)).collect();
        removed.retain(|record| seen.insert(record.key.clone()));
        reply.warnings.extend(volume_warnings::deleted(state, &removed, "volume"));

        for key in state.volumes.keys().filter(|key| !apps.contains(&key.app) && !seen.contains(*key)) {
            if record::project_of(state, &key.app).as_ref() == Some(project) && auth::sees_app(&key.app) {
                reply
                    .warnings
                    .push(format!("volume {key} of a removed app is kept; `nodectl volume rm` deletes it"));
            }
        }
    }

    let passwords = record::record_id(project).ok().filter(|id| state.secret(id).is_some());
    reply.notes.extend(passwords.map(|id| {
        format!(
            "its generated passwords are kept for its volumes and backups; `nodectl secret rm {}` deletes them",
            id.name
        )
    }));
    reply
}
