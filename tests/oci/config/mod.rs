//! config.md: root, mounts, process, hostname, domainname, annotations, extensibility.

mod mounts;

use crate::support::{Scene, cannot_run, is_other_runtime};
use serde_json::json;
use std::fs;

/// config.md, "Specification version": SemVer, and compatible with the runtime's.
#[test]
fn incompatible_oci_versions_are_rejected() {
    if cannot_run() {
        return;
    }
    for version in ["2.0.0", "0.1.0", "one", ""] {
        let mut scene = Scene::new();
        scene.config["ociVersion"] = json!(version);
        scene.create().refused();
    }
}

/// config.md, "Extensibility": "Runtimes MUST NOT generate an error if they encounter an unknown
/// property".
#[test]
fn unknown_properties_are_ignored() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("echo fine");
    scene.config["unknown"] = json!({"any": 1});
    scene.config["process"]["unknown"] = json!("x");
    scene.config["linux"]["unknown"] = json!([1]);
    assert_eq!(scene.run(), "fine\n");
}

/// config.md, "Valid values": "Runtimes MUST generate an error when invalid or unsupported values are
/// encountered"; "Annotations": keys "MUST NOT be an empty string", values "MUST be strings".
#[test]
fn invalid_values_are_refused() {
    if cannot_run() {
        return;
    }

    let table = [
        ("/annotations", json!({"": "x"})),
        ("/annotations", json!({"a": 1})),
        ("/process/cwd", json!("relative")),
        ("/process/args", json!([])),
        ("/process/args", json!(["/bin/echo", "a\0b"])),
        ("/process/env", json!(["A=\0"])),
        ("/process/env", json!(["=x"])),
        ("/process/user/uid", json!("root")),
        // To the kernel it means that nothing changes: root would stay root.
        ("/process/user/uid", json!(u32::MAX)),
        ("/process/user/gid", json!(u32::MAX)),
        ("/linux/rootfsPropagation", json!("sideways")),
        ("/linux/maskedPaths", json!(["relative"])),
        ("/process/execCPUAffinity", json!({"initial": "some"})),
    ];

    for (pointer, value) in table {
        let mut scene = Scene::new();
        scene.config["annotations"] = json!({});
        scene.config["linux"]["rootfsPropagation"] = json!("private");
        scene.config["linux"]["maskedPaths"] = json!([]);
        scene.config["process"]["execCPUAffinity"] = json!({});
        *scene.config.pointer_mut(pointer).unwrap_or_else(|| panic!("{pointer}")) = value.clone();
        assert!(!scene.create().is_ok, "{pointer}: {value}");
        scene.has_left_nothing();
    }
}

/// config.md, "Root": path relative to the bundle or absolute; readonly.
#[test]
fn root_path_and_readonly_are_honored() {
    if cannot_run() {
        return;
    }

    let script = "touch /file 2>/dev/null && echo writable || echo read-only; ls /marker";
    for (is_absolute, readonly, expected) in [(false, false, "writable"), (true, true, "read-only")] {
        let mut scene = Scene::running(script);
        fs::write(scene.rootfs().join("marker"), "").expect("marker");
        if is_absolute {
            scene.config["root"]["path"] = json!(scene.rootfs());
        }
        scene.config["root"]["readonly"] = json!(readonly);
        assert_eq!(scene.run(), format!("{expected}\n/marker\n"));
        assert_eq!(scene.rootfs().join("file").exists(), !readonly);
    }
}

/// config.md, "Process": cwd, env and args as they stand; "User": uid, gid, umask, additionalGids.
#[test]
fn process_args_env_cwd_and_user_are_applied() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    fs::create_dir_all(scene.rootfs().join("some/where")).expect("cwd");
    scene.config["process"]["args"] = json!([
        "/bin/sh",
        "-c",
        "pwd; id -u; id -g; id -G; umask; echo $A; echo $HOME; echo \"$0|$1\"",
        "zero",
        "a  b"
    ]);

    scene.config["process"]["cwd"] = json!("/some/where");
    scene.config["process"]["env"] = json!(["PATH=/bin", "A=b=c d", "HOME=/some"]);
    scene.config["process"]["user"] =
        json!({"uid": 1000, "gid": 1001, "additionalGids": [5, 6], "umask": 0o27});
    assert_eq!(scene.run(), "/some/where\n1000\n1001\n1001 5 6\n0027\nb=c d\n/some\nzero|a  b\n");
}

/// config.md, "Process": "args [...] similar to execvp(3)": found by PATH, also by its default.
#[test]
fn program_is_resolved_through_path_variable() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    scene.config["process"]["args"] = json!(["echo", "found"]);
    assert_eq!(scene.run(), "found\n");
    scene.config["process"]["env"] = json!([]);
    assert_eq!(scene.run(), "found\n");

    // Root may execute what its owner may.
    let only_owner = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    fs::set_permissions(scene.rootfs().join("bin/busybox"), only_owner).expect("mode");
    assert_eq!(scene.run(), "found\n");
}

