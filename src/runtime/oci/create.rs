//! `create`: from a bundle to a container that waits, by the same way as a node's own
//! ([`bundle`](crate::bundle)).
//!
//! ```text
//!  oci create ── record, folder ── fork ─▶ maker: user namespace, adapted spec, libcontainer
//!      │                                     ├─ hooks: oci-hooks createRuntime, createContainer
//!      ◀── the container's own process shows itself: its pid is written down
//!      ◀──────────── pid, or why not ────────┘
//!      └ pid file, record, gone: the container's process goes to the nearest subreaper (conmon)
//! ```

use super::args::Create;
use super::descriptors::kept_descriptors;
use super::foreground::own_pipes;
use super::log::{Log, timestamp};
use super::record::{Container, Record, Status, boot_id, mount_of, refuse_taken};
use super::signal::BlockedSignals;
use super::{Error, adapt, config, propagation};
use crate::cgroup::device_filter;
use crate::cgroup::{self, CgroupPath, Layout};
use crate::create::bundle::{self, Bundle, Creator};
use crate::create::forked::{self, Maker};
use crate::create::hooks;
use crate::exec::helper;
use crate::host::sys;
use crate::rootfs::rootdir::{self, Root};
use crate::seccomp::Filters;
use crate::seccomp::profile;
use nix::sys::resource::{getrlimit, setrlimit};
use nodectl_base::errors::chain;
use oci_spec::runtime::{
    Linux, LinuxDeviceCgroup, LinuxDeviceType, LinuxIdMapping, LinuxNamespaceType, Spec,
};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Makes the container. `streams`: its standard input, output and error; `None`: this process's own.
pub(super) fn create(
    root: &Path,
    args: &Create,
    streams: Option<[OwnedFd; 3]>,
    log: &Log,
) -> Result<Container, Error> {
    refuse_taken(root, &args.id)?;
    let keep_fds = kept_descriptors(args.preserve_fds)?;
    let layout = cgroup::layout().map_err(|error| Error::io("look at the control groups", error))?;
    let bundle = fs::canonicalize(&args.bundle)
        .map_err(|error| Error::io(format!("open the bundle {}", args.bundle.display()), error))?;
    let config = config::load(&bundle, layout, log)?;
    let spec = config.spec;
    check_console(&spec, args.console_socket.is_some())?;

    let filters = compile(&spec)?;
    let host_uid = host_uid(&spec, spec.process().as_ref().map_or(0, |process| process.user().uid()));
    own_pipes(streams.as_ref(), host_uid);

    let rootfs = guarded_root(&spec, &bundle)?;
    let cgroup = CgroupPath { layout, path: cgroup_path(&spec, &args.id)? };
    check_group(&cgroup)?;

    let me = std::process::id() as i32;
    let record = Record {
        id: args.id.clone(),
        bundle,
        root_mount: if has_mounts_of_its_own(&spec) { None } else { mount_of(&rootfs) },
        rootfs,
        created: timestamp(SystemTime::now()),
        annotations: spec.annotations().clone().unwrap_or_default().into_iter().collect(),
        groups_before: cgroup.dirs(),
        cgroup,
        pid: 0,
        start_time: 0,
        boot: boot_id(),
        is_made: false,
        creator: (me, sys::start_time(me).unwrap_or(0)),
    };

    let mut container = Container::make(root, record, &config.text)?;
    let others = sys::children();
    let signals = BlockedSignals::new().map_err(|error| Error::io("hold back signals", error))?;
    let made = fork_and_make(&mut container, spec, filters, keep_fds, (args, streams), &signals);
    made.inspect_err(|_| undo(&container, &others, log))?;
    container.unlock();

    Ok(container)
}

fn has_mounts_of_its_own(spec: &Spec) -> bool {
    let namespaces = spec.linux().as_ref().and_then(|linux| linux.namespaces().as_ref());
    namespaces.into_iter().flatten().any(|namespace| namespace.typ() == LinuxNamespaceType::Mount)
}

