//! Reads volumes as of one moment without a repository, for exports. Start with [`capture`].
//!
//! A stream cannot take back what it has sent, so the moment comes first. The first of these that works is used:
//!
//! 1. Copy every file aside (`staging.rs`), with a short pause at the end.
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
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Takes each entry, with the content of a regular file. A directory comes before its entries.
pub type Visit<'a> = dyn FnMut(&Entry, Option<&File>) -> io::Result<()> + 'a;

/// A volume whose moment is chosen.
pub struct Captured {
    root: Arc<File>,
    draft: Draft,
    staging: Option<Staging>,
    /// The reason that not every file has a copy.
    limitation: String,
}

/// Chooses one moment for all the open directories.
///
/// # Errors
/// A file cannot be read, or files are changing and their writers cannot be paused for long enough.
pub fn capture(roots: Vec<File>, options: &Options, writers: &mut dyn Writers) -> Result<Vec<Captured>> {
    let mut volumes = roots.into_iter().map(Captured::list).collect::<Result<Vec<_>>>()?;

    let mut staged = Err(Obstacle::TooManyFiles);
    if volumes.iter().all(|volume| volume.draft.entries <= ENTRIES_MAX) {
        staged = stage_files(&volumes, Copies::All, options, writers);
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
        for item in staging.take_items() {
            let Item { entry, content } = item?;
            match content {
                Content::Settled(copy) | Content::Unsettled(copy) => {
                    visit(&entry, Some(&copy)).map_err(Error::failed)?;
                }
                Content::None if entry.stamp.is_file() => self.read_original(&entry, visit)?,
                Content::None => visit(&entry, None).map_err(Error::failed)?,
            }
        }
        Ok(())
    }

    fn list(root: File) -> Result<Self> {
        let root = Arc::new(root);
        let cutoff = flush(&root)?;
        let mut draft = Draft { flushed: Some(cutoff), ..Draft::default() };
        for found in walk(&root) {
            draft.add(found?, cutoff)?;
        }
        Ok(Self { root, draft, staging: None, limitation: String::new() })
    }

    fn read_original(&self, entry: &Entry, visit: &mut Visit<'_>) -> Result<()> {
        let check = |file: &File| -> Result<()> {
            let stamp = Stamp::of(file).map_err(Error::file("read", &entry.path))?;
            let is_same = fingerprint(&Entry { stamp, ..entry.clone() }) == fingerprint(entry);
            if is_same { Ok(()) } else { Err(self.torn()) }
        };

        let file = open_below(&self.root, &entry.path).map_err(|_| self.torn())?;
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Copies {
    All,
    Changing,
}

fn stage_files(
    volumes: &[Captured],
    copies: Copies,
    options: &Options,
    writers: &mut dyn Writers,
) -> Result<Vec<Staging>, Obstacle> {
    let without_files = |volume: &Captured| Draft { flushed: volume.draft.flushed, ..Draft::default() };
    let empty_drafts: Vec<Draft> = volumes.iter().map(without_files).collect();
    let trees = volumes.iter().zip(&empty_drafts).map(|(volume, empty)| Tree {
        root: &volume.root,
        draft: if copies == Copies::All { empty } else { &volume.draft },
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

/// Follows no link, since the app controls the volume.
fn open_below(root: &File, path: &Path) -> io::Result<File> {
    let mut opened = root.try_clone()?;
    for name in path {
        opened = open_at(&opened, name, OFlags::NONBLOCK | OFlags::NOCTTY)?;
    }
    Ok(opened)
}
