//! Backs up volumes as of one moment, with a short pause or none.
//!
//! 1. Upload the settled files (`tree::settle`) straight from the volume, as a draft.
//! 2. If a second listing shows no change, the draft is the backup.
//! 3. Otherwise copy the changing files aside (`staging.rs`), pause the writers, list the volume, update the
//!    copies and resume. The backup is that listing, with content from the draft and the copies.
//! 4. If that needs too long a pause or too much space, read the files as they are, and say so.
//!
//! `parent.rs` skips all of that for volumes that have not changed since their last backup.

mod online;
mod parent;
mod staging;
pub(crate) mod stream;

use crate::archive::{self, Content, Item};
use crate::check::TreeChecker;
use crate::error::{Error, Result};
use crate::key::hash;
use crate::repository::{Repository, Session};
use crate::snapshot::{self, Consistency, LISTING_TAG, Snapshot};
use crate::walk::{Attributes, Found, fingerprint, walk_without};
use nodectl_base::tree::settle::{self, Cutoff};
use parent::Parent;
use rustic_core::jiff::{Timestamp, tz::TimeZone};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, TreeId};
use staging::{ENTRIES_MAX, Round, Staging};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const PAUSES_MAX: usize = 3;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(300);
/// Early rounds before each pause. They end sooner when one is quick, or copies nothing.
const EARLY_ROUNDS_MAX: usize = 3;

/// A volume and its repository.
pub struct Source {
    pub repository: Repository,
    pub directory: PathBuf,
    /// Paths below `directory` that the backup leaves out. A directory among them stays, empty.
    pub excluded: Vec<PathBuf>,
    /// A file with the output of the volume's dump command.
    pub dump: Option<PathBuf>,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// A private directory for copies, best on the volumes' file system. With `None`, changing files are read live.
    pub scratch: Option<PathBuf>,
    /// The free space that copies leave on that file system.
    pub reserve_bytes: u64,
    /// With zero, the writers are never paused.
    pub max_pause: Duration,
}

/// The processes that may write to the volumes.
pub trait Writers {
    fn are_running(&mut self) -> bool;

    /// Keeps them from writing until [`Writers::resume`], but for no longer than `limit`.
    ///
    /// # Errors
    /// They could not be paused; the text says why.
    fn pause(&mut self, limit: Duration) -> Result<Pause, String>;

    /// Returns whether nothing could write since the pause began.
    fn resume(&mut self) -> bool;
}

pub enum Pause {
    /// None is running, so there is no limit.
    Needless,
    /// `elapsed` is the time that freezing them took.
    Frozen { pids: Vec<i32>, elapsed: Duration },
}

/// For a directory that nothing writes to.
pub struct NoWriters;

impl Writers for NoWriters {
    fn are_running(&mut self) -> bool {
        false
    }

    fn pause(&mut self, _: Duration) -> Result<Pause, String> {
        Ok(Pause::Needless)
    }

    fn resume(&mut self) -> bool {
        true
    }
}

/// Backs up the sources as of one common moment, if that can be had, and returns a snapshot of each and any
/// warnings about the repositories. A snapshot is stored only after all that it adds was read back.
///
/// # Errors
/// A file cannot be read, or a repository cannot be written.
pub fn back_up(
    sources: &[Source],
    options: &Options,
    writers: &mut dyn Writers,
) -> Result<(Vec<Snapshot>, Vec<String>)> {
    let mut volumes = sources.iter().map(Volume::open).collect::<Result<Vec<_>>>()?;
    let mut moment = Moment {
        time: Timestamp::now(),
        consistency: Consistency::Live,
        pause: Duration::ZERO,
        warning: None,
    };

    let mut are_as_before = true;
    for volume in &volumes {
        are_as_before = are_as_before && volume.equals_parent()?;
    }
    if are_as_before {
        volumes.iter_mut().for_each(Volume::repeat_parent);
    } else {
        volumes.iter_mut().try_for_each(Volume::upload_draft)?;
        moment.time = Timestamp::now();
    }

    let are_running = writers.are_running();
    let mut is_unchanged = true;
    for volume in &volumes {
        is_unchanged = is_unchanged
            && (volume.stamps_mapped_writes || !are_running)
            && (are_as_before || volume.draft.matches(&volume.root)?);
    }

    if is_unchanged {
        moment.consistency = if are_running { Consistency::Idle } else { Consistency::Stopped };
    } else {
        let trees: Vec<Tree<'_>> = volumes.iter().map(Volume::tree).collect();
        match stage(&trees, options, writers, &mut moment) {
            Ok(stagings) => volumes
                .iter_mut()
                .zip(stagings)
                .try_for_each(|(volume, staging)| volume.upload_staged(staging))?,
            Err(Obstacle::Failed(error)) => return Err(error),
            Err(obstacle) => {
                (moment.time, moment.warning) = (Timestamp::now(), Some(obstacle.explain(options)));
                volumes.iter_mut().try_for_each(Volume::upload_live)?;
            }
        }
    }

    volumes.iter().try_for_each(Volume::check)?;
    let snapshots = volumes.iter().map(|volume| volume.publish(&moment)).collect::<Result<_>>()?;
    Ok((snapshots, volumes.into_iter().filter_map(|volume| volume.store_damage).collect()))
}