/// config.md, "POSIX process", rlimits: as they are asked for, though nobody may raise one in a user namespace.
#[test]
#[ignore = "needs CAP_SYS_RESOURCE: just test-full runs it in the VM"]
fn limits_above_the_callers_hard_rlimit_apply_in_a_user_namespace() {
    if cannot_run() {
        return;
    }

    let raise = "ulimit -n 1000; ulimit -H -n 2000 2>/dev/null";
    if !std::process::Command::new("sh").args(["-c", raise]).status().is_ok_and(|it| it.success()) {
        return crate::skipped::skipped("needs a root that may raise limits (CAP_SYS_RESOURCE)");
    }

    let mut scene = Scene::running("ulimit -Sn; ulimit -Hn");
    scene.namespace("user", None);
    let map = json!([{"containerID": 0, "hostID": 300_000, "size": 1000}]);
    scene.config["linux"]["uidMappings"] = map.clone();
    scene.config["linux"]["gidMappings"] = map;
    std::os::unix::fs::chown(scene.rootfs(), Some(300_000), Some(300_000)).expect("root may");
    scene.config["process"]["rlimits"] = json!([{"type": "RLIMIT_NOFILE", "soft": 1500, "hard": 2000}]);
    let answer = scene.run_through(&["sh", "-c", "ulimit -n 1000; exec \"$@\"", "sh"]).ok();
    assert_eq!(answer.stdout, "1500\n2000\n");
}

/// config.md, "Linux Process": rlimits, each at most once; oomScoreAdj; noNewPrivileges.
#[test]
fn rlimits_and_oom_score_are_applied() {
    if cannot_run() {
        return;
    }

    let limit = |kind: &str, soft: u64, hard: u64| json!({"type": kind, "soft": soft, "hard": hard});
    let script =
        "ulimit -Sn; ulimit -Hn; ulimit -Sc; cat /proc/self/oom_score_adj; grep NoNew /proc/self/status";
    let mut scene = Scene::running(script);
    scene.config["process"]["rlimits"] =
        json!([limit("RLIMIT_NOFILE", 100, 200), limit("RLIMIT_CORE", 0, 0)]);
    scene.config["process"]["oomScoreAdj"] = json!(123);
    scene.config["process"]["noNewPrivileges"] = json!(false);
    assert_eq!(scene.run(), "100\n200\n0\n123\nNoNewPrivs:\t0\n");

    scene.config["process"]["noNewPrivileges"] = json!(true);
    assert!(scene.run().ends_with("NoNewPrivs:\t1\n"));
    scene.config["process"]["rlimits"] = json!([limit("RLIMIT_CORE", 0, 0), limit("RLIMIT_CORE", 1, 1)]);
    scene.create().refused();
    scene.config["process"]["rlimits"] = json!([limit("RLIMIT_NONE", 0, 0)]);
    scene.create().refused();
}

/// config.md, "Linux Process", capabilities: each set as it stands; unknown ones are warned of.
#[test]
fn capability_sets_are_applied() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("grep Cap /proc/self/status | cut -f 2");
    let (chown, kill) = ("CAP_CHOWN", "CAP_KILL");
    scene.config["process"]["capabilities"] = json!({
        "bounding": [chown, kill], "effective": [chown, kill], "permitted": [chown, kill],
        "inheritable": [kill], "ambient": [kill],
    });

    // CAP_CHOWN is 0 and CAP_KILL 5.
    let word = |bits: u32| format!("{bits:016x}\n");
    // inheritable, permitted, effective, bounding, ambient
    assert_eq!(scene.run(), [0x20, 0x21, 0x21, 0x21, 0x20].map(word).concat());

    scene.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});
    assert_eq!(scene.run(), [0x20, 0x20, 0x20, 0x21, 0x20].map(word).concat());
    scene.config["process"].as_object_mut().expect("object").remove("capabilities");
    assert_eq!(scene.run(), word(0).repeat(5), "what is not asked for is not given");

    scene.config["process"]["capabilities"] = json!({"bounding": [chown, "CAP_OF_TOMORROW"]});
    if !is_other_runtime() {
        // In 1.0: "MUST cause an error".
        assert!(scene.create().refused().contains("OF_TOMORROW"));
    }
    scene.config["ociVersion"] = json!("1.2.0");
    assert_eq!(scene.run(), [0, 0, 0, 1, 0].map(word).concat());
}

/// config.md, "Hostname" and "Domainname".
#[test]
fn hostname_and_domainname_are_set() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("hostname; cat /proc/sys/kernel/domainname");
    scene.config["hostname"] = json!("some-host");
    scene.config["domainname"] = json!("example.org");
    assert_eq!(scene.run(), "some-host\nexample.org\n");
    scene.without_namespace("uts");
    scene.create().refused();
}

