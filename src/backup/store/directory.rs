//! A store in a directory, which may be on a network file system.

use super::{Comparison, Files, TEMPORARY, check_path};
use crate::error::{Error, Result};
use crate::key::random;
use bytes::Bytes;
use nodectl_base::durable;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const BUFFER_BYTES: usize = 128 << 10;

pub struct Directory {
    root: PathBuf,
}

impl Directory {
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    fn error(&self, action: &str, path: &str, error: &io::Error) -> Error {
        let (store, cause) = (self.root.display().to_string(), error.to_string());
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                Error::Full { store, cause, exceeded_share_bytes: None }
            }
            ErrorKind::NotFound if !self.root.exists() => {
                Error::NoStore { store, cause: "the directory does not exist on this node".into() }
            }
            ErrorKind::StaleNetworkFileHandle | ErrorKind::TimedOut => Error::Unreachable { store, cause },
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                Error::Credentials { store, cause }
            }
            // Such as a file in its place, or a network file system that has lost its server.
            _ if !self.root.is_dir() => Error::NoStore { store, cause },
            _ => Error::Failed(format!("could not {action} {}: {error}", self.root.join(path).display())),
        }
    }

    /// `None` if the file is absent from a store that exists.
    fn optional<T>(&self, action: &str, path: &str, result: io::Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.kind() == ErrorKind::NotFound && self.root.exists() => Ok(None),
            Err(error) => Err(self.error(action, path, &error)),
        }
    }

    /// Never creates the root, whose absence means that it is not mounted.
    fn create_parents(&self, directory: &Path) -> io::Result<()> {
        let Some(parent) = directory.parent().filter(|_| directory != self.root && !directory.exists())
        else {
            return Ok(());
        };

        self.create_parents(parent)?;
        match fs::DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => File::open(parent)?.sync_all(),
        }
    }

    /// Writes a part of a file, which appears once it has `length` bytes. `upload` tells concurrent writers apart.
    ///
    /// # Errors
    /// The path leaves the store, an earlier part is missing, or the disk fails. The upload is then deleted.
    pub fn put_part(&self, path: &str, upload: u64, offset: u64, length: u64, part: &[u8]) -> Result<()> {
        let temporary = self.upload_path(check_path(path)?, upload);
        let write = || {
            self.create_parents(temporary.parent().expect("it is below the root"))?;
            let mut file = File::options().append(true).create(true).mode(0o600).open(&temporary)?;
            if file.metadata()?.len() != offset {
                return Err(io::Error::other("a part of the upload is missing"));
            }

            file.write_all(part)?;
            if offset + (part.len() as u64) < length {
                return Ok(());
            }
            file.sync_all()?;
            durable::rename(&temporary, self.root.join(path))
        };
        write().map_err(|error| {
            let _ = fs::remove_file(&temporary);
            self.error("write", path, &error)
        })
    }

    /// The BLAKE3 hash of a file as the disk has it; `None` if it does not exist.
    ///
    /// # Errors
    /// The disk fails.
    pub fn hash(&self, path: &str) -> Result<Option<[u8; 32]>> {
        let read = || {
            let file = File::open(self.root.join(path))?;
            evict(&file);
            let hash = blake3::Hasher::new().update_reader(&file)?.finalize();
            evict(&file);
            Ok(hash.into())
        };
        self.optional("read back", path, read())
    }

    fn upload_path(&self, path: &str, upload: u64) -> PathBuf {
        self.root.join(format!("{path}{TEMPORARY}{upload:016x}"))
    }

    fn write(&self, path: &Path, temporary: &Path, content: &[Bytes]) -> io::Result<()> {
        let directory = path.parent().expect("it is below the root");
        self.create_parents(directory)?;

        let file = File::options().write(true).create_new(true).mode(0o600).open(temporary)?;
        let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &file);
        content.iter().try_for_each(|piece| writer.write_all(piece))?;
        writer.flush()?;
        file.sync_all()?;

        durable::rename(temporary, path)
    }
}

impl Files for Directory {
    fn create(&self) -> Result<()> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.root);
        let synced = created.and_then(|()| File::open(self.root.parent().unwrap_or(&self.root))?.sync_all());
        synced.map_err(|error| self.error("create the directory", "", &error))
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let read = || {
            let mut file = File::open(self.root.join(path))?;
            let Range { start, end } = range.unwrap_or(0..u64::MAX);
            let length = end.min(file.metadata()?.len()).saturating_sub(start);

            let mut content = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            file.seek(SeekFrom::Start(start))?;
            file.read_exact(&mut content)?;
            Ok(content.into())
        };
        self.optional("read", path, read())
    }

    fn put(&self, path: &str, content: &[Bytes]) -> Result<()> {
        let temporary = self.upload_path(path, u64::from_le_bytes(random::<8>()));
        self.write(&self.root.join(path), &temporary, content).map_err(|error| {
            let _ = fs::remove_file(&temporary);
            self.error("write", path, &error)
        })
    }

    fn holds(&self, path: &str, content: &[Bytes]) -> Result<bool> {
        let compare = || {
            let mut file = File::open(self.root.join(path))?;
            evict(&file);

            let (mut comparison, mut buffer) = (Comparison::new(content), vec![0; BUFFER_BYTES]);
            loop {
                match file.read(&mut buffer)? {
                    0 => break,
                    length if comparison.accepts(&buffer[..length]) => {}
                    _ => return Ok(false),
                }
            }

            evict(&file);
            Ok(comparison.is_complete())
        };
        Ok(self.optional("read back", path, compare())?.unwrap_or(false))
    }

    fn delete(&self, path: &str) -> Result<()> {
        // Synced, because a prune relies on the order of its deletions.
        let file = self.root.join(path);
        let deleted = fs::remove_file(&file).and_then(|()| File::open(file.with_file_name(""))?.sync_all());
        self.optional("delete", path, deleted).map(drop)
    }

    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let (names, directories) = self.children(directory)?;
        let mut files = Vec::new();
        for name in names {
            let path = format!("{directory}/{name}");
            let metadata = self.optional("read", &path, fs::metadata(self.root.join(&path)))?;
            files.extend(metadata.map(|metadata| (name, metadata.len())));
        }

        for name in directories {
            files.extend(self.list(&format!("{directory}/{name}"))?);
        }
        Ok(files)
    }

    fn children(&self, directory: &str) -> Result<(Vec<String>, Vec<String>)> {
        let read = || {
            let (mut files, mut directories) = (Vec::new(), Vec::new());
            for entry in fs::read_dir(self.root.join(directory))? {
                let entry = entry?;
                let names = if entry.file_type()?.is_dir() { &mut directories } else { &mut files };
                names.extend(entry.file_name().into_string());
            }
            Ok((files, directories))
        };
        Ok(self.optional("list", directory, read())?.unwrap_or_default())
    }
}

/// Drops a file from the page cache: before it is read back, so that the disk is read, and after, so that backups do
/// not displace the apps' files.
fn evict(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}
