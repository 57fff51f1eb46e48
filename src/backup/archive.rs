//! Feeds files to rustic_core's archiver, and makes sure that it skipped none.

use crate::backend::{Backend, to_rustic};
use crate::error::{Error, Result};
use crate::repository::Session;
use crate::snapshot::{DATA, DUMP};
use crate::walk::{Entry, Stamp, stored_name};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile, SnapshotId};
use rustic_core::{BackupOptions, ReadSource, ReadSourceEntry, ReadSourceOpen, RusticResult};
use rustix::fs::FileType;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

/// Pairs of a Unix mode bit and its bit in Go's `FileMode`, which restic stores.
pub(crate) const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

pub(crate) struct Item {
    pub entry: Entry,
    pub content: Content,
}

pub(crate) enum Content {
    /// It is not a regular file, or the parent snapshot has it.
    None,
    /// The file is read unless the parent snapshot has the same stamp.
    Settled(File),
    /// The content may differ from that of another file with the same stamp, so no snapshot may share it.
    Unsettled(File),
}

pub(crate) type Items = Box<dyn Iterator<Item = Result<Item>> + Send>;

/// Uploads the items and the dump. The snapshot that is returned is a draft in the session's memory.
pub(crate) fn upload(
    session: &Session,
    items: Items,
    dump: Option<&Path>,
    parent: Option<SnapshotId>,
) -> Result<SnapshotFile> {
    let mut paths = vec![Path::new("/").join(DATA)];
    paths.extend(dump.map(|_| Path::new("/").join(DUMP)));
    let items = items.map(|item| {
        let mut item = item?;
        item.entry.path = Path::new(DATA).components().chain(item.entry.path.components()).collect();
        Ok(item)
    });
    let items = Box::new(items.chain(dump.map(dump_item)));

    let mut options = BackupOptions::default().no_scan(true);
    options.parent_opts.parents.extend(parent.map(|id| id.to_hex().to_string()));
    options.parent_opts.force = parent.is_none();

    let source =
        Source { items: Mutex::new(Some(items)), tally: Tally::default(), backend: session.0.clone() };
    let repository = session.run(session.open()?.to_indexed_ids())?;
    let draft = session.run(repository.archive(&options, &source, SnapshotFile::default(), &paths));

    let tally = source.tally.lock();
    tally.failure.clone().map_or(Ok(()), Err)?;
    let draft = draft?;
    match &draft.summary {
        Some(done)
            if (done.total_files_processed, done.total_bytes_processed) == (tally.files, tally.bytes) =>
        {
            Ok(draft)
        }
        _ => Err(Error::failed("some files could not be added to the backup")),
    }
}

fn dump_item(path: &Path) -> Result<Item> {
    let file = File::open(path).map_err(Error::file("read", path))?;
    let stamp = Stamp::of(&file).map_err(Error::file("read", path))?;
    let entry = Entry { path: DUMP.into(), stamp, link_target: None, attributes: Vec::new() };
    Ok(Item { entry, content: Content::Settled(file) })
}

/// The files that rustic_core was given, and the first failure, which it would only log.
#[derive(Clone, Default)]
struct Tally(Arc<Mutex<Counts>>);

#[derive(Default)]
struct Counts {
    files: u64,
    bytes: u64,
    failure: Option<Error>,
}

impl Tally {
    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().expect("no panic while it is held")
    }

    fn fail(&self, error: Error) -> Error {
        self.lock().failure.get_or_insert(error).clone()
    }
}

struct Source {
    items: Mutex<Option<Items>>,
    tally: Tally,
    backend: Arc<Backend>,
}

