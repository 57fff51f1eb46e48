//! The model's rules for the images that a node keeps.

use crate::testing::{World, key};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::{Action, HolderChange};
use nodectl_model::ids::{Digest, NodeId, ProcessName};
use nodectl_model::resources::Resources;
use std::sync::Arc;

fn digest(n: u8) -> Digest {
    Digest::new(&format!("sha256:{}", hex::encode([n; 32]))).unwrap()
}

fn change(image: u8, add: &[u128], remove: &[u128]) -> Action {
    let ids = |ids: &[u128]| ids.iter().copied().map(NodeId).collect();
    Action::SetHolders {
        changes: vec![HolderChange { image: digest(image), add: ids(add), remove: ids(remove) }],
    }
}

#[test]
fn node_retains_images_of_the_last_five_releases_of_its_apps() {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    let (own, other) = (world.add_node("one", "a", capacity), world.add_node("two", "a", capacity));

    let process = ProcessSpec::default();
    let web = ProcessName::new("web").unwrap();
    let spec = Arc::new(AppSpec { processes: [(web, process)].into(), ..Default::default() });
    for image in 1..=7 {
        world.act(Action::Deploy {
            app: key("shop"),
            image: digest(image),
            image_name: "shop".into(),
            spec: spec.clone(),
            hash: image.to_string(),
            force: true,
            reset_scale: false,
            reads: Default::default(),
        });

        // Record another node as the holder.
        world.act(change(image, &[9], &[]));
        world.state.holders.insert(digest(image), [NodeId(9)].into_iter().collect());
    }

    let plan = world.plan();
    world.apply(&plan);
    let on = world.state.instances().next().expect("placed").node;
    let idle = if on == own { other } else { own };
    assert_eq!(world.state.images_to_keep_on(on), (3..=7).map(digest).collect());
    assert!(world.state.images_to_keep_on(idle).is_empty());
}
