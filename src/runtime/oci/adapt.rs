//! Adapts a bundle's configuration for libcontainer. Pure except for lookups in the root
//! filesystem.
//!
//! libcontainer is given what it does well, and not what it does otherwise than the
//! specification or a caller wants: hooks (their state lacks a pid, or has the wrong status),
//! propagation and `tmpcopyup` of mounts, a read-only /dev, read-only paths (nothing could be executed
//! in them), masked paths (it masks a link and not what that leads to), control groups as a writable mount
//! on v1, a user namespace of its own making (it then asks for systemd), HOME (it would ask libc, in the
//! container).

use super::aside::put_aside;
use super::config::is_bind;
use super::host_mounts::{self, HostMounts};
use super::record::Container;
use super::{device_rules, devices, propagation};
use crate::cgroup::{CgroupPath, Layout};
use crate::create::inside::{Finish, Inside, Writes};
use crate::rootfs::rootdir::Root;
use crate::rootfs::users;
use oci_spec::OciSpecError;
use oci_spec::runtime::{
    Hook, HookBuilder, Hooks, HooksBuilder, Linux, LinuxDevice, LinuxNamespaceBuilder, LinuxNamespaceType,
    Mount, MountBuilder, Process, Spec, UserBuilder,
};
use rustix::mount::MountFlags;
use serde_json::{Value, json};
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The hidden verb that libcontainer runs for hooks, and the points that it runs it at.
pub const HOOKS_VERB: &str = "oci-hooks";
pub(super) const CREATE_RUNTIME: &str = "createRuntime";
pub(super) const CREATE_CONTAINER: &str = "createContainer";
pub(super) const DEVICES: &str = "devices";

/// Changes `spec` for libcontainer; what is left for us to do inside.
pub(super) fn adapt(
    spec: &mut Spec,
    container: &Container,
    user_namespace: Option<PathBuf>,
    hooks: RawFd,
    new_keyring: bool,
) -> oci_spec::Result<Inside> {
    let record = &container.record;
    spec.set_version("1.0.2".to_owned());
    if let Some(root) = spec.root_mut() {
        root.set_path(record.rootfs.clone());
    }

    let mut inside =
        Inside { keyring: new_keyring.then(|| format!("_ses.{}", record.id)), ..Inside::default() };

    // Without a process it can be created and not started; libcontainer has to be given one.
    let mut process = spec.process().clone().unwrap_or_else(never_executed);
    adapt_process(&mut process, &mut inside, &record.rootfs);
    spec.set_process(Some(process));

    let mut mounts = spec.mounts().clone().unwrap_or_default();
    // "Path values for bind mounts are either absolute or relative to the bundle" (config.md, "Mounts").
    for mount in mounts.iter_mut().filter(|mount| is_bind(mount)) {
        mount.set_source(mount.source().as_ref().map(|source| record.bundle.join(source)));
    }

    let host = HostMounts::read(&record.rootfs, &mounts)?;
    devices::refuse_shared(spec, &host).map_err(OciSpecError::Other)?;
    let mounts: Result<Vec<Vec<Mount>>, _> =
        mounts.into_iter().map(|m| adapt_mount(m, record, &host, &mut inside)).collect();
    let mounts = mounts?.concat();
    let (mut mounts, aside) = put_aside(mounts, inside.terminal_owner.is_some(), devices::has_own(spec))?;
    follow_links(&mut mounts, &record.rootfs, &inside);
    mounts.push(devices::placeholder()?);
    inside.aside = aside;
    spec.set_mounts(Some(mounts));

    if container.record.root_mount.is_some() {
        let ours = std::fs::File::open("/proc/thread-self/ns/mnt")
            .map_err(|e| OciSpecError::Other(e.to_string()))?;
        inside.outside = Some(Arc::new((ours.into(), record.rootfs.clone())));
        let own = LinuxNamespaceBuilder::default().typ(LinuxNamespaceType::Mount).build()?;
        let linux = spec.linux_mut().get_or_insert_default();
        linux.namespaces_mut().get_or_insert_default().push(own);
    }

    adapt_hooks(spec, container, hooks, &mut inside)?;
    if let Some(linux) = spec.linux_mut() {
        adapt_linux(linux, record, user_namespace);
        let from_root = |paths: &Option<Vec<String>>| {
            paths.iter().flatten().map(|path| Path::new("/").join(path)).collect()
        };
        inside.masks.read_only = from_root(linux.readonly_paths());
        inside.masks.masked = from_root(linux.masked_paths());
        linux.set_readonly_paths(None).set_masked_paths(None);
    }

    Ok(inside)
}

