//! The change that the rules judge.

use super::evidence::Evidence;
use crate::public::workloads::rollout::prepare::{Input, Prepared};
use crate::public::workloads::rollout::route_change;
use nodectl_model::ClusterState;
use nodectl_model::app::{App, AppSpec, Release};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, Digest};
use nodectl_model::instance::Instance;
use nodectl_proto::UNBUILT_IMAGE;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// A deploy of a manifest or an image, or its plan.
    Deploy,
    /// A change of settings or domains, or a redeploy.
    Edit,
    /// A release that will not be deployed, because its app is unchanged or stays stopped.
    Comparison,
    Rollback,
}

pub(crate) struct Candidate<'a> {
    pub occasion: Occasion,
    /// The state before the change.
    pub state: &'a ClusterState,
    pub key: &'a AppKey,
    /// The complete spec of the new release.
    pub spec: &'a AppSpec,
    pub image: &'a Digest,
    /// The command that would make the change.
    pub action: &'a Action,
    /// The instances that the change would replace.
    pub replaced: Vec<&'a Instance>,
    /// A rollback to a release that has served skips its release command.
    pub runs_release_command: bool,
    /// `None` for a rollback.
    pub input: Option<&'a Input>,
    pub evidence: Evidence<'a>,
}

impl<'a> Candidate<'a> {
    pub fn of(prepared: &'a Prepared, occasion: Occasion) -> Self {
        let Prepared { state, app: key, spec, image, action, hash, input, .. } = prepared;
        let is_replaced = |instance: &&Instance| {
            !input.keeps_instances && state.release(key, instance.release).is_some_and(|it| it.hash != *hash)
        };

        Self {
            occasion,
            state,
            key,
            spec,
            image,
            action,
            replaced: state.instances_of(key).map(|it| &**it).filter(is_replaced).collect(),
            runs_release_command: spec.release_command().is_some(),
            input: Some(input),
            evidence: Evidence::default(),
        }
    }

    /// `release` is the form in which the earlier release will run.
    pub fn of_rollback(
        state: &'a ClusterState,
        release: &'a Release,
        action: &'a Action,
        skips_command: bool,
    ) -> Self {
        let instances = state.instances_of(&release.app).map(|it| &**it);
        Self {
            occasion: Occasion::Rollback,
            state,
            key: &release.app,
            spec: &release.spec,
            image: &release.image,
            action,
            replaced: instances.filter(|instance| instance.release != release.number).collect(),
            runs_release_command: !skips_command && release.spec.release_command().is_some(),
            input: None,
            evidence: Evidence::default(),
        }
    }

    /// `None` for a new app.
    pub fn app(&self) -> Option<&'a App> {
        self.state.app(self.key).map(|app| &**app)
    }

    /// The release that the change builds on.
    pub fn base(&self) -> Option<&'a Release> {
        self.state.base_release(self.app()?).map(|release| &**release)
    }

    /// The release that a plan's differences start from: the serving one, or else the one being deployed.
    pub fn compared(&self) -> Option<&'a Release> {
        let app = self.app()?;
        self.state.release(self.key, app.serving.or(app.target)?).map(|release| &**release)
    }

    /// The release of which only the routes change.
    pub fn rerouted(&self) -> Option<&'a Release> {
        route_change::changed_release(self.state, self.key, self.image, self.spec).map(|release| &**release)
    }

    /// Whether it is the release of the running deployment, perhaps with other routes, and so joins that.
    pub fn joins_deployment(&self) -> bool {
        route_change::joins_deployment(self.state, self.spec, self.action)
    }

    /// Whether a plan's stand-in takes the place of the image.
    pub fn is_unbuilt(&self) -> bool {
        self.image.as_str() == UNBUILT_IMAGE
    }
}
