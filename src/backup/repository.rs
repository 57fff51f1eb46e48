//! One restic repository in a store: its layout, its creation, and sessions of rustic_core on it.

use crate::backend::Backend;
use crate::error::{Error, Result};
use crate::key::{Key, hash, random};
use crate::lock::{Lock, Mode};
use crate::store::{Store, check_path};
use rustic_core::repofile::ConfigFile;
use rustic_core::{FileType, Id, OpenStatus, RepositoryBackends, RepositoryOptions, RusticResult};
use std::sync::Arc;
use std::time::Duration;

/// About eight packs are in memory at once, so they do not grow with the repository as rustic's do.
const DATA_PACK_BYTES: u32 = 8 << 20;
const TREE_PACK_BYTES: u32 = 1 << 20;
/// Chunks average twice this, a third of restic's, so that scattered changes upload less.
const CHUNK_BYTES_MIN: usize = 256 << 10;
const CHUNK_BYTES_MAX: usize = 2 << 20;
const ZSTD_LEVEL: i32 = 3;
/// A file counts as damaged after this many reads with the wrong content.
const READS_MAX: usize = 3;

/// The result of reading a file that is named for its hash.
pub(crate) enum Stored {
    Intact(bytes::Bytes),
    Damaged(bytes::Bytes),
    Missing,
}

impl Stored {
    pub fn content(self) -> Option<bytes::Bytes> {
        match self {
            Self::Intact(content) | Self::Damaged(content) => Some(content),
            Self::Missing => None,
        }
    }
}

/// A repository, which need not exist yet. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) path: String,
    pub(crate) key: Key,
}

impl Repository {
    /// # Errors
    /// The path is not a plain relative one.
    pub fn new(store: &Store, path: &str, key: Key) -> Result<Self> {
        Ok(Self { store: store.clone(), path: check_path(path)?.to_owned(), key })
    }

    pub(crate) fn url(&self) -> String {
        format!("{}/{}", self.store.url(), self.path)
    }

    pub(crate) fn corrupt(&self, cause: impl Into<String>) -> Error {
        Error::Corrupt { repository: self.url(), cause: cause.into() }
    }

    pub(crate) fn file(&self, kind: FileType, id: &Id) -> String {
        let (path, hex) = (&self.path, id.to_hex());
        match kind {
            FileType::Config => format!("{path}/config"),
            FileType::Pack => format!("{path}/data/{}/{}", &hex[..2], hex.as_str()),
            _ => format!("{path}/{}/{}", kind.dirname(), hex.as_str()),
        }
    }

    /// The ids and sizes of the files of one kind.
    pub(crate) fn files(&self, kind: FileType) -> Result<Vec<(Id, u32)>> {
        let files = self.store.list(&format!("{}/{}", self.path, kind.dirname()))?;
        let parse =
            |(name, size): (String, u64)| Some((name.parse().ok()?, size.try_into().unwrap_or(u32::MAX)));
        Ok(files.into_iter().filter_map(parse).collect())
    }

    /// Reads a file that is named for its hash, and repeats a read that does not match.
    pub(crate) fn read_file(&self, kind: FileType, id: &Id) -> Result<Stored> {
        let mut stored = Stored::Missing;
        for _ in 0..READS_MAX {
            match self.store.get(&self.file(kind, id), None)? {
                None => return Ok(Stored::Missing),
                Some(content) if hash(&content) == *id => return Ok(Stored::Intact(content)),
                Some(content) => stored = Stored::Damaged(content),
            }
        }
        Ok(stored)
    }

    /// Reads an index or snapshot file; `None` if it is absent or damaged.
    pub(crate) fn read_json<T: serde::de::DeserializeOwned>(
        &self,
        kind: FileType,
        id: &Id,
    ) -> Result<Option<T>> {
        let Stored::Intact(content) = self.read_file(kind, id)? else { return Ok(None) };
        Ok(self.key.decrypt_json(&content))
    }

    /// Whether the repository exists. Fails if the key does not open it.
    pub(crate) fn exists(&self) -> Result<bool> {
        let config = self.config()?;
        if config == Some(true) {
            return Ok(true);
        }

        let snapshots = self.snapshot_files()?;
        match snapshots.readable.is_empty() {
            false => Ok(true),
            true if config.is_none() && snapshots.damaged.is_empty() => Ok(false),
            true => Err(Error::WrongKey { repository: self.url() }),
        }
    }

    /// Whether the key opens the config; `None` if there is none.
    fn config(&self) -> Result<Option<bool>> {
        let config = self.store.get(&self.file(FileType::Config, &Id::default()), None)?;
        Ok(config.map(|config| self.key.decrypt_json::<ConfigFile>(&config).is_some()))
    }

