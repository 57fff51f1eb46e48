//! Backs up a running Postgres database without a pause. Its files are read as they change, and the WAL that
//! was written meanwhile is added, so that the snapshot starts by itself.

use super::parent::Parent;
use super::{Draft, Moment, Source, Volume};
use crate::archive::{self, Content, Item, Items};
use crate::error::{Error, Result};
use crate::postgres::data::{LABEL, WAL};
use crate::postgres::{BackupEnd, Base, DataDirectory, SEGMENT_BYTES};
use crate::repository::Repository;
use crate::snapshot::{Consistency, Snapshot};
use crate::walk::{Entry, Found, Stamp};
use nodectl_base::tree::settle::Cutoff;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Node, SnapshotFile, SnapshotSummary};
use rustix::fs::MemfdFlags;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

impl Repository {
    /// The caller has run `pg_backup_start`, and `stop` runs `pg_backup_stop`. Returns the snapshot, and a
    /// warning if the repository was damaged.
    ///
    /// # Errors
    /// A file cannot be read, the repository cannot be written, or `stop` fails.
    pub fn back_up_database(
        &self,
        data: DataDirectory,
        mut labels: BTreeMap<String, String>,
        stop: impl FnOnce() -> Result<BackupEnd>,
    ) -> Result<(Snapshot, Option<String>)> {
        let (session, store_damage) = self.prepare_backup()?;
        let (parent, whole_trees) = Parent::find(&session)?.unzip();
        let cutoff = Cutoff::take();
        let items =
            data.entries().filter_map(move |found| found.and_then(|it| to_item(it, cutoff)).transpose());
        let files = archive::upload(&session, Box::new(items), None, parent.as_ref().map(Parent::id))?;

        // A second upload, since rustic_core lists ahead of its reads, and all reads must precede the stop.
        let (end, data) = (stop()?, Arc::new(data));
        let (timeline, segments) = end.wal()?;
        let wal = archive::upload(&session, wal_items(&data, &end)?, None, None)?;
        for start in segments.step_by(SEGMENT_BYTES as usize) {
            data.needed_segment(timeline, start)?;
        }

        let (indexed, mut summary) =
            (session.run(session.open()?.to_indexed_ids())?, SnapshotSummary::default());
        let either = |_: &Node, _: &Node| Ordering::Equal;
        let tree = session.run(indexed.merge_trees(&[files.tree, wal.tree], &either, &mut summary))?;
        drop(indexed);

        labels.extend(Base::labels(timeline, end.stop_lsn, end.time_ms));
        let source = Source {
            repository: self.clone(),
            directory: data.path.clone(),
            excluded: Vec::new(),
            dump: None,
            labels,
        };
        let volume = Volume {
            source: &source,
            root: data.root.clone(),
            stamps_mapped_writes: false,
            session,
            store_damage,
            parent,
            listing: None,
            draft: Draft::default(),
            whole_trees: whole_trees.unwrap_or_default(),
            snapshot: SnapshotFile { tree, ..files },
        };
        volume.check()?;

        let moment = Moment {
            time: Timestamp::now(),
            consistency: Consistency::Live,
            pause: Duration::ZERO,
            warning: None,
        };
        Ok((volume.publish(&moment)?, volume.store_damage))
    }
}

/// Postgres does not map its files, so their stamps need no flush.
fn to_item(mut found: Found, cutoff: Cutoff) -> Result<Option<Item>> {
    if !found.entry.stamp.is_file() {
        return Ok(Some(Item { entry: found.entry, content: Content::None }));
    }

    let Some(file) = found.open()? else { return Ok(None) };
    let is_settled = cutoff.follows(&found.entry.stamp);
    let content = if is_settled { Content::Settled(file) } else { Content::Unsettled(file) };
    Ok(Some(Item { entry: found.entry, content }))
}

/// The root, `backup_label`, `pg_wal` and the segments in it.
fn wal_items(data: &Arc<DataDirectory>, end: &BackupEnd) -> Result<Items> {
    let directory = |path: &str, file: &File| -> Result<Item> {
        Ok(Item { entry: entry(path.into(), file)?, content: Content::None })
    };
    let (root, wal) = (directory("", &data.root)?, directory(WAL, data.wal_directory())?);

    let created = rustix::fs::memfd_create(LABEL, MemfdFlags::CLOEXEC);
    let mut file = File::from(created.map_err(Error::file("create", Path::new(LABEL)))?);
    file.write_all(end.label.as_bytes()).map_err(Error::file("write", Path::new(LABEL)))?;
    let mut label = entry(LABEL.into(), &file)?;
    let Stamp { uid, gid, .. } = root.entry.stamp;
    label.stamp = Stamp { uid, gid, mode: 0o100_600, links: 1, ..label.stamp };
    let label = Item { entry: label, content: Content::Unsettled(file) };

    let ((timeline, segments), data) = (end.wal()?, data.clone());
    let segments = segments.step_by(SEGMENT_BYTES as usize).map(move |start| -> Result<Item> {
        let (name, file) = data.needed_segment(timeline, start)?;
        Ok(Item { entry: entry(Path::new(WAL).join(name), &file)?, content: Content::Unsettled(file) })
    });
    Ok(Box::new([root, label, wal].into_iter().map(Ok).chain(segments)))
}

fn entry(path: PathBuf, file: &File) -> Result<Entry> {
    let stamp = Stamp::of(file).map_err(Error::file("read", &path))?;
    Ok(Entry { path, stamp, link_target: None, attributes: Vec::new() })
}