/// For a bundle without a process, which may be created and not started: the builder asks for one,
/// and to execute one without arguments is an error.
fn never_executed() -> Process {
    let mut process = Process::default();
    process.set_args(None).set_cwd("/".into()).set_user(UserBuilder::default().build().unwrap_or_default());
    process.set_capabilities(None).set_rlimits(None).set_terminal(None);
    process
}

fn adapt_process(process: &mut Process, inside: &mut Inside, rootfs: &Path) {
    let user = process.user();
    // It would look for it before all is mounted.
    inside.dir = Some(process.cwd().clone());

    if process.terminal().unwrap_or(false) {
        inside.terminal_owner = Some(user.uid());
    }

    let mut env = process.env().clone().unwrap_or_default();
    if !env.iter().any(|entry| entry.strip_prefix("HOME=").is_some_and(|home| !home.is_empty())) {
        env.retain(|entry| !entry.starts_with("HOME="));
        env.push(format!("HOME={}", home(rootfs, user.uid())));
    }
    process.set_env(Some(env));
    process.set_cwd("/".into());
}

/// The home of a user by the root's own passwd file; an unreadable one knows nobody.
pub(super) fn home(rootfs: &Path, uid: u32) -> String {
    let passwd = Root::open(rootfs, 0).and_then(|root| root.read("etc/passwd")).unwrap_or_default();
    let identity = users::resolve(&uid.to_string(), &passwd, "", false);
    identity.ok().and_then(|identity| identity.home).unwrap_or_else(|| "/".to_owned())
}

/// Mount options that say how it is done and not what comes of it, or what every mount here is anyway. Other
/// runtimes take them.
const WITHOUT_EFFECT: [&str; 6] = ["silent", "loud", "iversion", "noiversion", "acl", "noacl"];

fn adapt_mount(
    mut mount: Mount,
    record: &super::record::Record,
    host: &HostMounts,
    inside: &mut Inside,
) -> oci_spec::Result<Vec<Mount>> {
    let path = mount.destination().clone();
    let mut options = mount.options().clone().unwrap_or_default();
    let propagation: Vec<_> = propagation::of(&mount).collect();
    let has = |name: &str| options.iter().any(|option| option == name);
    let (wants_copy, is_bind) = (has("tmpcopyup"), is_bind(&mount));
    let is_read_only = options.iter().rev().find(|option| ["ro", "rw"].contains(&option.as_str()));
    let is_read_only = is_read_only.is_some_and(|option| option == "ro");
    options.retain(|option| option != "tmpcopyup" && !WITHOUT_EFFECT.contains(&option.as_str()));

    // libcontainer forgets the plain ones.
    let plain = options.iter_mut().filter(|option| ["symfollow", "nosymfollow"].contains(&option.as_str()));
    plain.for_each(|option| option.insert(0, 'r'));

    // Of a file system and not of a mount, so for a bind without effect, as in other runtimes.
    let last = options.iter().rev().find(|option| ["sync", "async"].contains(&option.as_str()));
    let mut writes = MountFlags::empty();
    writes.set(MountFlags::SYNCHRONOUS, !is_bind && last.is_some_and(|option| option == "sync"));
    writes.set(MountFlags::DIRSYNC, !is_bind && options.iter().any(|option| option == "dirsync"));
    options.retain(|option| !["sync", "async", "dirsync"].contains(&option.as_str()));

    let is_tmpfs = !is_bind && mount.typ().as_deref() == Some("tmpfs");
    let hidden = match is_tmpfs && shows_the_image(inside, &path) {
        true => mode_in(&record.rootfs, &path),
        false => None,
    };

    let copy_up = wants_copy && hidden.is_some();
    if let Some(mode) = hidden.filter(|_| !options.iter().any(|option| option.starts_with("mode="))) {
        options.push(format!("mode={mode:o}"));
    }

    let writes = (!writes.is_empty()).then(|| {
        let data: Vec<&str> =
            options.iter().map(String::as_str).filter(|option| option.contains('=')).collect();
        // By then /dev has its devices.
        let is_renewed = is_tmpfs && path != Path::new("/dev");
        Writes { flags: writes, tmpfs: is_renewed.then(|| data.join(",")) }
    });

    // A tmpfs with `tmpcopyup` becomes read-only only after its files are copied.
    options.retain(|option| !(copy_up && option == "ro"));
    mount.set_options(Some(options));
    if !is_bind && mount.source().is_none() {
        mount.set_source(mount.typ().clone().map(PathBuf::from));
    }
    let placed = host.placed(&mount);
    inside.masks.mounts.push(placed.clone());

    // libcontainer forgets it of /dev, where it has devices to make.
    let is_read_only = is_read_only && (copy_up || path == Path::new("/dev") && !is_bind);
    let cleared = if is_bind { cleared(&mount) } else { 0 };
    if copy_up || is_read_only || cleared != 0 || !propagation.is_empty() || writes.is_some() {
        inside.mounts.push(Finish { propagation, copy_up, writes, is_read_only, cleared, mount: placed });
    }
    if mount.typ().as_deref() == Some("cgroup") && record.cgroup.layout == Layout::V1 {
        return cgroup_mounts(&mount, &record.cgroup);
    }

    Ok(vec![mount])
}

