//! config-linux.md: default file systems and devices, namespaces, mappings, devices, control groups,
//! sysctls, paths.

mod devices;

use crate::support::{Scene, cannot_run, eventually, is_other_runtime};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn is_v1() -> bool {
    !Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// config-linux.md, "Default Devices", and runtime-linux.md, "Dev symbolic links": present in each
/// container.
#[test]
fn default_devices_and_symlinks_exist() {
    if cannot_run() {
        return;
    }
    let scene = Scene::running(
        "for d in null zero full random urandom tty ptmx; do test -c /dev/$d || echo no $d; done; \
         for l in fd stdin stdout stderr; do echo $(readlink /dev/$l); done",
    );
    assert_eq!(scene.run(), "/proc/self/fd\n/proc/self/fd/0\n/proc/self/fd/1\n/proc/self/fd/2\n");
}

/// runtime-linux.md, "File descriptors": only standard input, output and error by default.
#[test]
fn no_descriptor_leaks_into_the_process() {
    if cannot_run() {
        return;
    }
    // 3 is the listing's own.
    assert_eq!(Scene::running("ls /proc/self/fd").run(), "0\n1\n2\n3\n");
}

const KINDS: [(&str, &str); 6] = [
    ("pid", "pid"),
    ("network", "net"),
    ("ipc", "ipc"),
    ("uts", "uts"),
    ("cgroup", "cgroup"),
    ("mount", "mnt"),
];

fn namespaces_of(scene: &Scene) -> Vec<String> {
    let out = scene.run();
    out.lines().map(str::to_owned).collect()
}

const LIST: &str = "for n in pid net ipc uts cgroup mnt; do readlink /proc/self/ns/$n; done";

fn host_namespace(file: &str) -> String {
    fs::read_link(format!("/proc/self/ns/{file}")).expect("a namespace").display().to_string()
}

/// config-linux.md, "Namespaces": "If path is not specified, the runtime MUST create a new container
/// namespace"; one that is not in the array is inherited from the runtime.
#[test]
fn listed_namespaces_are_new_and_others_inherited() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running(LIST);
    scene.namespace("cgroup", None);
    for (found, (kind, file)) in namespaces_of(&scene).iter().zip(KINDS) {
        assert_ne!(*found, host_namespace(file), "{kind} is the host's");
    }

    for (kind, file) in KINDS.iter().filter(|(kind, _)| *kind != "mount") {
        let mut scene = Scene::running(&format!("readlink /proc/self/ns/{file}"));
        scene.without_namespace(kind);
        if *kind == "uts" {
            scene.config.as_object_mut().expect("object").remove("hostname");
        }
        if *kind == "network" {
            // sysfs belongs to a network namespace of the container's own.
            scene.config["mounts"].as_array_mut().expect("mounts").retain(|m| m["type"] != "sysfs");
        }
        assert_eq!(scene.run().trim(), host_namespace(file), "{kind}");
    }
}

/// config-linux.md, "Namespaces": "The runtime MUST place the container process in the namespace
/// associated with that path"; "MUST generate an error if path is not associated with a namespace of
/// type type"; duplicates are an error.
#[test]
fn namespaces_are_joined_by_path() {
    if cannot_run() {
        return;
    }
    let holder = Scene::running("sleep 100");
    holder.create().ok();

    let pid = holder.pid();
    for (kind, file) in KINDS.iter().filter(|(kind, _)| !matches!(*kind, "mount" | "cgroup")) {
        let path = format!("/proc/{pid}/ns/{file}");
        let expected = fs::read_link(&path).expect("a namespace").display().to_string();
        let mut scene = Scene::running(&format!("readlink /proc/self/ns/{file}"));
        scene.config.as_object_mut().expect("object").remove("hostname");
        scene.namespace(kind, Some(&path));
        assert_eq!(scene.run().trim(), expected, "{kind}");

        let other = if *kind == "ipc" { "uts" } else { "ipc" };
        for wrong in [format!("/proc/{pid}/ns/{other}"), "/nowhere".to_owned(), "relative".to_owned()] {
            scene.namespace(kind, Some(&wrong));
            assert!(!scene.create().is_ok, "{kind} by {wrong}");
            scene.has_left_nothing();
        }
    }

    let mut twice = Scene::new();
    twice.namespaces().push(json!({"type": "pid"}));
    twice.create().refused();
    holder.kill("KILL").ok();
    holder.wait_until("stopped");
    holder.delete();
}

