//! runc's verbs and flags, as podman, conmon and people use them.

use crate::support::{Answer, Scene, cannot_run, eventually, is_other_runtime, receive_fd};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::net::UnixListener;
use std::process::Command;

fn started(script: &str) -> Scene {
    let scene = Scene::running(script);
    scene.create().ok();
    scene.start().ok();
    scene
}

fn end(scene: &Scene) {
    scene.kill("KILL").ok();
    scene.wait_until("stopped");
    scene.delete();
}

fn exec(scene: &Scene, args: &[&str]) -> Answer {
    let mut all = vec!["exec"];
    all.extend_from_slice(args);
    scene.call(&all)
}

/// podman asks for the version so, and shows what it is told.
#[test]
fn binary_works_when_invoked_as_nodectl_oci() {
    if is_other_runtime() {
        return;
    }

    let scene = Scene::new();
    let link = scene.path("nodectl-oci");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_nodectl"), &link).expect("a link");

    let version: Answer = Command::new(&link).arg("--version").output().expect("runs").into();
    let expected = format!("nodectl-oci version {}\nspec: 1.2.0\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(version.ok().stdout, expected);

    let root = scene.path("state");
    let list: Answer =
        Command::new(&link).arg("--root").arg(&root).arg("list").output().expect("runs").into();
    assert!(list.ok().stdout.starts_with("ID "));
    assert_eq!(scene.call(&["--version"]).ok().stdout, expected);
}

/// features.md: what is supported, as JSON.
#[test]
fn features_lists_supported_functionality() {
    if is_other_runtime() {
        return;
    }

    let features: Value = serde_json::from_str(&Scene::new().call(&["features"]).ok().stdout).expect("JSON");
    assert_eq!(features["ociVersionMax"], "1.2.0");
    assert_eq!(features["linux"]["seccomp"]["enabled"], true);
    assert_eq!(features["linux"]["intelRdt"]["enabled"], false);

    let holds = |pointer: &str, name: &str| {
        features.pointer(pointer).and_then(Value::as_array).is_some_and(|all| all.contains(&json!(name)))
    };
    assert!(holds("/hooks", "createContainer") && holds("/linux/capabilities", "CAP_CHOWN"));
    assert!(holds("/linux/namespaces", "user") && holds("/mountOptions", "rbind"));
}

/// `--systemd-cgroup` is refused with a reason; a log has errors as JSON.
#[test]
fn errors_give_a_reason_and_are_logged_as_json() {
    if is_other_runtime() {
        return;
    }

    let scene = Scene::new();
    scene.write_config();
    let reason = scene.call(&["--systemd-cgroup", "create", &scene.id]).refused();
    assert!(reason.contains("--cgroup-manager=cgroupfs"), "{reason}");

    let log = scene.path("log");
    let path = log.to_str().expect("UTF-8");
    scene.call(&["--log", path, "--log-format", "json", "state", "missing"]).refused();

    let line: Value = serde_json::from_str(fs::read_to_string(&log).expect("log").trim()).expect("JSON");
    assert_eq!(
        (line["level"].as_str(), line["msg"].as_str()),
        (Some("error"), Some("container missing does not exist"))
    );
}

/// runc(8), "run": the status of the container's process, and nothing is left.
#[test]
fn run_exits_with_the_process_status() {
    if cannot_run() {
        return;
    }

    for (script, status) in [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137), ("kill -15 $$", 143)] {
        let mut scene = Scene::running(script);
        // The first process of a pid namespace can't kill itself.
        scene.without_namespace("pid");
        scene.write_config();
        let bundle = scene.dir.path();
        let output =
            scene.command().args(["run", "--bundle"]).arg(bundle).arg(&scene.id).output().expect("runs");
        assert_eq!(output.status.code(), Some(status), "{script}");
        scene.has_left_nothing();
    }
}

