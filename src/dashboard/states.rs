//! Derives a word and a tone for apps, instances and nodes from API messages.

use nodectl_model::instance::Exit;
use nodectl_model::reason::Reason;
use nodectl_proto::v1::{self, DeploymentStatus, Desired, Phase};
use nodectl_proto::verdict::{Health, Verdict};
use std::collections::BTreeSet;

/// Each has a colour and a shape. The worst sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Failed,
    Degraded,
    Changing,
    Ready,
    Stopped,
}

impl Tone {
    pub const ALL: [Tone; 5] = [Tone::Failed, Tone::Degraded, Tone::Changing, Tone::Ready, Tone::Stopped];

    pub fn name(self) -> &'static str {
        ["failed", "degraded", "changing", "ready", "stopped"][self as usize]
    }

    /// For the state words of tasks, job runs, releases, certificates and severities.
    pub fn of(word: &str) -> Tone {
        match word {
            "failed" | "failing" | "timed_out" | "lost" | "expired" | "missing" | "critical" => Tone::Failed,
            "reverted" | "expiring" | "warning" | "ci-failed" => Tone::Degraded,
            "running" | "queued" | "deploying" | "pending" | "renewing" | "waiting-for-ci" => Tone::Changing,
            "succeeded" | "deployed" | "serving" | "valid" | "passed" | "done" | "ok" => Tone::Ready,
            _ => Tone::Stopped,
        }
    }
}