/// config-linux.md, "User namespace mappings": ids as mapped, in a namespace of its own.
#[test]
fn users_are_mapped() {
    if cannot_run() {
        return;
    }

    let mut scene =
        Scene::running("cat /proc/self/uid_map /proc/self/gid_map; id -u; touch /tmp/mine; sleep 100");
    scene.namespace("user", None);

    let map = |host: u32| json!([{"containerID": 0, "hostID": host, "size": 1000}]);
    scene.config["linux"]["uidMappings"] = map(300_000);
    scene.config["linux"]["gidMappings"] = map(400_000);

    for path in ["", "tmp"] {
        std::os::unix::fs::chown(scene.rootfs().join(path), Some(300_000), Some(400_000)).expect("chown");
    }

    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(scene.dir.path(), mode).expect("mode");
    scene.create().ok();
    scene.start().ok();

    let line = |host: u32| format!("{:>10} {host:>10} {:>10}\n", 0, 1000);
    let expected = format!("{}{}0\n", line(300_000), line(400_000));
    eventually("it tells its ids", || scene.output() == expected);
    eventually("it makes a file", || scene.rootfs().join("tmp/mine").exists());

    let owner =
        std::os::unix::fs::MetadataExt::uid(&fs::metadata(scene.rootfs().join("tmp/mine")).expect("file"));
    assert_eq!(owner, 300_000);

    let pid_file = scene.path("pid");
    let pid_path = pid_file.to_str().expect("UTF-8");
    let exec =
        scene.call(&["exec", "--pid-file", pid_path, &scene.id, "/bin/cat", "/proc/self/uid_map"]).ok();
    assert!(fs::read_to_string(&pid_file).expect("pid").parse::<u32>().is_ok(), "the caller is told its pid");
    assert_eq!(exec.stdout, line(300_000), "what is executed in it is in its user namespace, too");

    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
}

/// config-linux.md, "Control groups": limits are in the group that `cgroupsPath` names, and the
/// container's process is in it.
#[test]
fn limits_are_set_in_the_named_control_group() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["linux"]["resources"] = json!({
        "memory": {"limit": 33_554_432},
        "pids": {"limit": 17},
        "cpu": {"shares": 512, "quota": 20_000, "period": 50_000},
    });
    scene.create().ok();
    assert_eq!(scene.group_file("memory", "memory.limit_in_bytes", "memory.max"), "33554432");
    assert_eq!(scene.group_file("pids", "pids.max", "pids.max"), "17");

    if is_v1() {
        assert_eq!(scene.group_file("cpu", "cpu.shares", ""), "512");
        assert_eq!(scene.group_file("cpu", "cpu.cfs_quota_us", ""), "20000");
        assert_eq!(scene.group_file("cpu", "cpu.cfs_period_us", ""), "50000");
    } else {
        assert_eq!(scene.group_file("", "", "cpu.max"), "20000 50000");
    }

    let pids = scene.group_file("memory", "cgroup.procs", "cgroup.procs");
    assert_eq!(pids, scene.pid().to_string());
    scene.start().ok();
    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
}

