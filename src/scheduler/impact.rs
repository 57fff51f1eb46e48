//! The effects of a simulated loss that placement alone does not show: processes that are down until
//! their replacements start, and replacements that cannot start because their image is gone.

use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{NodeId, ProcessKey};
use nodectl_model::instance::{Desired, Instance};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impact {
    /// Processes (`shop/web`) that lose every ready instance and recover, with the time from the
    /// detection of the loss to the placement of the first replacement.
    pub interrupted: BTreeMap<String, Duration>,
    /// Instances (`shop/web.1`) whose image is on no remaining node, with the image's name.
    pub without_image: BTreeMap<String, String>,
}

impl Impact {
    /// Compares the state before a loss with the state at rest after it.
    pub(super) fn between(before: &ClusterState, after: &ClusterState) -> Self {
        // The moment of the loss: the nodes are down, and nothing has moved yet.
        let mut struck = before.clone();
        struck.nodes = after.nodes.clone();
        let is_down = |id: &&NodeId| after.nodes.get(*id).is_some_and(|node| node.status == NodeStatus::Down);
        let lost = before.nodes.keys().filter(is_down).flat_map(|id| before.instances_on(*id));
        let affected: BTreeSet<ProcessKey> =
            lost.filter(|i| before.serves(i)).map(|i| i.process_key()).collect();
        let lost_images = struck.unavailable_images();

        let mut impact = Self::default();
        for key in &affected {
            let mut delays = Vec::new();
            for new in running(after, key).filter(|i| before.instance(i.id).is_none()) {
                match after
                    .release(&new.app, new.release)
                    .filter(|release| lost_images.contains(after.image_on(release, new.node)))
                {
                    Some(release) => {
                        drop(impact.without_image.insert(new.qualified_name(), release.image_name.clone()))
                    }
                    None => delays.push(new.created_at.since(before.now)),
                }
            }
            if let Some(delay) = delays.into_iter().min()
                && !running(&struck, key).any(|i| struck.serves(i))
            {
                impact.interrupted.insert(format!("{}/{}", key.app.qualified(), key.process), delay);
            }
        }
        impact
    }
}

fn running<'a>(state: &'a ClusterState, key: &'a ProcessKey) -> impl Iterator<Item = &'a Instance> {
    state
        .instances_of(&key.app)
        .map(|i| &**i)
        .filter(|i| i.process == key.process && i.desired == Desired::Run)
}
