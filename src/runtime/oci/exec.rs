//! `exec`: another process in a running container, confined as its first one is. Not
//! libcontainer's, which leaves it in the host's user namespace and without filters; the way in and
//! the confinement are those of a node's own `exec` ([`crate::exec`]).

use super::args::Exec;
use super::create::{PidFile, host_uid};
use super::descriptors::fill_descriptors;
use super::foreground::{Foreground, own_pipes};
use super::log::Log;
use super::record::{Container, Record, Status};
use super::{Error, adapt};
use crate::cgroup::{CgroupHandle, CgroupPath, Layout};
use crate::create::confine::{CapabilitySets, Confinement};
use crate::exec::command::{Command, Stopped, Streams, c_strings};
use crate::exec::enter::Target;
use crate::exec::{helper, pty};
use crate::host::sys;
use crate::seccomp::profile;
use crate::shim::protocol;
use nix::sys::resource::Resource;
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use oci_spec::runtime::{
    Capabilities, Capability, LinuxPersonalityDomain, PosixRlimit, PosixRlimitType, Process, Spec, User,
};
use std::fs::{self, File};
use std::io::{self, IoSlice, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Component, Path};
use std::process::ExitCode;

/// Runs it; its status, or success at once if it is to be left running.
pub(super) fn exec(root: &Path, args: &Exec, log: &Log) -> Result<ExitCode, Error> {
    assert_eq!(sys::thread_count(), 1, "it forks and joins namespaces: it must have one thread");
    fill_descriptors(args.preserve_fds)?;
    let container = Container::load(root, &args.id)?;
    let status = container.status();
    if status != Status::Running && !(args.ignore_paused && status == Status::Paused) {
        let reason =
            format!("cannot exec in container {}: it is {}, and not running", args.id, status.name());
        return Err(Error::Refused(reason));
    }
    let spec = container.spec()?;
    let process = process(args, &spec)?;
    let command = command(args, &process, &spec, &container)?;
    let outside = HostHandles::reach(args, &process)?;
    let (mut foreground, streams) = Foreground::new(args.detach || outside.has_terminal)?;
    let host_uid = host_uid(&spec, process.user().uid());
    own_pipes(streams.as_ref(), host_uid);
    let record = &container.record;
    let target = Target::of_bundle(record.pid, record.start_time).map_err(Error::Making)?;
    apply_from_outside(&process, spec.process().as_ref())?;
    let affinity = process.exec_cpu_affinity().as_ref();
    if let Some(initial) = affinity.and_then(|affinity| affinity.initial().as_deref()) {
        log.debug(&format!("affinity: {:#x}", run_on(initial)?));
    }
    let last = affinity.and_then(|affinity| affinity.cpu_affinity_final().as_deref());
    let group =
        Group::find(&container.record, &args.cgroup, last.map(cpus).transpose().map_err(Error::Refused)?)?;
    let personality = spec.linux().as_ref().and_then(|linux| linux.personality().clone());
    if personality.is_some_and(|it| it.domain() == LinuxPersonalityDomain::PerLinux32) {
        // SAFETY: a plain integer, PER_LINUX32 of linux/personality.h. The container's own process has it.
        unsafe { libc::personality(8) };
    }
    target.enter().map_err(Error::Making)?;

    let terminal = outside.has_terminal.then(|| terminal(&process)).transpose();
    let (master, slave) = terminal.map_err(|error| Error::io("make a terminal", error))?.unzip();
    let mut to_send = None;
    match (&outside.console, master) {
        (Some(console), Some(master)) => to_send = Some((console, master)),
        (None, Some(master)) => foreground.show(master, process.console_size().is_some())?,
        (_, None) => {}
    }
    let streams = match (&slave, &streams) {
        (Some(slave), _) => Some(Streams { fds: [slave; 3], is_terminal: true }),
        (None, Some(streams)) => Some(Streams { fds: streams.each_ref(), is_terminal: false }),
        (None, None) => None,
    };
    let pid = spawn(&command, streams, &group)?;
    if let Some(file) = outside.pid_file {
        file.write(pid)?;
    }
    if let Some((console, master)) = to_send {
        send(console, &master).map_err(|error| Error::io("hand over the terminal", error))?;
    }
    drop(slave);
    if args.detach {
        return Ok(ExitCode::SUCCESS);
    }
    Ok(ExitCode::from(u8::try_from(foreground.follow(pid)).unwrap_or(255)))
}

