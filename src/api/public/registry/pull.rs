//! Pulls an image into the cluster: this server downloads it, a second node copies it, and then it
//! gets its name. All other nodes fetch it from their peers.

use super::blocking;
use crate::public::images::{ImageScope, PROGRESS_EVERY, loaded_image, variants};
use crate::public::workloads::rollout::viewer_plan;
use crate::stream::Reply;
use crate::{Api, Fault, Loaded, Progress, auth};
use nodectl_base::background;
use nodectl_images::name::ImageName;
use nodectl_images::registry::catalog::unrunnable_reason;
use nodectl_images::{Fetched, Pin, Platform, pull};
use nodectl_model::app::variants::without_cpu_variant;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::{Digest, TenantName};
use nodectl_model::{ClusterState, manifest};
use nodectl_proto::v1::{self, pull_request::Source};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PullPolicy {
    /// An image that the cluster has under that name wins, whether it was loaded or pulled.
    IfMissing,
    Always,
}

/// One lock for each name being pulled, so that concurrent deploys download an image once.
/// Tenants share no lock: each pulls with its own login, and none may stall another.
#[derive(Clone, Default)]
pub(crate) struct PullLocks(Arc<Mutex<BTreeMap<(TenantName, ImageName), PullLock>>>);

type PullLock = Arc<tokio::sync::Mutex<()>>;

impl PullLocks {
    fn of(&self, tenant: &TenantName, name: &ImageName) -> PullLock {
        let mut locks = self.0.lock().expect("no panic while it is locked");
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry((tenant.clone(), name.clone())).or_default().clone()
    }
}

struct Pulled {
    image: Loaded,
    notes: Vec<String>,
}

impl Api {
    /// The cluster's name and record for `reference`, pulled first if `policy` says so.
    pub(crate) async fn ensure_image(
        &self,
        tenant: &TenantName,
        reference: &str,
        policy: PullPolicy,
        progress: &Progress,
    ) -> Result<(String, Arc<ImageRecord>), Fault> {
        self.ensure_in_scope(&ImageScope::of_caller(tenant.clone()), reference, policy, progress).await
    }

    async fn ensure_in_scope(
        &self,
        scope: &ImageScope,
        reference: &str,
        policy: PullPolicy,
        progress: &Progress,
    ) -> Result<(String, Arc<ImageRecord>), Fault> {
        if viewer_plan::is_active() {
            self.view(false).await?;
            return self.find_current(scope, reference);
        }

        self.pull_by_policy(scope, reference, policy, progress).await?;
        let (name, record) = self.find_current(scope, reference)?;
        match self.restore_named_image(scope, &name, &record).await {
            // The name only saved a pull, and the registry may have dropped the digest that its tag had then.
            Err(cause) if record.variants.is_pulled && policy == PullPolicy::IfMissing => {
                tracing::warn!(%name, %cause, "pulling the tag of a lost image again");
                Box::pin(self.pull_by_policy(scope, reference, PullPolicy::Always, progress)).await?;
            }
            restored => restored?,
        }

        self.complete(scope, reference, progress).await;
        self.find_current(scope, reference)
    }

    fn find_current(&self, scope: &ImageScope, reference: &str) -> Result<(String, Arc<ImageRecord>), Fault> {
        let state = self.store.view().state;
        self.find_image(&state, scope, in_own_registry(&state, reference).unwrap_or(reference))
    }

    /// Adds the variants that the image lacks for the cluster's nodes, and returns notes about failures.
    async fn complete(&self, scope: &ImageScope, reference: &str, progress: &Progress) -> Vec<String> {
        match self.find_current(scope, reference) {
            Ok((name, _)) => Box::pin(self.add_variants(scope, &name, progress)).await,
            Err(_) => Vec::new(),
        }
    }

    /// As [`Api::ensure_image`], and the image is in this node's store.
    pub(crate) async fn local_image(
        &self,
        scope: &ImageScope,
        reference: &str,
        policy: PullPolicy,
        progress: &Progress,
    ) -> Result<Fetched, Fault> {
        let release = scope.release_of_digest(&self.store.view().state, reference).cloned();
        let (_, record) = match release {
            Some(release) if self.find_current(scope, reference).is_err() => {
                self.image_of_release(&release).await?
            }
            _ => self.ensure_in_scope(scope, reference, policy, progress).await?,
        };
        let image = record.image_for(&Platform::of_this_machine().to_string());
        Ok(self.host.fetch_image(image).await?)
    }

    /// Runs a pull for as long as the returned stream is held.
    pub(super) fn pull_with_progress(&self, request: v1::PullRequest) -> Reply<v1::PullProgress> {
        let (progress, steps) = Progress::new();
        let api = self.clone();
        let task = background::spawn(auth::inherit(async move { api.handle_pull(request, &progress).await }));
        let running = Some((AbortOnDropHandle::new(task), steps));

        self.until_stopped(futures_util::stream::unfold(running, |running| async {
            let (mut task, steps) = running?;
            if let Ok(ended) = tokio::time::timeout(PROGRESS_EVERY, &mut task).await {
                let result =
                    ended.unwrap_or_else(|error| Err(Fault::Internal(format!("the pull failed: {error}"))));
                return Some((result, None));
            }

            let step = steps.borrow().clone();
            let (stage, bytes, total_bytes) = (step.stage.to_owned(), step.bytes, step.total_bytes);
            Some((
                Ok(v1::PullProgress { stage, bytes, total_bytes, ..Default::default() }),
                Some((task, steps)),
            ))
        }))
    }

