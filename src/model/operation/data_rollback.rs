//! The plan of `rollback --with-data`, and the subjects that it holds.

use super::{Aspect, DatabaseReplacement, Plan, Status, Step, VolumeSwap};
use crate::ClusterState;
use crate::backup::project::ProjectBackup;
use crate::backup::restore_point::{Content, Missing};
use crate::ids::{AppKey, AppName};
use serde::{Deserialize, Serialize};

/// Returns an app to a release, and its data to a restore point. The options of the rollback are in the input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRollback {
    pub app: AppName,
    pub release: u64,
    /// The id of the restore point.
    pub point: String,
    pub databases: Vec<DatabaseReplacement>,
    /// The point's volumes.
    pub backup: ProjectBackup,
    pub swap: VolumeSwap,
    /// The other apps that own or mount those volumes.
    pub sharers: Vec<AppName>,
    /// Those of the app and the sharers that were running.
    pub running: Vec<AppName>,
    /// The content of the point that undoes it, once the apps have stopped.
    pub replaced: Option<Result<Content, Missing>>,
}

impl DataRollback {
    /// The apps that are stopped during the swap.
    pub fn writers(&self) -> impl Iterator<Item = &AppName> {
        std::iter::once(&self.app).chain(&self.sharers)
    }

    pub(super) fn apps(&self) -> Vec<&AppName> {
        self.writers().chain(self.databases.iter().flat_map(|it| [&it.source, &it.target])).collect()
    }

    pub(super) fn holds(&self, status: Status, step: Step, app: &AppName, aspect: Aspect) -> bool {
        let Some(database) = self.databases.iter().find(|it| it.source == *app || it.target == *app) else {
            let has_swapped = matches!(step, Step::StartServices | Step::StartPrevious);
            return status == Status::Running && aspect != Aspect::Stop && !has_swapped;
        };

        let step_of_database = match step {
            Step::SwapVolumes | Step::RestoreReleases => Step::SwapData,
            Step::StartServices => Step::StartDatabase,
            other => other,
        };
        database.holds(status, step_of_database, app, aspect)
    }
}

impl Plan {
    /// The databases whose data it replaces.
    pub fn database_replacements(&self) -> &[DatabaseReplacement] {
        match self {
            Plan::DatabaseReplacement(replacement) => std::slice::from_ref(replacement),
            Plan::DataRollback(plan) => &plan.databases,
            _ => &[],
        }
    }

    /// The plan with the progress of one of its [`Self::database_replacements`].
    pub fn with_replacement(&self, changed: DatabaseReplacement) -> Plan {
        let Plan::DataRollback(mut plan) = self.clone() else { return Plan::DatabaseReplacement(changed) };
        if let Some(database) = plan.databases.iter_mut().find(|it| it.target_id == changed.target_id) {
            *database = changed;
        }
        Plan::DataRollback(plan)
    }

    /// The backup whose volumes it restores.
    pub fn restored_backup(&self) -> Option<&ProjectBackup> {
        match self {
            Plan::ProjectData(plan) if plan.is_restore => Some(&plan.backup),
            Plan::DataRollback(plan) => Some(&plan.backup),
            _ => None,
        }
    }
}

impl ClusterState {
    /// Whether a rollback of the app is the step of an operation, which starts the app once its databases are ready.
    /// Such an operation exists only from level 8, and holds the app against other rollbacks.
    pub(crate) fn is_restoring_release(&self, app: &AppKey) -> bool {
        self.operation_on_app(app).is_some_and(|operation| {
            matches!(operation.plan, Plan::DataRollback(_))
                && operation.is_advancing()
                && operation.step() == Some(Step::RestoreReleases)
        })
    }
}
