//! Private copies of the files that are changing: clones where the file system has them, or else plain copies
//! that each round brings up to date by rewriting the blocks that differ.

use super::{Draft, Obstacle};
use crate::archive::{Content, Item, Items};
use crate::error::Error;
use crate::walk::{Attributes, Entry, Found, Stamp, fingerprint};
use nodectl_base::tree::settle::Cutoff;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::Instant;

/// The listing is in memory, and reading a longer one would not fit into a pause anyway.
pub(super) const ENTRIES_MAX: usize = 250_000;
const COPIERS: usize = 4;
/// The unit of work, and the interval at which the deadline and the free space are checked.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Two of these fit into a processor's cache.
const BUFFER_BYTES: usize = 128 << 10;
const BLOCK_BYTES: usize = 8 << 10;

#[derive(Clone, Copy)]
pub(super) enum Round<'a> {
    /// The writers are running. This round only leaves less to do for the last.
    Early(Cutoff),
    /// No writer is running. Files with these inodes are copied even if their stamps are unchanged.
    Last { deadline: Option<Instant>, mapped: &'a BTreeSet<u64> },
}

/// The staged files of one volume, which are deleted when this is dropped.
pub(super) struct Staging {
    directory: PathBuf,
    free_bytes_min: u64,
    can_clone: Option<bool>,
    /// By device and inode.
    copies: BTreeMap<(u64, u64), StagedFile>,
    next_number: u64,
    /// Whether the last round found no file to copy.
    pub is_idle: bool,
    /// The last round's entries, each with the number of its copy unless the draft has its content.
    listing: Vec<(Entry, Option<u64>)>,
}

struct StagedFile {
    number: u64,
    /// The stamp that proves the copy to be current, if there is one.
    proof: Option<Stamp>,
    /// As of `proof`, since a change to them changes the stamp.
    attributes: Attributes,
}

enum Job {
    Clone(Arc<Pair>),
    Update(Arc<Pair>, Range<u64>),
}

struct Pair {
    original: File,
    copy: File,
}