    /// Creates the repository, or replaces its key file and config if they are lost. Returns the number replaced.
    pub(crate) fn create(&self) -> Result<usize> {
        if self.store.is_read_only() {
            return Ok(0);
        }
        let (existed, has_config) = (self.exists()?, self.config()? == Some(true));

        // Stock restic needs the key file, and gives up at a damaged one.
        let (mut has_key_file, mut damaged) = (false, Vec::new());
        for (id, _) in self.files(FileType::Key)? {
            match self.read_file(FileType::Key, &id) {
                Ok(Stored::Intact(_)) | Err(Error::Unavailable { .. }) => has_key_file = true,
                Ok(_) => damaged.push(id),
                Err(error) => return Err(error),
            }
        }
        if !has_key_file {
            let file = self.key.parts().1;
            self.store.put(&self.file(FileType::Key, &hash(file)), &[file.to_vec().into()])?;
            damaged.retain(|id| *id != hash(file));
        }
        damaged.iter().try_for_each(|id| self.store.delete(&self.file(FileType::Key, id)))?;

        if !has_config {
            self.store.put(&self.file(FileType::Config, &Id::default()), &[self.sealed_config()])?;
        }
        Ok(if existed { usize::from(!has_config) + usize::from(!has_key_file) } else { 0 })
    }

    /// Sessions use this instead of the stored config, which is only for stock restic.
    pub(crate) fn sealed_config(&self) -> bytes::Bytes {
        self.key.encrypt_json(&self.new_config()).into()
    }

    fn new_config(&self) -> ConfigFile {
        ConfigFile {
            chunk_size: Some(CHUNK_BYTES_MIN),
            chunk_min_size: Some(CHUNK_BYTES_MIN),
            chunk_max_size: Some(CHUNK_BYTES_MAX),
            compression: Some(ZSTD_LEVEL),
            datapack_size: Some(DATA_PACK_BYTES),
            datapack_growfactor: Some(0),
            treepack_size: Some(TREE_PACK_BYTES),
            treepack_growfactor: Some(0),
            ..ConfigFile::new(2, Id::new(random()).into(), polynomial(self.key.parts().0))
        }
    }

    /// Starts a session that cannot change the repository, which must exist.
    pub(crate) fn read(&self) -> Session {
        Session(Arc::new(Backend::new(self.clone(), None)))
    }

    /// Starts a session that holds a lock on the repository, which must exist.
    pub(crate) fn lock(&self, mode: Mode, patience: Duration) -> Result<Session> {
        if self.store.is_read_only() {
            return Ok(self.read());
        }
        Ok(Session(Arc::new(Backend::new(self.clone(), Some(Lock::acquire(self, mode, patience)?)))))
    }
}

pub(crate) struct Session(pub Arc<Backend>);

impl Session {
    pub fn repository(&self) -> &Repository {
        &self.0.repository
    }

    pub fn open(&self) -> Result<rustic_core::Repository<OpenStatus>> {
        let backends = RepositoryBackends::new(self.0.clone(), None);
        let closed = rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends);
        self.run(closed.and_then(|closed| closed.open(&self.repository().key.credentials())))
    }

    /// Takes the result of a call of rustic_core, which may have ignored a failure of the store.
    pub fn run<T>(&self, result: RusticResult<T>) -> Result<T> {
        let value = result.map_err(|error| self.0.explain(&error))?;
        self.0.failure().map_or(Ok(value), Err)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The chunker's polynomial: irreducible, of degree 53, and secret, so that the sizes of chunks reveal nothing.
/// It follows from the key, so that no backup depends on the config.
fn polynomial(key: &[u8]) -> u64 {
    const DEGREE: u32 = 53;
    let square = |value: u64, modulus: u64| {
        (0..DEGREE).rev().fold(0, |product: u64, bit| {
            let doubled = if product >> (DEGREE - 1) == 1 { product << 1 ^ modulus } else { product << 1 };
            if value >> bit & 1 == 1 { doubled ^ value } else { doubled }
        })
    };
    // The degree is prime, so it suffices that neither 0 nor 1 is a root and that x^(2^53) = x (Rabin's test).
    let is_irreducible = |candidate: u64| {
        candidate.count_ones() % 2 == 1 && (0..DEGREE).fold(2, |power, _| square(power, candidate)) == 2
    };

    let mut candidates =
        blake3::Hasher::new_derive_key("nodectl backup chunker 1").update(key).finalize_xof();
    loop {
        let mut bytes = [0; 8];
        candidates.fill(&mut bytes);
        let candidate = u64::from_le_bytes(bytes) >> (64 - DEGREE) | 1 << DEGREE | 1;
        if is_irreducible(candidate) {
            return candidate;
        }
    }
}