/// config-linux.md, "Cgroups Path": a relative path has a place of the runtime's; without a path, too.
#[test]
fn relative_or_missing_cgroups_path_is_accepted() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    for path in [Some(format!("relative/{}", scene.id)), None] {
        match &path {
            Some(path) => scene.config["linux"]["cgroupsPath"] = json!(path),
            None => drop(scene.config["linux"].as_object_mut().expect("object").remove("cgroupsPath")),
        }
        scene.config["linux"]["resources"] = json!({"pids": {"limit": 19}});
        scene.create().ok();

        let groups = fs::read_to_string(format!("/proc/{}/cgroup", scene.pid())).expect("cgroup");
        let group = groups.lines().find(|line| line.contains(":pids:") || line.starts_with("0::"));
        let group = group.and_then(|line| line.splitn(3, ':').nth(2)).expect("a group").to_owned();
        assert!(group.ends_with(&scene.id), "{group}");

        scene.kill("KILL").ok();
        scene.wait_until("stopped");
        scene.verb("delete").ok();
        let place = if is_v1() { "/sys/fs/cgroup/pids" } else { "/sys/fs/cgroup" };
        assert!(!Path::new(&format!("{place}{group}")).exists(), "{group} is left");

        // The folder between is nobody's container.
        let parent = Path::new(&group).parent().expect("a parent");
        for hierarchy in fs::read_dir("/sys/fs/cgroup").expect("hierarchies").flatten() {
            let relative = parent.strip_prefix("/").expect("absolute");
            if relative.components().count() > 0 {
                let _ = fs::remove_dir(hierarchy.path().join(relative));
                let _ = fs::remove_dir(hierarchy.path().join("nodectl-oci"));
            }
        }
    }
}

/// A container sees its own control groups, and a read-only mount of them is one.
#[test]
fn cgroup_mount_shows_only_the_containers_cgroup() {
    if is_other_runtime() || !is_v1() {
        return;
    }

    let mut scene = Scene::running(
        "cat /sys/fs/cgroup/pids/pids.max; (echo 99 > /sys/fs/cgroup/pids/pids.max) 2>&1; \
         ls -d /sys/fs/cgroup/memory/nodectl* 2>/dev/null; true",
    );
    scene.namespace("cgroup", None);
    scene.config["linux"]["resources"] = json!({"pids": {"limit": 21}});
    scene.mount(json!({"destination": "/sys/fs/cgroup", "type": "cgroup", "source": "cgroup",
        "options": ["nosuid", "noexec", "nodev", "relatime", "ro"]}));

    let out = scene.run();
    assert!(out.starts_with("21\n") && out.contains("Read-only file system"), "{out}");
    assert_eq!(out.lines().count(), 2, "{out}");
}

/// `run` stays the parent of the setup processes, so nothing else would reap them.
#[test]
fn setup_processes_do_not_count_against_the_pids_limit() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("for n in 1 2 3 4 5 6 7; do sleep 60 & done; echo forked");
    scene.config["linux"]["resources"] = json!({"pids": {"limit": 8}});
    assert_eq!(scene.run_through(&["env"]).ok().stdout, "forked\n");
    scene.has_left_nothing();
}

/// config-linux.md, "Sysctl": set in the container's namespaces; what would be the host's is refused.
#[test]
fn only_namespaced_sysctls_are_allowed() {
    if cannot_run() {
        return;
    }

    let before = fs::read_to_string("/proc/sys/kernel/msgmax").expect("sysctl");
    let mut scene = Scene::running("cat /proc/sys/net/ipv4/ip_forward /proc/sys/kernel/msgmax");
    scene.config["linux"]["sysctl"] = json!({"net.ipv4.ip_forward": "1", "kernel.msgmax": "4321"});
    assert_eq!(scene.run(), "1\n4321\n");
    assert_eq!(fs::read_to_string("/proc/sys/kernel/msgmax").expect("sysctl"), before);

    for (key, kind) in
        [("kernel.panic", "mount"), ("kernel.msgmax", "ipc"), ("net.ipv4.ip_forward", "network")]
    {
        let mut scene = Scene::new();
        scene.config["linux"]["sysctl"] = json!({ key: "1" });
        if kind != "mount" {
            scene.without_namespace(kind);
        }
        assert!(!scene.create().is_ok, "{key} without a namespace {kind}");
    }
}