/// The process that is asked for: a file's, or a command as the container's own process.
fn process(args: &Exec, spec: &Spec) -> Result<Process, Error> {
    let mut process = match &args.process {
        Some(path) => serde_json::from_slice(&super::input::read(path)?)
            .map_err(|error| Error::Refused(format!("{} is no process: {error}", path.display())))?,
        None => {
            let mut process = spec.process().clone().unwrap_or_default();
            process.set_args(Some(args.command.clone())).set_terminal(Some(args.tty));
            process
        }
    };

    if let Some(cwd) = &args.cwd {
        process.set_cwd(cwd.into());
    }

    let mut env = process.env().clone().unwrap_or_default();
    env.extend(args.env.iter().cloned());
    process.set_env(Some(env));
    if args.no_new_privs {
        process.set_no_new_privileges(Some(true));
    }
    set_user(process.user_mut(), args)?;
    check(&process)?;

    Ok(process)
}

fn set_user(user: &mut User, args: &Exec) -> Result<(), Error> {
    if let Some(text) = &args.user {
        let (uid, gid) = text.split_once(':').unwrap_or((text, "0"));
        let number = |part: &str| {
            let wrong = format!("--user {text}: {part:?} is no number");
            part.parse::<u32>().map_err(|_| Error::Refused(wrong))
        };
        user.set_uid(number(uid)?).set_gid(number(gid)?);
    }

    if !args.additional_gids.is_empty() {
        user.set_additional_gids(Some(args.additional_gids.clone()));
    }
    Ok(())
}

fn check(process: &Process) -> Result<(), Error> {
    if process.args().as_ref().is_none_or(|args| args.first().is_none_or(String::is_empty)) {
        return Err(Error::Refused("there is no command to execute".into()));
    }
    if !process.cwd().is_absolute() {
        return Err(Error::Refused(format!("the working directory {:?} must be absolute", process.cwd())));
    }
    super::config::check_user(process.user()).map_err(Error::Refused)?;

    let others = [
        ("ioPriority", process.io_priority().is_some()),
        ("scheduler", process.scheduler().is_some()),
        ("selinuxLabel", process.selinux_label().as_ref().is_some_and(|label| !label.is_empty())),
    ];
    match others.iter().find(|(_, is_set)| *is_set) {
        Some((name, _)) => Err(Error::Refused(format!("process.{name} is not supported for exec"))),
        None => Ok(()),
    }
}

fn command(args: &Exec, process: &Process, spec: &Spec, container: &Container) -> Result<Command, Error> {
    let own = spec.process().as_ref();
    // Unset fields default to those of the container's own process, as in runc.
    let capabilities = process.capabilities().as_ref().or(own.and_then(|own| own.capabilities().as_ref()));
    let mut held = CapabilitySets::of(capabilities);
    for name in &args.cap {
        let unknown = |_| Error::Refused(format!("--cap: there is no capability {name:?}"));
        let capability: Capability = serde_json::from_value(name.clone().into()).map_err(unknown)?;
        held.add(&Capabilities::from([capability]));
    }

    let profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
    let filters = profile.map(profile::compile).transpose();
    if matches!(&filters, Ok(Some(filters)) if filters.notifies) {
        let reason = "exec is not supported in a container whose linux.seccomp has SCMP_ACT_NOTIFY: \
                   its agent has no part in it";
        return Err(Error::Refused(reason.into()));
    }

    let limits = process.rlimits().as_ref().or(own.and_then(|own| own.rlimits().as_ref()));
    let user = process.user();
    let mut env = process.env().clone().unwrap_or_default();
    if !env.iter().any(|entry| entry.starts_with("HOME=")) {
        env.push(format!("HOME={}", adapt::home(&container.record.rootfs, user.uid())));
    }

    let words = |list: &[String]| c_strings(list).map_err(Error::Refused);
    Ok(Command {
        args: words(process.args().as_ref().map_or(&[], Vec::as_slice))?,
        env: words(&last_of_each(env))?,
        cwd: words(&[process.cwd().display().to_string()])?.remove(0),
        uid: user.uid(),
        gid: user.gid(),
        groups: user.additional_gids().clone().unwrap_or_default(),
        umask: user.umask().unwrap_or(0o022),
        rlimits: limits.into_iter().flatten().map(limit).collect(),
        confinement: Confinement {
            held,
            no_new_privileges: process.no_new_privileges().unwrap_or(false),
            filters: filters.map_err(|error| Error::Refused(error.to_string()))?.unwrap_or_default(),
        },
        keep_fds: i32::try_from(args.preserve_fds).unwrap_or(0),
        dies_with_parent: false,
    })
}

