//! config-linux.md, "Seccomp": filters as the kernel then applies them to the container's process.

use crate::support::{Scene, cannot_run, is_other_runtime, receive_fd_with};
use serde_json::{Value, json};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;

fn with_profile(script: &str, no_new_privileges: bool, profile: Value) -> Scene {
    let mut scene = Scene::running(script);
    scene.config["process"]["noNewPrivileges"] = json!(no_new_privileges);
    scene.config["linux"]["seccomp"] = profile;
    scene
}

/// The action that is not the default applies to the named calls alone, with `errnoRet`; with and
/// without no_new_privs.
#[test]
fn denied_calls_answer_with_the_profile_errno() {
    if cannot_run() {
        return;
    }

    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
        {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28},
        {"names": ["symlink", "symlinkat"], "action": "SCMP_ACT_ERRNO"},
    ]});
    for no_new_privileges in [true, false] {
        let script =
            "mkdir /tmp/x; ln -s a /tmp/y; touch /tmp/z && echo fine; grep Seccomp: /proc/self/status";
        let scene = with_profile(&format!("({script}) 2>&1"), no_new_privileges, profile.clone());
        let out = scene.run();
        let expected = ["No space left on device", "Operation not permitted", "fine", "Seccomp:\t2"];
        for (line, part) in out.lines().zip(expected) {
            assert!(line.contains(part), "{part:?} is not in {line:?}");
        }
        assert_eq!(out.lines().count(), expected.len(), "{out}");
    }
}

/// An allow-list: what it does not name is refused, also when the runtime itself would still need it.
#[test]
fn allowlist_permits_only_listed_syscalls() {
    if cannot_run() {
        return;
    }

    let names = [
        "execve",
        "brk",
        "mmap",
        "munmap",
        "mprotect",
        "arch_prctl",
        "set_tid_address",
        "set_robust_list",
        "rseq",
        "prlimit64",
        "readlink",
        "readlinkat",
        "getrandom",
        "exit_group",
        "exit",
        "write",
        "read",
        "close",
        "getuid",
        "geteuid",
        "getgid",
        "getegid",
        "setuid",
        "setgid",
        "newfstatat",
        "fstat",
        "rt_sigaction",
        "rt_sigprocmask",
        "rt_sigreturn",
        "prctl",
        "capget",
        "capset",
        "openat",
        "futex",
        "ioctl",
        "fcntl",
    ];

    let mut scene = with_profile(
        "",
        false,
        json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{"names": names.as_slice(), "action": "SCMP_ACT_ALLOW"}]}),
    );
    scene.config["process"]["args"] = json!(["/bin/busybox", "echo", "passed"]);
    assert_eq!(scene.run(), "passed\n");

    scene.config["process"]["args"] = json!(["/bin/busybox", "mkdir", "/tmp/x"]);
    scene.run();
    assert!(scene.errors().contains("not permitted"), "{}", scene.errors());
}

/// Killing actions kill; arguments decide where an entry names some.
#[test]
fn kill_actions_and_argument_filters_are_enforced() {
    if cannot_run() {
        return;
    }

    for action in ["SCMP_ACT_KILL", "SCMP_ACT_KILL_PROCESS", "SCMP_ACT_KILL_THREAD", "SCMP_ACT_TRAP"] {
        let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"names": ["mkdir", "mkdirat"], "action": action}]});
        let scene = with_profile("(mkdir /tmp/x); echo $?", true, profile);
        // 128 and the number of SIGSYS.
        assert_eq!(scene.run().lines().last(), Some("159"), "{action}");
    }

    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
        {"names": ["kill"], "action": "SCMP_ACT_ERRNO", "errnoRet": 11,
         "args": [{"index": 1, "value": 10, "op": "SCMP_CMP_EQ"}]}]});
    let scene = with_profile("trap : USR2; (kill -USR1 $$; kill -USR2 $$ && echo sent) 2>&1", true, profile);
    let out = scene.run();
    assert!(out.contains("temporarily unavailable") && out.ends_with("sent\n"), "{out}");

    // seccomp_rule_add(3): (argument & mask) == (value & mask). SIGUSR1 is 10; of 3 the mask leaves 2.
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
        {"names": ["kill"], "action": "SCMP_ACT_ERRNO", "errnoRet": 11,
         "args": [{"index": 1, "value": 2, "valueTwo": 3, "op": "SCMP_CMP_MASKED_EQ"}]}]});
    let out = with_profile("kill -USR1 $$ 2>&1; echo $?", true, profile).run();
    assert!(out.contains("temporarily unavailable"), "{out}");
}

