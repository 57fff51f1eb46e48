//! Detects a crash loop in a release whose rollout has just finished. The evidence is in the agents'
//! replicated reports, so a new leader decides the same. `model/apply/watch.rs` applies the revert.

use super::eviction;
use super::verdict::{CRASHES_TO_FAIL, describe_crashes, fails_deployment, is_up, on_node};
use crate::context::Context;
use nodectl_model::ClusterState;
use nodectl_model::app::sidecar::{Sidecar, SidecarStatus};
use nodectl_model::app::{App, Check, Deployment, DeploymentStatus, ProcessSpec, Release, Stage};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::{Digest, ProcessName};
use nodectl_model::instance::{Desired, Exit, Instance, Observed, Phase};
use nodectl_model::reason::{Message, Reason};
use nodectl_model::time::Timestamp;

/// The revert of a crash loop, unless the controller gathers evidence first.
pub(super) fn plan_revert(ctx: &Context<'_>, app: &App) -> Option<ChangeKind> {
    let revert = crash_loop_revert(ctx.state, app, ctx.now)?;
    (!needs_evidence(ctx.state, ctx.state.watched_deployment(&app.key)?)).then_some(revert)
}

/// Whether a volume or a trial of the previous release can show that a revert would not help.
pub fn needs_evidence(state: &ClusterState, deployment: &Deployment) -> bool {
    !deployment.baselines.is_empty() || may_have_migrated(state, deployment)
}

/// Whether the deployment ran new code in a server with a volume.
pub fn may_have_migrated(state: &ClusterState, deployment: &Deployment) -> bool {
    let previous = deployment.previous.and_then(|number| state.release(&deployment.app, number));
    state.release(&deployment.app, deployment.release).zip(previous).is_some_and(|(new, previous)| {
        (new.image != previous.image || new.spec.release_command().is_some())
            && new.spec.processes.values().any(|process| process.port.is_some() && process.has_volumes())
    })
}

/// Whether a new instance fails, although its release may be serving from a volume that it has migrated. The controller
/// then decides about the deployment, once it knows whether the volume was written to.
pub fn awaits_volume_search(state: &ClusterState, deployment: &Deployment, instance: &Instance) -> bool {
    let seen = &instance.observed;
    let Some(spec) = state.release(&instance.app, instance.release).map(|release| &release.spec) else {
        return false;
    };
    let Some(process) = spec.processes.get(&instance.process) else { return false };

    let may_serve = || match process.port {
        Some(_) => process.has_volumes() && has_responded(process, seen),
        // The server is judged by itself.
        None => !process.once && is_failed_worker(state, deployment, instance),
    };

    !seen.ready
        && instance.release == deployment.release
        && instance.desired == Desired::Run
        && deployment.stage == Stage::Rollout
        && spec.deploy.auto_revert
        && may_have_migrated(state, deployment)
        && may_serve()
}

/// Whether it fails the deployment, and no instance on another node is about to show that its node is at fault.
fn is_failed_worker(state: &ClusterState, deployment: &Deployment, instance: &Instance) -> bool {
    fails_deployment(state, instance)
        && instance.created_at >= deployment.started_at
        && eviction::undecided_until(&Context::new(state, state.now), instance).is_none()
}

/// Whether the instance's report shows a failed check of a server that is up.
fn has_responded(process: &ProcessSpec, seen: &Observed) -> bool {
    let is_response = |message: &Message| match process.health.check {
        Check::Http { .. } | Check::Grpc { .. } => message.has(Reason::ErrorResponse),
        Check::Command { .. } => message.has(Reason::PortOpen),
        Check::Tcp => false,
    };
    match &seen.last_exit {
        // Uptests run only once the health check has passed.
        Some(Exit::Unhealthy(reason)) if reason.has(Reason::UptestFailed) => true,
        Some(Exit::Unhealthy(reason)) => reason.has(Reason::NotHealthyInTime) && is_response(reason),
        Some(_) => false,
        None => is_response(&seen.message),
    }
}