struct Moment {
    time: Timestamp,
    consistency: Consistency,
    /// The longest, including pauses that were in vain.
    pause: Duration,
    warning: Option<String>,
}

/// The reason that the volumes cannot be copied as of one moment.
#[derive(Clone, Debug)]
enum Obstacle {
    TooSlow,
    TooManyFiles,
    NoSpace,
    NotAllowed,
    CannotPause(String),
    Failed(Error),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace,
            _ => Self::Failed(Error::Failed(format!("could not copy the changing files: {error}"))),
        }
    }
}

impl Obstacle {
    fn explain(&self, options: &Options) -> String {
        let reason = match self {
            Self::TooSlow => format!(
                "the changing files could not be copied within a pause of {:?}; raise max_pause, or give a dump \
                 command",
                options.max_pause
            ),
            Self::TooManyFiles => {
                format!("more than {ENTRIES_MAX} files are too many for a pause; give a dump command")
            }
            Self::NoSpace => "the node has too little free space for a copy of the changing files".into(),
            Self::NotAllowed => "max_pause is 0".into(),
            Self::CannotPause(cause) => format!("the instance could not be paused: {cause}"),
            Self::Failed(error) => error.to_string(),
        };
        format!("files changed while they were read, so the copy is not as of one moment: {reason}")
    }
}

