//! Maps API states to JSON values and to coloured display text.

use super::Tone;
use super::units;
use nodectl_proto::v1;
use nodectl_proto::v1::exit::Exit;
use nodectl_proto::verdict::{Health, Verdict};

pub fn phase(phase: i32) -> &'static str {
    match v1::Phase::try_from(phase) {
        Ok(v1::Phase::Pending) => "pending",
        Ok(v1::Phase::Preparing) => "preparing",
        Ok(v1::Phase::Starting) => "starting",
        Ok(v1::Phase::Running) => "running",
        Ok(v1::Phase::Backoff) => "backoff",
        Ok(v1::Phase::Stopping) => "stopping",
        Ok(v1::Phase::Stopped) => "stopped",
        Err(_) => "unknown",
    }
}

pub fn desired(desired: i32) -> &'static str {
    match v1::Desired::try_from(desired) {
        Ok(v1::Desired::Run) => "run",
        Ok(v1::Desired::Stop) => "stop",
        Err(_) => "unknown",
    }
}

pub fn deployment_status(status: i32) -> &'static str {
    match v1::DeploymentStatus::try_from(status) {
        Ok(v1::DeploymentStatus::Running) => "running",
        Ok(v1::DeploymentStatus::Done) => "done",
        Ok(v1::DeploymentStatus::Failed) => "failed",
        Ok(v1::DeploymentStatus::Reverted) => "reverted",
        Ok(v1::DeploymentStatus::Cancelled) => "cancelled",
        Err(_) => "unknown",
    }
}

pub fn stage(stage: i32) -> &'static str {
    match v1::Stage::try_from(stage) {
        Ok(v1::Stage::Preparing) => "preparing",
        Ok(v1::Stage::Trial) => "trial",
        Ok(v1::Stage::Rollout) => "rollout",
        Err(_) => "unknown",
    }
}

pub fn node_status(status: i32) -> &'static str {
    match v1::NodeStatus::try_from(status) {
        Ok(v1::NodeStatus::Up) => "up",
        Ok(v1::NodeStatus::Down) => "down",
        Err(_) => "unknown",
    }
}

/// `shop/web.3`.
pub fn instance_target(instance: &v1::Instance) -> String {
    format!("{}/{}", app_name(instance.app.as_ref()), instance_label(instance))
}

/// `web.3`, where the app is clear.
pub fn instance_label(instance: &v1::Instance) -> String {
    format!("{}.{}", instance.process, instance.slot)
}

pub fn app_name(key: Option<&v1::AppKey>) -> &str {
    key.map_or("", |key| key.app.as_str())
}

/// An instance's state, for display.
pub fn instance_state(instance: &v1::Instance) -> (&'static str, Tone) {
    let Some(observed) = &instance.observed else { return ("pending", Tone::Warn) };
    let leaving = instance.desired == v1::Desired::Stop as i32;
    match v1::Phase::try_from(observed.phase) {
        Ok(v1::Phase::Stopped) => ("stopped", Tone::Dim),
        Ok(v1::Phase::Stopping) => ("stopping", Tone::Dim),
        _ if leaving => ("stopping", Tone::Dim),
        // A ready instance that reports a message has a problem.
        Ok(v1::Phase::Running) if observed.ready && !observed.message.is_empty() => ("degraded", Tone::Warn),
        Ok(v1::Phase::Running) if observed.ready => ("ready", Tone::Good),
        Ok(v1::Phase::Running) => ("not ready", Tone::Warn),
        _ if has_exited(observed) && observed.failures == 0 => ("completed", Tone::Good),
        _ if has_exited(observed) => ("exited", Tone::Bad),
        Ok(v1::Phase::Backoff) if observed.has_finished_run() => ("restarting", Tone::Good),
        Ok(v1::Phase::Backoff) => ("backoff", Tone::Bad),
        _ => (phase(observed.phase), Tone::Warn),
    }
}

