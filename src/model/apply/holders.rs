//! Records which nodes hold replicas of each image. Copies cached only to run instances are not
//! recorded.
//!
//! A node never deletes an image that it is recorded as holding. A needed image with no recorded holder (not
//! recorded yet, or lost with its node) is not deleted on any node. Under disk pressure, neither rule
//! protects the images of old releases.

use super::Effects;
use crate::cluster::node::{Node, NodeStatus};
use crate::command::{HolderChange, Rejection, Reply};
use crate::ids::{AppKey, Digest, NodeId};
use crate::state::ClusterState;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of an app's recent releases whose images stay on the nodes that run it.
const RELEASES_AT_HAND: usize = 5;

impl ClusterState {
    /// Every image that a name, a release or a stack refers to.
    pub fn needed_images(&self) -> BTreeSet<Digest> {
        let named = self.images.values().flat_map(|image| image.all_images());
        let released = self.releases.values().flat_map(|release| release.all_images());
        let all: BTreeSet<&Digest> = named.chain(released).collect();
        all.into_iter()
            .cloned()
            .chain(self.stack_images().map(|(_, image)| image))
            .chain(self.images_kept_for_backups())
            .collect()
    }

    pub fn is_image_needed(&self, image: &Digest) -> bool {
        self.images.values().flat_map(|named| named.all_images()).any(|other| other == image)
            || self.releases.values().flat_map(|release| release.all_images()).any(|other| other == image)
            || self.stack_images().any(|(_, other)| other == *image)
            || self.images_kept_for_backups().contains(image)
    }

    /// The nodes that are recorded to hold the image, up or not.
    pub fn holders_of(&self, image: &Digest) -> impl Iterator<Item = &Arc<Node>> {
        self.holders.get(image).into_iter().flatten().filter_map(|node| self.nodes.get(node))
    }

    /// The images of the instances assigned to the node.
    pub fn images_run_on(&self, node: NodeId) -> BTreeSet<Digest> {
        let releases = self.instances_on(node);
        let releases = releases.filter_map(|instance| self.release(&instance.app, instance.release));
        releases.flat_map(|release| self.images_on(release, node)).cloned().collect()
    }

    /// The images of recent releases of the node's apps, kept so that a rollback needs no fetch.
    fn images_to_go_back_to(&self, node: NodeId) -> BTreeSet<Digest> {
        let apps: BTreeSet<&AppKey> = self.instances_on(node).map(|instance| &instance.app).collect();
        let last = apps.into_iter().flat_map(|app| {
            let releases: Vec<_> = self.releases_of(app).collect();
            let older = releases.len().saturating_sub(RELEASES_AT_HAND);
            releases.into_iter().skip(older).flat_map(|release| self.images_on(release, node)).cloned()
        });
        last.collect()
    }