/// runc(8), "create": `--pid-file`, `--preserve-fds`, `--no-pivot`, `--no-new-keyring`.
#[test]
fn create_supports_runc_flags() {
    if cannot_run() {
        return;
    }

    let scene = Scene::running("sleep 100");
    let pid_file = scene.path("pid");
    scene.create_with(&["--pid-file", pid_file.to_str().expect("UTF-8"), "--no-new-keyring"]).ok();
    assert_eq!(fs::read_to_string(&pid_file).expect("pid"), scene.pid().to_string());

    scene.start().ok();
    end(&scene);

    // A shell opens descriptor 3 for the runtime to pass on.
    let mut scene = Scene::running("cat <&3");
    scene.config["process"]["args"] = json!(["/bin/sh", "-c", "cat <&3; ls /proc/self/fd | wc -l"]);
    scene.write_config();
    let file = scene.path("file");
    fs::write(&file, "passed on\n").expect("file");

    let run = scene.command();
    let words: Vec<String> = std::iter::once(run.get_program())
        .chain(run.get_args())
        .map(|word| format!("'{}'", word.to_string_lossy()))
        .collect();

    let bundle = scene.dir.path().display().to_string();
    let line = |count: u32| {
        format!(
            "exec 3< {} 4>&-; {} run --preserve-fds {count} --bundle {bundle} {} 2>&1",
            file.display(),
            words.join(" "),
            scene.id
        )
    };
    let shell = |line: &str| -> Answer { Command::new("sh").args(["-c", line]).output().expect("sh").into() };
    assert_eq!(shell(&line(1)).ok().stdout, "passed on\n5\n");

    // One that isn't open is not there, and is not taken by the runtime's own. runc refuses it.
    if !is_other_runtime() {
        assert_eq!(shell(&line(2)).ok().stdout, "passed on\n5\n");
    }
}

/// sd_listen_fds(3): descriptors come along if they are meant for this process, and are counted anew;
/// a count for another process, or none at all, is nothing.
#[test]
fn socket_activation_fds_are_passed_through() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::new();
    let file = scene.path("file");
    fs::write(&file, "passed on\n").expect("file");

    let script = "cat <&3 2>/dev/null; echo $LISTEN_FDS:$LISTEN_PID; ls /proc/self/fd | wc -l";
    scene.config["process"]["args"] = json!(["/bin/sh", "-c", script]);
    for (variables, seen) in [
        ("LISTEN_FDS=1 LISTEN_PID=$$", "passed on\n1:1\n5\n"),
        ("LISTEN_FDS=1 LISTEN_PID=1", ":\n4\n"),
        ("LISTEN_FDS=7", ":\n4\n"),
        ("LISTEN_FDS=-1 LISTEN_PID=$$", ":\n4\n"),
    ] {
        let line = format!("exec 3< {}; export {variables}; exec \"$@\"", file.display());
        assert_eq!(scene.run_through(&["sh", "-c", &line, "sh"]).ok().stdout, seen, "{variables}");
    }

    // One of two is not open: it is not taken by the runtime's own.
    let line = format!("exec 3< {} 4<&-; export LISTEN_FDS=2 LISTEN_PID=$$; exec \"$@\"", file.display());
    assert_eq!(scene.run_through(&["sh", "-c", &line, "sh"]).ok().stdout, "passed on\n2:1\n5\n");
}

/// runc(8), "exec": in the container's namespaces and control group, with its limits on privilege.
#[test]
fn exec_has_the_same_confinement_as_the_container() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["linux"]["seccomp"] = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
        {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28}]});
    scene.create().ok();
    scene.start().ok();

    let id = scene.id.clone();
    let script = "for n in pid net ipc uts mnt; do test $(readlink /proc/self/ns/$n) = $(readlink /proc/1/ns/$n) || echo $n; done; \
                  grep -E 'CapEff|CapBnd|NoNewPrivs|Seccomp:' /proc/self/status; mkdir /x 2>&1; pwd; hostname; ls /proc/self/fd | wc -l";
    let out = exec(&scene, &[&id, "/bin/sh", "-c", script]).ok().stdout;
    let expected = "CapEff:\t0000000020000420\nCapBnd:\t0000000020000420\nNoNewPrivs:\t1\nSeccomp:\t2\n\
                    mkdir: can't create directory '/x': No space left on device\n/\nbox\n4\n";
    assert_eq!(out, expected);

    for more in [&[][..], &["--cgroup", "/"]] {
        let groups = exec(&scene, &[more, &[&id, "/bin/cat", "/proc/self/cgroup"]].concat()).ok().stdout;
        assert!(groups.contains(&format!(":/{id}\n")), "{groups}");
    }
    for nowhere in ["..", "nowhere", "cpu:nowhere"] {
        exec(&scene, &["--cgroup", nowhere, &id, "true"]).refused();
    }
    end(&scene);
}

/// config.md, "Linux Process", execCPUAffinity; and config-linux.md, "Personality": as the container's own.
#[test]
fn exec_applies_cpu_affinity_and_personality() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["process"]["execCPUAffinity"] = json!({"initial": "0", "final": "0"});
    scene.config["linux"]["personality"] = json!({"domain": "LINUX32"});
    scene.create().ok();
    scene.start().ok();

    let script = "uname -m; grep Cpus_allowed_list /proc/self/status";
    let out = exec(&scene, &[&scene.id, "/bin/sh", "-c", script]).ok().stdout;
    assert_eq!(out, "i686\nCpus_allowed_list:\t0\n");
    end(&scene);
}