/// The cgroup must be empty, because all its processes are killed with the container.
fn check_group(group: &CgroupPath) -> Result<(), Error> {
    match group.pids().len() {
        0 => Ok(()),
        count => Err(Error::Refused(format!(
            "linux.cgroupsPath: the control group {} is not empty: it has {count} processes",
            group.path
        ))),
    }
}

fn fork_and_make(
    container: &mut Container,
    spec: Spec,
    filters: Filters,
    keep_fds: i32,
    (args, streams): (&Create, Option<[OwnedFd; 3]>),
    signals: &BlockedSignals,
) -> Result<(), Error> {
    let devices = device_rules(&spec);
    let waits_for_memory = waits_for_memory(&spec);
    let agent = filters.notifies.then(|| Agent::of(&spec));
    let wrap = |error| Error::io("fork", error);
    let (ours, its) = UnixStream::pair().map_err(wrap)?;
    rustix::net::sockopt::set_socket_passcred(&ours, true).map_err(|error| wrap(error.into()))?;

    let me = sys::pidfd_open(std::process::id() as i32).map_err(wrap)?;
    let copy = its.try_clone().map_err(wrap)?;
    let maker = forked::fork(|| {
        sys::die_with(&me).map_err(wrap)?;
        signals.let_through();
        container.leave_lock();
        sys::close_copy(ours.as_raw_fd());
        sys::close_copy(its.as_raw_fd());
        make(container, spec, filters, keep_fds, Creator::new(copy.into()), (args, streams))
    })
    .map_err(wrap)?;

    drop(its);
    let pid = follow(&maker, container, ours.into(), agent.as_ref(), signals)?;
    maker.wait();
    container.record.pid = pid;
    container.record.start_time = sys::start_time(pid).unwrap_or(0);
    container.record.is_made = true;

    let group = &container.record.cgroup;
    // Nothing has run in it yet: its process waits for the start.
    match group.layout {
        Layout::V2 => device_filter::attach(&devices, &group.file("", "")),
        Layout::V1 => deny_console(&devices, group),
    }
    .map_err(|error| Error::io("set the rules for devices", error))?;
    if group.layout == Layout::V1 && waits_for_memory {
        fs::write(group.file("memory", "memory.oom_control"), "1")
            .map_err(|error| Error::io("keep the kernel from killing for want of memory", error))?;
    }

    container.write().map_err(|error| Error::io("write the container's state", error))?;
    if let Some(path) = &args.pid_file {
        PidFile::at(path)?.write(pid)?;
    }
    match signals.one_waits() {
        true => Err(Error::Making(INTERRUPTED.into())),
        false => Ok(()),
    }
}

const INTERRUPTED: &str = "interrupted by a signal";

/// `disableOOMKiller`: what finds no memory stands still and is not killed (cgroup v1, memory.txt, 10).
fn waits_for_memory(spec: &Spec) -> bool {
    let resources = spec.linux().as_ref().and_then(|linux| linux.resources().as_ref());
    let memory = resources.and_then(|resources| resources.memory().as_ref());
    memory.and_then(|memory| memory.disable_oom_killer()).unwrap_or(false)
}

/// libcgroups lets every container write to the host's console, /dev/console outside, and here as on v2 nobody
/// has that who does not ask for it.
fn deny_console(rules: &[LinuxDeviceCgroup], group: &CgroupPath) -> io::Result<()> {
    let file = group.file("devices", "devices.deny");
    let denied: String = ['r', 'w'].into_iter().filter(|letter| !allows_console(rules, *letter)).collect();
    match !file.exists() || denied.is_empty() {
        true => Ok(()),
        false => fs::write(file, format!("c 5:1 {denied}")),
    }
}

/// The last rule that is about it decides (config-linux.md, "Allowed Device list").
fn allows_console(rules: &[LinuxDeviceCgroup], letter: char) -> bool {
    let is_about = |rule: &&LinuxDeviceCgroup| match rule.typ().unwrap_or_default() {
        LinuxDeviceType::A => true,
        LinuxDeviceType::C => {
            rule.major().is_none_or(|major| major == 5)
                && rule.minor().is_none_or(|minor| minor == 1)
                && rule.access().as_ref().is_none_or(|access| access.is_empty() || access.contains(letter))
        }
        _ => false,
    };

    rules.iter().rfind(is_about).is_some_and(LinuxDeviceCgroup::allow)
}

