//! Reads the backup store without a running node: its password, its snapshots and the cluster's state.

use super::choice;
use crate::storage::jobs::run_blocking;
use anyhow::{Context, anyhow, bail};
use nodectl_controller::archive::catalogue::Survey;
use nodectl_controller::backups::Access;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::{Credentials, Store};
use nodectl_model::ids::NodeId;
use nodectl_proto::backup::{self, RecoveryKey, Sealed, layout};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure, StoredSnapshot};
use nodectl_raft::View;
use nodectl_runtime::remove_all;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A store whose password is known.
pub(super) struct Source {
    pub access: Access,
    /// Later backups are ignored.
    pub at_ms: Option<u64>,
    key: Arc<RecoveryKey>,
    previous_keys: Vec<RecoveryKey>,
    /// Of the cluster, oldest first.
    snapshots: Vec<StoredSnapshot>,
}

/// A downloaded snapshot of the cluster.
pub(super) struct SavedCluster {
    pub view: View,
    pub keys: v1::BackupKeys,
    pub made_at_ms: u64,
    pub directory: PathBuf,
}

impl Source {
    pub fn open(
        store: Store,
        credentials: Credentials,
        (key, previous_keys): (Arc<RecoveryKey>, Vec<RecoveryKey>),
        at_ms: Option<u64>,
    ) -> anyhow::Result<Self> {
        let access = Access::new(store, credentials, SecretValue::new(Vec::new()));
        let mut source = Self { access, at_ms: None, key, previous_keys, snapshots: Vec::new() };

        let read = Operation::ReadFile(v1::ReadFileJob { path: layout::PASSWORD_FILE.into() });
        let Some(sealed) = source.run(read)?.content else { return Err(source.explain_missing_password()) };
        let header = Sealed::read(&sealed[..]).map(|file| file.header).unwrap_or_default();
        source.access.password = open_password(&sealed, source.key_for(&header))?;

        let mut states = source.snapshots(layout::CLUSTER_REPOSITORY)?;
        let Some(oldest_ms) = states.first().map(|oldest| oldest.time_ms) else {
            bail!("its directory `{}` holds no backup of the cluster", layout::CLUSTER_REPOSITORY);
        };
        let newest_ms = states.last().map_or(oldest_ms, |newest| newest.time_ms);
        states.retain(|state| at_ms.is_none_or(|at_ms| state.time_ms <= at_ms));
        if states.is_empty() {
            bail!(
                "it has no backup of the cluster that old: its oldest is from {}",
                format_time(oldest_ms, "UTC")
            );
        }

        if at_ms.is_some_and(|at_ms| newest_ms > at_ms) {
            note_newer("the cluster", newest_ms);
        }

        let marker =
            source.run(Operation::ReadFile(v1::ReadFileJob { path: layout::MARKER_FILE.into() }))?.content;
        let snapshots = choice::states(states, String::from_utf8_lossy(&marker.unwrap_or_default()).trim());
        Ok(Self { at_ms, snapshots, ..source })
    }

    /// The node whose part of a built-in store this is; `None` for a bucket or a directory.
    pub fn holder(&self) -> Option<NodeId> {
        self.snapshots.last()?.labels.get(layout::HOLDER_LABEL)?.parse().ok()
    }

    /// Downloads the newest snapshot of the cluster whose state can be read.
    pub fn cluster(&self, work_dir: &Path) -> anyhow::Result<SavedCluster> {
        for snapshot in self.snapshots.iter().rev() {
            let directory = work_dir.join(format!("cluster-{}", snapshot.id));
            let damage = if directory.exists() { None } else { self.download(snapshot, &directory)? };

            // Snapshots share their images, so a damaged image must not rule out a state that is whole.
            match self.read_state(&directory) {
                Ok(saved) => return Ok(saved),
                Err(error) => eprintln!(
                    "warning: skipping the cluster's backup of {}: {}",
                    format_time(snapshot.time_ms, "UTC"),
                    damage.unwrap_or_else(|| format!("{error:#}"))
                ),
            }
            remove_all(&directory)?;
        }

        bail!("none of the cluster's backups can be read")
    }

    /// Oldest first. Warns of each snapshot whose file is damaged, since an older one takes its place.
    pub fn snapshots(&self, repository: &str) -> Result<Vec<StoredSnapshot>, BackupJobFailure> {
        let list = v1::ListSnapshotsJob { repository: repository.into() };
        let reply = self.run(Operation::ListSnapshots(list))?;

        reply.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        if let Some(newest) =
            reply.snapshots.last().filter(|it| self.at_ms.is_some_and(|at_ms| it.time_ms > at_ms))
            && repository != layout::CLUSTER_REPOSITORY
        {
            note_newer(repository, newest.time_ms);
        }
        Ok(reply
            .snapshots
            .into_iter()
            .filter(|it| self.at_ms.is_none_or(|at_ms| it.time_ms <= at_ms))
            .collect())
    }

    pub fn volume_repositories(&self) -> Result<Vec<String>, BackupJobFailure> {
        let list = v1::ListRepositoriesJob { under: "volumes".into() };
        Ok(self.run(Operation::ListRepositories(list))?.repositories)
    }

    /// The archives in a database's directory. One that is damaged is left out, with a warning.
    pub fn archives(&self, directory: &str) -> Result<Vec<Survey>, BackupJobFailure> {
        let list = v1::ListRepositoriesJob { under: directory.into() };
        let mut surveys = Vec::new();
        for path in self.run(Operation::ListRepositories(list))?.repositories {
            match run_blocking(Survey::job(&self.access, &path)) {
                Err(failure) if is_damage(&failure) => eprintln!("warning: skipping {path}: {failure}"),
                surveyed => surveys.push(Survey::of(path, surveyed?)),
            }
        }
        Ok(surveys)
    }

