//! Reads volumes as of one moment without a repository, for exports. Start with [`capture`].
//!
//! A stream cannot take back what it has sent, so the moment comes first. The first of these that works is used:
//!
//! 1. Copy every file aside (`staging.rs`), with a short pause at the end. For a reader that can start again, copy
//!    only those that were written recently, and go on as in 2.
//! 2. Copy only the changing files. The read fails if it meets another file that has changed since.
//! 3. Copy nothing. The read fails if anything changes.

use super::staging::{ENTRIES_MAX, Staging};
use super::{Draft, Moment, Obstacle, Options, Tree, Writers, flush, stage};
use crate::archive::{Content, Item};
use crate::error::{Error, Result};
use crate::snapshot::Consistency;
use crate::walk::{Entry, Stamp, fingerprint, open_at, walk};
use nodectl_base::tree::settle;
use rustic_core::jiff::Timestamp;
use rustix::fs::OFlags;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Takes each entry, with the content of a regular file. A directory comes before its entries.
pub type Visit<'a> = dyn FnMut(&Entry, Option<&File>) -> io::Result<()> + 'a;

/// A file that was written within this time is likely to be written again during the read.
const RECENT: Duration = Duration::from_secs(3600);

/// The files to copy aside. The read fails if one of the others changes before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copies {
    All,
    /// Those that were written within the last hour.
    Recent,
    /// Those that changed while they were listed.
    Changing,
}

/// A volume whose moment is chosen.
pub struct Captured {
    root: Arc<File>,
    draft: Draft,
    /// The fingerprints of the draft's files that were written recently.
    recent: BTreeSet<[u8; 16]>,
    staging: Option<Staging>,
    /// The reason that not every file has a copy.
    limitation: String,
}

/// Chooses one moment for all the open directories. Makes fewer copies than `wanted` if those do not fit.
///
/// # Errors
/// A file cannot be read, or files are changing and their writers cannot be paused for long enough.
pub fn capture(
    roots: Vec<File>,
    wanted: Copies,
    options: &Options,
    writers: &mut dyn Writers,
) -> Result<Vec<Captured>> {
    let mut volumes = roots.into_iter().map(Captured::list).collect::<Result<Vec<_>>>()?;

    let mut staged = Err(Obstacle::TooManyFiles);
    if volumes.iter().all(|volume| volume.draft.entries <= ENTRIES_MAX) {
        let sees_all_writes = volumes.iter().all(|volume| settle::stamps_mapped_writes(&volume.root));
        staged = stage_files(&volumes, if sees_all_writes { wanted } else { Copies::All }, options, writers);
    }
    if let Err(obstacle @ (Obstacle::NoSpace | Obstacle::TooSlow)) = &staged {
        volumes.iter_mut().for_each(|volume| volume.limitation = describe(obstacle, options));
        staged = stage_files(&volumes, Copies::Changing, options, writers);
    }

    match staged {
        Ok(stagings) => {
            volumes.iter_mut().zip(stagings).for_each(|(volume, staging)| volume.staging = Some(staging));
        }
        Err(Obstacle::Failed(error)) => return Err(error),
        Err(obstacle) => {
            for volume in &mut volumes {
                volume.limitation = describe(&obstacle, options);
                let hides_writes = !settle::stamps_mapped_writes(&volume.root) && writers.are_running();
                if hides_writes || !volume.draft.matches(&volume.root)? {
                    return Err(volume.torn());
                }
            }
        }
    }
    Ok(volumes)
}

impl Captured {
    /// Visits the entries as they were at the moment.
    ///
    /// # Errors
    /// A file cannot be read, `visit` fails, or a file without a copy has changed.
    pub fn read(mut self, visit: &mut Visit<'_>) -> Result<()> {
        let Some(mut staging) = self.staging.take() else { return self.read_in_place(visit) };
        let mut opener = Opener { root: &self.root, parent: None };
        for item in staging.take_items() {
            let Item { entry, content } = item?;
            match content {
                Content::Settled(copy) | Content::Unsettled(copy) => {
                    visit(&entry, Some(&copy)).map_err(Error::failed)?;
                }
                Content::None if entry.stamp.is_file() => self.read_original(&mut opener, &entry, visit)?,
                Content::None => visit(&entry, None).map_err(Error::failed)?,
            }
        }
        Ok(())
    }

