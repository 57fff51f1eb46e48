//! The dry run of a repository's deploy: fetches the commit, and runs its `nodectl deploy` as far as the request to the
//! leader. No build runs, so its image appears as "not built".

use super::fetch::app_of;
use super::gate::PushGate;
use crate::git::{self, DeployOptions, Source};
use crate::{Fault, auth};
use bytes::Bytes;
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

    /// For a request that only has the leader deploy a connected branch again.
    pub(crate) async fn try_redeploy(
        &self,
        request: &v1::ConnectRepositoryRequest,
    ) -> Result<v1::DryRun, Fault> {
        let state = self.api.view(false).await?.state;
        let access = self.api.access_to_redeploy(&state, request)?;
        let branch = &access.connection.branch;
        let head = access.source(&state, "")?.head_of(branch).await?;
        let commit = head.ok_or_else(|| Fault::NotFound(format!("the repository has no branch {branch}")))?;

        let source = access.source(&state, &commit)?;
        let mut dry_run = self.try_commit(access.app.clone(), source, access.deploy_options(&commit)).await?;
        if access.connection.waits_for_ci {
            dry_run.effects.insert(0, "Waits for the commit's checks.".to_owned());
        }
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
