//! The parts of `why` that come from recorded failures: avoided and absent nodes, and failed uptests.

use super::display::Span;
use super::{Finding, Subject};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::absence::Absence;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{AppKey, NodeId, ProcessKey};
use nodectl_model::time::Timestamp;

pub(super) fn findings(state: &ClusterState, subject: &Subject, now: Timestamp) -> Vec<Finding> {
    let mut lines = avoided_nodes(state, subject, now);
    lines.extend(absent_nodes(state, subject));
    if let Some(app) = app_of(subject) {
        lines.extend(failed_uptests(state, app, subject, now));
    }
    lines.into_iter().map(Finding::History).collect()
}

fn avoided_nodes(state: &ClusterState, subject: &Subject, now: Timestamp) -> Vec<String> {
    let suspects = state.suspects(now);
    let name_of = |id: &NodeId| state.nodes.get(id).map(|node| &node.name);
    let is_asked = |id: &NodeId| matches!(subject, Subject::Node(name) if name_of(id) == Some(name));
    let is_app = app_of(subject).is_some_and(|app| state.app(app).is_some());

    let mut lines = Vec::new();
    for (id, until) in suspects.quarantined().iter().filter(|(id, _)| is_app || is_asked(id)) {
        lines.extend(name_of(id).map(|node| {
            format!(
                "{node} is quarantined for another {} because several apps failed on it: it gets only \
                 instances that fit nowhere else; `nodectl node uncordon {node}` ends that",
                Span(until.since(now))
            )
        }));
    }

    for (id, kind) in suspects.under_pressure().iter().filter(|(id, _)| is_app || is_asked(id)) {
        let reason = |node| format!("{node} has {}: it gets only work that fits nowhere else", kind.as_str());
        lines.extend(name_of(id).map(reason));
    }

    for ((process, id), until) in suspects.avoidances() {
        if let Some(node) = name_of(&id).filter(|_| is_asked(&id) || covers(subject, process)) {
            lines.push(format!(
                "{process} avoids {node} for another {}: it failed there while it was healthy on another node",
                Span(until.since(now))
            ));
        }
    }

    lines
}

/// Gives the known reasons for the silence of the subject's down nodes.
fn absent_nodes(state: &ClusterState, subject: &Subject) -> Vec<String> {
    let is_concerned = |node: &Node| match subject {
        Subject::Node(name) => node.name == *name,
        _ => state.instances_on(node.id).any(|instance| covers(subject, &instance.process_key())),
    };
    let down = state.nodes.values().filter(|node| node.status == NodeStatus::Down && is_concerned(node));

    down.filter_map(|node| {
        let reason = match node.health.absence? {
            Absence::Planned => "announced its stop, so its instances are replaced only after `reschedule`",
            Absence::Gone => {
                "is gone: a majority of the servers cannot connect to it or its proxy, so stateless \
                 instances without `reschedule` are replaced at once, unless many nodes failed together"
            }
        };
        Some(format!("{} {reason}", node.name))
    })
    .collect()
}

fn failed_uptests(state: &ClusterState, app: &AppKey, subject: &Subject, now: Timestamp) -> Vec<String> {
    let mut lines = Vec::new();
    for instance in state.instances_of(app).filter(|i| covers(subject, &i.process_key())) {
        let is_asked = !matches!(subject, Subject::Instance { slot, .. } if *slot != instance.slot);
        let Some(run) = state.latest_uptest_run(instance.id).filter(|_| is_asked) else { continue };
        let age = Span(now.since(Timestamp::from_unix_ms(run.finished_at_ms)));
        lines.extend(run.failures().filter_map(|result| result.summary()).map(|summary| {
            format!("{}: {summary} ({age} ago); see `nodectl app uptest {app} --last`", instance.name())
        }));
    }

    lines
}

fn app_of(subject: &Subject) -> Option<&AppKey> {
    match subject {
        Subject::App(app) => Some(app),
        Subject::Process(process) | Subject::Instance { process, .. } => Some(&process.app),
        Subject::Node(_) => None,
    }
}

fn covers(subject: &Subject, key: &ProcessKey) -> bool {
    match subject {
        Subject::App(app) => key.app == *app,
        Subject::Process(process) | Subject::Instance { process, .. } => process == key,
        Subject::Node(_) => false,
    }
}
