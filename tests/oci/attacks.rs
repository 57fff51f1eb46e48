//! Attacks of a hostile container on the runtime itself.

use crate::support::{Scene, cannot_run, eventually, is_other_runtime};
use crate::witness::Witness;
use serde_json::json;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// It waits for a program that is not its own, keeps that open until it has ended (what runs can't be
/// written to anyhow), and writes to it.
const ATTACKER: &str = "echo up; while :; do for p in /proc/[0-9]*; do case $(readlink $p/exe) in ''|*busybox) ;; *) \
    { echo held; while test -d $p; do sleep 0.01; done; i=0; while test $i -lt 50; do \
      (echo evil > /proc/self/fd/9) 2>/dev/null && echo wrote; i=$((i+1)); sleep 0.01; done; echo tried; } 9<$p/exe; \
    ;; esac; done; done";

/// A copy to attack: this machine's other tests run the binary itself.
struct Victim {
    scene: Scene,
    binary: std::path::PathBuf,
}

impl Victim {
    fn new(mut scene: Scene) -> Self {
        let binary = scene.path("nodectl");
        // If this process wrote the copy, another test's fork could inherit the open file, and running it would then
        // fail with "Text file busy".
        let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_nodectl")).arg(&binary).status();
        assert!(copied.expect("cp").success());
        // A dynamically linked binary needs its libraries inside the container.
        for path in ["/lib", "/lib64", "/usr/lib"].into_iter().filter(|path| Path::new(path).exists()) {
            let options = json!(["rbind", "ro"]);
            scene.mount(json!({"destination": path, "type": "bind", "source": path, "options": options}));
        }
        Self { scene, binary }
    }

    fn oci(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.arg("oci").arg("--root").arg(self.scene.path("state")).stdin(Stdio::piped());
        command
    }

    fn is_unharmed(&self) -> bool {
        let same = Command::new("cmp").arg(&self.binary).arg(env!("CARGO_BIN_EXE_nodectl")).status();
        same.expect("cmp").success()
    }
}

/// It waits for its input, in the container, and is the runtime's own binary.
const OURS: [&str; 4] = ["/proc/self/exe", "oci-hooks", "createRuntime", "-1"];

fn attacked(attacker: &Scene, mut ours: Child) {
    eventually("the attacker has the binary open", || attacker.output().contains("held"));
    drop(ours.stdin.take());
    ours.wait().expect("ends");
    eventually("the attacker has tried", || attacker.output().contains("tried"));
    assert!(!attacker.output().contains("wrote"), "{}", attacker.output());
}

/// CVE-2019-5736, through `exec`.
#[test]
fn container_cannot_overwrite_the_runtime_binary_via_exec() {
    if is_other_runtime() {
        return;
    }

    let victim = Victim::new(Scene::running(ATTACKER));
    victim.scene.create().ok();
    victim.scene.start().ok();
    eventually("the attacker runs", || victim.scene.output().contains("up"));

    let ours = victim.oci().arg("exec").arg(&victim.scene.id).args(OURS).spawn().expect("runs");
    attacked(&victim.scene, ours);
    assert!(victim.is_unharmed());
}

/// CVE-2019-5736, through `run` of an image whose program is the runtime, beside the attacker.
#[test]
fn container_cannot_overwrite_the_runtime_binary_via_run() {
    if is_other_runtime() {
        return;
    }

    let attacker = Scene::running(ATTACKER);
    attacker.create().ok();
    attacker.start().ok();
    eventually("the attacker runs", || attacker.output().contains("up"));

    let mut victim = Victim::new(Scene::new());
    victim.scene.namespace("pid", Some(&format!("/proc/{}/ns/pid", attacker.pid())));
    victim.scene.config["process"]["args"] = json!(OURS);
    victim.scene.write_config();

    let mut run = victim.oci();
    run.args(["run", "--bundle"]).arg(victim.scene.dir.path()).arg(&victim.scene.id);
    attacked(&attacker, run.spawn().expect("runs"));
    assert!(victim.is_unharmed());
}

