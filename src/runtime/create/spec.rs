//! Converts a container configuration to an OCI runtime spec with Docker's default privileges.
//! Pure.
//!
//! Left out on purpose: `linux.seccomp` (our executor installs compiled filters),
//! CAP_MKNOD (device rules need an eBPF program on cgroup v2; without the capability, and
//! with `nodev` on the root, there is nothing for them to stop).

use crate::cgroup::v1;
use crate::launch::{ContainerConfig, Resources};
use crate::rootfs::users::Identity;
use oci_spec::OciSpecError;
use oci_spec::runtime::{
    Capabilities, Capability, Linux, LinuxBuilder, LinuxCapabilitiesBuilder, LinuxCpuBuilder,
    LinuxMemoryBuilder, LinuxNamespace, LinuxNamespaceBuilder, LinuxNamespaceType, LinuxResources,
    LinuxResourcesBuilder, Mount, MountBuilder, PosixRlimitBuilder, PosixRlimitType, Process, ProcessBuilder,
    RootBuilder, Spec, SpecBuilder, UserBuilder,
};
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// Spec inputs that are not in the configuration because only the maker knows them.
pub struct Scene<'a> {
    pub rootfs: &'a Path,
    pub identity: &'a Identity,
    /// Path of a namespace to join; `None` is the host's.
    pub user_namespace: Option<PathBuf>,
    /// Path of a namespace to join; `None` is a new one.
    pub network_namespace: Option<PathBuf>,
    /// The highest open-file limit that this process can pass on.
    pub max_open_files: u64,
    /// This process's own `oom_score_adj`; the container's must not be lower.
    pub oom_score_adj: i32,
    pub groups: Groups<'a>,
}

/// How the cgroup is created, and what the container sees of it.
pub enum Groups<'a> {
    /// libcontainer creates it in the unified hierarchy.
    Libcontainer,
    /// The cgroup already exists, with this process in it. `path` is passed to libcontainer; `view` is
    /// mounted as the container's /sys/fs/cgroup.
    Made { path: &'a str, view: PathBuf },
}

/// Docker's default capabilities without CAP_MKNOD.
pub const CAPABILITIES: [Capability; 13] = [
    Capability::AuditWrite,
    Capability::Chown,
    Capability::DacOverride,
    Capability::Fowner,
    Capability::Fsetid,
    Capability::Kill,
    Capability::NetBindService,
    Capability::NetRaw,
    Capability::Setfcap,
    Capability::Setgid,
    Capability::Setpcap,
    Capability::Setuid,
    Capability::SysChroot,
];

/// The same by their numbers in linux/capability.h, for the filter and for exec.
pub const CAPABILITY_NUMBERS: [u8; 13] = [29, 0, 1, 3, 4, 5, 10, 13, 31, 6, 8, 7, 18];

const MASKED: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Builds the spec.
///
/// # Errors
/// A builder rejects a value, which is a bug in this module.
pub fn build(order: &ContainerConfig, scene: &Scene<'_>) -> Result<Spec, OciSpecError> {
    SpecBuilder::default()
        .version("1.0.2")
        .root(RootBuilder::default().path(scene.rootfs).readonly(order.read_only_root).build()?)
        .hostname(order.hostname.clone())
        .process(process(order, scene)?)
        .mounts(mounts(&scene.groups)?)
        .linux(linux(order, scene)?)
        .build()
}

fn process(order: &ContainerConfig, scene: &Scene<'_>) -> Result<Process, OciSpecError> {
    let held: Capabilities = CAPABILITIES.into_iter().collect();
    // A user other than root holds none unless it gains them by a set-uid file, which
    // no_new_privs rules out: the same as Docker gives it.
    let effective = if scene.identity.uid == 0 { held.clone() } else { Capabilities::new() };
    let capabilities = LinuxCapabilitiesBuilder::default()
        .bounding(held)
        .effective(effective.clone())
        .permitted(effective)
        .inheritable(Capabilities::new())
        .ambient(Capabilities::new())
        .build()?;

    let user = UserBuilder::default()
        .uid(scene.identity.uid)
        .gid(scene.identity.gid)
        .additional_gids(scene.identity.groups.clone())
        .build()?;
    let open_files = rlimit(PosixRlimitType::RlimitNofile, scene.max_open_files)?;
    let core = rlimit(PosixRlimitType::RlimitCore, 0)?;

    ProcessBuilder::default()
        .terminal(false)
        .user(user)
        .args(order.args.clone())
        .env(environment(&order.env, scene.identity, &order.hostname))
        .cwd(&order.cwd)
        .capabilities(capabilities)
        .rlimits(vec![open_files, core])
        .no_new_privileges(true)
        .oom_score_adj(scene.oom_score_adj.max(0))
        .build()
}

fn rlimit(typ: PosixRlimitType, value: u64) -> Result<oci_spec::runtime::PosixRlimit, OciSpecError> {
    PosixRlimitBuilder::default().typ(typ).soft(value).hard(value).build()
}

