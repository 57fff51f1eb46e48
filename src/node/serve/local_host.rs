//! Implements the API's host interface for a node by itself. `local_calls.rs` has the calls that other
//! nodes can make too.

use crate::state::proxy_progress::ProxyProgress;
use crate::state::source::StateSource;
use nodectl_agent::containers;
use nodectl_api::{Freed, Host, HostError, Image, Layer, Loaded, LogSource, NodeHandle, Progress, Secured};
use nodectl_images::Limits;
use nodectl_model::address::{NodeReply, NodeRequest};
use nodectl_model::ids::{AppKey, Digest, InstanceId, NodeId};
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proxy::Supervisor;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an API reply waits for a stalled proxy. The change itself is already committed.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(3);

pub struct LocalHost {
    pub containers: containers::Host,
    pub drills: crate::storage::drills::Drills,
    pub moves: crate::storage::moves::Moves,
    pub standbys: crate::storage::moves::standby::Standbys,
    pub images: nodectl_images::Store,
    pub node: NodeId,
    pub state_source: StateSource,
    pub supervisor: Arc<Supervisor>,
    pub proxy_progress: ProxyProgress,
    pub floating: crate::network::floating::Floating,
    pub started: std::time::SystemTime,
    /// Pins recently loaded images until their names are recorded.
    pub fresh: RecentImages,
    pub budget: Arc<crate::storage::budget::Budget>,
    pub data_dir: PathBuf,
    pub http_port: u16,
    pub logs: Arc<nodectl_logs::Archive>,
    pub usage: nodectl_controller::usage::History,
    pub git: Arc<nodectl_api::git::Receiver>,
    pub ingress: tokio::sync::watch::Receiver<nodectl_api::IngressStatus>,
    /// The nodectl binary, which serves static sites.
    pub program: PathBuf,
}

/// How long a new image stays pinned, so that its requester can record it in the cluster state.
const RECORDED_WITHIN: Duration = Duration::from_secs(600);

/// How long an image that has become expendable stays pinned under disk pressure.
const EXPENDABLE_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub struct RecentImages(Arc<Mutex<Vec<RecentImage>>>);

struct RecentImage {
    image: Digest,
    since: Instant,
    /// It was loaded when only old releases referred to it, so it is expendable until it has its name.
    is_reloaded: bool,
    _pin: nodectl_images::Pin,
}

impl RecentImages {
    /// Drops expired pins, and adds one if given.
    pub fn keep(&self, pin: Option<(Digest, nodectl_images::Pin)>) {
        match pin {
            Some((image, pin)) => self.add(image, pin, false),
            None => self.release(|_| false),
        }
    }

    /// Drops expired pins, and those of expendable images early.
    pub fn release(&self, is_expendable: impl Fn(&Digest) -> bool) {
        let mut pins = self.0.lock().expect("no panic while it is held");
        pins.retain(|pin| stays_pinned(pin.since.elapsed(), is_expendable(&pin.image), pin.is_reloaded));
    }

    fn add(&self, image: Digest, pin: nodectl_images::Pin, is_reloaded: bool) {
        self.release(|_| false);
        let recent = RecentImage { image, since: Instant::now(), is_reloaded, _pin: pin };
        self.0.lock().expect("no panic while it is held").push(recent);
    }
}

/// A loaded image is replicated before it is named, which can take minutes.
fn stays_pinned(age: Duration, is_expendable: bool, is_reloaded: bool) -> bool {
    age < if is_expendable && !is_reloaded { EXPENDABLE_AFTER } else { RECORDED_WITHIN }
}

/// Replaces the upload's temporary path, which means nothing to the client.
fn of_the_upload(mut error: nodectl_images::Error) -> nodectl_images::Error {
    use nodectl_images::Error::{Refused, WrongPlatform};
    if let Refused { what, .. } | WrongPlatform { what, .. } = &mut error {
        *what = "the archive".to_owned();
    }
    error
}

pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, nodectl_images::Error> + Send + 'static,
) -> Result<T, HostError> {
    nodectl_base::background::blocking(|| work().map_err(HostError::from), HostError::Failed).await
}

