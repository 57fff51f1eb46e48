//! Bind mounts over /dev or a device, and the targets of a process's standard streams.

use crate::support::*;
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

fn bind(source: &str, destination: &str) -> serde_json::Value {
    json!({"destination": destination, "type": "bind", "source": source, "options": ["rbind"]})
}

/// config.md, "Mounts": in the listed order, so what is bound at /dev is all that is there, and what comes after it
/// is above it. The default devices are not made in what is the host's.
#[test]
fn bind_mounted_dev_is_left_unmodified() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("cd /dev; echo *; echo x > shm/x; [ ! -e /dev/null ] || echo null");
    fs::create_dir(scene.path("dev")).expect("a folder");
    fs::write(scene.path("dev/mark"), "").expect("a file");
    scene.mount(bind(scene.path("dev").to_str().expect("UTF-8"), "/dev"));
    scene.mount(json!({"destination": "/dev/shm", "type": "tmpfs", "source": "shm"}));

    // The second time it finds what the first has left.
    for _ in 0..2 {
        assert_eq!(scene.run(), "mark shm\n", "{}", scene.errors());
    }

    let left =
        fs::read_dir(scene.path("dev")).expect("the folder").map(|entry| entry.expect("entry").file_name());
    let mut left: Vec<_> = left.collect();
    left.sort();
    assert_eq!(left, ["mark", "shm"]);
    assert_eq!(fs::read_dir(scene.path("dev/shm")).expect("a folder").count(), 0);
}

/// config.md, "Mounts": "the runtime MUST mount entries in the listed order", over a default device, too.
#[test]
fn a_device_can_be_bound_over_another() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("busybox head -c 2 /dev/random | busybox od -An -tx1; echo /dev/.*");
    scene.mount(bind("/dev/zero", "/dev/random"));
    assert_eq!(scene.run(), " 00 00\n/dev/. /dev/..\n", "{}", scene.errors());
}

/// config-linux.md, "Rootfs Mount Propagation": what is unmounted in the making must not be on the host, too. In a
/// mount namespace of this thread's own, whose mounts are shared.
#[test]
fn binding_host_dev_does_not_unmount_host_submounts() {
    if cannot_run() {
        return;
    }

    std::thread::spawn(|| {
        use nix::mount::{MsFlags, mount};
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root may");
        for flag in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(None::<&str>, "/", None::<&str>, flag | MsFlags::MS_REC, None::<&str>).expect("root may");
        }

        let below_dev = || {
            let mounts = fs::read_to_string("/proc/thread-self/mountinfo").expect("mounts");
            let places =
                mounts.lines().filter_map(|line| line.split(' ').nth(4)).filter(|at| at.starts_with("/dev"));
            places.map(str::to_owned).collect::<Vec<_>>()
        };
        let before = below_dev();

        let mut scene = Scene::running("busybox head -c 2 /dev/random | busybox od -An -tx1; ls /dev/null");
        scene.config["linux"]["rootfsPropagation"] = json!("rshared");
        scene.mount(bind("/dev", "/dev"));
        scene.mount(json!({"destination": "/dev/shm", "type": "tmpfs", "source": "shm"}));
        scene.mount(bind("/dev/zero", "/dev/random"));
        assert_eq!(scene.run(), " 00 00\n/dev/null\n", "{}", scene.errors());
        assert_eq!(below_dev(), before);
    })
    .join()
    .expect("it holds");
}

#[test]
fn stdio_can_be_dev_null() {
    if cannot_run() {
        return;
    }

    let scene = Scene::running("echo a && echo b >&2 || exit 5");
    scene.write_config();
    let mut run = scene.command();
    run.args(["run", "--bundle"]).arg(scene.path("")).arg(&scene.id);

    let status = run.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    assert!(status.expect("the runtime is there").success());
    scene.has_left_nothing();
}

