//! Verifies snapshots, and keeps a backup from building on data that cannot be read. `repair.rs` finds that data.

use crate::error::{Error, Result};
use crate::lock::{Mode, PATIENCE};
use crate::repair::Survey;
use crate::repository::{Repository, Session};
use crate::snapshot::Snapshot;
use rustic_core::{IndexedFullStatus, TreeId};
use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) type Indexed = rustic_core::Repository<IndexedFullStatus>;

#[derive(Debug, Default)]
pub struct Verification {
    /// Oldest first. Those that cannot be restored have `damage` set.
    pub snapshots: Vec<Snapshot>,
    pub read_bytes: u64,
    /// Describes the damaged files, whether or not a snapshot needs them.
    pub warning: Option<String>,
}

impl Repository {
    /// Reads and decrypts all data, repairs the index if some is damaged, and checks every snapshot.
    ///
    /// # Errors
    /// The store fails or withholds data of a snapshot, the key is wrong, or the repository is locked.
    pub fn verify(&self) -> Result<Verification> {
        if !self.exists()? {
            return Ok(Verification::default());
        }
        let replaced_files = self.create()?;
        let session = self.lock(Mode::Shared, PATIENCE)?;
        let mut survey = Survey::take(&session)?;
        let read_bytes = survey.read_all(&session)?;
        let (session, warning) = (self.repair_if_needed(session, &survey)?, survey.damage(replaced_files));

        let files = self.snapshot_files()?;
        let indexed = session.run(session.open()?.to_indexed())?;
        let mut checker = TreeChecker::new(&session, &indexed);
        let mut snapshots: Vec<_> = files.damaged.iter().map(Snapshot::unreadable).collect();
        for file in &files.readable {
            snapshots.push(Snapshot { damage: checker.find_damage(file.tree)?, ..Snapshot::of(file) });
        }

        // Whether those are damaged is unknown, and a damaged backup is no longer spared by the retention.
        let unchecked = snapshots.iter().filter(|snapshot| snapshot.damage.is_some()).count();
        if let Some(refusal) = survey.refusal().filter(|_| unchecked > 0) {
            let all = snapshots.len();
            return Err(Error::Failed(format!(
                "{unchecked} of {all} backups could not be checked: {refusal}"
            )));
        }
        Ok(Verification { snapshots, read_bytes, warning })
    }

    /// Starts the session of a backup, with an index that lists no data known to be unreadable. Also returns a
    /// description of the damage that was found.
    pub(crate) fn prepare_backup(&self) -> Result<(Session, Option<String>)> {
        let replaced_files = self.create()?;
        let session = self.lock(Mode::Shared, PATIENCE)?;
        let mut survey = Survey::take(&session)?;
        survey.read_sample(&session)?;
        Ok((self.repair_if_needed(session, &survey)?, survey.damage(replaced_files)))
    }

    /// Takes and returns a session with a shared lock.
    fn repair_if_needed(&self, session: Session, survey: &Survey) -> Result<Session> {
        if survey.is_sound() {
            survey.restrict(&session);
            return Ok(session);
        }
        if self.store.is_read_only() {
            // Only a repaired index shows which snapshots are affected.
            return survey.damage(0).map_or(Ok(session), |damage| Err(self.corrupt(damage)));
        }

        // Packs of an interrupted backup are adopted to save their upload, which is not worth a wait.
        drop(session);
        let is_damaged = survey.damage(0).is_some();
        match self.lock(Mode::Exclusive, if is_damaged { PATIENCE } else { Duration::ZERO }) {
            Err(Error::Locked { .. }) if !is_damaged => {}
            exclusive => drop(survey.repair(&exclusive?)?),
        }

        let session = self.lock(Mode::Shared, PATIENCE)?;
        survey.restrict(&session);
        Ok(session)
    }
}

/// Checks that the index has every blob of a snapshot.
pub(crate) struct TreeChecker<'a> {
    session: &'a Session,
    indexed: &'a Indexed,
    whole: BTreeSet<TreeId>,
}

impl<'a> TreeChecker<'a> {
    pub fn new(session: &'a Session, indexed: &'a Indexed) -> Self {
        Self { session, indexed, whole: BTreeSet::new() }
    }

    /// Takes these directories as whole, because the same session has checked them.
    pub fn trusting(self, whole: BTreeSet<TreeId>) -> Self {
        Self { whole, ..self }
    }

    /// The directories that were found to be whole.
    pub fn into_whole(self) -> BTreeSet<TreeId> {
        self.whole
    }

    /// The reason that the tree cannot be restored.
    pub fn find_damage(&mut self, root: TreeId) -> Result<Option<String>> {
        let (mut left, mut visited) = (vec![root], BTreeSet::new());
        while let Some(id) = left.pop() {
            if self.whole.contains(&id) || !visited.insert(id) {
                continue;
            }
            let Ok(tree) = self.indexed.get_tree(&id) else {
                return self.session.run(Ok(Some("a directory is missing or damaged in the store".into())));
            };

            for node in tree.nodes {
                if node.content.iter().flatten().any(|blob| self.indexed.get_index_entry(blob).is_err()) {
                    return Ok(Some(format!(
                        "data of the file {:?} is missing or damaged in the store",
                        node.name()
                    )));
                }
                left.extend(node.subtree);
            }
        }

        self.whole.append(&mut visited);
        Ok(None)
    }
}
