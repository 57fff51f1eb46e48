//! Implements the API's host interface for a cluster. Images are imported locally; logs and exec go
//! over the mesh to the instance's node.

use super::local_host::LocalHost;
use crate::member::Cluster;
use crate::storage::images::Images;
use nodectl_api::{
    ExecRequest, ExecSession, Freed, Host, HostError, Image, Loaded, LogQuery, LogSource, LogStream,
    Progress, Remote, Secured, VolumeUsage,
};
use nodectl_model::address::{NodeReply, NodeRequest};
use nodectl_model::app::front_page::{FrontPage, PageReply};
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::layer_files::LayerFiles;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, Digest, InstanceId, NodeId};
use nodectl_model::time::Timestamp;
use nodectl_pki::mesh::Dialer;
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::v1::{NodeAccessLogReply, NodeAccessLogRequest, VolumeCopyReply, VolumeCopyRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// How many instance locations are cached, to find the logs of removed instances.
const PLACES_KEPT: usize = 4096;
/// A node that takes longer finishes its measurement, and has it ready for the next request.
const MEASURE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(8);

pub struct ClusterHost {
    pub here: Arc<LocalHost>,
    pub images: Images,
    pub node: NodeId,
    pub raft: nodectl_raft::Handle,
    pub dialer: Dialer,
    pub cluster: Cluster,
    pub places: Mutex<BTreeMap<InstanceId, NodeId>>,
}

impl ClusterHost {
    pub fn new(here: Arc<LocalHost>, images: Images, raft: nodectl_raft::Handle, cluster: Cluster) -> Self {
        let (node, dialer) = (images.node, cluster.dialer.clone());
        Self { here, images, node, raft, dialer, cluster, places: Mutex::default() }
    }

    fn remote(&self, node: NodeId) -> Remote {
        let state = self.raft.view().state;
        let name = state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.to_string());
        Remote::new(self.dialer.channel(node), name)
    }

    /// The node of an instance; `None` if it is this one, or not known.
    fn elsewhere(&self, instance: InstanceId) -> Option<NodeId> {
        let stands = self.raft.view().state.instance(instance).map(|instance| instance.node);
        let stood = || self.places.lock().expect("no panic while it is locked").get(&instance).copied();
        stands.or_else(stood).filter(|node| *node != self.node)
    }
}

#[nodectl_macros::async_impl]
impl Host for ClusterHost {
    fn image_name(&self, written: &str) -> Result<String, String> {
        self.here.image_name(written)
    }

    fn create_task_runner(&self) -> Option<nodectl_agent::task::Runner> {
        self.here.create_task_runner()
    }

    fn was_told_of_removal(&self, node: NodeId) -> bool {
        node == self.node && self.cluster.is_ousted()
    }

    fn http_port(&self) -> Option<u16> {
        self.here.http_port()
    }

    async fn answer_addresses(&self, request: NodeRequest) -> Option<NodeReply> {
        self.here.answer_addresses(request).await
    }

    fn git(&self) -> Option<Arc<nodectl_api::git::Receiver>> {
        self.here.git()
    }

    fn log_archive(&self) -> Option<Arc<nodectl_logs::Archive>> {
        self.here.log_archive()
    }

    fn usage(&self) -> nodectl_controller::usage::History {
        self.here.usage()
    }

    fn proxy_address(&self) -> Option<std::net::SocketAddr> {
        self.here.proxy_address()
    }

    async fn wait_for_routes(&self, index: u64) {
        self.here.wait_for_routes(index).await;
    }

    async fn await_proxy(
        &self,
        node: Option<NodeId>,
        request: nodectl_proto::v1::AwaitProxyRequest,
    ) -> Result<(), HostError> {
        match node.filter(|node| *node != self.node) {
            None => self.here.await_proxy(None, request).await,
            Some(node) => self.remote(node).await_proxy(request).await,
        }
    }

    fn ingress(&self) -> nodectl_api::IngressStatus {
        self.here.ingress()
    }

    async fn access_log(
        &self,
        node: Option<NodeId>,
        query: NodeAccessLogRequest,
    ) -> Result<NodeAccessLogReply, HostError> {
        match node.filter(|node| *node != self.node) {
            None => self.here.access_log(None, query).await,
            Some(node) => self.remote(node).access_log(query).await,
        }
    }

    async fn metrics(&self, node: Option<NodeId>) -> Result<String, HostError> {
        match node.filter(|node| *node != self.node) {
            None => self.here.metrics(None).await,
            Some(node) => self.remote(node).metrics().await,
        }
    }