/// Waits for the maker's word, and writes the pid down as soon as the container's process shows
/// itself: should this process be killed from then on, the next call finds it.
fn follow(
    maker: &Maker,
    container: &mut Container,
    socket: OwnedFd,
    agent: Option<&Agent>,
    signals: &BlockedSignals,
) -> Result<i32, Error> {
    let mut socket = Some(socket);
    loop {
        let beside: Vec<_> = std::iter::once(signals.as_fd()).chain(socket.iter().map(AsFd::as_fd)).collect();
        match maker.wait_beside(&beside).map_err(|error| Error::io("wait for the maker", error))? {
            None => return maker.read_result().map_err(|reason| Error::Making(plain(&reason))),
            Some(0) => return Err(Error::Making(INTERRUPTED.into())),
            Some(_) => {
                if let Some(socket) = socket.take() {
                    meet(container, &socket)
                        .map_err(|error| Error::io("meet the container's process", error))?;
                    agent.map_or(Ok(()), |agent| agent.notify(container, &socket))?;
                }
            }
        }
    }
}

/// At the socket's end there is none: the maker tells why.
fn meet(container: &mut Container, socket: &OwnedFd) -> io::Result<()> {
    let Some(pid) = sys::receive_pid(socket)? else { return Ok(()) };
    container.record.pid = pid;
    container.record.start_time = sys::start_time(pid).unwrap_or(0);
    container.write()?;
    rustix::io::write(socket, b"x")?;
    Ok(())
}

/// The seccomp agent, which decides the system calls of a profile with SCMP_ACT_NOTIFY.
struct Agent {
    path: PathBuf,
    metadata: Option<String>,
}

impl Agent {
    fn of(spec: &Spec) -> Self {
        let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
        Self {
            path: profile.and_then(|profile| profile.listener_path().clone()).unwrap_or_default(),
            metadata: profile.and_then(|profile| profile.listener_metadata().clone()),
        }
    }

    /// Sends it the descriptor by which it hears of them, with the "Container Process State" of
    /// config-linux.md. Where the container's process has ended before, its maker tells why.
    fn notify(&self, container: &Container, socket: &OwnedFd) -> Result<(), Error> {
        let pid = container.record.pid;
        let hand_over = || {
            let mut number = [0; size_of::<RawFd>()];
            if rustix::io::read(socket, &mut number)? < number.len() {
                return Ok(());
            }

            let listener = sys::take_descriptor(&sys::pidfd_open(pid)?, RawFd::from_ne_bytes(number))?;
            let mut state = serde_json::json!({
                "ociVersion": super::record::SPEC_VERSION,
                "fds": ["seccompFd"],
                "pid": pid,
                "state": container.state_as(Status::Creating, pid),
            });
            if let Some(metadata) = &self.metadata {
                state["metadata"] = metadata.as_str().into();
            }

            let agent = UnixStream::connect(&self.path)?;
            sys::send_descriptor(&agent, state.to_string().as_bytes(), &listener)?;
            rustix::io::write(socket, b"x").map(drop).map_err(io::Error::from)
        };

        let operation = format!("tell the agent of linux.seccomp at {}", self.path.display());
        hand_over().map_err(|error| Error::io(operation, error))
    }
}

/// Whom a user of the container is outside, where the configuration says so.
pub(super) fn host_uid(spec: &Spec, uid: u32) -> u32 {
    let mappings = spec.linux().as_ref().and_then(|linux| linux.uid_mappings().as_ref());
    let within = |mapping: &&LinuxIdMapping| {
        uid.checked_sub(mapping.container_id()).is_some_and(|offset| offset < mapping.size())
    };
    let mapping = mappings.into_iter().flatten().find(within);
    mapping.map_or(uid, |mapping| mapping.host_id() + (uid - mapping.container_id()))
}

/// The host ids of the container's root user, who owns new files in the root file system.
fn owner(spec: &Spec) -> (u32, u32) {
    let groups = spec.linux().as_ref().and_then(|linux| linux.gid_mappings().as_ref());
    let root = groups.into_iter().flatten().find(|mapping| mapping.container_id() == 0);
    (host_uid(spec, 0), root.map_or(0, LinuxIdMapping::host_id))
}

