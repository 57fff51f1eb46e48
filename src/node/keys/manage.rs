//! `nodectl node keys`: shows whether a node's keys are wrapped, and changes that while the node is stopped.

use super::{check, new_wrapping, unlock};
use crate::setup::data_dir::DataDir;
use crate::setup::enrol::keyring_dir;
use anyhow::{Context, bail};
use nodectl_pki::{KeyCommands, Keyring, StorageKey, Wrapping};
use std::path::Path;

#[derive(Clone, Debug)]
pub enum KeysAction {
    Status,
    /// Wraps the keys under a new keyring key; `None` keeps the current commands.
    Wrap(Option<KeyCommands>),
    /// Stores the keys in the clear. The command is tried if the stored one fails.
    Unwrap(Option<String>),
}

/// The state of a node's keys after an action.
#[derive(Clone, Debug)]
pub struct KeysStatus {
    /// `None` if the keys are not wrapped.
    pub commands: Option<KeyCommands>,
    /// The reason that the node could not start now.
    pub problem: Option<String>,
}

/// Performs `action` on the node in `data_dir`. Blocks.
///
/// # Errors
/// The directory holds no node, the node is running, or the key service fails. The keys then stay as they were.
pub fn manage_keys(data_dir: &Path, action: &KeysAction) -> anyhow::Result<KeysStatus> {
    nodectl_base::telemetry::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(perform(data_dir, action))
}

/// The key of a stopped node's store. Blocks.
///
/// # Errors
/// The keyring is damaged, or its key service fails.
pub(crate) fn storage_key(data_dir: &Path) -> anyhow::Result<StorageKey> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(open(data_dir, None))?.storage_key()?)
}

pub(super) async fn perform(data_dir: &Path, action: &KeysAction) -> anyhow::Result<KeysStatus> {
    match std::fs::metadata(keyring_dir(data_dir)) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            bail!("only root can read {}: try again with sudo", data_dir.display())
        }
        Err(_) => bail!("{} is not a node's data directory: specify one with --data-dir", data_dir.display()),
        Ok(_) => {}
    }

    let mut problem = None;
    match action {
        KeysAction::Status => problem = check(data_dir).await.err().map(|error| format!("{error:#}")),
        KeysAction::Wrap(commands) => wrap(&lock(data_dir)?, commands.as_ref()).await?,
        KeysAction::Unwrap(command) => {
            let stopped = lock(data_dir)?;
            open(&stopped.path, command.as_deref()).await?.store_plain()?;
            stopped.mark_keys(false)?;
        }
    }

    let commands = Wrapping::read(&keyring_dir(data_dir))?.map(|wrapping| wrapping.commands);
    Ok(KeysStatus { commands, problem })
}

/// A running node rewrites its keyring whenever it renews its certificate.
fn lock(data_dir: &Path) -> anyhow::Result<DataDir> {
    DataDir::open(data_dir)
        .context("stop the node before changing its keys (`systemctl stop nodectl` leaves its apps running)")
}

async fn wrap(stopped: &DataDir, commands: Option<&KeyCommands>) -> anyhow::Result<()> {
    let current = Wrapping::read(&keyring_dir(&stopped.path))?.map(|wrapping| wrapping.commands);
    let commands = commands
        .or(current.as_ref())
        .context("this node has no key service yet: specify --wrap-command and --unwrap-command")?;

    let keyring = open(&stopped.path, Some(&commands.unwrap)).await?;
    let new = new_wrapping(commands).await.context("the keys are unchanged")?;
    keyring.wrap(new.wrapping, new.key)?;
    Ok(stopped.mark_keys(true)?)
}

/// Opens a keyring, wrapped or not. `other_command` helps when the service has moved, and the stored one fails.
async fn open(data_dir: &Path, other_command: Option<&str>) -> anyhow::Result<Keyring> {
    let dir = keyring_dir(data_dir);
    let Some(wrapping) = Wrapping::read(&dir)? else { return Ok(Keyring::open(&dir)?) };

    let stored = &wrapping.commands.unwrap;
    let error = match unlock(data_dir, &wrapping, stored).await {
        Ok(keyring) => return Ok(keyring),
        Err(error) => error,
    };
    let Some(other) = other_command.filter(|other| *other != stored.as_str()) else {
        bail!("could not open the keys: {error:#}");
    };

    unlock(data_dir, &wrapping, other).await.map_err(|second| {
        anyhow::anyhow!(
            "could not open the keys with the stored command ({error:#}), or with the given one ({second:#})"
        )
    })
}