    pub fn restore(&self, repository: &str, snapshot: &str, into: &Path) -> Result<(), BackupJobFailure> {
        let restore = v1::RestoreDirectoryJob {
            repository: repository.into(),
            snapshot: snapshot.into(),
            directory: into.to_string_lossy().into_owned(),
            blobs: Vec::new(),
        };
        self.run(Operation::RestoreDirectory(restore)).map(drop)
    }

    fn run(&self, operation: Operation) -> Result<v1::BackupJobReply, BackupJobFailure> {
        run_blocking(self.access.unchecked_job(operation))
    }

    /// Puts as much of the snapshot as can be read into `directory`, and describes any damage.
    fn download(&self, snapshot: &StoredSnapshot, directory: &Path) -> anyhow::Result<Option<String>> {
        let partial = directory.with_extension("partial");
        remove_all(&partial)?;
        fs::create_dir(&partial)?;

        let damage = match self.restore(layout::CLUSTER_REPOSITORY, &snapshot.id, &partial) {
            Ok(()) => None,
            Err(failure) if is_damage(&failure) => Some(failure.message),
            Err(failure) => return Err(failure.into()),
        };

        fs::create_dir_all(&partial)?;
        rustix::fs::syncfs(File::open(&partial)?)?;
        fs::rename(&partial, directory)?;
        Ok(damage)
    }

    fn read_state(&self, directory: &Path) -> anyhow::Result<SavedCluster> {
        let file = File::open(directory.join(layout::STATE_FILE)).context("it holds no state")?;
        let sealed = Sealed::read(BufReader::new(file))?;
        let key = self.key_for(&sealed.header);
        let mut opened = match sealed.open(key) {
            Err(backup::Error::OtherKey) => {
                bail!("it was made for another recovery key: add that one with --previous-key-file")
            }
            opened => opened?,
        };
        let view = nodectl_raft::read_view(&mut opened.body)?;

        // The snapshot's own time is later, by as long as it took to gather the images.
        let made_at_ms = opened.header.made_at_ms;
        Ok(SavedCluster { view, keys: opened.keys, made_at_ms, directory: directory.to_owned() })
    }

    fn key_for(&self, header: &v1::BackupHeader) -> &RecoveryKey {
        let previous = self.previous_keys.iter().find(|key| header.recovery_key[..] == key.recipient().0);
        previous.unwrap_or(&self.key)
    }

    fn explain_missing_password(&self) -> anyhow::Error {
        match self.volume_repositories() {
            Ok(repositories) if !repositories.is_empty() => anyhow!(
                "it has backups of volumes, but lacks {}: the cluster itself was never backed up here, as with \
                 `nodectl dev` or a server's own part of the built-in store, or the file was deleted. With the password from `nodectl backups password`, \
                 restic can still restore the volumes",
                layout::PASSWORD_FILE
            ),
            _ => anyhow!("it holds no backup of a cluster: give the same path as to `nodectl backups set`"),
        }
    }
}

/// Names a backup that `--at` passes over.
pub(super) fn note_newer(subject: &str, time_ms: u64) {
    println!("the store keeps a newer backup of {subject}, from {}", format_time(time_ms, "UTC"));
}

/// Whether trying again would not help, while another snapshot might. One that stock restic made is invalid.
pub(super) fn is_damage(failure: &BackupJobFailure) -> bool {
    matches!(failure.kind(), Kind::Corrupt | Kind::NotFound | Kind::WrongKey | Kind::Invalid)
}

fn open_password(sealed: &[u8], key: &RecoveryKey) -> anyhow::Result<SecretValue> {
    let damaged = || format!("its file {} is damaged", layout::PASSWORD_FILE);
    let sealed = Sealed::read(sealed).with_context(damaged)?;
    let (cluster, made_at_ms) = (sealed.header.cluster_id.clone(), sealed.header.made_at_ms);

    let mut opened = match sealed.open(key) {
        Err(backup::Error::OtherKey) => bail!(
            "this is the wrong recovery key: use the one that cluster {cluster} had at {}, from `nodectl init` \
             or the last `nodectl backups export --new-key`",
            format_time(made_at_ms, "UTC")
        ),
        opened => opened.with_context(damaged)?,
    };

    let mut password = Vec::new();
    opened.body.read_to_end(&mut password).with_context(damaged)?;
    Ok(SecretValue::new(password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_opens_only_with_its_key_and_only_if_whole() {
        let key = RecoveryKey::generate();
        let header = v1::BackupHeader { cluster_id: "c1".into(), ..Default::default() };
        let no_keys = v1::BackupKeys::default();
        let sealed =
            backup::write(Vec::new(), key.recipient(), header, &no_keys, |body| body.write_all(b"hunter2"))
                .unwrap();
        let error = |sealed: &[u8], key: &RecoveryKey| open_password(sealed, key).err().unwrap().to_string();

        assert_eq!(open_password(&sealed, &key).unwrap().expose(), b"hunter2");
        assert!(error(&sealed, &RecoveryKey::generate()).starts_with("this is the wrong recovery key"));
        for length in [0, 20, sealed.len() - 1] {
            assert_eq!(error(&sealed[..length], &key), "its file password.nodectl-backup is damaged");
        }
    }
}