/// /dev, and the working folder: as other runtimes do, since images name one that they don't have. Where that fails, it
/// is told when the container's process can't enter it. With a user namespace also what is to be mounted over: its root
/// may write nothing to a folder that is the host's.
fn make_dirs(spec: &Spec, record: &Record) {
    let make =
        |path: &str| drop(Root::of(&record.rootfs, owner(spec)).and_then(|root| root.ensure_dir(path)));
    make("/dev");

    let linux = spec.linux().as_ref();
    let mut namespaces = linux.and_then(|linux| linux.namespaces().as_ref()).into_iter().flatten();
    if namespaces.any(|namespace| namespace.typ() == LinuxNamespaceType::User) {
        let mut above: Vec<&PathBuf> = Vec::new();
        for mount in spec.mounts().iter().flatten() {
            let destination = mount.destination();
            let is_dir = |source: &PathBuf| record.bundle.join(source).is_dir();
            let is_file = config::is_bind(mount) && !mount.source().as_ref().is_some_and(is_dir);
            let is_hidden = above.iter().any(|above| destination.starts_with(above));
            if let Some(path) = destination.to_str().filter(|_| !is_file && !is_hidden) {
                make(path);
            }
            above.push(destination);
        }
    }

    let Some(process) = spec.process() else { return };
    let is_hidden =
        spec.mounts().iter().flatten().any(|mount| process.cwd().starts_with(mount.destination()));
    if let Some(path) = process.cwd().to_str().filter(|_| !is_hidden) {
        make(path);
    }
}

/// A user namespace may raise no hard limit, so the container gets them from here. Who may not either is told when they
/// are set.
fn raise_limits(spec: &Spec) {
    let limits = spec.process().as_ref().and_then(|process| process.rlimits().as_ref());
    for (resource, _, hard) in limits.into_iter().flatten().map(super::exec::limit) {
        let held = getrlimit(resource);
        let _ = held.map(|(soft, held)| (hard > held).then(|| setrlimit(resource, soft, hard)));
    }
}

fn device_rules(spec: &Spec) -> Vec<LinuxDeviceCgroup> {
    let resources = spec.linux().as_ref().and_then(|linux| linux.resources().as_ref());
    resources.and_then(|resources| resources.devices().clone()).unwrap_or_default()
}

/// On v1 the container's process is also in its own group of systemd's tree, and of the unified one of a hybrid host,
/// where libcgroups leaves it with its caller: it would end with the unit that the caller is of. They limit nothing, so
/// it does without where that fails.
fn join_trees_without_limits(group: &CgroupPath) {
    let trees = ["systemd", "unified"].into_iter().filter(|_| group.layout == Layout::V1);
    for tree in trees.filter(|tree| CgroupPath::root(Layout::V1).file(tree, "cgroup.procs").exists()) {
        let made = fs::create_dir_all(group.file(tree, ""));
        let _ = made.and_then(|()| fs::write(group.file(tree, "cgroup.procs"), "0"));
    }
}

