//! Gives a restored cluster an identity of its own, and makes it production or a rehearsal.
//!
//! The original may still be alive somewhere. The store's marker names the one cluster that may write to it, and
//! each backup names its writer (`model::backup::Lineage`).

use super::source::Source;
use super::take_over::{RestoreRole, check_owner, take_over};
use crate::storage::jobs::run_blocking;
use nodectl_base::clock;
use nodectl_controller::backups::Access;
use nodectl_controller::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::backup::{Credentials, Lineage, Store};
use nodectl_model::cluster::gate::{REHEARSAL_GROUP, set_rehearsal};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, Command};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure};

/// Points the cluster's backups at the store as it was reached just now, and takes that over unless this is a
/// rehearsal. Returns a warning if backups cannot go on.
pub(super) fn renew_for_store(
    source: &Source,
    state: &mut ClusterState,
    vault: &Vault,
    is_rehearsal: bool,
    obstacle: Option<BackupJobFailure>,
) -> anyhow::Result<Option<String>> {
    let saved = state.backup_store().unwrap_or_default();
    let store = Store {
        is_on: saved.is_on,
        schedule: saved.schedule,
        retention_ms: saved.retention_ms,
        set_at_ms: saved.set_at_ms,
        ..source.access.store.clone()
    };

    let lineage =
        state.lineage().descendant(source.at_ms.unwrap_or(u64::MAX).min(shared_until_ms(is_rehearsal)));
    let owner = replace_owner(state, vault, (store, &source.access.credentials), &lineage)?;
    set_role(state, is_rehearsal)?;
    Ok(if is_rehearsal { None } else { take_over(&source.access, &owner, obstacle) })
}

/// The decision about the store that a backup file names.
pub(crate) struct FileStore {
    access: Access,
    /// The reason to leave the store alone. A file can be restored while its store is out of reach.
    obstacle: Option<BackupJobFailure>,
}

/// `None` if the cluster in the file has no store that another cluster could use.
pub(crate) fn check_store_of_file(
    state: &ClusterState,
    vault: &Vault,
    role: RestoreRole,
) -> anyhow::Result<Option<FileStore>> {
    if state.backup_store().is_none_or(|store| store.is_built_in()) {
        return Ok(None);
    }
    let mut access = Access::open(state, vault)?;
    // The file may be that of a rehearsal.
    access.store.is_read_only = false;

    // A directory that is not mounted here must not be created, and a third cluster keeps the store unless asked.
    let check = || run_blocking(access.job(Operation::CheckStore(v1::CheckStoreJob {}))).err();
    let obstacle = match (role != RestoreRole::Rehearsal).then(check).flatten() {
        Some(failure) if failure.kind() != Kind::ForeignStore => Some(failure),
        foreign => check_owner(&access, role)?.or(foreign.filter(|_| role == RestoreRole::Replacement)),
    };
    Ok(Some(FileStore { access, obstacle }))
}

/// Returns a warning if backups cannot go on.
pub(crate) fn renew_for_file(
    state: &mut ClusterState,
    vault: &Vault,
    role: RestoreRole,
    store: Option<FileStore>,
) -> anyhow::Result<Option<String>> {
    let is_rehearsal = role == RestoreRole::Rehearsal;
    let mut warning = None;
    if let Some(FileStore { access, obstacle }) = store {
        let lineage = state.lineage().descendant(shared_until_ms(is_rehearsal));
        let owner = replace_owner(state, vault, (access.store.clone(), &access.credentials), &lineage)?;
        warning = if is_rehearsal { None } else { take_over(&access, &owner, obstacle) };
    }
    set_role(state, is_rehearsal)?;
    Ok(warning)
}

/// A rehearsal makes no backups, so those of the original are its own until it becomes production.
fn shared_until_ms(is_rehearsal: bool) -> u64 {
    if is_rehearsal { u64::MAX } else { clock::now().unix_ms }
}

/// Returns the new owner.
fn replace_owner(
    state: &mut ClusterState,
    vault: &Vault,
    (store, credentials): (Store, &Credentials),
    lineage: &Lineage,
) -> anyhow::Result<String> {
    let store = Store { owner: Store::owner_text(state.cluster_id, clock::random_u64()), ..store };
    let change = vault.seal_setting(state, &store.write(credentials))?;
    apply(state, vec![change, lineage.write()])?;
    Ok(store.owner)
}

pub(super) fn set_role(state: &mut ClusterState, is_rehearsal: bool) -> anyhow::Result<()> {
    if is_rehearsal {
        println!(
            "this cluster is a rehearsal: the store is unchanged, backups and jobs are off, and DNS, addresses, \
             forges, alert receivers and log sinks are left alone\n  its apps run, but reach only the outside \
             networks that you allow with `nodectl network group set {REHEARSAL_GROUP} CIDR`\n  `nodectl backups set \
             --take-over` makes it production"
        );
    }
    if state.is_rehearsal() == is_rehearsal {
        Ok(())
    } else {
        apply(state, vec![set_rehearsal(is_rehearsal)])
    }
}

pub(super) fn apply(state: &mut ClusterState, changes: Vec<SettingChange>) -> anyhow::Result<()> {
    let (index, command) =
        (state.index + 1, Command::new(state.now, "operator", Action::ChangeSettings(changes)));
    state.apply(index, &command).0.into_result()?;
    Ok(())
}