/// The change that reverts the app's serving release, if it crash-loops while it is watched.
pub fn crash_loop_revert(state: &ClusterState, app: &App, now: Timestamp) -> Option<ChangeKind> {
    // An instance on a node that is down is no evidence, whatever it last reported.
    let live = || {
        let running = state.instances_of(&app.key).map(|instance| &**instance);
        running.filter(|i| Some(i.release) == app.serving && i.desired == Desired::Run && is_up(state, i))
    };
    live()
        .find(|instance| is_looping(instance) || instance.observed.sidecars.iter().any(is_sidecar_looping))?;

    let deployment = state.watched_deployment(&app.key).filter(|watched| watched.is_watched(now))?;
    let live: Vec<&Instance> = live().collect();
    let message = describe_loop(state, deployment, &live)
        .or_else(|| describe_sidecar_loop(state, deployment, &live))?;
    state.reverted_app(deployment)?;

    Some(ChangeKind::EndDeployment {
        app: app.key.clone(),
        deployment: deployment.id,
        status: DeploymentStatus::Reverted,
        message: message.into(),
    })
}

fn describe_loop(state: &ClusterState, deployment: &Deployment, live: &[&Instance]) -> Option<String> {
    let looping = live.iter().find(|i| is_looping(i) && is_widespread(deployment, live, i, has_crashed))?;
    let mut looping = Instance::clone(looping);
    looping.observed.failures = looping.observed.failures.max(CRASHES_TO_FAIL);
    Some(describe_crashes(state, &looping))
}

/// Only a sidecar that the deployment has changed counts, because its instance may be serving well.
fn describe_sidecar_loop(
    state: &ClusterState,
    deployment: &Deployment,
    live: &[&Instance],
) -> Option<String> {
    let previous = state.release(&deployment.app, deployment.previous?)?;
    for instance in live {
        let release = state.release(&instance.app, instance.release)?;
        for sidecar in instance.observed.sidecars.iter().filter(|it| is_sidecar_looping(it)) {
            let name = &sidecar.name;
            let has_failed =
                |i: &Instance| i.observed.sidecars.iter().any(|it| it.name == *name && it.failures > 0);
            if sidecar_in(release, instance, name) != sidecar_in(previous, instance, name)
                && is_widespread(deployment, live, instance, has_failed)
            {
                let exit = sidecar.last_exit.as_ref()?;
                return Some(format!(
                    "the sidecar {name} of {} keeps crashing: {exit}",
                    on_node(state, instance)
                ));
            }
        }
    }
    None
}

/// With the app's image, if it runs in that.
fn sidecar_in<'a>(
    release: &'a Release,
    instance: &Instance,
    name: &ProcessName,
) -> Option<(&'a Sidecar, Option<&'a Digest>)> {
    let sidecar = release.spec.processes.get(&instance.process)?.sidecar(name.as_str())?;
    Some((sidecar, sidecar.image.is_none().then_some(&release.image)))
}

fn is_sidecar_looping(sidecar: &SidecarStatus) -> bool {
    let is_nodes_fault = matches!(sidecar.last_exit, Some(Exit::StartFailed(_) | Exit::ShimLost));
    !sidecar.ready && sidecar.failures >= CRASHES_TO_FAIL && !is_nodes_fault
}

fn is_looping(instance: &Instance) -> bool {
    let seen = &instance.observed;
    // The agent resets `failures` after 30 s of health, so a slower loop shows only in the attempts. A
    // process that exits with 0 at that pace does so by design, and a message tells of a node's restart.
    let is_slow_loop = seen.phase == Phase::Backoff
        && seen.attempt >= CRASHES_TO_FAIL
        && seen.last_exit != Some(Exit::Code(0))
        && seen.message.is_empty();
    has_crashed(instance) && !seen.ready && (seen.failures >= CRASHES_TO_FAIL || is_slow_loop)
}

/// The release has started before, so a failed start or a lost shim is the node's fault.
fn has_crashed(instance: &Instance) -> bool {
    !matches!(instance.observed.last_exit, None | Some(Exit::StartFailed(_) | Exit::ShimLost))
}

/// Whether at least half of the process's instances have crashed. Those of the rollout decide while any
/// are left: instances that a later `scale` added may fail for their number, as on a connection limit.
fn is_widespread(
    deployment: &Deployment,
    live: &[&Instance],
    looping: &Instance,
    has_crashed: impl Fn(&Instance) -> bool,
) -> bool {
    let mut peers: Vec<&Instance> = live.iter().copied().filter(|i| i.process == looping.process).collect();
    let is_of_rollout = |i: &&Instance| deployment.finished_at.is_some_and(|at| i.created_at <= at);
    if peers.iter().any(is_of_rollout) {
        peers.retain(is_of_rollout);
    }

    peers.iter().filter(|i| has_crashed(i)).count() * 2 >= peers.len()
}
