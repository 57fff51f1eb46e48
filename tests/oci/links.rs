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

/// The bare image does not show where this leads.
#[test]
fn a_link_in_one_volume_takes_no_other_into_proc() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("true");
    let first = scene.path("first");
    fs::create_dir(&first).expect("a folder");
    symlink("/proc/sys/kernel", first.join("link")).expect("a link");
    bind(&mut scene, &first, "/first");
    bind(&mut scene, witness.path(), "/first/link");
    let why = scene.create().refused();
    assert!(why.contains("/proc/sys/kernel") && why.contains("inside /proc"), "{why}");
    witness.is_unharmed();
}

/// Old Debian and Ubuntu have these.
#[test]
fn links_in_a_dev_that_is_hidden_do_not_count() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("grep -c ' /dev/shm ' /proc/mounts; cat /dev/core");
    link(&scene, "dev/shm", "/run/shm");
    link(&scene, "dev/core", "/proc/kcore");
    bind(&mut scene, &witness.path().join("deep/file"), "/dev/core");
    assert_eq!(scene.run(), "1\nthe host's\n");
}

#[test]
fn a_read_only_copy_is_not_left_writable_elsewhere() {
    if is_other_runtime() {
        return;
    }
    let mut scene = Scene::running("true");
    link(&scene, "tmp/way", "/root");
    link(&scene, "fixed", "/tmp/way");
    scene.mount(json!({"destination": "/fixed", "type": "tmpfs", "options": ["ro", "tmpcopyup"]}));
    scene.mount(json!({"destination": "/tmp", "type": "tmpfs"}));
    let why = scene.create().refused();
    assert!(why.contains("/fixed is not what was mounted there"), "{why}");
}

/// `podman run --read-only --tmpfs /run/app`.
#[test]
fn a_copy_within_a_copy_has_the_images_files() {
    if is_other_runtime() {
        return;
    }
    let mut scene = Scene::running("cat /run/app/file");
    fs::create_dir_all(scene.rootfs().join("run/app")).expect("a folder");
    fs::write(scene.rootfs().join("run/app/file"), "copied\n").expect("a file");
    for place in ["/run", "/run/app"] {
        scene.mount(json!({"destination": place, "type": "tmpfs", "options": ["tmpcopyup"]}));
    }
    assert_eq!(scene.run(), "copied\n");
}

/// Images with systemd have such a resolv.conf, and a /var/lock that leads into what is mounted over.
#[test]
fn a_destination_is_made_where_a_dangling_link_leads() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("cat /etc/names /lock/file /away/file");
    link(&scene, "etc/names", "../run/systemd/names");
    link(&scene, "lock", "/run/lock");
    link(&scene, "away", &format!("../../../../../..{}/made", witness.path().display()));
    scene.mount(json!({"destination": "/run", "type": "tmpfs"}));
    bind(&mut scene, &witness.path().join("deep/file"), "/etc/names");
    for place in ["/lock", "/away"] {
        bind(&mut scene, &witness.path().join("deep"), place);
    }
    assert_eq!(scene.run(), "the host's\n".repeat(3), "{}", scene.errors());
    witness.is_unharmed();
}

#[test]
fn a_volumes_link_is_followed_back_up_and_never_over_proc() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("cat /way/deep/file");
    let first = scene.path("first");
    for folder in ["a/b", "a/place"] {
        fs::create_dir_all(first.join(folder)).expect("a folder");
    }
    symlink("a/b", first.join("down")).expect("a link");
    link(&scene, "way", "first/down/../place");
    bind(&mut scene, &first, "/first");
    bind(&mut scene, witness.path(), "/way");
    assert_eq!(scene.run(), "the host's\n");
    symlink("/proc", first.join("over")).expect("a link");
    bind(&mut scene, witness.path(), "/first/over");
    let why = scene.create().refused();
    assert!(why.contains("not of type proc"), "{why}");
}
