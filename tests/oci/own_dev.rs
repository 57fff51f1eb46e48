//! Where the configuration mounts nothing at /dev it is the root's own, with what an image has there.

use crate::support::*;
use serde_json::json;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

/// runtime.md, "Create": "MUST create a new container", each time. Without a mount at /dev it is the root's own, in which
/// an image or the last container has left something; that stays.
#[test]
fn rootfs_without_a_dev_mount_is_reusable() {
    if cannot_run() {
        return;
    }

    let script = "echo x > /dev/null; readlink /dev/fd; readlink /dev/stdin; busybox stat -c %t:%T /dev/zero /dev/random";
    let mut scene = Scene::running(script);
    scene.mount_nothing_at_dev();
    scene.mount(
        json!({"destination": "/dev/random", "type": "bind", "source": "/dev/urandom", "options": ["bind"]}),
    );

    let dev = scene.rootfs().join("dev");
    fs::create_dir_all(&dev).expect("a folder");
    std::os::unix::fs::symlink("/proc/self/fd/", dev.join("fd")).expect("a link");
    fs::write(dev.join("zero"), "of somebody else").expect("a file");

    for _ in 0..2 {
        assert_eq!(scene.run(), "/proc/self/fd/\n/proc/self/fd/0\n1:5\n1:9\n", "{}", scene.errors());
    }
    assert_eq!(fs::read_to_string(dev.join("zero")).expect("a file"), "of somebody else");

    // One that can't be made takes nothing from another that has the same root.
    scene.mount(json!({"destination": "/x", "type": "nosuchfs", "source": "x"}));
    assert!(!scene.create().is_ok);
    assert!(dev.join("null").exists() && dev.join("stdin").symlink_metadata().is_ok());
}

/// config.md, "Root": `readonly` is from the start of the process on; the devices are there by then.
#[test]
fn rootfs_dev_works_with_a_read_only_root() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("echo x > /dev/null && touch /dev/x 2>/dev/null || echo fixed");
    scene.mount_nothing_at_dev();
    scene.config["root"]["readonly"] = json!(true);
    for _ in 0..2 {
        assert_eq!(scene.run(), "fixed\n", "{}", scene.errors());
    }
}

/// config.md, "CreateContainer Hooks": they run once the root is prepared, so what they put in /dev stays there; and a
/// process can work in a folder of it.
#[test]
fn rootfs_dev_is_usable_by_hooks_and_as_cwd() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("pwd; cat /dev/made /dev/bound");
    scene.mount_nothing_at_dev();
    fs::create_dir(scene.rootfs().join("dev/sub")).expect("a folder");
    fs::write(scene.path("file"), "bound\n").expect("a file");
    scene.config["process"]["cwd"] = json!("/dev/sub");

    let script =
        "cd rootfs/dev && [ -c null ] && echo made > made && : > bound && mount --bind ../../file bound";
    let path = std::env::var("PATH").unwrap_or_default();
    let hook = json!({"path": "/bin/sh", "args": ["sh", "-c", script], "env": [format!("PATH={path}")]});
    scene.config["hooks"] = json!({"createContainer": [hook]});
    assert_eq!(scene.run(), "/dev/sub\nmade\nbound\n", "{}", scene.errors());
}

/// New entries belong to root, whatever the umask and the process's user, so the next container can use them.
#[test]
fn rootfs_dev_directories_are_owned_by_root() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("stat -c %t:%T /dev/net/tun");
    scene.mount_nothing_at_dev();
    scene.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});
    scene.config["linux"]["devices"] =
        json!([{"path": "/dev/net/tun", "type": "c", "major": 10, "minor": 200, "fileMode": 0o666}]);

    for umask in ["0", "077"] {
        let script = format!("umask {umask}; exec \"$@\"");
        assert_eq!(scene.run_through(&["sh", "-c", &script, "sh"]).ok().stdout, "a:c8\n");
        let net = fs::metadata(scene.rootfs().join("dev/net")).expect("a folder");
        assert_eq!((net.mode() & 0o7777, net.uid(), net.gid()), (0o755, 0, 0), "umask {umask}");
        fs::remove_dir_all(scene.rootfs().join("dev/net")).expect("removed");
    }
}

