//! A node's root-only key directory: its certificate and key, and on servers the CA key and cluster
//! key. These never enter the log or a snapshot. Each is a file of its own, unless a key service protects them
//! (`wrapping.rs`).

use super::wrapping::{self, KeyringKey, PrivateFiles, Unlocked, Wrapping};
use super::{Authority, Credentials, Error, KeySet, ServerKeys, StorageKey};
use nodectl_base::{clock, durable};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use zeroize::Zeroizing;

/// Wraps the keys that encrypt secrets. Generated with the cluster; every server has it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey(pub [u8; 32]);

impl ClusterKey {
    pub fn generate() -> Self {
        Self(clock::random_bytes())
    }
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey")
    }
}

/// The directory that holds one node's keys.
#[derive(Clone, Debug)]
pub struct Keyring {
    dir: PathBuf,
    /// The private keys of a wrapped keyring, once it is unlocked.
    unlocked: Option<Arc<Mutex<Unlocked>>>,
}

const NODE: &str = "node.pem";
/// On a worker, which cannot issue its proxy's certificate itself.
const PROXY: &str = "proxy.pem";
const AUTHORITY: &str = "authority.pem";
const AUTHORITY_KEY: &str = "authority-key.pem";
const CLUSTER_KEY: &str = "cluster-key";
const SEALING_KEY: &str = "sealing-key";
/// On a worker: see `KeySet::renewal_proof`. It is worthless once its rotation has ended.
const RENEWAL_PROOF: &str = "renewal-proof";
const RECIPIENT: &str = "recovery.pub";
/// Exists during a rotation, and then outranks the CA key and the cluster key, which cannot be replaced at once.
const ROTATION: &str = "rotation-keys";
const PRIVATE: [&str; 6] = [NODE, PROXY, AUTHORITY_KEY, CLUSTER_KEY, SEALING_KEY, ROTATION];

/// Takes the place of two plain files. Version 0.2 would generate a missing cluster key, but refuses this one.
const NOTICE: &[u8] =
    b"This key is in wrapped.json, which needs nodectl 0.3 or later. See `nodectl node keys show`.\n";

