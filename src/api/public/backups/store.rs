//! Sets the backup store, after proving that it works from every node and belongs to this cluster.

use super::{promotion, show};
use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_controller::backups::{Access, built_in};
use nodectl_controller::settings::write_settings_with;
use nodectl_model::ClusterState;
use nodectl_model::app::backup::{format_period, parse_retention, parse_schedule};
use nodectl_model::backup::built_in::{RETENTION_MS, URL as BUILT_IN};
use nodectl_model::backup::{Credentials, STORE_KEY, Store};
use nodectl_model::cluster::gate::set_rehearsal;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::command::Action;
use nodectl_model::routes::internal::app_of_full_name;
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use std::io::ErrorKind;
use std::time::Duration;

const CREDENTIAL_BYTES_MAX: usize = 8192;
const CONCURRENT_CHECKS: usize = 16;
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);
const PROMOTED: &str = "this cluster is no longer a rehearsal: it now runs jobs, sends alerts, lets its apps \
                        connect out, and takes over DNS and floating addresses, so stop the original if it still runs";

impl Api {
    pub(super) async fn set_backup_store(
        &self,
        request: v1::SetBackupStoreRequest,
    ) -> Result<v1::BackupStoreView, Fault> {
        let had_none = self.store.view().state.backup_store().is_none();
        let result = Box::pin(self.replace_store(request.clone())).await;

        // The leader starts the built-in store by itself, just after the first deploy with a volume.
        let is_built_in = self.store.view().state.backup_store().is_some_and(|store| store.is_built_in());
        if result.is_err() && had_none && is_built_in {
            return Box::pin(self.replace_store(request)).await;
        }
        result
    }

    async fn replace_store(&self, request: v1::SetBackupStoreRequest) -> Result<v1::BackupStoreView, Fault> {
        let state = self.view(false).await?.state;
        let old = state.backup_store();
        if !request.take_over {
            state.check_outside_effect("make backups")?;
        } else if state.is_rehearsal() && old.is_none() && request.url.is_empty() {
            self.write_settings(vec![set_rehearsal(false)]).await?;
            return Ok(v1::BackupStoreView { notes: vec![PROMOTED.into()], ..Default::default() });
        }
        let present = if request.url.is_empty() || request.url == BUILT_IN {
            self.store_or_built_in(&state)
        } else {
            old.clone()
        };
        let store = changed_store(present.as_ref(), &request)?;
        let mut warnings = Vec::from_iter(check_directory(&store).await?);
        warnings.extend(describe_gap(&state, &store));
        forecast::add_effects(effects(&state, &store));

        let mut view = Box::pin(self.switch_store(state, store, request)).await?;
        if self.is_dry_run {
            forecast::add_warnings(warnings);
        } else {
            view.notes.extend(warnings);
        }
        Ok(view)
    }

    async fn switch_store(
        &self,
        state: ClusterState,
        mut store: Store,
        request: v1::SetBackupStoreRequest,
    ) -> Result<v1::BackupStoreView, Fault> {
        if store.is_built_in() {
            let view = self.set_built_in_store(&state, store, &request).await?;
            let notes = Vec::from_iter(state.is_rehearsal().then(|| PROMOTED.to_owned()));
            return Ok(v1::BackupStoreView { notes, ..view });
        }
        let credentials = self.store_credentials(&state, &store, &request)?;
        let recovery_key = self.needed_recovery_key(&state, &request)?;

        // The first password is committed on its own. Without a store it has no effect, and the next attempt uses it.
        let password = self.backup_password(&state).await?;
        if store.owner.is_empty() {
            store.owner = built_in::first_owner(&state);
        }
        let mut access = Access::new(store, credentials, password);
        if self.is_dry_run {
            // Trying the store would write to it.
            let notes = self.store_notes(&state, &access);
            return Ok(v1::BackupStoreView { notes, ..show::store(&access.store) });
        }

        let mut writes = match request.new_key {
            true => self.replace_password(&state, &mut access).await?,
            false => self.find_password(&state, &mut access).await?,
        };
        let mut notes = self.check_promotion(&state, &access, request.accept_data_loss).await?;
        self.claim_store(&state, &access, request.take_over).await?;
        notes.extend(self.check_nodes(&state, &access).await?);
        writes.extend(self.leave_store(&state, &access.store).await?);

        access.store.set_at_ms = self.store.now().unix_ms;
        let write = access.store.write(&access.credentials).if_version(state.setting_version(STORE_KEY));
        let lineage = state.lineage().with_store_taken(access.store.set_at_ms);
        writes.extend([write, lineage.write(), set_rehearsal(false)]);
        writes.extend(promotion::forget_restored(&state));
        let set_key = recovery_key.map(|key| Action::SetRecoveryKey { key });
        write_settings_with(&*self.store, self.vault()?, &self.by(), writes, set_key.as_ref()).await?;

        notes.extend(state.is_rehearsal().then(|| PROMOTED.to_owned()));
        notes.extend(self.store_notes(&state, &access));
        Ok(v1::BackupStoreView {
            notes,
            has_new_recovery_key: recovery_key.is_some(),
            has_new_key: request.new_key,
            uses_machine_role: access.credentials.uses_machine_role,
            ..show::store(&access.store)
        })
    }