/// runc(8), "exec": what a process of a file does not say is as for the container's own.
#[test]
fn exec_inherits_unset_process_fields_from_the_container() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["process"]["oomScoreAdj"] = json!(321);
    scene.create().ok();
    scene.start().ok();

    let process = scene.path("process.json");
    let path = process.to_str().expect("UTF-8");
    for (said, seen) in [(None, "321\n"), (Some(432), "432\n")] {
        let mut spec = json!({"args": ["cat", "/proc/self/oom_score_adj"], "env": ["PATH=/bin"], "cwd": "/",
            "user": {"uid": 0, "gid": 0}});
        if let Some(score) = said {
            spec["oomScoreAdj"] = json!(score);
        }
        fs::write(&process, spec.to_string()).expect("process");
        assert_eq!(exec(&scene, &["--process", path, &scene.id]).ok().stdout, seen);
    }
    end(&scene);
}

/// runc(8), "exec": its flags, and its status.
#[test]
fn exec_honors_its_flags_and_returns_the_status() {
    if cannot_run() {
        return;
    }

    let scene = started("sleep 100");
    let id = scene.id.clone();
    let script = "pwd; echo $A; id -u; id -g; id -G; echo $PATH";
    let out = exec(
        &scene,
        &[
            "--cwd",
            "/tmp",
            "--env",
            "A=b c",
            "--user",
            "1000:1001",
            "--additional-gids",
            "5",
            &id,
            "sh",
            "-c",
            script,
        ],
    );
    assert_eq!(out.ok().stdout, "/tmp\nb c\n1000\n1001\n1001 5\n/bin\n");

    let status = |args: &[&str]| {
        let mut command = scene.command();
        command.arg("exec").arg(&id).args(args);
        command.output().expect("runs").status.code()
    };
    assert_eq!(status(&["sh", "-c", "exit 9"]), Some(9));
    assert_eq!(status(&["sh", "-c", "kill -TERM $$"]), Some(143));

    let (missing, refused) = (status(&["nonesuch"]), status(&["/etc/passwd"]));
    match std::env::var_os("OCI_RUNTIME") {
        None => assert_eq!((missing, refused), (Some(127), Some(126))),
        Some(_) => assert!(missing != Some(0) && refused != Some(0)),
    }
    exec(&scene, &["missing", "true"]).refused();

    // As conmon calls it.
    let process = scene.path("process.json");
    let spec = json!({"args": ["sh", "-c", "echo $B > /tmp/done; exec sleep 100"], "env": ["PATH=/bin", "B=json"],
        "cwd": "/", "user": {"uid": 0, "gid": 0}});
    fs::write(&process, spec.to_string()).expect("process");

    let pid_file = scene.path("exec.pid");
    let (pid_path, process_path) = (pid_file.to_str().expect("UTF-8"), process.to_str().expect("UTF-8"));
    let status = scene
        .command()
        .args(["exec", "--pid-file", pid_path, "--process", process_path, "--detach", &id])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .status();
    assert!(status.expect("runs").success());

    let done = scene.rootfs().join("tmp/done");
    eventually("the process has run", || fs::read_to_string(&done).is_ok_and(|text| text == "json\n"));
    let pid: i64 = fs::read_to_string(&pid_file).expect("pid").trim().parse().expect("a number");
    let of = |pid: i64| fs::read_link(format!("/proc/{pid}/ns/pid_for_children")).expect("a namespace");
    assert_eq!(of(pid), of(scene.pid()));

    end(&scene);
    eventually("the executed process is gone", || !fs::exists(format!("/proc/{pid}/cwd/")).unwrap_or(false));
    exec(&scene, &[&id, "true"]).refused();
}

/// runc(8), "exec": a terminal by the console socket.
#[test]
fn exec_gets_a_terminal() {
    if cannot_run() {
        return;
    }
    use std::io::Read;

    let scene = started("sleep 100");
    let path = scene.path("socket");
    let listener = UnixListener::bind(&path).expect("a socket");

    let socket = path.to_str().expect("UTF-8");
    let args = [
        "exec",
        "--tty",
        "--console-socket",
        socket,
        &scene.id,
        "sh",
        "-c",
        "tty; test -t 2 && echo terminal",
    ];

    let child = scene.command().args(args).spawn().expect("runs");
    let (stream, _) = listener.accept().expect("it connects");
    let master = receive_fd(&stream);

    let mut text = Vec::new();
    let _ = fs::File::from(master).read_to_end(&mut text);
    let text = String::from_utf8_lossy(&text).replace('\r', "");
    assert_eq!(text, "/dev/pts/0\nterminal\n");
    assert!(child.wait_with_output().expect("ends").status.success());
    end(&scene);
}