/// Puts this process on the CPUs of a list such as `0-3,7`; the first 64 of them as a mask.
fn run_on(list: &str) -> Result<u64, Error> {
    let cpus = cpus(list).map_err(Error::Refused)?;
    set_affinity(&cpus).map_err(|error| Error::io(format!("run on the CPUs {list}"), error))?;
    Ok(cpus.iter().filter(|cpu| **cpu < 64).fold(0, |mask, cpu| mask | 1 << cpu))
}

fn set_affinity(cpus: &[usize]) -> io::Result<()> {
    let mut set = rustix::thread::CpuSet::new();
    cpus.iter().for_each(|cpu| set.set(*cpu));
    Ok(rustix::thread::sched_setaffinity(None, &set)?)
}

/// The numbers of a list as cpuset(7) has them.
pub(super) fn cpus(list: &str) -> Result<Vec<usize>, String> {
    let wrong = || format!("process.execCPUAffinity: {list:?} is no list of CPUs such as \"0-3,7\"");
    let number = |text: &str| text.trim().parse().ok().filter(|cpu| *cpu < rustix::thread::CpuSet::MAX_CPU);
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(number(first)?..=number(last)?).filter(|range| !range.is_empty())
    };
    let ranges: Option<Vec<_>> = list.split(',').map(range).collect();
    ranges.map(|ranges| ranges.into_iter().flatten().collect()).ok_or_else(wrong)
}

/// A later `NAME=value` wins over an earlier one.
fn last_of_each(env: Vec<String>) -> Vec<String> {
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    let mut kept: Vec<String> = Vec::with_capacity(env.len());
    for entry in env {
        kept.retain(|known| name(known) != name(&entry));
        kept.push(entry);
    }
    kept
}

pub(super) fn limit(limit: &PosixRlimit) -> (Resource, u64, u64) {
    use PosixRlimitType as Type;

    let resource = match limit.typ() {
        Type::RlimitCpu => Resource::RLIMIT_CPU,
        Type::RlimitFsize => Resource::RLIMIT_FSIZE,
        Type::RlimitData => Resource::RLIMIT_DATA,
        Type::RlimitStack => Resource::RLIMIT_STACK,
        Type::RlimitCore => Resource::RLIMIT_CORE,
        Type::RlimitRss => Resource::RLIMIT_RSS,
        Type::RlimitNproc => Resource::RLIMIT_NPROC,
        Type::RlimitNofile => Resource::RLIMIT_NOFILE,
        Type::RlimitMemlock => Resource::RLIMIT_MEMLOCK,
        Type::RlimitAs => Resource::RLIMIT_AS,
        Type::RlimitLocks => Resource::RLIMIT_LOCKS,
        Type::RlimitSigpending => Resource::RLIMIT_SIGPENDING,
        Type::RlimitMsgqueue => Resource::RLIMIT_MSGQUEUE,
        Type::RlimitNice => Resource::RLIMIT_NICE,
        Type::RlimitRtprio => Resource::RLIMIT_RTPRIO,
        Type::RlimitRttime => Resource::RLIMIT_RTTIME,
    };

    (resource, limit.soft(), limit.hard())
}

/// Host resources, opened before entering the container.
struct HostHandles {
    has_terminal: bool,
    /// The socket that receives the master; with `None`, the caller's terminal is used.
    console: Option<UnixStream>,
    pid_file: Option<PidFile>,
}

