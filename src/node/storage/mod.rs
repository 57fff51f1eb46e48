//! A node's bulk data: image copies, transfers of volumes and images, and automatic backups.

pub(crate) mod backups;
pub(crate) mod budget;
pub(crate) mod built_in;
pub(crate) mod drills;
pub(crate) mod images;
pub(crate) mod jobs;
pub(crate) mod moves;
mod replicas;
pub(crate) mod transfer;
pub(crate) mod writes;

use crate::run::Context;
use images::Images;
use nodectl_images::Store;

/// A node's images.
pub(crate) struct ImageStorage {
    pub local: Store,
    /// Also reaches the stores of other nodes; `None` for a standalone node.
    pub shared: Option<Images>,
}

impl ImageStorage {
    pub async fn open(context: &Context) -> anyhow::Result<Self> {
        let root = context.data_dir.join("images");
        let local = tokio::task::spawn_blocking(move || Store::open(&root)).await??;

        let shared = context.cluster.as_ref().map(|cluster| Images {
            node: context.node,
            store: local.clone(),
            state_source: context.state_source.clone(),
            dialer: cluster.dialer.clone(),
            servers: cluster.servers.clone(),
            fresh: Default::default(),
            grants: Default::default(),
        });
        Ok(Self { local, shared })
    }
}
