//! Stored secrets: encrypted values by version, and their wrapped data keys. `vault` decrypts them.
//! The only plaintext type is [`SecretValue`], which is never stored.

pub mod concealed;
pub mod database_url;
pub mod passwords;
pub mod private_values;

use super::{AppSpec, ProcessSpec};
use crate::ids::{AppKey, ProcessName, SecretName, TenantName};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use zeroize::Zeroize;

/// Enough for a key, a certificate chain or a password. Half of the kernel's limit for one variable.
pub const VALUE_BYTES_MAX: usize = 64 * 1024;

/// Identifies a secret within the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretId {
    pub tenant: TenantName,
    pub name: SecretName,
}

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

/// A spec's reference to a secret. In a freshly parsed manifest the version is 0: not yet pinned.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretRef {
    pub name: SecretName,
    pub version: u64,
}

impl SecretRef {
    pub fn newest(name: SecretName) -> Self {
        Self { name, version: 0 }
    }
}

/// A secret as a file in `/run/secrets`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretFile {
    /// In [`SECRETS_DIR`], a plain name.
    pub file: String,
    pub secret: SecretRef,
    /// Permission bits; `None` is 0400, or 0444 if the process starts as root and `user` is unset.
    pub mode: Option<u32>,
    /// The owner, as `user[:group]`; `None` is the process's user.
    pub user: Option<String>,
}

impl SecretFile {
    /// A file with the default owner and permissions.
    pub fn new(file: String, secret: SecretRef) -> Self {
        Self { file, secret, mode: None, user: None }
    }
}

/// The key of the setting that lists the stored secrets which the app's manifest gives to its build.
pub fn build_secrets_key(app: &AppKey) -> String {
    format!("build-secrets/{}/{}", app.tenant, app.app)
}

/// The directory of secret files inside a container.
pub const SECRETS_DIR: &str = "/run/secrets";

/// Starts the names of those secret files that replace an uploaded file which holds only their [`placeholder`].
pub const MOUNTED_PREFIX: &str = "nodectl-mounted-";

/// Stands for a secret's value, as a whole argument or a whole file. The node replaces it.
pub fn placeholder(name: &str) -> String {
    format!("${{secret:{name}}}")
}

/// Encrypted with XChaCha20-Poly1305.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ciphertext {
    pub nonce: [u8; 24],
    /// Includes the authentication tag.
    pub bytes: Arc<[u8]>,
}

/// A value encrypted with a data key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// The id of its [`DataKey`].
    pub data_key: u64,
    pub text: Ciphertext,
}

/// A key that encrypts values. It is wrapped with the cluster key, which is never stored in the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataKey {
    /// Random; never 0.
    pub id: u64,
    pub wrapped: Ciphertext,
    pub made_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secret {
    pub id: SecretId,
    /// The newest, and those that releases pin.
    pub versions: BTreeMap<u64, SecretVersion>,
    pub modified: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretVersion {
    pub sealed: Sealed,
    pub at: Timestamp,
    pub by: String,
}

impl Secret {
    pub fn newest(&self) -> u64 {
        self.versions.last_key_value().map_or(0, |(version, _)| *version)
    }
}

/// A plaintext secret, held only in memory while it is re-encrypted or passed to a container. `Debug` prints
/// only its length, and it is zeroed on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretValue(Vec<u8>);

impl SecretValue {
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// The value as an environment variable; `None` if it is not UTF-8 or contains NUL.
    pub fn as_variable(&self) -> Option<&str> {
        std::str::from_utf8(&self.0).ok().filter(|text| !text.contains('\0'))
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretValue({} bytes)", self.0.len())
    }
}

impl Drop for SecretValue {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl AppSpec {
    /// Every secret that the spec names.
    pub fn all_secrets(&self) -> BTreeSet<&SecretRef> {
        self.secret_references().collect()
    }

    /// As [`Self::all_secrets`], with repetitions and without allocating, for a pass over many releases.
    pub(crate) fn secret_references(&self) -> impl Iterator<Item = &SecretRef> {
        let own = self.all_processes().flat_map(|process| {
            process.secrets.values().chain(process.secret_files.iter().map(|file| &file.secret))
        });
        self.secrets.values().chain(own)
    }

    /// The secrets that an instance of the process receives, with those of its sidecars.
    pub fn secrets_of(&self, process: &ProcessName) -> BTreeSet<&SecretRef> {
        let Some(process) = self.processes.get(process) else { return BTreeSet::new() };
        let mut secrets = BTreeSet::new();
        for container in process.containers() {
            secrets.extend(container.secrets.values());
            secrets.extend(container.secret_files.iter().map(|file| &file.secret));
        }

        for (name, secret) in &self.secrets {
            let is_visible = |it: &ProcessSpec| !it.env.contains_key(name) && !it.secrets.contains_key(name);
            let mut heirs = process.sidecars.iter().filter(|sidecar| sidecar.inherits(name));
            if is_visible(process) || heirs.any(|sidecar| is_visible(&sidecar.process)) {
                secrets.insert(secret);
            }
        }
        secrets
    }

    /// Mutable references to every secret that the spec names.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        let jobs = self.jobs.iter_mut().map(|job| &mut job.process);
        let mut secrets: Vec<&mut SecretRef> = self.secrets.values_mut().collect();
        for process in self.processes.values_mut().chain(jobs) {
            secrets.extend(process.secrets.values_mut());
            secrets.extend(process.secret_files.iter_mut().map(|file| &mut file.secret));
            for sidecar in &mut process.sidecars {
                secrets.extend(sidecar.process.secrets.values_mut());
                secrets.extend(sidecar.process.secret_files.iter_mut().map(|file| &mut file.secret));
            }
        }
        secrets.into_iter()
    }
}

/// Formats app names as a comma-separated list.
pub fn named(apps: &[AppKey]) -> String {
    apps.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::ProcessSpec;

    fn secret(name: &str) -> SecretRef {
        SecretRef { name: SecretName::new(name).unwrap(), version: 1 }
    }

    #[test]
    fn process_gets_its_secrets_except_those_shadowed_by_env() {
        let name = |name: &str| ProcessName::new(name).unwrap();
        let web = ProcessSpec {
            env: [("A".to_owned(), "plain".to_owned())].into(),
            secrets: [("B".to_owned(), secret("own"))].into(),
            ..ProcessSpec::default()
        };

        let file = SecretFile::new("key".into(), secret("file"));
        let worker = ProcessSpec { secret_files: vec![file], ..ProcessSpec::default() };
        let spec = AppSpec {
            secrets: [("A".to_owned(), secret("a")), ("B".to_owned(), secret("b"))].into(),
            processes: [(name("web"), web), (name("worker"), worker)].into(),
            ..AppSpec::default()
        };

        let given = |process: &str| {
            spec.secrets_of(&name(process)).iter().map(|s| s.name.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(given("web"), ["own"]);
        assert_eq!(given("worker"), ["a", "b", "file"]);
        assert!(given("other").is_empty());
        assert_eq!(spec.all_secrets().len(), 4);
    }

    #[test]
    fn debug_output_redacts_the_secret_value() {
        let value = SecretValue::new(b"hunter2".to_vec());
        assert_eq!(format!("{value:?}"), "SecretValue(7 bytes)");
        assert_eq!(value.as_variable(), Some("hunter2"));
        assert_eq!(SecretValue::new(vec![0xff]).as_variable(), None);
        assert_eq!(SecretValue::new(b"a\0b".to_vec()).as_variable(), None);
    }
}
