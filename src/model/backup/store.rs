//! The address of the backup store, its credentials, and the defaults for every repository.

use crate::app::secret::SecretValue;
use crate::cluster::records::BACKUP_STORE;
use crate::cluster::settings::SettingWrite;
use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

pub const STORE_KEY: &str = "backup/store";
/// The password of the store in use. Every repository's key derives from it, so it changes only with the store.
pub const PASSWORD_KEY: &str = "backup/password";

const ADDRESS_BYTES_MAX: usize = 700;
const CA_BYTES_MAX: usize = 32 << 10;
const DEFAULT_RETENTION_MS: u64 = 30 * 86_400_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Store {
    /// `s3://BUCKET/PREFIX`, an absolute path without a trailing slash, or, since level 8, `built-in`.
    pub url: String,
    /// Empty for AWS.
    pub endpoint: String,
    /// The number of times that `url` has kept its name at another endpoint, where it may be another bucket.
    pub moves: u32,
    pub region: String,
    pub path_style: Option<bool>,
    pub ca_pem: String,
    /// A readable copy of [`Credentials::uses_machine_role`], which [`Store::write`] makes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_machine_role: bool,
    /// The text of the marker in the store. A cluster that is restored from the store replaces both.
    pub owner: String,
    pub is_on: bool,
    /// The cluster is a rehearsal, so its jobs can read the store of any owner, and change nothing.
    #[serde(skip)]
    pub is_read_only: bool,
    /// Narrows the built-in store to the part on this node.
    #[serde(skip)]
    pub holder: Option<NodeId>,
    pub schedule: String,
    pub retention_ms: u64,
    /// The time of the last `backups set`, which ends every wait for a retry.
    pub set_at_ms: u64,
}

impl Default for Store {
    fn default() -> Self {
        Self {
            url: String::new(),
            endpoint: String::new(),
            moves: 0,
            region: String::new(),
            path_style: None,
            ca_pem: String::new(),
            uses_machine_role: false,
            owner: String::new(),
            is_on: false,
            is_read_only: false,
            holder: None,
            schedule: "@daily".into(),
            retention_ms: DEFAULT_RETENTION_MS,
            set_at_ms: 0,
        }
    }
}

impl Store {
    /// Validates an address. The other fields have their defaults.
    ///
    /// # Errors
    /// A sentence for the user. It does not repeat an address that may contain a password.
    pub fn locate(url: &str, endpoint: &str, region: &str, ca_pem: &str) -> Result<Self, String> {
        let (url, endpoint, region) = (url.trim(), endpoint.trim(), region.trim());
        if [url, endpoint, region].iter().any(|text| text.len() > ADDRESS_BYTES_MAX) {
            return Err(format!(
                "the limit for a store, an endpoint or a region is {ADDRESS_BYTES_MAX} bytes"
            ));
        }
        if ca_pem.len() > CA_BYTES_MAX {
            return Err(format!("the CA file is too large: the limit is {} KiB", CA_BYTES_MAX >> 10));
        }
        if !ca_pem.is_empty() && !ca_pem.contains("BEGIN CERTIFICATE") || ca_pem.contains("PRIVATE KEY") {
            return Err("the CA file must hold certificates in PEM format, and no private key".into());
        }
        if !region.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
            return Err(format!("invalid region {region:?}: use a name such as eu-central-1"));
        }

        let store = Self {
            url: parse_url(url)?,
            endpoint: parse_endpoint(endpoint)?,
            region: region.to_owned(),
            ca_pem: ca_pem.to_owned(),
            ..Self::default()
        };
        if store.is_directory() && [endpoint, region, ca_pem].iter().any(|text| !text.is_empty()) {
            return Err("--endpoint, --region and --ca apply only to an s3:// store".into());
        }
        Ok(store)
    }

    /// A value for [`Self::owner`]. `token` tells apart a cluster and those restored from it, which keep its id.
    pub fn owner_text(cluster_id: u128, token: u64) -> String {
        format!("{cluster_id:032x}-{token:016x}")
    }

    pub fn is_directory(&self) -> bool {
        self.url.starts_with('/')
    }

    /// The store as restic names it. A slash and a repository's path follow.
    pub fn restic_prefix(&self) -> String {
        let Some(bucket) = self.url.strip_prefix("s3://") else { return self.url.clone() };
        match (self.endpoint.as_str(), self.region.as_str()) {
            ("", "") => format!("s3:https://s3.amazonaws.com/{bucket}"),
            ("", region) => format!("s3:https://s3.{region}.amazonaws.com/{bucket}"),
            (endpoint, _) => format!("s3:{endpoint}/{bucket}"),
        }
    }

    /// Tells stores apart. The records of one say nothing about another.
    pub fn id(&self) -> String {
        if self.is_built_in() {
            return self.holder.map_or_else(|| self.url.clone(), super::built_in::store_id);
        }
        let name = if self.moves == 0 { self.url.clone() } else { format!("{}\0{}", self.url, self.moves) };
        blake3::hash(name.as_bytes()).to_hex()[..16].to_owned()
    }

    pub fn write(&self, credentials: &Credentials) -> SettingWrite {
        let store = Self { uses_machine_role: credentials.uses_machine_role, ..self.clone() };
        BACKUP_STORE.set(STORE_KEY, &store).with_secret(credentials.to_secret())
    }
}

