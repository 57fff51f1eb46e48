//! Tests compiled profiles with a BPF interpreter, and the most important ones against the kernel.

mod page;

use super::*;
use crate::seccomp::install;

const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
const ERRNO: u32 = libc::SECCOMP_RET_ERRNO;

fn profile(json: &str) -> LinuxSeccomp {
    serde_json::from_str(json).expect("a profile")
}

fn filters(json: &str) -> Filters {
    compile(&profile(json)).expect("compiled")
}

/// Interprets a program for one call; supports only the instructions that `bpf` emits.
fn run(filters: &Filters, arch: u32, number: u32, args: [u64; 6]) -> u32 {
    let program: Vec<super::bpf::Instruction> = filters.programs[0].instructions().to_vec();
    let load = |offset: u32| match offset {
        0 => number,
        4 => arch,
        _ => {
            let argument = args[((offset - 16) / 8) as usize];
            if offset.is_multiple_of(8) { argument as u32 } else { (argument >> 32) as u32 }
        }
    };

    let (mut at, mut accumulator) = (0_usize, 0_u32);
    loop {
        let (code, yes, no, k) = program[at];
        let branch = |holds: bool| usize::from(if holds { yes } else { no });
        at += 1 + match code {
            0x20 => {
                accumulator = load(k);
                0
            }
            0x54 => {
                accumulator &= k;
                0
            }
            0x05 => k as usize,
            0x15 => branch(accumulator == k),
            0x25 => branch(accumulator > k),
            0x35 => branch(accumulator >= k),
            0x06 => return k,
            other => panic!("instruction {other:#x}"),
        };
    }
}

fn native(filters: &Filters, name: &str, args: [u64; 6]) -> u32 {
    let number = AuditArch::NATIVE.numbers()[name];
    run(filters, AuditArch::NATIVE.audit(), number, args)
}

#[test]
fn the_table_agrees_with_libc() {
    let numbers = AuditArch::NATIVE.numbers();
    for (name, number) in [
        ("read", libc::SYS_read),
        ("clone3", libc::SYS_clone3),
        ("openat2", libc::SYS_openat2),
        ("fchmodat", libc::SYS_fchmodat),
        ("seccomp", libc::SYS_seccomp),
        ("memfd_secret", libc::SYS_memfd_secret),
        ("mount_setattr", libc::SYS_mount_setattr),
    ] {
        assert_eq!(i64::from(numbers[name]), number, "{name}");
    }
}

#[test]
fn actions_map_to_kernel_return_values() {
    for (action, expected) in [
        ("SCMP_ACT_KILL", 0),
        ("SCMP_ACT_KILL_THREAD", 0),
        ("SCMP_ACT_KILL_PROCESS", 0x8000_0000),
        ("SCMP_ACT_TRAP", 0x0003_0000),
        ("SCMP_ACT_ERRNO", 0x0005_0001),
        ("SCMP_ACT_TRACE", 0x7ff0_0001),
        ("SCMP_ACT_LOG", 0x7ffc_0000),
        ("SCMP_ACT_ALLOW", 0x7fff_0000),
    ] {
        let text = format!(
            r#"{{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{{"names":["getcwd"],"action":"{action}"}}]}}"#
        );
        let filters = filters(&text);
        assert_eq!(native(&filters, "getcwd", [0; 6]), expected, "{action}");
        assert_eq!(native(&filters, "getpid", [0; 6]), ALLOW, "{action}");
    }
}

#[test]
fn errno_values_are_applied_and_invalid_ones_rejected() {
    let text = r#"{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":38,"syscalls":[
        {"names":["getcwd"],"action":"SCMP_ACT_ERRNO","errnoRet":13}]}"#;
    let compiled = filters(text);
    assert_eq!(native(&compiled, "getcwd", [0; 6]), ERRNO | 13);
    assert_eq!(native(&compiled, "getpid", [0; 6]), ERRNO | 38);

    let stray = r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[
        {"names":["getcwd"],"action":"SCMP_ACT_KILL","errnoRet":1}]}"#;
    assert_eq!(compile(&profile(stray)), Err(Error::StrayErrno("SCMP_ACT_KILL".into())));
    let large = r#"{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":4096}"#;
    assert_eq!(compile(&profile(large)), Err(Error::Errno(4096)));
}

