//! `nodectl cluster restore --from STORE`: rebuilds a cluster on this machine from its backup store.
//!
//! ```text
//! recovery key ─► password ─► state, images (`source.rs`) ─► volumes (`volumes.rs`) ─► take-over ─► node.toml
//! ```
//!
//! The directory becomes a node's only with the last step, so no app can start before its data is there. Until
//! then `DATA/restore/` marks it as unfinished, and another run keeps whatever is complete.

mod built_in;
mod choice;
mod databases;
mod forecast;
pub(super) mod identity;
mod source;
mod take_over;
mod volumes;

pub(crate) use databases::{keep_one_valkey_member, start_on_base_backup};
pub use take_over::RestoreRole;

use super::data_dir::DataDir;
use super::enrol::{Choice, advertised, fresh_dir, keyring_dir, settings};
use super::settings::Settings;
use super::{machine, recovery};
use crate::keys::NewWrapping;
use crate::storage::transfer;
use anyhow::{Context, bail};
use nodectl_base::clock;
use nodectl_controller::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::backup::source::set_restored;
use nodectl_model::backup::{Credentials, Store};
use nodectl_model::time::Timestamp;
use nodectl_proto::backup::{RecoveryKey, layout};
use nodectl_runtime::remove_all;
use source::{SavedCluster, Source};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

/// In the data directory, for as long as the restore is unfinished.
const WORK_DIR: &str = "restore";

/// The store to restore from, and the key that opens it.
pub struct StoreRestore {
    /// Only its address counts.
    pub store: Store,
    pub credentials: Credentials,
    pub key: Arc<RecoveryKey>,
    /// The recovery keys that `key` replaced, for the backups made before that.
    pub previous_keys: Vec<RecoveryKey>,
    /// Ignore the backups that were made after this time.
    pub at_ms: Option<u64>,
    pub role: RestoreRole,
    /// Restore a database up to a hole in its archive instead of failing.
    pub accepts_data_loss: bool,
}

/// Makes this machine the only node of the cluster in the store. Blocks.
///
/// # Errors
/// The directory is in use, the store cannot be read or holds no cluster, or an I/O error.
pub(crate) fn restore(
    choice: &Choice,
    from: StoreRestore,
    wrapping: Option<&NewWrapping>,
) -> anyhow::Result<()> {
    if Settings::is_there(&choice.data_dir) {
        bail!(
            "{} already belongs to a node: start it with `nodectl node run`, or restore into an empty \
             directory with --data-dir",
            choice.data_dir.display()
        );
    }
    let advertise = advertised(choice, None)?;
    let name = choice.name.clone().unwrap_or_else(machine::host_name);
    settings(choice, name.clone(), advertise, None, false).check_new()?;

    // Before anything is created, so that a mistake in the command leaves no trace.
    let url = from.store.url.clone();
    let source = Source::open(from.store, from.credentials, (from.key, from.previous_keys), from.at_ms)
        .with_context(|| format!("could not restore from {url}"))?;
    // No other cluster writes to a built-in store, so it has no owner to ask or to replace.
    let holder = source.holder();
    let obstacle = if holder.is_none() { take_over::check_owner(&source.access, from.role)? } else { None };
    let is_rehearsal = from.role == RestoreRole::Rehearsal;
    let dir = open_dir(&choice.data_dir)?;

    let rebuild = || -> anyhow::Result<()> {
        let SavedCluster { mut view, keys, made_at_ms, directory } =
            source.cluster(&dir.path.join(WORK_DIR))?;
        let keys = recovery::server_keys(&keys)?;
        println!("restoring the cluster as of {}", format_time(made_at_ms, "UTC"));

        let mut warnings = match holder {
            Some(_) => {
                vec!["the built-in store has no images: load or build those that no registry has".into()]
            }
            None => restore_images(&view.state, &directory.join(layout::BLOBS_DIRECTORY), &dir.path)?,
        };
        warnings.extend(databases::restore(&source, &mut view.state, from.accepts_data_loss)?);
        warnings.extend(keep_one_valkey_member(&mut view.state, databases::backed_up_slot)?);
        warnings.extend(volumes::restore(&source, &mut view.state, &dir, made_at_ms, is_rehearsal)?);
        if is_rehearsal {
            // A snapshot is a little later than the state in it.
            let snapshots = source.snapshots(layout::CLUSTER_REPOSITORY)?;
            let time_ms = snapshots.iter().map(|it| it.time_ms).find(|time_ms| *time_ms >= made_at_ms);
            identity::apply(
                &mut view.state,
                vec![set_restored(layout::CLUSTER_REPOSITORY, time_ms.unwrap_or(made_at_ms))],
            )?;
        }
        extend_deadlines(&mut view.state, clock::now());
        warnings.extend(forecast::unplaced(&view.state, choice, &name, dir.node));

        let state = &mut view.state;
        if let Some(holder) = holder {
            built_in::adopt(&source, holder, state, &dir)?;
            identity::set_role(state, is_rehearsal)?;
        } else {
            let vault = Vault::of_server(keys.clone());
            warnings.extend(identity::renew_for_store(&source, state, &vault, is_rehearsal, obstacle)?);
        }
        warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        recovery::found_again(choice, &dir, view, &keys.get(), advertise, wrapping)
    };
    if let Err(error) = rebuild() {
        bail!(
            "could not restore from {url}: {error:#}\n  run the same command again to continue where it stopped"
        );
    }

    remove_all(&dir.path.join(WORK_DIR)).context("could not delete the restore's temporary files")
}

