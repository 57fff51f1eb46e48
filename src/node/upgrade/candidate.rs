//! Checks an uploaded binary and installs it.

use nodectl_model::cluster::features;
use nodectl_runtime::SealedExe;
use sha2::{Digest, Sha256};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

pub(super) const RUNNING: &str = "/proc/self/exe";
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the staged binary has digest {found}, not {expected}: is another upgrade running?")]
    Digest { expected: String, found: String },
    #[error("the file is not a Linux executable; if it is an archive, unpack it first")]
    NotExecutable,
    #[error("the binary is for {found}, but the node is {expected}")]
    Architecture { expected: String, found: String },
    #[error("the file does not run as nodectl here: {0}")]
    NotNodectl(String),
    #[error(
        "nodectl {version} does not support feature level {level}; a downgrade across levels is not possible"
    )]
    TooOld { version: String, level: u32 },
    #[error("cannot replace the installed binary: {0}")]
    Install(io::Error),
    #[error("could not read the staged binary: {0}")]
    Io(#[from] io::Error),
}

/// The most recent upload.
pub(super) fn uploaded(data_dir: &Path) -> PathBuf {
    super::directory(data_dir).join("uploaded")
}

/// The binary being activated, which later uploads cannot replace.
pub(super) fn activated(data_dir: &Path) -> PathBuf {
    super::directory(data_dir).join("activated")
}

pub(super) async fn sha256(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let hash = move || {
        let mut hasher = digest_io::IoWrapper(Sha256::new());
        io::copy(&mut file, &mut hasher)?;
        Ok(hex::encode(hasher.0.finalize()))
    };
    tokio::task::spawn_blocking(hash).await?
}

/// Checks that the file at `path` is the expected one and can replace this node's binary.
pub(super) async fn check(path: &Path, expected_sha256: &str, feature_level: u32) -> Result<(), Error> {
    let found = sha256(path).await?;
    if found != expected_sha256 {
        return Err(Error::Digest { expected: expected_sha256.into(), found });
    }

    let (expected, found) = (architecture(Path::new(RUNNING))?, architecture(path)?);
    if found != expected {
        return Err(Error::Architecture { expected, found });
    }

    let version = version(path).await?;
    let level = feature_level.max(features::FLOOR);
    if features::supported_by(&version) < level {
        return Err(Error::TooOld { version, level });
    }

    installed_path().and_then(|path| temporary_beside(&path)).map(drop).map_err(Error::Install)
}

/// Reads `e_machine` from the ELF header.
fn architecture(path: &Path) -> Result<String, Error> {
    let mut header = [0; 20];
    if File::open(path)?.read_exact(&mut header).is_err() || !header.starts_with(b"\x7fELF") {
        return Err(Error::NotExecutable);
    }
    Ok(match u16::from_le_bytes([header[18], header[19]]) {
        libc::EM_X86_64 => "amd64".into(),
        libc::EM_AARCH64 => "arm64".into(),
        other => format!("ELF machine {other}"),
    })
}

async fn version(path: &Path) -> Result<String, Error> {
    // Run from memory, because the data directory may be mounted noexec.
    let mut file = File::open(path)?;
    let copy = tokio::task::spawn_blocking(move || SealedExe::copy_of(&mut file));
    let program = copy.await.map_err(io::Error::from)??;
    let mut command = tokio::process::Command::new(program.path());
    command.arg0("nodectl").arg("--version").stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(VERSION_TIMEOUT, command.output())
        .await
        .map_err(|_| Error::NotNodectl("`--version` timed out".into()))?
        .map_err(|error| Error::NotNodectl(error.to_string()))?;

    let text = String::from_utf8_lossy(if output.status.success() { &output.stdout } else { &output.stderr });
    let line: String = text.lines().next().unwrap_or_default().chars().take(200).collect();
    match line.strip_prefix("nodectl ") {
        Some(version) if output.status.success() => Ok(version.to_owned()),
        _ => Err(Error::NotNodectl(format!("`--version` printed {line:?} ({})", output.status))),
    }
}

/// Atomically replaces the file that this node was started from, keeping its mode and owner.
pub(super) fn install(binary: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, fchown};

    let target = installed_path()?;
    let old = fs::metadata(&target)?;
    let mut new = temporary_beside(&target)?;
    io::copy(&mut File::open(binary)?, new.as_file_mut())?;
    fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.as_file().sync_all()?;
    new.persist(&target)?;

    nodectl_base::durable::sync_dir(parent(&target))
}

fn installed_path() -> io::Result<PathBuf> {
    let path = nodectl_runtime::installed_binary()?;
    match fs::metadata(&path) {
        Ok(_) => Ok(path),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

fn temporary_beside(path: &Path) -> io::Result<tempfile::NamedTempFile> {
    tempfile::Builder::new().prefix(".nodectl-").tempfile_in(parent(path))
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}