    async fn measure_disk(&self, node: Option<NodeId>) -> Result<nodectl_proto::v1::DiskReport, HostError> {
        let Some(node) = node.filter(|node| *node != self.node) else {
            return self.here.measure_disk(None).await;
        };

        let mut client =
            nodectl_proto::v1::node_disks_client::NodeDisksClient::new(self.dialer.channel(node));
        let call = client.measure(nodectl_proto::v1::DiskRequest::default());
        match tokio::time::timeout(MEASURE_TIMEOUT, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => {
                Err(HostError::Unable(format!("the node is unreachable: {}", status.message())))
            }
            Err(_) => Err(HostError::Unable("the node did not finish measuring its disk; try again".into())),
        }
    }

    async fn image(&self, digest: &Digest) -> Result<Image, HostError> {
        self.images.look_up(digest).await.map(super::local_host::shown)
    }

    fn image_store(&self) -> Option<nodectl_images::Store> {
        self.here.image_store()
    }

    async fn fetch_image(&self, digest: &Digest) -> Result<nodectl_images::Fetched, HostError> {
        self.images.bring(digest, &[], Default::default()).await
    }

    async fn prefetch_image(&self, image: &Digest, node: NodeId) -> Result<(), HostError> {
        match self.raft.view().state.nodes.get(&node) {
            Some(node) => self.images.prefetch_on(node, image).await,
            None => Ok(()),
        }
    }

    async fn load_image(&self, archive: PathBuf, progress: Progress) -> Result<Vec<Loaded>, HostError> {
        self.here.load_image(archive, progress).await
    }

    async fn secure(&self, image: &Digest, progress: &Progress) -> Secured {
        self.images.secure(&self.raft, image, progress).await
    }

    async fn build_static(
        &self,
        archive: PathBuf,
        mirror: Option<nodectl_build::mirror::Mirror>,
        downloads: Vec<String>,
        progress: Progress,
    ) -> Result<Loaded, HostError> {
        self.here.build_static(archive, mirror, downloads, progress).await
    }

    async fn collect_garbage(&self, keep: BTreeSet<Digest>, dry_run: bool) -> Result<Freed, HostError> {
        // The caller's set is the union over all nodes; each node gets its own set instead.
        drop(keep);
        self.images.collect_everywhere(&self.raft, dry_run).await
    }

    /// Collects from every node that responds. Logs on nodes that are down are omitted.
    async fn kept_logs(&self, app: &AppKey) -> Result<Vec<LogSource>, HostError> {
        let mut found = self.here.kept_logs(app).await?;
        let state = self.raft.view().state;
        let others: Vec<NodeId> = state
            .nodes
            .values()
            .filter(|node| node.id != self.node && node.status == NodeStatus::Up)
            .map(|node| node.id)
            .collect();
        let calls =
            others.into_iter().map(|node| async move { (node, self.remote(node).kept_logs(app).await) });
        for (node, kept) in futures_util::future::join_all(calls).await {
            let Ok(kept) = kept else { continue };
            let mut places = self.places.lock().expect("no panic while it is locked");
            places.extend(kept.iter().map(|source| (source.instance, node)));
            while places.len() > PLACES_KEPT {
                places.pop_first();
            }
            found.extend(kept);
        }

        found.sort_by_key(|source| source.instance);
        Ok(found)
    }

    async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError> {
        match self.elsewhere(instance) {
            Some(node) => self.remote(node).log(instance, query).await,
            None => self.here.log(instance, query).await,
        }
    }

    async fn export_live_volumes(
        &self,
        node: NodeId,
        request: nodectl_proto::v1::LiveVolumesRequest,
    ) -> Result<Chunks, HostError> {
        match node == self.node {
            true => self.here.export_live_volumes(node, request).await,
            false => self.remote(node).export_live_volumes(request).await,
        }
    }

    async fn export_volume(&self, volume: &VolumeRecord) -> Result<Chunks, HostError> {
        match volume.node == self.node {
            true => self.here.export_volume(volume).await,
            false => self.remote(volume.node).export_volume(volume).await,
        }
    }

