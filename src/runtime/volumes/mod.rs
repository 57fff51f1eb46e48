//! Manages this node's volume directories and their ownership records.
//!
//! ```text
//!  DATA/volumes/TENANT/APP/NAME.SLOT/record   ownership record (`Claim`)
//!                                    data/    the content, ids unshifted (`runtime/rootfs/mounts.rs`)
//!                                    shared   present if several containers may mount it
//!              .trash/KIND-MS-NUMBER/         deleted volumes (`trash.rs`)
//!              .scratch/DRILL/NAME/           the volumes of a restore drill (`scratch.rs`)
//!  DATA/volume-ledger/                         the volumes that have held data (`ledger.rs`)
//! ```
//!
//! Handles the on-disk layout and the creation and removal of volumes; every step is crash-safe.
//! `agent::volumes` decides which volumes to create or remove. All operations block.

mod inodes;
mod ledger;
mod scratch;
mod space;
mod staging;
mod trash;

pub use {inodes::is_low_on_inodes, space::is_full};
pub use {ledger::Presence, space::DiskSpace, staging::Incoming, staging::Scratch, trash::TrashEntry};

use crate::rootfs::mounts::{CONTENT, SHARED};
use crate::rootfs::remove::remove_all;
use nodectl_base::durable;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessName, TenantName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const RECORD: &str = "record";

/// A volume directory's ownership record. Written at creation, and again when a restored cluster confirms the
/// volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub app: AppKey,
    pub name: String,
    pub slot: u32,
    pub process: ProcessName,
    /// The log index of the volume's record; distinguishes volumes with the same name.
    pub made_at: u64,
    pub created_at_ms: u64,
    /// The incarnation of the last cluster that knew the volume.
    pub incarnation: u64,
    /// The node that held the volume then; identifies a directory copied from another node. Absent in older
    /// records.
    #[serde(default)]
    pub node: String,
}

impl Claim {
    pub fn of(record: &VolumeRecord, incarnation: u64) -> Self {
        Claim {
            app: record.key.app.clone(),
            name: record.key.name.clone(),
            slot: record.key.slot,
            process: record.process.clone(),
            made_at: record.modified,
            created_at_ms: record.created_at.unix_ms,
            incarnation,
            node: record.node.to_string(),
        }
    }

    /// Whether the volume was created on another node and moved here manually.
    pub fn is_from_elsewhere(&self, own: NodeId) -> bool {
        !self.node.is_empty() && self.node != own.to_string()
    }

    pub fn key(&self) -> VolumeKey {
        VolumeKey { app: self.app.clone(), name: self.name.clone(), slot: self.slot }
    }

    /// Whether the claim and `record` describe the same volume, regardless of cluster incarnation and of renames.
    pub fn is_of(&self, record: &VolumeRecord) -> bool {
        let is_same = |record: &VolumeRecord| self.key() == record.key && self.made_at == record.modified;
        self.created_at_ms == record.created_at.unix_ms
            && (is_same(record) || record.former_records().any(|former| is_same(&former)))
    }
}

/// A volume's disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub files: u64,
}

impl Usage {
    /// Measures a volume's content.
    pub fn of(content: &Path) -> Self {
        let mut usage = Usage::default();
        measure(content, &mut usage);
        usage
    }
}

/// The volumes of one data directory. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Volumes {
    root: PathBuf,
    ledger_lock: Arc<Mutex<()>>,
    /// Has one weak reference for each copy that is arriving.
    receivers: Arc<()>,
    may_empty_trash: Arc<std::sync::atomic::AtomicBool>,
    evicted: Arc<std::sync::Mutex<Vec<VolumeRecord>>>,
    pub node: NodeId,
}

impl Volumes {
    pub fn new(data_dir: &Path, node: NodeId) -> Self {
        Self {
            root: data_dir.join("volumes"),
            ledger_lock: Arc::default(),
            receivers: Arc::default(),
            may_empty_trash: Arc::new(true.into()),
            evicted: Arc::default(),
            node,
        }
    }

    pub fn data_dir(&self) -> &Path {
        self.root.parent().expect("it was joined to the data directory")
    }

    /// The directory of all volumes, which may be a disk of its own. It exists once a volume does.
    pub fn directory(&self) -> &Path {
        &self.root
    }