/// In the maker. The container's own process is not its child but ours.
fn make(
    container: &Container,
    mut spec: Spec,
    filters: Filters,
    keep_fds: i32,
    creator: Creator,
    (args, streams): (&Create, Option<[OwnedFd; 3]>),
) -> Result<i32, Error> {
    make_dirs(&spec, &container.record);
    raise_limits(&spec);
    join_trees_without_limits(&container.record.cgroup);
    let user_namespace = new_user_namespace(&spec)?;
    let path = user_namespace.as_ref().map(sys::fd_path);

    // It lives until this process ends, with the hooks that it is for.
    let hooks_input = sys::inherited_text(&adapt::hooks_payload(&spec, container).to_string())
        .map_err(|error| Error::io("hand over the hooks", error))?;
    let inside = adapt::adapt(&mut spec, container, path, hooks_input.as_raw_fd(), !args.no_new_keyring)
        .map_err(|error| Error::Making(error.to_string()))?;
    let _mounts = propagation::prepare(&mut spec, &container.record.rootfs, &container.file("sources"))
        .map_err(|error| Error::io("keep volumes that are not shared from the host", error))?;

    // Both ends: nobody else has it open until the start.
    let executing = OpenOptions::new()
        .read(true)
        .write(true)
        .open(container.file("start"))
        .map_err(|error| Error::io("open the pipe for the start", error))?;

    let console = args.console_socket.as_deref().map(std::path::absolute).transpose();
    let console = console.map_err(|error| Error::io("find the console socket", error))?;
    let bundle = Bundle {
        id: &container.record.id,
        dir: &container.file("bundle"),
        state: &container.file("lib"),
        streams,
        console_socket: console.as_deref(),
        no_pivot: args.no_pivot,
        keep_fds,
        filters,
        inside,
        executing: executing.into(),
        watch: None,
        creator: Some(creator),
    };

    bundle::make(spec, bundle).map_err(|error| Error::Making(chain(&error)))
}

/// Cleans up after a failed create: removes the processes, cgroups and directory, and runs the poststop hooks
/// (runtime.md, "Lifecycle", steps 4 to 6 and 13).
fn undo(container: &Container, others: &[i32], log: &Log) {
    // Its makers and its own process are children of this one.
    for child in sys::children().into_iter().filter(|child| !others.contains(child)) {
        // SAFETY: plain integers; it is not yet waited for, so the pid is its.
        unsafe { libc::kill(child, libc::SIGKILL) };
        helper::wait(child);
    }

    let record = &container.record;
    let _ = record.cgroup.destroy_but(&record.groups_before, Duration::from_secs(2));
    record.unmount_root();

    let poststop = container.hooks(oci_spec::runtime::Hooks::poststop);
    let state = container.state_as(Status::Stopped, 0);
    hooks::run_all(&poststop, &state, |error| log.warn(&chain(error)));
    let _ = fs::remove_dir_all(&container.dir);
}

/// libcontainer's chain of causes, without the parts that say nothing.
fn plain(reason: &str) -> String {
    let noise = [
        "could not create the container: ",
        "failed to create container: ",
        "received unexpected message: ExecFailed(\"failed to prepare rootfs\"), expected: HookRequest: ",
        "exec process failed with error error in executing process : ",
    ];
    noise.iter().fold(reason.to_owned(), |text, part| text.replacen(part, "", 1))
}

fn compile(spec: &Spec) -> Result<Filters, Error> {
    let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
    let compiled = profile.map(profile::compile).transpose();
    Ok(compiled.map_err(|error| Error::Refused(error.to_string()))?.unwrap_or_default())
}

pub(super) fn check_console(spec: &Spec, has_socket: bool) -> Result<(), Error> {
    let wants = spec.process().as_ref().and_then(|process| process.terminal()).unwrap_or(false);
    match (wants, has_socket) {
        (true, false) => Err(Error::Refused("process.terminal needs --console-socket".into())),
        (false, true) => Err(Error::Refused("--console-socket needs process.terminal".into())),
        _ => Ok(()),
    }
}

/// The root, with nothing at its /proc, /sys and /dev that leads elsewhere (CVE-2026-41579).
fn guarded_root(spec: &Spec, bundle: &Path) -> Result<PathBuf, Error> {
    let path = spec.root().as_ref().map(|root| bundle.join(root.path())).unwrap_or_default();
    let missing = |error| Error::io(format!("open the root {}", path.display()), error);
    let path = fs::canonicalize(&path).map_err(missing)?;
    if path == Path::new("/") {
        return Err(Error::Refused(
            "root.path is the host's own root: bind it to a folder, and name that".into(),
        ));
    }

    let places = || spec.mounts().iter().flatten().map(|mount| mount.destination());
    let shows_dev =
        places().find(|place| place.starts_with("/dev")).is_none_or(|first| first != Path::new("/dev"));
    let guard = || Root::open(&path, 0)?.refuse_links(shows_dev);

    // In the words of other runtimes first: their callers look for them.
    let refused = |reason| {
        Error::Refused(format!("/proc, /sys and /dev must be mounted on ordinary directory: {reason}"))
    };
    guard().map_err(|error| refused(chain(&error)))?;

    let detour = |error| {
        let reason = chain(&error);
        Error::Refused(match &error {
            rootdir::Error::MountPoint { path, leads_to } => match leads_to.as_str() {
                "/" => format!("{path} is on the top of rootfs: {reason}"),
                "/proc" => format!("{path} cannot be mounted because it is not of type proc: {reason}"),
                _ => format!("{path} cannot be mounted because it is inside {leads_to}: {reason}"),
            },
            _ => reason,
        })
    };

    let opened = Root::open(&path, 0).map_err(detour)?;
    let covered_from = places().position(|place| place == Path::new("/dev")).unwrap_or(usize::MAX);
    places()
        .enumerate()
        .try_for_each(|(at, place)| opened.refuse_detour(place, at <= covered_from))
        .map_err(detour)?;

    Ok(path)
}