/// execve(2), ENOEXEC: it is not given to a shell instead.
#[test]
fn enoexec_does_not_fall_back_to_a_shell() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    scene.config["process"]["args"] = json!(["/bin/other"]);
    for text in ["\x7fELF of another machine", "echo a script without an interpreter"] {
        let path = scene.rootfs().join("bin/other");
        fs::write(&path, text).expect("a file");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("mode");
        scene.create().ok();
        let reason = scene.start();
        let reason = format!("{}{}", reason.stderr, scene.errors()).to_lowercase();
        assert!(reason.contains("exec format error"), "{reason}");
        assert_eq!(scene.output(), "");
        scene.call(&["delete", "--force", &scene.id]).ok();
    }
}

/// On v1 systemd knows by its own tree what belongs to a unit, and would end the container with its caller's.
#[test]
fn container_leaves_the_callers_systemd_cgroup() {
    if cannot_run() || !std::path::Path::new("/sys/fs/cgroup/systemd/cgroup.procs").exists() {
        return;
    }

    let scene = Scene::running("sleep 60");
    scene.create().ok();
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", scene.pid())).expect("a process");
    let unit = groups.lines().find(|line| line.contains("name=systemd")).expect("systemd's tree");
    assert!(unit.ends_with(&scene.id), "{groups}");

    scene.call(&["delete", "--force", &scene.id]).ok();
    scene.has_left_nothing();
}

/// config.md, "Mounts": `ro` is for /dev, too, once it has its devices.
#[test]
fn dev_can_be_read_only() {
    if cannot_run() {
        return;
    }
    let mut scene =
        Scene::running("touch /dev/x 2>/dev/null || echo fixed; echo x > /dev/null && echo writes");
    let mounts = scene.config["mounts"].as_array_mut().expect("mounts");
    let dev = mounts.iter_mut().find(|mount| mount["destination"] == "/dev").expect("a mount");
    dev["options"].as_array_mut().expect("options").push(json!("ro"));
    assert_eq!(scene.run(), "fixed\nwrites\n", "{}", scene.errors());
}

/// config.md, "Mounts": `sync` is for /dev, too, and takes nothing from it.
#[test]
fn dev_accepts_the_sync_option() {
    if cannot_run() {
        return;
    }

    let mut scene =
        Scene::running("ls /dev/null /dev/shm; grep ' /dev ' /proc/self/mountinfo | grep -c -w sync");
    let mounts = scene.config["mounts"].as_array_mut().expect("mounts");
    let dev = mounts.iter_mut().find(|mount| mount["destination"] == "/dev").expect("a mount");
    dev["options"].as_array_mut().expect("options").push(json!("sync"));
    assert_eq!(
        scene.run(),
        "/dev/null\n/dev/shm:\n1\n".replace("/dev/shm:", "\n/dev/shm:"),
        "{}",
        scene.errors()
    );
}

/// config.md, "Mounts": a folder that is bound below /dev may have the devices already that are asked for, and it and
/// what is in it stay as they are.
#[test]
fn existing_devices_in_a_bind_mount_are_kept() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("stat -c %t:%T /dev/snd/seq; ls /dev/snd");
    let dir = scene.path("snd");
    fs::create_dir(&dir).expect("a folder");
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).expect("mode");

    let (mode, zero) = (rustix::fs::Mode::from_raw_mode(0o666), rustix::fs::makedev(1, 5));
    let kind = rustix::fs::FileType::CharacterDevice;
    rustix::fs::mknodat(rustix::fs::CWD, dir.join("seq"), kind, mode, zero).expect("a device");
    scene.mount(bind(dir.to_str().expect("UTF-8"), "/dev/snd"));
    scene.config["linux"]["devices"] =
        json!([{"path": "/dev/snd/seq", "type": "c", "major": 116, "minor": 1}]);
    assert_eq!(scene.run(), "1:5\nseq\n", "{}", scene.errors());
    assert_eq!(fs::metadata(&dir).expect("a folder").permissions().mode() & 0o777, 0o777);
}
