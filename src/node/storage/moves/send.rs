//! The source's side of one round: lists the changes to a tree, which an app may be writing to.

use super::blocks::{self, WINDOW_BYTES};
use super::pages::{ChangedFiles, ChangedPages, PAGE_BYTES};
use bytes::Bytes;
use nodectl_base::tree::settle::{Cutoff, stamps_mapped_writes};
use nodectl_base::tree::{Entry, Found, Stamp, Walk};
use nodectl_proto::v1::volume_copy_change::Kind;
use nodectl_proto::v1::{
    VolumeCopyAttribute, VolumeCopyBatch, VolumeCopyChange, VolumeCopyEntry, VolumeCopyRange,
};
use prost::Message;
use rustix::fs::FileType;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A smaller file is sent whole, which saves the round trip of a comparison.
const COMPARED_BYTES_MIN: u64 = 128 << 10;

pub(super) struct Sender {
    /// Leaves the hashes empty, because the destination reads [`Sender::open_file`] itself.
    pub(super) is_local: bool,
    /// The changes since the previous round, where they are known.
    pub(super) changed: ChangedFiles,
    walk: Walk,
    /// `None` if no later round may rely on the stamps of this one.
    cutoff: Option<Cutoff>,
    /// The file system that was flushed after the cutoff. Another may be mounted inside the volume.
    flushed_device: u64,
    starts_listing: bool,
    /// The entries of the previous round that the walk has not reached.
    previous: VecDeque<Sent>,
    sent: VecDeque<Sent>,
    /// The first path of each inode that has several, and whether it was unchanged.
    linked: BTreeMap<(u64, u64), (PathBuf, bool)>,
    pending: VecDeque<Kind>,
    file: Option<OpenFile>,
}

/// An entry as the destination has it.
struct Sent {
    path: PathBuf,
    stamp: Stamp,
    hard_link_target: Option<PathBuf>,
    /// Any later change shows in its stamp.
    is_settled: bool,
}

struct OpenFile {
    file: File,
    size: u64,
    /// The end of the part that has been compared.
    position: u64,
    wanted_offsets: VecDeque<u64>,
    changed_pages: VecDeque<u64>,
}

impl Sender {
    /// `previous` is the last round, if the destination has all of it.
    pub(super) fn start(root: File, previous: Option<Sender>, is_final: bool) -> io::Result<Self> {
        let cutoff = (!is_final && stamps_mapped_writes(&root)).then(Cutoff::take);
        if cutoff.is_some() {
            rustix::fs::syncfs(&root)?;
        }

        Ok(Self {
            is_local: false,
            changed: ChangedFiles::new(),
            flushed_device: Stamp::of(&root)?.device,
            walk: Walk::new(&Arc::new(root)),
            cutoff,
            starts_listing: previous.is_none(),
            previous: previous.map_or_else(VecDeque::new, |previous| previous.sent),
            sent: VecDeque::new(),
            linked: BTreeMap::new(),
            pending: VecDeque::new(),
            file: None,
        })
    }

    /// The next batch, which exceeds `bytes_max` by at most one change.
    pub(super) fn read(&mut self, wanted_offsets: Vec<u64>, bytes_max: usize) -> io::Result<VolumeCopyBatch> {
        if let Some(file) = &mut self.file {
            file.wanted_offsets.extend(wanted_offsets);
        }

        let starts_listing = std::mem::take(&mut self.starts_listing);
        let mut changes = Vec::new();
        let mut bytes = 0;
        while let Some(kind) = self.next_change()? {
            let needs_reply = matches!(kind, Kind::Hashes(_));
            let change = VolumeCopyChange { kind: Some(kind) };
            bytes += change.encoded_len();
            changes.push(change);
            if needs_reply || bytes >= bytes_max {
                return Ok(VolumeCopyBatch { changes, starts_listing, is_last: false });
            }
        }
        Ok(VolumeCopyBatch { changes, starts_listing, is_last: true })
    }

    pub(super) fn open_file(&self) -> Option<&File> {
        self.file.as_ref().map(|open| &open.file)
    }

    fn next_change(&mut self) -> io::Result<Option<Kind>> {
        loop {
            if let Some(change) = self.pending.pop_front() {
                return Ok(Some(change));
            }
            if let Some(file) = &mut self.file {
                let change = file.next_change(self.is_local)?;
                if matches!(change, Kind::CloseFile(_)) {
                    self.file = None;
                }
                return Ok(Some(change));
            }
            match self.walk.next() {
                Some(found) => self.visit(found?)?,
                None => {
                    return Ok(self.previous.pop_front().map(|gone| Kind::Remove(path_bytes(&gone.path))));
                }
            }
        }
    }

