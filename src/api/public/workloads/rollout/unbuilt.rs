//! Stands in for the image of a plan whose source was not built. The image is assumed to resemble the serving one.

use super::deploy_source::{By, DeploySource};
use crate::host::Image;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::variants::Variants;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::{AppKey, Digest};
use nodectl_project::private_files::LEFT_OUT_LABEL;
use nodectl_proto::UNBUILT_IMAGE;
use std::sync::Arc;

/// The name and the record of the image.
pub(super) fn record(state: &ClusterState, key: &AppKey) -> (String, Arc<ImageRecord>) {
    let builder = state.nodes.values().find(|node| node.raft_id.is_some() && node.status == NodeStatus::Up);
    let record = ImageRecord {
        digest: Digest::new(UNBUILT_IMAGE).expect("a digest"),
        size_bytes: 0,
        platform: builder.map(|node| node.platform.clone()).unwrap_or_default(),
        loaded_at: state.now,
        variants: Variants::default(),
        provenance: serving(state, key).and_then(|release| release.spec.provenance.clone()),
    };
    (UNBUILT_IMAGE.to_owned(), Arc::new(record))
}

impl Api {
    /// The stored image with this digest, or the stand-in.
    pub(super) async fn image_or_stand_in(
        &self,
        state: &ClusterState,
        key: &AppKey,
        source: &DeploySource,
        digest: &Digest,
    ) -> Result<Image, Fault> {
        if digest.as_str() != UNBUILT_IMAGE {
            return Ok(self.host.image(digest).await?);
        }

        let mut image = match serving(state, key) {
            Some(release) => self.host.image(&release.image).await?,
            None => Image::default(),
        };
        image.labels.remove(LEFT_OUT_LABEL);

        // The new image may have what the manifest relies on.
        image.command.push("unknown".to_owned());
        let needs_check = matches!(&source.by, By::Manifest(manifest)
            if manifest.spec.processes.values().any(|process| process.container.image_health));
        if needs_check && image.facts().health.is_none() {
            image.config_json = br#"{"config": {"Healthcheck": {"Test": ["CMD", "unknown"]}}}"#.to_vec();
        }
        Ok(image)
    }
}

fn serving<'a>(state: &'a ClusterState, key: &AppKey) -> Option<&'a Arc<Release>> {
    state.release(key, state.app(key)?.serving?)
}