    pub fn folder(&self, key: &VolumeKey) -> PathBuf {
        let AppKey { tenant, app } = &key.app;
        self.root.join(tenant.as_str()).join(app.as_str()).join(format!("{}.{}", key.name, key.slot))
    }

    /// Returns a volume's directory, creating it if needed. Any other volume at that path must have been
    /// removed first.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn prepare(&self, record: &VolumeRecord, incarnation: u64) -> io::Result<PathBuf> {
        let directory = self.folder(&record.key);
        let claim = Claim::of(record, incarnation);
        if self.claim(&record.key)?.as_ref() == Some(&claim) {
            self.install_staged(record)?;
            return Ok(directory);
        }

        // Accessible to root only: the files inside may have any owner and mode.
        let parent = directory.parent().expect("it has an app");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        write_json(&directory.join(RECORD), &claim)?;

        for dir in [&directory, parent, parent.parent().expect("it has a tenant"), &self.root] {
            File::open(dir)?.sync_all()?;
        }

        self.install_staged(record)?;
        Ok(directory)
    }

    /// Whether several containers may mount the volume.
    pub fn is_shared(&self, key: &VolumeKey) -> bool {
        self.folder(key).join(SHARED).exists()
    }

    /// Lifts or restores the rule of one writer for a prepared volume. Every start sets it, so it needs no sync.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn set_shared(&self, key: &VolumeKey, is_shared: bool) -> io::Result<()> {
        let marker = self.folder(key).join(SHARED);
        match (self.is_shared(key), is_shared) {
            (false, true) => fs::write(marker, ""),
            (true, false) => fs::remove_file(marker),
            _ => Ok(()),
        }
    }

    /// Reads the ownership record of a volume directory.
    ///
    /// # Errors
    /// Disk I/O fails, or the record is unreadable; such a directory is left untouched.
    pub fn claim(&self, key: &VolumeKey) -> io::Result<Option<Claim>> {
        read_json(&self.folder(key).join(RECORD))
    }

    /// Lists all volumes on this node.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn list(&self) -> io::Result<Vec<Claim>> {
        let mut found = Vec::new();
        for tenant in folders(&self.root)? {
            let Ok(tenant_name) = TenantName::new(&tenant) else { continue };
            for app in folders(&self.root.join(&tenant))? {
                let Ok(app_name) = AppName::new(&app) else { continue };
                let app_key = AppKey { tenant: tenant_name.clone(), app: app_name };
                for volume in folders(&self.root.join(&tenant).join(&app))? {
                    let Some((name, slot)) = volume.rsplit_once('.') else { continue };
                    let Ok(slot) = slot.parse() else { continue };

                    let key = VolumeKey { app: app_key.clone(), name: name.to_owned(), slot };
                    match self.claim(&key) {
                        // Left by a crash before the record was written, so it holds no data.
                        Ok(None) => {}
                        Ok(Some(claim)) if claim.key() == key => found.push(claim),
                        Ok(Some(_)) => tracing::warn!(volume = %key, "its record names another volume"),
                        Err(error) => {
                            tracing::warn!(volume = %key, %error, "its record cannot be read: it is left alone");
                        }
                    }
                }
            }
        }

        Ok(found)
    }

    /// Records that a restored cluster also knows the volume.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn vouch(&self, claim: &Claim, incarnation: u64) -> io::Result<()> {
        self.vouch_at(&self.folder(&claim.key()), claim, incarnation)
    }

    fn vouch_at(&self, dir: &Path, claim: &Claim, incarnation: u64) -> io::Result<()> {
        write_json(&dir.join(RECORD), &Claim { incarnation, node: self.node.to_string(), ..claim.clone() })
    }

    /// The disk usage of a volume's content; `None` if it was never mounted.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn usage(&self, key: &VolumeKey) -> io::Result<Option<Usage>> {
        let content = self.folder(key).join(CONTENT);
        match fs::symlink_metadata(&content) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
            Ok(_) => Ok(Some(Usage::of(&content))),
        }
    }
}

/// `None` if the file does not exist.
fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces a file atomically and durably.
fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    durable::replace(path, &path.with_extension("new"), 0o666, &serde_json::to_vec(value)?)
}

/// The names of the subdirectories of `dir`; empty if it does not exist.
fn folders(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            names.extend(entry.file_name().into_string());
        }
    }

    names.sort_unstable();
    Ok(names)
}