/// A terminal at which somebody sits is not given away: a process that stays could read what is typed there later.
#[test]
fn callers_tty_is_not_passed_into_the_container() {
    if is_other_runtime() {
        return;
    }
    use std::io::{Read, Write};

    let scene = started("sleep 100");
    let pty = nix::pty::openpty(None, None).expect("a terminal");
    let name = nix::unistd::ttyname(&pty.slave).expect("its name");

    let script =
        "for fd in 0 1 2; do readlink /proc/self/fd/$fd; done; read line; echo \"got $line\"; exit 3";
    let stream = || std::process::Stdio::from(pty.slave.try_clone().expect("a copy"));
    let mut child = scene
        .command()
        .args(["exec", "--user", "1000:1000", &scene.id, "sh", "-c", script])
        .stdin(stream())
        .stdout(stream())
        .stderr(stream())
        .spawn()
        .expect("runs");

    let mut master = fs::File::from(pty.master);
    master.write_all(b"typed\n").expect("typed");
    assert_eq!(child.wait().expect("ends").code(), Some(3));

    // Hook output larger than a pipe's buffer does not block a container that has no reader yet.
    let mut other = Scene::running("exit 4");
    let hook = json!({"path": "/bin/sh", "args": ["sh", "-c", "head -c 200000 /dev/zero | tr '\\0' x >&2"],
        "env": ["PATH=/bin:/usr/bin"]});
    other.config["hooks"] = json!({"createRuntime": [hook]});
    other.write_config();

    let mut run = other
        .command()
        .args(["run", "--bundle"])
        .arg(other.dir.path())
        .arg(&other.id)
        .stdin(stream())
        .stdout(stream())
        .stderr(stream())
        .spawn()
        .expect("runs");

    let reader = std::thread::spawn(move || {
        let mut text = Vec::new();
        let _ = master.read_to_end(&mut text);
        text
    });
    assert_eq!(run.wait().expect("ends").code(), Some(4));

    let owner = std::os::unix::fs::MetadataExt::uid(&fs::metadata(name).expect("it is there"));
    drop(pty.slave);
    let text = reader.join().expect("read");
    let text = String::from_utf8_lossy(&text).replace('\r', "");
    assert_eq!(text.matches("pipe:").count(), 3, "{text}");
    assert!(text.contains("got typed") && owner == 0, "{owner}: {text}");
    end(&scene);
}

/// A user of a user namespace opens /dev/stdout again, which images link their logs to.
#[test]
fn stdio_is_owned_by_the_container_user() {
    if is_other_runtime() {
        return;
    }

    let mut scene = Scene::running("echo from $(id -u) > /dev/stdout; sleep 100");
    scene.namespace("user", None);
    let mapping = json!([{"containerID": 0, "hostID": 300_000, "size": 65536}]);
    scene.config["linux"]["uidMappings"] = mapping.clone();
    scene.config["linux"]["gidMappings"] = mapping;
    let status = Command::new("chown").args(["-R", "300000:300000"]).arg(scene.rootfs()).status();
    assert!(status.expect("chown").success());

    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(scene.dir.path(), mode).expect("mode");
    scene.create().ok();
    scene.start().ok();

    for user in ["0", "1000"] {
        let output =
            exec(&scene, &["--user", user, &scene.id, "sh", "-c", "echo from $(id -u) > /dev/stdout"]);
        assert_eq!(output.ok().stdout, format!("from {user}\n"));
    }
    end(&scene);
}

/// The exec helper is not in the container's cgroup, so it neither uses its memory nor is killed for it.
#[test]
fn exec_helper_stays_outside_the_container() {
    if cannot_run() {
        return;
    }

    let scene = started("sleep 100");
    let mut waiting = scene.command();
    let child = waiting.args(["exec", &scene.id, "sleep", "101"]).spawn().expect("runs");
    let processes = || {
        let text = scene.call(&["ps", "--format", "json", &scene.id]).ok().stdout;
        serde_json::from_str::<Vec<i32>>(&text).expect("a list")
    };
    let command = |pid: i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    eventually("the command runs", || processes().iter().any(|pid| command(*pid).contains("101")));
    assert_eq!(processes().len(), 2, "{:?}", processes().into_iter().map(command).collect::<Vec<_>>());

    scene.call(&["kill", "--all", &scene.id, "KILL"]).ok();
    // 128 and the number of SIGKILL: the command's, told by who waited for it.
    assert_eq!(child.wait_with_output().expect("ends").status.code(), Some(137));
    scene.wait_until("stopped");
    scene.delete();
}