impl Keyring {
    /// # Errors
    /// The directory cannot be created.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|source| Error::Io {
            doing: "make the keyring",
            path: dir.to_owned(),
            source,
        })?;
        Ok(Self { dir: dir.to_owned(), unlocked: None })
    }

    /// Whether a node was ever enrolled here.
    pub fn is_enrolled(&self) -> bool {
        self.dir.join(NODE).exists()
    }

    /// The node's own credentials.
    ///
    /// # Errors
    /// There are none, or they are damaged.
    pub fn credentials(&self) -> Result<Credentials, Error> {
        self.read_credentials(NODE)
    }

    /// The credentials that a worker's proxy was given last, if any.
    ///
    /// # Errors
    /// They are damaged.
    pub fn proxy_credentials(&self) -> Result<Option<Credentials>, Error> {
        self.has(PROXY)?.then(|| self.read_credentials(PROXY)).transpose()
    }

    /// # Errors
    /// The file cannot be written.
    pub fn put_proxy_credentials(&self, credentials: &Credentials) -> Result<(), Error> {
        self.write(PROXY, encode_credentials(credentials).as_bytes())
    }

    fn read_credentials(&self, name: &str) -> Result<Credentials, Error> {
        let path = self.dir.join(name);
        let text = self.read(name)?;
        let damaged = |problem: String| Error::Damaged { path: path.clone(), problem };
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(&text)
            .collect::<Result<_, _>>()
            .map_err(|e| damaged(e.to_string()))?;
        let key = PrivateKeyDer::from_pem_slice(&text).map_err(|e| damaged(e.to_string()))?;
        let roots = self.roots()?;
        Credentials::new(chain, key, roots).map_err(|error| damaged(error.to_string()))
    }

    /// Atomically replaces the node's own credentials.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn put_credentials(&self, credentials: &Credentials) -> Result<(), Error> {
        let roots: String = credentials.roots().iter().map(|root| armour("CERTIFICATE", root)).collect();
        self.write(AUTHORITY, roots.as_bytes())?;
        self.write(NODE, encode_credentials(credentials).as_bytes())
    }

    /// The proof that the latest key rotation gave this worker, if any.
    pub fn renewal_proof(&self) -> Option<Vec<u8>> {
        self.read(RENEWAL_PROOF).ok()
    }

    /// # Errors
    /// The file cannot be written.
    pub fn put_renewal_proof(&self, proof: &[u8]) -> Result<(), Error> {
        self.write(RENEWAL_PROOF, proof)
    }

    /// The certificates of the cluster's CA. They are never wrapped.
    ///
    /// # Errors
    /// There are none, or they are damaged.
    pub fn roots(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let text = self.read(AUTHORITY)?;
        let path = self.dir.join(AUTHORITY);
        let roots: Vec<_> = CertificateDer::pem_slice_iter(&text)
            .collect::<Result<_, _>>()
            .map_err(|error| Error::Damaged { path: path.clone(), problem: error.to_string() })?;
        if roots.is_empty() {
            return Err(Error::Damaged { path, problem: "it holds no certificate".into() });
        }
        Ok(roots)
    }

    /// Loads the CA. Only servers have it.
    ///
    /// # Errors
    /// The keyring is not a server's, or is damaged.
    pub fn authority(&self) -> Result<Arc<Authority>, Error> {
        let path = self.dir.join(AUTHORITY_KEY);
        let key = PrivatePkcs8KeyDer::from_pem_slice(&self.read(AUTHORITY_KEY)?)
            .map_err(|error| Error::Damaged { path, problem: error.to_string() })?;
        let certificate = self.roots()?.swap_remove(0);
        Ok(Arc::new(Authority::from_parts(certificate, key.secret_pkcs8_der())?))
    }

    /// # Errors
    /// The keyring is not a server's, or is damaged.
    pub fn cluster_key(&self) -> Result<ClusterKey, Error> {
        let path = self.dir.join(CLUSTER_KEY);
        let bytes = self.read(CLUSTER_KEY)?;
        let key = bytes.as_slice().try_into();
        key.map(ClusterKey).map_err(|_| Error::Damaged { path, problem: "it is not 32 bytes long".into() })
    }

    /// The cluster key of a standalone node, generated on first use.
    ///
    /// # Errors
    /// The key is damaged, or cannot be read or written.
    pub fn own_cluster_key(&self) -> Result<ClusterKey, Error> {
        if !self.has(CLUSTER_KEY)? {
            self.write(CLUSTER_KEY, &ClusterKey::generate().0)?;
        }
        self.cluster_key()
    }

    /// The X25519 key that protects secrets in transit to this node, generated on first use.
    ///
    /// # Errors
    /// The key is damaged, or cannot be read or written.
    pub fn sealing_key(&self) -> Result<[u8; 32], Error> {
        let path = self.dir.join(SEALING_KEY);
        if !self.has(SEALING_KEY)? {
            self.write(SEALING_KEY, &clock::random_bytes::<32>())?;
        }
        let key = self.read(SEALING_KEY)?.as_slice().try_into();
        key.map_err(|_| Error::Damaged { path, problem: "it is not 32 bytes long".into() })
    }

    /// The key of the state on this node's disk. It derives from the sealing key, which every release keeps when it
    /// wraps or unwraps a keyring.
    ///
    /// # Errors
    /// As for [`Self::sealing_key`].
    pub fn storage_key(&self) -> Result<StorageKey, Error> {
        Ok(StorageKey::derive(&self.sealing_key()?))
    }

    /// Stores the CA and the cluster key, which only servers hold.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn put_server_keys(&self, authority: &Authority, cluster: &ClusterKey) -> Result<(), Error> {
        self.write(AUTHORITY, armour("CERTIFICATE", authority.certificate()).as_bytes())?;
        self.write(AUTHORITY_KEY, armour("PRIVATE KEY", authority.key_der()).as_bytes())?;
        self.write(CLUSTER_KEY, &cluster.0)
    }

    /// Loads all of a server's keys.
    ///
    /// # Errors
    /// The keyring is not a server's, or is damaged.
    pub fn key_sets(&self) -> Result<ServerKeys, Error> {
        if !self.has(ROTATION)? {
            return Ok(KeySet { authority: self.authority()?, cluster_key: self.cluster_key()? }.into());
        }

        let damaged = |problem: String| Error::Damaged { path: self.dir.join(ROTATION), problem };
        let text = Zeroizing::new(self.read(ROTATION)?);
        let stored: Vec<[Vec<u8>; 3]> =
            serde_json::from_slice(&text).map_err(|_| damaged("its keys are malformed".into()))?;
        let mut sets = stored.iter().map(|[certificate, authority_key, cluster_key]| {
            KeySet::from_parts(certificate, authority_key, cluster_key)
                .map_err(|error| damaged(error.to_string()))
        });
        let current = sets.next().ok_or_else(|| damaged("it holds no key".into()))??;
        Ok(ServerKeys { current, others: sets.collect::<Result<_, _>>()? })
    }

    /// Replaces all of a server's keys. After a crash at any point, it has either the former or these.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn put_key_sets(&self, keys: &ServerKeys) -> Result<(), Error> {
        let stored: Vec<[&[u8]; 3]> = keys
            .all()
            .map(|set| [&set.authority.certificate()[..], set.authority.key_der(), &set.cluster_key.0[..]])
            .collect();
        self.write(ROTATION, &Zeroizing::new(serde_json::to_vec(&stored).expect("bytes serialize to JSON")))?;

        self.put_server_keys(&keys.current.authority, &keys.current.cluster_key)?;
        if keys.others.is_empty() { self.remove(ROTATION) } else { Ok(()) }
    }

    /// The public recovery key generated with the cluster, kept here until the cluster state has it.
    pub fn recipient(&self) -> Option<[u8; 32]> {
        self.read(RECIPIENT).ok()?.as_slice().try_into().ok()
    }

    /// # Errors
    /// The file cannot be written.
    pub fn put_recipient(&self, key: &[u8; 32]) -> Result<(), Error> {
        self.write(RECIPIENT, key)
    }

    /// Gives access to the private keys of a wrapped keyring.
    ///
    /// # Errors
    /// The keyring is not wrapped under `key`, or is damaged.
    pub fn unlock(self, key: KeyringKey) -> Result<Self, Error> {
        let unlocked = Unlocked::read(&self.dir, key)?;
        Ok(Self { dir: self.dir, unlocked: Some(Arc::new(Mutex::new(unlocked))) })
    }

    /// Encrypts the private keys under `key`, and erases their plain files. Returns the keyring unlocked. After a
    /// crash at any point, the keys are wrapped either as before or as requested.
    ///
    /// # Errors
    /// The keyring is locked, or a file cannot be read or written.
    pub fn wrap(self, wrapping: Wrapping, key: KeyringKey) -> Result<Self, Error> {
        let mut files = PrivateFiles::new();
        for name in PRIVATE {
            if self.has(name)? {
                files.insert(name.to_owned(), Zeroizing::new(self.read(name)?));
            }
        }
        self.write_file(wrapping::FILE, &Unlocked { wrapping, key: key.clone(), files }.encode())?;

        let keyring = self.unlock(key)?;
        keyring.erase_plain_keys()?;
        Ok(keyring)
    }

    /// Stores the private keys of an unlocked keyring as plain files again.
    ///
    /// # Errors
    /// The keyring is locked, or a file cannot be written.
    pub fn store_plain(self) -> Result<(), Error> {
        let Some(unlocked) = self.wrapped(NODE)? else { return Ok(()) };
        for name in PRIVATE {
            match unlocked.files.get(name) {
                Some(content) => self.write_file(name, content)?,
                None => self.erase(name)?,
            }
        }

        // Not overwritten: a crash in the middle would leave a damaged file, which outranks the plain ones.
        let path = self.dir.join(wrapping::FILE);
        let removed = fs::remove_file(&path).and_then(|()| File::open(&self.dir)?.sync_all());
        removed.map_err(|source| Error::Io { doing: "delete", path, source })
    }

    /// Erases the plain files of an unlocked keyring, and their unfinished replacements.
    ///
    /// # Errors
    /// The keyring is locked, or a file cannot be written.
    pub fn erase_plain_keys(&self) -> Result<(), Error> {
        if self.wrapped(NODE)?.is_none() {
            return Ok(());
        }

        for name in PRIVATE {
            self.erase(&format!("{name}.tmp"))?;
            if self.read_file(name).is_ok_and(|content| content == NOTICE) {
                continue;
            }
            self.erase(name)?;
            if name == NODE || name == CLUSTER_KEY {
                self.write_file(name, NOTICE)?;
            }
        }
        Ok(())
    }

    /// Overwrites a file before deleting it, which reaches its blocks on file systems that write in place.
    fn erase(&self, name: &str) -> Result<(), Error> {
        let path = self.dir.join(name);
        let Ok(metadata) = fs::symlink_metadata(&path) else { return Ok(()) };
        let erase = || -> io::Result<()> {
            // The content behind a link is someone else's too.
            if metadata.is_file() && metadata.nlink() == 1 {
                let mut file = OpenOptions::new().write(true).open(&path)?;
                io::copy(&mut io::Read::take(io::repeat(0), metadata.len()), &mut file)?;
                file.sync_all()?;
            } else {
                tracing::warn!("{} was a link: its other name still holds the plain key", path.display());
            }
            fs::remove_file(&path)?;
            File::open(&self.dir)?.sync_all()
        };
        erase().map_err(|source| Error::Io { doing: "erase", path: path.clone(), source })
    }

    /// The wrapped keys, if `name` belongs among them.
    fn wrapped(&self, name: &str) -> Result<Option<MutexGuard<'_, Unlocked>>, Error> {
        match &self.unlocked {
            _ if !PRIVATE.contains(&name) => Ok(None),
            Some(unlocked) => Ok(Some(unlocked.lock().unwrap_or_else(PoisonError::into_inner))),
            None if Wrapping::is_present(&self.dir) => Err(Error::refused(format!(
                "the keys in {} are wrapped by a key service, and have not been unlocked",
                self.dir.display()
            ))),
            None => Ok(None),
        }
    }

    fn has(&self, name: &str) -> Result<bool, Error> {
        Ok(match self.wrapped(name)? {
            Some(unlocked) => unlocked.files.contains_key(name),
            None => self.dir.join(name).exists(),
        })
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let Some(unlocked) = self.wrapped(name)? else { return self.read_file(name) };
        unlocked.files.get(name).map(|content| content.to_vec()).ok_or_else(|| Error::Damaged {
            path: self.dir.join(wrapping::FILE),
            problem: format!("it lacks {name}"),
        })
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let Some(unlocked) = self.wrapped(name)? else { return self.write_file(name, bytes) };
        self.change_wrapped(unlocked, |files| {
            drop(files.insert(name.to_owned(), Zeroizing::new(bytes.to_vec())))
        })
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        if let Some(unlocked) = self.wrapped(name)? {
            return self.change_wrapped(unlocked, |files| drop(files.remove(name)));
        }
        let path = self.dir.join(name);
        let removed = fs::remove_file(&path).and_then(|()| File::open(&self.dir)?.sync_all());
        removed.map_err(|source| Error::Io { doing: "delete", path, source })
    }

    fn change_wrapped(
        &self,
        mut unlocked: MutexGuard<'_, Unlocked>,
        change: impl FnOnce(&mut PrivateFiles),
    ) -> Result<(), Error> {
        let mut changed = Unlocked::clone(&unlocked);
        change(&mut changed.files);

        self.write_file(wrapping::FILE, &changed.encode())?;
        *unlocked = changed;
        Ok(())
    }

    fn read_file(&self, name: &str) -> Result<Vec<u8>, Error> {
        let path = self.dir.join(name);
        fs::read(&path).map_err(|source| Error::Io { doing: "read", path, source })
    }

    fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let (path, temporary) = (self.dir.join(name), self.dir.join(format!("{name}.tmp")));
        durable::replace(&path, &temporary, 0o600, bytes).map_err(|source| Error::Io {
            doing: "write",
            path: path.clone(),
            source,
        })
    }
}

/// The certificate chain, and then the private key.
fn encode_credentials(credentials: &Credentials) -> String {
    let chain = credentials.chain().iter().map(|certificate| armour("CERTIFICATE", certificate));
    chain.chain([armour("PRIVATE KEY", credentials.key().secret_der())]).collect()
}

/// PEM (RFC 7468).
pub(super) fn armour(label: &str, der: &[u8]) -> String {
    let encoded = data_encoding::BASE64.encode(der);
    let lines: Vec<&str> =
        encoded.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).expect("base64")).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}
