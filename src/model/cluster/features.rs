//! Feature levels, which let nodes of different versions share one log.
//!
//! An older server halts on an unknown command and drops unknown fields. The cluster therefore has a
//! level that every node supports, and commands that need a higher one are refused before they reach
//! the log (`proto::levels`). A node's level follows from the version that it reports: a separate
//! field would itself be dropped by older servers.
//!
//! A cluster works only at [`FLOOR`] or above. Below it, servers accept only what leads to a higher level. Every log
//! begins at level 1, so `apply` must still behave as each release did: the constants `LEVEL_n` are for that replay.

use super::Maintenance;
use super::node::{Node, NodeStatus};
use crate::apply::Effects;
use crate::command::{Action, NodeFacts, Rejection, Reply};
use crate::event::EventKind;
use crate::state::ClusterState;

/// The commands and fields added in version 0.2.
pub const LEVEL_2: u32 = 2;

/// The commands and fields added in version 0.3.
pub const LEVEL_3: u32 = 3;

/// The commands and fields added in version 0.4.
pub const LEVEL_4: u32 = 4;

/// The commands and fields added in version 0.5.
pub const LEVEL_5: u32 = 5;

/// The commands and fields added in version 0.6.
pub const LEVEL_6: u32 = 6;

/// The commands and fields added in version 0.7.
pub const LEVEL_7: u32 = 7;

/// The commands and fields added in version 0.8.
pub const LEVEL_8: u32 = 8;

/// The commands and fields added in version 0.9.
pub const LEVEL_9: u32 = 9;

/// The level of the previous release, the only one from which a running cluster upgrades.
pub const FLOOR: u32 = NEWEST - 1;

/// The ways to upgrade a cluster that is below [`FLOOR`].
pub const FLOOR_ADVICE: &str = "a running cluster upgrades only from nodectl 0.8: upgrade to 0.8 first, \
    or install this version everywhere and restart all nodes together";

/// The highest level that this binary supports.
pub const NEWEST: u32 = FIRST_VERSIONS.len() as u32;

/// The first (major, minor) version of each level, starting with level 1.
const FIRST_VERSIONS: [(u32, u32); 9] =
    [(0, 1), (0, 2), (0, 3), (0, 4), (0, 5), (0, 6), (0, 7), (0, 8), (0, 9)];

/// The highest known level that `version` supports. An unreadable version supports level 1.
pub fn supported_by(version: &str) -> u32 {
    let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    let version = numbers.next().zip(numbers.next()).unwrap_or_default();
    FIRST_VERSIONS.iter().filter(|first| **first <= version).count().max(1) as u32
}

fn required_version(level: u32) -> String {
    match FIRST_VERSIONS.get(level.saturating_sub(1) as usize) {
        Some((major, minor)) => format!("nodectl {major}.{minor} or later"),
        None => "a newer nodectl".to_owned(),
    }
}

impl ClusterState {
    /// Whether the cluster's level is too old for this version. A state without a cluster has no level.
    pub fn is_below_floor(&self) -> bool {
        (1..FLOOR).contains(&self.feature_level)
    }

    /// Refuses an action that a cluster below the floor does not need.
    ///
    /// # Errors
    /// Names the outdated nodes and the ways to upgrade.
    pub fn check_floor(&self, action: &Action) -> Result<(), Rejection> {
        if !self.is_below_floor() || is_needed_below_floor(action) {
            return Ok(());
        }

        let level = self.feature_level;
        let outdated = self.outdated_nodes(FLOOR).join(", ");
        Err(Rejection::Conflict(if outdated.is_empty() {
            format!("the cluster is about to leave feature level {level}: try again in a moment")
        } else {
            format!(
                "the cluster accepts no changes, because old versions on {outdated} keep it at feature level \
                 {level}; {FLOOR_ADVICE}; remove a lost node with `nodectl node rm`"
            )
        }))
    }

