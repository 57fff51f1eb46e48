//! Device nodes and device rules.

use crate::support::{Scene, cannot_run};
use serde_json::json;

/// config-linux.md, "Devices": nodes with their type, numbers, mode and owner.
#[test]
fn configured_devices_are_created() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("stat -c '%n %F %t %T %a %u %g' /dev/one /dev/deep/two /dev/three");
    scene.config["linux"]["devices"] = json!([
        {"path": "/dev/one", "type": "c", "major": 10, "minor": 229, "fileMode": 0o640, "uid": 1, "gid": 2},
        {"path": "/dev/deep/two", "type": "b", "major": 8, "minor": 666, "fileMode": 0o600, "uid": 0, "gid": 0},
        {"path": "/dev/three", "type": "p", "fileMode": 0o622, "uid": 0, "gid": 0},
    ]);

    let expected = "/dev/one character special file a e5 640 1 2\n/dev/deep/two block special file 8 29a 600 0 0\n\
                    /dev/three fifo 0 0 622 0 0\n";
    assert_eq!(scene.run(), expected);
}

/// Folders made for devices are root's: whoever else may write there could put a file in a device's place. Of
/// two entries for one path the later counts.
#[test]
fn device_directories_are_writable_only_by_root() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("stat -c %a /dev/deep /dev/deep/er; stat -c %T /dev/deep/er/one");
    let device = |minor: u32| json!({"path": "/dev/deep/er/one", "type": "c", "major": 1, "minor": minor});
    scene.config["linux"]["devices"] = json!([device(3), device(5)]);
    assert_eq!(scene.run(), "755\n755\n5\n");
}

/// Whoever may make devices still reaches none but the usual ones: not the host's console.
#[test]
fn host_console_is_inaccessible() {
    if cannot_run() {
        return;
    }

    let mut scene =
        Scene::running("rm -f /tmp/console; mknod /tmp/console c 5 1 && (: > /tmp/console) 2>&1; echo tried");
    let capabilities = json!(["CAP_MKNOD"]);
    scene.config["process"]["capabilities"] =
        json!({"bounding": capabilities, "effective": capabilities, "permitted": capabilities});

    for allowed in [json!({"type": "c", "access": "m"}), json!({"type": "b", "access": "rwm"})] {
        let mut rules = vec![json!({"allow": false, "access": "rwm"}), allowed];
        rules[1]["allow"] = json!(true);
        scene.config["linux"]["resources"]["devices"] = json!(rules);
        let out = scene.run();
        assert!(out.contains("not permitted") && out.ends_with("tried\n"), "{rules:?}: {out}");
    }
}

/// config-linux.md, "Allowed Device list": rules decide what can be opened, on either kind of control groups.
#[test]
fn device_rules_are_enforced() {
    if cannot_run() {
        return;
    }

    // That of file systems in user space, which anybody may open; without it the kernel says so.
    let mut scene = Scene::running("cat /dev/zero | head -c 1 | wc -c; (: < /dev/one) 2>&1; echo tried");
    let device = json!({"path": "/dev/one", "type": "c", "major": 10, "minor": 229, "fileMode": 0o666});
    scene.config["linux"]["devices"] = json!([device]);

    for allow in [false, true] {
        scene.config["linux"]["resources"] = json!({"devices": [
            {"allow": false, "access": "rwm"},
            {"allow": allow, "type": "c", "major": 10, "minor": 229, "access": "rw"},
        ]});
        let out = scene.run();
        assert!(out.starts_with("1\n") && out.ends_with("tried\n"), "{out}");
        assert_eq!(out.contains("not permitted"), !allow, "{out}");
    }

    // Denying a range denies each device in it.
    scene.config["linux"]["resources"] = json!({"devices": [
        {"allow": false, "access": "rwm"},
        {"allow": true, "type": "c", "major": 10, "minor": 229, "access": "rw"},
        {"allow": false, "type": "c", "major": 10, "access": "rwm"},
    ]});
    assert!(scene.run().contains("not permitted"));
}