    fn list(root: File) -> Result<Self> {
        let root = Arc::new(root);
        let cutoff = flush(&root)?;
        let mut draft = Draft { flushed: Some(cutoff), ..Draft::default() };
        let mut recent = BTreeSet::new();
        let recent_since = Timestamp::now().as_nanosecond() - RECENT.as_nanos().cast_signed();
        for found in walk(&root) {
            let Some(Item { entry, .. }) = draft.add(found?, cutoff)? else { continue };
            // A write sets both times. A file that was unpacked or restored has an earlier time of modification.
            let Stamp { modified, changed, .. } = entry.stamp;
            if modified == changed && changed >= recent_since && draft.entries <= ENTRIES_MAX {
                recent.insert(fingerprint(&entry));
            }
        }

        let limitation = "only the recently written ones were copied: try again".to_owned();
        Ok(Self { root, draft, recent, staging: None, limitation })
    }

    /// A draft with the files that get no copy.
    fn draft_without(&self, copies: Copies) -> Draft {
        let needs_no_copy = |file: &[u8; 16]| match copies {
            Copies::All => false,
            Copies::Recent => !self.recent.contains(file),
            Copies::Changing => true,
        };
        let settled = self.draft.settled.iter().filter(|(file, _)| needs_no_copy(file));
        let settled = settled.map(|(file, attributes)| (*file, attributes.clone())).collect();
        Draft { settled, flushed: self.draft.flushed, ..Draft::default() }
    }

    fn read_original(&self, opener: &mut Opener<'_>, entry: &Entry, visit: &mut Visit<'_>) -> Result<()> {
        let check = |file: &File| -> Result<()> {
            let stamp = Stamp::of(file).map_err(Error::file("read", &entry.path))?;
            if stamp == entry.stamp { Ok(()) } else { Err(self.torn()) }
        };

        let file = opener.open(&entry.path).map_err(|_| self.torn())?;
        check(&file)?;
        visit(entry, Some(&file)).map_err(Error::failed)?;
        check(&file)
    }

    fn read_in_place(&self, visit: &mut Visit<'_>) -> Result<()> {
        for found in walk(&self.root) {
            let mut found = found?;
            let file = match found.entry.stamp.is_file() {
                true => Some(found.open()?.ok_or_else(|| self.torn())?),
                false => None,
            };
            visit(&found.entry, file.as_ref()).map_err(Error::failed)?;
        }
        if self.draft.matches(&self.root)? { Ok(()) } else { Err(self.torn()) }
    }

    fn torn(&self) -> Error {
        Error::Failed(format!("its files are changing, and {}", self.limitation))
    }
}

fn stage_files(
    volumes: &[Captured],
    copies: Copies,
    options: &Options,
    writers: &mut dyn Writers,
) -> Result<Vec<Staging>, Obstacle> {
    let drafts: Vec<Draft> = volumes.iter().map(|volume| volume.draft_without(copies)).collect();
    let trees = volumes.iter().zip(&drafts).map(|(volume, draft)| Tree {
        root: &volume.root,
        draft,
        stamps_mapped_writes: settle::stamps_mapped_writes(&volume.root),
    });
    let mut moment = Moment {
        time: Timestamp::now(),
        consistency: Consistency::Live,
        pause: Duration::ZERO,
        warning: None,
    };
    stage(&Vec::from_iter(trees), options, writers, &mut moment)
}

fn describe(obstacle: &Obstacle, options: &Options) -> String {
    let reason = match obstacle {
        Obstacle::TooSlow => format!(
            "a pause of {:?} is too short to copy them: raise the volume's backup.max_pause, or",
            options.max_pause
        ),
        Obstacle::TooManyFiles => format!("more than {ENTRIES_MAX} are too many for a pause:"),
        Obstacle::NoSpace => "the node has too little free space for a copy: free some, or".to_owned(),
        Obstacle::NotAllowed => "its backup.max_pause is 0: raise that, or".to_owned(),
        Obstacle::CannotPause(cause) => format!("the instance could not be paused ({cause}): try again, or"),
        Obstacle::Failed(error) => format!("{error}:"),
    };
    format!("{reason} stop the app first")
}

/// Opens files by their paths. It follows no link, since the app controls the volume.
struct Opener<'a> {
    root: &'a File,
    /// The directory of the file before.
    parent: Option<(PathBuf, File)>,
}

impl Opener<'_> {
    fn open(&mut self, path: &Path) -> io::Result<File> {
        let parent_path = path.parent().unwrap_or(path);
        let parent = match self.parent.take() {
            Some(parent) if parent.0 == parent_path => parent,
            _ => {
                let mut directory = self.root.try_clone()?;
                for name in parent_path {
                    directory = open_at(&directory, name, OFlags::DIRECTORY)?;
                }
                (parent_path.to_owned(), directory)
            }
        };

        let (_, directory) = self.parent.insert(parent);
        Ok(open_at(directory, path.file_name().unwrap_or_default(), OFlags::NONBLOCK | OFlags::NOCTTY)?)
    }
}
