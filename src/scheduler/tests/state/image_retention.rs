//! The model's rules for the images that a node keeps.

use crate::testing::{World, key};
use nodectl_model::app::variants::Variants;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::{Action, HolderChange, ImageRecord};
use nodectl_model::ids::{Digest, NodeId, ProcessName};
use nodectl_model::resources::Resources;
use std::sync::Arc;
use std::time::Duration;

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

fn set_name(world: &mut World, name: &str, image: u8, is_pulled: bool) {
    let image = ImageRecord {
        digest: digest(image),
        size_bytes: 1,
        platform: String::new(),
        loaded_at: world.state.now,
        provenance: None,
        variants: Variants { is_pulled, ..Variants::default() },
    };
    world.act(Action::SetImage { tenant: key("shop").tenant, name: name.into(), image });
}

/// Nine releases, each of a pulled tag.
fn with_pulled_releases() -> World {
    let mut world = World::new();
    let processes = [(ProcessName::new("web").unwrap(), ProcessSpec::default())].into();
    let spec = Arc::new(AppSpec { processes, ..Default::default() });
    for image in 1..=9 {
        set_name(&mut world, &format!("shop:{image}"), image, true);
        world.act(Action::Deploy {
            app: key("shop"),
            image: digest(image),
            image_name: format!("shop:{image}"),
            spec: spec.clone(),
            hash: image.to_string(),
            force: true,
            reset_scale: false,
            reads: Default::default(),
        });
    }
    world
}

#[test]
fn only_names_that_a_user_gave_protect_old_images() {
    let mut world = with_pulled_releases();
    set_name(&mut world, "shop:keep", 2, false);
    set_name(&mut world, "shop:source-0123456789abcdef0123456789abcdef", 3, false);
    set_name(&mut world, "undeployed:1", 0, true);

    let now = world.state.now;
    assert_eq!(world.state.evictable_images(now), [1, 3, 4].map(digest));
    let later = now.saturating_add(Duration::from_secs(3600));
    assert_eq!(world.state.evictable_images(later), [1, 3, 4, 0].map(digest));
}

#[test]
fn image_that_is_loaded_during_its_eviction_stays() {
    let mut world = with_pulled_releases();
    let actions = world.state.plan_image_eviction(NodeId(1), &[digest(1), digest(2)]);
    set_name(&mut world, "shop:2", 2, false);
    for action in actions {
        world.act(action);
    }

    assert_eq!(world.state.expendable_images(), [digest(1)].into());
}

#[test]
fn pulled_images_of_a_removed_app_await_no_deploy_until_they_are_pulled_again() {
    let mut world = with_pulled_releases();
    world.act(Action::RemoveApp { app: key("shop"), volumes: true });
    let plan = world.plan();
    world.apply(&plan);
    assert!(world.state.apps.is_empty());

    world.advance(Duration::from_secs(1));
    set_name(&mut world, "undeployed:1", 0, true);
    set_name(&mut world, "shop:9", 9, true);
    assert_eq!(world.state.evictable_images(world.state.now), [1, 2, 3, 4, 5, 6, 7, 8].map(digest));
}

#[test]
fn only_old_releases_whose_images_have_no_name_are_forgotten() {
    let mut world = with_pulled_releases();
    for action in world.state.plan_image_eviction(NodeId(1), &[1, 3, 9].map(digest)) {
        world.act(action);
    }
    assert!(!world.state.was_built(&digest(1)));

    world.act(Action::Maintain(Maintenance::ForgetReleases([1, 2, 9].map(digest).into())));
    let shop = key("shop");
    let numbers: Vec<_> = world.state.releases_of(&shop).map(|release| release.number.0).collect();
    assert_eq!(numbers, [2, 3, 4, 5, 6, 7, 8, 9]);
}