/// `NAME=value` for each, with HOME from the image's passwd and HOSTNAME where unset.
///
/// An empty HOME counts as unset. Otherwise libcontainer would look it up through libc, inside the container
/// and before seccomp applies, and libc would load modules named in the image's nsswitch.conf.
pub fn environment(env: &[(String, String)], identity: &Identity, hostname: &str) -> Vec<String> {
    let env: Vec<_> = env.iter().filter(|(name, value)| name != "HOME" || !value.is_empty()).collect();
    let mut all: Vec<String> = env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let missing = |name: &str| !env.iter().any(|(known, _)| known == name);
    if missing("HOME") {
        all.push(format!("HOME={}", identity.home.as_deref().unwrap_or("/")));
    }
    if missing("HOSTNAME") {
        all.push(format!("HOSTNAME={hostname}"));
    }

    all
}

/// The mounts that need the container's namespaces; `inner_mounts` has already made the rest.
fn mounts(groups: &Groups<'_>) -> Result<Vec<Mount>, OciSpecError> {
    // Limit the terminals: the whole host has only about 3,000.
    let devpts = ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5", "max=256"];
    Ok(vec![
        mount("/proc", "proc", Path::new("proc"), &["nosuid", "noexec", "nodev"])?,
        mount("/dev/pts", "devpts", Path::new("devpts"), &devpts)?,
        mount("/dev/mqueue", "mqueue", Path::new("mqueue"), &["nosuid", "noexec", "nodev"])?,
        mount("/sys", "sysfs", Path::new("sysfs"), &["nosuid", "noexec", "nodev", "ro"])?,
        match groups {
            Groups::Libcontainer => {
                let options = ["nosuid", "noexec", "nodev", "ro"];
                mount("/sys/fs/cgroup", "cgroup", Path::new("cgroup"), &options)?
            }
            Groups::Made { view, .. } => {
                mount("/sys/fs/cgroup", "bind", view, &["rbind", "ro", "nosuid", "noexec", "nodev"])?
            }
        },
    ])
}

fn mount(destination: &str, typ: &str, source: &Path, options: &[&str]) -> Result<Mount, OciSpecError> {
    MountBuilder::default()
        .destination(destination)
        .typ(typ)
        .source(source)
        .options(options.iter().map(|option| (*option).to_owned()).collect::<Vec<_>>())
        .build()
}

fn linux(order: &ContainerConfig, scene: &Scene<'_>) -> Result<Linux, OciSpecError> {
    use LinuxNamespaceType::{Cgroup, Ipc, Mount, Network, Pid, User, Uts};

    let namespace = |typ| LinuxNamespaceBuilder::default().typ(typ).build();
    let mut namespaces: Vec<LinuxNamespace> =
        [Pid, Mount, Ipc, Uts, Cgroup].into_iter().map(namespace).collect::<Result<_, _>>()?;
    namespaces.push(match &scene.network_namespace {
        Some(path) => LinuxNamespaceBuilder::default().typ(Network).path(path).build()?,
        None => namespace(Network)?,
    });
    if let Some(path) = &scene.user_namespace {
        // Made beforehand, since the layers are mapped through it: libcontainer joins it.
        namespaces.push(LinuxNamespaceBuilder::default().typ(User).path(path).build()?);
    }

    // As Docker sets them: any user may listen on port 80 and send pings, in its own network.
    let last_group = if scene.user_namespace.is_some() { "65535" } else { "2147483647" };
    let mut sysctl = HashMap::from([
        ("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned()),
        ("net.ipv4.ping_group_range".to_owned(), format!("0 {last_group}")),
    ]);
    if scene.network_namespace.is_some() {
        // Its holder has set them.
        sysctl.clear();
    }

    let linux = match &scene.groups {
        Groups::Libcontainer => {
            LinuxBuilder::default().cgroups_path(&order.cgroup.path).resources(resources(&order.resources)?)
        }
        Groups::Made { path, .. } => LinuxBuilder::default().cgroups_path(*path),
    };

    linux
        .namespaces(namespaces)
        .sysctl(sysctl)
        .masked_paths(MASKED.map(str::to_owned).to_vec())
        .readonly_paths(READ_ONLY.map(str::to_owned).to_vec())
        .build()
}

/// All limits except two that the shim sets: the pid limit, after the setup processes exit, and the CPU
/// weight, because libcontainer gives a tenth of a core a sixth of one core's weight.
fn resources(limits: &Resources) -> Result<LinuxResources, OciSpecError> {
    let mut cpu = LinuxCpuBuilder::default();
    if let Some(milli) = limits.cpu_max_milli {
        let quota = i64::try_from(v1::quota_us(milli)).unwrap_or(i64::MAX);
        cpu = cpu.quota(quota).period(v1::PERIOD_US);
    }

    let mut resources = LinuxResourcesBuilder::default().cpu(cpu.build()?);
    if let Some(bytes) = limits.memory_bytes {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        // `swap` limits memory and swap together, so this allows no swap.
        let memory = LinuxMemoryBuilder::default().limit(bytes).swap(bytes);
        resources = resources.memory(memory.build()?);
    }

    resources.build()
}