#[test]
fn arguments_are_compared_as_64_bit_values() {
    const EDGE: u64 = 0x1_0000_0005;
    let values = [0, 4, 5, 6, EDGE - 1, EDGE, EDGE + 1, 0x2_0000_0000, 0x2_0000_0005, 0xffff_ffff, u64::MAX];
    type Holds = fn(u64) -> bool;

    let table: [(&str, Holds); 6] = [
        ("SCMP_CMP_EQ", |v| v == EDGE),
        ("SCMP_CMP_NE", |v| v != EDGE),
        ("SCMP_CMP_LT", |v| v < EDGE),
        ("SCMP_CMP_LE", |v| v <= EDGE),
        ("SCMP_CMP_GT", |v| v > EDGE),
        ("SCMP_CMP_GE", |v| v >= EDGE),
    ];
    for (operator, holds) in table {
        let compiled = filters(&format!(
            r#"{{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{{"names":["dup2","dup3"],"action":"SCMP_ACT_ALLOW",
            "args":[{{"index":1,"value":{EDGE},"op":"{operator}"}}]}}]}}"#
        ));
        for value in values {
            let allowed = native(&compiled, "dup3", [7, value, 7, 7, 7, 7]) == ALLOW;
            assert_eq!(allowed, holds(value), "{value:#x} {operator}");
        }
    }
}

#[test]
fn masked_arguments_are_compared_after_the_mask() {
    let mask = 0xf_0000_00f0_u64;
    let wanted = 0x3_0000_0040_u64;
    let compiled = filters(&format!(
        r#"{{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{{"names":["clone"],"action":"SCMP_ACT_ALLOW",
        "args":[{{"index":0,"value":{mask},"valueTwo":{wanted},"op":"SCMP_CMP_MASKED_EQ"}}]}}]}}"#
    ));
    for (value, allowed) in
        [(0x3_0000_0040, true), (0xf3_1111_1f4f, true), (0x2_0000_0040, false), (0x40, false)]
    {
        assert_eq!(native(&compiled, "clone", [value, 0, 0, 0, 0, 0]) == ALLOW, allowed, "{value:#x}");
    }
}

#[test]
fn conditions_are_anded_and_the_first_matching_rule_wins() {
    let compiled = filters(
        r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[
        {"names":["socket"],"action":"SCMP_ACT_ALLOW","args":[
            {"index":0,"value":40,"op":"SCMP_CMP_NE"},{"index":2,"value":0,"op":"SCMP_CMP_EQ"}]},
        {"names":["socket"],"action":"SCMP_ACT_ERRNO","errnoRet":97,"args":[{"index":0,"value":2,"op":"SCMP_CMP_GE"}]},
        {"names":["socket"],"action":"SCMP_ACT_ALLOW"}]}"#,
    );
    assert_eq!(native(&compiled, "socket", [2, 1, 0, 0, 0, 0]), ALLOW);
    assert_eq!(native(&compiled, "socket", [40, 1, 0, 0, 0, 0]), ERRNO | 97);
    assert_eq!(native(&compiled, "socket", [2, 1, 6, 0, 0, 0]), ERRNO | 97);
    assert_eq!(native(&compiled, "socket", [1, 1, 6, 0, 0, 0]), ALLOW);
}