impl ReadSource for Source {
    type Open = Opener;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Opener>>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let items = self.items.lock().expect("no panic while it is held").take().into_iter().flatten();
        let (tally, backend) = (self.tally.clone(), self.backend.clone());
        Box::new(items.map_while(move |item| {
            let Item { entry, content } = item.map_err(|error| tally.fail(error)).ok()?;
            if backend.failure().is_some() || tally.lock().failure.is_some() {
                return None;
            }

            let mut node = node(&entry);
            if !node.is_dir() {
                let mut counts = tally.lock();
                counts.files += 1;
                counts.bytes += node.meta.size;
            }
            let file = match content {
                Content::None => None,
                Content::Settled(file) => Some(file),
                Content::Unsettled(file) => {
                    // No file has this time of change. restic does not restore it.
                    node.meta.ctime = Some(Timestamp::now());
                    Some(file)
                }
            };

            let opener =
                Opener { file, path: entry.path.clone(), size: node.meta.size, tally: tally.clone() };
            Some(Ok(ReadSourceEntry { path: entry.path, node, open: Some(opener) }))
        }))
    }
}

struct Opener {
    file: Option<File>,
    path: PathBuf,
    size: u64,
    tally: Tally,
}

impl ReadSourceOpen for Opener {
    type Reader = io::BufReader<Reader>;

    fn open(self) -> RusticResult<Self::Reader> {
        let Self { file, path, size, tally } = self;
        let lost = || to_rustic(tally.fail(Error::Failed(format!("the upload of {path:?} was lost"))));
        let file = file.ok_or_else(lost)?;

        // The chunker reads 4 KiB at a time.
        let capacity = size.min(64 << 10) as usize;
        Ok(io::BufReader::with_capacity(capacity, Reader { file, path, offset: 0, size, tally }))
    }
}

/// Yields exactly the size that the snapshot records. A file that shrinks meanwhile is padded with zeros; its
/// stamp has changed, so that content is never part of a consistent copy.
struct Reader {
    file: File,
    path: PathBuf,
    offset: u64,
    size: u64,
    tally: Tally,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = (self.size - self.offset).min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..wanted];
        let length = match self.file.read_at(buffer, self.offset) {
            Ok(0) => {
                buffer.fill(0);
                wanted
            }
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
            Err(error) => {
                return Err(io::Error::other(self.tally.fail(Error::file("read", &self.path)(error))));
            }
        };

        self.offset += length as u64;
        Ok(length)
    }
}

fn node(entry: &Entry) -> Node {
    let stamp = &entry.stamp;
    let (kind, kind_bit) = match (&entry.link_target, stamp.kind()) {
        (Some(target), _) => (NodeType::from_link(target), 1 << 27),
        (_, FileType::Directory) => (NodeType::Dir, 1 << 31),
        (_, FileType::Fifo) => (NodeType::Fifo, 1 << 25),
        _ => (NodeType::File, 0),
    };
    let special =
        SPECIAL_BITS.iter().filter(|(unix, _)| stamp.mode & unix != 0).map(|(_, go)| go).sum::<u32>();

    let mut metadata = Metadata {
        mode: Some(stamp.mode & 0o777 | special | kind_bit),
        mtime: Some(timestamp(stamp.modified)),
        atime: Some(timestamp(stamp.modified)),
        ctime: Some(timestamp(stamp.changed)),
        uid: Some(stamp.uid),
        gid: Some(stamp.gid),
        inode: stamp.inode,
        // Only hard links need it, and it can change at a reboot.
        device_id: if stamp.is_file() && stamp.links > 1 { stamp.device } else { 0 },
        size: if stamp.is_file() { stamp.size } else { 0 },
        links: stamp.links.into(),
        ..Metadata::default()
    };
    for (name, value) in &entry.attributes {
        let name = stored_name(name);
        // rustic_core does not export the type.
        let attribute = serde_json::json!({ "name": name, "value": data_encoding::BASE64.encode(value) });
        metadata
            .extended_attributes
            .push(serde_json::from_value(attribute).expect("it has these two fields"));
    }

    Node::new_node(entry.path.file_name().unwrap_or_default(), kind, metadata)
}

/// Limited to the years 1 to 9998, beyond which restic cannot read a directory.
fn timestamp(nanoseconds: i128) -> Timestamp {
    let limited = nanoseconds.clamp(-62_135_000_000_000_000_000, 253_370_000_000_000_000_000);
    Timestamp::from_nanosecond(limited).expect("it is within the range")
}
