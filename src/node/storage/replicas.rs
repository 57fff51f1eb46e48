//! Gives the leader's image replication access to the local store and to those of other nodes.

use super::images::Images;
use crate::api::{ImageKeeper, Keeping};
use crate::controller::EffectError;
use crate::controller::replicas::ImageStores;
use crate::model::cluster::node::Node;
use crate::model::ids::{Digest, NodeId};
use crate::serve::local_host::blocking;
use std::collections::BTreeSet;

#[tonic::async_trait]
impl ImageStores for Images {
    async fn copy(&self, image: &Digest, from: &[NodeId], to: &Node) -> Result<(), EffectError> {
        if to.id == self.node {
            self.keep(image, from, Keeping::default()).await?;
        } else {
            self.remote(to).keep(image, from, |_| {}).await?;
        }
        Ok(())
    }

    async fn holds(&self, node: &Node, images: Vec<Digest>) -> Result<BTreeSet<Digest>, EffectError> {
        if node.id != self.node {
            return Ok(self.remote(node).holds(images).await?);
        }

        let store = self.store.clone();
        let held = blocking(move || Ok(images.into_iter().filter(|image| store.contains(image)).collect()));
        Ok(held.await?)
    }
}
