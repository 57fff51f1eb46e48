//! The file that holds a keyring's private keys when a key service protects them.
//!
//! ```text
//!   key service ──unwraps──► keyring key ──decrypts──► node key, sealing key, CA key, cluster key
//! ```
//! The service sees only the keyring key, and is needed only at start. Everything is in one file, so that turning
//! wrapping on or changing the service is one rename. `node` runs the service's commands.

use super::Error;
use chacha20poly1305::aead::Aead;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use data_encoding::BASE64;
use nodectl_base::clock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

pub(super) const FILE: &str = "wrapped.json";
const FORMAT: u32 = 1;

/// The shell commands that reach a key service. Each reads standard input and writes standard output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCommands {
    pub wrap: String,
    pub unwrap: String,
}

/// A keyring key as the key service has wrapped it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrapping {
    pub commands: KeyCommands,
    /// The output of the wrap command.
    pub wrapped_key: Vec<u8>,
}

impl Wrapping {
    /// Reads the wrapping of the keyring in `dir`; `None` if its keys are plain or it does not exist.
    ///
    /// # Errors
    /// The file is unreadable or damaged.
    pub fn read(dir: &Path) -> Result<Option<Self>, Error> {
        Stored::read(dir)?.map(|stored| stored.wrapping()).transpose()
    }

    pub fn is_present(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }
}

/// Encrypts the private keys of one keyring. It is never on a disk in the clear.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyringKey(Zeroizing<[u8; 32]>);

impl KeyringKey {
    pub fn generate() -> Self {
        Self(Zeroizing::new(clock::random_bytes()))
    }

    /// Base64, which services that take only text accept too.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(BASE64.encode(&self.0[..]))
    }

    /// Ignores surrounding white space, since most programs end their output with a newline.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        let bytes = Zeroizing::new(BASE64.decode(text.trim_ascii()).ok()?);
        <[u8; 32]>::try_from(&bytes[..]).ok().map(|key| Self(Zeroizing::new(key)))
    }

    /// Whether `bytes` hold this key as it is, or merely encoded.
    pub fn is_visible_in(&self, bytes: &[u8]) -> bool {
        let text = self.to_text();
        let encoded = Zeroizing::new(BASE64.encode(text.as_bytes()));
        let forms: [&[u8]; 3] = [&self.0[..], text.as_bytes(), encoded.as_bytes()];
        forms.into_iter().any(|form| bytes.windows(form.len()).any(|window| window == form))
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        let key: [u8; 32] = *self.0;
        XChaCha20Poly1305::new(&key.into())
    }
}

impl fmt::Debug for KeyringKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyringKey")
    }
}

/// By the name of its plain file, the content of each.
pub(super) type PrivateFiles = BTreeMap<String, Zeroizing<Vec<u8>>>;

/// The decrypted content of the file.
#[derive(Clone)]
pub(super) struct Unlocked {
    pub wrapping: Wrapping,
    pub key: KeyringKey,
    pub files: PrivateFiles,
}

impl Unlocked {
    pub fn read(dir: &Path, key: KeyringKey) -> Result<Self, Error> {
        let stored = Stored::read(dir)?.ok_or_else(|| Error::refused("this node's keys are not wrapped"))?;
        let nonce = <[u8; 24]>::try_from(stored.decode(&stored.nonce)?);
        let nonce = nonce.map_err(|_| stored.damaged("its nonce is not 24 bytes long"))?;

        let ciphertext = stored.decode(&stored.keys)?;
        let plaintext = key.cipher().decrypt(&nonce.into(), ciphertext.as_slice()).map_err(|_| {
            Error::refused(format!("the unwrapped key does not decrypt {}", stored.path.display()))
        })?;
        let plaintext = Zeroizing::new(plaintext);
        let files: BTreeMap<String, Vec<u8>> =
            serde_json::from_slice(&plaintext).map_err(|_| stored.damaged("its keys are malformed"))?;

        let files = files.into_iter().map(|(name, content)| (name, Zeroizing::new(content))).collect();
        Ok(Self { wrapping: stored.wrapping()?, key, files })
    }

    /// The text of the file, encrypted with a fresh nonce.
    pub fn encode(&self) -> Vec<u8> {
        let files: BTreeMap<&str, &[u8]> =
            self.files.iter().map(|(name, content)| (name.as_str(), content.as_slice())).collect();
        let plaintext = Zeroizing::new(serde_json::to_vec(&files).expect("bytes serialize to JSON"));
        let nonce = clock::random_bytes::<24>();
        let ciphertext = self.key.cipher().encrypt(&nonce.into(), plaintext.as_slice());

        let stored = Stored {
            path: PathBuf::new(),
            format: FORMAT,
            wrap_command: self.wrapping.commands.wrap.clone(),
            unwrap_command: self.wrapping.commands.unwrap.clone(),
            wrapped_key: BASE64.encode(&self.wrapping.wrapped_key),
            nonce: BASE64.encode(&nonce),
            keys: BASE64.encode(&ciphertext.expect("keys are shorter than 256 GiB")),
        };
        serde_json::to_vec_pretty(&stored).expect("strings serialize to JSON")
    }
}

impl fmt::Debug for Unlocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Unlocked")
    }
}

/// The file's fields. Bytes are in Base64.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(skip)]
    path: PathBuf,
    format: u32,
    wrap_command: String,
    unwrap_command: String,
    wrapped_key: String,
    nonce: String,
    keys: String,
}

impl Stored {
    fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(FILE);
        let text = match read_own_file(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(Error::Io { doing: "read", path, source }),
        };

        match serde_json::from_slice::<Self>(&text) {
            Ok(stored) if stored.format == FORMAT => Ok(Some(Self { path, ..stored })),
            Ok(_) => Err(Error::refused(format!("{} was written by a newer nodectl", path.display()))),
            Err(error) => Err(Error::Damaged { path, problem: error.to_string() }),
        }
    }

    fn wrapping(&self) -> Result<Wrapping, Error> {
        let commands = KeyCommands { wrap: self.wrap_command.clone(), unwrap: self.unwrap_command.clone() };
        Ok(Wrapping { commands, wrapped_key: self.decode(&self.wrapped_key)? })
    }

    fn decode(&self, field: &str) -> Result<Vec<u8>, Error> {
        BASE64.decode(field.as_bytes()).map_err(|_| self.damaged("a field is not Base64"))
    }

    fn damaged(&self, problem: &str) -> Error {
        Error::Damaged { path: self.path.clone(), problem: problem.to_owned() }
    }
}

/// The file's commands are executed, so nobody else may have written it.
fn read_own_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
        return Err(io::Error::other(
            "it names commands to run, but another user owns it or can write to it: check them, then give it \
             to root with mode 600",
        ));
    }

    let mut text = Vec::new();
    file.read_to_end(&mut text)?;
    Ok(text)
}
