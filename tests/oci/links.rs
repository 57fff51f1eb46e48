//! Links of an image that make one mount's destination lead to another: no race is needed for these.

use crate::support::{Scene, is_other_runtime};
use crate::witness::Witness;
use serde_json::json;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

fn bind(scene: &mut Scene, source: &Path, destination: &str) {
    scene.mount(json!({"destination": destination, "source": source, "options": ["rbind"]}));
}

fn link(scene: &Scene, name: &str, leads_to: &str) {
    symlink(leads_to, scene.rootfs().join(name)).expect("a link");
}

/// `podman run --read-only` has the image's /tmp copied to a tmpfs, with owners and modes. In a volume that would be a
/// set-uid program of root's on the host. That a volume is a tmpfs itself must not mislead.
#[test]
fn what_is_copied_up_never_gets_into_a_volume() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let in_memory =
        tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir_in("/dev")).expect("tempdir");
    for volume in [witness.path(), in_memory.path()] {
        let mut scene = Scene::running("true");
        fs::create_dir(scene.rootfs().join("volume")).expect("a folder");
        fs::write(scene.rootfs().join("volume/planted"), "").expect("a file");
        link(&scene, "scratch", "volume");
        scene.mount(json!({"destination": "/scratch", "type": "tmpfs", "options": ["tmpcopyup"]}));
        bind(&mut scene, volume, "/volume");
        scene.run();
        assert!(!volume.join("planted").exists(), "{}", volume.display());
    }
    witness.is_unharmed();
}

#[test]
fn one_mask_does_not_hide_the_way_to_another() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("cat /root/hosts; echo seen; cat /root/deep/file");
    fs::create_dir_all(scene.rootfs().join("first/inner")).expect("a folder");
    link(&scene, "volume", "/first/inner/../../root");
    bind(&mut scene, witness.path(), "/volume");
    scene.config["linux"]["maskedPaths"] = json!(["/first", "/volume/hosts"]);
    assert_eq!(scene.run(), "seen\nthe host's\n");
}

/// CVE-2025-52881: the image's own /proc says that the way leads out again, and is hidden by then.
#[test]
fn what_an_image_has_in_proc_takes_no_volume_there() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("true");
    link(&scene, "proc/sys", "/tmp");
    link(&scene, "volume", "/proc/sys/kernel");
    bind(&mut scene, witness.path(), "/volume");
    let why = scene.create().refused();
    assert!(why.contains("inside /proc"), "{why}");
}

/// The host's processes are in sight here, and with them its root.
#[test]
fn a_link_in_a_bound_dev_has_no_mount_point_made_on_the_host() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("true");
    scene.without_namespace("pid");
    let dev = scene.path("dev");
    fs::create_dir(&dev).expect("a folder");
    symlink(format!("/proc/{}/root{}", std::process::id(), witness.path().display()), dev.join("sub"))
        .expect("a link");
    bind(&mut scene, &dev, "/dev");
    scene.mount(json!({"destination": "/dev/sub/made", "type": "tmpfs"}));
    scene.create().refused();
    witness.is_unharmed();
}
