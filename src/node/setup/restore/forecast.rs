//! Finds the instances that the restored cluster's only node cannot run.

use crate::setup::enrol::Choice;
use crate::setup::machine;
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Command, NodeFacts};
use nodectl_model::ids::{NodeId, Zone};
use nodectl_scheduler::simulate::simulate;

/// Returns a warning for each process with instances that would have no place. `name` must be valid.
pub(super) fn unplaced(state: &ClusterState, choice: &Choice, name: &str, node: NodeId) -> Vec<String> {
    let Ok(zone) = Zone::new(&choice.zone) else { return Vec::new() };
    let facts = NodeFacts {
        zone,
        pool: choice.pool.clone(),
        labels: choice.labels.clone(),
        capacity: machine::capacity(&choice.data_dir),
        platform: machine::platform(),
        ..NodeFacts::plain(node, name)
    };

    let mut state = state.clone();
    for action in [Action::Reincarnate { survivor: None }, Action::RegisterNode(facts)] {
        let (index, command) = (state.index + 1, Command::new(state.now, "forecast", action));
        let _ = state.apply(index, &command);
    }

    let unplaced = simulate(&state, &[]).unplaced_before;
    unplaced.iter().map(|it| format!("{it}; join more nodes, or see `nodectl why {}`", it.app)).collect()
}
