//! The checks that sum up why an app lacks ready instances, or why its jobs fail. Pure.

use super::checks::Case;
use super::show::deployment_of;
use nodectl_model::ClusterState;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::finding::Finding;
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_scheduler::wanted;

pub(super) fn failed_deployment(case: &Case<'_>) -> Vec<Finding> {
    let Some(last) = deployment_of(case.state, case.app) else { return Vec::new() };
    let end = match last.status {
        _ if case.app.removing => return Vec::new(),
        DeploymentStatus::Failed => "failed",
        DeploymentStatus::Reverted => "was reverted",
        _ => return Vec::new(),
    };
    vec![Finding::problem(
        &case.app.key,
        format!("the deployment of v{} {end}: {}", last.release, last.message),
    )]
}

pub(super) fn failing_instances(case: &Case<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for instance in &case.instances {
        findings.extend(
            instance_problem(case.state, instance).map(|text| Finding::problem(instance.name(), text)),
        );
    }
    findings
}

pub(super) fn failed_jobs(case: &Case<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (job, _) in case.state.jobs_of(&case.app.key) {
        let health = case.state.job_health(&job);
        if !health.is_muted
            && let Some(failure) = health.failures()
        {
            findings.push(Finding::problem(
                &job,
                format!("job {job}: {failure}; see `nodectl job history {job}`"),
            ));
        }
    }
    findings
}

pub(super) fn unplaced(case: &Case<'_>) -> Vec<Finding> {
    let Case { state, app, .. } = *case;
    let Some(spec) = case.spec() else { return Vec::new() };
    if app.stopped || app.removing || app.deployment.is_some() {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for (name, process) in &spec.processes {
        let wanted = wanted(state, app, name, process);
        let placed =
            state.instances_of(&app.key).filter(|it| it.process == *name && it.desired == Desired::Run);
        let missing = (wanted as usize).saturating_sub(placed.count());
        if missing > 0 {
            let subject = format!("{}/{name}", app.key);
            let text =
                format!("{missing} of {wanted} {subject} are not placed yet: see `nodectl why {subject}`");
            findings.push(Finding::problem(subject, text));
        }
    }
    findings
}

/// Describes an instance's problem, if it has one.
pub(super) fn instance_problem(state: &ClusterState, instance: &Instance) -> Option<String> {
    let seen = &instance.observed;
    let name = instance.name();
    if let Some(node) = state.nodes.get(&instance.node).filter(|n| n.status == NodeStatus::Down) {
        // A replaced instance matters only if it delays the app's removal.
        let matters =
            instance.desired == Desired::Run || state.app(&instance.app).is_some_and(|app| app.removing);
        return matters.then(|| format!("{name} is on {}, which is down", node.name));
    }
    if instance.desired == Desired::Stop {
        return None;
    }

    // A successful exit: of a one-off process, or of a worker between two runs.
    let has_succeeded = seen.phase == Phase::Stopped && seen.last_exit == Some(Exit::Code(0));
    if seen.has_completed() || seen.is_between_runs() || has_succeeded {
        return None;
    }

    let reason = match (&seen.last_exit, &*seen.message) {
        (Some(exit), "") => exit.to_string(),
        (Some(exit), message) if seen.phase == Phase::Backoff => format!("{exit} ({message})"),
        (_, message) => message.to_owned(),
    };
    match seen.phase {
        Phase::Backoff | Phase::Stopped => {
            let times =
                if seen.failures > 1 { format!(", {} times in a row", seen.failures) } else { String::new() };
            Some(format!("{name} {reason}{times}: see `nodectl logs {name}`"))
        }
        Phase::Running if seen.message.is_empty() => None,
        Phase::Running if seen.ready => Some(format!("{name} is serving, but {}", seen.message)),
        Phase::Running => Some(format!("{name} is running but not ready: {}", seen.message)),
        _ => None,
    }
}