/// CVE-2024-21626 and its like: an image's links lead neither devices nor the working folder to the host, whose
/// processes are in sight here.
#[test]
fn rootfs_dev_symlinks_cannot_reach_the_host() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("pwd; : > here");
    scene.mount_nothing_at_dev();
    scene.without_namespace("pid");

    let victim = scene.path("victim");
    fs::create_dir(&victim).expect("a folder");
    let outside = format!("/proc/{}/root{}", std::process::id(), victim.display());
    symlink(&outside, scene.rootfs().join("dev/net")).expect("a link");
    symlink(&outside, scene.rootfs().join("work")).expect("a link");
    scene.config["process"]["cwd"] = json!("/work");
    scene.create().refused();
    scene.config["process"]["cwd"] = json!("/");
    scene.config["linux"]["devices"] =
        json!([{"path": "/dev/net/tun", "type": "c", "major": 10, "minor": 200}]);
    scene.create().refused();
    assert_eq!(fs::read_dir(&victim).expect("a folder").count(), 0);
}

/// config-linux.md, "Rootfs Mount Propagation": where what is mounted in the root is to be on the host, too, the host's
/// own /dev would be mounted in. In a mount namespace of this thread's own.
#[test]
fn shared_rootfs_dev_is_rejected_to_protect_the_host() {
    if is_other_runtime() {
        return;
    }

    std::thread::spawn(|| {
        use nix::mount::{MsFlags, mount};

        let mut scene = Scene::running("true");
        scene.mount_nothing_at_dev();
        scene.config["linux"]["rootfsPropagation"] = json!("shared");
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root may");

        let (host, dev) = (scene.path("host"), scene.rootfs().join("dev"));
        fs::create_dir(&host).expect("a folder");
        fs::write(host.join("mark"), "").expect("a file");

        let change = |source: Option<&Path>, place: &Path, flags: MsFlags| {
            mount(source, place, None::<&str>, flags, None::<&str>).expect("root may");
        };
        change(None, Path::new("/"), MsFlags::MS_PRIVATE | MsFlags::MS_REC);
        change(Some(&host), &dev, MsFlags::MS_BIND);
        change(None, &dev, MsFlags::MS_SHARED);
        let reason = scene.create().refused();
        assert!(reason.contains("add a mount with the destination /dev"), "{reason}");

        change(None, &dev, MsFlags::MS_PRIVATE);
        assert_eq!(scene.run(), "", "{}", scene.errors());
        assert!(dev.join("mark").exists());
    })
    .join()
    .expect("it holds");
}

/// A bind mount over an existing device writes nothing and leaves nothing behind.
#[test]
fn device_can_be_bind_mounted_over_rootfs_dev() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("head -c 2 /dev/random | od -An -tx1; ls -a /dev");
    scene.mount_nothing_at_dev();
    let before = scene.run();
    scene.mount(
        json!({"destination": "/dev/random", "type": "bind", "source": "/dev/zero", "options": ["bind"]}),
    );
    scene.config["root"]["readonly"] = json!(true);

    let all = |output: &str| output.lines().skip(1).map(str::to_owned).collect::<Vec<_>>();
    let bound = scene.run();
    assert_eq!((bound.lines().next(), all(&bound)), (Some(" 00 00"), all(&before)), "{}", scene.errors());
    assert!(!before.contains("nodectl"), "{before}");
}

/// A link of the image takes a volume's place to /dev: its devices would be made in the volume, and what is written to it
/// would be lost.
#[test]
fn volume_symlinked_to_dev_is_rejected() {
    if is_other_runtime() || cannot_run() {
        return;
    }

    let mut scene = Scene::running("echo precious > /data/new");
    fs::create_dir(scene.path("volume")).expect("a folder");
    symlink("/dev", scene.rootfs().join("data")).expect("a link");
    scene.mount(
        json!({"destination": "/data", "type": "bind", "source": scene.path("volume"), "options": ["bind"]}),
    );

    for _ in 0..2 {
        let reason = scene.create().refused();
        assert!(reason.contains("nothing can be mounted at /data"), "{reason}");
        assert_eq!(fs::read_dir(scene.path("volume")).expect("a folder").count(), 0);
        scene.mount_nothing_at_dev();
    }
}
