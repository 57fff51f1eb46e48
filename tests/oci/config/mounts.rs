//! config.md: mounts and their options.

use crate::support::{Answer, Scene, cannot_run, is_other_runtime};
use serde_json::json;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::process::Stdio;

/// config.md, "Mounts": in the listed order, with their types and options; bind mounts of files and
/// folders; relative destinations count from the root.
#[test]
fn mounts_are_made_in_order_and_with_their_options() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running(
        "for m in /a /a/b /file /c /ro; do grep \" $m \" /proc/mounts | cut -d ' ' -f 3,4; done; cat /file; ls /c; \
         touch /ro/x 2>/dev/null || echo refused; stat -c %a /a",
    );
    fs::create_dir(scene.path("folder")).expect("folder");
    fs::write(scene.path("folder/inside"), "").expect("file");
    fs::write(scene.path("file"), "content\n").expect("file");

    let dir = scene.path("folder");
    scene.mount(json!({"destination": "/a", "type": "tmpfs", "source": "tmpfs",
        "options": ["nosuid", "noexec", "size=64k", "mode=711"]}));
    scene.mount(
        json!({"destination": "/a/b", "type": "tmpfs", "source": "tmpfs", "options": ["ro", "size=32k"]}),
    );
    scene.mount(json!({"destination": "/file", "type": "bind", "source": scene.path("file"),
        "options": ["bind", "ro"]}));
    scene.mount(json!({"destination": "c", "source": dir, "options": ["rbind", "nodev"]}));
    scene.mount(json!({"destination": "/ro", "type": "none", "source": dir, "options": ["bind", "ro"]}));

    let out = scene.run();
    let lines: Vec<&str> = out.lines().collect();
    for (line, parts) in lines.iter().zip([
        &["tmpfs", "rw", "nosuid", "noexec", "size=64k", "mode=711"][..],
        &["tmpfs", "ro", "size=32k"],
        &["ro"],
        &["rw", "nodev"],
        &["ro"],
    ]) {
        for part in parts {
            assert!(line.split([' ', ',']).any(|word| word == *part), "{part} is not in {line}");
        }
    }
    assert_eq!(lines[5..], ["content", "inside", "refused", "711"]);
}

/// config.md, "Linux mount options": `exec`, `suid` and `dev` MUST be implemented, so they hold for what is bound from a
/// mount that has the opposite. In a mount namespace of this thread's own.
#[test]
fn bind_mount_options_override_source_flags() {
    if is_other_runtime() {
        return;
    }

    std::thread::spawn(|| {
        use nix::mount::{MsFlags, mount, umount};

        let mut scene = Scene::running("grep ' /at/' /proc/self/mountinfo | cut -d ' ' -f 6");
        let source = scene.path("strict");
        fs::create_dir(&source).expect("a folder");
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root may");

        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none).expect("root may");
        let strict = MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), &source, Some("tmpfs"), strict, none).expect("root may");

        let table = [
            (json!(["rbind"]), "rw,nosuid,nodev,noexec,relatime"),
            (json!(["rbind", "exec"]), "rw,nosuid,nodev,relatime"),
            (json!(["bind", "suid", "dev", "exec", "noexec"]), "rw,noexec,relatime"),
        ];
        for (n, (options, _)) in table.iter().enumerate() {
            scene.mount(json!({"destination": format!("/at/{n}"), "source": source, "options": options}));
        }

        let output = scene.run();
        umount(&source).expect("root may");
        assert_eq!(output.lines().collect::<Vec<_>>(), table.map(|(_, flags)| flags));
    })
    .join()
    .expect("it holds");
}

/// config.md, "Mounts": "Path values for bind mounts are either absolute or relative to the bundle", whoever
/// calls from wherever; the source is OPTIONAL.
#[test]
fn relative_mount_sources_resolve_against_the_bundle() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("cat /m/which; grep -c ' /t tmpfs' /proc/mounts");
    for (dir, text) in [("data", "bundle"), ("elsewhere/data", "caller")] {
        fs::create_dir_all(scene.path(dir)).expect("folder");
        fs::write(scene.path(dir).join("which"), format!("{text}\n")).expect("file");
    }

    scene.mount(json!({"destination": "/m", "type": "bind", "source": "data", "options": ["bind"]}));
    scene.mount(json!({"destination": "/t", "type": "tmpfs"}));
    scene.write_config();

    let mut run = scene.command();
    run.current_dir(scene.path("elsewhere")).args(["run", "--bundle", "..", &scene.id]);
    let answer: Answer = run.stdin(Stdio::null()).output().expect("runs").into();
    assert_eq!(answer.ok().stdout, "bundle\n1\n");
    scene.has_left_nothing();
}

/// As in other runtimes, and as podman expects: a tmpfs has the mode of the directory that it covers, or is
/// world-writable on a new one. With `tmpcopyup` it becomes read-only after the copy.
#[test]
fn tmpfs_inherits_the_mode_of_the_covered_directory() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running(
        "stat -c %a /own /new /said /copied /fresh; cat /copied/file; touch /copied/x || id -u; ls /copied/folder",
    );
    for dir in ["own", "said", "copied"] {
        let dir = scene.rootfs().join(dir);
        fs::DirBuilder::new().mode(0o750).create(&dir).expect("folder");
        fs::write(dir.join("file"), "content\n").expect("file");
        fs::create_dir(dir.join("folder")).expect("folder");
        fs::write(dir.join("folder/hidden"), "").expect("file");
    }

    let mut tmpfs = |path: &str, options: &[&str]| {
        scene.mount(json!({"destination": path, "type": "tmpfs", "source": "tmpfs", "options": options}));
    };
    tmpfs("/own", &["silent"]);
    tmpfs("/new", &[]);
    tmpfs("/said", &["mode=711"]);
    tmpfs("/copied", &["tmpcopyup", "ro"]);
    tmpfs("/copied/folder", &[]);
    tmpfs("/fresh", &["tmpcopyup"]);
    assert_eq!(scene.run(), "750\n1777\n711\n750\n1777\ncontent\n0\n");
}