    /// The level to raise the cluster to, if every node supports a higher one. Nodes that are down
    /// count too, because they replay the log when they return.
    pub fn next_feature_level(&self) -> Option<u32> {
        if self.feature_level >= NEWEST {
            return None;
        }
        let common = self.level_holders().map(|node| supported_by(&node.version)).min();
        common.filter(|level| *level > self.feature_level)
    }

    /// Checks that the cluster may use `feature`, which was added at `level`.
    ///
    /// # Errors
    /// Names the nodes to upgrade.
    pub fn require_level(&self, level: u32, feature: &str) -> Result<(), Rejection> {
        if self.feature_level >= level {
            return Ok(());
        }
        let advice = self.upgrade_advice(level).unwrap_or_else(|| "try again in a moment".to_owned());
        Err(Rejection::Conflict(format!(
            "{feature} needs feature level {level}, but the cluster is at level {}: {advice}",
            self.feature_level
        )))
    }

    /// The nodes whose versions limit the level. A disposable worker that is down does not, and is refused if it
    /// returns outdated.
    pub(super) fn level_holders(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.nodes.values().map(|node| &**node);
        nodes.filter(|node| node.status == NodeStatus::Up || !self.may_dispose_of(node))
    }

    fn outdated_nodes(&self, level: u32) -> Vec<&str> {
        let outdated = self.level_holders().filter(|node| supported_by(&node.version) < level);
        let mut names: Vec<&str> = outdated.map(|node| node.name.as_str()).collect();
        names.sort_unstable();
        names
    }

    fn upgrade_advice(&self, level: u32) -> Option<String> {
        let names = self.outdated_nodes(level);
        (!names.is_empty()).then(|| format!("upgrade {} to {}", names.join(", "), required_version(level)))
    }

    pub(crate) fn raise_feature_level(
        &mut self,
        fx: &mut Effects<'_>,
        level: u32,
    ) -> Result<Reply, Rejection> {
        if level <= self.feature_level {
            return Ok(Reply::Unchanged);
        }
        if let Some(advice) = self.upgrade_advice(level) {
            return Err(Rejection::Conflict(format!("cannot raise the feature level to {level}: {advice}")));
        }

        self.feature_level = level;
        self.start_audit_chains();
        self.assign_subnets(fx);
        if !self.nodes.is_empty() {
            fx.event(
                EventKind::NodeChanged,
                None,
                "cluster".into(),
                format!("feature level raised to {level}"),
            );
        }

        Ok(Reply::Done)
    }

    /// Refuses a node whose version cannot read this cluster's state.
    pub(crate) fn check_node_version(&self, facts: &NodeFacts) -> Result<(), Rejection> {
        // Hypothetical nodes, as `simulate` adds them, have no version.
        if facts.version.is_empty() || supported_by(&facts.version) >= self.feature_level {
            return Ok(());
        }

        Err(Rejection::Invalid(format!(
            "node {} runs nodectl {}, but the cluster is at feature level {}: install {} on it",
            facts.name,
            facts.version,
            self.feature_level,
            required_version(self.feature_level)
        )))
    }
}

