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
fn tmpcopyup_never_writes_into_a_volume() {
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
fn masking_one_path_does_not_unmask_another() {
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
fn symlink_in_image_proc_cannot_redirect_a_volume_into_proc() {
    if is_other_runtime() {
        return;
    }

    let witness = Witness::new();
    let mut scene = Scene::running("true");
    link(&scene, "proc/sys", "/tmp");
    link(&scene, "volume", "/proc/sys/kernel");
    bind(&mut scene, witness.path(), "/volume");
    let reason = scene.create().refused();
    assert!(reason.contains("inside /proc"), "{reason}");
}

/// The host's processes are in sight here, and with them its root.
#[test]
fn symlink_in_bound_dev_creates_no_mount_point_on_the_host() {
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
fn symlink_in_a_volume_cannot_redirect_another_into_proc() {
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

    let reason = scene.create().refused();
    assert!(reason.contains("/first/link is not a valid mount under /proc"), "{reason}");
    witness.is_unharmed();
}

/// A caller may cover this file, but an image may not.
#[test]
fn symlink_in_a_volume_cannot_redirect_a_file_over_meminfo() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("true");
    let first = scene.path("first");
    let file = scene.path("file");
    fs::create_dir(&first).expect("a folder");
    fs::write(&file, "").expect("a file");
    symlink("/proc/meminfo", first.join("link")).expect("a link");
    bind(&mut scene, &first, "/first");
    bind(&mut scene, &file, "/first/link");

    let reason = scene.create().refused();
    assert!(reason.contains("/proc/meminfo") && reason.contains("inside /proc"), "{reason}");
}

/// Old Debian and Ubuntu have these.
#[test]
fn symlinks_in_a_covered_dev_are_ignored() {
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
fn displaced_read_only_tmpcopyup_mount_is_rejected() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("true");
    link(&scene, "tmp/way", "/root");
    link(&scene, "fixed", "/tmp/way");
    scene.mount(json!({"destination": "/fixed", "type": "tmpfs", "options": ["ro", "tmpcopyup"]}));
    scene.mount(json!({"destination": "/tmp", "type": "tmpfs"}));
    let reason = scene.create().refused();
    assert!(reason.contains("/fixed is not what was mounted there"), "{reason}");
}

/// `podman run --read-only --tmpfs /run/app`.
#[test]
fn nested_tmpcopyup_has_the_image_files() {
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
fn mount_destination_is_created_at_a_dangling_symlink_target() {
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
fn volume_symlinks_resolve_dotdot_but_cannot_cover_proc() {
    if is_other_runtime() {
        return;
    }

    let witness = Witness::new();
    let mut scene = Scene::running("cat /way/deep/file");
    let first = scene.path("first");
    for dir in ["a/b", "a/place"] {
        fs::create_dir_all(first.join(dir)).expect("a folder");
    }

    symlink("a/b", first.join("down")).expect("a link");
    link(&scene, "way", "first/down/../place");
    bind(&mut scene, &first, "/first");
    bind(&mut scene, witness.path(), "/way");
    assert_eq!(scene.run(), "the host's\n");

    symlink("/proc", first.join("over")).expect("a link");
    bind(&mut scene, witness.path(), "/first/over");
    let reason = scene.create().refused();
    assert!(reason.contains("/first/over cannot be mounted because it is not type proc"), "{reason}");
}
