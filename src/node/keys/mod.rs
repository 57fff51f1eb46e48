//! Keeps a node's keys wrapped by an outside key service, so that its disk alone reveals no secret.
//!
//! The commands that reach the service run as root, so only root on the machine sets them: no RPC does.
//! `command.rs` runs them, `manage.rs` is `nodectl node keys`, and `pki` has the file's format.

mod command;
pub(crate) mod manage;
#[cfg(test)]
mod tests;

pub(crate) use command::{NewWrapping, new_wrapping};

use crate::setup::enrol::keyring_dir;
use nodectl_model::backoff::Backoff;
use nodectl_pki::{Keyring, Wrapping};
use std::path::Path;

/// A node is back within this long of its key service.
const RETRY: Backoff = Backoff::from_secs(1, 15);

pub(crate) fn is_wrapped(data_dir: &Path) -> bool {
    Wrapping::is_present(&keyring_dir(data_dir))
}

/// Creates the keyring of a new node. With `wrapping`, its keys are never written in the clear.
pub(crate) fn create(data_dir: &Path, wrapping: Option<&NewWrapping>) -> Result<Keyring, nodectl_pki::Error> {
    let keyring = Keyring::open(&keyring_dir(data_dir))?;
    match wrapping {
        Some(new) => keyring.wrap(new.wrapping.clone(), new.key.clone()),
        None => Ok(keyring),
    }
}

/// Opens the keyring of a starting node, and waits for the key service for as long as that takes. `on_wait` gets
/// the reason for each retry. `None` if the keys are not wrapped.
///
/// # Errors
/// The keyring is damaged.
pub(crate) async fn wait_and_unlock(
    data_dir: &Path,
    on_wait: impl Fn(&str),
) -> anyhow::Result<Option<Keyring>> {
    let Some(wrapping) = Wrapping::read(&keyring_dir(data_dir))? else { return Ok(None) };

    let mut failures = 0;
    let key = loop {
        match command::unwrap(&wrapping.commands.unwrap, &wrapping.wrapped_key).await {
            Ok(key) => break key,
            Err(error) => {
                let delay = RETRY.delay(failures);
                tracing::error!(
                    "this node cannot start without its key service: {error}; retrying in {} s. Containers \
                     and the proxy that are running keep running. See `nodectl node keys show`",
                    delay.as_secs()
                );
                on_wait(&error.to_string());
                tokio::time::sleep(delay).await;
                failures = failures.saturating_add(1);
            }
        }
    };

    let keyring = Keyring::open(&keyring_dir(data_dir))?.unlock(key)?;
    // An interrupted `nodectl node keys` may have left some.
    keyring.erase_plain_keys()?;
    tracing::info!("the key service has unwrapped this node's keys");
    Ok(Some(keyring))
}

/// Checks that the node could start now. Changes nothing.
///
/// # Errors
/// The keys are wrapped, and cannot be unwrapped.
pub(crate) async fn check(data_dir: &Path) -> anyhow::Result<()> {
    match Wrapping::read(&keyring_dir(data_dir))? {
        Some(wrapping) => unlock(data_dir, &wrapping, &wrapping.commands.unwrap).await.map(drop),
        None => Ok(()),
    }
}

async fn unlock(data_dir: &Path, wrapping: &Wrapping, unwrap_command: &str) -> anyhow::Result<Keyring> {
    let key = command::unwrap(unwrap_command, &wrapping.wrapped_key).await?;
    Ok(Keyring::open(&keyring_dir(data_dir))?.unlock(key)?)
}
