//! Makes a mirror equal to an uploaded list of files. An unchanged entry costs one lookup and no system call.
//!
//! An unchanged file keeps its time, as it does in a cached `COPY`. Each checkout of a commit has new times, and a file
//! with another time could not be shared between releases.

use super::index::{Index, Kind, Stored};
use crate::executor::{Failure, Result, fail};
use crate::layer::ENTRIES_MAX;
use nodectl_project::file_list::{Body, ENTRY_BYTES, Hash, Header};
use nodectl_project::source::check_depth;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The header of a directory that the list leaves out.
const IMPLIED_PARENT: Header =
    Header { path: PathBuf::new(), mode: 0o755, modified: 0, body: Body::Directory };

/// Every path is below a directory that this upload has listed, so no link is followed.
pub(super) struct Update<'a> {
    index: &'a mut Index,
    /// Holds the replaced entries until the end, because their content may have moved.
    spare: PathBuf,
    displaced: usize,
    /// The host path and the size of some content. It has all content only once a file has moved or was copied.
    sources: BTreeMap<Hash, (PathBuf, u64)>,
    has_all_sources: bool,
    /// The directory of the last entry.
    parent: Vec<u8>,
    listed: usize,
    bytes_left: u64,
}

impl<'a> Update<'a> {
    /// `spare` is an empty directory on the same file system.
    pub fn begin(index: &'a mut Index, spare: PathBuf, max_bytes: u64) -> Self {
        index.upload += 1;
        Self {
            index,
            spare,
            displaced: 0,
            sources: BTreeMap::new(),
            has_all_sources: false,
            parent: Vec::new(),
            listed: 0,
            bytes_left: max_bytes,
        }
    }

    pub fn add(&mut self, header: &Header, content: &mut dyn Read) -> Result<()> {
        let path = header.path.as_os_str().as_bytes();
        let last_slash = path.iter().rposition(|byte| *byte == b'/');
        let parent = &path[..last_slash.unwrap_or(0)];
        if last_slash == Some(0) {
            fail!("its name leaves the directory");
        }
        check_name(&path[last_slash.map_or(0, |slash| slash + 1)..])?;

        if parent != self.parent {
            check_depth(&header.path)?;
            self.enter(parent)?;
        }
        self.place(path, header, content)
    }

    /// Removes the entries that were not listed.
    pub fn finish(mut self) -> io::Result<()> {
        let unlisted = self.index.files.iter().filter(|(_, stored)| stored.upload != self.index.upload);
        let unlisted: Vec<Vec<u8>> = unlisted.map(|(path, _)| path.clone()).collect();
        unlisted.iter().try_for_each(|path| self.displace(path))
    }

    /// An ignore file can exclude a directory, and include a file in it.
    fn enter(&mut self, directory: &[u8]) -> Result<()> {
        let mut end = 0;
        for name in directory.split(|byte| *byte == b'/').filter(|_| !directory.is_empty()) {
            check_name(name)?;
            let path = &directory[..end + name.len()];
            end = path.len() + 1;

            match self.index.files.get(path).filter(|stored| stored.upload == self.index.upload) {
                Some(Stored { kind: Kind::Directory, .. }) => {}
                Some(_) => fail!("it is not in a directory"),
                None => self.place(path, &IMPLIED_PARENT, &mut io::empty())?,
            }
        }
        self.parent = directory.to_vec();
        Ok(())
    }

    fn place(&mut self, path: &[u8], header: &Header, content: &mut dyn Read) -> Result<()> {
        let upload = self.index.upload;
        let mode = header.mode & 0o7777;
        let old = self.index.files.get_mut(path);
        if old.as_ref().is_some_and(|old| old.upload == upload) || self.listed == ENTRIES_MAX {
            fail!("it is listed twice, or the source has more than {ENTRIES_MAX} files");
        }
        self.listed += 1;

        if let Some(old) = old.filter(|old| is_same(&old.kind, &header.body)) {
            let size_bytes = old.kind.size_bytes();
            old.upload = upload;
            if std::mem::replace(&mut old.mode, mode) != mode {
                self.index.results().clear();
                set_mode(&self.index.host_path(path), header)?;
            }
            return self.charge(size_bytes);
        }

        self.index.results().clear();
        self.displace(path)?;
        let host = self.index.host_path(path);
        let kind = self.create(&host, &header.body, content)?;
        set_mode(&host, header)?;
        set_time(&host, header.modified)?;
        self.index.files.insert(path.to_vec(), Stored { kind, mode, upload });
        Ok(())
    }

