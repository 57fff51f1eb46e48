//! Operations in replies: their own messages, and their lines in `status`, `why` and `cluster show`.

use crate::public::workloads::status::show::tcp_names;
use crate::{Api, auth};
use nodectl_model::ClusterState;
use nodectl_model::ids::{NodeName, ReleaseNumber};
use nodectl_model::operation::project_rollout::Service;
use nodectl_model::operation::{Operation, Plan};
use nodectl_proto::v1;
use nodectl_scheduler::explain::Subject;
use std::cmp::Ordering;

pub(crate) fn sentence(operation: &Operation) -> String {
    format!("{operation}: see `nodectl operation show {}`", operation.id)
}

/// Names the active operations on the subject, and on the databases of an app.
pub(crate) fn explain(state: &ClusterState, subject: &Subject) -> Vec<String> {
    let app = match subject {
        Subject::Node(name) => return state.operation_on_node(name).iter().map(sentence).collect(),
        Subject::App(app) => app,
        Subject::Process(process) | Subject::Instance { process, .. } => &process.app,
    };
    let concerns_app = |operation: &Operation| {
        operation.apps().iter().filter(|key| key.tenant == app.tenant).any(|key| {
            key == app
                || state.database(key).is_some_and(|it| state.users_of_database(it).contains_key(&app.app))
        })
    };
    state.active_operations().filter(concerns_app).map(|operation| sentence(&operation)).collect()
}

pub(crate) fn conditions(state: &ClusterState) -> impl Iterator<Item = v1::ClusterCondition> {
    let blocked = state.active_operations().filter(|operation| operation.blocked.is_some());
    blocked.map(|operation| v1::ClusterCondition {
        kind: "operation-blocked".into(),
        severity: "critical".into(),
        message: operation.to_string(),
        fix: format!("see `nodectl operation show {}`", operation.id),
        ..Default::default()
    })
}

impl Api {
    pub(crate) fn operation_to_wire(&self, state: &ClusterState, operation: &Operation) -> v1::Operation {
        let ingress = self.ingress_report(state);
        let visible = operation.rollouts.iter().filter(|it| auth::sees_app(&operation.app_key(&it.app)));
        let rollouts = visible.map(|rollout| {
            let key = operation.app_key(&rollout.app);
            let found = state.app(&key).zip(state.release(&key, ReleaseNumber(rollout.release)));
            v1::OperationRollout {
                app: rollout.app.to_string(),
                release: rollout.release,
                deployment: rollout.deployment,
                reused: rollout.reused,
                urls: found.map(|(_, release)| ingress.urls(&key, &release.spec)).unwrap_or_default(),
                inside: found.map(|(app, release)| tcp_names(app, &release.spec)).unwrap_or_default(),
                may_retry: rollout.may_retry,
            }
        });
        v1::Operation { rollouts: rollouts.collect(), ..summary(operation) }
    }
}

/// Everything but the rollouts.
pub(super) fn summary(operation: &Operation) -> v1::Operation {
    v1::Operation {
        id: operation.id.clone(),
        tenant: operation.tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
        kind: operation.plan.kind().into(),
        subject: operation.plan.subject().into(),
        state: operation.state_name().into(),
        step: operation.step().map(|step| step.to_string()).unwrap_or_default(),
        waiting: operation.waiting.clone(),
        error: operation.error(),
        started_by: operation.author.name.clone(),
        started_at_ms: operation.started_at.unix_ms,
        finished_at_ms: operation.finished_at.map(|at| at.unix_ms),
        can_cancel: operation.can_undo(),
        notes: operation.notes.clone(),
        omitted_notes: operation.omitted_notes,
        rollouts: Vec::new(),
        warnings: Vec::new(),
        targets: targets(&operation.plan),
        destination: match &operation.plan {
            Plan::DatabaseReplacement(upgrade) => upgrade.target.to_string(),
            Plan::NodeRestart(restart) => restart.sha256.clone().unwrap_or_default(),
            Plan::VolumeMove(plan) => plan.destination_name.to_string(),
            _ => String::new(),
        },
    }
}

fn targets(plan: &Plan) -> Vec<v1::OperationTarget> {
    match plan {
        Plan::ProjectRollout(project) => {
            let target = |service: &Service| v1::OperationTarget {
                name: service.app.to_string(),
                state: service.state.name().into(),
                error: service.error.clone(),
            };
            project.services.iter().map(target).collect()
        }
        Plan::NodeRestart(restart) => {
            let target = |(index, node): (usize, &NodeName)| v1::OperationTarget {
                name: node.to_string(),
                state: match index.cmp(&restart.done) {
                    _ if restart.skipped.contains(node) => "skipped".into(),
                    Ordering::Less => "done".into(),
                    Ordering::Equal if restart.is_requested => "restarting".into(),
                    _ => "pending".into(),
                },
                error: String::new(),
            };
            restart.nodes.iter().enumerate().map(target).collect()
        }
        _ => Vec::new(),
    }
}
