//! The saved login: certificate, key and server addresses.

use crate::cli::failure::Failure;
use crate::pki::{Credentials, Keyring};
use anyhow::Context;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The credentials and server addresses that `nodectl login` saved.
pub struct Login {
    pub credentials: Credentials,
    pub addresses: Vec<String>,
    dir: PathBuf,
}

#[derive(Serialize, Deserialize, Default)]
struct Servers {
    addresses: Vec<String>,
}

/// Where logins are kept: a folder of the user's own.
///
/// # Errors
/// There is no home folder.
fn folder() -> anyhow::Result<PathBuf> {
    let absolute =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| Path::is_absolute(path));
    if let Some(config) = absolute("XDG_CONFIG_HOME") {
        return Ok(config.join("nodectl"));
    }
    match absolute("HOME") {
        Some(home) => Ok(home.join(".config/nodectl")),
        None => Err(Failure::new("cannot store the login: HOME is not set").into()),
    }
}

/// The login of this user; `None` without one.
///
/// # Errors
/// It is damaged.
pub fn read() -> anyhow::Result<Option<Login>> {
    let Ok(folder) = folder() else { return Ok(None) };
    let dir = folder.join("login");
    if !dir.join("node.pem").exists() {
        return Ok(None);
    }
    let credentials =
        Keyring::open(&dir)?.credentials().context("the saved login is invalid: log in again")?;
    let text = std::fs::read_to_string(dir.join("context.toml")).unwrap_or_default();
    let context: Servers = toml::from_str(&text).unwrap_or_default();
    Ok(Some(Login { credentials, addresses: context.addresses, dir }))
}

impl Login {
    /// Takes the place of the credentials that are about to expire.
    ///
    /// # Errors
    /// The disk's.
    pub fn renewed(&self, credentials: &Credentials) -> anyhow::Result<()> {
        Ok(Keyring::open(&self.dir)?.put_credentials(credentials)?)
    }
}

/// Saves a new login in place of the current one.
pub fn save(credentials: &Credentials, addresses: &[String]) -> anyhow::Result<()> {
    let dir = folder()?.join("login");
    Keyring::open(&dir)?.put_credentials(credentials)?;
    let text = toml::to_string(&Servers { addresses: addresses.to_vec() })?;
    Ok(std::fs::write(dir.join("context.toml"), text)?)
}
