//! config-linux.md, "Rootfs Mount Propagation", with volumes: docker, podman and CRI share the root as soon as one
//! volume is shared, and the others must not be for that.

use crate::support::{Scene, cannot_run, eventually, is_other_runtime};
use nix::mount::{MsFlags, mount};
use serde_json::json;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

/// In a mount namespace of a thread's own, with a shared file system for volumes, as systemd has all.
fn on_a_shared_host(test: impl FnOnce(&mut Scene, &Path) + Send) {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("true");
    scene.config["linux"]["rootfsPropagation"] = json!("rshared");
    let host = scene.path("host");
    std::thread::scope(|threads| {
        threads.spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root may");
            for flag in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
                mount(None::<&str>, "/", None::<&str>, flag | MsFlags::MS_REC, None::<&str>)
                    .expect("root may");
            }
            mount_marked(&host);
            test(&mut scene, &host);
        });
    });
}

fn mount_marked(place: &Path) {
    fs::create_dir_all(place).expect("a folder");
    mount(Some("tmpfs"), place, Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("root may");
    fs::write(place.join("mark"), "the host's\n").expect("a file");
}

#[test]
fn mounts_do_not_propagate_to_the_host_through_unshared_volumes() {
    for how in ["rprivate", "rslave", "runbindable"] {
        on_a_shared_host(|scene, host| {
            mount_marked(&host.join("etc"));
            let own = scene.path("own");
            fs::create_dir(&own).expect("a folder");
            fs::write(own.join("mark"), "the image's\n").expect("a file");
            symlink("/host/etc", scene.rootfs().join("data")).expect("a link");
            scene.mount(json!({"destination": "/host", "source": host, "options": ["rbind", "ro", how]}));
            scene.mount(json!({"destination": "/data", "source": own, "options": ["rbind", "rprivate"]}));
            scene.script("cat /data/mark");
            assert_eq!(scene.run(), "the image's\n", "{}", scene.errors());
            assert_eq!(fs::read_to_string(host.join("etc/mark")).expect("a file"), "the host's\n", "{how}");
            scene.has_left_nothing();
        });
    }
}

#[test]
fn volumes_of_one_source_have_independent_propagation() {
    on_a_shared_host(|scene, host| {
        mount_marked(&host.join("early"));
        for how in ["rshared", "rslave", "rprivate"] {
            scene.mount(json!({"destination": format!("/{how}"), "source": host, "options": ["rbind", how]}));
        }

        scene.mount(
            json!({"destination": "/file", "source": host.join("mark"), "options": ["bind", "private"]}),
        );

        let admin = json!(["CAP_SYS_ADMIN"]);
        scene.config["process"]["capabilities"] =
            json!({"bounding": admin, "effective": admin, "permitted": admin});
        scene.script(
            "cat /file; echo /r*/late/mark; for how in rshared rslave rprivate; do \
             mkdir /$how/$how && busybox mount -t tmpfs own /$how/$how && touch /$how/$how/mark; done",
        );
        scene.create().ok();
        mount_marked(&host.join("late"));
        scene.start().ok();
        scene.wait_until("stopped");
        assert_eq!(scene.output() + &scene.errors(), "the host's\n/rshared/late/mark /rslave/late/mark\n");

        scene.delete();
        let is_there = |name: &str| host.join(name).join("mark").exists();
        assert_eq!(
            ["early", "late", "rshared", "rslave", "rprivate"].map(is_there),
            [true, true, true, false, false]
        );
    });
}

/// Such a container's mounts don't end with a namespace: they are unmounted, and that propagates.
#[test]
fn cleanup_without_a_mount_namespace_keeps_host_mounts() {
    if is_other_runtime() {
        return;
    }

    on_a_shared_host(|scene, host| {
        mount_marked(&host.join("below"));
        scene.without_namespace("mount");
        scene.mount(json!({"destination": "/volume", "source": host, "options": ["rbind", "rshared"]}));
        scene.run();
        assert!(host.join("below/mark").exists());
    });
}

/// `podman run --systemd=always` binds the top of a hierarchy over the container's own group. If that reached the host,
/// all its processes would seem to be the container's. A plain folder stands in for it here.
#[test]
fn mount_over_the_container_cgroup_does_not_propagate_to_the_host() {
    on_a_shared_host(|scene, host| {
        let is_v1 = Path::new("/sys/fs/cgroup/pids").exists();
        let place = if is_v1 { "/sys/fs/cgroup/pids" } else { "/sys/fs/cgroup" };
        scene.mount(json!({"destination": "/sys/fs/cgroup", "type": "cgroup", "source": "cgroup", "options": ["rprivate"]}));
        scene.mount(json!({"destination": place, "source": host, "options": ["bind"]}));
        let mounts =
            || fs::read_to_string("/proc/thread-self/mountinfo").expect("mounts").matches(" /sys/").count();
        let before = mounts();
        scene.run();
        assert_eq!(mounts(), before);
    });
}

/// Whoever has mounted it there.
#[test]
fn delete_spares_a_cgroup_mounted_over_the_containers() {
    if is_other_runtime() {
        return;
    }

    let neighbour = Scene::running("sleep 100");
    neighbour.create().ok();
    on_a_shared_host(|scene, _| {
        scene.create().ok();
        let covered = scene.groups().remove(0);
        mount(Some(&neighbour.groups()[0]), &covered, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .expect("root may");
        scene.call(&["delete", "--force", &scene.id]);
        nix::mount::umount(&covered).expect("root may");
        eventually("it can be removed", || fs::remove_dir(&covered).is_ok() || !covered.exists());
    });
    assert_eq!(neighbour.status(), "created");
}

#[test]
fn private_volumes_can_exceed_the_fd_limit_and_bind_proc_self() {
    on_a_shared_host(|scene, host| {
        for at in 0..100 {
            scene.mount(
                json!({"destination": format!("/v{at}"), "source": host, "options": ["bind", "private"]}),
            );
        }
        scene.mount(
            json!({"destination": "/name", "source": "/proc/self/comm", "options": ["bind", "private"]}),
        );
        scene.script("cat /v99/mark /name");
        scene.run_through(&["sh", "-c", "ulimit -Sn 64; exec \"$@\"", "sh"]).ok();
    });
}
