//! Saved logins, called contexts: a certificate, its key, server addresses and a default tenant.
//!
//! ```text
//! ~/.config/nodectl/login/          the context `default`
//!                   contexts/NAME/  any other context
//!                   current-context the name that `context use` chose
//! ```

use crate::failure::Failure;
use crate::target::parse_context;
use anyhow::Context;
use nodectl_pki::{Credentials, Keyring};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The context of a login that was given no name.
pub const DEFAULT: &str = "default";
/// The built-in context for this machine's node, which needs no login.
pub const LOCAL: &str = "local";

const CURRENT_FILE: &str = "current-context";
const SETTINGS_FILE: &str = "context.toml";
const CERTIFICATE_FILE: &str = "node.pem";

/// The credentials and settings that `nodectl login` saved.
pub struct Login {
    pub credentials: Credentials,
    pub addresses: Vec<String>,
    /// The tenant of commands without `--tenant`.
    pub tenant: Option<String>,
    dir: PathBuf,
}

#[derive(Serialize, Deserialize, Default)]
struct Settings {
    addresses: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    /// The addresses that the cluster last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    servers: Vec<String>,
}

/// Keeps a login's addresses up to date.
#[derive(Clone, Debug)]
pub struct AddressBook {
    dir: PathBuf,
    /// The login's addresses when the connection was opened.
    known: Vec<String>,
}

impl AddressBook {
    /// Saves the servers' addresses, which are separated by commas, if they have changed.
    pub fn update(&self, servers: &str) -> anyhow::Result<()> {
        let servers: Vec<String> = servers.split_terminator(',').map(str::to_owned).collect();
        let mut settings = read_settings(&self.dir)?;
        // Another command may have logged this context in to another cluster.
        if servers.is_empty() || servers == settings.servers || settings.addresses != self.known {
            return Ok(());
        }

        // The first address is the one that the user gave. If no server advertised it, it is a public address or
        // a tunnel, and may be the only one that this machine reaches.
        settings.addresses.truncate(1);
        settings.addresses.retain(|first| servers.contains(first) || !settings.servers.contains(first));
        for server in &servers {
            if !settings.addresses.contains(server) {
                settings.addresses.push(server.clone());
            }
        }
        write_settings(&self.dir, &Settings { servers, ..settings })
    }
}

impl Login {
    pub fn address_book(&self) -> AddressBook {
        AddressBook { dir: self.dir.clone(), known: self.addresses.clone() }
    }

    /// Replaces credentials that are about to expire.
    pub fn renewed(&self, credentials: &Credentials) -> anyhow::Result<()> {
        Ok(Keyring::open(&self.dir)?.put_credentials(credentials)?)
    }

    pub fn set_tenant(&self, tenant: Option<&str>) -> anyhow::Result<()> {
        write_settings(
            &self.dir,
            &Settings { tenant: tenant.map(str::to_owned), ..read_settings(&self.dir)? },
        )
    }

    pub fn cluster_id(&self) -> String {
        format!("{:032x}", self.credentials.identity().cluster)
    }
}

/// The contexts of this user.
pub struct Contexts {
    /// `None` without a home directory; then only [`LOCAL`] exists.
    root: Option<PathBuf>,
}

