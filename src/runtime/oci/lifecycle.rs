//! Operations on an existing container: start, kill, delete, pause, update and inspection. Source:
//! runtime-spec 1.2, runtime.md, "Operations" and "Lifecycle".

use super::args::{Delete, Kill, List, Ps, Run, Update};
use super::create::create;
use super::descriptors::kept_descriptors;
use super::foreground::Foreground;
use super::log::Log;
use super::record::{Container, Status, boot_id};
use super::terminal::ConsoleSocket;
use super::{Error, config, signal};
use crate::cgroup::CgroupPath;
use crate::create::bundle;
use crate::create::hooks;
use crate::host::sys;
use libcgroups::common::{
    AnyCgroupManager, CgroupConfig, CgroupManager, ControllerOpt, FreezerState, create_cgroup_manager,
};
use libcontainer::notify_socket::NotifySocket;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nodectl_base::errors::chain;
use oci_spec::runtime::LinuxResources;
use serde_json::{Value, json};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

/// How long a killed process may take to be gone: it may be stuck in the kernel.
const PATIENCE: Duration = Duration::from_secs(10);

pub(super) fn start(root: &Path, id: &str, log: &Log) -> Result<(), Error> {
    let mut container = Container::load(root, id)?;
    container.lock()?;
    if container.status() != Status::Created {
        return Err(wrong_status(&container, "start", "created"));
    }

    let spec = container.spec()?;
    // The one property that creating can do without and starting can't (config.md, "Process").
    if spec.process().is_none() {
        return Err(Error::Refused(format!("container {id} has no process: its config.json names none")));
    }

    let mut why_not = pipe(&container).map_err(|error| Error::io("open the pipe for the start", error))?;
    NotifySocket::new(bundle::start_socket(&container.file("lib"), id))
        .notify_container_start()
        .map_err(|error| Error::Making(chain(&error)))?;
    let reason = read_exec_error(&mut why_not).map_err(|error| Error::io("hear of the start", error))?;
    drop(why_not);

    // From here on it runs: its hooks may take their time, and call this command line.
    container.unlock();
    if !reason.is_empty() {
        // The startContainer hooks, or execve: the container is stopped (runtime.md, step 8).
        wait_for_end(&container);
        return Err(Error::Making(reason));
    }

    let poststart = container.hooks(oci_spec::runtime::Hooks::poststart);
    let state = container.state_as(Status::Running, container.record.pid);
    if config::is_only_warned(spec.version()) {
        hooks::run_all(&poststart, &state, |error| log.warn(&chain(error)));
        return Ok(());
    }

    hooks::run(&poststart, &state).or_else(|error| {
        end(&container)?;
        wait_for_end(&container);
        Err(Error::Making(chain(&error)))
    })
}

/// Its writing end is the container's until it executes.
fn pipe(container: &Container) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(container.file("start"))
}