    /// The images that the node must not delete.
    pub fn images_to_keep_on(&self, node: NodeId) -> BTreeSet<Digest> {
        let is_down = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.status == NodeStatus::Down);
        // While every recorded holder is down, a cached copy may be the last one.
        let must_keep = |image: &Digest| {
            self.holders.get(image).is_none_or(|nodes| nodes.contains(&node) || nodes.iter().all(is_down))
        };
        let mut keep = self.images_run_on(node);
        keep.extend(self.images_to_go_back_to(node));
        keep.extend(self.needed_images().into_iter().filter(must_keep));
        keep
    }

    /// The images that only old releases refer to: those before each app's last five that are not in use
    /// and not the default of `rollback`.
    pub fn expendable_images(&self) -> BTreeSet<Digest> {
        let mut kept = self.images_in_recent_use();
        kept.extend(self.images.values().flat_map(|image| image.all_images()).cloned());

        let released = self.releases.values().flat_map(|release| release.all_images());
        released.filter(|image| !kept.contains(*image)).cloned().collect()
    }

    /// The images of stacks, and of the releases that run or are near rollback targets.
    pub(super) fn images_in_recent_use(&self) -> BTreeSet<Digest> {
        let mut kept: BTreeSet<Digest> = self.stack_images().map(|(_, image)| image).collect();
        kept.extend(self.images_kept_for_backups());
        for app in self.apps.values() {
            let mut in_use: BTreeSet<_> =
                self.instances_of(&app.key).map(|instance| instance.release).collect();
            in_use.extend([app.target, app.serving, self.code_served_before(&app.key)].into_iter().flatten());
            in_use.extend(
                app.split.iter().flat_map(|split| split.wanted.keys().chain(split.live.keys())).copied(),
            );

            let origins = self.route_origins(&app.key);
            let releases: Vec<_> = self.releases_of(&app.key).collect();
            let mut age = 0;
            for release in releases.into_iter().rev() {
                if age < RELEASES_AT_HAND || in_use.contains(&release.number) {
                    kept.extend(release.all_images().cloned());
                }
                age += usize::from(!origins.contains_key(&release.number));
            }
        }

        kept
    }

    /// The images that the node must not delete even when it is low on disk space.
    pub fn images_to_keep_under_pressure(&self, node: NodeId) -> BTreeSet<Digest> {
        &self.images_to_keep_on(node) - &self.expendable_images()
    }

    /// Ignores additions for unneeded images and for removed nodes.
    pub(crate) fn set_holders(
        &mut self,
        fx: &mut Effects<'_>,
        changes: &[HolderChange],
    ) -> Result<Reply, Rejection> {
        let mut changed = false;
        for HolderChange { image, add, remove } in changes {
            let old = self.holders.get(image).cloned().unwrap_or_default();
            let mut nodes = old.clone();
            for node in remove {
                nodes.remove(node);
            }

            let known: Vec<NodeId> =
                add.iter().copied().filter(|node| self.nodes.contains_key(node)).collect();
            if !known.is_empty() && self.is_image_needed(image) {
                nodes.extend(known);
            }
            if nodes == old {
                continue;
            }

            changed = true;
            if nodes.is_empty() {
                self.holders.remove(image);
            } else {
                self.holders.insert(image.clone(), nodes);
            }
        }

        if !changed {
            return Ok(Reply::Unchanged);
        }
        fx.touched.images = true;

        Ok(Reply::Done)
    }

    /// Removes the node from the holders of every image.
    pub(crate) fn forget_holder(&mut self, node: NodeId) {
        let held = self.holders.iter().filter(|(_, nodes)| nodes.contains(&node));
        for image in held.map(|(image, _)| image.clone()).collect::<Vec<_>>() {
            let Some(nodes) = self.holders.get_mut(&image) else { continue };
            nodes.remove(&node);
            if nodes.is_empty() {
                self.holders.remove(&image);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Action, Command, ImageRecord, NodeFacts};
    use crate::ids::TenantName;
    use crate::time::Timestamp;

    fn digest(n: u8) -> Digest {
        Digest::new(&format!("sha256:{}", hex::encode([n; 32]))).unwrap()
    }

    fn act(state: &mut ClusterState, action: Action) -> Result<Reply, Rejection> {
        let command = Command::new(Timestamp::default(), "test", action);
        state.apply(state.index + 1, &command).0.into_result()
    }

    fn change(image: u8, add: &[u128], remove: &[u128]) -> Action {
        let ids = |ids: &[u128]| ids.iter().copied().map(NodeId).collect();
        Action::SetHolders {
            changes: vec![HolderChange { image: digest(image), add: ids(add), remove: ids(remove) }],
        }
    }

    fn name(state: &mut ClusterState, name: &str, image: u8) {
        let record = ImageRecord {
            digest: digest(image),
            size_bytes: 1,
            platform: String::new(),
            loaded_at: Timestamp::default(),
            provenance: None,
            variants: Default::default(),
        };
        let tenant = TenantName::default_tenant();
        act(state, Action::SetImage { tenant, name: name.into(), image: record }).unwrap();
    }

    fn holders(state: &ClusterState, image: u8) -> Vec<u128> {
        state.holders_of(&digest(image)).map(|node| node.id.0).collect()
    }

    fn three_nodes() -> ClusterState {
        let mut state = ClusterState::default();
        for id in 1..=3 {
            let facts = NodeFacts::plain(NodeId(id), &format!("node-{id}"));
            act(&mut state, Action::RegisterNode(facts)).unwrap();
        }
        state
    }

    #[test]
    fn holders_are_recorded_only_for_referenced_images_and_known_nodes() {
        let mut state = three_nodes();
        assert_eq!(act(&mut state, change(1, &[1, 2], &[])), Ok(Reply::Unchanged), "nothing needs it");

        name(&mut state, "shop", 1);
        act(&mut state, change(1, &[1, 2, 9], &[])).unwrap();
        assert_eq!(holders(&state, 1), [1, 2]);

        act(&mut state, change(1, &[3], &[1])).unwrap();
        assert_eq!(holders(&state, 1), [2, 3]);
        assert_eq!(act(&mut state, change(1, &[3], &[1])), Ok(Reply::Unchanged));
        act(&mut state, change(1, &[], &[2, 3])).unwrap();
        assert!(state.holders.is_empty(), "no empty records");
    }

    #[test]
    fn removed_node_is_dropped_from_image_holders() {
        let mut state = three_nodes();
        name(&mut state, "shop", 1);
        name(&mut state, "blog", 2);
        act(&mut state, change(1, &[1, 2], &[])).unwrap();
        act(&mut state, change(2, &[2], &[])).unwrap();
        act(&mut state, Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();
        assert_eq!(holders(&state, 1), [1, 2], "it may come back");

        act(&mut state, Action::RemoveNode { node: NodeId(2), leaving: false }).unwrap();
        assert_eq!((holders(&state, 1), holders(&state, 2)), (vec![1], vec![]));
        assert_eq!(state.holders.len(), 1);
    }

    #[test]
    fn node_retains_its_own_replicas_and_images_without_a_live_holder() {
        let mut state = three_nodes();
        for (image, text) in [(1, "one"), (2, "two"), (3, "three")] {
            name(&mut state, text, image);
        }

        act(&mut state, change(1, &[1], &[])).unwrap();
        act(&mut state, change(2, &[2], &[])).unwrap();
        assert_eq!(state.images_to_keep_on(NodeId(1)), [digest(1), digest(3)].into());
        assert_eq!(state.images_to_keep_on(NodeId(3)), [digest(3)].into());

        let gone = Action::RemoveImage { tenant: TenantName::default_tenant(), name: "one".into() };
        act(&mut state, gone).unwrap();
        assert_eq!(state.images_to_keep_on(NodeId(1)), [digest(3)].into(), "nobody needs it");
        act(&mut state, Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();
        assert_eq!(state.images_to_keep_on(NodeId(1)), [digest(2), digest(3)].into(), "its holder is down");
    }
}