/// Lists the volumes and copies their changing files while no writer runs.
fn stage(
    volumes: &[Tree<'_>],
    options: &Options,
    writers: &mut dyn Writers,
    moment: &mut Moment,
) -> Result<Vec<Staging>, Obstacle> {
    let scratch = options.scratch.as_ref().ok_or(Obstacle::NoSpace)?;
    if options.max_pause.is_zero() && writers.are_running() {
        return Err(Obstacle::NotAllowed);
    }
    if volumes.iter().any(|volume| volume.draft.entries > ENTRIES_MAX) {
        return Err(Obstacle::TooManyFiles);
    }

    let create =
        |number: usize| Staging::create(scratch.join(format!("copies-{number}")), options.reserve_bytes);
    let mut stagings = (0..volumes.len()).map(create).collect::<Result<Vec<_>, _>>()?;
    let mut obstacle = Obstacle::TooSlow;
    for _ in 0..PAUSES_MAX {
        for _ in 0..EARLY_ROUNDS_MAX {
            let (round, began) = (Round::Early(Cutoff::take()), Instant::now());
            run_round(volumes, &mut stagings, round)?;
            stagings.iter_mut().try_for_each(Staging::sweep)?;
            if began.elapsed() < options.max_pause / 10 || stagings.iter().all(|staging| staging.is_idle) {
                break;
            }
        }

        match crate::priority::urgently(|| run_last_round(volumes, &mut stagings, options, writers, moment)) {
            Ok(()) => return Ok(stagings),
            Err(passing @ (Obstacle::TooSlow | Obstacle::CannotPause(_))) => obstacle = passing,
            Err(lasting) => return Err(lasting),
        }
        // Let the app work off the requests that waited, or finish starting.
        std::thread::sleep(moment.pause.max(RETRY_DELAY_MIN));
    }
    Err(obstacle)
}

fn run_last_round(
    volumes: &[Tree<'_>],
    stagings: &mut [Staging],
    options: &Options,
    writers: &mut dyn Writers,
    moment: &mut Moment,
) -> Result<(), Obstacle> {
    let pause = writers.pause(options.max_pause).map_err(Obstacle::CannotPause)?;
    let (time, mut began) = (Timestamp::now(), Instant::now());

    let (deadline, mapped, consistency) = match pause {
        Pause::Needless => (None, BTreeSet::new(), Consistency::Stopped),
        Pause::Frozen { pids, elapsed } => {
            began -= elapsed;
            let is_stamped = volumes.iter().all(|volume| volume.stamps_mapped_writes);
            let mapped = if is_stamped { BTreeSet::new() } else { settle::mapped_inodes(&pids) };
            (Some(began + options.max_pause), mapped, Consistency::Paused)
        }
    };
    let outcome = run_round(volumes, stagings, Round::Last { deadline, mapped: &mapped });
    let was_quiet = writers.resume();
    if deadline.is_some() {
        moment.pause = moment.pause.max(began.elapsed().min(options.max_pause));
    }

    outcome?;
    if !was_quiet {
        return Err(
            deadline.map_or(Obstacle::CannotPause("it kept restarting".into()), |_| Obstacle::TooSlow)
        );
    }
    (moment.time, moment.consistency) = (time, consistency);
    Ok(())
}

fn run_round(volumes: &[Tree<'_>], stagings: &mut [Staging], round: Round<'_>) -> Result<(), Obstacle> {
    volumes
        .iter()
        .zip(stagings)
        .try_for_each(|(volume, staging)| staging.run(volume.root, volume.draft, round))
}

/// A volume to stage. The files in its draft need no copy.
struct Tree<'a> {
    root: &'a Arc<File>,
    draft: &'a Draft,
    stamps_mapped_writes: bool,
}

/// The files that the first upload found.
#[derive(Default)]
struct Draft {
    /// The attributes of the regular files that it has, by their fingerprints.
    settled: BTreeMap<[u8; 16], Attributes>,
    entries: usize,
    /// Of all entries' fingerprints.
    digest: blake3::Hasher,
    has_unsettled: bool,
    /// The paths that it leaves out, as every later listing must.
    excluded: Vec<PathBuf>,
    /// The file system was flushed after this, so a file that is older needs no flush of its own.
    flushed: Option<Cutoff>,
}

impl Draft {
    fn walk(&self, root: &Arc<File>) -> impl Iterator<Item = Result<Found>> + Send + use<> {
        walk_without(root, self.excluded.clone())
    }

    /// Returns the item to upload, unless it is a file that is changing.
    fn add(&mut self, mut found: Found, cutoff: Cutoff) -> Result<Option<Item>> {
        let is_file = found.entry.stamp.is_file();
        let file = if is_file { found.open()? } else { None };
        let entry = found.entry;
        let is_settled = cutoff.follows(&entry.stamp) && file.is_some() == is_file;

        self.entries += 1;
        self.digest.update(&fingerprint(&entry));
        self.has_unsettled |= !is_settled;
        if is_file && !is_settled {
            return Ok(None);
        }

        if is_file && self.entries <= ENTRIES_MAX {
            self.settled.insert(fingerprint(&entry), entry.attributes.clone());
        }
        Ok(Some(Item { entry, content: file.map_or(Content::None, Content::Settled) }))
    }

    /// Whether every entry is as the draft has it. If so, all were like that between the two listings.
    fn matches(&self, root: &Arc<File>) -> Result<bool> {
        if self.has_unsettled {
            return Ok(false);
        }

        let mut digest = blake3::Hasher::new();
        for found in self.walk(root) {
            digest.update(&fingerprint(&found?.entry));
        }
        Ok(digest.finalize() == self.digest.finalize())
    }
}

struct Volume<'a> {
    source: &'a Source,
    root: Arc<File>,
    stamps_mapped_writes: bool,
    session: Session,
    store_damage: Option<String>,
    draft: Draft,
    /// The parent's directories, which were checked before the first upload.
    whole_trees: BTreeSet<TreeId>,
    parent: Option<Parent>,
    /// The latest upload.
    snapshot: SnapshotFile,
    /// The digest of the volume's listing, while the latest upload has exactly those files.
    listing: Option<String>,
}

impl<'a> Volume<'a> {
    fn open(source: &'a Source) -> Result<Self> {
        let root = Arc::new(File::open(&source.directory).map_err(Error::file("read", &source.directory))?);
        let (session, store_damage) = source.repository.prepare_backup()?;
        let (parent, whole_trees) = Parent::find(&session)?.unzip();
        Ok(Self {
            source,
            stamps_mapped_writes: settle::stamps_mapped_writes(&root),
            root,
            session,
            store_damage,
            draft: Draft::default(),
            whole_trees: whole_trees.unwrap_or_default(),
            parent,
            snapshot: SnapshotFile::default(),
            listing: None,
        })
    }

    fn equals_parent(&self) -> Result<bool> {
        match &self.parent {
            Some(parent) if self.stamps_mapped_writes && self.source.dump.is_none() => {
                parent.has_listing(walk_without(&self.root, self.source.excluded.clone()))
            }
            _ => Ok(false),
        }
    }

    fn repeat_parent(&mut self) {
        if let Some(parent) = self.parent.take() {
            self.listing = parent.listing().map(str::to_owned);
            self.snapshot = parent.into_repetition();
        }
    }

    fn upload_draft(&mut self) -> Result<()> {
        let cutoff = flush(&self.root)?;
        let draft = Draft { excluded: self.source.excluded.clone(), ..Draft::default() };
        let listing = draft.walk(&self.root);
        let draft = Arc::new(Mutex::new(draft));
        let shared = draft.clone();
        let add = move |found| shared.lock().expect("no panic while it is held").add(found, cutoff);
        let items = listing.filter_map(move |found| found.and_then(&add).transpose());
        let dump = self.source.dump.as_deref();
        let parent = self.parent.as_ref().map(Parent::id);
        self.snapshot = archive::upload(&self.session, Box::new(items), dump, parent)?;

        self.draft = std::mem::take(&mut *draft.lock().expect("no panic while it is held"));
        self.listing = dump.is_none().then(|| parent::name_listing(&self.draft.digest));
        Ok(())
    }

    fn tree(&self) -> Tree<'_> {
        Tree { root: &self.root, draft: &self.draft, stamps_mapped_writes: self.stamps_mapped_writes }
    }

    fn upload_staged(&mut self, mut staging: Staging) -> Result<()> {
        self.upload(staging.take_items())
    }

    fn upload_live(&mut self) -> Result<()> {
        let (cutoff, is_stamped) = (flush(&self.root)?, self.stamps_mapped_writes);
        let read = move |mut found: Found| {
            if !found.entry.stamp.is_file() {
                return Ok(Some(Item { entry: found.entry, content: Content::None }));
            }

            let Some(file) = found.open()? else { return Ok(None) };
            let is_settled = is_stamped && cutoff.follows(&found.entry.stamp);
            let content = if is_settled { Content::Settled(file) } else { Content::Unsettled(file) };
            Ok(Some(Item { entry: found.entry, content }))
        };
        let listing = self.draft.walk(&self.root);
        self.upload(Box::new(listing.filter_map(move |found| found.and_then(read).transpose())))
    }

    fn upload(&mut self, items: archive::Items) -> Result<()> {
        self.draft = Draft::default();
        self.listing = None;
        self.snapshot =
            archive::upload(&self.session, items, self.source.dump.as_deref(), Some(self.snapshot.id))?;
        Ok(())
    }

    /// Reads the index and the new directories from the store, and checks that they have every file.
    fn check(&self) -> Result<()> {
        // A volume that is being deleted looks like one whose app has removed its files.
        let inode = |metadata: io::Result<std::fs::Metadata>| metadata.ok().map(|metadata| metadata.ino());
        if inode(self.source.directory.metadata()) != inode(self.root.metadata()) {
            return Err(Error::failed("the volume was moved or removed during the backup"));
        }

        if self.whole_trees.contains(&self.snapshot.tree) {
            return Ok(());
        }

        let indexed = self.session.run(self.session.open()?.to_indexed())?;
        let mut checker = TreeChecker::new(&self.session, &indexed).trusting(self.whole_trees.clone());
        let damage = checker.find_damage(self.snapshot.tree)?;
        damage.map_or(Ok(()), |damage| Err(self.source.repository.corrupt(damage)))
    }

    fn publish(&self, moment: &Moment) -> Result<Snapshot> {
        let mut file = SnapshotFile {
            time: moment.time.to_zoned(TimeZone::UTC),
            tree: self.snapshot.tree,
            paths: self.snapshot.paths.clone(),
            summary: self.snapshot.summary.clone(),
            hostname: crate::lock::hostname(),
            program_version: concat!("nodectl ", env!("CARGO_PKG_VERSION")).into(),
            description: moment.warning.clone(),
            ..SnapshotFile::default()
        };
        let consistency = match moment.consistency {
            Consistency::Live if self.source.dump.is_some() => Consistency::Dump,
            consistency => consistency,
        };
        snapshot::tag(&mut file, &self.source.labels, consistency, moment.pause);
        if let Some(listing) = &self.listing {
            file.tags.add(format!("{LISTING_TAG}={listing}"));
        }

        let content = self.source.repository.key.encrypt_json(&file);
        file.id = hash(&content).into();
        self.session.0.write(FileType::Snapshot, &file.id, &[content.into()])?;
        Ok(Snapshot { uploaded_bytes: self.session.0.uploaded_bytes(), ..Snapshot::of(&file) })
    }
}

/// Settles every file that has not changed since the cutoff.
fn flush(root: &File) -> Result<Cutoff> {
    let cutoff = Cutoff::take();
    rustix::fs::syncfs(root)
        .map_err(|error| Error::Failed(format!("could not flush the volume's disk: {error}")))?;
    Ok(cutoff)
}
