//! Decides about a watched release whose requests fail: a revert, or only a warning. Pure.

use super::failed_dependency;
use crate::usage::RequestTotals;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{PageReply, advice};
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::ProcessName;
use nodectl_model::reason::Reason;
use nodectl_scheduler::quote_log;

/// `failure` is a process that no longer serves the page of its baseline. Without one, the errors may all come from
/// a visitor who repeats one failing URL.
pub(super) fn decide(
    state: &ClusterState,
    deployment: &Deployment,
    totals: RequestTotals,
    failure: Option<(&ProcessName, PageReply)>,
) -> Option<ChangeKind> {
    let app = deployment.app.clone();
    let counts = format!("{} of {} requests failed", totals.errors, totals.requests);

    let obstacle = match (obstacle(state, deployment), failure) {
        (None, Some((process, PageReply { outcome, log_tail }))) => {
            let message = format!(
                "{}: {counts}, and {outcome}; {}{}",
                Reason::RequestsFail,
                advice(process),
                quote_log(&log_tail)
            );
            let status = DeploymentStatus::Reverted;
            return Some(ChangeKind::EndDeployment { app, deployment: deployment.id, status, message });
        }
        (Some(obstacle), _) => obstacle,
        (None, None) => "no check confirms the fault".to_owned(),
    };

    let warning = format!("{counts}, but it is not reverted because {obstacle}; see `nodectl why {app}`");
    deployment.warning.is_empty().then_some(ChangeKind::Warn {
        app,
        deployment: deployment.id,
        warning,
        waived: None,
    })
}

/// The reason that a revert may do harm, or cannot help.
fn obstacle(state: &ClusterState, deployment: &Deployment) -> Option<String> {
    let spec = &state.release(&deployment.app, deployment.release)?.spec;
    if spec.release_command().is_some() || spec.processes.values().any(|process| process.has_volumes()) {
        return Some("it may have migrated data".to_owned());
    }
    if state.reverted_app(deployment).is_none() {
        return Some("the previous release can no longer run".to_owned());
    }
    failed_dependency(state, deployment).map(|key| format!("{key} is down"))
}
