//! Files from the user's project that are mounted into containers.
//!
//! Their content is not in the replicated state. The client packs all of an app's files into one archive, which
//! is stored as an image that never runs. A release names it in [`AppSpec::stored_files`], so it is replicated,
//! backed up and collected like the release's own image.

use super::AppSpec;
use std::collections::BTreeMap;
use std::fmt;

/// The total size of a release's files.
pub const BYTES_MAX: u64 = 256 << 20;
/// The number of files, directories and links in a release's files.
pub const ENTRIES_MAX: usize = 100_000;

/// The directory of the stored image that holds the entries. The image becomes a layer of the container's root,
/// where the container's own /dev hides it.
pub const DIRECTORY: &str = "dev/files";

/// The directory of a synced volume that containers see.
pub const SYNCED_DIRECTORY: &str = "files";

/// Begins the note in a container's log on a synced file that both sides have changed. Servers search for it.
pub const CONFLICT_NOTE: &str = "sync conflict: ";

/// The name that keeps an app's newest upload until a release has it. Its last part makes it the app's.
pub fn image_name(app: &str) -> String {
    format!("nodectl-files/{app}:latest")
}

/// An entry of a process's `files`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileMount {
    pub source: FileSource,
    /// Inside the container, absolute. At the path of a named volume, it is that volume's initial content.
    pub path: String,
    /// Otherwise each container writes to a copy of its own.
    pub read_only: bool,
    /// Permission bits of a single file; `None` is 0644, or 0755 if the source is executable.
    pub mode: Option<u32>,
    /// Paths below a source directory that are left out.
    pub exclude: Vec<String>,
    /// The volume at the same path also gets the changes of later releases.
    pub sync: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileSource {
    /// A file or directory, as the manifest names it.
    Path(String),
    /// Text that is written in the manifest.
    Content(String),
}

impl FileMount {
    /// Its name in [`DIRECTORY`]. It must never change, because stored images have it.
    pub fn entry_name(&self) -> String {
        let (kind, text) = match &self.source {
            FileSource::Path(path) => ("path", path),
            FileSource::Content(text) => ("content", text),
        };
        let mode = self.mode.map(|mode| format!("{mode:o}")).unwrap_or_default();
        short_hash(&format!("{kind}:{mode}:{text}\0{}", self.exclude.join("\0")))
    }
}

/// Shows no content, since errors end up in CI logs.
impl fmt::Display for FileMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            FileSource::Path(path) => write!(f, "{path}:{}", self.path)?,
            FileSource::Content(text) => write!(f, "({} bytes of text):{}", text.len(), self.path)?,
        }
        if self.read_only {
            f.write_str(":ro")?;
        }
        if self.sync {
            f.write_str(" (synced)")?;
        }
        if !self.exclude.is_empty() {
            write!(f, " (without {})", self.exclude.join(", "))?;
        }
        self.mode.map_or(Ok(()), |mode| write!(f, " (mode {mode:04o})"))
    }
}

impl AppSpec {
    /// The `files` of all processes and jobs.
    pub fn file_mounts(&self) -> impl Iterator<Item = &FileMount> {
        self.all_processes().flat_map(|process| &process.container.files)
    }

    /// The entries that the stored image must have, each with one of its mounts.
    pub fn file_entries(&self) -> BTreeMap<String, &FileMount> {
        self.file_mounts().map(|file| (file.entry_name(), file)).collect()
    }
}

fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..16].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(source: FileSource, path: &str, mode: Option<u32>) -> FileMount {
        FileMount { source, path: path.into(), read_only: false, mode, exclude: Vec::new(), sync: false }
    }

    #[test]
    fn mounts_share_an_entry_only_with_the_same_source_and_mode() {
        let path = || FileSource::Path("a".into());
        let name = file(path(), "/one", None).entry_name();

        assert_eq!(name, file(path(), "/two", None).entry_name());
        assert_ne!(name, file(path(), "/one", Some(0o400)).entry_name());
        assert_ne!(name, file(FileSource::Content("a".into()), "/one", None).entry_name());
    }

    #[test]
    fn inline_content_is_not_displayed() {
        let shown = file(FileSource::Content("hunter2".into()), "/etc/key", Some(0o400)).to_string();
        assert_eq!(shown, "(7 bytes of text):/etc/key (mode 0400)");
    }
}
