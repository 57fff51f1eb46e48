//! Deletes this node's images in agreement with the cluster. Everything here blocks.
//!
//! Each deletion follows a read that a quorum confirms, because an outdated view may lack an image's name.

use super::STEPS;
use super::policy::Tier;
use crate::member::servers::Servers;
use crate::run::Context;
use crate::serve::local_host::RecentImages;
use crate::state::source::StateSource;
use anyhow::Context as _;
use nodectl_images::Store;
use nodectl_images::registry::catalog::recorded_content;
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::{Digest, NodeId};
use nodectl_proto::v1::{self, node_disks_client::NodeDisksClient};
use std::collections::BTreeSet;
use std::time::Duration;

/// Long enough for an election. A pull or a build may be waiting.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// A worker keeps this many images that it does not run, so that a rollback or a job need not fetch them.
const WORKER_SPARE_IMAGES_MAX: usize = 50;

pub(super) struct Collector {
    pub store: Store,
    node: NodeId,
    state_source: StateSource,
    /// `None` on a standalone node.
    servers: Option<Servers>,
    fresh: RecentImages,
    runtime: tokio::runtime::Handle,
}

impl Collector {
    pub fn new(context: &Context, store: Store, fresh: RecentImages) -> Self {
        Self {
            store,
            node: context.node,
            state_source: context.state_source.clone(),
            servers: context.cluster.as_ref().map(|cluster| cluster.servers.clone()),
            fresh,
            runtime: tokio::runtime::Handle::current(),
        }
    }

    /// Returns the bytes freed. A worker also deletes its old images, since the servers keep those.
    pub fn delete_unneeded(&self) -> anyhow::Result<u64> {
        let keep = match self.state_source.store() {
            Some(raft) => self.confirmed_state(raft)?.images_to_keep_on(self.node),
            None => self.images_to_keep_on_worker()?,
        };

        // A worker's pins are only for copies of images that a server has.
        self.fresh.release(|_| self.state_source.store().is_none());
        Ok(self.store.gc(|| &keep | &self.state_source.images_to_keep(self.node))?.bytes_freed)
    }

    /// Deletes the images of `tier`, oldest first, while `must_free` holds. Returns the bytes freed.
    pub fn delete_old(&self, tier: Tier, must_free: &dyn Fn() -> bool) -> anyhow::Result<u64> {
        let Some(raft) = self.state_source.store() else { return Ok(0) };
        let state = self.confirmed_state(raft)?;
        let pulled = state.pulled_images();
        let mut images = state.evictable_images(raft.now());
        images.retain(|image| {
            self.store.contains(image) && (tier == Tier::OldReleases || pulled.contains(image))
        });

        let mut freed_bytes = 0;
        for batch in images.chunks(images.len().div_ceil(STEPS).max(1)).take_while(|_| must_free()) {
            freed_bytes += self.evict(raft, batch)?;
        }
        Ok(freed_bytes)
    }

    /// Deletes the images that nothing needed at the last call either, which `suspects` has. An image is briefly without
    /// a name or a release during a build, a load or a push. Returns the bytes freed.
    pub fn sweep(&self, suspects: &mut BTreeSet<Digest>) -> anyhow::Result<u64> {
        let mut unneeded = BTreeSet::from_iter(self.store.list()?);
        let Some(raft) = self.state_source.store() else {
            let unassigned = &unneeded - &self.state_source.images_needed();
            let is_due = unassigned.len() > WORKER_SPARE_IMAGES_MAX && unassigned != *suspects;
            *suspects = unassigned;
            return if is_due { self.delete_unneeded() } else { Ok(0) };
        };

        let needed = |state: &ClusterState| &state.needed_images() | &recorded_content(state);
        unneeded = &unneeded - &needed(&raft.view().state);
        let doomed = &unneeded & suspects;
        *suspects = unneeded;
        if doomed.is_empty() {
            return Ok(0);
        }

        let mut keep = needed(&self.confirmed_state(raft)?);
        keep.extend(&BTreeSet::from_iter(self.store.list()?) - &doomed);
        self.fresh.keep(None);
        Ok(self.store.gc(|| &keep | &needed(&raft.view().state))?.bytes_freed)
    }

