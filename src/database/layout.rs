//! The member's directories, and the facts that its container's environment supplies.
//!
//! ```text
//!  volume/member.json   the roles and the disk's id (`stored.rs`)
//!         reserve       free space for a full disk (`disk.rs`)
//!         pgdata/       Postgres's data
//!         pgdata.new/   an unfinished initdb or clone
//!         pgdata.old/   the data that the latest clone replaced
//!  run/                 on a tmpfs: postgresql.conf, pg_hba.conf, pgpass and the TLS certificate
//! ```

use crate::{Error, file_error};
use nodectl_model::app::secret::SECRETS_DIR;
use nodectl_model::database::layout::{DATA_DIR, MOUNT, SOCKET_DIR};
use nodectl_model::database::manifest::SETTINGS_VARIABLE;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub volume: PathBuf,
    pub data: PathBuf,
    pub run: PathBuf,
}

#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub slot: u32,
    /// The name of the member in slot N is `N.` and this.
    pub peer_domain: String,
    /// Lines of `postgresql.conf` from the release.
    pub settings: String,
    pub disk_bytes: u64,
}

impl Layout {
    pub fn create() -> Result<Self, Error> {
        let volume = PathBuf::from(MOUNT);
        let layout = Self { data: volume.join(DATA_DIR), volume, run: Path::new(SOCKET_DIR).join("member") };

        fs::create_dir_all(&layout.run).map_err(file_error("create", &layout.run))?;
        Ok(layout)
    }

    pub fn staging(&self) -> PathBuf {
        self.data.with_extension("new")
    }

    pub fn aside(&self) -> PathBuf {
        self.data.with_extension("old")
    }

    pub fn wal(&self) -> PathBuf {
        self.data.join("pg_wal")
    }

    pub fn config_file(&self) -> PathBuf {
        self.run.join("postgresql.conf")
    }

    pub fn hba_file(&self) -> PathBuf {
        self.run.join("pg_hba.conf")
    }

    pub fn certificate_file(&self) -> PathBuf {
        self.run.join("server.crt")
    }

    pub fn key_file(&self) -> PathBuf {
        self.run.join("server.key")
    }

    pub fn password_file(&self) -> PathBuf {
        self.run.join("pgpass")
    }
}

impl Environment {
    pub fn read(layout: &Layout) -> Result<Self, Error> {
        let (slot, peer_domain) = own_name()?;
        let space = rustix::fs::statvfs(&layout.volume).map_err(std::io::Error::from);
        let space = space.map_err(file_error("measure", &layout.volume))?;

        Ok(Self {
            slot,
            peer_domain,
            settings: std::env::var(SETTINGS_VARIABLE).unwrap_or_default(),
            disk_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        })
    }
}

/// The member's slot, and the rest of its internal name.
pub(crate) fn own_name() -> Result<(u32, String), Error> {
    let host = std::env::var("NODECTL_HOST").unwrap_or_default();
    let name = host.split_once('.').and_then(|(slot, domain)| Some((slot.parse().ok()?, domain.to_owned())));
    name.ok_or_else(|| Error::Other("the supervisor runs only in a database's instance".into()))
}

pub(crate) fn read_secret(name: &str) -> Result<String, Error> {
    let path = Path::new(SECRETS_DIR).join(name);
    Ok(fs::read_to_string(&path).map_err(file_error("read", &path))?.trim_end_matches('\n').to_owned())
}

/// Replaces a file so that no reader sees a part of it. The rename itself is not synced.
pub(crate) fn replace_file(path: &Path, text: &str) -> Result<(), Error> {
    let temporary = path.with_extension("next");
    let replace = || {
        fs::write(&temporary, text)?;
        File::open(&temporary)?.sync_all()?;
        fs::rename(&temporary, path)
    };
    replace().map_err(file_error("write", path))
}

/// Removes a file or a directory, if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(file_error("remove", path)),
    }
}

pub(crate) fn sync_dir(dir: &Path) -> Result<(), Error> {
    nodectl_base::durable::sync_dir(dir).map_err(file_error("sync", dir))
}