pub(super) type State = (Tone, &'static str);

pub(super) fn app_name(status: &v1::AppStatus) -> &str {
    status.app.as_ref().and_then(|app| app.key.as_ref()).map_or("", |key| &key.app)
}

pub(super) fn spec(status: &v1::AppStatus) -> Option<&v1::AppSpec> {
    status.release.as_ref()?.spec.as_ref()
}

/// Empty if the app was deployed without one.
pub(super) fn environment(status: &v1::AppStatus) -> &str {
    let environment = spec(status).and_then(|spec| spec.metadata.as_ref()?.environment.as_ref());
    environment.map_or("", |it| &it.name)
}

pub(super) fn is_stopped(status: &v1::AppStatus) -> bool {
    status.app.as_ref().is_some_and(|app| app.stopped)
}

pub(super) fn has_volumes(status: &v1::AppStatus) -> bool {
    let mut mounts =
        spec(status).into_iter().flat_map(|spec| spec.processes.values()).flat_map(|it| &it.mounts);
    mounts.any(|mount| matches!(mount.source, Some(v1::mount::Source::Volume(_))))
}

pub(super) fn is_postgres(status: &v1::AppStatus) -> bool {
    status.is_database && status.processes.iter().any(|it| it.process == "postgres")
}

pub(super) fn is_private(status: &v1::AppStatus) -> bool {
    spec(status).and_then(|spec| spec.network.as_ref()).is_some_and(|network| network.is_private)
}

/// `Zone a`, but not `Zone zone-a`.
pub(super) fn zone_title(zone: &str) -> String {
    if zone.starts_with("zone") { zone.to_owned() } else { format!("Zone {zone}") }
}

/// `shop/web.1`.
pub(super) fn target(instance: &v1::Instance) -> String {
    format!("{}/{}.{}", instance.app.as_ref().map_or("", |key| &key.app), instance.process, instance.slot)
}

/// The ready and the wanted instances of all processes.
pub(super) fn counts(status: &v1::AppStatus) -> (u32, u32) {
    status.processes.iter().fold((0, 0), |(ready, wanted), it| {
        (ready + it.ready, wanted + it.wanted.saturating_sub(it.completed))
    })
}

pub(super) fn rollout(status: &v1::AppStatus) -> Option<&v1::Deployment> {
    status.deployment.as_ref().filter(|deployment| deployment.status() == DeploymentStatus::Running)
}

pub(super) fn app(status: &v1::AppStatus) -> (Tone, String) {
    let Verdict { health, label } = status.verdict();
    let tone = match health {
        Health::Critical => Tone::Failed,
        Health::Warning => Tone::Degraded,
        Health::Changing => Tone::Changing,
        Health::Healthy => Tone::Ready,
        Health::Inactive => Tone::Stopped,
    };
    (tone, label)
}

/// An instance on a node that is down keeps its last report, which must not show as ready.
pub(super) fn instance(instance: &v1::Instance, node: Option<&v1::Node>) -> State {
    let Some(observed) = &instance.observed else { return (Tone::Changing, "pending") };
    let is_node_down = node.is_some_and(|node| node.status() == v1::NodeStatus::Down);
    let has_completed =
        observed.last_exit.as_ref().is_some_and(|it| it.exit == Some(v1::exit::Exit::Code(0)));

    let is_leaving = instance.desired() == Desired::Stop;
    match observed.phase() {
        Phase::Stopped if is_leaving || has_completed => (Tone::Stopped, "stopped"),
        _ if is_leaving && is_node_down => (Tone::Stopped, "lost"),
        _ if is_leaving => (Tone::Stopped, "stopping"),
        _ if is_node_down => (Tone::Failed, "node down"),
        Phase::Stopped => (Tone::Failed, "exited"),
        Phase::Backoff if observed.reasons().has(Reason::NotRestarted) => match observed.failures {
            0 => (Tone::Stopped, "completed"),
            _ => (Tone::Failed, "exited"),
        },
        Phase::Backoff if observed.has_finished_run() => (Tone::Changing, "restarting"),
        Phase::Backoff => (Tone::Failed, "backoff"),
        Phase::Running if observed.ready && observed.message.is_empty() => (Tone::Ready, "ready"),
        Phase::Running if observed.ready => (Tone::Degraded, "degraded"),
        Phase::Running => (Tone::Degraded, "not ready"),
        Phase::Pending => (Tone::Changing, "pending"),
        Phase::Preparing => (Tone::Changing, "preparing"),
        Phase::Starting => (Tone::Changing, "starting"),
        Phase::Stopping => (Tone::Changing, "stopping"),
    }
}

/// The instance's message, or else its last exit, which stays visible after a quick restart.
pub(super) fn instance_note(observed: &v1::Observed) -> String {
    let exit = observed.last_exit.clone().and_then(|exit| Exit::try_from(exit).ok());
    match exit {
        Some(exit) if observed.message.is_empty() => format!("last run: {exit}"),
        Some(exit) if observed.phase() == Phase::Backoff => format!("{exit}; {}", observed.message),
        _ => observed.message.clone(),
    }
}

pub(super) fn node(node: &v1::Node) -> State {
    let is_unreachable = node.health.as_ref().is_some_and(|it| it.findings.contains_key("node-unreachable"));
    match node.status() {
        v1::NodeStatus::Down => (Tone::Failed, "down"),
        _ if is_unreachable => (Tone::Failed, "unreachable"),
        _ if node.draining => (Tone::Changing, "draining"),
        _ if node.cordoned => (Tone::Degraded, "no new instances"),
        v1::NodeStatus::Up => (Tone::Ready, "up"),
    }
}

/// Changes `status` as the leader would if it could record that the nodes with these ids are down.
pub(super) fn mark_down(status: &mut v1::StatusReply, ids: &BTreeSet<&str>) {
    let mut newly_down = BTreeSet::new();
    for node in &mut status.nodes {
        if node.status() == v1::NodeStatus::Up && ids.contains(node.id.as_str()) {
            node.set_status(v1::NodeStatus::Down);
            newly_down.insert(node.id.clone());
        }
    }

    for app in &mut status.apps {
        let lost = app.instances.iter().filter(|it| newly_down.contains(&it.node_id));
        for lost in
            lost.filter(|it| it.desired() == Desired::Run && it.observed.as_ref().is_some_and(|it| it.ready))
        {
            if let Some(process) = app.processes.iter_mut().find(|it| it.process == lost.process) {
                process.ready = process.ready.saturating_sub(1);
            }
        }
        if matches!(app.state_word(), "running" | "degraded") {
            app.update_state();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ready_instance_on_a_dead_node_is_not_shown_as_ready() {
        let observed = v1::Observed { phase: Phase::Running.into(), ready: true, ..Default::default() };
        let running = v1::Instance { observed: Some(observed), ..Default::default() };
        let down = v1::Node { status: v1::NodeStatus::Down.into(), ..Default::default() };
        assert_eq!(instance(&running, Some(&v1::Node::default())), (Tone::Ready, "ready"));
        assert_eq!(instance(&running, Some(&down)), (Tone::Failed, "node down"));

        let processes = vec![v1::ProcessStatus { wanted: 2, ready: 2, ..Default::default() }];
        let apps = vec![v1::AppStatus { instances: vec![running], processes, ..Default::default() }];
        let mut status = v1::StatusReply { apps, nodes: vec![v1::Node::default()], ..Default::default() };
        for _ in 0..2 {
            mark_down(&mut status, &[""].into());
            assert_eq!((counts(&status.apps[0]), node(&status.nodes[0]).1), ((1, 2), "down"));
        }
    }
}