fn loaded(imported: nodectl_images::Imported, host: &LocalHost) -> Loaded {
    let expendable = host.state_source.store().map(|store| store.view().state.evictable_images(store.now()));
    let is_reloaded = expendable.is_some_and(|images| images.contains(&imported.manifest));
    host.fresh.add(imported.manifest.clone(), imported.pin, is_reloaded);

    Loaded {
        names: imported.names,
        digest: imported.manifest,
        size_bytes: imported.size_bytes,
        platform: imported.platform.to_string(),
    }
}

#[nodectl_macros::async_impl]
impl Host for LocalHost {
    fn node(&self, _: Option<NodeId>) -> NodeHandle<'_> {
        NodeHandle::Local(self)
    }

    fn node_of(&self, _: InstanceId) -> Option<NodeId> {
        None
    }

    async fn kept_logs(&self, app: &AppKey) -> Result<Vec<LogSource>, HostError> {
        self.node(None).log_sources(app).await
    }

    fn image_name(&self, written: &str) -> Result<String, String> {
        nodectl_images::name::normalise(written).map_err(|error| error.to_string())
    }

    fn create_task_runner(&self) -> Option<nodectl_agent::task::Runner> {
        let runner =
            nodectl_agent::task::Runner::new(self.containers.clone(), self.images.clone(), &self.data_dir);
        Some(runner.with_cache(self.budget.cache.clone()))
    }

    fn http_port(&self) -> Option<u16> {
        Some(self.http_port)
    }

    async fn answer_addresses(&self, request: NodeRequest) -> Option<NodeReply> {
        self.floating.answer(request).await
    }

    fn git(&self) -> Option<Arc<nodectl_api::git::Receiver>> {
        Some(self.git.clone())
    }

    fn log_archive(&self) -> Option<Arc<nodectl_logs::Archive>> {
        Some(self.logs.clone())
    }

    fn usage(&self) -> nodectl_controller::usage::History {
        self.usage.clone()
    }

    fn proxy_address(&self) -> Option<std::net::SocketAddr> {
        self.supervisor.addresses().first().copied()
    }

    async fn wait_for_routes(&self, index: u64) {
        self.proxy_progress.wait_for(index, ROUTES_TIMEOUT).await;
    }

    fn ingress(&self) -> nodectl_api::IngressStatus {
        self.ingress.borrow().clone()
    }

    async fn image(&self, digest: &Digest) -> Result<Image, HostError> {
        let (images, digest) = (self.images.clone(), digest.clone());
        blocking(move || images.image(&digest)).await.map(shown)
    }

    fn image_store(&self) -> Option<nodectl_images::Store> {
        Some(self.images.clone())
    }

    async fn fetch_image(&self, digest: &Digest) -> Result<nodectl_images::Fetched, HostError> {
        let (images, digest) = (self.images.clone(), digest.clone());
        blocking(move || {
            Ok(nodectl_images::Fetched { pin: images.pin(&digest)?, image: images.image(&digest)? })
        })
        .await
    }

    async fn load_image(&self, archive: PathBuf, progress: Progress) -> Result<Vec<Loaded>, HostError> {
        let images = self.images.clone();
        let imported = blocking(move || {
            let mut report = |step: nodectl_images::Progress| progress.set("unpacking", step.bytes_done);
            images.import(&archive, &Limits::default(), &mut report).map_err(of_the_upload)
        });
        Ok(imported.await?.into_iter().map(|image| loaded(image, self)).collect())
    }

    async fn build_static(
        &self,
        archive: PathBuf,
        mirror: Option<nodectl_build::mirror::Mirror>,
        downloads: Vec<String>,
        progress: Progress,
    ) -> Result<Loaded, HostError> {
        let (images, program) = (self.images.clone(), self.program.clone());
        progress.set("building", 0);

        let build = move || match (mirror, Limits::default()) {
            (Some(mirror), limits) => {
                nodectl_build::static_site_list(&images, &archive, mirror, &downloads, &program, &limits)
            }
            (None, limits) => {
                nodectl_build::static_site_archive(&images, &archive, &downloads, &program, &limits)
            }
        };
        match tokio::task::spawn_blocking(build).await {
            Ok(Ok(image)) => Ok(loaded(image, self)),
            Ok(Err(nodectl_build::Error::Images(error))) => Err(HostError::from(error)),
            Ok(Err(error)) => Err(HostError::Invalid(crate::network::bridge::chain(error))),
            Err(error) => Err(HostError::Failed(format!("the build failed: {error}"))),
        }
    }

    async fn collect_garbage(&self, keep: BTreeSet<Digest>, dry_run: bool) -> Result<Freed, HostError> {
        let (images, state_source) = (self.images.clone(), self.state_source.clone());
        self.fresh.keep(None);

        // Evaluated with publishing blocked, so that names recorded since the caller's read count too.
        let roots = move || &keep | &state_source.images_needed();
        let report = blocking(move || if dry_run { images.gc_plan(roots) } else { images.gc(roots) }).await?;

        Ok(Freed {
            blobs: report.blobs_removed as u64,
            layers: report.layers_removed as u64,
            bytes: report.bytes_freed,
            missed: Vec::new(),
        })
    }

    async fn run_backup_job(
        &self,
        _node: Option<NodeId>,
        mut job: nodectl_proto::v1::BackupJob,
    ) -> crate::storage::jobs::Outcome {
        if let Some(store) = &mut job.store {
            store.socket = self.data_dir.join(crate::storage::built_in::SOCKET_NAME).display().to_string();
        }
        if crate::storage::budget::is_restore(&job) {
            self.budget.make_room_for_restore().await;
        }
        crate::storage::jobs::run_on(&self.containers, job).await
    }

    fn narrow_backup_job(&self, job: nodectl_proto::v1::BackupJob) -> nodectl_proto::v1::BackupJob {
        crate::storage::jobs::narrow(job)
    }

    async fn exchange_with_member(
        &self,
        instance: InstanceId,
        directive: Vec<u8>,
    ) -> Result<Vec<u8>, HostError> {
        let report = self.containers.exchange_with_member(instance, directive).await;
        report
            .map(crate::instances::handover::mark_report)
            .map_err(|error| HostError::Unable(error.to_string()))
    }

    async fn run_drill(
        &self,
        request: nodectl_proto::v1::NodeDrillRequest,
    ) -> Result<nodectl_proto::v1::NodeDrillReply, HostError> {
        self.drills.run(self, request).await
    }

    fn was_told_of_removal(&self, _: NodeId) -> bool {
        false
    }

    async fn prefetch_image(&self, _: &Digest, _: NodeId) -> Result<(), HostError> {
        Ok(())
    }

    async fn secure(&self, _: &Digest, _: &Progress) -> Secured {
        Secured::default()
    }

    async fn image_blobs(&self, _: &Digest) -> Result<Vec<(Digest, Chunks)>, HostError> {
        Err(HostError::Unable("this host cannot back up images".into()))
    }
}