/// libcontainer makes nothing behind a dangling link, so it is told where each leads. That is no defence, and needs none:
/// it stays inside the root whatever it is told.
fn follow_links(mounts: &mut [Mount], rootfs: &Path, inside: &Inside) {
    let Ok(root) = Root::open(rootfs, 0) else { return };
    let mut hidden = Vec::new();
    for mount in mounts {
        let destination = root.destination(mount.destination(), &hidden);
        // A copy will have the same links.
        if is_bind(mount)
            || !inside.mounts.iter().any(|it| it.copy_up && it.mount.path == *mount.destination())
        {
            hidden.push(destination.clone());
        }
        mount.set_destination(destination);
    }
}

/// Whether all that is mounted above `path` so far is a copy of what the image has there.
fn shows_the_image(inside: &Inside, path: &Path) -> bool {
    let above = inside.masks.mounts.iter().filter(|it| path.starts_with(&it.path));
    let copies = inside.mounts.iter().filter(|it| it.copy_up && path != it.mount.path);
    above.count() == copies.filter(|it| path.starts_with(&it.mount.path)).count()
}

/// libcontainer only adds to what the source of a bind mount forbids. Of two opposite options the later counts.
fn cleared(mount: &Mount) -> u64 {
    let is_said = |name: &str| {
        let plain = mount.options().iter().flatten().map(|option| option.strip_prefix('r').unwrap_or(option));
        plain.rev().find(|option| option.trim_start_matches("no") == name) == Some(name)
    };
    let known = [
        ("exec", libc::MOUNT_ATTR_NOEXEC),
        ("suid", libc::MOUNT_ATTR_NOSUID),
        ("dev", libc::MOUNT_ATTR_NODEV),
    ];
    known.into_iter().filter(|(name, _)| is_said(name)).fold(0, |all, (_, attribute)| all | attribute)
}

/// The mode of the folder that the root has at `path`: what is mounted over it has the same.
fn mode_in(rootfs: &Path, path: &Path) -> Option<u32> {
    let dir = Root::open(rootfs, 0).ok()?.folder(path.to_str()?).ok()??;
    Some(rustix::fs::fstat(&dir).ok()?.st_mode & 0o7777)
}

/// On v1: the container's own group of each controller, read-only if it is to be.
fn cgroup_mounts(mount: &Mount, cgroup: &CgroupPath) -> oci_spec::Result<Vec<Mount>> {
    let requested = mount.options().clone().unwrap_or_default();
    let mut options: Vec<String> =
        ["bind", "rprivate", "nosuid", "noexec", "nodev"].map(str::to_owned).to_vec();
    options.extend(requested.iter().filter(|option| *option == "ro").cloned());

    let tmpfs = ["nosuid", "noexec", "nodev", "mode=755", "size=64k"].map(str::to_owned).to_vec();
    let path = mount.destination();
    let base = MountBuilder::default().destination(path).typ("tmpfs").source("tmpfs").options(tmpfs);
    let mut mounts = vec![base.build()?];
    for controller in V1_CONTROLLERS {
        if !CgroupPath::root(Layout::V1).file(controller, "tasks").exists() {
            continue;
        }
        let bind = MountBuilder::default()
            .destination(path.join(controller))
            .typ("bind")
            .source(cgroup.file(controller, ""))
            .options(options.clone());
        mounts.push(bind.build()?);
    }

    Ok(mounts)
}

/// Those that the container has groups in.
const V1_CONTROLLERS: [&str; 13] = [
    "blkio",
    "cpu",
    "cpuacct",
    "cpuset",
    "devices",
    "freezer",
    "hugetlb",
    "memory",
    "net_cls",
    "net_prio",
    "perf_event",
    "pids",
    "systemd",
];

