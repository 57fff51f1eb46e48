//! Rebuilds a data directory from an archive: a base backup, and the WAL up to the last commit before a time.

use super::chunks::{Chunk, PARALLEL, in_parallel};
use super::data::{WAL, check_space};
use super::history::History;
use super::records::{Commit, Scan, Scanner};
use super::windows::{self, Base, Route, Window};
use super::{DataDirectory, Position, SEGMENT_BYTES, segment_name, segment_start};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::snapshot::Snapshot;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// The instructions for Postgres that go with a new data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    pub timeline: u32,
    /// The start of the last record to replay; `None` to stop as soon as the data is consistent.
    pub last_lsn: Option<u64>,
}

#[derive(Debug)]
pub struct Restored {
    pub recovery: Recovery,
    /// Names the damaged base backups that were passed over.
    pub warnings: Vec<String>,
}

/// The part of an archive that can be restored.
#[derive(Debug)]
pub struct ArchiveSurvey {
    /// Oldest first, like the windows.
    pub bases: Vec<Snapshot>,
    pub windows: Vec<Window>,
    /// The end of the WAL that a restore can reach.
    pub reach: Option<Position>,
    /// The time of the newest WAL that lies past a hole.
    pub unreachable_ms: Option<u64>,
}

/// The content of an archive.
struct Listing {
    snapshots: Vec<Snapshot>,
    bases: Vec<Base>,
    histories: Vec<History>,
    chunks: Vec<Chunk>,
    damaged: Vec<Chunk>,
}

impl Listing {
    fn routes(&self) -> Vec<Route<'_>> {
        windows::routes(&self.bases, &self.histories, &self.chunks)
    }

    fn survey(&self) -> ArchiveSurvey {
        let routes = self.routes();
        let unreachable = |chunks: &[Chunk]| windows::unreachable_ms(&routes, chunks);
        ArchiveSurvey {
            bases: self.snapshots.clone(),
            windows: windows::windows(&routes),
            reach: windows::reach(&routes),
            unreachable_ms: unreachable(&self.chunks).max(unreachable(&self.damaged)),
        }
    }
}

impl Repository {
    /// Lists the archive, without reading its data.
    ///
    /// # Errors
    /// The store fails, or the key is wrong.
    pub fn survey_archive(&self) -> Result<ArchiveSurvey> {
        Ok(self.list_archive()?.survey())
    }

    /// Creates the data directory `name` in `volume` as of `at_us`, or of the archive's end if that is earlier.
    /// A hole counts as the end unless `refuses_hole`. `volume` must be out of every app's reach.
    ///
    /// # Errors
    /// The archive does not cover that time or is damaged, or the store or the disk fails.
    pub fn restore_database(
        &self,
        at_us: u64,
        refuses_hole: bool,
        volume: &Path,
        name: &str,
        reserve_bytes: u64,
    ) -> Result<Restored> {
        let listing = self.list_archive()?;
        let ArchiveSurvey { windows, unreachable_ms, .. } = listing.survey();
        let is_past_end = windows.last().is_none_or(|last| last.until_ms < at_us / 1000);
        if refuses_hole && is_past_end && unreachable_ms.is_some() {
            return Err(self.corrupt("WAL is missing before the requested time"));
        }

        let (target, mut warnings) = (volume.join(name), Vec::new());
        let mut failure = Error::NotFound(format!("the archive {} does not cover that time", self.url()));

        for route in windows::choose(&listing.routes(), at_us / 1000) {
            match self.restore(&route.base.id, &target) {
                Ok(_) => {
                    let data = DataDirectory::open(volume, name)?;
                    let commit = self.fetch_wal(&data, route, &listing.chunks, at_us, reserve_bytes)?;
                    return Ok(Restored { recovery: name_segments(&data, route, commit)?, warnings });
                }
                // An older base backup leads to the same time, with more WAL.
                Err(error @ Error::Corrupt { .. }) => {
                    warnings.push(format!("passed over a base backup: {error}"));
                    failure = error;
                }
                Err(error) => return Err(error),
            }
            if target.exists() {
                fs::remove_dir_all(&target).map_err(Error::file("delete", &target))?;
            }
        }
        Err(failure)
    }

