//! `features`: what this runtime supports, as its callers ask for it (runtime-spec 1.2,
//! features.md and features-linux.md).

use super::Error;
use super::lifecycle::print;
use super::record::SPEC_VERSION;
use crate::cgroup::{self, Layout};
use oci_spec::runtime::Capability;
use serde_json::{Value, json};

const MOUNT_OPTIONS: [&str; 58] = [
    "acl",
    "async",
    "atime",
    "bind",
    "defaults",
    "dev",
    "diratime",
    "dirsync",
    "exec",
    "iversion",
    "loud",
    "noacl",
    "noatime",
    "nodev",
    "nodiratime",
    "noexec",
    "noiversion",
    "nomand",
    "norelatime",
    "nostrictatime",
    "nosuid",
    "nosymfollow",
    "private",
    "ratime",
    "rbind",
    "rdev",
    "rdiratime",
    "relatime",
    "rexec",
    "rnoatime",
    "rnodev",
    "rnodiratime",
    "rnoexec",
    "rnorelatime",
    "rnostrictatime",
    "rnosuid",
    "rnosymfollow",
    "ro",
    "rprivate",
    "rrelatime",
    "rro",
    "rrw",
    "rshared",
    "rslave",
    "rstrictatime",
    "rsuid",
    "rsymfollow",
    "runbindable",
    "rw",
    "shared",
    "silent",
    "slave",
    "strictatime",
    "suid",
    "symfollow",
    "sync",
    "tmpcopyup",
    "unbindable",
];

/// Prints it.
pub(super) fn features() -> Result<(), Error> {
    print(&describe(cgroup::layout().ok()))
}

fn describe(layout: Option<Layout>) -> Value {
    let mut linux = json!({
        "namespaces": ["cgroup", "ipc", "mount", "network", "pid", "time", "user", "uts"],
        "capabilities": capabilities(),
        "cgroup": {
            "v1": layout == Some(Layout::V1),
            "v2": layout == Some(Layout::V2),
            "systemd": false,
            "systemdUser": false,
            "rdma": false,
        },
        "seccomp": seccomp(),
    });

    linux["apparmor"] = json!({"enabled": true});
    linux["selinux"] = json!({"enabled": false});
    linux["intelRdt"] = json!({"enabled": false});
    linux["mountExtensions"] = json!({"idmap": {"enabled": false}});

    json!({
        "ociVersionMin": "1.0.0",
        "ociVersionMax": SPEC_VERSION,
        "hooks": ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"],
        "mountOptions": MOUNT_OPTIONS.as_slice(),
        "linux": linux,
        "annotations": {"dev.nodectl.version": env!("CARGO_PKG_VERSION")},
    })
}

/// In the order of their numbers, as far as both the kernel's headers and the specification go.
fn capabilities() -> Vec<String> {
    let mut known: Vec<caps::Capability> = caps::all().into_iter().collect();
    known.sort_by_key(|capability| capability.index());
    let names = known.into_iter().map(|capability| capability.to_string());
    names.filter(|name| serde_json::from_value::<Capability>(name.clone().into()).is_ok()).collect()
}

fn seccomp() -> Value {
    let architectures = match std::env::consts::ARCH {
        "x86_64" => json!(["SCMP_ARCH_X86", "SCMP_ARCH_X32", "SCMP_ARCH_X86_64"]),
        _ => json!(["SCMP_ARCH_AARCH64"]),
    };

    let flags = ["SECCOMP_FILTER_FLAG_LOG", "SECCOMP_FILTER_FLAG_SPEC_ALLOW", "SECCOMP_FILTER_FLAG_TSYNC"];
    let known: Vec<&str> = flags.into_iter().chain(["SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"]).collect();
    json!({
        "enabled": true,
        "actions": [
            "SCMP_ACT_ALLOW", "SCMP_ACT_ERRNO", "SCMP_ACT_KILL", "SCMP_ACT_KILL_PROCESS", "SCMP_ACT_KILL_THREAD",
            "SCMP_ACT_LOG", "SCMP_ACT_TRACE", "SCMP_ACT_TRAP",
        ],
        "operators": [
            "SCMP_CMP_EQ", "SCMP_CMP_GE", "SCMP_CMP_GT", "SCMP_CMP_LE", "SCMP_CMP_LT", "SCMP_CMP_MASKED_EQ",
            "SCMP_CMP_NE",
        ],
        "archs": architectures,
        "knownFlags": known,
        "supportedFlags": flags,
    })
}