/// Where there is no way out of reach nothing is run.
#[test]
fn run_is_refused_if_the_runtime_binary_cannot_be_protected() {
    if is_other_runtime() || cannot_run() {
        return;
    }
    let scene = Scene::running("touch /tmp/ran");
    let hide = ["unshare", "--mount", "sh", "-c", "mount -t tmpfs none /proc && exec \"$@\"", "sh"];
    let reason = scene.run_through(&hide).refused();
    assert!(reason.contains("no container can write"), "{reason}");
    assert!(!scene.rootfs().join("tmp/ran").exists());
    scene.has_left_nothing();
}

/// CVE-2024-21626: the working folder is a descriptor that a careless caller has left open.
#[test]
fn cwd_cannot_escape_through_a_leaked_fd() {
    if cannot_run() {
        return;
    }

    // A path that exists at the host's root but not in the container.
    let witness = Witness::new();
    let script = format!(
        "ls -d {0} .{0} ../..{0} ../../../../..{0} 2>/dev/null; echo looked",
        witness.path().display()
    );

    let leak = "exec 7</ 8</ 9</; exec \"$@\"";
    for fd in 3..16 {
        let mut scene = Scene::running(&script);
        scene.config["process"]["cwd"] = json!(format!("/proc/self/fd/{fd}"));
        let answer = scene.run_through(&["sh", "-c", leak, "sh"]);
        assert!(!answer.is_ok || answer.stdout == "looked\n", "descriptor {fd}: {}", answer.stdout);
    }

    let scene = Scene::running("sleep 100");
    scene.create().ok();
    scene.start().ok();

    for fd in 3..16 {
        let cwd = format!("/proc/self/fd/{fd}");
        let exec = scene.command();
        let mut command = Command::new("sh");
        command.args(["-c", leak, "sh"]).arg(exec.get_program()).args(exec.get_args());
        command.args(["exec", "--cwd", &cwd, &scene.id, "sh", "-c", &script]);
        let answer = command.output().expect("a shell");
        let output = String::from_utf8_lossy(&answer.stdout);
        assert!(!answer.status.success() || output == "looked\n", "descriptor {fd}: {output}");
    }
}

/// A caller who leaves the host's root open for the runtime.
const LEAKING: [&str; 4] = ["sh", "-c", "exec 7</; exec \"$@\"", "sh"];

/// CVE-2024-21626, its third attack: what execve closes is still open while it looks for the program and its
/// interpreter. A program of the host would run in the container, which could then write to it by /proc/PID/exe.
#[test]
fn host_program_cannot_be_executed_through_a_leaked_fd() {
    if is_other_runtime() {
        return;
    }
    let mut scene = Scene::new();
    fs::hard_link(scene.rootfs().join("bin/busybox"), scene.path("sh")).expect("the host's shell");
    let script = scene.rootfs().join("bin/hostile");
    fs::write(&script, format!("#!/proc/self/fd/7{}\n: > /ran\n", scene.path("sh").display()))
        .expect("a script");
    fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("mode");
    let mark = scene.rootfs().join("ran");
    let has_run = || fs::remove_file(&mark).is_ok();

    scene.config["process"]["args"] = json!(["hostile"]);
    scene.run_through(&LEAKING);
    let as_process = has_run();

    scene.script("true");
    scene.config["hooks"] = json!({"startContainer": [{"path": "/bin/hostile"}]});
    scene.run_through(&LEAKING);
    let as_hook = has_run();

    scene.script("sleep 100");
    scene.config["hooks"] = json!({});
    scene.create().ok();
    scene.start().ok();
    let by_exec = |options: &[&str]| {
        let (exec, mut command) = (scene.command(), Command::new(LEAKING[0]));
        command.args(&LEAKING[1..]).arg(exec.get_program()).args(exec.get_args());
        command.arg("exec").args(options).args([&scene.id, "hostile"]).output().expect("a shell");
        has_run()
    };
    assert!(by_exec(&["--preserve-fds", "5"]), "who hands it over means it");
    assert_eq!((as_process, as_hook, by_exec(&[])), (false, false, false));
}