impl Staging {
    /// Leaves `reserve_bytes` free, or nine tenths of the free space if that is less.
    pub fn create(directory: PathBuf, reserve_bytes: u64) -> Result<Self, Obstacle> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let free_bytes_min = reserve_bytes.min(free_bytes(&File::open(&directory)?)? / 10 * 9);
        Ok(Self {
            directory,
            free_bytes_min,
            can_clone: None,
            copies: BTreeMap::new(),
            next_number: 0,
            is_idle: false,
            listing: Vec::new(),
        })
    }

    /// Copies every file that neither the draft nor an earlier round has in its present state.
    pub fn run(&mut self, root: &Arc<File>, draft: &Draft, round: Round<'_>) -> Result<(), Obstacle> {
        let deadline = if let Round::Last { deadline, .. } = round { deadline } else { None };
        let (free_bytes_min, obstacle) = (self.free_bytes_min, OnceLock::new());
        let check = || match obstacle.get() {
            Some(obstacle) => Err(Obstacle::clone(obstacle)),
            None if deadline.is_some_and(|deadline| Instant::now() > deadline) => Err(Obstacle::TooSlow),
            None => Ok(()),
        };

        // Each queued job holds two files open.
        let (jobs, queue) = mpsc::sync_channel::<Job>(COPIERS * 4);
        let queue = Mutex::new(queue);
        let copy_all = || {
            let next = || queue.lock().expect("no panic while it is held").recv().ok();
            let mut buffers = [vec![0; BUFFER_BYTES], vec![0; BUFFER_BYTES]];
            while let Some(job) = next() {
                if let Err(error) = check().and_then(|()| job.run(free_bytes_min, &mut buffers)) {
                    let _ = obstacle.set(error);
                }
            }
        };

        let mut touched = BTreeSet::new();
        let walked = std::thread::scope(|scope| {
            (0..COPIERS).for_each(|_| drop(scope.spawn(copy_all)));
            self.walk(draft.walk(root), draft, round, &mut touched, &check, jobs)
        });

        self.is_idle = touched.is_empty();
        let outcome = walked.and_then(|()| obstacle.into_inner().map_or(Ok(()), Err));
        if outcome.is_err() {
            // Their jobs may have been dropped.
            self.copies
                .iter_mut()
                .filter(|(id, _)| touched.contains(*id))
                .for_each(|(_, copy)| copy.proof = None);
        }
        outcome
    }

    fn walk(
        &mut self,
        walk: impl Iterator<Item = Result<Found, Error>>,
        draft: &Draft,
        round: Round<'_>,
        touched: &mut BTreeSet<(u64, u64)>,
        check: &dyn Fn() -> Result<(), Obstacle>,
        jobs: mpsc::SyncSender<Job>,
    ) -> Result<(), Obstacle> {
        self.listing.clear();
        for found in walk {
            check()?;
            if self.listing.len() >= ENTRIES_MAX {
                return Err(Obstacle::TooManyFiles);
            }

            let mut found = found?;
            let is_mapped =
                matches!(round, Round::Last { mapped, .. } if mapped.contains(&found.entry.stamp.inode));
            let mut number = None;
            if let Some(attributes) = draft.settled.get(&fingerprint(&found.entry)).filter(|_| !is_mapped) {
                found.entry.attributes = attributes.clone();
            } else if let Some(copy) = self.current_copy(&found.entry.stamp)
                && !is_mapped
            {
                found.entry.attributes.clone_from(&copy.attributes);
                number = Some(copy.number);
            } else if found.entry.stamp.is_file() {
                let Some(original) = found.open().map_err(Error::from)? else { continue };
                let stamp = found.entry.stamp;
                let id = (stamp.device, stamp.inode);

                let is_current = !is_mapped && self.current_copy(&stamp).is_some();
                if !is_current && touched.insert(id) {
                    let is_flushed = draft.flushed.is_some_and(|cutoff| cutoff.follows(&stamp));
                    self.copy(original, &found.entry, is_flushed, round, &jobs)?;
                }
                number = self.copies.get(&id).map(|copy| copy.number);
            }
            self.listing.push((found.entry, number));
        }
        Ok(())
    }

    fn current_copy(&self, stamp: &Stamp) -> Option<&StagedFile> {
        self.copies.get(&(stamp.device, stamp.inode)).filter(|copy| copy.proof == Some(*stamp))
    }

    /// `is_flushed`: the file has not changed since its whole file system was flushed.
    fn copy(
        &mut self,
        original: File,
        entry: &Entry,
        is_flushed: bool,
        round: Round<'_>,
        jobs: &mpsc::SyncSender<Job>,
    ) -> Result<(), Obstacle> {
        let stamp = &entry.stamp;
        let (id, is_early) = ((stamp.device, stamp.inode), matches!(round, Round::Early(_)));
        let is_settled = matches!(round, Round::Early(cutoff) if cutoff.follows(stamp));
        let can_clone = self.can_clone(&original)?;
        // Cloning writes a file's dirty pages first, which is best done before the pause.
        if !is_flushed && (is_settled || can_clone && is_early) {
            original.sync_data()?;
        }
        if can_clone && is_early && !is_settled {
            self.copies.remove(&id);
            return Ok(());
        }

        // Replacing the extents of an earlier clone is slower than making another.
        let earlier = self.copies.get(&id).filter(|_| !can_clone).map(|copy| copy.number);
        let number = earlier.unwrap_or(self.next_number);
        self.next_number += 1;
        self.copies.insert(
            id,
            StagedFile { number, proof: is_settled.then_some(*stamp), attributes: entry.attributes.clone() },
        );
        let copy =
            File::options().read(true).write(true).create(true).truncate(false).open(self.path(number))?;

        let send = |job| jobs.send(job).map_err(|error| Obstacle::Failed(Error::failed(error)));
        if can_clone {
            return send(Job::Clone(Arc::new(Pair { original, copy })));
        }
        let growth = original.metadata()?.blocks().saturating_sub(copy.metadata()?.blocks()) * 512;
        if free_bytes(&copy)? < self.free_bytes_min.saturating_add(growth) {
            return Err(Obstacle::NoSpace);
        }

        copy.set_len(stamp.size)?;
        let pair = Arc::new(Pair { original, copy });
        let mut starts = (0..stamp.size).step_by(SEGMENT_BYTES as usize);
        starts.try_for_each(|start| {
            send(Job::Update(pair.clone(), start..stamp.size.min(start + SEGMENT_BYTES)))
        })
    }

    fn can_clone(&mut self, original: &File) -> io::Result<bool> {
        if self.can_clone.is_none() {
            let probe = File::create(self.directory.join("probe"))?;
            self.can_clone = Some(rustix::fs::ioctl_ficlone(&probe, original).is_ok());
        }
        Ok(self.can_clone == Some(true))
    }

    /// Deletes the copies that the last round, which must have been complete, did not use.
    pub fn sweep(&mut self) -> io::Result<()> {
        let used: BTreeSet<u64> = self.listing.iter().filter_map(|(_, number)| *number).collect();
        self.copies.retain(|_, copy| used.contains(&copy.number));

        for file in fs::read_dir(&self.directory)? {
            let file = file?;
            let number = file.file_name().to_str().and_then(|name| name.parse().ok());
            if !number.is_some_and(|number| used.contains(&number)) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// The volume as the last round found it. The items are valid while `self` lives.
    pub fn take_items(&mut self) -> Items {
        let directory = self.directory.clone();
        Box::new(std::mem::take(&mut self.listing).into_iter().map(move |(entry, number)| {
            let copy = number.map(|number| File::open(copy_path(&directory, number))).transpose();
            let copy = copy.map_err(Error::file("read the copy of", &entry.path))?;
            Ok(Item { entry, content: copy.map_or(Content::None, Content::Unsettled) })
        }))
    }

    fn path(&self, number: u64) -> PathBuf {
        copy_path(&self.directory, number)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Job {
    fn run(&self, free_bytes_min: u64, [new, old]: &mut [Vec<u8>; 2]) -> Result<(), Obstacle> {
        let (pair, range) = match self {
            Self::Clone(pair) => {
                return Ok(rustix::fs::ioctl_ficlone(&pair.copy, &pair.original).map_err(io::Error::from)?);
            }
            Self::Update(pair, range) => (pair, range),
        };
        if free_bytes(&pair.copy)? < free_bytes_min {
            return Err(Obstacle::NoSpace);
        }
        let is_new = is_hole(&pair.copy, range);
        if is_new && is_hole(&pair.original, range) {
            return Ok(());
        }

        for offset in range.clone().step_by(BUFFER_BYTES) {
            let length = (range.end - offset).min(BUFFER_BYTES as u64) as usize;
            let (new, old) = (&mut new[..length], &mut old[..length]);
            match pair.original.read_exact_at(new, offset) {
                // It has shrunk, so a later round copies it again.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                read => read?,
            }
            if is_new {
                old.fill(0);
            } else {
                pair.copy.read_exact_at(old, offset)?;
            }
            write_differences(&pair.copy, new, old, offset)?;
        }
        Ok(())
    }
}

fn write_differences(copy: &File, new: &[u8], old: &[u8], offset: u64) -> io::Result<()> {
    let block = |start: usize| start..new.len().min(start + BLOCK_BYTES);
    let mut start = 0;
    while start < new.len() {
        let mut end = start;
        while end < new.len() && new[block(end)] != old[block(end)] {
            end = block(end).end;
        }

        copy.write_all_at(&new[start..end], offset + start as u64)?;
        start = end + BLOCK_BYTES;
    }
    Ok(())
}

fn is_hole(file: &File, range: &Range<u64>) -> bool {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(range.start)) {
        Ok(data) => data >= range.end,
        Err(error) => error == rustix::io::Errno::NXIO,
    }
}

fn copy_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(number.to_string())
}

fn free_bytes(file: &File) -> io::Result<u64> {
    let space = rustix::fs::fstatvfs(file)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}
