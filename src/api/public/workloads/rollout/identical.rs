//! Finds the running rollout that a repeated deploy, rollback or change has started, so that the call joins it.

use crate::public::workloads::status::show;
use crate::{Api, StoreError};
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::{AppKey, DeploymentId, Digest};
use nodectl_proto::v1;
use nodectl_proto::v1::rolled_app::What;

impl Api {
    /// Proposes a deploy or a rollback. If the same one is running, returns its deployment.
    /// `next` is committed with a new deployment only.
    pub(crate) async fn propose_or_join(
        &self,
        action: &Action,
        next: Option<Action>,
    ) -> Result<Reply, StoreError> {
        match self.propose_with_baselines(action.clone().followed_by(next)).await {
            Err(refusal @ StoreError::Rejected(Rejection::Conflict(_))) => {
                same_deployment(&self.store.shared_view().state, action).ok_or(refusal)
            }
            result => result,
        }
    }

    /// The app's running rollout, if its release has the config and the secrets of `state`.
    pub(crate) fn rollout_to_join(&self, state: &ClusterState, key: &AppKey) -> Option<v1::RolledApp> {
        let (deployment, release) = running(state, key)?;
        let configured = state.configure(key, &release.spec).ok()?;
        (super::deploy::content_hash(&release.image, &configured.spec) == release.hash).then(|| {
            v1::RolledApp {
                app: key.app.to_string(),
                what: Some(self.started(state, release, deployment, true)),
            }
        })
    }

    pub(in crate::public::workloads) fn started(
        &self,
        state: &ClusterState,
        release: &Release,
        deployment: DeploymentId,
        reused: bool,
    ) -> What {
        What::Started(v1::RollStarted {
            release: release.number.0,
            deployment: deployment.0,
            urls: self.ingress_report(state).urls(&release.app, &release.spec),
            inside: state
                .app(&release.app)
                .map(|app| show::tcp_names(app, &release.spec))
                .unwrap_or_default(),
            reused,
            warnings: Vec::new(),
        })
    }
}

/// The hash of a new release: that of its content, or that of the serving release if the content is equal. The two
/// differ for a release that a revert has created, because `apply` cannot encode a spec.
pub(super) fn release_hash(state: &ClusterState, key: &AppKey, image: &Digest, spec: &AppSpec) -> String {
    let hash = super::deploy::content_hash(image, spec);
    let serving = state.app(key).and_then(|app| state.release(key, app.serving?));
    match serving.filter(|it| super::deploy::content_hash(&it.image, &it.spec) == hash) {
        Some(serving) => serving.hash.clone(),
        None => hash,
    }
}

fn same_deployment(state: &ClusterState, action: &Action) -> Option<Reply> {
    let (Action::Deploy { app, force: false, .. } | Action::Rollback { app, force: false, .. }) = action
    else {
        return None;
    };
    let (deployment, release) = running(state, app)?;

    let is_same = match action {
        // The hash leaves out the edits, the source and the counts of `scale`.
        Action::Deploy { hash, spec, reset_scale, .. } => {
            *hash == release.hash
                && spec.metadata.edits == release.spec.metadata.edits
                && spec.metadata.source == release.spec.metadata.source
                && (!reset_scale || state.app(app)?.scale.is_empty())
        }
        _ => matches!(action, Action::Rollback { release: number, .. } if *number == release.number),
    };
    is_same.then_some(Reply::Deployed { release: release.number, deployment, reused: true })
}

fn running<'a>(state: &'a ClusterState, key: &AppKey) -> Option<(DeploymentId, &'a Release)> {
    let app = state.app(key).filter(|app| !app.removing)?;
    let deployment = state.deployments.get(&(key.clone(), app.deployment?))?;
    // A deployment that is being reverted no longer leads to its release.
    let release: &Release =
        state.release(key, deployment.release).filter(|it| app.target == Some(it.number))?;
    Some((deployment.id, release))
}