    async fn handle_pull(
        &self,
        request: v1::PullRequest,
        progress: &Progress,
    ) -> Result<v1::PullProgress, Fault> {
        progress.set("resolving", 0);
        let scope = ImageScope::of_request(&request.tenant)?;
        let policy = if request.if_missing { PullPolicy::IfMissing } else { PullPolicy::Always };

        let reference = match request.source {
            Some(Source::Image(image)) => Some(image),
            Some(Source::Manifest(file)) => {
                manifest::parse(&file.file_name, &file.text).map_err(Fault::Manifest)?.image
            }
            None => return Err(Fault::Invalid("no image to pull is named".into())),
        };

        let mut done = v1::PullProgress { stage: "done".into(), ..Default::default() };
        let Some(reference) = reference else { return Ok(done) };
        if request.if_missing && self.release_with_image(&scope.tenant, &reference).await?.is_some() {
            return Ok(done);
        }

        if let Some(pulled) = self.pull_by_policy(&scope, &reference, policy, progress).await? {
            done.image = Some(loaded_image(&self.store.view().state, pulled.image));
            done.notes = pulled.notes;
        }
        done.notes.extend(self.complete(&scope, &reference, progress).await);

        Ok(done)
    }

    /// `None` if there was nothing to pull.
    async fn pull_by_policy(
        &self,
        scope: &ImageScope,
        reference: &str,
        policy: PullPolicy,
        progress: &Progress,
    ) -> Result<Option<Pulled>, Fault> {
        let (tenant, state) = (&scope.tenant, self.view(false).await?.state);
        if let Some(own) = in_own_registry(&state, reference) {
            self.name_pushed_digest(&state, scope, own, PullPolicy::IfMissing).await?;
            return self.find_image(&self.store.view().state, scope, own).map(|_| None);
        }

        // No other registry has anything else under a pushed digest.
        if self.name_pushed_digest(&state, scope, reference, policy).await? {
            let (name, record) = self.find_image(&self.store.view().state, scope, reference)?;
            let ImageRecord { digest, size_bytes, platform, .. } = ImageRecord::clone(&record);
            let image = Loaded { names: vec![name], digest, size_bytes, platform };
            return Ok((policy == PullPolicy::Always).then_some(Pulled { image, notes: Vec::new() }));
        }

        // A bare digest names no repository.
        let can_pull = Digest::new(reference).is_err() && self.host.image_store().is_some();
        let missing = match (self.find_image(&state, scope, reference), policy) {
            (found, _) if !can_pull => return found.map(|_| None),
            (Ok(_), PullPolicy::IfMissing) => return Ok(None),
            (Err(Fault::NotFound(missing)), PullPolicy::IfMissing) => Some(missing),
            _ => None,
        };
        let name = ImageName::parse(reference).map_err(|error| Fault::Invalid(error.to_string()))?;
        scope.check_may_pull(&state, &name.to_string())?;
        state.refuse_in_trial("container images")?;

        // A pushed image is never silently replaced by a public one of the same name.
        if let (PullPolicy::IfMissing, Some(reason)) = (policy, unrunnable_reason(&state, tenant, &name)) {
            return Err(Fault::Conflict(format!("{name} was pushed but cannot run: {reason}")));
        }

        let is_satisfied = || {
            policy == PullPolicy::IfMissing
                && self.find_image(&self.store.view().state, scope, reference).is_ok()
        };
        let _one_at_a_time = self.pull_locks.of(tenant, &name).lock_owned().await;
        if is_satisfied() {
            return Ok(None);
        }

        let mut notes = Vec::new();
        // Its pin keeps the image from being collected until it has a name.
        let machines = variants::machines(&state);
        let pull::Pulled { image: imported, index } =
            match self.download(&state, scope, &name, &machines, progress, &mut notes).await {
                Ok(pulled) => pulled,
                Err(failure) => return Err(explain(failure.into(), &name, notes, missing)),
            };
        let image = Loaded {
            names: vec![name.to_string()],
            digest: imported.manifest.clone(),
            size_bytes: imported.size_bytes,
            platform: imported.platform.to_string(),
        };
        let secured = self.host.secure(&image.digest, progress).await;

        // An image that was loaded during the download wins too.
        if is_satisfied() {
            return Ok(None);
        }

        notes.extend(secured.note.clone());
        let current = state.images.get(&(tenant.clone(), name.to_string())).map(|record| &**record);
        let mut variants = variants::of_index(current, &image.digest, index);
        variants.is_pulled = true;
        self.set_names_with(tenant, &image, &variants).await?;
        self.record_holders(&[(image.digest.clone(), secured)]).await?;
        tracing::info!(%name, digest = %image.digest, "pulled an image");

        Ok(Some(Pulled { image, notes }))
    }