    fn list_archive(&self) -> Result<Listing> {
        let snapshots = self.snapshots()?;
        let bases: Vec<Base> = snapshots.iter().filter_map(Base::of).collect();
        let (chunks, damaged) = self.list_wal()?;

        let timelines: BTreeSet<u32> =
            chunks.iter().map(|chunk| chunk.timeline).chain(bases.iter().map(|base| base.timeline)).collect();
        let histories =
            timelines.into_iter().map(|timeline| self.history_of(timeline)).collect::<Result<_>>()?;
        Ok(Listing { snapshots, bases, histories, chunks, damaged })
    }

    /// Downloads segments until one has a commit after `at_us`, and returns the commit before that.
    fn fetch_wal(
        &self,
        data: &DataDirectory,
        route: Route<'_>,
        chunks: &[Chunk],
        at_us: u64,
        reserve_bytes: u64,
    ) -> Result<Option<Commit>> {
        let (mut address, mut scanner) = (route.base.wal_end(), Scanner::new(route.base.stop_lsn, at_us));
        let mut is_done = |address: u64, bytes: &[u8]| match scanner.scan(address, bytes) {
            Scan::Invalid => Err(self.corrupt(format!("the WAL after {address:X} is invalid"))),
            scan => Ok(scan == Scan::Done),
        };

        let last = address.saturating_sub(SEGMENT_BYTES)..address;
        let own = data.read_wal(route.base.timeline, last.clone())?;
        let own = own.ok_or_else(|| self.corrupt("a base backup lacks its WAL"))?;
        let chain = match is_done(last.start, &own)? {
            true => Vec::new(),
            false => windows::chain(route.history, chunks, address),
        };

        let read = |link: &(Chunk, u64, u64)| self.read_chunk(&link.0);
        let contents = chain.chunks(PARALLEL).flat_map(|group| in_parallel(group, &read));
        let mut segment: Vec<u8> = Vec::new();
        for ((chunk, start, end), content) in chain.iter().zip(contents) {
            segment
                .extend_from_slice(&content?[(start - chunk.start) as usize..(end - chunk.start) as usize]);
            if is_done(address, &segment)? {
                break;
            }
            if segment.len() as u64 == SEGMENT_BYTES {
                save_segment(data, address, &std::mem::take(&mut segment), reserve_bytes)?;
                address += SEGMENT_BYTES;
            }
        }

        save_segment(data, address, &segment, reserve_bytes)?;
        Ok(scanner.last_commit)
    }
}

/// A segment's name depends on the timeline of the last commit, which is not known while it is downloaded.
fn provisional_name(address: u64) -> String {
    format!("{address:016X}.fetched")
}

fn save_segment(data: &DataDirectory, address: u64, bytes: &[u8], reserve_bytes: u64) -> Result<()> {
    let mut file = data.create_in_wal(&provisional_name(address))?;
    let saved = check_space(&file, SEGMENT_BYTES, reserve_bytes).and_then(|()| file.write_all(bytes));
    saved.map_err(Error::file("write to", Path::new(WAL)))
}

/// Gives the downloaded segments their names, and drops the WAL after `commit`.
fn name_segments(data: &DataDirectory, route: Route<'_>, commit: Option<Commit>) -> Result<Recovery> {
    // Postgres writes a wrong history if it stops before its target timeline begins.
    let timeline = commit.map_or(route.base.timeline, |commit| route.history.owner(commit.start));
    let (history, end) = (route.history.until(timeline), commit.map_or(0, |commit| commit.end));
    let directory = data.path.join(WAL);

    let finish = |path: &Path, address: u64| -> io::Result<()> {
        if address >= end {
            return fs::remove_file(path);
        }
        let file = File::options().write(true).open(path)?;
        if address == segment_start(end) {
            file.set_len(end - address)?;
        }
        file.set_len(SEGMENT_BYTES)?;
        fs::rename(path, directory.join(segment_name(history.owner(address + SEGMENT_BYTES - 1), address)))
    };
    let mut address = route.base.wal_end();
    while directory.join(provisional_name(address)).exists() {
        let path = directory.join(provisional_name(address));
        finish(&path, address).map_err(Error::file("write to", Path::new(WAL)))?;
        address += SEGMENT_BYTES;
    }

    data.write_history(&history)?;
    Ok(Recovery { timeline, last_lsn: commit.map(|commit| commit.start) })
}