/// config-linux.md, "Masked Paths" and "Readonly Paths".
#[test]
fn paths_are_masked_and_read_only() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running(
        "cat /secret; ls /secrets; touch /fixed/x 2>/dev/null || echo fixed; cat /fixed/file; \
         echo 1 > /fixed/file || echo fixed",
    );
    fs::write(scene.rootfs().join("secret"), "secret\n").expect("file");

    for dir in ["secrets", "fixed"] {
        fs::create_dir(scene.rootfs().join(dir)).expect("folder");
        fs::write(scene.rootfs().join(dir).join("file"), "content\n").expect("file");
    }

    // Missing paths need no mask.
    scene.config["linux"]["maskedPaths"] = json!(["/secret", "/secrets", "/not/there"]);
    scene.config["linux"]["readonlyPaths"] = json!(["/fixed", "/not/there"]);
    assert_eq!(scene.run(), "fixed\ncontent\nfixed\n");
}

/// config-linux.md, "Readonly Paths": "will set the provided paths as readonly", and nothing else; whoever stands in one
/// can't write there either.
#[test]
fn readonly_paths_remain_executable() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("./tool; touch x 2>/dev/null || echo fixed; echo x > /dev/null");
    let tools = scene.rootfs().join("tools");
    fs::create_dir(&tools).expect("a folder");
    fs::write(tools.join("tool"), "#!/bin/sh\necho ran\n").expect("a script");
    fs::set_permissions(tools.join("tool"), fs::Permissions::from_mode(0o755)).expect("a mode");
    scene.config["process"]["cwd"] = json!("/tools");
    scene.config["linux"]["readonlyPaths"] = json!(["/tools", "/dev"]);
    assert_eq!(scene.run(), "ran\nfixed\n", "{}", scene.errors());

    scene.config["linux"]["readonlyPaths"] = json!(["/"]);
    assert_eq!(scene.run(), "ran\nfixed\n", "{}", scene.errors());
}

/// The same: it is read-only for the container, and not for others whose mounts it shares.
#[test]
fn readonly_paths_stay_writable_on_the_host() {
    if cannot_run() {
        return;
    }

    std::thread::spawn(|| {
        use nix::mount::{MsFlags, mount};
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root may");
        for flag in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(None::<&str>, "/", None::<&str>, flag | MsFlags::MS_REC, None::<&str>).expect("root may");
        }

        let mut scene = Scene::running("touch /volume/fixed/x 2>/dev/null || echo fixed");
        let volume = scene.path("volume");
        fs::create_dir_all(volume.join("fixed")).expect("a folder");
        scene.mount(json!({"destination": "/volume", "type": "bind", "source": volume, "options": ["rbind", "rshared"]}));
        scene.config["linux"]["rootfsPropagation"] = json!("rshared");
        scene.config["linux"]["readonlyPaths"] = json!(["/volume/fixed"]);
        scene.create().ok();
        fs::write(volume.join("fixed/y"), "").expect("it is the host's");
        scene.start().ok();
        scene.wait_until("stopped");
        assert_eq!(scene.output(), "fixed\n", "{}", scene.errors());
        scene.call(&["delete", &scene.id]).ok();
    })
    .join()
    .expect("it holds");
}

/// config-linux.md, "Masked Paths": "will mask over the provided paths inside the container so that they cannot be
/// read", whatever leads there, and what was put there while it was made.
#[test]
fn masked_paths_resolve_symlinks_after_all_mounts() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("cat /secret /etc/key /proc/version; cat /hidden/file");
    let root = scene.rootfs();
    for dir in ["links", "hidden", "volume"] {
        fs::create_dir_all(root.join(dir)).expect("a folder");
    }

    fs::write(root.join("secret"), "secret\n").expect("a file");
    fs::write(root.join("etc/key"), "key\n").expect("a file");
    fs::write(root.join("hidden/file"), "seen\n").expect("a file");

    for (link, leads_to) in
        [("link", "secret"), ("version", "/proc/version"), ("links/hidden", "/hidden/file")]
    {
        std::os::unix::fs::symlink(leads_to, root.join(link)).expect("a link");
    }

    // A mount over a link hides it.
    scene.mount(json!({"destination": "/links", "type": "tmpfs", "source": "tmpfs"}));
    scene.mount(json!({"destination": "/etc", "type": "tmpfs", "source": "tmpfs", "options": ["tmpcopyup"]}));
    scene.config["linux"]["maskedPaths"] = json!(["/link", "/version", "/etc/key", "/links/hidden"]);
    assert_eq!(scene.run(), "seen\n", "{}", scene.errors());
}