/// Where its control groups are. A relative path is below a group of ours (config-linux.md,
/// "Cgroups Path": "relative to a runtime-determined location").
fn cgroup_path(spec: &Spec, id: &str) -> Result<String, Error> {
    let requested = spec.linux().as_ref().and_then(|linux| linux.cgroups_path().clone());
    let path = requested.filter(|path| !path.as_os_str().is_empty()).unwrap_or_else(|| PathBuf::from(id));
    if path.components().any(|part| matches!(part, Component::ParentDir)) {
        return Err(Error::Refused(format!("linux.cgroupsPath {path:?} leads out of its place")));
    }

    let path = Path::new(OUR_GROUP).join(path);
    if path == Path::new("/") {
        return Err(Error::Refused("linux.cgroupsPath is the root of all control groups".into()));
    }

    Ok(path.display().to_string())
}

/// The control group for containers whose path is relative, or not given. It stays: a container may be
/// about to be made in it whenever another is removed.
const OUR_GROUP: &str = "/nodectl-oci";

/// The user namespace that the specification wants made, if any.
fn new_user_namespace(spec: &Spec) -> Result<Option<OwnedFd>, Error> {
    let Some(linux) = spec.linux() else { return Ok(None) };
    let is_new = |namespace: &oci_spec::runtime::LinuxNamespace| {
        namespace.typ() == LinuxNamespaceType::User
            && namespace.path().as_ref().is_none_or(|path| path.as_os_str().is_empty())
    };
    if !linux.namespaces().iter().flatten().any(is_new) {
        return Ok(None);
    }

    let (uids, gids) = mappings(linux)?;
    let made = rootdir::user_namespace_of(&uids, &gids, host_uid(spec, 0));
    made.map(Some).map_err(|error| Error::Making(chain(&error)))
}

/// As the kernel takes them: lines of the first id inside, the first outside, and how many.
fn mappings(linux: &Linux) -> Result<(String, String), Error> {
    let text = |mappings: &Option<Vec<LinuxIdMapping>>, name: &str| {
        let line = |m: &LinuxIdMapping| format!("{} {} {}\n", m.container_id(), m.host_id(), m.size());
        match mappings.as_ref().filter(|mappings| !mappings.is_empty()) {
            Some(mappings) => Ok(mappings.iter().map(line).collect::<String>()),
            None => Err(Error::Refused(format!("linux.{name} is missing: a user namespace needs it"))),
        }
    };
    Ok((text(linux.uid_mappings(), "uidMappings")?, text(linux.gid_mappings(), "gidMappings")?))
}

/// A file for a pid, open: by the time that there is one, this process may be in a user namespace
/// that may write nowhere, and the path out of reach. It is empty until then.
pub(super) struct PidFile(File);

impl PidFile {
    pub(super) fn at(path: &Path) -> Result<Self, Error> {
        let wrap = |error| Error::io(format!("open the pid file {}", path.display()), error);
        File::create(path).map(Self).map_err(wrap)
    }

    pub(super) fn write(mut self, pid: i32) -> Result<(), Error> {
        let written = io::Write::write_all(&mut self.0, pid.to_string().as_bytes());
        written.map_err(|error| Error::io("write the pid file", error))
    }
}
