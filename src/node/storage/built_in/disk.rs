//! A holder's files, and the limits that keep them from crowding out its apps.

use super::{DIRECTORY, PART_BYTES};
use bytes::Bytes;
use nodectl_agent::disk::Floor;
use nodectl_backup::{Directory, Error, Files, check_path};
use nodectl_model::backup::handover;
use nodectl_model::resources;
use nodectl_proto::v1::backup_file_request::Action;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{BackupFileReply as Reply, BackupFileRequest as Request, BackupJobFailure};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

const SHARE_PERCENT: u64 = 20;
/// The files of a leaving holder leave the rest of the share to this node's own backups.
const HANDOVER_PERCENT: u64 = 15;
/// For the jobs that free space: a prune rewrites packs, and a base backup takes the place of WAL.
const SHARE_WITH_RESERVE_PERCENT: u64 = 25;
/// Files up to this size take no part of the reserve, so that a prune can lock and index on any disk.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// Deletions are not counted, so the store is measured again before it refuses a file.
const MEASUREMENT_VALID_FOR: Duration = Duration::from_secs(1);

/// The file system of the data directory.
#[derive(Clone, Copy, Debug)]
struct Space {
    total_bytes: u64,
    free_bytes: u64,
    floor_bytes: u64,
}

/// The limit that a file would pass, with its size in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    Share(u64),
    Floor(u64),
}

/// The reason for a write, which decides how large the store may grow for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Handover,
    Backup,
    FreeSpace,
}

impl Purpose {
    fn of(request: &Request) -> Self {
        if request.uses_reserve {
            Purpose::FreeSpace
        } else if Path::new(&request.path).starts_with(handover::DIRECTORY) {
            Purpose::Handover
        } else {
            Purpose::Backup
        }
    }
}

/// Deletes images and build cache for a file of this many bytes.
pub(super) type MakeRoom = Box<dyn Fn(u64) + Send + Sync>;

pub(super) struct Disk {
    data_dir: PathBuf,
    files: Directory,
    floor: Floor,
    make_room: MakeRoom,
    /// At least the size of the files, and the time at which that was last measured.
    used: Mutex<Option<(u64, Instant)>>,
}

impl Disk {
    pub fn new(data_dir: &Path, floor: Floor, make_room: MakeRoom) -> Self {
        let files = Directory::new(&data_dir.join(DIRECTORY));
        Self { data_dir: data_dir.to_owned(), files, floor, make_room, used: Mutex::default() }
    }