#[test]
fn unconditional_deny_overrides_earlier_conditional_rules() {
    let of = |default: &str, last: &str| {
        let compiled = filters(&format!(
            r#"{{"defaultAction":"{default}","syscalls":[
            {{"names":["socket"],"action":"SCMP_ACT_ALLOW","args":[{{"index":0,"value":2,"op":"SCMP_CMP_EQ"}}]}},
            {{"names":["socket"],{last}}}]}}"#
        ));
        [2, 3].map(|family| native(&compiled, "socket", [family, 1, 0, 0, 0, 0]))
    };

    let stopped = r#""action":"SCMP_ACT_ERRNO","errnoRet":5"#;
    assert_eq!(of("SCMP_ACT_LOG", stopped), [ERRNO | 5; 2]);
    assert_eq!(of("SCMP_ACT_ERRNO", stopped), [ERRNO | 5; 2]);
    // This action is the same as the default.
    assert_eq!(of("SCMP_ACT_ERRNO", r#""action":"SCMP_ACT_ERRNO""#), [ALLOW, ERRNO | 1]);
}

#[test]
fn conditions_on_the_same_argument_are_ored() {
    // As the default profile of opencontainers/runtime-tools has it.
    let compiled = filters(
        r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["personality"],"action":"SCMP_ACT_ALLOW","args":[
            {"index":0,"value":0,"op":"SCMP_CMP_EQ"},{"index":0,"value":8,"op":"SCMP_CMP_EQ"},
            {"index":0,"value":4294967295,"op":"SCMP_CMP_EQ"}]}]}"#,
    );
    for (value, expected) in [(0, ALLOW), (8, ALLOW), (0xffff_ffff, ALLOW), (4, ERRNO | 1)] {
        assert_eq!(native(&compiled, "personality", [value, 0, 0, 0, 0, 0]), expected, "{value}");
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn syscall_numbers_are_per_architecture_and_unlisted_ones_are_killed() {
    let json = |architectures: &str| {
        filters(&format!(
            r#"{{"defaultAction":"SCMP_ACT_ERRNO","architectures":[{architectures}],
            "syscalls":[{{"names":["getpid","execve"],"action":"SCMP_ACT_ALLOW"}}]}}"#
        ))
    };

    let all = json(r#""SCMP_ARCH_X86_64","SCMP_ARCH_X86","SCMP_ARCH_X32""#);
    let one = json(r#""SCMP_ARCH_X86_64","SCMP_ARCH_AARCH64""#);
    const KILL: u32 = 0x8000_0000;

    let none = [0; 6];
    for (name, arch, number, in_all, in_one) in [
        ("getpid of x86_64", AUDIT_X86_64, 39, ALLOW, ALLOW),
        ("writev of x86_64", AUDIT_X86_64, 20, ERRNO | 1, ERRNO | 1),
        ("getpid of i386", AUDIT_I386, 20, ALLOW, KILL),
        ("something else of i386", AUDIT_I386, 39, ERRNO | 1, KILL),
        ("execve of x32", AUDIT_X86_64, 0x4000_0000 | 520, ALLOW, KILL),
        ("execve of x86_64 as x32", AUDIT_X86_64, 0x4000_0000 | 59, ERRNO | 1, KILL),
        ("any of aarch64", AUDIT_AARCH64, 172, KILL, KILL),
    ] {
        assert_eq!(run(&all, arch, number, none), in_all, "{name}");
        assert_eq!(run(&one, arch, number, none), in_one, "{name}");
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn denied_syscalls_are_also_denied_through_multiplexers() {
    let denied = ERRNO | 1;
    let of = |syscalls: &str, default: &str| {
        filters(&format!(
            r#"{{"defaultAction":"{default}","architectures":["SCMP_ARCH_X86"],"syscalls":[{syscalls}]}}"#
        ))
    };

    let made = |filters: &Filters, by: &str, what: u64| {
        let number = AuditArch::X86.numbers()[by];
        run(filters, AUDIT_I386, number, [what, 0, 0, 0, 0, 0])
    };
    let stops =
        of(r#"{"names":["socket","shmget","sendmmsg","send"],"action":"SCMP_ACT_ERRNO"}"#, "SCMP_ACT_ALLOW");
    assert_eq!(run(&stops, AUDIT_I386, 359, [0; 6]), denied, "directly");

    for (what, expected) in [(1, denied), (2, ALLOW), (9, denied), (11, ALLOW), (20, denied)] {
        assert_eq!(made(&stops, "socketcall", what), expected, "socketcall {what}");
    }

    // The version in the upper half is ignored.
    for (what, expected) in [(23, denied), (1 << 16 | 23, denied), (24, ALLOW), (1, ALLOW)] {
        assert_eq!(made(&stops, "ipc", what), expected, "ipc {what:#x}");
    }

    // As in podman's profile: socketcall hides the arguments, so the call is denied entirely.
    let some = of(
        r#"{"names":["socketcall","bind"],"action":"SCMP_ACT_ALLOW"},
           {"names":["socket"],"action":"SCMP_ACT_ERRNO","args":[{"index":0,"value":16,"op":"SCMP_CMP_EQ"}]},
           {"names":["socket"],"action":"SCMP_ACT_ALLOW","args":[{"index":0,"value":16,"op":"SCMP_CMP_NE"}]},
           {"names":["bind"],"action":"SCMP_ACT_ERRNO"}"#,
        "SCMP_ACT_ERRNO",
    );
    assert_eq!((made(&some, "socketcall", 1), made(&some, "socketcall", 2)), (denied, ALLOW));
    assert_eq!(made(&some, "socketcall", 3), ALLOW);
    assert_eq!(run(&some, AUDIT_I386, 359, [2, 0, 0, 0, 0, 0]), ALLOW);
}

#[test]
fn unsupported_profiles_are_rejected_with_specific_errors() {
    let notify = |default: &str, listener: &str, name: &str| {
        compile(&profile(&format!(
            r#"{{"defaultAction":"{default}","listenerPath":"{listener}",
                "syscalls":[{{"names":["{name}"],"action":"SCMP_ACT_NOTIFY"}}]}}"#
        )))
    };
    assert_eq!(notify("SCMP_ACT_ALLOW", "", "mount"), Err(Error::NoListener));
    assert_eq!(notify("SCMP_ACT_NOTIFY", "/x", "mount"), Err(Error::NotifyAll));
    assert_eq!(notify("SCMP_ACT_ALLOW", "/x", "write"), Err(Error::NotifyWrite));
    assert!(notify("SCMP_ACT_ALLOW", "/x", "mount").is_ok_and(|filters| filters.notifies));

    let unknown = |default: &str, action: &str| {
        compile(&profile(&format!(
            r#"{{"defaultAction":"{default}","syscalls":[{{"names":["mount","from_tomorrow"],"action":"{action}"}}]}}"#
        )))
    };
    let refused = Err(Error::UnknownCall("from_tomorrow".into()));
    assert_eq!(unknown("SCMP_ACT_ALLOW", "SCMP_ACT_ERRNO"), refused);
    assert_eq!(unknown("SCMP_ACT_LOG", "SCMP_ACT_KILL"), refused);

    // It is refused by the default action anyway.
    assert!(unknown("SCMP_ACT_ERRNO", "SCMP_ACT_ALLOW").is_ok());
    assert!(unknown("SCMP_ACT_ALLOW", "SCMP_ACT_LOG").is_ok());

    let seventh = r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["mount"],"action":"SCMP_ACT_ALLOW",
        "args":[{"index":6,"value":0,"op":"SCMP_CMP_EQ"}]}]}"#;
    assert_eq!(compile(&profile(seventh)), Err(Error::Argument("mount".into(), 6)));
}