    fn create(&mut self, host: &Path, body: &Body, content: &mut dyn Read) -> Result<Kind> {
        Ok(match body {
            Body::Directory => {
                self.charge(0)?;
                fs::create_dir(host)?;
                Kind::Directory
            }
            Body::Link(target) => {
                self.charge(0)?;
                std::os::unix::fs::symlink(target, host)?;
                Kind::Link(target.clone())
            }
            &Body::Known(hash) => {
                let (source, size_bytes) =
                    self.source(&hash).ok_or(Failure("its content is unknown".into()))?;
                self.charge(size_bytes)?;
                io::copy(&mut File::open(source)?, &mut File::create_new(host)?)?;
                Kind::File { hash, size_bytes }
            }
            &Body::Content(size_bytes) => {
                self.charge(size_bytes)?;
                let mut output = Hashing(File::create_new(host)?, blake3::Hasher::new());
                if io::copy(&mut content.take(size_bytes), &mut output)? < size_bytes {
                    fail!("the upload ends in the middle of it");
                }
                Kind::File { hash: output.1.finalize().into(), size_bytes }
            }
        })
    }

    fn source(&mut self, wanted: &Hash) -> Option<(PathBuf, u64)> {
        if !std::mem::replace(&mut self.has_all_sources, true) {
            for (path, stored) in &self.index.files {
                if let Kind::File { hash, size_bytes } = stored.kind {
                    self.sources.insert(hash, (self.index.host_path(path), size_bytes));
                }
            }
        }
        self.sources.get(wanted).cloned()
    }

    /// Moves an old entry out of the way, with everything below it.
    fn displace(&mut self, path: &[u8]) -> io::Result<()> {
        if !self.index.files.contains_key(path) {
            return Ok(());
        }
        self.index.results().clear();
        let moved = self.spare.join(self.displaced.to_string());
        self.displaced += 1;
        fs::rename(self.index.host_path(path), &moved)?;

        let prefix = [path, b"/"].concat();
        let after = self.index.files.range(prefix.clone()..).map(|(other, _)| other);
        let mut names: Vec<Vec<u8>> = after.take_while(|other| other.starts_with(&prefix)).cloned().collect();
        names.push(path.to_vec());
        for name in names {
            if let Some(Stored { kind: Kind::File { hash, size_bytes }, .. }) = self.index.files.remove(&name)
            {
                let mut host = moved.clone().into_os_string();
                host.push(OsStr::from_bytes(&name[path.len()..]));
                self.sources.insert(hash, (host.into(), size_bytes));
            }
        }
        Ok(())
    }

    fn charge(&mut self, size_bytes: u64) -> Result<()> {
        let Some(left) = self.bytes_left.checked_sub(size_bytes.saturating_add(ENTRY_BYTES)) else {
            fail!("the source exceeds its disk limit; for a build, raise it with --disk");
        };
        self.bytes_left = left;
        Ok(())
    }
}

fn check_name(name: &[u8]) -> Result<()> {
    if matches!(name, b"" | b"." | b"..") {
        fail!("its name leaves the directory");
    }
    Ok(())
}

fn is_same(stored: &Kind, listed: &Body) -> bool {
    match (stored, listed) {
        (Kind::Directory, Body::Directory) => true,
        (Kind::Link(old), Body::Link(new)) => old.as_os_str() == new.as_os_str(),
        (Kind::File { hash, .. }, Body::Known(known)) => hash == known,
        _ => false,
    }
}

fn set_mode(host: &Path, header: &Header) -> io::Result<()> {
    match header.body {
        Body::Link(_) => Ok(()),
        _ => fs::set_permissions(host, Permissions::from_mode(header.mode & 0o7777)),
    }
}

fn set_time(host: &Path, modified: i64) -> io::Result<()> {
    let time = Timespec { tv_sec: modified, tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, host, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// The node hashes the content itself, so that no file is stored under another's hash.
struct Hashing(File, blake3::Hasher);

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.0.write(bytes)?;
        self.1.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