impl HostHandles {
    fn reach(args: &Exec, process: &Process) -> Result<Self, Error> {
        let has_terminal = process.terminal().unwrap_or(false);
        let console = match (&args.console_socket, has_terminal) {
            (Some(path), true) => {
                let wrap = |error| Error::io(format!("connect to {}", path.display()), error);
                Some(UnixStream::connect(path).map_err(wrap)?)
            }
            (None, true) if args.detach => {
                return Err(Error::Refused(
                    "a terminal needs --console-socket where nobody waits for the command".into(),
                ));
            }
            (Some(_), false) => return Err(Error::Refused("--console-socket needs a terminal".into())),
            (None, _) => None,
        };

        Ok(Self { has_terminal, console, pid_file: args.pid_file.as_deref().map(PidFile::at).transpose()? })
    }
}

/// Where the command is to run, found while paths lead there. The process that waits for it stays outside:
/// what the container may use is its own.
struct Group {
    /// The container's; on v1 it may have one below for some controllers.
    handles: Vec<CgroupHandle>,
    /// On the unified hierarchy a group with others below it may take no processes (cgroups(7), "no internal
    /// processes"): then the container's first process has made itself another, as systemd does, and that is the
    /// place, as for runc.
    or_else: Option<CgroupHandle>,
    /// The CPUs to run on from then on.
    cpus: Option<Vec<usize>>,
}

impl Group {
    fn find(record: &Record, below: &str, cpus: Option<Vec<usize>>) -> Result<Self, Error> {
        let group = &record.cgroup;
        let open_handle = |cgroup: &CgroupPath| {
            let wrap = |error| Error::io(format!("enter the control group {}", cgroup.path), error);
            cgroup.door().map_err(wrap)
        };
        let below = group_below(group, below)?;
        if let Some(below) = below.as_ref().filter(|_| group.layout == Layout::V2) {
            return Ok(Self { handles: vec![open_handle(below)?], or_else: None, cpus });
        }

        let handles =
            [Some(group), below.as_ref()].into_iter().flatten().map(open_handle).collect::<Result<_, _>>()?;
        let or_else = match group.layout {
            Layout::V1 => None,
            Layout::V2 => {
                let text = fs::read_to_string(format!("/proc/{}/cgroup", record.pid)).unwrap_or_default();
                let path = text.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
                let is_its = path.starts_with(&group.path) && path != group.path;
                is_its
                    .then(|| open_handle(&CgroupPath { layout: Layout::V2, path: path.to_owned() }))
                    .transpose()?
            }
        };

        Ok(Self { handles, or_else, cpus })
    }

    /// In the child.
    fn enter(&self) -> io::Result<()> {
        match (self.handles.iter().try_for_each(CgroupHandle::enter), &self.or_else) {
            (Err(error), Some(other)) if error.raw_os_error() == Some(libc::EBUSY) => other.enter()?,
            (entered, _) => entered?,
        }
        self.cpus.as_deref().map_or(Ok(()), set_affinity)
    }
}

/// The group that `--cgroup` names, counted from the container's; `None` is that one.
fn group_below(group: &CgroupPath, below: &str) -> Result<Option<CgroupPath>, Error> {
    let below = below.trim_matches('/');
    if below.is_empty() {
        return Ok(None);
    }

    let place = group.child(below);
    let is_below = Path::new(below).components().all(|part| matches!(part, Component::Normal(_)));
    match is_below && !place.dirs().is_empty() {
        true => Ok(Some(place)),
        false => Err(Error::Refused(format!("--cgroup {below}: the container has no such control group"))),
    }
}

/// Applies the inherited settings that go through the host's /proc. They default to the container's own.
fn apply_from_outside(process: &Process, own: Option<&Process>) -> Result<(), Error> {
    if let Some(score) = process.oom_score_adj().or(own.and_then(Process::oom_score_adj)) {
        fs::write("/proc/self/oom_score_adj", score.to_string())
            .map_err(|error| Error::io("set oom_score_adj", error))?;
    }
    let profile = |process: &Process| process.apparmor_profile().clone().filter(|name| !name.is_empty());
    let Some(profile) = profile(process).or_else(|| own.and_then(profile)) else { return Ok(()) };

    let file = ["/proc/self/attr/apparmor/exec", "/proc/self/attr/exec"];
    let file = file.iter().find(|path| Path::new(path).exists()).unwrap_or(&file[1]);
    fs::write(file, format!("exec {profile}"))
        .map_err(|error| Error::io(format!("set the AppArmor profile {profile}"), error))
}

