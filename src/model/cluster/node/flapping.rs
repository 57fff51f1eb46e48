//! Detects a node that keeps losing contact. Each outage may be too short to raise an alert of its own.

use super::absence::Absence;
use super::{Node, NodeStatus};
use crate::cluster::condition::{Condition, Kind};
use crate::cluster::features::LEVEL_4;
use crate::time::Timestamp;
use std::time::Duration;

/// A node is flapping while this many outages began within [`WINDOW`].
const OUTAGES: usize = 3;
const WINDOW: Duration = Duration::from_secs(10 * 60);

impl Node {
    pub fn is_flapping(&self, now: Timestamp) -> bool {
        self.health.outages.iter().filter(|began| now.since(**began) < WINDOW).count() >= OUTAGES
    }

    /// Whether it is down, or one of its ports cannot be reached.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.status == NodeStatus::Down
            || self.has_finding(Kind::NodeUnreachable)
            || self.has_finding(Kind::LinkBlocked)
    }

    /// Records an outage if the change that was just made began one.
    pub(crate) fn count_outage(&mut self, was_cut_off: bool, feature_level: u32, now: Timestamp) {
        let is_planned = self.health.absence == Some(Absence::Planned);
        if feature_level < LEVEL_4 || was_cut_off || is_planned || !self.is_cut_off() {
            return;
        }

        let outages = &mut self.health.outages;
        outages.push(now);
        outages.drain(..outages.len().saturating_sub(OUTAGES));
    }
}

impl Condition {
    pub(crate) fn flapping(node: &Node) -> Self {
        let minutes = WINDOW.as_secs() / 60;
        let finding = format!("is flapping: it lost contact at least {OUTAGES} times in {minutes} minutes");
        Self::of_node(Kind::NodeFlapping, node, &finding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterState;
    use crate::cluster::Maintenance;
    use crate::cluster::condition::{Findings, Observer};
    use crate::command::{Action, Command, NodeFacts};
    use crate::ids::NodeId;

    const NODE: NodeId = NodeId(1);

    fn at(minute: u64) -> Timestamp {
        Timestamp::from_unix_ms(minute * 60_000)
    }

    /// The state after the actions, each at its minute.
    fn after(feature_level: u32, actions: impl IntoIterator<Item = (u64, Action)>) -> ClusterState {
        let mut state = ClusterState::default();
        state.feature_level = feature_level;
        let facts = NodeFacts { version: String::new(), ..NodeFacts::plain(NODE, "node-1") };
        for (minute, action) in [(0, Action::RegisterNode(facts))].into_iter().chain(actions) {
            let (outcome, _) = state.apply(state.index + 1, &Command::new(at(minute), "test", action));
            assert_eq!(outcome.result, None);
        }
        state
    }

    fn outage(minute: u64) -> [(u64, Action); 2] {
        [NodeStatus::Down, NodeStatus::Up]
            .map(|status| (minute, Action::SetNodeStatus { node: NODE, status }))
    }

    fn blocked_link(minute: u64) -> [(u64, Action); 2] {
        [Findings::from([(Kind::LinkBlocked, "is blocked".into())]), Findings::new()].map(|findings| {
            let action = Maintenance::SetFindings { node: NODE, observer: Observer::Leader, findings };
            (minute, Action::Maintain(action))
        })
    }

    fn conditions(state: &ClusterState, minute: u64) -> Vec<&'static str> {
        state.conditions(at(minute)).iter().map(|condition| condition.kind.as_str()).collect()
    }

    #[test]
    fn three_outages_in_ten_minutes_are_a_condition_until_they_age() {
        let state = after(4, [outage(1), blocked_link(2), outage(9)].concat());
        assert_eq!(conditions(&state, 10), ["node-flapping"]);
        assert!(conditions(&state, 11).is_empty());
    }

    #[test]
    fn condition_lasts_while_the_node_is_down() {
        let state = after(4, [outage(1), outage(2), outage(3)].concat().into_iter().take(5));
        assert_eq!(conditions(&state, 3), ["node-down", "node-flapping"]);
    }

    #[test]
    fn planned_stops_and_older_clusters_record_no_outage() {
        let stop = (1, Action::Maintain(Maintenance::RecordStop { node: NODE }));
        for state in [after(4, [stop].into_iter().chain(outage(1))), after(3, outage(1))] {
            assert!(state.nodes[&NODE].health.outages.is_empty());
        }
    }
}