    /// Blocks.
    pub fn perform(&self, request: &Request) -> Result<Reply, BackupJobFailure> {
        self.try_perform(request).map_err(|error| match error {
            Error::Full { cause, exceeded_share_bytes, .. } => BackupJobFailure {
                exceeded_share_bytes: exceeded_share_bytes.unwrap_or(0),
                ..BackupJobFailure::new(Kind::StoreFull, cause)
            },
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
                    self.admit(*length, Purpose::of(request))?;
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
    fn admit(&self, bytes: u64, purpose: Purpose) -> Result<(), Error> {
        let mut limit = self.count(bytes, purpose)?;
        if let Some(Limit::Floor(_)) = limit {
            (self.make_room)(bytes);
            limit = self.count(bytes, purpose)?;
        }

        let (cause, exceeded_share_bytes) = match limit {
            None => return Ok(()),
            Some(Limit::Share(share)) => (
                format!("it may use {} of the disk; a bucket has no such limit", resources::Bytes(share)),
                Some(share),
            ),
            Some(Limit::Floor(floor)) => (
                format!("other data has filled its disk, of which {} stay free", resources::Bytes(floor)),
                None,
            ),
        };
        Err(Error::Full { store: String::new(), cause, exceeded_share_bytes })
    }

    fn measure(&self) -> Result<Space, Error> {
        let stat = rustix::fs::statvfs(&self.data_dir)
            .map_err(|error| Error::Failed(format!("could not measure the disk: {error}")))?;
        let total_bytes = stat.f_blocks.saturating_mul(stat.f_frsize);
        // A node without a floor lets its apps fill the disk, but not its backups.
        let floor_bytes = match self.floor.bytes_on(total_bytes) {
            0 => Floor::default().bytes_on(total_bytes),
            bytes => bytes,
        };
        Ok(Space { total_bytes, free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize), floor_bytes })
    }

    /// Adds a file to the size of the store, or returns the limit that it would pass.
    fn count(&self, bytes: u64, purpose: Purpose) -> Result<Option<Limit>, Error> {
        let space = self.measure()?;
        let mut used = self.used.lock().expect("no panic while it is held");

        let is_usable = |(used_bytes, at): &(u64, Instant)| {
            at.elapsed() < MEASUREMENT_VALID_FOR && purpose != Purpose::FreeSpace
                || refusal(space, *used_bytes, bytes, purpose).is_none()
        };
        let (used_bytes, measured_at) = match used.filter(is_usable) {
            Some(known) => known,
            None => (self.files.list(".")?.iter().map(|(_, size)| size).sum(), Instant::now()),
        };

        let limit = refusal(space, used_bytes, bytes, purpose);
        *used = Some((used_bytes + if limit.is_none() { bytes } else { 0 }, measured_at));
        Ok(limit)
    }
}

/// The limit that a file of `bytes` would pass in a store of `used_bytes`.
fn refusal(space: Space, used_bytes: u64, bytes: u64, purpose: Purpose) -> Option<Limit> {
    if purpose == Purpose::FreeSpace && bytes <= SMALL_FILE_BYTES {
        return None;
    }

    let percent = match purpose {
        Purpose::Handover => HANDOVER_PERCENT,
        Purpose::Backup => SHARE_PERCENT,
        Purpose::FreeSpace => SHARE_WITH_RESERVE_PERCENT,
    };
    let share_bytes = space.total_bytes / 100 * percent;
    if used_bytes.saturating_add(bytes) > share_bytes {
        return Some(Limit::Share(share_bytes));
    }
    let is_short = space.free_bytes.saturating_sub(bytes) < space.floor_bytes;
    is_short.then_some(Limit::Floor(space.floor_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn store_stays_within_its_share_and_writes_down_to_the_floor() {
        let floor = Some(Limit::Floor(100 * MB));
        for (free, used, file, purpose, expected) in [
            (1500, 380, 20, Purpose::Backup, None),
            (1500, 381, 20, Purpose::Backup, Some(Limit::Share(400 * MB))),
            (1500, 480, 20, Purpose::FreeSpace, None),
            (1500, 481, 20, Purpose::FreeSpace, Some(Limit::Share(500 * MB))),
            (120, 0, 20, Purpose::Backup, None),
            (119, 0, 20, Purpose::Backup, floor),
            (119, 0, 20, Purpose::FreeSpace, floor),
            (10, 900, 1, Purpose::FreeSpace, None),
            (10, 0, 1, Purpose::Backup, floor),
            (1500, 280, 20, Purpose::Handover, None),
            (1500, 281, 20, Purpose::Handover, Some(Limit::Share(300 * MB))),
        ] {
            let space = Space { total_bytes: 2000 * MB, free_bytes: free * MB, floor_bytes: 100 * MB };
            assert_eq!(refusal(space, used * MB, file * MB, purpose), expected, "{free} free, {used} used");
        }
    }

    #[test]
    fn disk_at_its_floor_is_asked_for_room_and_is_no_reason_to_delete_backups() {
        let data_dir = tempfile::tempdir().unwrap();
        let (sender, requests) = std::sync::mpsc::channel();
        let make_room = Box::new(move |bytes: u64| sender.send(bytes).unwrap());
        let disk = Disk::new(data_dir.path(), Floor::of_bytes(u64::MAX), make_room);

        let write =
            Request { action: Action::Write.into(), path: "a".into(), length: 7, ..Request::default() };
        let failure = disk.perform(&write).unwrap_err();
        assert_eq!((failure.kind(), failure.exceeded_share_bytes), (Kind::StoreFull, 0));
        assert_eq!(requests.try_iter().collect::<Vec<_>>(), [7]);
    }

    #[test]
    fn file_appears_with_its_last_part_and_paths_stay_inside_the_store() {
        let data_dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(data_dir.path(), Floor::default(), Box::new(|_| {}));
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
