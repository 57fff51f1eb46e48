//! Deletes the files that nodes keep for former holders of the built-in store, once their backups have expired.

use super::{AUTHOR, Archiver};
use crate::backups::Access;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::operation::Plan;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure};

impl Archiver {
    /// Also deletes the copy that a cancelled leave has left behind.
    pub(super) async fn sweep_keepers(&self) -> Result<(), BackupJobFailure> {
        let spent = self.store.view().state.spent_former_holders(self.store.now());
        if !spent.is_empty() {
            let recorded = self.store.propose(AUTHOR, Action::ChangeSettings(spent)).await;
            recorded.map_err(|error| BackupJobFailure::new(Kind::Other, error.to_string()))?;
        }

        let keepers: Vec<_> = self.store.view().state.backup_holders().map(|node| node.id).collect();
        for keeper in keepers {
            // A leave copies files before they have a record.
            let state = self.store.view().state;
            let is_node_leaving = state.active_operations().any(|it| matches!(it.plan, Plan::NodeLeave(_)));
            let is_up = state.nodes.get(&keeper).is_some_and(|node| node.status == NodeStatus::Up);
            if state.feature_level < LEVEL_9 || is_node_leaving || !is_up {
                continue;
            }

            let kept = state.holders_kept_by(keeper).map(|holder| holder.to_string()).collect();
            let access = Access::open(&state, &self.vault)?.on_holder(keeper);
            self.runner
                .run_job(None, access.job(Operation::SweepKeeper(v1::SweepKeeperJob { kept })))
                .await?;
        }
        Ok(())
    }
}