/// Whether a restore into the directory has begun, and has not made it a node's.
pub(crate) fn is_unfinished(path: &Path) -> bool {
    path.join(WORK_DIR).is_dir() && path.join("identity").exists() && !Settings::is_there(path)
}

/// Opens an empty directory, or that of an unfinished restore.
fn open_dir(path: &Path) -> anyhow::Result<DataDir> {
    let work_dir = path.join(WORK_DIR);
    if !is_unfinished(path) {
        let dir = fresh_dir(path, None)?;
        fs::create_dir(&work_dir).with_context(|| format!("could not create {}", work_dir.display()))?;
        return Ok(dir);
    }

    let dir = DataDir::open(path)?;
    println!("continuing the unfinished restore in {}", path.display());
    // The last step may have begun, and the state may be another this time.
    for part in [keyring_dir(path), path.join("raft"), path.join("volume-ledger")] {
        remove_all(&part).with_context(|| format!("could not delete {}", part.display()))?;
    }
    Ok(dir)
}

/// Returns a warning for each current release whose image is not in the backup.
fn restore_images(state: &ClusterState, blobs: &Path, data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let store = nodectl_images::Store::open(&data_dir.join("images"))?;
    let mut failures = BTreeMap::new();
    for image in state.needed_images() {
        match transfer::import_image(&store, &image, blobs) {
            Err(error @ nodectl_images::Error::DiskFull { .. }) => return Err(error.into()),
            Err(nodectl_images::Error::NoSource { .. }) => {
                failures.insert(image, "it is damaged in the backup".to_owned());
            }
            Err(error) => drop(failures.insert(image, error.to_string())),
            Ok(()) => {}
        }
    }

    let platform = machine::platform();
    let mut warnings = Vec::new();
    for release in state.apps.values().flat_map(|app| state.current_releases(app)) {
        let image = release.image_for(&platform);
        if !store.contains(image) {
            warnings.push(format!(
                "image {} of {} could not be restored ({}): load or build it again, then deploy",
                release.image_name,
                release.app.qualified(),
                failures.get(image).map_or("the backup lacks it", String::as_str)
            ));
        }
    }

    warnings.dedup();
    Ok(warnings)
}

/// Gives each deployment that was running the time that it had left. It would otherwise fail at once.
fn extend_deadlines(state: &mut ClusterState, now: Timestamp) {
    let outage = now.since(state.now);
    let running: Vec<_> = state.deployments.values().filter(|it| !it.status.is_over()).cloned().collect();
    for deployment in running {
        let deadline_at = deployment.deadline_at.saturating_add(outage);
        let extended = Deployment { deadline_at, ..Deployment::clone(&deployment) };
        state.deployments.insert((extended.app.clone(), extended.id), Arc::new(extended));
    }
}
