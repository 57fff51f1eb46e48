//! Databases that begin as a copy: a fork of a running one, or a restore from an archive.
//!
//! A copy's app has no instances at first. The leader stages the first member's volume on a node, and one
//! command then records that volume and scales the app up.

use super::mask::{Mask, MaskUse};
use super::{Database, Origin, VOLUME};
use crate::app::volume::trash::VolumeChange;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::apply::Effects;
use crate::cluster::Maintenance;
use crate::command::{Action, Rejection, Reply};
use crate::ids::{AppKey, AppName, NodeId};
use crate::state::ClusterState;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// The file in a staged volume that holds its [`Recovery`]. The member deletes it after the recovery.
pub const RECOVERY_FILE: &str = "recovery.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// In the copy's tenant. It need not exist any more.
    pub database: AppName,
    pub point: Point,
    /// The major version of Postgres that wrote the data.
    pub major: u32,
    pub purpose: Purpose,
    /// The first member's volume has its data.
    pub is_filled: bool,
    /// The cause of repeated failures to fill it.
    pub problem: Option<String>,
    /// A restore stops at a hole in the archive instead of failing. Since level 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_data_loss: bool,
    /// The id of the source that has the archive; empty for the cluster's store. Since level 5.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub store: String,
    /// Runs before the copy gets the data. Since level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mask: Option<Mask>,
    /// Once the mask has succeeded, the previews of the original get it too. Since level 9.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub masks_previews: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Point {
    /// The present state of the database with this id.
    Fork { id: String },
    /// The archive at `path` in the backup store, as of a time in microseconds, or of its end.
    Archive { path: String, at_us: Option<u64> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// A database like any other. The others are temporary: they are confined, and have no backups.
    Kept,
    Preview,
    /// For the deployment with this id, with which it is removed.
    Rehearsal(u64),
    /// Tries the original's backups. Since level 4.
    Drill,
    /// A mask runs in it; see [`super::mask`]. Since level 9.
    Masking,
}

/// Tells a member how far to replay the WAL in its new volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub timeline: u32,
    /// The start of the last record to replay; `None` to stop as soon as the data is consistent.
    pub last_lsn: Option<u64>,
    /// The original may still be running, so the copy must not take over its logical subscriptions.
    pub disables_subscriptions: bool,
    /// The users of `db user` keep their passwords, which a fork revokes.
    #[serde(default)]
    pub keeps_users: bool,
    /// The digests of the passwords of users that were removed; see [`super::users::revoked`].
    #[serde(default)]
    pub removed_logins: Vec<String>,
    /// Those of the passwords that were replaced.
    #[serde(default)]
    pub replaced_logins: Vec<String>,
}

impl Source {
    pub fn new(database: AppName, point: Point, major: u32, purpose: Purpose) -> Self {
        Self {
            database,
            point,
            major,
            purpose,
            is_filled: false,
            problem: None,
            accepts_data_loss: false,
            store: String::new(),
            mask: None,
            masks_previews: false,
        }
    }
}

impl Database {
    /// `None` unless it began as a copy.
    pub fn source(&self) -> Option<&Source> {
        match &self.origin {
            Origin::Copy(source) => Some(source),
            Origin::Empty | Origin::Volumes => None,
        }
    }

    /// The source of a copy that has no data yet.
    pub fn pending_source(&self) -> Option<&Source> {
        self.source().filter(|source| !source.is_filled)
    }

    pub fn is_temporary(&self) -> bool {
        self.source().is_some_and(|source| source.purpose != Purpose::Kept)
    }

    /// Describes a copy that has no data yet.
    pub fn copy_status(&self) -> Option<String> {
        let Source { database, point, problem, mask, .. } = self.pending_source()?;
        let verb = if matches!(point, Point::Fork { .. }) { "forked" } else { "restored" };
        Some(match problem {
            None if mask.is_some() => {
                format!("its data is being {verb} from {database}, and masked in {}", self.masking_copy())
            }
            None => format!("its data is being {verb} from {database}"),
            Some(problem) => format!("its data could not be {verb} from {database}: {problem}"),
        })
    }

    /// The volume of the member that gets a copy's data.
    pub fn first_volume(&self, node: NodeId, created_at: Timestamp) -> VolumeRecord {
        let key = VolumeKey { app: self.key.clone(), name: VOLUME.to_owned(), slot: 1 };
        VolumeRecord {
            key,
            process: self.engine.process(),
            node,
            created_at,
            modified: 0,
            former_apps: Vec::new(),
        }
    }

    /// The command that starts a copy on its staged volume.
    pub fn start_on(&self, volume: VolumeRecord) -> Action {
        let steps = vec![
            Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Restore(vec![volume]))),
            Action::Scale { app: self.key.clone(), counts: [(self.engine.process(), self.members)].into() },
        ];
        super::Change::Fill { id: self.id.clone(), problem: None }.of(&self.key, steps)
    }
}

impl Origin {
    /// Checks that an image of this major version can open the data.
    ///
    /// # Errors
    /// The data is a copy that another major version wrote.
    pub fn check_major(&self, major: u32) -> Result<(), Rejection> {
        match self {
            Origin::Copy(source) if source.major != major => Err(Rejection::Invalid(format!(
                "the data of {} needs Postgres {1}, but the image has {major}: add --image postgres:{1}",
                source.database, source.major
            ))),
            _ => Ok(()),
        }
    }
}

impl ClusterState {
    pub(super) fn fill_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        id: &str,
        problem: Option<&str>,
    ) -> Result<Reply, Rejection> {
        let mut database = self.cloned_database(key)?;
        let is_waiting = database.id == id && database.pending_source().is_some();
        let (true, Origin::Copy(source)) = (is_waiting, &mut database.origin) else {
            return Err(Rejection::Conflict(format!("database {key} is not waiting for data")));
        };

        source.is_filled = problem.is_none();
        source.problem = problem.map(str::to_owned);

        let original = AppKey { tenant: key.tenant.clone(), app: source.database.clone() };
        if source.is_filled && source.masks_previews && self.database(&original).is_some() {
            self.set_mask(fx, &original, MaskUse::Previews, source.mask.as_ref())?;
        }
        self.put_database(fx, database);
        Ok(Reply::Done)
    }
}