/// Images name working folders that they don't have: containerd leaves the making to the runtime.
#[test]
fn missing_cwd_is_created() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("pwd; stat -c '%a %u' .");
    scene.config["process"]["cwd"] = json!("/not/there/yet");
    assert_eq!(scene.run(), "/not/there/yet\n755 0\n");

    // Below a mount, too.
    scene.config["process"]["cwd"] = json!("/work/new");
    scene.config["process"]["user"] = json!({"uid": 1000, "gid": 1000, "umask": 0o077});
    scene.mount(json!({"destination": "/work", "type": "tmpfs", "source": "tmpfs"}));
    assert_eq!(scene.run(), "/work/new\n755 0\n", "{}", scene.errors());
}

/// In a user namespace whose users and groups are not mapped alike it belongs to its root, and so do places for mounts.
#[test]
fn created_paths_are_owned_by_the_user_namespace_root() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("stat -c %u:%g . ; cat /data/file");
    scene.namespace("user", None);
    let map = |host: u32| json!([{"containerID": 0, "hostID": host, "size": 1000}]);
    scene.config["linux"]["uidMappings"] = map(300_000);
    scene.config["linux"]["gidMappings"] = map(400_000);
    scene.config["process"]["cwd"] = json!("/work");
    std::os::unix::fs::chown(scene.rootfs(), Some(300_000), Some(400_000)).expect("root may");
    fs::create_dir(scene.path("data")).expect("a folder");
    fs::write(scene.path("data/file"), "here\n").expect("a file");

    // Relative to the bundle.
    scene.mount(json!({"destination": "data", "type": "bind", "source": "data", "options": ["bind"]}));
    assert_eq!(scene.run(), "0:0\nhere\n", "{}", scene.errors());
}

/// config.md, "Process", terminal and consoleSize: a pseudoterminal on standard input, output and
/// error, whose master goes to the console socket.
#[test]
fn a_terminal_is_handed_to_the_console_socket() {
    if cannot_run() {
        return;
    }
    use std::io::Read;

    let mut scene = Scene::running("tty; stty size; test -c /dev/console && echo console");
    scene.config["process"]["terminal"] = json!(true);
    scene.config["process"]["consoleSize"] = json!({"height": 33, "width": 77});

    let path = scene.path("socket");
    let listener = std::os::unix::net::UnixListener::bind(&path).expect("a socket");
    scene.create_with(&["--console-socket", path.to_str().expect("UTF-8")]).ok();

    let (socket, _) = listener.accept().expect("it connects");
    let master = crate::support::receive_fd(&socket);
    scene.start().ok();
    scene.wait_until("stopped");

    let mut text = Vec::new();
    // The end of a terminal that nobody has open any more is an error.
    let _ = fs::File::from(master).read_to_end(&mut text);
    let text = String::from_utf8_lossy(&text).replace('\r', "");
    assert_eq!(text, "/dev/pts/0\n33 77\nconsole\n");

    scene.delete();
    // runtime.md leaves the way to the caller; without a socket there is none.
    scene.create().refused();
}

/// config.md, "User": the groups are additionalGids; the caller's own are nobody's there.
#[test]
fn callers_supplementary_groups_are_not_inherited() {
    if cannot_run() {
        return;
    }

    for (user, seen) in [
        (json!({"uid": 0, "gid": 0}), "Groups:\n"),
        (json!({"uid": 1000, "gid": 1000}), "Groups:\n"),
        (json!({"uid": 1000, "gid": 1000, "additionalGids": []}), "Groups:\n"),
        (json!({"uid": 1000, "gid": 1000, "additionalGids": [5]}), "Groups:5\n"),
    ] {
        for has_user_namespace in [false, true] {
            let mut scene = Scene::running("grep Groups /proc/self/status | tr -d '\t '");
            scene.config["process"]["user"] = user.clone();
            if has_user_namespace {
                let map = json!([{"containerID": 0, "hostID": 0, "size": 65536}]);
                scene.namespace("user", None);
                scene.config["linux"]["uidMappings"] = map.clone();
                scene.config["linux"]["gidMappings"] = map;
            }
            let answer = scene.run_through(&["setpriv", "--groups", "27,28", "--"]).ok();
            assert_eq!(answer.stdout, seen, "{user}, a user namespace: {has_user_namespace}");
        }
    }
}

#[test]
fn container_may_use_huge_pages_like_its_caller() {
    if cannot_run() {
        return;
    }

    let status = std::fs::read_to_string("/proc/self/status").expect("this process");
    let own = status.lines().find(|line| line.starts_with("THP_enabled")).expect("a kernel that reports it");
    assert_eq!(Scene::running("grep THP_enabled /proc/self/status").run().trim(), own);
}
