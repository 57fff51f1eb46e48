//! Copies a new image to the nodes that run an app before its rollout starts. An instance with a
//! volume stops before its successor starts, and that gap must not include a download.

use crate::{Api, Fault, HostError};
use futures_util::StreamExt;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::variants::without_cpu_variant;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, Digest, NodeId};
use std::collections::BTreeSet;

/// Half of the blobs that one server sends at a time.
const CONCURRENT_NODES: usize = 8;

impl Api {
    /// Returns a note for each node that could not take the image.
    ///
    /// # Errors
    /// A node with one of the app's volumes has no space for the image or refuses it. Its instance
    /// could run nowhere else, so it must not be stopped.
    pub(crate) async fn prefetch_for_rollout(
        &self,
        state: &ClusterState,
        app: &AppKey,
        image: &Digest,
        spec: &AppSpec,
    ) -> Result<Vec<String>, Fault> {
        if self.is_dry_run {
            return Ok(Vec::new());
        }

        let nodes: BTreeSet<NodeId> = state.instances_of(app).map(|instance| instance.node).collect();
        let missing_on = |id: NodeId| {
            let node = state.nodes.get(&id).filter(|node| node.status == NodeStatus::Up)?;
            let is_unlisted = spec.images.is_empty() || node.platform.is_empty();
            let variant =
                if is_unlisted { image } else { spec.images.get(without_cpu_variant(&node.platform))? };
            let present = state.images_run_on(id);
            let mut needed = BTreeSet::from([variant]);
            needed.extend(&spec.stored_files);
            needed.extend(spec.sidecar_images().filter_map(|image| image.digest_for(&node.platform)));
            Some(Vec::from_iter(
                needed.into_iter().filter(|image| !present.contains(*image)).map(|image| (id, image.clone())),
            ))
        };
        let missing: Vec<(NodeId, Digest)> = nodes.into_iter().filter_map(missing_on).flatten().collect();

        let mut results = futures_util::stream::iter(missing)
            .map(|(node, image)| async move { (node, self.host.prefetch_image(&image, node).await) })
            .buffer_unordered(CONCURRENT_NODES);
        let shared = spec.shared_volumes(app);
        let has_volume = |node: NodeId| {
            let mut volumes = state.volumes_on(node);
            volumes.any(|volume| volume.key.app == *app || shared.contains(&volume.key))
        };

        let mut notes = Vec::new();
        while let Some((node, result)) = results.next().await {
            match result {
                Ok(()) => {}
                Err(error @ (HostError::Exhausted(_) | HostError::Invalid(_))) if has_volume(node) => {
                    return Err(Fault::Conflict(format!(
                        "could not copy the image to the app's node, so nothing was stopped: {error}"
                    )));
                }
                Err(error) => notes.push(format!("could not copy the image ahead of the rollout: {error}")),
            }
        }

        Ok(notes)
    }
}
