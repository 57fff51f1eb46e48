//! Combines the write-ahead log (`wal/`: entries, vote and log metadata) with sled (`metadata_store.rs`:
//! store identity and snapshot list).
//!
//! Nothing depends on sled alone. Each log segment carries the store's identity and snapshots are
//! self-validating, so an unreadable sled database is moved aside and rebuilt from them.

use super::disk::{Disk, Name, Op};
use super::encryption::Encryption;
use super::envelope::{Fault, Kind, open, seal};
use super::metadata_store::MetadataStore;
use super::snapshot;
use crate::error::is_out_of_space;
use crate::wal::Wal;
use bytes::Bytes;
use nodectl_base::clock;
use nodectl_proto::v1;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How often a busy log checks that it has its reserve.
const RESERVE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Parts {
    wal: Wal,
    names: MetadataStore,
    reserve_due_at: Mutex<Instant>,
}

/// An opened disk.
pub(crate) struct Opened {
    pub disk: Parts,
    pub identity: v1::StoreIdentity,
    /// Resolves when the files are closed.
    pub released: oneshot::Receiver<()>,
}

impl Parts {
    /// Opens the disk of the store in `dir`, or creates one for the server `raft_id`.
    ///
    /// # Errors
    /// `InvalidData` for corruption, with a [`Fault`] if the cause is known.
    pub fn open(
        dir: &Path,
        raft_id: u64,
        segment_bytes: u64,
        is_old: bool,
        encryption: &Encryption,
    ) -> io::Result<Opened> {
        let (log, names) = (dir.join("log"), dir.join("names"));
        let wal = match Wal::exists(&log)? {
            true => Wal::open(&log, segment_bytes)?,
            false if is_old => return Err(Fault::Damaged("the log is missing".into()).into()),
            false => Wal::create(&log, segment_bytes, new_identity(raft_id))?,
        };

        let record = wal.identity().clone();
        let identity: v1::StoreIdentity = open(Kind::Identity, Name::Identity.as_str().as_bytes(), &record)
            .map_err(|fault| fault.within("the identity in the log"))?;

        let opened = MetadataStore::open(&names).and_then(|(names, released)| {
            check_names(&names, is_old)?;
            Ok((names, released))
        });
        let opened = match opened {
            Err(e) if e.kind() == io::ErrorKind::InvalidData && (is_old || no_snapshots(dir)?) => {
                tracing::warn!(
                    error = %e,
                    "the list of snapshots can't be read: rebuilding it and keeping the \
                     old one as `names.damaged`"
                );
                made_anew(dir, &names, &record, encryption)
            }
            other => other,
        };
        let (names, released) = match opened {
            Err(e) if is_old && is_out_of_space(&e) => {
                tracing::warn!(error = %e, "the disk is full: keeping the list of snapshots in memory");
                in_memory(dir, &names, &record, encryption)?
            }
            other => other?,
        };

        if names.get(Name::Identity)?.is_some_and(|found| found != record) {
            return Err(Fault::Damaged("the list of snapshots belongs to another store".into()).into());
        }
        if !is_old {
            names.put(Name::Identity, &record)?;
        }

        Ok(Opened {
            disk: Parts { wal, names, reserve_due_at: Mutex::new(Instant::now()) },
            identity,
            released,
        })
    }

    /// See [`Wal::retire_segments`].
    pub fn retire_segments(&self) -> io::Result<()> {
        self.wal.retire_segments()
    }
}

fn new_identity(raft_id: u64) -> Bytes {
    let identity = v1::StoreIdentity {
        raft_id,
        store_id: format!("{:032x}", clock::random_u128()),
        created_at_ms: clock::now().unix_ms,
    };
    seal(Kind::Identity, Name::Identity.as_str().as_bytes(), &identity).into()
}