    /// Pulls the variant of an index for `machine`; `None` if the index has none.
    pub(crate) async fn pull_variant(
        &self,
        scope: &ImageScope,
        index: &ImageName,
        machine: Platform,
        progress: &Progress,
    ) -> Result<Option<(Digest, Pin)>, Fault> {
        let state = self.store.view().state;
        match self.download(&state, scope, index, &[machine], progress, &mut Vec::new()).await {
            Ok(pulled) => Ok(Some((pulled.image.manifest, pulled.image.pin))),
            Err(DownloadError::WrongPlatform(_)) => Ok(None),
            Err(DownloadError::Other(fault)) => Err(fault),
        }
    }

    /// Tries each mirror, then the registry itself. A mirror's failure becomes a note.
    async fn download(
        &self,
        state: &ClusterState,
        scope: &ImageScope,
        name: &ImageName,
        machines: &[Platform],
        progress: &Progress,
        notes: &mut Vec<String>,
    ) -> Result<pull::Pulled, DownloadError> {
        // The shortcut for an unchanged image would skip the choice among platforms.
        let current = state.images.get(&(scope.tenant.clone(), name.to_string()));
        let current = current
            .filter(|record| machines[0].to_string().starts_with(without_cpu_variant(&record.platform)));
        let options = pull::Options {
            reuse: scope.reuse(state),
            current: current.map(|image| image.digest.clone()),
            other_registries: Some(self.redirect_endpoints(state, scope)),
        };

        let _slot = nodectl_base::fair_queue::TRANSFERS.acquire((&scope.tenant).into()).await;
        for mirror in self.mirror_endpoints(state, &scope.tenant, name, notes)? {
            let host = mirror.host.clone();
            match self.download_from(mirror, name, machines, options.clone(), progress).await {
                Ok(pulled) => return Ok(pulled),
                Err(disk_full @ DownloadError::Other(Fault::TooLarge(_))) => return Err(disk_full),
                Err(error) => notes.push(format!("mirror {host} failed: {}", Fault::from(error))),
            }
        }

        let registry = self.registry_endpoint(state, &scope.tenant, name.registry(), &name.remote_path())?;
        self.download_from(registry, name, machines, options, progress).await
    }

    async fn download_from(
        &self,
        endpoint: pull::Endpoint,
        name: &ImageName,
        machines: &[Platform],
        options: pull::Options,
        progress: &Progress,
    ) -> Result<pull::Pulled, DownloadError> {
        let (store, name, progress) = (self.image_store()?, name.clone(), progress.clone());
        let machines = machines.to_vec();
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let mut report = move |step: nodectl_images::Progress| {
            progress.set_fraction("pulling", step.bytes_done, step.bytes)
        };

        let download = move || {
            let mut attempt =
                || store.pull_for(&machines, &name, endpoint.clone(), &options, &cancel, &mut report);
            let mut result = attempt();

            // A manifest tells neither the unpacked size nor the number of files, so the estimate can be too low.
            let is_full = matches!(result, Err(pull::Error::Store(nodectl_images::Error::DiskFull { .. })));
            if is_full && store.reclaimable_bytes() > 0 {
                tracing::info!(%name, "the disk filled up during a pull; freeing space for a second attempt");
                store.make_room(u64::MAX);
                result = attempt();
            }
            Ok::<_, Fault>(result)
        };
        blocking(download).await?.map_err(|error| match error {
            pull::Error::Store(nodectl_images::Error::WrongPlatform { .. }) => {
                DownloadError::WrongPlatform(error.into())
            }
            error => DownloadError::Other(error.into()),
        })
    }
}

enum DownloadError {
    WrongPlatform(Fault),
    Other(Fault),
}

impl From<Fault> for DownloadError {
    fn from(fault: Fault) -> Self {
        DownloadError::Other(fault)
    }
}

impl From<DownloadError> for Fault {
    fn from(error: DownloadError) -> Self {
        let (DownloadError::WrongPlatform(fault) | DownloadError::Other(fault)) = error;
        fault
    }
}

/// `shop:1` for `10.0.0.1:7400/shop:1`, if that is the address of a node of this cluster.
pub(crate) fn in_own_registry<'a>(state: &ClusterState, reference: &'a str) -> Option<&'a str> {
    let (host, name) = reference.split_once('/')?;
    state
        .nodes
        .values()
        .flat_map(|node| node.login_addresses())
        .any(|address| address == host)
        .then_some(name)
}

/// Adds the mirrors' failures and, because the name may be a typo of a local image, the text of
/// the failed lookup.
fn explain(fault: Fault, name: &ImageName, notes: Vec<String>, missing: Option<String>) -> Fault {
    let is_lookup = missing.is_some();
    let lines: Vec<String> =
        [format!("could not pull {name}: {fault}")].into_iter().chain(notes).chain(missing).collect();
    match fault {
        Fault::Conflict(_) if !is_lookup => Fault::Conflict(lines.join("\n")),
        Fault::Conflict(_) | Fault::NotFound(_) => Fault::NotFound(lines.join("\n")),
        about_the_image_or_disk => about_the_image_or_disk,
    }
}
