//! Decides about a new instance whose release may have migrated a volume: a server that responds, but fails its own
//! check or its uptests, or a worker that fails. The scheduler ends a deployment for any other failure. Pure.

use super::{rollout, volumes};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Exit, Instance, Phase};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::{awaits_volume_search, describe_crashes};
use std::sync::Arc;

/// The instances whose grace period has run out, or whose deployment's deadline is near.
pub(super) fn find_failing(state: &ClusterState, now: Timestamp) -> Vec<(Arc<Deployment>, InstanceId)> {
    let mut failing = Vec::new();
    for deployment in rollout::running(state) {
        let is_due =
            |it: &Instance| it.observed.last_exit.is_some() || rollout::is_late(state, deployment, now);
        let instances = state.instances_of(&deployment.app).filter(|it| is_undecided(state, deployment, it));
        failing.extend(instances.filter(|it| is_due(it)).map(|it| (deployment.clone(), it.id)));
    }
    failing
}

/// `written` is a volume that the new release has written to. The scheduler enforces the deadline.
pub(super) fn decide(
    state: &ClusterState,
    deployment: &Deployment,
    instance: InstanceId,
    written: Option<&VolumeKey>,
) -> Option<ChangeKind> {
    let instance = state.instance(instance).filter(|it| is_undecided(state, deployment, it))?;
    let process = &instance.process;
    if let Some(volume) = written {
        let fault = match instance.observed.last_exit {
            None | Some(Exit::Unhealthy(_)) => format!("{process} fails its checks"),
            Some(_) => format!("{process} keeps crashing"),
        };
        return super::keep(deployment, &fault, &volumes::describe(volume), Some(process));
    }

    // A server that is starting may be about to migrate. Its own check limits the wait.
    let is_starting_server = |it: &Arc<Instance>| {
        let seen = &it.observed;
        it.release == deployment.release
            && it.process != *process
            && seen.phase == Phase::Starting
            && seen.address.is_some()
            && seen.last_exit.is_none()
    };
    if state.instances_of(&deployment.app).any(is_starting_server) {
        return None;
    }

    instance.observed.last_exit.is_some().then(|| ChangeKind::EndDeployment {
        app: deployment.app.clone(),
        deployment: deployment.id,
        status: DeploymentStatus::Reverted,
        message: describe_crashes(state, instance).into(),
    })
}

fn is_undecided(state: &ClusterState, deployment: &Deployment, instance: &Instance) -> bool {
    !instance.is_check_waived && awaits_volume_search(state, deployment, instance)
}
