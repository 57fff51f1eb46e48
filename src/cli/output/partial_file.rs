//! An output file that appears under its name only once it is complete.

use rustix::fs::{AtFlags, CWD};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tempfile::{NamedTempFile, TempPath};

/// Readable only by its owner. Where the file system allows, it has no name until it is complete, so that
/// not even a killed process leaves it behind.
pub struct PartialFile {
    pub file: File,
    temporary: Option<TempPath>,
    destination: PathBuf,
}

impl PartialFile {
    pub fn create(destination: &Path) -> io::Result<Self> {
        let directory = directory_of(destination);
        let (file, temporary) = match create_unnamed(directory) {
            Ok(file) => (file, None),
            Err(_) => {
                let (file, path) = NamedTempFile::new_in(directory)?.into_parts();
                (file, Some(path))
            }
        };
        Ok(Self { file, temporary, destination: destination.to_owned() })
    }

    /// Durably replaces the destination, and returns its size in bytes.
    pub fn persist(self) -> io::Result<u64> {
        let directory = directory_of(&self.destination);
        self.file.sync_all()?;

        // A link cannot replace a file, so it takes a temporary name first.
        let unnamed = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let link = |path: &Path| -> io::Result<()> {
            Ok(rustix::fs::linkat(CWD, &unnamed, CWD, path, AtFlags::SYMLINK_FOLLOW)?)
        };
        let temporary = match self.temporary {
            Some(path) => path,
            None => tempfile::Builder::new().make_in(directory, link)?.into_temp_path(),
        };
        temporary.persist(&self.destination)?;

        // A drop box can be written but not opened.
        if let Ok(directory) = File::open(directory) {
            directory.sync_all()?;
        }
        Ok(self.file.metadata()?.len())
    }
}

#[cfg(target_os = "linux")]
fn create_unnamed(directory: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Ok(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?.into())
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed(_: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