/// An image names its working folder, and one that is missing is made.
#[test]
fn missing_cwd_is_not_created_outside_the_rootfs() {
    if is_other_runtime() {
        return;
    }
    let witness = Witness::new();
    let mut scene = Scene::running("true");
    scene.config["process"]["cwd"] = json!(format!("/proc/self/fd/7{}/made", witness.path().display()));
    scene.run_through(&LEAKING).refused();
    witness.is_unharmed();
}

/// CVE-2025-52565 and its like: a root whose devices are links, and no /dev that is laid over them.
#[test]
fn symlinked_devices_do_not_touch_the_host() {
    if cannot_run() {
        return;
    }

    let witness = Witness::new();
    for name in ["null", "ptmx", "console", "pts", "fd", "kcore", "tty"] {
        for has_terminal in [false, true] {
            let mut scene = Scene::running("echo ran");
            scene.config["mounts"]
                .as_array_mut()
                .expect("mounts")
                .retain(|mount| mount["destination"] != "/dev");
            symlink(witness.path().join(name), scene.rootfs().join("dev").join(name)).expect("a link");
            scene.config["process"]["terminal"] = json!(has_terminal);

            let path = scene.path("socket");
            let _listener = std::os::unix::net::UnixListener::bind(&path).expect("a socket");
            let socket = ["--console-socket", path.to_str().expect("UTF-8")];
            // Refused or made: neither touches the host.
            let _ = scene.create_with(if has_terminal { &socket } else { &[] });
        }
    }
    witness.is_unharmed();
}

/// CVE-2025-27612: a further process holds what the container does, and what it is given by name.
#[test]
fn exec_gains_no_capabilities() {
    if cannot_run() {
        return;
    }

    let sets = "grep Cap /proc/self/status | tr -d '\\t\\n'";
    for held in [json!([]), json!(["CAP_KILL"])] {
        let mut scene = Scene::running("sleep 100");
        let expected = if held == json!([]) { "0000000000000000" } else { "0000000000000020" };
        scene.config["process"]["capabilities"] =
            json!({"bounding": held, "effective": held, "permitted": held});
        scene.create().ok();
        scene.start().ok();

        let none = "0000000000000000";
        let root = format!("CapInh:{none}CapPrm:{expected}CapEff:{expected}CapBnd:{expected}CapAmb:{none}");
        let user = format!("CapInh:{none}CapPrm:{none}CapEff:{none}CapBnd:{expected}CapAmb:{none}");
        for (uid, expected) in [("0", root), ("1000", user)] {
            let output = scene.call(&["exec", "--user", uid, &scene.id, "sh", "-c", sets]).ok().stdout;
            assert_eq!(output, expected, "user {uid}");
        }
    }
}

/// config.md, "Linux Process", noNewPrivileges: with it a set-uid program makes nobody root, and
/// without it, it does: so the former says something.
#[test]
fn setuid_follows_no_new_privileges() {
    if cannot_run() {
        return;
    }

    for (no_new_privileges, expected) in [(true, "must be suid"), (false, "0\n")] {
        let mut scene = Scene::running("/bin/su -c 'id -u' 2>&1");
        scene.config["process"]["noNewPrivileges"] = json!(no_new_privileges);
        scene.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});

        let all = json!(["CAP_SETUID", "CAP_SETGID"]);
        scene.config["process"]["capabilities"] = json!({"bounding": all});
        let su = scene.rootfs().join("bin/su");
        fs::remove_file(&su).expect("a link");
        fs::copy(scene.rootfs().join("bin/busybox"), &su).expect("busybox");
        fs::set_permissions(&su, Permissions::from_mode(0o4755)).expect("set-uid");
        fs::write(scene.rootfs().join("etc/passwd"), "root::0:0::/root:/bin/sh\n").expect("passwd");
        let output = scene.run();
        assert!(output.contains(expected), "{no_new_privileges}: {output}");
    }
}