/// Whether the instance has ended, and its restart policy leaves it so.
pub fn has_exited(observed: &v1::Observed) -> bool {
    observed.reasons().has(nodectl_model::reason::Reason::NotRestarted)
}

/// Details beyond an instance's state: its message, last exit and next retry.
pub fn instance_note(instance: &v1::Instance) -> String {
    let Some(observed) = &instance.observed else { return String::new() };
    let mut parts = Vec::new();
    if !observed.message.is_empty() {
        parts.push(observed.message.clone());
    }
    let backs_off = observed.phase == v1::Phase::Backoff as i32;

    let is_well = observed.ready && observed.phase == v1::Phase::Running as i32;
    if let Some(exit) = observed.last_exit.as_ref().and_then(|exit| exit.exit.as_ref())
        && !is_well
    {
        let text = exit_text(exit);
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
    }

    if let (true, Some(retry)) = (backs_off, observed.retry_at_ms) {
        parts.push(format!("retrying in {} s", retry.saturating_sub(units::now_ms()).div_ceil(1000)));
    }
    parts.join("; ")
}

/// Describes how a process exited.
pub fn exit_text(exit: &Exit) -> String {
    match exit {
        Exit::Code(code) => format!("exited with status {code}"),
        Exit::Signal(number) => match nix::sys::signal::Signal::try_from(*number) {
            Ok(signal) => format!("killed by {signal}"),
            Err(_) => format!("killed by signal {number}"),
        },
        Exit::OutOfMemoryLimitBytes(limit) => {
            format!("out of memory (its limit is {})", units::bytes(*limit))
        }
        Exit::StartFailed(reason) => format!("could not start: {reason}"),
        Exit::ShimLost(_) => "lost because its supervisor was killed".to_owned(),
        Exit::Unhealthy(reason) => format!("unhealthy: {reason}"),
    }
}

/// An app's verdict, for display.
pub fn app_state(status: &v1::AppStatus) -> (String, Tone) {
    let Verdict { health, label } = status.verdict();
    let tone = match health {
        Health::Critical => Tone::Bad,
        Health::Warning | Health::Changing => Tone::Warn,
        Health::Healthy => Tone::Good,
        Health::Inactive => Tone::Dim,
    };
    (label, tone)
}

/// A node's status and schedulability, for display.
pub fn node_state(node: &v1::Node) -> (String, Tone) {
    let down = node.status == v1::NodeStatus::Down as i32;
    let mut text = node_status(node.status).to_owned();
    let mut is_faulty = false;
    for (kind, fault) in
        [("node-unreachable", ", unreachable"), ("disk-full", ", disk full"), ("server-behind", ", behind")]
    {
        if !down && node.health.as_ref().is_some_and(|health| health.findings.contains_key(kind)) {
            text.push_str(fault);
            is_faulty = true;
        }
    }

    if !down && node.health.as_ref().is_some_and(|health| health.handover.is_some()) {
        text.push_str(", stopping");
    }
    if node.draining {
        text.push_str(", draining");
    } else if node.cordoned {
        text.push_str(", cordoned");
    }

    let tone = match (down || is_faulty, node.draining || node.cordoned) {
        (true, _) => Tone::Bad,
        (false, true) => Tone::Warn,
        (false, false) => Tone::Good,
    };
    (text, tone)
}

/// Labels the `origin` of a variable. The API says "config set" also for the value of a `secret set`.
pub fn origin(origin: &str) -> &str {
    if origin == "config set" { "set on the app" } else { origin }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_whose_first_release_failed_is_failed_and_not_scaled_to_0() {
        let mut status = v1::AppStatus { app: Some(v1::App::default()), ..Default::default() };
        assert_eq!(app_state(&status).0, "no release");
        let failed = v1::DeploymentStatus::Failed as i32;
        status.deployment = Some(v1::Deployment { status: failed, ..Default::default() });
        assert_eq!(app_state(&status).0, "failed");
        status.release = Some(v1::Release::default());
        assert_eq!(app_state(&status).0, "scaled to 0");
    }
}