    /// Deletes the built images of all but the last releases of each app, and those releases. Returns the bytes freed.
    pub fn delete_old_builds(&self) -> anyhow::Result<u64> {
        let Some(raft) = self.state_source.store() else { return Ok(0) };
        let state = raft.view().state;
        let pulled = state.pulled_images();
        let mut images = Vec::from_iter(state.expendable_images());
        images.retain(|image| !pulled.contains(image) && state.was_built(image));
        if images.is_empty() {
            return Ok(0);
        }

        let freed_bytes = self.evict(raft, &images)?;
        // A new image stays pinned for some seconds, and goes in the next pass.
        images.retain(|image| !self.store.contains(image));
        if !images.is_empty() {
            self.record(raft, Action::Maintain(Maintenance::ForgetReleases(images)));
        }
        Ok(freed_bytes)
    }

    pub fn evictable_bytes(&self) -> Result<u64, nodectl_images::Error> {
        let Some(raft) = self.state_source.store() else { return Ok(0) };
        let state = raft.view().state;
        let evictable = BTreeSet::from_iter(state.evictable_images(raft.now()));
        let keep = &state.images_to_keep_on(self.node) - &evictable;
        Ok(self.store.gc_plan(|| &keep | &recorded_content(&state))?.bytes_freed)
    }

    fn evict(&self, raft: &nodectl_raft::Handle, images: &[Digest]) -> anyhow::Result<u64> {
        for action in raft.view().state.plan_image_eviction(self.node, images) {
            self.record(raft, action);
        }

        self.fresh.release(|image| images.contains(image));
        // Evaluated with publishing blocked, so that an image that has come into use again stays.
        let roots = || {
            let mut keep = self.state_source.images_to_keep(self.node);
            keep.retain(|image| !images.contains(image));
            keep.extend(self.state_source.images_to_keep_under_pressure(self.node));
            keep
        };
        Ok(self.store.gc(roots)?.bytes_freed)
    }

    /// Freeing space must not depend on a write. An image that keeps its name is not deleted.
    fn record(&self, raft: &nodectl_raft::Handle, action: Action) {
        let raft = raft.clone();
        let recorded = self.wait(async move {
            raft.propose("node", action).await?;
            raft.read().await?;
            Ok(())
        });
        if let Err(error) = recorded {
            tracing::warn!("could not record the deletion of old images: {error:#}");
        }
    }

    fn confirmed_state(&self, raft: &nodectl_raft::Handle) -> anyhow::Result<ClusterState> {
        let raft = raft.clone();
        self.wait(async move { Ok(raft.read().await?.state) })
    }

    fn images_to_keep_on_worker(&self) -> anyhow::Result<BTreeSet<Digest>> {
        let servers = self.servers.clone().context("a worker has a cluster")?;
        let reply = self.wait(async move {
            let reply = servers.call(CLUSTER_TIMEOUT, |channel| async move {
                NodeDisksClient::new(channel).release_images(v1::ReleaseImagesRequest {}).await
            });
            Ok(reply.await?)
        })?;
        reply.keep_images.iter().map(|text| Ok(Digest::new(text)?)).collect()
    }

    /// Runs `call` on the runtime. Unlike `block_on`, this cannot panic while the node shuts down.
    fn wait<T: Send + 'static>(
        &self,
        call: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let _entered = self.runtime.enter();
        let task = nodectl_base::background::spawn(async move {
            _ = sender.send(call.await);
        });

        let result = receiver.recv_timeout(CLUSTER_TIMEOUT);
        task.abort();
        result.context("the cluster did not answer")?
    }
}