pub fn shown(image: nodectl_images::Image) -> Image {
    let config = image.config.config().clone().unwrap_or_default();
    let layers = image.layers.iter().map(|layer| Layer {
        digest: layer.blob.clone(),
        diff_id: layer.diff_id.to_string(),
        size_bytes: layer.blob_bytes,
        media_type: layer.media_type().to_owned(),
    });
    Image {
        platform: image.platform.to_string(),
        layers: layers.collect(),
        entrypoint: config.entrypoint().clone().unwrap_or_default(),
        command: config.cmd().clone().unwrap_or_default(),
        user: config.user().clone().unwrap_or_default(),
        working_dir: config.working_dir().clone().unwrap_or_default(),
        env: config.env().clone().unwrap_or_default(),
        exposed_ports: config.exposed_ports().clone().unwrap_or_default(),
        labels: config.labels().clone().unwrap_or_default().into_iter().collect(),
        config_json: image.config_json,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reloaded_image_of_an_old_release_stays_pinned_while_it_is_replicated() {
        let age = Duration::from_secs(60);
        let (is_expendable, is_reloaded) = (true, true);

        assert!(stays_pinned(age, is_expendable, is_reloaded));
        assert!(!stays_pinned(age, is_expendable, !is_reloaded));
        assert!(stays_pinned(age, !is_expendable, !is_reloaded));
        assert!(!stays_pinned(RECORDED_WITHIN, is_expendable, is_reloaded));
    }
}
