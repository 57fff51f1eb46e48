//! Describes what the loss of nodes would do to the databases that have members there.

use nodectl_model::ClusterState;
use nodectl_model::cluster::node::Node;
use nodectl_model::database::members::Outlook;
use nodectl_proto::v1;

pub(super) fn describe(
    state: &ClusterState,
    is_lost: impl Fn(&Node) -> bool,
    without_quorum: bool,
) -> Vec<v1::SimulatedDatabaseLoss> {
    let losses = state.databases.keys().filter_map(|key| {
        let database = state.postgres(key)?;
        let (outcome, effect) = match state.database_outlook(database, &is_lost)? {
            Outlook::LosesStandby => ("loses-standby", "would lose a standby and keep serving"),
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