fn parse_url(url: &str) -> Result<String, String> {
    let is_plain = |part: &&str| !matches!(*part, "." | "..") && !part.contains(char::is_control);
    let join = |path: &str| {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let problem = "the store's path must not contain \".\", \"..\" or control characters";
        if parts.iter().all(is_plain) { Ok(parts.join("/")) } else { Err(problem.to_owned()) }
    };

    let (scheme, rest) = url.split_once("://").unwrap_or(("file", url));
    match scheme.to_ascii_lowercase().as_str() {
        "file" if rest.starts_with('/') => match join(rest)?.as_str() {
            "" => Err("the store cannot be the root directory".into()),
            path => Ok(format!("/{path}")),
        },
        "s3" => {
            let bucket = rest.split('/').next().unwrap_or_default();
            if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
                return Err(
                    "invalid bucket name: write s3://BUCKET/PREFIX, give the service's address with \
                            --endpoint, and the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                        .into(),
                );
            }
            Ok(format!("s3://{}", join(rest)?))
        }
        _ => Err(
            "the store must be s3://BUCKET/PREFIX or an absolute path; for a service other than AWS, add \
                  --endpoint https://HOST"
                .into(),
        ),
    }
}

fn parse_endpoint(endpoint: &str) -> Result<String, String> {
    if endpoint.is_empty() {
        return Ok(String::new());
    }

    let (scheme, rest) = endpoint.split_once("://").unwrap_or(("https", endpoint));
    let (scheme, rest) = (scheme.to_ascii_lowercase(), rest.trim_end_matches('/'));
    let url = format!("{scheme}://{rest}");
    let has_host = url.parse::<http::Uri>().is_ok_and(|uri| uri.host().is_some_and(|host| !host.is_empty()));
    if !matches!(scheme.as_str(), "http" | "https") || !has_host || rest.contains(['@', '?', '#']) {
        return Err("invalid endpoint: write https://HOST or https://HOST:PORT, without credentials".into());
    }
    Ok(url)
}

/// Empty for a directory. It has no `Debug` on purpose.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Credentials {
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: String,
    /// There are no keys: each node asks its machine's instance metadata service for them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uses_machine_role: bool,
}

impl Credentials {
    pub fn of_machine_role() -> Self {
        Self {
            access_key_id: String::new(),
            secret_access_key: String::new(),
            session_token: String::new(),
            uses_machine_role: true,
        }
    }

    pub fn to_secret(&self) -> SecretValue {
        SecretValue::new(serde_json::to_vec(self).expect("strings serialize to JSON"))
    }

    pub fn from_secret(secret: &SecretValue) -> Option<Self> {
        serde_json::from_slice(secret.expose()).ok()
    }
}

impl Drop for Credentials {
    fn drop(&mut self) {
        self.secret_access_key.zeroize();
        self.session_token.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalised_and_translated_for_restic() {
        for (url, endpoint, region, prefix) in [
            ("S3://bucket//a/b/", "", "", "s3:https://s3.amazonaws.com/bucket/a/b"),
            ("s3://bucket", "", "eu-west-1", "s3:https://s3.eu-west-1.amazonaws.com/bucket"),
            ("s3://bucket/a", "s3.example.com/", "", "s3:https://s3.example.com/bucket/a"),
            ("s3://bucket/a", "http://[::1]:9000", "", "s3:http://[::1]:9000/bucket/a"),
            ("file:///mnt/my backups/", "", "", "/mnt/my backups"),
        ] {
            assert_eq!(Store::locate(url, endpoint, region, "").unwrap().restic_prefix(), prefix);
        }
    }

    #[test]
    fn invalid_addresses_are_refused_without_repeating_a_password() {
        for (url, endpoint, problem) in [
            ("s3://key:hunter2@bucket/a", "", "invalid bucket name"),
            ("https://key:hunter2@example.com/bucket", "", "--endpoint"),
            ("s3://bucket", "https://key:hunter2@example.com", "invalid endpoint"),
            ("s3://bucket/../a", "", "must not contain"),
            ("backups", "", "absolute path"),
            ("/", "", "root directory"),
            ("/mnt/backups", "example.com", "only to an s3:// store"),
        ] {
            let error = Store::locate(url, endpoint, "", "").unwrap_err();
            assert!(error.contains(problem) && !error.contains("hunter2"), "{url}: {error}");
        }
    }
}