/// A folder that is its owner's alone, of a group that the user namespace does not have: root inside may look, the user
/// may not, whatever he is capable of.
#[test]
fn inaccessible_directory_works_as_cwd_and_readonly_path_parent() {
    if cannot_run() {
        return;
    }
    const BASE: u32 = 100_000;

    let mut scene = Scene::running("pwd; id -u");
    let map = json!([{"containerID": 0, "hostID": BASE, "size": 65536}]);
    scene.namespace("user", None);
    scene.config["linux"]["uidMappings"] = map.clone();
    scene.config["linux"]["gidMappings"] = map;

    let closed = scene.rootfs().join("closed");
    fs::create_dir_all(closed.join("fixed")).expect("a folder");
    std::os::unix::fs::chown(&closed, Some(BASE), Some(5)).expect("root may");
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).expect("a mode");
    scene.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});
    scene.config["process"]["cwd"] = json!("/closed");
    scene.config["linux"]["readonlyPaths"] = json!(["/closed/fixed"]);
    assert_eq!(scene.run(), "/closed\n1000\n", "{}", scene.errors());
}

/// config-linux.md, "Rootfs Mount Propagation".
#[test]
fn rootfs_propagation_is_honored() {
    if cannot_run() {
        return;
    }

    let fields = |propagation: &str| {
        let mut scene = Scene::running("grep ' / / \\| /[^ ]* / ' /proc/self/mountinfo | head -1");
        scene.config["linux"]["rootfsPropagation"] = json!(propagation);
        let out = scene.run();
        let words: Vec<String> =
            out.split(' ').skip(6).take_while(|word| *word != "-").map(str::to_owned).collect();
        words.join(" ")
    };
    assert!(fields("shared").contains("shared:"));
    assert!(fields("unbindable").contains("unbindable"));

    for propagation in ["private", "slave"] {
        assert!(!fields(propagation).contains("shared:"), "{propagation}");
    }
}

/// config-linux.md, "Namespaces": "If a namespace type is not specified in the namespaces array, the container MUST
/// inherit the runtime namespace of that type". In one of this thread's own, which stays as it was.
#[test]
fn mount_namespace_is_inherited_when_not_listed() {
    if cannot_run() {
        return;
    }

    std::thread::spawn(|| {
        use nix::mount::{MsFlags, mount};
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root may");
        for flag in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(None::<&str>, "/", None::<&str>, flag | MsFlags::MS_REC, None::<&str>).expect("root may");
        }

        let mounts = || fs::read_to_string("/proc/thread-self/mountinfo").expect("mounts");
        let before = mounts();
        let mut scene = Scene::running("readlink /proc/self/ns/mnt; ls /; sleep 100");
        scene.without_namespace("mount");
        scene.create().ok();
        scene.start().ok();
        eventually("it looks around", || scene.output().ends_with("tmp\n"));

        let ours = fs::read_link("/proc/thread-self/ns/mnt").expect("a namespace").display().to_string();
        let output = scene.output();
        assert_eq!(output.lines().next(), Some(ours.as_str()));

        let listed = scene.call(&["exec", &scene.id, "ls", "/"]).ok().stdout;
        assert_eq!(listed, output.lines().skip(1).map(|line| format!("{line}\n")).collect::<String>());
        scene.kill("KILL").ok();
        scene.wait_until("stopped");
        scene.delete();

        // A failed create leaves nothing behind either.
        scene.config["process"]["args"] = json!(["/no/such/program"]);
        scene.create().refused();
        if !is_other_runtime() {
            assert_eq!(mounts(), before);
        }
    })
    .join()
    .expect("it holds");
}