/// config.md, "Linux mount options": `nosymfollow`, since Linux 5.10.
#[test]
fn nosymfollow_option_is_honored() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("cat /m/link 2>/dev/null || echo refused; cat /m/file");
    fs::create_dir(scene.path("folder")).expect("folder");
    fs::write(scene.path("folder/file"), "content\n").expect("file");
    std::os::unix::fs::symlink("file", scene.path("folder/link")).expect("link");

    let options = json!(["bind", "nosymfollow"]);
    scene.mount(json!({"destination": "/m", "type": "bind", "source": "folder", "options": options}));
    assert_eq!(scene.run(), "refused\ncontent\n");
}

/// config.md, "Linux mount options": `sync`, `dirsync`, and `async`, of which the last counts. What else is said of
/// the mount stays.
#[test]
fn sync_dirsync_and_async_options_are_honored() {
    if cannot_run() {
        return;
    }

    let script = "stat -c %a /s; for m in /s /d /a; do grep \" $m \" /proc/self/mountinfo | sed 's/.* - tmpfs tmpfs//'; done; \
                  grep ' /s ' /proc/self/mountinfo | cut -d ' ' -f 6";
    let mut scene = Scene::running(script);
    fs::DirBuilder::new().mode(0o750).create(scene.rootfs().join("s")).expect("folder");

    for (path, options) in [
        ("/s", json!(["nosuid", "noexec", "sync", "size=32k"])),
        ("/d", json!(["dirsync"])),
        ("/a", json!(["sync", "async"])),
    ] {
        scene.mount(json!({"destination": path, "type": "tmpfs", "source": "tmpfs", "options": options}));
    }

    let out = scene.run();
    let (mode, out) = out.split_once('\n').expect("lines");
    assert_eq!(mode, "750", "as what it hides");

    let lines: Vec<&str> = out.lines().collect();
    assert!(lines[0].contains("rw,sync") && lines[0].contains("size=32k"), "{out}");
    assert!(lines[1].contains("rw,dirsync") && !lines[2].contains("sync"), "{out}");
    assert_eq!(lines[3], "rw,nosuid,noexec,relatime", "{out}");
}

/// A root needs no /dev.
#[test]
fn container_runs_without_a_dev_mount() {
    if cannot_run() {
        return;
    }
    let mut scene = Scene::running("ls -d /dev 2>/dev/null || echo none");
    scene.config["mounts"] = json!([{"destination": "/proc", "type": "proc", "source": "proc"}]);
    assert!(scene.run().len() > 1);
}

/// Callers show what the runtime writes: it has to be the reason, and not only that there is one.
#[test]
fn mount_error_names_the_missing_source() {
    if is_other_runtime() {
        return;
    }
    let mut scene = Scene::new();
    scene
        .mount(json!({"destination": "/x", "type": "bind", "source": "/no/such/place", "options": ["bind"]}));
    let reason = scene.create().refused();
    assert!(reason.contains("/no/such/place"), "{reason}");
}

/// config.md, "Mounts": what can't be mounted is an error.
#[test]
fn invalid_mounts_are_rejected() {
    if cannot_run() {
        return;
    }

    for mount in [
        json!({"destination": "/x", "type": "bind", "source": "/no/such/place", "options": ["bind"]}),
        json!({"destination": "/x", "type": "nofs", "source": "x"}),
        json!({"destination": "/x", "type": "tmpfs", "source": "tmpfs", "options": ["nosuchoption"]}),
    ] {
        let mut scene = Scene::new();
        scene.mount(mount.clone());
        assert!(!scene.create().is_ok, "{mount}");
        scene.has_left_nothing();
    }
}

/// A volume must not take the place of what the kernel is told through, because a link of the image leads there.
#[test]
fn image_symlink_cannot_redirect_a_mount_into_proc() {
    if is_other_runtime() {
        return;
    }
    let mut scene = Scene::new();
    std::os::unix::fs::symlink("/proc", scene.rootfs().join("data")).expect("a link");
    scene.mount(json!({"destination": "/data/sys", "type": "tmpfs", "source": "tmpfs"}));
    let reason = scene.create().refused();
    assert!(reason.contains("/proc/sys"), "{reason}");
}

/// config.md, "Linux mount options": shared, slave, private, unbindable, and their recursive forms.
#[test]
fn mount_propagation_options_are_honored() {
    if cannot_run() {
        return;
    }

    let fields = |option: &str| {
        let mut scene = Scene::running("grep ' /data ' /proc/self/mountinfo");
        fs::create_dir(scene.path("data")).expect("data");
        let source = scene.path("data");
        scene.mount(
            json!({"destination": "/data", "type": "bind", "source": source, "options": ["rbind", option]}),
        );
        // "Optional fields" of proc_pid_mountinfo(5): from the seventh to the dash.
        let out = scene.run();
        let words: Vec<String> =
            out.split(' ').skip(6).take_while(|word| *word != "-").map(str::to_owned).collect();
        words.join(" ")
    };

    for option in ["shared", "rshared"] {
        assert!(fields(option).starts_with("shared:"), "{option}");
    }
    for option in ["private", "rprivate"] {
        assert_eq!(fields(option), "", "{option}");
    }
    for option in ["unbindable", "runbindable"] {
        assert_eq!(fields(option), "unbindable", "{option}");
    }
    assert!(!fields("rslave").contains("shared:"));
}
