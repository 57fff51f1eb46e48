//! The steps of all kinds of operation, by their stored names. The crate `operations` declares their undo.

use serde::{Deserialize, Serialize};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    CreateDatabase,
    CopySettings,
    CloseDatabase,
    CopyData,
    MoveAttachments,
    ReopenDatabase,
    RemoveCopy,
    RestoreData,
    StopDatabases,
    SwapData,
    StartDatabase,
    StartPrevious,
    RestartDatabase,

    AddTemporaryLogin,
    ChangePassword,
    DropTemporaryLogin,
    RestoreLogin,
    /// Gives a database's apps its present URL.
    RollOutApps,

    BackUpProject,
    StageSecrets,
    RestoreSecrets,
    CommitRecord,
    Prune,

    DeployServices,
    StopServices,
    BackUpVolumes,
    CreateServices,
    /// One volume at a time, below level 6.
    RestoreVolumes,
    DeleteVolumes,
    SwapVolumes,
    RestoreReleases,
    StartServices,
    RemoveServices,

    AwaitJobs,
    SwitchOver,
    Restart,
    Uncordon,
    AwaitRecovery,

    Drain,
    MoveImages,
    AwaitClients,
    MoveVote,
    RemoveNode,
    EndDrain,

    CopyVolumes,
    StopInstances,
    SwitchVolumes,
    StartInstances,
    ReleaseVolumes,
    DiscardCopies,
}

impl Step {
    /// Whether the operation can only go forward once this step has begun. A refusal in `apply` advises a
    /// cancellation only before that point.
    pub fn is_point_of_no_return(self) -> bool {
        matches!(
            self,
            Step::MoveAttachments
                | Step::ChangePassword
                | Step::RemoveNode
                | Step::SwapData
                | Step::RestoreVolumes
                | Step::CommitRecord
                | Step::Prune
        )
    }
}

/// The stored name, such as `copy-data`.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