/// Checks that the records in sled are intact.
fn check_names(names: &MetadataStore, is_old: bool) -> io::Result<()> {
    let check = |name: Name, what: Option<Result<(), Fault>>| match what {
        // `recover.rs` reports records from a newer version.
        None | Some(Ok(()) | Err(Fault::Newer(_))) => Ok(()),
        Some(Err(fault)) => Err(io::Error::from(fault.within(&format!("the record `{}`", name.as_str())))),
    };
    let identity = names.get(Name::Identity)?;
    if identity.is_none() && is_old {
        return Err(Fault::Damaged("there is nothing in it".into()).into());
    }

    let whole = identity.map(|record| {
        open::<v1::StoreIdentity>(Kind::Identity, Name::Identity.as_str().as_bytes(), &record).map(drop)
    });
    check(Name::Identity, whole)?;

    let whole = names.get(Name::Snapshots)?.map(|record| {
        let place = Name::Snapshots.as_str().as_bytes();
        open::<v1::SnapshotPointers>(Kind::SnapshotPointers, place, &record).map(drop)
    });
    check(Name::Snapshots, whole)
}

fn no_snapshots(dir: &Path) -> io::Result<bool> {
    Ok(std::fs::read_dir(dir.join("snapshots"))?.next().is_none())
}

fn made_anew(
    dir: &Path,
    place: &Path,
    identity: &Bytes,
    encryption: &Encryption,
) -> io::Result<(MetadataStore, oneshot::Receiver<()>)> {
    let aside = dir.join("names.damaged");
    match std::fs::remove_dir_all(&aside) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    match std::fs::rename(place, &aside) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }

    let (names, released) = MetadataStore::open(place)?;
    rebuild(&names, dir, identity, encryption)?;
    Ok((names, released))
}

/// sled writes whenever it opens. Its files are deleted, since they would fall behind; the next start rebuilds them.
fn in_memory(
    dir: &Path,
    place: &Path,
    identity: &Bytes,
    encryption: &Encryption,
) -> io::Result<(MetadataStore, oneshot::Receiver<()>)> {
    match std::fs::remove_dir_all(place) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => nodectl_base::durable::sync_dir(dir)?,
    }

    let (names, released) = MetadataStore::in_memory();
    rebuild(&names, dir, identity, encryption)?;
    Ok((names, released))
}

fn rebuild(names: &MetadataStore, dir: &Path, identity: &Bytes, encryption: &Encryption) -> io::Result<()> {
    let pointers =
        v1::SnapshotPointers { snapshots: snapshot::sound_ones(&dir.join("snapshots"), encryption)? };
    let sealed = seal(Kind::SnapshotPointers, Name::Snapshots.as_str().as_bytes(), &pointers);
    names.put(Name::Snapshots, &sealed)?;
    // Written last: if the identity is missing, the rebuild runs again.
    names.put(Name::Identity, identity)
}

fn is_seldom(name: Name) -> bool {
    matches!(name, Name::Identity | Name::Snapshots)
}

impl Disk for Parts {
    /// Writes the sled records first, durably, so that the log can then drop the entries a snapshot covers.
    fn write(&self, ops: &[Op]) -> io::Result<()> {
        let seldom = |op: &Op| matches!(op, Op::Put { name, .. } if is_seldom(*name));
        if !ops.iter().any(seldom) {
            return self.wal.write(ops);
        }

        for op in ops {
            if let Op::Put { name, record } = op
                && is_seldom(*name)
            {
                self.names.put(*name, record)?;
            }
        }

        let rest: Vec<Op> = ops.iter().filter(|op| !seldom(op)).cloned().collect();
        self.wal.write(&rest)
    }

    fn sync(&self) -> io::Result<()> {
        self.wal.sync()?;

        // Not on opening, because a failed start must change nothing.
        let mut due_at = self.reserve_due_at.lock().expect("no panic while it is locked");
        if Instant::now() >= *due_at {
            self.wal.replenish_reserve();
            *due_at = Instant::now() + RESERVE_INTERVAL;
        }
        Ok(())
    }

    fn get(&self, name: Name) -> io::Result<Option<Bytes>> {
        if is_seldom(name) { self.names.get(name) } else { Ok(self.wal.get(name)) }
    }

    fn entries(&self, range: Range<u64>, limit_bytes: usize) -> io::Result<Vec<(u64, Bytes)>> {
        self.wal.entries(range, limit_bytes)
    }

    fn size_bytes(&self) -> u64 {
        self.wal.size_bytes()
    }
}