    /// Returns whether backups were on.
    pub(super) async fn turn_backups_off(&self) -> Result<bool, Fault> {
        let state = self.view(false).await?.state;
        // Backups would resume as soon as an unreadable record can be read again.
        state.read(&BACKUP_STORE, STORE_KEY)?;
        let Some(store) = self.store_or_built_in(&state).filter(|store| store.is_on) else {
            return Ok(false);
        };
        if store.is_built_in() {
            self.write_settings(built_in::writes(&state, &Store { is_on: false, ..store })).await?;
            return Ok(true);
        }
        let credentials = self.open_backup_store(&state)?.credentials;

        let write = Store { is_on: false, ..store }.write(&credentials);
        self.write_settings(vec![write.if_version(state.setting_version(STORE_KEY))]).await?;
        Ok(true)
    }

    /// The request's credentials, or the stored ones as long as they go to the same service.
    pub(super) fn store_credentials(
        &self,
        state: &ClusterState,
        store: &Store,
        request: &v1::SetBackupStoreRequest,
    ) -> Result<Credentials, Fault> {
        let [id, key, token] = [&request.access_key_id, &request.secret_access_key, &request.session_token]
            .map(|text| text.trim());
        if request.uses_machine_role {
            if store.is_directory() || !id.is_empty() || !key.is_empty() {
                return Err(Fault::Invalid("the machine's role is for an s3:// store without keys".into()));
            }
            return Ok(Credentials::of_machine_role());
        }
        if store.is_directory() {
            return Ok(Credentials::default());
        }

        if id.is_empty() && key.is_empty() {
            return match state
                .backup_store()
                .filter(|old| !old.is_directory() && !old.is_built_in() && old.endpoint == store.endpoint)
            {
                Some(_) => Ok(self.open_backup_store(state)?.credentials),
                None => Err(Fault::Invalid(
                    "the store needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give \
                     --credentials FILE or --machine-role"
                        .into(),
                )),
            };
        }

        let is_invalid = |text: &&str| text.len() > CREDENTIAL_BYTES_MAX || text.contains(char::is_control);
        if id.is_empty() || key.is_empty() || [id, key, token].iter().any(is_invalid) {
            return Err(Fault::Invalid(format!(
                "the credentials need an access key id and a secret access key, each one line of at most \
                 {CREDENTIAL_BYTES_MAX} bytes"
            )));
        }
        Ok(Credentials {
            access_key_id: id.into(),
            secret_access_key: key.into(),
            session_token: token.into(),
            uses_machine_role: false,
        })
    }

    /// The request's key, if the cluster has none to seal its state to.
    fn needed_recovery_key(
        &self,
        state: &ClusterState,
        request: &v1::SetBackupStoreRequest,
    ) -> Result<Option<[u8; 32]>, Fault> {
        if state.recovery_key.is_some() || self.gatekeeper.is_none() {
            return Ok(None);
        }
        <[u8; 32]>::try_from(&request.recovery_key[..]).map(Some).map_err(|_| {
            Fault::Conflict(
                "the cluster has no recovery key: create one with `nodectl backups export --new-key`".into(),
            )
        })
    }