/// Why it was not executed; empty when it was.
fn read_exec_error(pipe: &mut File) -> io::Result<String> {
    let mut text = Vec::new();
    loop {
        match poll(&mut [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        match pipe.read_to_end(&mut text) {
            Ok(_) => return Ok(String::from_utf8_lossy(&text).into_owned()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

fn wrong_status(container: &Container, verb: &str, wanted: &str) -> Error {
    let (id, status) = (&container.record.id, container.status().name());
    Error::Refused(format!("cannot {verb} container {id}: it is {status}, and not {wanted}"))
}

fn wait_for_end(container: &Container) {
    let deadline = Instant::now() + PATIENCE;
    let record = &container.record;
    while sys::is_alive(record.pid, record.start_time) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub(super) fn kill(root: &Path, args: &Kill) -> Result<(), Error> {
    let number = signal::parse(&args.signal)
        .ok_or_else(|| Error::Refused(format!("{:?} is no signal", args.signal)))?;
    let container = Container::load(root, &args.id)?;
    let status = container.status();

    // With --all there may be processes left of a container that shares its pid namespace.
    if matches!(status, Status::Stopped | Status::Creating) && !args.all {
        return Err(Error::Refused(format!(
            "cannot kill container {}: container not running (it is {})",
            args.id,
            status.name()
        )));
    }

    let record = &container.record;
    send(record.pid, record.start_time, number)?;
    if args.all {
        let others = record.cgroup.pids_but(&record.groups_before);
        for pid in others.into_iter().filter(|pid| *pid != record.pid) {
            send(pid, sys::start_time(pid).unwrap_or(0), number)?;
        }
    }

    if status == Status::Paused && number == libc::SIGKILL {
        // On cgroup v1, frozen processes cannot be killed.
        freeze(&container.record.cgroup, FreezerState::Thawed)?;
    }

    Ok(())
}

/// It may be gone already.
fn send(pid: i32, start_time: u64, number: i32) -> Result<(), Error> {
    match sys::send_signal(pid, start_time, number) {
        Err(error) if error.raw_os_error() != Some(libc::ESRCH) => {
            Err(Error::io(format!("signal process {pid}"), error))
        }
        _ => Ok(()),
    }
}

pub(super) fn delete(root: &Path, args: &Delete, log: &Log) -> Result<(), Error> {
    let locked = Container::load(root, &args.id).and_then(|mut container| {
        match args.force {
            // Whoever holds the lock may wait for its process, and then goes on.
            true => end(&container).and_then(|()| container.wait_to_lock())?,
            false => container.lock()?,
        }
        Ok(container)
    });
    // Gone already, or by somebody else while this waited.
    let container = match locked {
        Err(Error::Missing(_)) if args.force => return Ok(()),
        other => other?,
    };

    // The specification wants it to be stopped. Other runtimes delete one that was never started, too.
    let may_go = args.force || matches!(container.status(), Status::Stopped | Status::Created);
    if !may_go {
        return Err(wrong_status(&container, "delete", "stopped"));
    }

    remove(&container, log)
}

/// Kills its process, frozen or not, also of one that was not made to its end. A creation is told to
/// end, and undoes itself: a hook may hold it up for ever.
fn end(container: &Container) -> Result<(), Error> {
    let record = &container.record;
    if container.status() == Status::Creating {
        let (pid, start_time) = record.creator;
        return send(pid, start_time, libc::SIGTERM);
    }
    if record.boot == boot_id() && sys::is_alive(record.pid, record.start_time) {
        send(record.pid, record.start_time, libc::SIGKILL)?;
    }

    // On cgroup v1, frozen processes cannot be killed.
    match record.cgroup.is_frozen() {
        true => freeze(&record.cgroup, FreezerState::Thawed),
        false => Ok(()),
    }
}

/// Undoes what creating did, and tells the poststop hooks; what they fail at is only warned of.
fn remove(container: &Container, log: &Log) -> Result<(), Error> {
    let record = &container.record;
    let group = &record.cgroup;
    end(container)?;
    if record.boot == boot_id() {
        wait_for_end(container);
    }

    group
        .destroy_but(&record.groups_before, PATIENCE)
        .map_err(|error| Error::io(format!("remove the control group {}", group.path), error))?;
    record.unmount_root();

    let poststop = container.hooks(oci_spec::runtime::Hooks::poststop);
    let state = container.state_as(Status::Stopped, 0);
    fs::remove_dir_all(&container.dir)
        .map_err(|error| Error::io(format!("remove {}", container.dir.display()), error))?;
    hooks::run_all(&poststop, &state, |error| log.warn(&chain(error)));

    Ok(())
}

/// Create, start, wait, delete; the status of the container's process.
pub(super) fn run(root: &Path, args: &Run, log: &Log) -> Result<ExitCode, Error> {
    kept_descriptors(args.create.preserve_fds)?;
    let mut create_args = args.create.clone();
    let is_shown =
        !args.detach && create_args.console_socket.is_none() && config::wants_terminal(&create_args.bundle);
    let arrival = is_shown.then(|| ConsoleSocket::new(root)).transpose()?;
    if let Some(arrival) = &arrival {
        create_args.console_socket = Some(arrival.path.clone());
    }

    let (mut foreground, streams) = Foreground::new(args.detach || create_args.console_socket.is_some())?;
    let container = create(root, &create_args, streams, log)?;
    if let Some(arrival) = arrival {
        let has_size = container.spec()?.process().as_ref().is_some_and(|it| it.console_size().is_some());
        let shown = arrival.master().and_then(|master| foreground.show(master, has_size));
        shown.inspect_err(|_| drop(remove(&container, log)))?;
    }

    let id = &create_args.id;
    if let Err(error) = start(root, id, log) {
        let _ = remove(&container, log);
        return Err(error);
    }
    if args.detach {
        return Ok(ExitCode::SUCCESS);
    }

    let status = foreground.follow(container.record.pid);
    if !args.keep {
        remove(&container, log)?;
    }

    Ok(ExitCode::from(u8::try_from(status).unwrap_or(255)))
}

pub(super) fn pause(root: &Path, id: &str) -> Result<(), Error> {
    change(root, id, "pause", Status::Running, FreezerState::Frozen)
}

pub(super) fn resume(root: &Path, id: &str) -> Result<(), Error> {
    change(root, id, "resume", Status::Paused, FreezerState::Thawed)
}

fn change(root: &Path, id: &str, verb: &str, from: Status, to: FreezerState) -> Result<(), Error> {
    let mut container = Container::load(root, id)?;
    container.lock()?;
    if container.status() != from {
        return Err(wrong_status(&container, verb, from.name()));
    }
    freeze(&container.record.cgroup, to)
}

fn freeze(group: &CgroupPath, state: FreezerState) -> Result<(), Error> {
    manager(group)?.freeze(state).map_err(|error| Error::Making(chain(&error)))
}

fn manager(group: &CgroupPath) -> Result<AnyCgroupManager, Error> {
    let config = CgroupConfig {
        cgroup_path: group.path.clone().into(),
        systemd_cgroup: false,
        container_name: String::new(),
    };
    create_cgroup_manager(config).map_err(|error| Error::Making(chain(&error)))
}

pub(super) fn update(root: &Path, args: &Update) -> Result<(), Error> {
    let mut container = Container::load(root, &args.id)?;
    container.lock()?;
    if container.status() == Status::Stopped {
        return Err(wrong_status(&container, "update", "running"));
    }

    let mut resources = resources(args)?;
    // Rules for devices are the container's from its making.
    resources.set_devices(None);

    let options = ControllerOpt {
        resources: &resources,
        disable_oom_killer: false,
        oom_score_adj: None,
        freezer_state: None,
    };
    let group = &container.record.cgroup;
    manager(group)?.apply(&options).map_err(|error| Error::Making(chain(&error)))
}

/// The file's limits, with those of the command line over them.
fn resources(args: &Update) -> Result<LinuxResources, Error> {
    let mut value = match args.resources.as_deref() {
        None => json!({}),
        Some(path) => {
            let text = match path == Path::new("-") {
                true => super::input::read_stdin()?,
                false => super::input::read(path)?,
            };
            serde_json::from_slice(&text)
                .map_err(|error| Error::Refused(format!("{}: {error}", path.display())))?
        }
    };

    let given: [(&str, &str, Option<Value>); 9] = [
        ("memory", "limit", args.memory.map(Value::from)),
        ("memory", "reservation", args.memory_reservation.map(Value::from)),
        ("memory", "swap", args.memory_swap.map(Value::from)),
        ("cpu", "shares", args.cpu_shares.map(Value::from)),
        ("cpu", "quota", args.cpu_quota.map(Value::from)),
        ("cpu", "period", args.cpu_period.map(Value::from)),
        ("cpu", "cpus", args.cpuset_cpus.clone().map(Value::from)),
        ("cpu", "mems", args.cpuset_mems.clone().map(Value::from)),
        ("pids", "limit", args.pids_limit.map(Value::from)),
    ];

    for (group, name, new) in given {
        if let Some(new) = new {
            value[group][name] = new;
        }
    }

    serde_json::from_value(value).map_err(|error| Error::Refused(format!("the limits: {error}")))
}

pub(super) fn state(root: &Path, id: &str) -> Result<(), Error> {
    print(&Container::load(root, id)?.state())
}

pub(super) fn list(root: &Path, args: &List) -> Result<(), Error> {
    let all = Container::all(root);
    if args.format == "json" {
        return print(&Value::from(all.iter().map(Container::state).collect::<Vec<_>>()));
    }

    let mut text = String::new();
    if !args.quiet {
        text.push_str(&format!("{:<40} {:>8}  {:<9} {:<28} BUNDLE\n", "ID", "PID", "STATUS", "CREATED"));
    }

    for container in all {
        let (record, status) = (&container.record, container.status());
        let pid = if status == Status::Stopped { 0 } else { record.pid };
        match args.quiet {
            true => text.push_str(&format!("{}\n", record.id)),
            false => text.push_str(&format!(
                "{:<40} {pid:>8}  {:<9} {:<28} {}\n",
                record.id,
                status.name(),
                record.created,
                record.bundle.display()
            )),
        }
    }

    write_out(&text)
}

pub(super) fn ps(root: &Path, args: &Ps) -> Result<(), Error> {
    let pids = Container::load(root, &args.id)?.record.cgroup.pids();
    if args.format == "json" {
        return print(&Value::from(pids));
    }

    let mut ps = Command::new("ps");
    match args.options.is_empty() {
        true => ps.arg("-ef"),
        false => ps.args(&args.options),
    };

    let output = ps.output().map_err(|error| Error::io("run ps", error))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut lines = text.lines();
    let header = lines.next().unwrap_or_default();
    let column = header.split_whitespace().position(|name| name == "PID");
    let column = column.ok_or_else(|| Error::Refused("the output of ps has no column PID".into()))?;
    let is_its = |line: &&str| {
        let pid = line.split_whitespace().nth(column).and_then(|pid| pid.parse().ok());
        pid.is_some_and(|pid: i32| pids.contains(&pid))
    };
    let lines: Vec<&str> = std::iter::once(header).chain(lines.filter(is_its)).collect();
    write_out(&format!("{}\n", lines.join("\n")))
}

/// A configuration that runs a shell in `rootfs`: as runc writes it.
pub(super) fn spec(bundle: &Path) -> Result<(), Error> {
    let path = bundle.join("config.json");
    let file = OpenOptions::new().write(true).create_new(true).open(&path);
    file.and_then(|mut file| file.write_all(include_bytes!("spec.json")))
        .map_err(|error| Error::io(format!("write {}", path.display()), error))
}

pub(super) fn print(value: &Value) -> Result<(), Error> {
    write_out(&format!("{value:#}\n"))
}

fn write_out(text: &str) -> Result<(), Error> {
    io::stdout().write_all(text.as_bytes()).map_err(|error| Error::io("write the answer", error))
}
