//! The dry run of a repository's deploy: fetches the commit, and runs its deploy as far as the request to the
//! leader. No build runs, so its image appears as "not built".

use super::fetch::app_of;
use super::gate::PushGate;
use crate::git::{self, DeployOptions, Source};
use crate::public::forge::Planned;
use crate::{Fault, auth};
use nodectl_driver::child::Mode;
use nodectl_forge::access::Access;
use nodectl_forge::records::Connection;
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use prost::Message;
use tokio::sync::mpsc;

impl PushGate {
    pub(crate) async fn try_fetch(&self, request: &v1::DeployRepositoryRequest) -> Result<v1::DryRun, Fault> {
        let app = app_of(request)?;
        let (source, options) = self.plan_fetch(&app, request)?;
        self.try_commit(app, source, options, false).await
    }

    /// The connection, and the deploy of its branch that the leader then makes.
    pub(crate) async fn try_connection(
        &self,
        request: &v1::ConnectRepositoryRequest,
    ) -> Result<v1::DryRun, Fault> {
        let state = self.api.view(false).await?.state;
        let planned = Box::pin(self.api.plan_connection(&state, request.clone())).await?;
        let mut effects = describe_connection(&state, &planned);

        let Planned { access, is_redeploy, reply, .. } = planned;
        let mut dry_run = v1::DryRun::default();
        if !reply.needs_deploy_key {
            let branch = &access.connection.branch;
            let head = access.source(&state, "")?.head_of(branch).await?;
            let is_busy = access.is_busy(&state);
            match head {
                None if is_redeploy => {
                    return Err(Fault::NotFound(format!("the repository has no branch {branch}")));
                }
                None => effects.push(format!("Nothing is deployed until {branch} has a commit.")),
                Some(commit) => {
                    let options = access.deploy_options(&commit);
                    let source = access.source(&state, &commit)?;
                    match Box::pin(self.try_commit(access.app.clone(), source, options, is_busy)).await {
                        Ok(of_commit) => dry_run = of_commit,
                        Err(fault) if is_redeploy && !is_busy => return Err(fault),
                        // The call still connects, and the obstacle may end with the rollout.
                        Err(fault) => {
                            effects.push(format!("Tries to deploy commit {commit:.12}."));
                            dry_run
                                .effects
                                .push(format!("warning: that deploy is not possible now: {fault}"));
                        }
                    }
                }
            }
        }

        if !is_redeploy || dry_run.summary.is_empty() {
            let Connection { url, branch, .. } = &access.connection;
            dry_run.summary = format!("Deploys each commit to {branch} of {url} as {}.", access.app);
        }
        let hashed = effects.concat() + &dry_run.fingerprint;
        dry_run.fingerprint = blake3::hash(hashed.as_bytes()).to_hex().to_string();
        dry_run.effects.splice(0..0, effects);
        dry_run.reply = reply.encode_to_vec().into();
        Ok(dry_run)
    }

    /// With `after_rollouts`, the deploy will wait for the rollouts in progress.
    async fn try_commit(
        &self,
        app: AppKey,
        source: Source,
        mut options: DeployOptions,
        after_rollouts: bool,
    ) -> Result<v1::DryRun, Fault> {
        let (Some(call), Some(receiver)) = (auth::current(), self.api.host.git()) else {
            return Err(Fault::Conflict("this server cannot fetch repositories".into()));
        };
        let policy = git::LinkPolicy::of_app(&self.api.store.view().state, &app);
        let push = self.push_for(auth::Call::clone(&call), app);
        // A directory of its own, because its lock would refuse a push.
        let repository = receiver.open(&push.app, &format!("{}.plan", push.directory)).await?;

        options.child.mode = Mode::DryRun { after_rollouts };
        let (unread_output, _) = mpsc::channel(1);
        match Box::pin(repository.fetch_and_deploy(push, source, policy, options, unread_output)).await {
            Ok(report) => {
                report.into_dry_run().ok_or_else(|| Fault::Internal("the deploy reported no dry run".into()))
            }
            Err(git::Error::DeployFailed { cause: Some(cause) }) => Err(Fault::Conflict(cause)),
            Err(error) => Err(error.into()),
        }
    }
}

fn describe_connection(state: &ClusterState, planned: &Planned) -> Vec<String> {
    let Planned { access, previous, is_redeploy, reply } = planned;
    let Access { app, connection, .. } = access;
    let Connection { url, branch, .. } = connection;
    let mut effects = Vec::new();
    if let Some(old) =
        previous.as_ref().map(|it| &it.connection).filter(|old| (&old.url, &old.branch) != (url, branch))
    {
        effects.push(format!("Commits to {} of {} are no longer deployed to {app}.", old.branch, old.url));
    }
    if !is_redeploy {
        effects.push(format!("Each commit to {branch} of {url} is deployed to {app}."));
        effects.extend(connection.previews.as_ref().map(|_| "Each pull request gets a preview.".to_owned()));
    }
    if previous.as_ref().is_some_and(|old| old.connection.previews.is_some()) && connection.previews.is_none()
    {
        effects.push("Pull requests no longer get previews.".to_owned());
    }
    if !reply.host_key.is_empty() {
        effects.push(format!("The server's host key {} is trusted.", reply.host_key));
    }

    let waits = [
        (reply.needs_deploy_key, "until you have added a deploy key to the repository"),
        (connection.waits_for_ci, "for the commit's checks"),
        (access.is_busy(state), "for the rollout in progress. This plan assumes that it succeeds"),
    ];
    effects
        .extend(waits.iter().filter(|(applies, _)| *applies).map(|(_, reason)| format!("Waits {reason}.")));
    effects
}