/// Instead of the hooks themselves, the hidden verb with a descriptor that it inherits: in the
/// container's user namespace it reaches no file of ours by its path.
fn adapt_hooks(
    spec: &mut Spec,
    container: &Container,
    hooks_input: RawFd,
    inside: &mut Inside,
) -> oci_spec::Result<()> {
    let hooks = spec.hooks().clone().unwrap_or_default();
    if let Some(mut start) = hooks.start_container().clone().filter(|hooks| !hooks.is_empty()) {
        // In the container's namespaces; what names no environment has the container's, as in runc.
        let env = spec.process().as_ref().and_then(|process| process.env().clone());
        for hook in start.iter_mut().filter(|hook| hook.env().is_none()) {
            hook.set_env(env.clone());
        }
        let state = container.state_as(super::record::Status::Created, 0);
        inside.start_hooks = Some((start, state));
    }

    let ours = |point: &str| {
        let args = ["nodectl", HOOKS_VERB, point, &hooks_input.to_string()].map(str::to_owned).to_vec();
        HookBuilder::default().path("/proc/self/exe").args(args).build()
    };
    let mut outside = vec![ours(DEVICES)?];
    if !runtime_hooks(&hooks).is_empty() {
        outside.push(ours(CREATE_RUNTIME)?);
    }

    let mut left = HooksBuilder::default().create_runtime(outside);
    if hooks.create_container().as_ref().is_some_and(|hooks| !hooks.is_empty()) {
        left = left.create_container(vec![ours(CREATE_CONTAINER)?]);
    }
    spec.set_hooks(Some(left.build()?));

    Ok(())
}

#[allow(deprecated)]
fn runtime_hooks(hooks: &Hooks) -> Vec<Hook> {
    [hooks.prestart(), hooks.create_runtime()].into_iter().flatten().flatten().cloned().collect()
}

/// The input of the hidden hook command: hooks by lifecycle point, the state without the pid, and the arguments
/// of [`devices::install`] and [`host_mounts::refuse_strays`].
pub(super) fn hooks_payload(spec: &Spec, container: &Container) -> Value {
    let hooks = spec.hooks().clone().unwrap_or_default();
    let has_terminal = spec.process().as_ref().and_then(Process::terminal).unwrap_or(false);
    // After step 2 of the lifecycle, and so `created` (runtime.md, "State"; as crun tells it).
    json!({
        CREATE_RUNTIME: runtime_hooks(&hooks),
        CREATE_CONTAINER: hooks.create_container(),
        "listed_devices": listed_devices(spec, &container.record.bundle),
        DEVICES: (&container.record.rootfs, has_terminal && devices::has_own(spec), host_mounts::named_in_proc(spec)),
        "state": container.state_as(super::record::Status::Created, 0),
    })
}

/// The devices of the specification that no folder bound below /dev has already.
fn listed_devices(spec: &Spec, bundle: &Path) -> Vec<LinuxDevice> {
    // Of two of one path the later counts.
    let devices = spec.linux().as_ref().and_then(|linux| linux.devices().clone()).unwrap_or_default();
    let is_last = |at: usize| devices[at + 1..].iter().all(|later| later.path() != devices[at].path());

    let bound: Vec<_> = spec.mounts().iter().flatten().filter_map(|mount| bound_dir(mount, bundle)).collect();
    let is_there = |device: &LinuxDevice| {
        let in_dir = |(place, source): &(PathBuf, PathBuf)| {
            device.path().strip_prefix(place).is_ok_and(|name| source.join(name).symlink_metadata().is_ok())
        };
        bound.iter().any(in_dir)
    };
    // /dev/ptmx is always a link to the container's own, though `podman --privileged` names the host's.
    let is_made = |at: &usize| {
        is_last(*at) && devices[*at].path() != Path::new("/dev/ptmx") && !is_there(&devices[*at])
    };
    (0..devices.len()).filter(is_made).map(|at| devices[at].clone()).collect()
}

/// Where a folder is bound below /dev, and which.
fn bound_dir(mount: &Mount, bundle: &Path) -> Option<(PathBuf, PathBuf)> {
    let place = mount.destination();
    let source = bundle.join(mount.source().as_ref()?);
    (is_bind(mount) && place.starts_with("/dev") && source.is_dir()).then(|| (place.clone(), source))
}

fn adapt_linux(linux: &mut Linux, record: &super::record::Record, user_namespace: Option<PathBuf>) {
    linux.set_cgroups_path(Some(record.cgroup.path.clone().into()));
    // runc's callers say `rslave` and mean `slave`.
    let plain = |propagation: &String| propagation.strip_prefix('r').unwrap_or(propagation).to_owned();
    linux.set_rootfs_propagation(linux.rootfs_propagation().as_ref().map(plain));

    if let Some(resources) = linux.resources_mut().as_mut().filter(|_| record.cgroup.layout == Layout::V1) {
        let exact = device_rules::exact(resources.devices().as_deref().unwrap_or_default()).ok();
        resources.set_devices(exact);
    }

    for namespace in linux.namespaces_mut().iter_mut().flatten() {
        if namespace.path().as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            namespace.set_path(None);
        }
        if namespace.typ() == LinuxNamespaceType::User && namespace.path().is_none() {
            namespace.set_path(user_namespace.clone());
        }
    }
}