    async fn run_backup_job(
        &self,
        node: Option<NodeId>,
        job: nodectl_proto::v1::BackupJob,
    ) -> crate::storage::jobs::Outcome {
        let Some(node) = node.filter(|node| *node != self.node) else {
            return self.here.run_backup_job(None, job).await;
        };
        let name = self.raft.view().state.nodes.get(&node).map(|known| known.name.to_string());
        let name = name.unwrap_or_else(|| node.to_string());
        crate::storage::jobs::run_at(self.dialer.channel(node), &name, job).await
    }

    fn has_built_in_store(&self) -> bool {
        true
    }

    fn narrow_backup_job(&self, job: nodectl_proto::v1::BackupJob) -> nodectl_proto::v1::BackupJob {
        crate::storage::jobs::narrow(job)
    }

    async fn stage_volume(&self, volume: &VolumeRecord, tar: Chunks) -> Result<(), HostError> {
        match volume.node == self.node {
            true => self.here.stage_volume(volume, tar).await,
            false => self.remote(volume.node).stage_volume(volume, tar).await,
        }
    }

    async fn copy_volume(
        &self,
        node: NodeId,
        request: VolumeCopyRequest,
    ) -> Result<VolumeCopyReply, HostError> {
        if node == self.node {
            return self.here.copy_volume(node, request).await;
        }

        let mut client =
            nodectl_proto::v1::node_disks_client::NodeDisksClient::new(self.dialer.channel(node));
        let reply = client.copy_volume(request).await;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| HostError::Unable(status.message().to_owned()))
    }

    async fn check_volume_space(
        &self,
        volume: &VolumeRecord,
        required: VolumeUsage,
    ) -> Result<(), HostError> {
        match volume.node == self.node {
            true => self.here.check_volume_space(volume, required).await,
            false => self.remote(volume.node).check_volume_space(volume, required).await,
        }
    }

    async fn discard_staged_volume(&self, volume: &VolumeRecord) -> Result<(), HostError> {
        match volume.node == self.node {
            true => self.here.discard_staged_volume(volume).await,
            false => self.remote(volume.node).discard_staged_volume(volume).await,
        }
    }

    async fn image_blobs(&self, image: &Digest) -> Result<Vec<(Digest, Chunks)>, HostError> {
        let fetched = self.images.bring(image, &[], Default::default()).await?;
        Ok(crate::storage::transfer::export_image(&self.images.store, &fetched))
    }

    async fn is_volume_written(&self, volume: &VolumeRecord, since: Timestamp) -> Result<bool, HostError> {
        match volume.node == self.node {
            true => self.here.is_volume_written(volume, since).await,
            false => self.remote(volume.node).is_volume_written(volume, since).await,
        }
    }

    async fn volume_usage(&self, volume: &VolumeRecord) -> Result<Option<VolumeUsage>, HostError> {
        match volume.node == self.node {
            true => self.here.volume_usage(volume).await,
            false => self.remote(volume.node).volume_usage(volume).await,
        }
    }

    async fn exchange_with_member(
        &self,
        instance: InstanceId,
        directive: Vec<u8>,
    ) -> Result<Vec<u8>, HostError> {
        self.here.exchange_with_member(instance, directive).await
    }

    async fn run_drill(
        &self,
        request: nodectl_proto::v1::NodeDrillRequest,
    ) -> Result<nodectl_proto::v1::NodeDrillReply, HostError> {
        self.here.run_drill(request).await
    }

    async fn check_host_port(
        &self,
        node: NodeId,
        address: std::net::SocketAddr,
    ) -> Result<nodectl_proto::v1::HostPortReply, HostError> {
        match node == self.node {
            true => self.here.check_host_port(node, address).await,
            false => self.remote(node).check_host_port(address).await,
        }
    }

    async fn request_page(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, HostError> {
        match self.elsewhere(instance) {
            Some(node) => self.remote(node).request_page(instance, page).await,
            None => self.here.request_page(instance, page).await,
        }
    }

    async fn scan_layer(&self, instance: InstanceId) -> Result<LayerFiles, HostError> {
        match self.elsewhere(instance) {
            Some(node) => self.remote(node).scan_layer(instance).await,
            None => self.here.scan_layer(instance).await,
        }
    }

    async fn run_uptests(&self, instance: InstanceId) -> Result<Vec<UptestResult>, HostError> {
        match self.elsewhere(instance) {
            Some(node) => self.remote(node).run_uptests(instance).await,
            None => self.here.run_uptests(instance).await,
        }
    }

    async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        match self.elsewhere(request.instance) {
            Some(node) => self.remote(node).exec(request).await,
            None => self.here.exec(request).await,
        }
    }
}