/// config-linux.md, "Personality": the domain is what uname reports.
#[test]
fn the_personality_is_set() {
    if cannot_run() || !cfg!(target_arch = "x86_64") {
        return;
    }
    let mut scene = Scene::running("uname -m");
    scene.config["linux"]["personality"] = json!({"domain": "LINUX32"});
    assert_eq!(scene.run(), "i686\n");
}

/// The error names the unsupported field (config.md, "Valid values").
#[test]
fn unsupported_features_are_rejected_naming_the_field() {
    if is_other_runtime() {
        return;
    }

    let table = [
        ("linux", "intelRdt", json!({"closID": "x", "l3CacheSchema": "L3:0=f"}), "linux.intelRdt"),
        ("process", "selinuxLabel", json!("system_u:system_r:svirt_lxc_net_t:s0"), "process.selinuxLabel"),
        ("linux", "resources", json!({"rdma": {"mlx5_1": {"hcaHandles": 3}}}), "linux.resources.rdma"),
        ("linux", "namespaces", json!([{"type": "user"}]), "mount namespace"),
    ];
    for (object, name, value, named) in table {
        let mut scene = Scene::new();
        scene.config[object][name] = value;
        let reason = scene.create().refused();
        assert!(reason.contains(named), "{reason}");
        scene.has_left_nothing();
    }

    let mut scene = Scene::new();
    scene.mount(json!({"destination": "/x", "type": "bind", "source": "/tmp", "options": ["bind", "idmap"],
        "uidMappings": [{"containerID": 0, "hostID": 1, "size": 1}],
        "gidMappings": [{"containerID": 0, "hostID": 1, "size": 1}]}));
    scene.create().refused();
}

/// config-linux.md, "Mount Label": for SELinux. Without it there is nothing to set, and a warning.
#[test]
fn mount_label_is_ignored_without_selinux() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("echo ran");
    scene.config["linux"]["mountLabel"] = json!("system_u:object_r:svirt_sandbox_file_t:s0");
    if std::path::Path::new("/sys/fs/selinux/enforce").exists() {
        assert!(scene.create().refused().contains("linux.mountLabel"));
    } else {
        assert_eq!(scene.run(), "ran\n");
    }
}

/// A root whose /dev, /proc or /sys is a link is refused, and nothing on the host is touched
/// (CVE-2026-41579).
#[test]
fn symlinked_dev_proc_or_sys_is_rejected() {
    if is_other_runtime() {
        return;
    }

    for name in ["dev", "proc", "sys"] {
        let scene = Scene::new();
        let outside = tempfile::tempdir().expect("tempdir");
        fs::remove_dir(scene.rootfs().join(name)).expect("folder");
        std::os::unix::fs::symlink(outside.path(), scene.rootfs().join(name)).expect("link");
        scene.create().refused();
        assert_eq!(fs::read_dir(outside.path()).expect("outside").count(), 0, "{name}");
        scene.has_left_nothing();
    }
}

/// Another runtime may leave files where a hierarchy was unmounted. Runs in its own mount namespace.
#[test]
fn plain_directory_under_cgroup_root_is_not_a_hierarchy() {
    if is_other_runtime() || !std::path::Path::new("/sys/fs/cgroup/systemd/tasks").exists() {
        return;
    }

    let scene = Scene::running("echo ran");
    let script = "cd /sys/fs/cgroup && umount systemd && mount -t tmpfs plain systemd && mkdir systemd/$0 && \
                  echo 99999999 > systemd/$0/cgroup.procs && exec \"$@\"";
    assert_eq!(
        scene.run_through(&["unshare", "--mount", "sh", "-c", script, &scene.id]).ok().stdout,
        "ran\n"
    );
}
