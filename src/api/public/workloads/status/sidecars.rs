//! The check of an app's sidecars. One that fails leaves its instance ready, so no other check shows it.

use super::checks::Case;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::finding::Finding;
use nodectl_model::instance::{Desired, Phase};

pub(super) fn check(case: &Case<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for instance in &case.instances {
        let is_node_up =
            case.state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up);
        // Between two attempts, the instance's own failure names the sidecar.
        let is_active =
            matches!(instance.observed.phase, Phase::Preparing | Phase::Starting | Phase::Running);
        if !is_node_up || !is_active || instance.desired == Desired::Stop {
            continue;
        }

        let name = instance.name();
        for sidecar in &instance.observed.sidecars {
            let Some(problem) = sidecar.problem() else { continue };
            let text = format!(
                "the sidecar {0} of {name} is not ready: {problem}: see `nodectl logs {name} --sidecar {0}`",
                sidecar.name
            );
            findings.push(Finding::problem(&name, text));
        }
    }
    findings
}