/// The error names the part of the profile that cannot be expressed, and nothing runs.
#[test]
fn unsupported_profile_is_rejected() {
    if is_other_runtime() {
        return;
    }

    let notify = json!({"names": ["mkdir"], "action": "SCMP_ACT_NOTIFY"});
    let errno = json!({"names": ["mkdir"], "action": "SCMP_ACT_KILL", "errnoRet": 1});
    let unknown = json!({"names": ["call_of_tomorrow"], "action": "SCMP_ACT_ERRNO"});
    for (entry, named) in [(notify, "SCMP_ACT_NOTIFY"), (errno, "errnoRet"), (unknown, "call_of_tomorrow")] {
        let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [entry]});
        let reason = with_profile("echo ran", true, profile).create().refused();
        assert!(reason.contains(named), "{reason}");
    }
}

/// config-linux.md: "errnoRet [...] When the action does not support an errno, the runtime MUST print
/// and error and fail".
#[test]
fn errno_on_a_non_errno_action_is_rejected() {
    if cannot_run() {
        return;
    }
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "defaultErrnoRet": 1});
    with_profile("echo ran", true, profile).create().refused();
}

/// `struct seccomp_notif` and `struct seccomp_notif_resp` of linux/seccomp.h, and the requests for them.
#[repr(C)]
#[derive(Default)]
struct Asked {
    id: u64,
    pid: u32,
    flags: u32,
    number: i32,
    arch: u32,
    at: u64,
    arguments: [u64; 6],
}

#[repr(C)]
struct Decision {
    id: u64,
    value: i64,
    error: i32,
    flags: u32,
}

const RECEIVE: libc::Ioctl = 0xc050_2100_u32 as libc::Ioctl;
const SEND: libc::Ioctl = 0xc018_2101_u32 as libc::Ioctl;

/// config-linux.md, "Seccomp", `listenerPath` and "The Container Process State": an agent gets a descriptor
/// before the container is created, and decides about the calls that are its.
#[test]
fn seccomp_agent_handles_notified_syscalls() {
    if is_other_runtime() {
        return;
    }

    for no_new_privileges in [true, false] {
        let mut scene = with_profile("mkdir /tmp/x 2>&1; echo over", no_new_privileges, Value::Null);
        let path = scene.path("agent");
        scene.config["linux"]["seccomp"] = json!({
            "defaultAction": "SCMP_ACT_ALLOW", "listenerPath": path, "listenerMetadata": "whatever",
            "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_NOTIFY"}]});

        let socket = UnixListener::bind(&path).expect("a socket");
        let agent = std::thread::spawn(move || {
            let (from, _) = socket.accept().expect("the runtime");
            let (listener, text) = receive_fd_with(&from);
            let told: Value = serde_json::from_str(&text).expect("JSON");
            let mut asked = Asked::default();
            // SAFETY: the request reads and writes a `struct seccomp_notif`, which `Asked` is.
            let received = unsafe { libc::ioctl(listener.as_raw_fd(), RECEIVE, &raw mut asked) };
            assert_eq!(received, 0, "{}", std::io::Error::last_os_error());
            let mut decision = Decision { id: asked.id, value: 0, error: -libc::ENOSPC, flags: 0 };
            // SAFETY: the request reads a `struct seccomp_notif_resp`, which `Decision` is.
            unsafe { libc::ioctl(listener.as_raw_fd(), SEND, &raw mut decision) };
            told
        });

        scene.create().ok();
        let (id, pid) = (scene.id.clone(), scene.pid());
        scene.start().ok();
        scene.wait_until("stopped");
        scene.delete();

        let told = agent.join().expect("an agent");
        assert_eq!((&told["fds"], &told["metadata"]), (&json!(["seccompFd"]), &json!("whatever")));
        assert_eq!((&told["pid"], &told["state"]["id"]), (&json!(pid), &json!(id)));
        assert_eq!(told["state"]["status"], "creating");

        let out = scene.output();
        assert!(out.contains("No space left on device") && out.ends_with("over\n"), "{out}");
    }
}