    async fn claim_store(&self, state: &ClusterState, access: &Access, take_over: bool) -> Result<(), Fault> {
        let url = &access.store.url;
        let refuse =
            |failure: v1::BackupJobFailure| Fault::Conflict(format!("the store was not set: {failure}"));
        let claim = |take_over: bool| access.job(Operation::ClaimStore(v1::ClaimStoreJob { take_over }));

        let marker = self.host.run_backup_job(None, claim(false)).await.map_err(refuse)?.marker;
        let is_own = marker == access.store.owner;
        if !is_own && !marker.starts_with(&format!("{:032x}", state.cluster_id)) {
            return Err(Fault::Conflict(format!(
                "{url} holds the backups of another cluster: choose another prefix or directory, or rebuild that \
                 cluster in an empty data directory with `nodectl cluster restore --from {url} \
                 --recovery-key-file FILE`"
            )));
        }
        if !is_own && !take_over {
            return Err(Fault::Conflict(format!(
                "{url} is used by another copy of this cluster: if that one is gone, or is to stop making backups, \
                 add --take-over"
            )));
        }

        // Writing with another password would lock everybody out of the existing backups.
        let list = Operation::ListSnapshots(v1::ListSnapshotsJob { repository: "cluster".into() });
        match self.host.run_backup_job(None, access.unchecked_job(list)).await {
            Err(failure) if failure.kind() == Kind::WrongKey || !is_own => return Err(refuse(failure)),
            _ => {}
        }
        if !is_own {
            self.host.run_backup_job(None, claim(true)).await.map_err(refuse)?;
        }
        Ok(())
    }

    /// Has every other node try the store. Returns a note for each that is down.
    async fn check_nodes(&self, state: &ClusterState, access: &Access) -> Result<Vec<String>, Fault> {
        let (mut up, mut notes): (Vec<&Node>, Vec<String>) = (Vec::new(), Vec::new());
        for node in state.nodes.values().filter(|node| Some(node.id) != self.node) {
            match node.status == NodeStatus::Up {
                true => up.push(node),
                false => {
                    notes.push(format!("node {} is down, so its access to the store is unchecked", node.name))
                }
            }
        }

        for nodes in up.chunks(CONCURRENT_CHECKS) {
            let mut checks = Vec::new();
            for node in nodes {
                let job = access.job(Operation::CheckStore(v1::CheckStoreJob {}));
                checks.push(self.host.run_backup_job(Some(node.id), job));
            }

            let results = join_all(checks).await;
            let failed = nodes.iter().zip(results).find_map(|(node, result)| Some((node, result.err()?)));
            if let Some((node, failure)) = failed {
                let advice = match access.store.is_directory() {
                    true => "; every node must have the same file system mounted there",
                    false => "",
                };
                return Err(Fault::Conflict(format!(
                    "the store was not set, because node {} cannot use it: {failure}{advice}",
                    node.name
                )));
            }
        }
        Ok(notes)
    }

    fn store_notes(&self, state: &ClusterState, access: &Access) -> Vec<String> {
        let old = state.backup_store();
        let old = old.as_ref();
        let store = &access.store;
        let is_new = old.is_none_or(|old| old.url != store.url);
        let mut notes = Vec::new();

        // Those in the built-in store are restored, and expire, like any other.
        if let Some(old) = old.filter(|old| is_new && !old.is_built_in()) {
            notes.push(format!(
                "earlier backups stay in {}; once they have expired, restore them with --from",
                old.url
            ));
        }
        if let Some(old) = old.filter(|old| !is_new && old.endpoint != store.endpoint) {
            let endpoint = if old.endpoint.is_empty() { "AWS" } else { &old.endpoint };
            notes.push(format!(
                "backups that the new endpoint lacks stay at {endpoint}; restore them with --from and --endpoint"
            ));
        }
        if is_new && store.is_directory() {
            notes.push(
                "a directory survives the loss of a node only if it is on another machine, as with NFS"
                    .into(),
            );
        }
        if is_new && self.gatekeeper.is_none() {
            notes.push(
                "a standalone node backs up only its volumes, and has the only copy of their password: keep the \
                 output of `nodectl backups password` elsewhere"
                    .into(),
            );
        }
        if !access.credentials.session_token.is_empty() {
            notes.push("these credentials are temporary, and backups will fail when they expire".into());
        }
        notes
    }
}

