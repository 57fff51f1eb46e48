//! Opens a store: takes the lock, checks the version, log and watermark, and starts the writer and
//! Raft.
//!
//! ```text
//! raft/
//!   lock        held while a node runs
//!   version     which format, written by which nodectl
//!   log/        entries, the vote: the write-ahead log
//!   names/      which snapshots are kept: sled
//!   mark        how far the log is known to reach
//!   snapshots/  the newest two
//! ```

use super::Config;
use super::error::Error;
use super::handle::{Handle, Setting, StoreResources};
use super::hub::Hub;
use super::machine::{Machine, SnapshotTrigger};
use super::network::Network;
use super::storage::disk::{Disk, Op};
use super::storage::encryption::{EncryptedDisk, Encryption};
use super::storage::envelope::Fault;
use super::storage::log::LogStore;
use super::storage::parts::{self, Opened};
use super::storage::recover::{Recovered, recover};
use super::storage::snapshot;
use super::storage::snapshot_store::Snapshots;
use super::storage::watermark::Watermark;
use super::storage::writer;
use super::types::TypeConfig;
use futures_util::future::BoxFuture;
use nodectl_base::durable;
use nodectl_proto::v1;
use openraft::SnapshotPolicy;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A cluster of one elects itself within an election timeout; replaying a long log on a slow
/// disk takes longer. After this something is wrong.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens the store in `config.dir`, or creates one whose only voter is this server. When this returns, the
/// state includes everything acknowledged before.
///
/// # Errors
/// See [`Error`]. A failed start never overwrites readable data.
pub async fn open(config: Config) -> Result<Handle, Error> {
    open_boxed(config).await
}

/// Boxed so that openraft is instantiated in this crate, and at its optimisation level, instead of the caller's.
#[inline(never)]
fn open_boxed(config: Config) -> BoxFuture<'static, Result<Handle, Error>> {
    Box::pin(open_and_start(config))
}

async fn open_and_start(config: Config) -> Result<Handle, Error> {
    let settings = config.clone();
    let dir = config.dir.clone();
    let opened = tokio::task::spawn_blocking(move || open_store(&settings))
        .await
        .unwrap_or_else(|e| Err(Error::Start(format!("opening the store failed: {e}"))));
    let started = match opened {
        Ok(store) if store.raft_id != config.raft_id => {
            Err(Error::Foreign { dir: dir.clone(), found: store.raft_id, wanted: config.raft_id })
        }
        Ok(store) => start(config, store).await,
        Err(e) => Err(e),
    };
    started.map_err(|e| e.or_full(&dir))
}

/// Version of the directory layout. Version 1 kept the log in sled.
const FORMAT: u16 = 2;

/// An opened and validated store.
pub(super) struct Store {
    lock: DirectoryLock,
    pub disk: Arc<dyn Disk>,
    released: oneshot::Receiver<()>,
    mark: Watermark,
    encryption: Encryption,
    pub recovered: Recovered,
    pub raft_id: u64,
}

pub(super) fn open_store(config: &Config) -> Result<Store, Error> {
    let dir = &config.dir;
    let snapshots = dir.join("snapshots");
    std::fs::create_dir_all(&snapshots).map_err(Error::io(format!("create {}", snapshots.display())))?;

    let lock = lock(dir)?;
    let written_by = check_version(dir)?;
    let fault = |fault: Fault| match fault {
        Fault::Damaged(what) => Error::Damaged { dir: dir.clone(), what },
        Fault::Newer(what) => Error::Newer { dir: dir.clone(), what, written_by: written_by.clone() },
    };

    let trouble = |what: &str, e: io::Error| match e.kind() {
        io::ErrorKind::InvalidData => fault(match e.downcast::<Fault>() {
            Ok(fault) => fault,
            Err(e) => Fault::Damaged(e.to_string()),
        }),
        _ => Error::Io { what: format!("{what} in {}", dir.display()), source: e },
    };

    let there = |name: &str| {
        let path = dir.join(name);
        path.try_exists().map_err(Error::io(format!("look for {}", path.display())))
    };
    snapshot::delete_unfinished(&snapshots).map_err(Error::io(format!("tidy {}", snapshots.display())))?;

    let is_old = there("mark")?;
    let missing = || fault(Fault::Damaged("the file `mark` is missing".into()));
    // These files are created only after the watermark. Fail before creating anything, so that the next start
    // detects the problem too.
    if !is_old && (there("version")? || !is_empty(&snapshots)?) {
        return Err(missing());
    }

    let encryption = Encryption::new(config.key.clone());
    if !is_old {
        encryption.turn_on();
    }

    let opened = parts::Parts::open(dir, config.raft_id, config.segment_bytes, is_old, &encryption);
    let Opened { disk, identity, released } = opened.map_err(|e| trouble("open the log", e))?;
    let disk: Arc<dyn Disk> = Arc::new(EncryptedDisk { disk, encryption: encryption.clone() });
    let mark = is_old.then(|| Watermark::open(&dir.join("mark"), &identity.store_id)).transpose();
    let mark = mark.map_err(|e| trouble("open the mark", e))?;
    let known = mark.as_ref().map(|mark| mark.known.clone()).unwrap_or_default();
    let recovered = recover(&*disk, &snapshots, &known, &encryption).map_err(fault)?;
    if !is_old && (recovered.index.vote.is_some() || recovered.index.last.is_some()) {
        return Err(missing());
    }

    let mark = match mark {
        Some(mark) => mark,
        None => create_mark(dir, &identity).map_err(|e| trouble("make the mark", e))?,
    };
    write_version(dir).map_err(|e| trouble("write the version", e))?;

    Ok(Store { lock, disk, released, mark, encryption, recovered, raft_id: identity.raft_id })
}