/// Sums the usage of a directory that a container may be changing. Skips entries that vanish, and those
/// nested beyond the maximum path length.
fn measure(dir: &Path, usage: &mut Usage) {
    let mut linked = BTreeSet::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(meta) = entry.path().symlink_metadata() else { continue };
            let counted = meta.nlink() < 2 || meta.is_dir() || linked.insert(meta.ino());
            if counted {
                usage.bytes += meta.blocks() * 512;
                usage.files += 1;
            }
            if meta.is_dir() {
                left.push(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::time::Timestamp;

    fn record(name: &str, modified: u64) -> VolumeRecord {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").expect("a name") };
        VolumeRecord {
            key: VolumeKey { app, name: name.into(), slot: 2 },
            process: ProcessName::new("db").expect("a name"),
            node: NodeId(1),
            created_at: Timestamp::from_unix_ms(1000),
            modified,
            former_apps: Vec::new(),
        }
    }

    fn content(volumes: &Volumes, key: &VolumeKey) -> PathBuf {
        let content = volumes.folder(key).join(CONTENT);
        fs::create_dir_all(&content).expect("made");
        content
    }

    #[test]
    fn volume_directory_keeps_its_claim_until_trashed_and_deleted() {
        let dir = tempfile::tempdir().expect("tempdir");
        let volumes = Volumes::new(dir.path(), NodeId(1));
        assert_eq!(volumes.list().expect("empty"), []);
        volumes.empty_trash(Timestamp::default()).expect("no trash is no fault");
        let (data, logs) = (record("data", 7), record("logs", 8));
        for record in [&data, &logs] {
            volumes.prepare(record, 1).expect("made");
            volumes.prepare(record, 1).expect("made before");
        }
        assert_eq!(volumes.list().expect("two"), [Claim::of(&data, 1), Claim::of(&logs, 1)]);
        assert!(volumes.list().expect("two")[0].is_of(&data));
        assert!(!Claim::of(&data, 1).is_of(&record("data", 9)), "another volume of the name");
        volumes.vouch(&Claim::of(&data, 1), 2).expect("vouched");
        assert_eq!(volumes.claim(&data.key).expect("read").map(|claim| claim.incarnation), Some(2));

        fs::write(content(&volumes, &data.key).join("file"), "x").expect("written");
        let now = Timestamp::from_unix_ms(5000);
        volumes.set_aside(&data.key, false, now).expect("set aside");
        volumes.set_aside(&logs.key, true, now).expect("set aside");
        assert_eq!(volumes.list().expect("none"), []);
        let trash = || folders(&dir.path().join("volumes/.trash")).expect("read").len();
        volumes.empty_trash(now).expect("emptied");
        assert_eq!(trash(), 1, "what is held stays");
        volumes.empty_trash(Timestamp::from_unix_ms(5001)).expect("emptied");
        assert_eq!(trash(), 0);
    }

    #[test]
    fn unreadable_record_does_not_lose_the_volume_directory() {
        let dir = tempfile::tempdir().expect("tempdir");
        let volumes = Volumes::new(dir.path(), NodeId(1));
        let data = record("data", 7);
        let directory = volumes.prepare(&data, 1).expect("made");
        fs::write(directory.join(RECORD), "{").expect("damaged");
        assert_eq!(volumes.list().expect("left out"), []);
        assert!(volumes.prepare(&data, 1).is_err(), "it was taken over");
        assert!(directory.is_dir());
    }

    #[test]
    fn usage_counts_hard_links_once() {
        let dir = tempfile::tempdir().expect("tempdir");
        let volumes = Volumes::new(dir.path(), NodeId(1));
        let key = record("data", 7).key;
        assert_eq!(volumes.usage(&key).expect("none"), None);

        let content = content(&volumes, &key);
        assert_eq!(volumes.usage(&key).expect("empty"), Some(Usage::default()));
        fs::write(content.join("a"), vec![1; 100_000]).expect("written");
        let one = volumes.usage(&key).expect("one").expect("there");
        assert!(one.bytes >= 100_000 && one.files == 1, "{one:?}");

        fs::hard_link(content.join("a"), content.join("b")).expect("linked");
        assert_eq!(volumes.usage(&key).expect("one"), Some(one));
    }
}
