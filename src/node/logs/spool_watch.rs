//! Finds the apps that have written output, with inotify, so that the collector need not list the directories of
//! silent ones. An app that cannot be watched counts as changed.

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// An app is read for this long after a change. It exceeds the archive's wait for the end of a line.
const RECENT: Duration = Duration::from_secs(5);
/// The levels below an app's directory: processes and slots.
const DEPTH: usize = 2;

pub(super) struct SpoolWatch {
    dir: PathBuf,
    /// `None` if the kernel's limit is reached.
    inotify: Option<OwnedFd>,
    /// The app of each watch descriptor.
    owners: BTreeMap<i32, String>,
    /// The apps whose directories are all watched.
    unchanged_since: BTreeMap<String, Instant>,
}

impl SpoolWatch {
    /// `dir` has a directory for each app.
    pub fn new(dir: PathBuf) -> Self {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)
            .inspect_err(|error| tracing::info!(%error, "cannot watch the log files; polling them"))
            .ok();
        Self { dir, inotify, owners: BTreeMap::new(), unchanged_since: BTreeMap::new() }
    }

    /// Returns those of `apps` that must be read now.
    pub fn recently_changed(&mut self, mut apps: BTreeSet<String>, now: Instant) -> BTreeSet<String> {
        self.read_events();
        self.unchanged_since.retain(|app, _| apps.contains(app));

        apps.retain(|app| {
            if let Some(since) = self.unchanged_since.get(app) {
                return now.duration_since(*since) < RECENT;
            }
            if self.watch(app, &self.dir.join(app), DEPTH).is_ok() {
                self.unchanged_since.insert(app.clone(), now);
            }
            true
        });
        apps
    }

    /// Keeps an app among the changed ones, because some of its output is still unread.
    pub fn mark_changed(&mut self, app: &str) {
        self.unchanged_since.remove(app);
    }

    fn read_events(&mut self) {
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        loop {
            match events.next() {
                Ok(event) if event.wd() >= 0 => {
                    if let Some(app) = self.owners.remove(&event.wd()) {
                        self.unchanged_since.remove(&app);
                    }
                }
                Err(Errno::AGAIN) => return,
                // The queue has overflowed, or cannot be read.
                _ => return self.unchanged_since.clear(),
            }
        }
    }

    /// A directory is watched before it is listed, so that no new subdirectory is missed. Each watch ends with its
    /// first event, so a flood of lines causes no flood of events.
    fn watch(&mut self, app: &str, dir: &Path, depth: usize) -> io::Result<()> {
        let inotify = self.inotify.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let writes = WatchFlags::MODIFY | WatchFlags::CREATE | WatchFlags::MOVED_TO;
        // The kernel reports a directory's own removal only once nothing in it is open, but an entry's at once.
        let removals = WatchFlags::DELETE | WatchFlags::MOVE_SELF;
        let descriptor = inotify::add_watch(inotify, dir, writes | removals | WatchFlags::ONESHOT)?;
        self.owners.insert(descriptor, app.to_owned());

        if depth > 0 {
            for entry in std::fs::read_dir(dir)? {
                self.watch(app, &entry?.path(), depth - 1)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_apps_that_write_or_cannot_be_watched_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let write = |slot: &str| {
            fs::create_dir_all(dir.path().join(slot)).unwrap();
            fs::write(dir.path().join(slot).join("1.log"), "line\n").unwrap();
        };
        let mut watch = SpoolWatch::new(dir.path().to_owned());
        let mut now = Instant::now();
        let mut changed_after = |seconds| {
            now += Duration::from_secs(seconds);
            Vec::from_iter(watch.recently_changed(["blog", "new", "shop"].map(String::from).into(), now))
        };

        write("blog/web/1");
        write("shop/web/1");
        assert_eq!(changed_after(0), ["blog", "new", "shop"]);
        assert_eq!(changed_after(6), ["new"]);

        for slot in ["shop/web/1", "shop/web/1", "shop/web/2", "shop/worker/1", "shop/worker/1"] {
            write(slot);
            assert_eq!(changed_after(0), ["new", "shop"], "{slot}");
            assert_eq!(changed_after(3), ["new", "shop"], "{slot}");
            assert_eq!(changed_after(3), ["new"], "{slot}");
        }

        // An open file keeps its removed directories, and so their watches, in existence.
        let _still_open = fs::File::open(dir.path().join("blog/web/1/1.log")).unwrap();
        fs::remove_dir_all(dir.path().join("blog")).unwrap();
        write("blog/web/1");
        assert_eq!(changed_after(0), ["blog", "new"]);
    }
}
