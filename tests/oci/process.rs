//! config.md and config-linux.md: how the process is scheduled, what holds below a mount, and interfaces
//! that are handed over.

use crate::support::{Scene, cannot_run};
use serde_json::json;
use std::process::Command;

/// config.md, "Linux Process": scheduler and ioPriority.
#[test]
fn scheduler_and_io_priority_are_applied() {
    if cannot_run() {
        return;
    }

    // Fields 19 and 41 of proc(5), "/proc/[pid]/stat": its niceness and its policy. 3 is SCHED_BATCH.
    let mut scene = Scene::running("cut -d ' ' -f 19,41 /proc/self/stat; ionice -p $$");
    scene.config["process"]["scheduler"] = json!({"policy": "SCHED_BATCH", "nice": 7});
    scene.config["process"]["ioPriority"] = json!({"class": "IOPRIO_CLASS_BE", "priority": 3});
    assert_eq!(scene.run(), "7 3\nbest-effort: prio 3\n");

    scene.config["process"]["scheduler"] = json!({"policy": "SCHED_SIDEWAYS"});
    scene.create().refused();
}

/// config.md, "Linux mount options": those that begin with `r` hold for all that is mounted below, too.
#[test]
fn recursive_mount_options_apply_to_submounts() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running(
        "grep -c ' /host/fs/cgroup' /proc/mounts; grep ' /host' /proc/mounts | grep -vc '[ ,]ro,.*noexec'",
    );

    // It has mounts below it on any host that runs containers.
    let options = json!(["rbind", "rro", "rnoexec", "rnosuid", "rnodev"]);
    scene.mount(json!({"destination": "/host", "type": "bind", "source": "/sys", "options": options}));

    let output = scene.run();
    let (below, others) = output.trim_end().split_once('\n').expect("two numbers");
    assert!(below != "0" && others == "0", "{output}");
}

/// config-linux.md, "Network Devices": moved into the container's network, under the name that is asked
/// for.
#[test]
fn network_devices_move_into_the_container() {
    if cannot_run() {
        return;
    }

    // A network of this thread's own: the device is nobody's on the host.
    std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root may");
        let made = Command::new("ip").args("link add nv0 type veth peer name nv1".split(' ')).status();
        assert!(made.expect("ip").success());
        let mut scene = Scene::running("cut -d : -f 1 /proc/net/dev | grep -c eth5");
        scene.config["linux"]["netDevices"] = json!({"nv0": {"name": "eth5"}});
        assert_eq!(scene.run(), "1\n");
        scene.config["linux"]["netDevices"] = json!({"nowhere": {}});
        scene.create().refused();
    })
    .join()
    .expect("it holds");
}