impl Contexts {
    pub fn of_user() -> Self {
        let absolute =
            |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| Path::is_absolute(path));
        let config = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
        Self { root: config.map(|config| config.join("nodectl")) }
    }

    /// The names of the saved logins, sorted. [`LOCAL`] is not among them.
    pub fn names(&self) -> Vec<String> {
        let Some(root) = &self.root else { return Vec::new() };
        let entries = std::fs::read_dir(root.join("contexts")).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.push(DEFAULT.to_owned());
        names.retain(|name| self.is_saved(name));
        names.sort();
        names.dedup();
        names
    }

    /// The context of commands without `--context`.
    pub fn current(&self) -> String {
        let chosen =
            self.root.as_ref().and_then(|root| std::fs::read_to_string(root.join(CURRENT_FILE)).ok());
        match chosen {
            Some(name) => name.trim().to_owned(),
            None if self.is_saved(DEFAULT) => DEFAULT.to_owned(),
            None => LOCAL.to_owned(),
        }
    }

    /// Returns the login of a context, or `None` for [`LOCAL`].
    ///
    /// # Errors
    /// The context does not exist, or its files are damaged.
    pub fn read(&self, name: &str) -> anyhow::Result<Option<Login>> {
        if name == LOCAL {
            return Ok(None);
        }
        self.require(name)?;

        let dir = self.dir(name)?;
        let invalid = || format!("the saved login of context {name} is invalid: log in again");
        let credentials = Keyring::open(&dir)?.credentials().with_context(invalid)?;
        let Settings { addresses, tenant, .. } = read_settings(&dir).with_context(invalid)?;
        Ok(Some(Login { credentials, addresses, tenant, dir }))
    }

    /// Saves a login in place of any other of that name, and makes it current. Without `tenant`, an
    /// administrator's login to the same cluster keeps the context's tenant; a member's starts in the
    /// tenant of its token. Returns the saved tenant.
    pub fn save(
        &self,
        name: &str,
        credentials: &Credentials,
        addresses: &[String],
        tenant: Option<&str>,
    ) -> anyhow::Result<Option<String>> {
        let dir = self.dir(name)?;
        let new = credentials.identity();
        let previous = self.read(name).ok().flatten().filter(|old| {
            new.role == nodectl_pki::Role::Operator && old.credentials.identity().cluster == new.cluster
        });
        let tenant = tenant.map(str::to_owned).or_else(|| previous?.tenant);
        Keyring::open(&dir)?.put_credentials(credentials)?;
        write_settings(
            &dir,
            &Settings { addresses: addresses.to_vec(), tenant: tenant.clone(), servers: Vec::new() },
        )?;
        self.select(name)?;
        Ok(tenant)
    }

    /// Makes a context current.
    pub fn select(&self, name: &str) -> anyhow::Result<()> {
        if name != LOCAL {
            self.require(name)?;
        }

        let root = self.root()?;
        let path = root.join(CURRENT_FILE);
        let written = if name == DEFAULT {
            // With no file, deleting the login directory still leads back to the local node.
            std::fs::remove_file(&path)
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
        } else {
            std::fs::create_dir_all(root).and_then(|()| replace_file(&path, &format!("{name}\n")))
        };
        written.with_context(|| format!("could not write {}", path.display()))
    }

    /// Deletes a login. If it was current, [`LOCAL`] takes over, and never another cluster.
    pub fn remove(&self, name: &str) -> anyhow::Result<()> {
        if name == LOCAL {
            return Err(Failure::usage("the context local is built in and cannot be removed").into());
        }
        self.require(name)?;
        if self.current() == name {
            self.select(LOCAL)?;
        }
        let dir = self.dir(name)?;
        std::fs::remove_dir_all(&dir).with_context(|| format!("could not delete {}", dir.display()))
    }

    fn require(&self, name: &str) -> Result<(), Failure> {
        if self.is_saved(name) {
            return Ok(());
        }
        let mut known = self.names();
        known.push(LOCAL.to_owned());
        Err(Failure::new(format!("there is no context {name:?}; the contexts are: {}", known.join(", ")))
            .hint(
                "to add it: nodectl login ADDR --token … --context NAME\nto switch: nodectl context use NAME",
            ))
    }

    fn is_saved(&self, name: &str) -> bool {
        name != LOCAL && self.dir(name).is_ok_and(|dir| dir.join(CERTIFICATE_FILE).exists())
    }

    fn dir(&self, name: &str) -> Result<PathBuf, Failure> {
        let name = parse_context(name).map_err(Failure::usage)?;
        let root = self.root()?;
        Ok(if name == DEFAULT { root.join("login") } else { root.join("contexts").join(name) })
    }

    fn root(&self) -> Result<&Path, Failure> {
        self.root.as_deref().ok_or_else(|| Failure::new("cannot store the login: HOME is not set"))
    }
}

fn read_settings(dir: &Path) -> anyhow::Result<Settings> {
    match std::fs::read_to_string(dir.join(SETTINGS_FILE)).unwrap_or_default().as_str() {
        "" => Ok(Settings::default()),
        text => Ok(toml::from_str(text)?),
    }
}

fn write_settings(dir: &Path, settings: &Settings) -> anyhow::Result<()> {
    let path = dir.join(SETTINGS_FILE);
    replace_file(&path, &toml::to_string(settings)?)
        .with_context(|| format!("could not write {}", path.display()))
}

/// A concurrent command reads the old text or the new one, never an empty file.
fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    std::fs::write(&temporary, text)?;
    std::fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contexts(home: &Path, names: &[&str]) -> Contexts {
        let contexts = Contexts { root: Some(home.join("nodectl")) };
        for name in names {
            let dir = contexts.dir(name).unwrap();
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join(CERTIFICATE_FILE), "").unwrap();
        }
        contexts
    }

    #[test]
    fn addresses_follow_the_servers_but_a_public_one_stays() {
        for (given, expected) in [("a:1", vec!["c:1"]), ("public:1", vec!["public:1", "c:1"])] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path();
            write_settings(dir, &Settings { addresses: vec![given.into()], ..Settings::default() }).unwrap();
            for servers in ["a:1,b:1", "", "c:1"] {
                let known = read_settings(dir).unwrap().addresses;
                AddressBook { dir: dir.into(), known }.update(servers).unwrap();
            }
            assert_eq!(read_settings(dir).unwrap().addresses, expected);
        }
    }

    #[test]
    fn the_login_directory_is_the_default_context() {
        let home = tempfile::tempdir().unwrap();
        assert_eq!(contexts(home.path(), &[]).current(), LOCAL);
        let contexts = contexts(home.path(), &["eu", DEFAULT]);
        assert!(home.path().join("nodectl/login/node.pem").exists());
        assert_eq!(contexts.current(), DEFAULT);
        assert_eq!(contexts.names(), [DEFAULT, "eu"]);
    }

    #[test]
    fn removing_the_current_context_does_not_select_another_cluster() {
        let home = tempfile::tempdir().unwrap();
        let contexts = contexts(home.path(), &["eu", DEFAULT]);
        contexts.select("eu").unwrap();
        assert_eq!(contexts.current(), "eu");
        contexts.remove("eu").unwrap();
        assert_eq!(contexts.current(), LOCAL);
        assert_eq!(contexts.names(), [DEFAULT]);
    }

    #[test]
    fn an_unknown_context_is_refused_with_the_known_names() {
        let home = tempfile::tempdir().unwrap();
        let contexts = contexts(home.path(), &["eu"]);
        for name in ["us", "../contexts/eu"] {
            let error = contexts.remove(name).unwrap_err().to_string();
            assert!(error.ends_with("the contexts are: eu, local"), "{error}");
        }
    }
}