/// A terminal of the container: (master, slave).
fn terminal(process: &Process) -> io::Result<(OwnedFd, OwnedFd)> {
    let (master, slave) = pty::open_pair()?;
    if let Some(size) = process.console_size() {
        let side = |n: u64| u16::try_from(n).unwrap_or(u16::MAX);
        sys::resize(&master, side(size.height()), side(size.width()))?;
    }
    let owner = rustix::process::Uid::from_raw(process.user().uid());
    rustix::fs::fchown(&slave, Some(owner), None)?;
    Ok((master, slave))
}

/// The process, once it is executed.
fn spawn(command: &Command, streams: Option<Streams<'_>>, group: &Group) -> Result<i32, Error> {
    let (errors, errors_write) = sys::pipe().map_err(|error| Error::io("make a pipe", error))?;
    // SAFETY: this process has one thread (`exec` has made sure, while it could), so its child may
    // do whatever it could.
    let pid = match unsafe { libc::fork() } {
        0 => {
            let entered =
                group.enter().map_err(|e| Stopped::Failed(format!("could not enter its control group: {e}")));
            // SAFETY: only `errors_write` is used between this and `_exit`.
            let execute = |()| unsafe { command.execute(streams.as_ref(), &errors_write) };
            let refused = match entered.map_or_else(|reason| reason, execute) {
                Stopped::Refused(refused) => refused,
                Stopped::Failed(reason) => crate::exec::Refused { status: 255, why: reason },
            };
            let _ = rustix::io::write(&errors_write, &protocol::frame(&refused));
            // SAFETY: ends the child without running what the parent registered.
            unsafe { libc::_exit(127) }
        }
        pid if pid > 0 => pid,
        _ => return Err(Error::io("fork", io::Error::last_os_error())),
    };
    drop(errors_write);

    let mut buffer = Vec::new();
    let _ = File::from(errors).read_to_end(&mut buffer);
    match protocol::take::<crate::exec::Refused>(&mut buffer) {
        Ok(None) if buffer.is_empty() => Ok(pid),
        Ok(Some(refused)) => {
            helper::wait(pid);
            Err(Error::Command { status: refused.status, why: words(&refused.why, refused.status) })
        }
        _ => {
            helper::wait(pid);
            Err(Error::Making("it ended before it was executed".into()))
        }
    }
}

/// With the words by which podman tells statuses 126 and 127.
fn words(reason: &str, status: i32) -> String {
    match status {
        127 => format!("the container {reason}: executable file not found in $PATH"),
        126 => format!("the container {reason}: permission denied"),
        _ => reason.to_owned(),
    }
}

/// As runc sends it: one message with the descriptor, and a name that nobody reads.
fn send(console: &UnixStream, master: &OwnedFd) -> io::Result<()> {
    let fds = [master.as_raw_fd()];
    let name = [IoSlice::new(b"/dev/pts/ptmx")];
    let rights = [ControlMessage::ScmRights(&fds)];
    sendmsg::<UnixAddr>(console.as_raw_fd(), &name, &rights, MsgFlags::empty(), None)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_list_parses_numbers_and_ranges() {
        assert_eq!(cpus("0"), Ok(vec![0]));
        assert_eq!(cpus("0-2,7"), Ok(vec![0, 1, 2, 7]));
        for wrong in ["", "a", "3-1", "1,", "0-99999"] {
            cpus(wrong).expect_err(wrong);
        }
    }

    #[test]
    fn last_value_of_a_duplicate_env_variable_wins() {
        let env = ["A=1", "B=2", "A=3=4"].map(str::to_owned).to_vec();
        assert_eq!(last_of_each(env), ["B=2", "A=3=4"]);
    }
}
