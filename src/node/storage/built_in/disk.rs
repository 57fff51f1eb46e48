//! A holder's files, and the limits that keep them from crowding out its apps.

use super::{DIRECTORY, PART_BYTES};
use crate::storage::budget::free_space;
use bytes::Bytes;
use nodectl_backup::{Directory, Error, Files, check_path};
use nodectl_model::resources;
use nodectl_proto::v1::backup_file_request::Action;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{BackupFileReply as Reply, BackupFileRequest as Request, BackupJobFailure};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

const SHARE_PERCENT: u64 = 20;
/// For the jobs that free space: a prune rewrites packs, and a base backup takes the place of WAL.
const SHARE_WITH_RESERVE_PERCENT: u64 = 25;
/// Files up to this size take no part of the reserve, so that a prune can lock and index on any disk.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// Deletions are not counted, so the store is measured again before it refuses a file.
const MEASUREMENT_VALID_FOR: Duration = Duration::from_secs(1);

/// The file system of the data directory.
#[derive(Clone, Copy, Debug)]
pub(in crate::storage) struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Below this, the node deletes images and logs. Disk pressure begins lower still.
    pub target_free_bytes: u64,
}

pub(super) struct Disk {
    data_dir: PathBuf,
    files: Directory,
    /// At least the size of the files, and the time at which that was last measured.
    used: Mutex<Option<(u64, Instant)>>,
}

impl Disk {
    pub fn new(data_dir: &Path) -> Self {
        let files = Directory::new(&data_dir.join(DIRECTORY));
        Self { data_dir: data_dir.to_owned(), files, used: Mutex::default() }
    }

    /// Blocks.
    pub fn perform(&self, request: &Request) -> Result<Reply, BackupJobFailure> {
        self.try_perform(request).map_err(|error| match error {
            Error::Full { cause, .. } => BackupJobFailure::new(Kind::StoreFull, cause),
            other => BackupJobFailure::new(Kind::Other, other.to_string()),
        })
    }

    fn try_perform(&self, request: &Request) -> Result<Reply, Error> {
        let is_root = request.path.is_empty() && request.action() == Action::Children;
        let path = if is_root { "" } else { check_path(&request.path)? };
        if !self.data_dir.join(DIRECTORY).exists() {
            self.files.create()?;
        }

        let mut reply = Reply::default();
        match request.action() {
            Action::Read => {
                let end = request.offset.saturating_add(request.length.min(PART_BYTES as u64));
                reply.content = self.files.get(path, Some(request.offset..end))?;
            }
            Action::Write => {
                let Request { upload, offset, length, content, .. } = request;
                if offset.saturating_add(content.len() as u64) > *length {
                    return Err(Error::Invalid(format!("the upload of {path} is longer than announced")));
                }
                if *offset == 0 {
                    self.admit(*length, request.uses_reserve)?;
                }
                self.files.put_part(path, *upload, *offset, *length, content)?;
            }
            Action::Hash => reply.content = self.files.hash(path)?.map(|hash| Bytes::copy_from_slice(&hash)),
            Action::Delete => self.files.delete(path)?,
            Action::List => reply.files = self.files.list(path)?.into_iter().collect(),
            Action::Children => {
                let (files, directories) = self.files.children(path)?;
                reply.files = files.into_iter().map(|name| (name, 0)).collect();
                reply.directories = directories;
            }
            Action::Unspecified => return Err(Error::Invalid("this node does not know the request".into())),
        }
        Ok(reply)
    }

    /// Counts a new file, unless it does not fit.
    fn admit(&self, bytes: u64, uses_reserve: bool) -> Result<(), Error> {
        let space = free_space(&self.data_dir)
            .map_err(|error| Error::Failed(format!("could not measure the disk: {error}")))?;
        let mut used = self.used.lock().expect("no panic while it is held");

        let is_usable = |(used_bytes, at): &(u64, Instant)| {
            at.elapsed() < MEASUREMENT_VALID_FOR && !uses_reserve
                || refusal(space, *used_bytes, bytes, uses_reserve).is_none()
        };
        let (used_bytes, measured_at) = match used.filter(is_usable) {
            Some(known) => known,
            None => (self.files.list(".")?.iter().map(|(_, size)| size).sum(), Instant::now()),
        };

        let cause = refusal(space, used_bytes, bytes, uses_reserve);
        *used = Some((used_bytes + if cause.is_none() { bytes } else { 0 }, measured_at));
        cause.map_or(Ok(()), |cause| Err(Error::Full { store: String::new(), cause }))
    }
}

/// The reason that a file of `bytes` does not fit into a store of `used_bytes`.
fn refusal(space: Space, used_bytes: u64, bytes: u64, uses_reserve: bool) -> Option<String> {
    if uses_reserve && bytes <= SMALL_FILE_BYTES {
        return None;
    }

    let percent = if uses_reserve { SHARE_WITH_RESERVE_PERCENT } else { SHARE_PERCENT };
    let share_bytes = space.total_bytes / 100 * percent;
    if used_bytes.saturating_add(bytes) > share_bytes {
        return Some(format!(
            "it may use {} of the disk; a bucket has no such limit",
            resources::Bytes(share_bytes)
        ));
    }
    let is_short = space.free_bytes.saturating_sub(bytes) < space.target_free_bytes;
    is_short
        .then(|| format!("it leaves {} of the disk free for apps", resources::Bytes(space.target_free_bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn store_stays_within_its_share_and_above_the_free_space_that_the_node_wants() {
        for (free, used, file, uses_reserve, fits) in [
            (1500, 380, 20, false, true),
            (1500, 381, 20, false, false),
            (1500, 480, 20, true, true),
            (1500, 481, 20, true, false),
            (420, 0, 20, false, true),
            (419, 0, 20, false, false),
            (419, 0, 20, true, false),
            (10, 900, 1, true, true),
            (10, 0, 1, false, false),
        ] {
            let space = Space { total_bytes: 2000 * MB, free_bytes: free * MB, target_free_bytes: 400 * MB };
            let cause = refusal(space, used * MB, file * MB, uses_reserve);
            assert_eq!(cause.is_none(), fits, "{free} free, {used} used: {cause:?}");
        }
    }

    #[test]
    fn file_appears_with_its_last_part_and_paths_stay_inside_the_store() {
        let data_dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(data_dir.path());
        let write = |path: &str, offset: u64, content: &'static str| {
            let action = Action::Write.into();
            let path = path.to_owned();
            let content = content.into();
            disk.perform(&Request {
                action,
                path,
                offset,
                length: 6,
                content,
                uses_reserve: true,
                ..Request::default()
            })
        };
        let stored = || std::fs::read_to_string(data_dir.path().join("backup-store/a/b")).ok();

        write("a/b", 0, "abc").unwrap();
        assert_eq!(stored(), None);
        write("a/b", 3, "def").unwrap();
        assert_eq!(stored().as_deref(), Some("abcdef"));

        assert!(write("a/c", 3, "def").unwrap_err().message.contains("a part of the upload is missing"));
        assert!(write("a/c", 0, "abcdefg").unwrap_err().message.contains("longer than announced"));
        assert!(write("../b", 0, "abcdef").unwrap_err().message.contains("invalid path"));
    }
}
