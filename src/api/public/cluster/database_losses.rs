//! Describes what the loss of nodes would do to the databases that have members there.

use nodectl_controller::databases::relocation;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::database::Database;
use nodectl_model::database::members::Outlook;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1;

/// The databases that have a member on the node.
pub(crate) fn on_node(state: &ClusterState, node: NodeId) -> Vec<v1::NodeDatabase> {
    let to_wire = |database: &Database| {
        let obstacle = relocation::obstacle(state, database, node).map(|obstacle| obstacle.to_string());
        v1::NodeDatabase {
            tenant: database.key.tenant.to_string(),
            name: database.key.app.to_string(),
            obstacle: obstacle.unwrap_or_default(),
            survives_loss: state
                .survives_loss(&database.key, |it| it.id == node || it.status != NodeStatus::Up),
        }
    };
    relocation::databases_on(state, node).into_iter().map(to_wire).collect()
}

pub(super) fn describe(
    state: &ClusterState,
    is_lost: impl Fn(&Node) -> bool,
    without_quorum: bool,
) -> Vec<v1::SimulatedDatabaseLoss> {
    let losses = state.databases.keys().filter_map(|key| {
        let database = state.database_with_roles(key)?;
        let (outcome, effect) = match state.database_outlook(database, &is_lost)? {
            Outlook::LosesStandby => ("loses-standby", "would lose a standby and keep serving"),
            Outlook::FailsOver if without_quorum && database.is_asynchronous() => {
                ("stays-down", "would be down until the cluster has a quorum, and may lose its last writes")
            }
            Outlook::FailsOver if database.is_asynchronous() => {
                ("fails-over", "would fail over within seconds, and may lose its last writes")
            }
            Outlook::FailsOver if without_quorum => {
                ("stays-down", "would be down until the cluster has a quorum, and then lose no commit")
            }
            Outlook::FailsOver => ("fails-over", "would fail over within seconds and lose no commit"),
            Outlook::Pauses => ("pauses", "would accept no connections until it has a standby again"),
            Outlook::StaysDown if database.roles.is_replicated => {
                ("stays-down", "would stay down, because the remaining members may lack commits")
            }
            Outlook::StaysDown => {
                ("stays-down", "has no standby, and would have to be restored from its backups")
            }
        };

        let database = key.qualified();
        let message = format!("database {database} {effect}");
        Some(v1::SimulatedDatabaseLoss { database, outcome: outcome.into(), message })
    });
    losses.collect()
}