/// Completes a store that was populated directly, by writing its watermark and version file.
pub(super) fn finish(dir: &Path, identity: &v1::StoreIdentity) -> io::Result<()> {
    create_mark(dir, identity)?;
    write_version(dir)
}

/// The exclusive lock on a store's directory.
pub(super) struct DirectoryLock(File);

impl Drop for DirectoryLock {
    /// Closing is not enough: a child process shares the lock from its fork until its exec.
    fn drop(&mut self) {
        _ = self.0.unlock();
    }
}

fn lock(dir: &Path) -> Result<DirectoryLock, Error> {
    let path = dir.join("lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(Error::io(format!("open {}", path.display())))?;
    match file.try_lock() {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(std::fs::TryLockError::WouldBlock) => Err(Error::Locked { dir: dir.to_owned() }),
        Err(std::fs::TryLockError::Error(e)) => Err(Error::io(format!("lock {}", path.display()))(e)),
    }
}

fn is_empty(dir: &Path) -> Result<bool, Error> {
    let mut entries = std::fs::read_dir(dir).map_err(Error::io(format!("read {}", dir.display())))?;
    Ok(entries.next().is_none())
}

/// Returns the nodectl version that last wrote this directory. The file is plain text, so that any version
/// can read it.
///
/// # Errors
/// The file is unreadable or names another format.
fn check_version(dir: &Path) -> Result<String, Error> {
    let path = dir.join("version");
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(env!("CARGO_PKG_VERSION").to_owned()),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => String::new(),
        Err(e) => return Err(Error::io(format!("read {}", path.display()))(e)),
    };
    let mut words = text.split_whitespace();
    let format =
        words.by_ref().skip_while(|word| *word != "format").nth(1).and_then(|n| n.parse::<u16>().ok());

    let writer = words.skip_while(|word| *word != "nodectl").nth(1).map(str::to_owned);
    let (Some(format), Some(written_by)) = (format, writer) else {
        let what = "the file `version` does not say which version it is".to_owned();
        return Err(Error::Damaged { dir: dir.to_owned(), what });
    };
    if format != FORMAT {
        let what = format!("the store is of format {format}, and only format {FORMAT} is known here");
        let dir = dir.to_owned();
        return Err(match format < FORMAT {
            true => Error::Older { dir, what, written_by },
            false => Error::Newer { dir, what, written_by },
        });
    }

    Ok(written_by)
}

fn write_version(dir: &Path) -> io::Result<()> {
    let text = format!("store format {FORMAT}\nwritten by nodectl {}\n", env!("CARGO_PKG_VERSION"));
    let path = dir.join("version");
    if std::fs::read_to_string(&path).is_ok_and(|old| old == text) {
        return Ok(());
    }

    durable::replace(&path, &dir.join("version.new"), 0o666, text.as_bytes())
}

/// Creates the watermark atomically and after the log, so its presence implies a complete store.
fn create_mark(dir: &Path, identity: &v1::StoreIdentity) -> io::Result<Watermark> {
    // The directory entries of `dir` and its parent must be durable before any write is acknowledged.
    for above in dir.ancestors().skip(1).take(2).filter(|above| !above.as_os_str().is_empty()) {
        match File::open(above) {
            // We did not create this directory, so it already existed.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
            directory => directory?.sync_all()?,
        }
    }

    let temporary = dir.join("mark.new");
    let mark = Watermark::create(&temporary, &identity.store_id)?;
    durable::rename(&temporary, dir.join("mark"))?;

    Ok(mark)
}