#[test]
fn flags_map_to_kernel_values() {
    let compiled = filters(
        r#"{"defaultAction":"SCMP_ACT_ALLOW","flags":["SECCOMP_FILTER_FLAG_LOG","SECCOMP_FILTER_FLAG_SPEC_ALLOW"]}"#,
    );
    assert_eq!(compiled.flags, 0b110);
    let waits =
        profile(r#"{"defaultAction":"SCMP_ACT_ALLOW","flags":["SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"]}"#);
    assert_eq!(compile(&waits).expect_err("no listener"), Error::WaitKillable);
}

/// The status of a child that is put under the filters and makes one raw call.
fn child(filters: &Filters, call: impl Fn() -> libc::c_long) -> i32 {
    // SAFETY: the child makes system calls and exits; the filters are read, not allocated for
    // (install collects them into memory, which a child of a test with other threads may do
    // with this allocator).
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        // SAFETY: plain integers; what is not allowed fails.
        let ready = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) } == 0;
        let result = if ready && install(filters).is_ok() { call() } else { -1 };
        let errno = std::io::Error::last_os_error().raw_os_error().unwrap_or(0);
        // SAFETY: ends the child without running anything of the parent's.
        unsafe { libc::_exit(if result < 0 { errno } else { 0 }) };
    }

    let mut status = 0;
    // SAFETY: waits for the child just made, into a local.
    unsafe { libc::waitpid(pid, &raw mut status, 0) };
    status
}

#[test]
fn kernel_loads_and_enforces_the_compiled_filter() {
    let compiled = filters(
        r#"{"defaultAction":"SCMP_ACT_ALLOW","architectures":["SCMP_ARCH_X86_64","SCMP_ARCH_X86","SCMP_ARCH_X32"],
        "syscalls":[
        {"names":["getcwd"],"action":"SCMP_ACT_ERRNO","errnoRet":99},
        {"names":["personality"],"action":"SCMP_ACT_KILL_PROCESS"},
        {"names":["dup3"],"action":"SCMP_ACT_ERRNO","errnoRet":98,
         "args":[{"index":2,"value":4294967296,"op":"SCMP_CMP_GE"}]}]}"#,
    );
    // SAFETY: each is a system call with plain integers; failing is the point.
    let call = |number: libc::c_long, args: [libc::c_long; 3]| {
        child(&compiled, || unsafe { libc::syscall(number, args[0], args[1], args[2]) })
    };
    assert_eq!(libc::WEXITSTATUS(call(libc::SYS_getcwd, [0; 3])), 99);
    assert_eq!(libc::WEXITSTATUS(call(libc::SYS_getpid, [0; 3])), 0);
    assert_eq!(libc::WEXITSTATUS(call(libc::SYS_dup3, [-1, -1, 0])), libc::EINVAL);
    assert_eq!(libc::WEXITSTATUS(call(libc::SYS_dup3, [-1, -1, 1 << 32])), 98);
    assert_eq!(libc::WTERMSIG(call(libc::SYS_personality, [0; 3])), libc::SIGSYS);
}
