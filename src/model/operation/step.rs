//! The steps of all kinds of operation, each with its undo. A new leader repeats the current step, so each must be
//! safe to repeat.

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
    /// The steps that undo it. `None` if the operation can only go forward once this step has begun.
    pub fn undo(self) -> Option<&'static [Step]> {
        match self {
            Step::MoveAttachments | Step::ChangePassword | Step::RemoveNode => None,
            Step::SwapData | Step::RestoreVolumes => None,
            Step::StopServices => Some(&[Step::StartServices]),
            Step::CreateServices => Some(&[Step::RemoveServices]),
            Step::StopDatabases => Some(&[Step::RestartDatabase]),
            Step::CreateDatabase | Step::RestoreData => Some(&[Step::RemoveCopy]),
            Step::CloseDatabase => Some(&[Step::ReopenDatabase]),
            Step::AddTemporaryLogin => {
                Some(&[Step::RestoreLogin, Step::RollOutApps, Step::DropTemporaryLogin])
            }
            Step::AwaitJobs => Some(&[Step::Uncordon]),
            Step::Drain => Some(&[Step::EndDrain]),
            Step::CopyVolumes | Step::SwapVolumes => Some(&[Step::DiscardCopies]),
            Step::StopInstances => Some(&[Step::ReleaseVolumes]),
            _ => Some(&[]),
        }
    }
}

/// The stored name, such as `copy-data`.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