    fn visit(&mut self, mut found: Found) -> io::Result<()> {
        while let Some(gone) = self.previous.pop_front_if(|old| old.path < found.entry.path) {
            self.pending.push_back(Kind::Remove(path_bytes(&gone.path)));
        }
        let mut old = self.previous.pop_front_if(|old| old.path == found.entry.path);

        // The destination may replace a changed file, so its other paths must be linked again.
        let stamp = found.entry.stamp;
        let first = self.linked.get(&inode(&stamp)).filter(|_| has_hard_links(&stamp));
        let is_link_intact = first.is_none_or(|(_, is_unchanged)| *is_unchanged);
        let hard_link_target = first.map(|(path, _)| path.clone());
        let unchanged = old.take_if(|old| {
            old.is_settled && old.stamp == stamp && old.hard_link_target == hard_link_target && is_link_intact
        });
        if let Some(unchanged) = unchanged {
            self.remember(unchanged, true);
            return Ok(());
        }

        if stamp.is_file() && hard_link_target.is_none() {
            let Some(file) = found.open()? else {
                self.pending.push_back(Kind::Remove(path_bytes(&found.entry.path)));
                return Ok(());
            };
            self.file = Some(OpenFile::new(file, found.entry.stamp.size));
        }

        let entry = found.entry;
        let is_same_inode = old.is_some_and(|old| inode(&old.stamp) == inode(&entry.stamp));
        let mut wire = to_wire(&entry, hard_link_target.as_deref(), is_same_inode);
        if let Some(pages) = self.changed.remove(&entry.stamp.inode)
            && let Some(file) = &mut self.file
            && is_same_inode
            && file.size >= COMPARED_BYTES_MIN
        {
            file.skip_unchanged(&pages);
            wire.is_patch = true;
        }
        self.pending.push_back(Kind::Entry(wire));

        let is_settled = entry.stamp.device == self.flushed_device
            && self.cutoff.is_some_and(|cutoff| cutoff.follows(&entry.stamp));
        self.remember(Sent { path: entry.path, stamp: entry.stamp, hard_link_target, is_settled }, false);
        Ok(())
    }

    fn remember(&mut self, sent: Sent, is_unchanged: bool) {
        if has_hard_links(&sent.stamp) {
            self.linked.entry(inode(&sent.stamp)).or_insert_with(|| (sent.path.clone(), is_unchanged));
        }
        self.sent.push_back(sent);
    }
}

impl OpenFile {
    fn new(file: File, size: u64) -> Self {
        let position = if size < COMPARED_BYTES_MIN { size } else { 0 };
        Self {
            file,
            size,
            position,
            wanted_offsets: blocks::offsets(0, position).collect(),
            changed_pages: VecDeque::new(),
        }
    }

    fn skip_unchanged(&mut self, pages: &ChangedPages) {
        self.position = pages.tracked_bytes.min(self.size);
        self.changed_pages = pages.offsets.range(..self.position).copied().collect();
    }

    fn next_change(&mut self, is_local: bool) -> io::Result<Kind> {
        if let Some(offset) = self.changed_pages.pop_front() {
            let end = self.size.min(offset + PAGE_BYTES);
            return Ok(Kind::Data(range(offset, end, blocks::read(&self.file, offset, end)?)));
        }
        if let Some(offset) = self.wanted_offsets.pop_front() {
            let block = blocks::read(&self.file, offset, self.size)?;
            return Ok(Kind::Data(range(offset, offset + block.len() as u64, block)));
        }
        if self.position == self.size {
            return Ok(Kind::CloseFile(true));
        }

        let start = self.position;
        self.position = blocks::next_with_data(&self.file, start, self.size)?;
        if self.position > start {
            return Ok(Kind::Hole(range(start, self.position, Vec::new())));
        }

        self.position = self.size.min(start + WINDOW_BYTES);
        let hashes = if is_local { Vec::new() } else { blocks::hashes(&self.file, start, self.position)? };
        Ok(Kind::Hashes(range(start, self.position, hashes)))
    }
}

fn inode(stamp: &Stamp) -> (u64, u64) {
    (stamp.device, stamp.inode)
}

fn has_hard_links(stamp: &Stamp) -> bool {
    stamp.links > 1 && stamp.kind() != FileType::Directory
}

fn range(start: u64, end: u64, content: Vec<u8>) -> VolumeCopyRange {
    VolumeCopyRange { offset: start, length: end - start, content: content.into() }
}

fn path_bytes(path: &Path) -> Bytes {
    Bytes::copy_from_slice(path.as_os_str().as_bytes())
}

fn to_wire(entry: &Entry, hard_link_target: Option<&Path>, is_same_inode: bool) -> VolumeCopyEntry {
    let stamp = &entry.stamp;
    let attributes = entry.attributes.iter().map(|(name, value)| VolumeCopyAttribute {
        name: Bytes::copy_from_slice(name),
        value: Bytes::copy_from_slice(value),
    });
    VolumeCopyEntry {
        path: path_bytes(&entry.path),
        mode: stamp.mode,
        uid: stamp.uid,
        gid: stamp.gid,
        size: stamp.size,
        modified_seconds: stamp.modified_at().tv_sec,
        modified_nanos: stamp.modified_at().tv_nsec,
        attributes: attributes.collect(),
        symlink_target: entry.link_target.as_deref().map_or_else(Bytes::new, path_bytes),
        hard_link_target: hard_link_target.map_or_else(Bytes::new, path_bytes),
        is_same_inode,
        is_patch: false,
    }
}
