//! Stands in for a volume that a task cannot have, and notices if the task uses it. Only releases from before
//! feature level 9 need this: a failed lookup leaves no trace here, so the tasks of later ones do not start at all.
//!
//! The stand-in is an empty directory, so a program that only checks for the directory still works. Listing it or
//! writing to it fails the task, even if the program exits with 0.

use nodectl_base::clock;
use nodectl_model::app::Guest;
use nodectl_model::instance::Exit;
use nodectl_runtime::{Mount, MountSource};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Below the data directory.
const DIRECTORY: &str = "tasks/withheld";
/// The runtime mounts this part of a volume's directory.
const CONTENT: &str = "data";
/// Room for several events with the longest file name.
const EVENT_BUFFER_BYTES: usize = 4096;

/// The stand-ins of one container. Dropping it deletes them.
#[derive(Default)]
pub(crate) struct WithheldVolumes {
    stand_ins: Vec<StandIn>,
    /// The error of a task that uses one. Empty after an adoption, which only a release command survives.
    refusal: String,
}

struct StandIn {
    /// In the container.
    path: PathBuf,
    directory: PathBuf,
    /// `None` after an adoption, when only files that remain show a use.
    events: Option<OwnedFd>,
}

impl WithheldVolumes {
    /// Creates the stand-ins, and adds them to `mounts`.
    pub(super) fn create(data_dir: &Path, guest: &Guest, mounts: &mut Vec<Mount>) -> io::Result<Self> {
        let mut stand_ins = Vec::new();
        for path in &guest.withheld_paths {
            let directory = data_dir.join(DIRECTORY).join(format!("{:016x}", clock::random_u64()));
            let content = directory.join(CONTENT);
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&content)?;
            let mut stand_in = StandIn { path: path.into(), directory: directory.clone(), events: None };
            fs::set_permissions(&content, fs::Permissions::from_mode(0o777))?;

            let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
            inotify::add_watch(&events, &content, WatchFlags::ACCESS | WatchFlags::CREATE)?;
            stand_in.events = Some(events);
            stand_ins.push(stand_in);

            let source = MountSource::Volume { folder: directory };
            mounts.push(Mount { path: path.clone(), read_only: false, source });
        }
        Ok(Self { stand_ins, refusal: guest.refusal.clone() })
    }

    /// The stand-ins among the mounts of a container that an earlier node process started.
    pub(super) fn adopt(mounts: &[Mount]) -> Self {
        let stand_ins = mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { folder } if folder.parent().is_some_and(|it| it.ends_with(DIRECTORY)) => {
                Some(StandIn { path: mount.path.clone().into(), directory: folder.clone(), events: None })
            }
            _ => None,
        });
        Self { stand_ins: stand_ins.collect(), refusal: String::new() }
    }

    /// The status and error of a task that exited with `status`; `None` if the stand-ins have no part in them. A failure
    /// gets the error too, because opening a file that is not there leaves no trace.
    pub(crate) fn judge(&self, status: i32, mounts: &[Mount]) -> Option<(i32, String)> {
        let refusal = &self.refusal;
        match (status, self.was_used(mounts)) {
            _ if self.stand_ins.is_empty() => None,
            (0, false) => None,
            (0, true) => Some((1, refusal.clone())),
            (_, true) => Some((status, refusal.clone())),
            (_, false) => {
                Some((status, format!("exit status {status}. If a missing file was the cause: {refusal}")))
            }
        }
    }

    /// As [`Self::judge`], for a release command. The scheduler adds the error to its deployment's message.
    pub(super) fn judge_exit(&self, exit: Exit, mounts: &[Mount]) -> Exit {
        match exit {
            Exit::Code(0) if self.was_used(mounts) => Exit::Code(1),
            other => other,
        }
    }

    fn was_used(&self, mounts: &[Mount]) -> bool {
        self.stand_ins.iter().any(|stand_in| stand_in.was_used(mounts))
    }
}

impl StandIn {
    fn was_used(&self, mounts: &[Mount]) -> bool {
        // The runtime creates the mount points of inner mounts.
        let is_data = |name: &str| {
            let path = self.path.join(name);
            name.is_empty() || !mounts.iter().any(|mount| Path::new(&mount.path).starts_with(&path))
        };

        let Some(events) = &self.events else {
            let mut entries = fs::read_dir(self.directory.join(CONTENT)).into_iter().flatten().flatten();
            return entries.any(|entry| is_data(&entry.file_name().to_string_lossy()));
        };
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let mut reader = inotify::Reader::new(events, &mut buffer);
        while let Ok(event) = reader.next() {
            // An event without a name is a listing of the directory itself.
            if is_data(&event.file_name().unwrap_or_default().to_string_lossy()) {
                return true;
            }
        }
        false
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            tracing::warn!(%error, directory = %self.directory.display(), "could not remove a volume's stand-in");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::ProcessName;

    /// Judges a task that exits with `status` after `work` in the stand-in for /data, which has a tmpfs at /data/tmp.
    fn judged(status: i32, is_adopted: bool, work: fn(&Path)) -> Option<(i32, String)> {
        let data_dir = tempfile::tempdir().unwrap();
        let owner = ProcessName::new("web").unwrap();
        let guest = Guest { owner, withheld_paths: vec!["/data".into()], refusal: "choose".into() };
        let source = MountSource::Tmpfs { size_bytes: 1, mode: 0 };
        let mut mounts = vec![Mount { path: "/data/tmp".into(), read_only: false, source }];
        let created = WithheldVolumes::create(data_dir.path(), &guest, &mut mounts).unwrap();

        let content = created.stand_ins[0].directory.join("data");
        fs::create_dir(content.join("tmp")).unwrap();
        work(&content);
        match is_adopted {
            true => WithheldVolumes::adopt(&mounts).judge(status, &mounts),
            false => created.judge(status, &mounts),
        }
    }

    #[test]
    fn a_task_that_lists_or_writes_a_withheld_path_fails() {
        let refused = Some((1, "choose".to_owned()));
        let write: fn(&Path) = |path| fs::write(path.join("schema"), "2").unwrap();

        assert_eq!(judged(0, false, write), refused);
        assert_eq!(judged(0, true, write), Some((1, String::new())));
        assert_eq!(judged(0, false, |path| assert_eq!(fs::read_dir(path).unwrap().count(), 1)), refused);
        assert_eq!(
            judged(3, false, |_| {}),
            Some((3, "exit status 3. If a missing file was the cause: choose".to_owned()))
        );
    }

    #[test]
    fn a_task_that_only_checks_for_the_directory_succeeds() {
        for is_adopted in [false, true] {
            assert_eq!(judged(0, is_adopted, |path| fs::create_dir_all(path).unwrap()), None);
        }
    }
}
