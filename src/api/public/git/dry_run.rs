//! The dry run of a repository's deploy: fetches the commit, and runs its `nodectl deploy` as far as the request to the
//! leader. No build runs, so its image appears as "not built".

use super::fetch::app_of;
use super::gate::PushGate;
use crate::git::{self, DeployOptions, Source};
use crate::public::forge::Planned;
use crate::{Fault, auth};
use bytes::Bytes;
use nodectl_forge::access::Access;
use nodectl_forge::records::Connection;
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use prost::Message;
use tokio::sync::mpsc;

/// Enough for the error of a deploy.
const OUTPUT_BYTES_MAX: usize = 16 << 10;

impl PushGate {
    pub(crate) async fn try_fetch(&self, request: &v1::DeployRepositoryRequest) -> Result<v1::DryRun, Fault> {
        let app = app_of(request)?;
        let (source, options) = self.plan_fetch(&app, request)?;
        self.try_commit(app, source, options).await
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
                    let mut options = access.deploy_options(&commit);
                    options.arguments.extend(is_busy.then(|| "--after-rollouts".to_owned()));
                    let source = access.source(&state, &commit)?;
                    match Box::pin(self.try_commit(access.app.clone(), source, options)).await {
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

        let hashed = effects.concat() + &dry_run.fingerprint;
        dry_run.fingerprint = blake3::hash(hashed.as_bytes()).to_hex().to_string();
        dry_run.effects.splice(0..0, effects);
        dry_run.reply = reply.encode_to_vec().into();
        Ok(dry_run)
    }

    async fn try_commit(
        &self,
        app: AppKey,
        source: Source,
        mut options: DeployOptions,
    ) -> Result<v1::DryRun, Fault> {
        let (Some(call), Some(receiver)) = (auth::current(), self.api.host.git()) else {
            return Err(Fault::Conflict("this server cannot fetch repositories".into()));
        };
        let policy = git::LinkPolicy::of_app(&self.api.store.view().state, &app);
        let push = self.push_for(auth::Call::clone(&call), app);
        // A directory of its own, because its lock would refuse a push.
        let repository = receiver.open(&push.app, &format!("{}.plan", push.directory)).await?;

        let internal = |error: std::io::Error| Fault::Internal(format!("could not plan the deploy: {error}"));
        let file = tempfile::NamedTempFile::new().map_err(internal)?;
        options.arguments.push(format!("--dry-run-to={}", file.path().display()));
        let (output, chunks) = mpsc::channel(16);
        let deploy = Box::pin(repository.fetch_and_deploy(push, source, policy, options, output));
        let (result, cause) = tokio::join!(deploy, read_error(chunks));
        result.map_err(|error| cause.map_or(error.into(), Fault::Conflict))?;

        let lines = tokio::fs::read_to_string(file.path()).await.map_err(internal)?;
        merge(&lines).ok_or_else(|| Fault::Internal("the deploy wrote no dry run".into()))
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

async fn read_error(mut chunks: mpsc::Receiver<Bytes>) -> Option<String> {
    let mut tail = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        tail.extend_from_slice(&chunk);
        tail.drain(..tail.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
    String::from_utf8_lossy(&tail).rsplit_once("error: ").map(|(_, cause)| cause.trim().to_owned())
}

/// Each line is the encoded dry run of one app or project, in hex. Its effects name the commit.
fn merge(lines: &str) -> Option<v1::DryRun> {
    let mut merged = v1::DryRun::default();
    let mut warnings = Vec::new();
    let mut hasher = blake3::Hasher::new();
    for line in lines.lines() {
        let part = v1::DryRun::decode(hex::decode(line).ok()?.as_slice()).ok()?;
        hasher.update(part.fingerprint.as_bytes());
        merged.apps.extend(part.apps);
        for effect in part.effects {
            let list = if effect.starts_with("warning: ") { &mut warnings } else { &mut merged.effects };
            if !list.contains(&effect) {
                list.push(effect);
            }
        }
    }

    hasher.update(merged.effects.concat().as_bytes());
    merged.fingerprint = hasher.finalize().to_hex().to_string();
    merged.effects.extend(warnings);
    (!lines.is_empty()).then_some(merged)
}