/// Whether the action belongs to membership, to the nodes' own reports, or to an operator's access.
fn is_needed_below_floor(action: &Action) -> bool {
    match action {
        Action::Transaction { steps, .. } => steps.iter().all(is_needed_below_floor),
        Action::Maintain(change) => matches!(
            change,
            Maintenance::ClaimIdentity { .. }
                | Maintenance::RefuseDuplicate { .. }
                | Maintenance::RecordStop { .. }
                | Maintenance::SetFindings { .. }
        ),
        Action::RaiseFeatureLevel { .. }
        | Action::RegisterNode(_)
        | Action::NewIncarnation { .. }
        | Action::Reincarnate { .. }
        | Action::SetNodeStatus { .. }
        | Action::RemoveNode { .. }
        | Action::Join { .. }
        | Action::SetRecoveryKey { .. }
        | Action::Observe { .. }
        | Action::CreateToken(_)
        | Action::RevokeToken { .. }
        | Action::Login { .. }
        | Action::Audit(_) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::ids::NodeId;

    fn apply(state: &mut ClusterState, action: Action) -> Result<Reply, String> {
        let (outcome, _) = state.apply(state.index + 1, &Command::new(state.now, "test", action));
        outcome.into_result().map_err(|rejection| rejection.to_string())
    }

    fn register(id: u128, version: &str) -> Action {
        let facts = NodeFacts::plain(NodeId(id), &format!("node-{id}"));
        Action::RegisterNode(NodeFacts { version: version.into(), ..facts })
    }

    #[test]
    fn a_version_determines_its_level() {
        for (version, level) in [("0.1.9", 1), ("0.2.0", 2), ("0.2.1-rc.1", 2), ("10.0.0", NEWEST), ("x", 1)]
        {
            assert_eq!(supported_by(version), level, "{version}");
        }
        assert_eq!(supported_by(env!("CARGO_PKG_VERSION")), NEWEST);
    }

    #[test]
    fn below_the_floor_only_membership_may_change() {
        let mut state = ClusterState::default();
        apply(&mut state, Action::InitCluster { cluster_id: 1, timing: Default::default() }).unwrap();
        apply(&mut state, Action::RaiseFeatureLevel { level: 7 }).unwrap();
        apply(&mut state, register(1, "0.9.0")).unwrap();
        apply(&mut state, register(2, "0.7.0")).unwrap();
        let change = Action::ChangeSettings(Vec::new());

        assert_eq!(
            state.check_floor(&change).unwrap_err().to_string(),
            "the cluster accepts no changes, because old versions on node-2 keep it at feature level 7; \
             a running cluster upgrades only from nodectl 0.8: upgrade to 0.8 first, or install this version \
             everywhere and restart all nodes together; remove a lost node with `nodectl node rm`"
        );
        assert!(state.check_floor(&register(2, "0.8.0").followed_by(Some(change.clone()))).is_err());
        assert_eq!(state.check_floor(&register(2, "0.8.0")), Ok(()));

        apply(&mut state, register(2, "0.8.0")).unwrap();
        apply(&mut state, Action::RaiseFeatureLevel { level: 8 }).unwrap();
        assert_eq!(state.check_floor(&change), Ok(()));
    }

    #[test]
    fn feature_level_rises_after_the_last_upgrade_and_rejects_old_nodes() {
        let mut state = ClusterState::default();
        apply(&mut state, Action::InitCluster { cluster_id: 1, timing: Default::default() }).unwrap();
        for (id, version) in [(1, "0.1.0"), (2, "0.2.0"), (3, "0.1.0")] {
            apply(&mut state, register(id, version)).unwrap();
        }
        assert_eq!(state.next_feature_level(), None);
        assert_eq!(
            state.require_level(LEVEL_2, "tls").unwrap_err().to_string(),
            "tls needs feature level 2, but the cluster is at level 1: \
             upgrade node-1, node-3 to nodectl 0.2 or later"
        );
        apply(&mut state, register(1, "0.2.0")).unwrap();
        let raise = Action::RaiseFeatureLevel { level: LEVEL_2 };
        assert!(apply(&mut state, raise.clone()).unwrap_err().contains("upgrade node-3 to"));

        apply(&mut state, register(3, "0.2.0")).unwrap();
        assert_eq!(state.next_feature_level(), Some(LEVEL_2));
        apply(&mut state, raise).unwrap();
        assert_eq!(state.require_level(LEVEL_2, "tls"), Ok(()));
        assert_eq!(apply(&mut state, Action::RaiseFeatureLevel { level: 1 }), Ok(Reply::Unchanged));
        assert!(apply(&mut state, register(4, "0.1.0")).unwrap_err().contains("install nodectl 0.2"));
    }
}