/// runc(8), "list" and "ps".
#[test]
fn containers_and_their_processes_are_listed() {
    if cannot_run() {
        return;
    }

    let scene = started("sleep 100 & sleep 100 & wait");
    let list: Value =
        serde_json::from_str(&scene.call(&["list", "--format", "json"]).ok().stdout).expect("JSON");
    assert_eq!(
        (list[0]["id"].as_str(), list[0]["status"].as_str()),
        (Some(scene.id.as_str()), Some("running"))
    );
    assert_eq!(scene.call(&["list", "--quiet"]).ok().stdout, format!("{}\n", scene.id));

    let pids = || -> Vec<i64> {
        serde_json::from_str(&scene.call(&["ps", "--format", "json", &scene.id]).ok().stdout).expect("JSON")
    };
    eventually("three processes", || pids().len() == 3);
    assert!(pids().contains(&scene.pid()));
    end(&scene);
}

/// runc(8), "pause" and "resume": processes stand still; SIGKILL ends them all the same.
#[test]
fn pause_freezes_and_resume_thaws_the_container() {
    if cannot_run() {
        return;
    }

    let scene = started("i=0; while true; do i=$((i+1)); echo $i; sleep 0.01; done");
    eventually("it counts", || scene.output().lines().count() > 2);
    scene.verb("pause").ok();
    assert_eq!(scene.status(), "paused");

    let counted = scene.output();
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert_eq!(scene.output(), counted, "it went on");

    exec(&scene, &[&scene.id, "true"]).refused();
    let mut waits = scene.command();
    let mut waits = waits.args(["exec", "--ignore-paused", &scene.id, "true"]).spawn().expect("it runs");
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert!(waits.try_wait().expect("a child").is_none(), "a command ran in a paused container");

    scene.verb("resume").ok();
    assert!(waits.wait().expect("a child").success());
    assert_eq!(scene.status(), "running");

    eventually("it goes on", || scene.output() != counted);
    scene.verb("resume").refused();
    scene.verb("pause").ok();
    scene.verb("pause").refused();
    end(&scene);
}

/// runc(8), "update": limits of a running container.
#[test]
fn update_changes_resource_limits() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::running("sleep 100");
    scene.config["linux"]["resources"] = json!({"memory": {"limit": 33_554_432}, "pids": {"limit": 17}});
    scene.create().ok();
    scene.start().ok();
    scene.call(&["update", "--pids-limit", "23", &scene.id]).ok();
    assert_eq!(scene.group_file("pids", "pids.max", "pids.max"), "23");

    let file = scene.path("resources.json");
    fs::write(&file, json!({"memory": {"limit": 67_108_864}}).to_string()).expect("file");
    scene.call(&["update", "--resources", file.to_str().expect("UTF-8"), &scene.id]).ok();
    assert_eq!(scene.group_file("memory", "memory.limit_in_bytes", "memory.max"), "67108864");
    end(&scene);
}

/// runc(8), "delete --force": whatever its state, and no error when there is none.
#[test]
fn a_container_can_be_deleted_by_force() {
    if cannot_run() {
        return;
    }

    let scene = started("trap '' TERM; sleep 100");
    scene.call(&["delete", "--force", &scene.id]).ok();
    scene.has_left_nothing();
    scene.call(&["delete", "--force", &scene.id]).ok();
    scene.create().ok();
    scene.call(&["delete", "--force", &scene.id]).ok();
    scene.has_left_nothing();
}

/// `spec` writes what `run` then takes.
#[test]
fn spec_generates_a_runnable_config() {
    if cannot_run() {
        return;
    }

    let mut scene = Scene::new();
    let bundle = scene.dir.path().to_str().expect("UTF-8").to_owned();
    scene.call(&["spec", "--bundle", &bundle]).ok();

    let text = fs::read_to_string(scene.path("config.json")).expect("config");
    let groups = scene.config["linux"]["cgroupsPath"].clone();
    scene.config = serde_json::from_str(&text).expect("JSON");
    scene.config["process"]["terminal"] = json!(false);
    scene.config["process"]["args"] = json!(["/bin/busybox", "echo", "from spec"]);
    scene.config["process"]["rlimits"] = json!([]);
    scene.config["linux"]["cgroupsPath"] = groups;
    assert_eq!(scene.run(), "from spec\n");
}