/// Refuses a store that is a file, and returns a warning for a directory that does not exist: it may be mistyped, or
/// lie below a mount point whose file system is missing.
async fn check_directory(store: &Store) -> Result<Option<String>, Fault> {
    if !store.is_directory() {
        return Ok(None);
    }

    let url = &store.url;
    let path = url.clone();
    let read = tokio::task::spawn_blocking(move || std::fs::metadata(path));
    // The trial of the store reports a file system that hangs, and any other error.
    let Ok(Ok(found)) = tokio::time::timeout(DIRECTORY_TIMEOUT, read).await else { return Ok(None) };
    match found.map(|metadata| metadata.is_dir()).map_err(|error| error.kind()) {
        Ok(false) | Err(ErrorKind::NotADirectory) => Err(Fault::Invalid(format!(
            "the store was not set: {url} is a file, or lies below one: name a directory"
        ))),
        Err(ErrorKind::NotFound) => Ok(Some(format!(
            "the directory {url} is new: check its name, and that its file system is mounted"
        ))),
        Ok(true) | Err(_) => Ok(None),
    }
}

/// A warning if databases begin new archives.
fn describe_gap(state: &ClusterState, new: &Store) -> Option<String> {
    let is_other = state.backup_store().is_some_and(|old| old.is_on && old.id() != new.id());
    (is_other && state.databases.values().any(|database| database.is_archived())).then(|| {
        "no Postgres database can be restored to a moment between now and the end of its first full backup in the \
         new store"
            .to_owned()
    })
}

/// The sentences of a dry run.
fn effects(state: &ClusterState, new: &Store) -> Vec<String> {
    let retention = format_period(Duration::from_millis(new.retention_ms));
    let schedule = show::store(new).schedule;
    let mut effects = vec![format!(
        "New backups go to {} on the schedule {schedule}, and are kept for {retention}.",
        new.url
    )];

    if let Some(old) = state.backup_store().filter(|old| old.id() != new.id()) {
        effects.push("Every volume and database gets a full backup there.".to_owned());
        effects.push(format!("The backups in {} can be restored until they expire.", old.url));
    }
    effects
}

/// The settings after the request. Those of the connection carry over only for the same store.
pub(super) fn changed_store(
    old: Option<&Store>,
    request: &v1::SetBackupStoreRequest,
) -> Result<Store, Fault> {
    let url = match (request.url.as_str(), old) {
        ("", None) => {
            return Err(Fault::Invalid("name the store: --store s3://BUCKET/PREFIX or --store DIR".into()));
        }
        ("", Some(old)) => old.url.clone(),
        (BUILT_IN, _) => BUILT_IN.to_owned(),
        (url, _) => Store::locate(url, "", "", "").map_err(Fault::Invalid)?.url,
    };
    let old = old.cloned().unwrap_or_default();
    let same = if old.url == url { old.clone() } else { Store::default() };

    let endpoint = request.endpoint.as_deref().unwrap_or(&same.endpoint);
    let region = request.region.as_deref().unwrap_or(&same.region);
    let ca_pem = request.ca_pem.as_deref().unwrap_or(&same.ca_pem);
    let located = match url.as_str() {
        BUILT_IN if [endpoint, region, ca_pem].concat().is_empty() => Ok(Store::built_in(String::new())),
        BUILT_IN => Err("--endpoint, --region and --ca apply only to an s3:// store".to_owned()),
        _ if endpoint.split(['/', ':']).any(|word| app_of_full_name(word).is_some()) => {
            Err("the store cannot have an app's internal name, because a lost cluster is restored from it: use a \
                 store outside the cluster"
                .to_owned())
        }
        _ => Store::locate(&url, endpoint, region, ca_pem),
    };
    let schedule = request.schedule.as_deref().map(parse_schedule).transpose();
    let schedule = schedule.map_err(|problem| Fault::Invalid(format!("the schedule {problem}")))?;
    let retention = request.retention.as_deref().map(parse_retention).transpose();
    let retention = retention.map_err(|problem| Fault::Invalid(format!("the retention {problem}")))?;

    let located = located.map_err(Fault::Invalid)?;
    // Each kind of store has its own default.
    let default_ms = if old.is_built_in() { RETENTION_MS } else { Store::default().retention_ms };
    let kept_ms = if old.retention_ms == default_ms { located.retention_ms } else { old.retention_ms };
    Ok(Store {
        moves: same.moves + u32::from(old.url == url && old.endpoint != located.endpoint),
        path_style: request.path_style.or(same.path_style),
        owner: old.owner,
        is_on: true,
        schedule: schedule.unwrap_or(old.schedule),
        retention_ms: retention.map_or(kept_ms, |retention| retention.as_secs() * 1000),
        ..located
    })
}
