//! Waits for saves. An event of the file system only prompts a new snapshot, so renames, bursts and lost events
//! need no handling of their own.

use super::snapshot::{self, Snapshot, Tree};
use crate::confirm::warn;
use notify::{Event, RecommendedWatcher, RecursiveMode, Watcher as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};

/// A pause of this length ends a burst. An editor's steps and a formatter's files are closer together.
const QUIET: Duration = Duration::from_millis(75);
/// A file that is written all the time must not hold back a save.
const BURST_MAX: Duration = Duration::from_secs(1);
/// The time between snapshots while events are unavailable.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Further events are dropped, since these already prompt a snapshot.
const EVENTS_MAX: usize = 4096;
/// The statfs(2) types whose files another machine can change without an event: NFS, SMB in two versions, Ceph, 9P (as
/// in WSL2's `/mnt/c`), VirtualBox's shared folders, and FUSE (as in sshfs and virtiofs).
const SHARED_FILE_SYSTEMS: [u32; 7] =
    [0x6969, 0xFF53_4D42, 0xFE53_4D42, 0x00C3_6400, 0x0102_1997, 0x786F_4256, 0x6573_5546];

/// The differences between two snapshots. Paths are relative to the directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// Added, removed, or with other content.
    pub edited: Vec<PathBuf>,
    /// Saved with the same content.
    pub touched: Vec<PathBuf>,
}

pub(super) struct Watcher(tokio::sync::mpsc::Receiver<Changes>);

impl Watcher {
    /// Every save after its return is reported.
    pub fn start(dir: &Path, data_dir: &Path) -> std::io::Result<Self> {
        let (sender, events) = mpsc::sync_channel(EVENTS_MAX);
        let mut scanner = Scanner {
            tree: Tree::new(dir, data_dir)?,
            notifier: notifier(sender.clone()).inspect_err(warn_of_polling).ok(),
            events,
            _sender: sender,
            snapshot: Snapshot::default(),
            problem: None,
            is_shared: false,
        };
        scanner.scan();

        // The scanner waits while one result is unread, and its next snapshot covers that time.
        let (changes, receiver) = tokio::sync::mpsc::channel(1);
        std::thread::Builder::new().name("watcher".into()).spawn(move || {
            loop {
                scanner.await_burst();
                let found = scanner.scan();
                if found != Changes::default() && changes.blocking_send(found).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self(receiver))
    }

    /// Cancel safe.
    pub async fn next(&mut self) -> Changes {
        self.0.recv().await.expect("the scanner runs until this is dropped")
    }
}

struct Scanner {
    tree: Tree,
    /// `None` if the system's limits allow no more watches.
    notifier: Option<RecommendedWatcher>,
    /// The path of each event; `None` if events were lost.
    events: Receiver<Option<PathBuf>>,
    /// Keeps `events` open without a notifier.
    _sender: SyncSender<Option<PathBuf>>,
    snapshot: Snapshot,
    /// The error of the last scan. The directory may be gone, and with it its watch.
    problem: Option<String>,
    /// A directory is on one of [`SHARED_FILE_SYSTEMS`].
    is_shared: bool,
}

impl Scanner {
    fn await_burst(&self) {
        let polls = self.notifier.is_none() || self.problem.is_some() || self.is_shared;
        if polls {
            self.await_event(POLL_INTERVAL);
        } else {
            while !self.await_event(Duration::from_secs(3600)) {}
        }

        let began = Instant::now();
        while began.elapsed() < BURST_MAX && self.await_event(QUIET) {}
    }

    /// Returns false if no relevant event arrives in time.
    fn await_event(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while let Ok(path) = self.events.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            if path.is_none_or(|path| !self.snapshot.ignores(&path)) {
                return true;
            }
        }
        false
    }

    fn scan(&mut self) -> Changes {
        // Each directory has its own watch, so that ignored ones such as node_modules cost none.
        let notifier = &mut self.notifier;
        let is_shared = &mut self.is_shared;
        let mut watch = |directory: &Path| {
            *is_shared = *is_shared || is_on_shared_file_system(directory);
            let result = notifier.as_mut().map(|it| it.watch(directory, RecursiveMode::NonRecursive));
            if let Some(Err(error)) = result
                && matches!(error.kind, notify::ErrorKind::MaxFilesWatch)
            {
                warn_of_polling(&error);
                *notifier = None;
            }
        };

        match self.tree.scan(&self.snapshot, &mut watch) {
            Ok(snapshot) => {
                self.problem = None;
                let changes = snapshot.changes_since(&self.snapshot);
                self.snapshot = snapshot;
                changes
            }
            Err(error) => {
                let problem = format!("saves are not noticed until this is fixed: {error}");
                if self.problem.as_ref() != Some(&problem) {
                    warn(std::slice::from_ref(&problem));
                }
                self.problem = Some(problem);
                Changes::default()
            }
        }
    }
}

fn is_on_shared_file_system(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|found| SHARED_FILE_SYSTEMS.contains(&(found.f_type as u32)))
}

fn notifier(sender: SyncSender<Option<PathBuf>>) -> notify::Result<RecommendedWatcher> {
    notify::recommended_watcher(move |event: notify::Result<Event>| match event {
        // Snapshots and deploys read the files.
        Ok(event) if event.kind.is_access() => {}
        Ok(event) if !event.paths.is_empty() => {
            for path in event.paths.into_iter().filter(|path| !snapshot::is_noise(path)) {
                _ = sender.try_send(Some(path));
            }
        }
        _ => _ = sender.try_send(None),
    })
}

fn warn_of_polling(error: &notify::Error) {
    warn(&[format!("could not watch for saves ({error}); checking twice a second instead")]);
}
