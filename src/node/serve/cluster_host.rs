//! Implements the API's host interface for a cluster. Images are imported locally; logs and exec go
//! over the mesh to the instance's node.

use super::local_host::LocalHost;
use crate::member::Cluster;
use crate::storage::images::Images;
use nodectl_api::{Freed, Host, HostError, Image, Loaded, LogSource, NodeHandle, Progress, Remote, Secured};
use nodectl_model::address::{NodeReply, NodeRequest};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, Digest, InstanceId, NodeId};
use nodectl_pki::mesh::Dialer;
use nodectl_proto::backup::pipe::Chunks;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// How many instance locations are cached, to find the logs of removed instances.
const PLACES_KEPT: usize = 4096;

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
}

#[nodectl_macros::async_impl]
impl Host for ClusterHost {
    fn node(&self, id: Option<NodeId>) -> NodeHandle<'_> {
        let Some(id) = id.filter(|id| *id != self.node) else { return NodeHandle::Local(&*self.here) };
        let state = self.raft.view().state;
        let name = state.nodes.get(&id).map_or_else(|| id.to_string(), |node| node.name.to_string());
        NodeHandle::Remote(Box::new(Remote::new(self.dialer.clone(), id, name)))
    }

    fn node_of(&self, instance: InstanceId) -> Option<NodeId> {
        let present = self.raft.view().state.instance(instance).map(|instance| instance.node);
        present.or_else(|| self.places.lock().expect("no panic while it is locked").get(&instance).copied())
    }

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

    fn ingress(&self) -> nodectl_api::IngressStatus {
        self.here.ingress()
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
        let mut found = self.node(None).log_sources(app).await?;
        let state = self.raft.view().state;
        let others: Vec<NodeId> = state
            .nodes
            .values()
            .filter(|node| node.id != self.node && node.status == NodeStatus::Up)
            .map(|node| node.id)
            .collect();
        let calls = others
            .into_iter()
            .map(|node| async move { (node, self.node(Some(node)).log_sources(app).await) });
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

    async fn image_blobs(&self, image: &Digest) -> Result<Vec<(Digest, Chunks)>, HostError> {
        let fetched = self.images.bring(image, &[], Default::default()).await?;
        Ok(crate::storage::transfer::export_image(&self.images.store, &fetched))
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
}