impl Store {
    /// Builds the components that openraft drives, and returns them with the hub and the lock.
    pub(super) fn into_parts(self, config: &Config) -> Result<Parts, Error> {
        let Store { lock, disk, released, mark, encryption, recovered, raft_id } = self;
        let Recovered { index, applied, snapshots, leftover } = recovered;
        let written = index.last.map_or(0, |id| id.index + 1);
        let purged = index.purged.filter(|_| leftover);
        let (queue, _thread) =
            writer::spawn(disk.clone(), mark, written).map_err(Error::io("start the store's writer"))?;
        if let Some(purged) = purged {
            let ops = vec![Op::RemoveEntries(0..purged.index + 1)];
            let job = writer::Job { ops, moves: writer::Moves::Nothing, done: writer::Done::Lazy };
            queue.send(job).map_err(Error::io("finish deleting old log entries"))?;
        }

        let hub = Hub::new(applied.view.clone());
        let snapshots = Arc::new(Snapshots::new(config, encryption, queue.clone(), snapshots));
        let growth = SnapshotTrigger::new(config.snapshot_every_bytes);
        let too_much = growth.too_much.clone();
        let machine = Machine::new(applied, hub.clone(), snapshots.clone(), growth);
        let log = LogStore::new(index, disk.clone(), queue.clone());
        Ok(Parts { lock, disk, released, queue, hub, snapshots, too_much, machine, log, raft_id })
    }
}

pub(super) struct Parts {
    pub lock: DirectoryLock,
    pub disk: Arc<dyn Disk>,
    pub released: oneshot::Receiver<()>,
    pub queue: writer::Queue,
    pub hub: Hub,
    pub snapshots: Arc<Snapshots>,
    pub too_much: Arc<tokio::sync::Notify>,
    pub machine: Machine,
    pub log: LogStore,
    pub raft_id: u64,
}

async fn start(config: Config, store: Store) -> Result<Handle, Error> {
    let dir: PathBuf = config.dir.clone();
    let parts = store.into_parts(&config)?;
    let Parts { lock, disk, released, queue, hub, snapshots, too_much, machine, log, raft_id } = parts;
    let failed = |description: String| Error::Start(format!("{description} (store in {})", dir.display()));
    let settings = Arc::new(engine_config(&config).validate().map_err(|e| failed(e.to_string()))?);

    let election = config.election_timeout * 4;
    let network = Network::new(config.dialer.clone(), election, snapshots.encryption.clone());
    let raft = openraft::Raft::<TypeConfig, Machine>::new(raft_id, settings, network, log, machine)
        .await
        .map_err(|e| failed(e.to_string()))?;
    if config.bootstrap && !raft.is_initialized().await.map_err(|e| failed(e.to_string()))? {
        let members = BTreeMap::from([(raft_id, config.member.clone())]);
        raft.initialize(members).await.map_err(|e| failed(e.to_string()))?;
    }

    let setting = Setting {
        raft_id,
        dialer: config.dialer.clone(),
        snapshot_dir: dir.join("snapshots"),
        election,
        heartbeat_interval: config.heartbeat_interval,
    };
    let held = StoreResources { queue, released, _lock: lock };
    let handle = Handle::start(raft, setting, hub, snapshots, too_much, Arc::downgrade(&disk), held);
    drop(disk);
    if let Err(error) = handle.caught_up(START_TIMEOUT).await {
        handle.shutdown().await;
        return Err(failed(error));
    }

    Ok(handle)
}

fn engine_config(config: &Config) -> openraft::Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: "nodectl".into(),
        heartbeat_interval: millis(config.heartbeat_interval),
        election_timeout_min: millis(config.election_timeout),
        election_timeout_max: 2 * millis(config.election_timeout),
        // `heartbeats.rs` replaces this timer. Elections have their own.
        enable_tick: false,
        enable_pre_vote: Some(true),
        // A restarted leader must win a new election. The commit index is persisted lazily, so a leader
        // that resumed its old term would serve reads from a state that lacks acknowledged writes. It
        // could also reuse the id of an entry that it had replicated but not yet synced.
        enable_leader_restore: Some(false),
        // A follower whose log shrank has lost its disk, and must rejoin under a new id.
        allow_log_reversion: Some(false),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_every_entries),
        // `handle.rs` does the purging, so that the log reaches back to the older of the two snapshots.
        max_in_snapshot_log_to_keep: u64::MAX,
        // The remaining defaults affect batching, queue sizes and timing, not safety. `network.rs`
        // replaces the snapshot timeout, the chunk size and the backoff, and reads never use leases.
        ..openraft::Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inherited_descriptor_does_not_keep_a_closed_store_locked() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        let _inherited = held.0.try_clone().unwrap();
        assert!(matches!(lock(dir.path()), Err(Error::Locked { .. })));
        drop(held);
        assert!(lock(dir.path()).is_ok());
    }
}
