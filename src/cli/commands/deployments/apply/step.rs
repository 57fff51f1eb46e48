//! Plans and deploys one manifest of `nodectl apply`.

use super::ApplyArguments;
use super::order::ManifestFile;
use crate::client::{Client, request, request_within};
use crate::commands::deployments::deploy::{self, DEPLOY_WITHIN, SourceArguments};
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::deploy_watch::{self, Rollout};
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use nodectl_proto::v1::{App, DeployRequest, PlanReply, StatusRequest};
use std::process::ExitCode;

/// The action that brings an app to its manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Keep,
    Deploy,
    /// The planned release is already being rolled out, for example by an interrupted `apply`.
    Follow {
        deployment: u64,
    },
}

pub(super) struct Step {
    request: DeployRequest,
    pub plan: PlanReply,
    pub action: Action,
    notes: Vec<String>,
}

impl Step {
    /// Builds or pulls the image and plans the deploy. `deployed_first` are the app's dependencies
    /// that this run will deploy before it.
    pub async fn plan(
        file: &ManifestFile,
        deployed_first: Vec<String>,
        args: &ApplyArguments,
        client: &Client,
        out: &Out,
    ) -> anyhow::Result<Self> {
        let mut source = SourceArguments {
            file: Some(file.path.clone()),
            environment: file.environment.clone(),
            ..SourceArguments::default()
        };
        source.build.pull = args.pull;
        source.build.reuse_unchanged = true;

        let mut notes = Vec::new();
        let request = deploy::request_of(&source, client, out, &mut notes).await?;
        let request = DeployRequest { force: args.force, deployed_first, ..request };
        let (plan, action) = plan(&request, client).await?;
        Ok(Self { request, plan, action, notes })
    }

    /// Plans again, now that the apps before this one are deployed.
    pub async fn refresh(&mut self, accepts_unplaced: bool, client: &Client) -> anyhow::Result<()> {
        self.request.deployed_first.clear();
        let was_unplaced = !self.plan.unplaced.is_empty();
        (self.plan, self.action) = plan(&self.request, client).await?;
        if self.action != Action::Deploy || self.plan.unplaced.is_empty() || was_unplaced || accepts_unplaced
        {
            return Ok(());
        }

        Err(Failure::new(format!("not deployed: {}", plain(&self.plan.unplaced.join("; "))))
            .hint("add capacity, or use --yes to deploy anyway and wait for it")
            .into())
    }

    /// Shows the plan. An unchanged app takes one line.
    pub fn show(&self, out: &Out) -> anyhow::Result<()> {
        let notes = self.notes.iter().chain(&self.plan.notes);
        let shown = notes.filter(|note| self.action != Action::Keep || note.starts_with("warning:"));
        deploy_plan::show(out, &self.plan, &shown.cloned().collect::<Vec<_>>())
    }

    /// Returns when the rollout has ended.
    pub async fn execute(&self, client: &Client, out: &Out) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Keep => Ok(ExitCode::SUCCESS),
            Action::Deploy => {
                let message = request_within(self.request.clone(), DEPLOY_WITHIN);
                let reply = client.apps().await?.deploy(message).await.map_err(from_status)?.into_inner();
                let is_new = |note: &&String| !self.plan.notes.contains(note);
                let notes: Vec<String> = reply.notes.iter().filter(is_new).cloned().collect();
                deploy::follow_started(out, client, reply, &notes, "deploying", false, true).await
            }
            Action::Follow { deployment } => {
                let (app, release) = (self.plan.app.clone(), self.plan.release);
                out.note(format!("waiting for the rollout of {app} v{release}, which has already started"));
                let rollout = Rollout { app, release, deployment, urls: Vec::new(), inside: Vec::new() };
                deploy_watch::follow(out, client, &rollout, true).await
            }
        }
    }
}

async fn plan(message: &DeployRequest, client: &Client) -> anyhow::Result<(PlanReply, Action)> {
    let mut apps = client.apps().await?;
    // Without `force`, the server refuses to plan beside a running rollout, even one of the same release.
    let forced = DeployRequest { force: true, ..message.clone() };
    let plan = apps.plan(request(forced)).await.map_err(from_status)?.into_inner();
    if plan.compared_with.is_none() {
        return Ok((plan, Action::Deploy));
    }

    let query = StatusRequest { target: plan.app.clone(), ..StatusRequest::default() };
    let mut replies = apps.status(request(query)).await.map_err(from_status)?.into_inner();
    let reply = replies.message().await.map_err(from_status)?.unwrap_or_default();
    let app = reply.apps.into_iter().find_map(|status| status.app).unwrap_or_default();
    let action = choose_action(&plan, &app, message.force)?;
    Ok((plan, action))
}

fn choose_action(plan: &PlanReply, app: &App, force: bool) -> Result<Action, Failure> {
    let is_target = plan.reused && app.target == Some(plan.release);
    match app.deployment {
        Some(deployment) if is_target => Ok(Action::Follow { deployment }),
        Some(_) if !force => Err(Failure::new(format!("another release of {} is being deployed", plan.app))
            .hint(format!(
                "wait for it with `nodectl status {} --watch`, or supersede it with --force",
                plan.app
            ))),
        None if is_target && app.serving == app.target => Ok(Action::Keep),
        _ => Ok(Action::Deploy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deploy_is_skipped_only_if_the_planned_release_is_serving() {
        let plan = PlanReply { release: 2, reused: true, ..PlanReply::default() };
        for (serving, target, deployment, force, expected) in [
            (2, 2, None, false, Some(Action::Keep)),
            (1, 1, None, false, Some(Action::Deploy)),
            // Failed rollouts without `auto_revert`.
            (1, 2, None, false, Some(Action::Deploy)),
            (2, 3, None, false, Some(Action::Deploy)),
            (1, 2, Some(7), false, Some(Action::Follow { deployment: 7 })),
            (2, 3, Some(7), false, None),
            (2, 3, Some(7), true, Some(Action::Deploy)),
        ] {
            let app = App { serving: Some(serving), target: Some(target), deployment, ..App::default() };
            assert_eq!(choose_action(&plan, &app, force).ok(), expected, "{app:?}");
        }
    }
}
