//! Placement in a cluster of amd64 and arm64 nodes.

use crate::explain::{Subject, why};
use crate::testing::{World, key};
use nodectl_model::app::placement::Extent;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{Digest, NodeId, ProcessName};
use nodectl_model::resources::Resources;

const AMD64: NodeId = NodeId(1);
const ARM64: NodeId = NodeId(2);

fn digest(digit: char) -> Digest {
    Digest::new(&format!("sha256:{}", digit.to_string().repeat(64))).unwrap()
}

/// Deploys and places an image with these variants. `World::deploy` gives the release the digest `a`.
fn deployed(variants: &[(&str, char)], extent: Extent) -> World {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    world.add_node("intel", "a", capacity);
    world.act(Action::RegisterNode(NodeFacts {
        capacity,
        platform: "linux/arm64".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        ..NodeFacts::plain(ARM64, "arm")
    }));

    let mut web = ProcessSpec { count: 2, ..ProcessSpec::default() };
    web.placement.extent = extent;
    let processes = [(ProcessName::new("web").unwrap(), web)].into();
    let images = variants.iter().map(|(platform, digit)| (platform.to_string(), digest(*digit))).collect();
    world.deploy("shop", AppSpec { processes, images, ..AppSpec::default() }, false);

    let plan = world.plan();
    world.apply(&plan);
    world
}

fn counts(world: &World) -> [usize; 2] {
    [AMD64, ARM64].map(|node| world.state.instances_on(node).count())
}

#[test]
fn image_of_one_platform_stays_on_its_nodes() {
    assert_eq!(counts(&deployed(&[("linux/amd64", 'a')], Extent::Count)), [2, 0]);
    assert_eq!(counts(&deployed(&[("linux/arm64", 'a')], Extent::Count)), [0, 2]);
}

#[test]
fn process_for_every_node_wants_only_those_of_its_platform() {
    let world = deployed(&[("linux/arm64", 'a')], Extent::Everywhere);
    let app = world.state.app(&key("shop")).unwrap();

    assert_eq!(counts(&world), [0, 1]);
    assert_eq!(crate::explain::wanted(&world.state, app, &ProcessName::new("web").unwrap()), 1);
}

#[test]
fn each_node_runs_its_own_variant_and_both_are_kept() {
    let world = deployed(&[("linux/amd64", 'a'), ("linux/arm64", 'b')], Extent::Count);

    assert_eq!(counts(&world), [1, 1]);
    assert_eq!(world.state.images_run_on(AMD64), [digest('a')].into());
    assert_eq!(world.state.images_run_on(ARM64), [digest('b')].into());
    assert_eq!(world.state.needed_images(), [digest('a'), digest('b')].into());
}

#[test]
fn why_names_the_platform_that_no_node_has() {
    let world = deployed(&[("linux/riscv64", 'a')], Extent::Count);
    let explanation = why(&world.state, &Subject::App(key("shop")), world.state.now).to_string();

    assert!(explanation.contains("do not have the image's platform (linux/riscv64)"), "{explanation}");
}
