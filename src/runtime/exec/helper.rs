//! The helper process: joins a container and executes one command there.
//!
//! `nodectl exec-helper FOLDER PID START_TIME`, with a socket as standard input. One thread.
//! [`enter`](super::enter) joins the container; [`command`](super::command) reapplies its confinement.

use super::builtin::Builtin;
use super::client::{receive, send_order};
use super::command::{Command, Stopped, Streams, c_strings};
use super::enter::Target;
use super::{ExecConfig, Say, Word, oom, pty};
use crate::create::confine::{CapabilitySets, Confinement};
use crate::create::spec;
use crate::host::{apparmor, sys};
use crate::launch;
use crate::rootfs::rootdir::Root;
use crate::rootfs::users;
use crate::rootfs::users::Identity;
use crate::shim::protocol;
use crate::shim::{ORDER, take_stdin};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::Resource;
use nodectl_base::errors::chain;
use rustix::process::{WaitOptions, WaitStatus};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

/// Runs the hidden subcommand; `argv` holds its arguments.
pub fn main(argv: &[OsString]) -> ExitCode {
    let parsed = match argv {
        [dir, pid, start] => number(pid).zip(number(start)).map(|(pid, start)| (Path::new(dir), pid, start)),
        _ => None,
    };
    let Some((dir, pid, start_time)) = parsed else {
        eprintln!("this command is for internal use");
        return ExitCode::from(2);
    };
    assert_eq!(sys::thread_count(), 1, "this forks and joins namespaces: it must have one thread");

    // Done here, not by the node: spawning a static binary with a working directory needs a full fork.
    let away = std::env::set_current_dir("/").and_then(|()| take_stdin());
    let Ok(socket) = away else { return ExitCode::FAILURE };

    let mut socket = UnixStream::from(socket);
    let last = match run(&mut socket, dir, pid as i32, start_time) {
        Ok(code) => Say::Exited(code),
        Err(Stopped::Refused(refused)) => Say::Refused(refused),
        Err(Stopped::Failed(reason)) => Say::Failed(reason),
    };
    let _ = protocol::send(&mut socket, &Word { say: Some(last) });

    ExitCode::SUCCESS
}

fn number(text: &OsString) -> Option<u64> {
    text.to_str()?.parse().ok()
}

fn run(socket: &mut UnixStream, dir: &Path, pid: i32, start_time: u64) -> Result<i32, Stopped> {
    let (order, mut descriptors) = receive_order(socket).map_err(|e| format!("no order came: {e}"))?;
    let container = fs::read(dir.join(ORDER)).map_err(|_| "the container is gone".to_owned())?;
    let container: launch::ContainerConfig = serde_json::from_slice(&container)
        .map_err(|e| format!("could not read the container's order: {e}"))?;
    let mut target = Target::of_node(pid, start_time, container.id_base.is_some())?;
    if order.network_pid != 0 {
        target.enter_network_of(order.network_pid, order.network_start_time)?;
    }
    let into_group =
        |e: io::Error| Stopped::Failed(format!("could not enter the container's control group: {e}"));
    let group = container.cgroup.door().map_err(into_group)?;
    let score_error = |e: io::Error| format!("could not set the command's OOM score: {e}");
    let score = oom::Score::drop_protection().map_err(score_error)?;
    let _single_kills = (!order.is_probe).then(|| oom::SingleKills::begin(&container.cgroup));
    apparmor::enter_on_exec().map_err(|e| format!("could not select the AppArmor profile: {e}"))?;
    target.enter()?;

    let private = container.id_base.is_some();
    let root = Root::open(Path::new("/"), 0).map_err(|e| chain(&e))?;
    let user = if order.user.is_empty() { &container.user } else { &order.user };
    // Numeric ids need neither file, so an app cannot lock operators out by corrupting them.
    let is_named = user.split(':').any(|part| !part.is_empty() && part.parse::<u32>().is_err());
    let text = |path| match root.read(path) {
        Err(error) if is_named => Err(chain(&error)),
        found => Ok(found.unwrap_or_default()),
    };
    let identity = users::resolve(user, &text("etc/passwd")?, &text("etc/group")?, private)
        .map_err(|e| e.to_string())?;
    let builtin = Builtin::parse(&order.args, || {
        let [passwd, group] = ["etc/passwd", "etc/group"].map(|path| root.read(path).unwrap_or_default());
        users::resolve(&container.user, &passwd, &group, private).map_or((0, 0), |own| (own.uid, own.gid))
    });
    drop(root);
    let mut master = Vec::new();
    if order.terminal {
        let terminal = |e: io::Error| format!("could not make a terminal: {e}");
        let (ours, slave) = pty::open_pair().map_err(terminal)?;
        let size = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
        sys::resize(&ours, size(order.rows), size(order.columns)).map_err(terminal)?;
        let owner = rustix::process::Uid::from_raw(identity.uid);
        rustix::fs::fchown(&slave, Some(owner), None).map_err(|e| terminal(e.into()))?;
        let another = || slave.try_clone().map_err(terminal);
        descriptors = vec![another()?, another()?, another()?];
        master.push(ours);
    }
    let [stdin, stdout, stderr] =
        <[OwnedFd; 3]>::try_from(descriptors).map_err(|_| "no streams came".to_owned())?;
    let command = command(&order, &container, &identity)?;
    let (errors, errors_write) = sys::pipe().map_err(|e| format!("could not make a pipe: {e}"))?;
    if !order.is_probe {
        score.raise().map_err(score_error)?;
    }
    // SAFETY: this process has one thread, so its child may do whatever it could.
    let child = match unsafe { libc::fork() } {
        0 => {
            let streams = Streams { fds: [&stdin, &stdout, &stderr], is_terminal: order.terminal };
            // Only the child joins the cgroup: the helper must not count against its limits or be OOM-killed.
            let entered = group.enter().map_err(into_group);
            // SAFETY: only `errors_write` is used between this and `_exit`.
            let execute = |()| unsafe {
                match builtin {
                    Some(builtin) => command.run_builtin(builtin, &streams, &errors_write),
                    None => command.execute(Some(&streams), &errors_write),
                }
            };
            let error = match entered.map_or_else(|reason| reason, execute) {
                Stopped::Refused(refused) => Word { say: Some(Say::Refused(refused)) },
                Stopped::Failed(reason) => Word { say: Some(Say::Failed(reason)) },
            };
            let _ = rustix::io::write(&errors_write, &protocol::frame(&error));
            // SAFETY: ends the child without running what the parent registered.
            unsafe { libc::_exit(127) }
        }
        pid if pid > 0 => pid,
        _ => return Err(format!("could not fork: {}", io::Error::last_os_error()).into()),
    };
    score.restore();
    drop((stdin, stdout, stderr, errors_write));
    let mut error = Vec::new();
    let _ = fs::File::from(errors).read_to_end(&mut error);
    if !error.is_empty() {
        wait(child);
        return Err(match protocol::take::<Word>(&mut error) {
            Ok(Some(Word { say: Some(Say::Refused(refused)) })) => Stopped::Refused(refused),
            Ok(Some(Word { say: Some(Say::Failed(reason)) })) => Stopped::Failed(reason),
            _ => Stopped::Failed("it ended before it was executed".to_owned()),
        });
    }
    if let Err(error) = send_order(socket, &Word { say: Some(Say::Started(true)) }, &master) {
        // The container cannot end until this child is reaped, and the host's PID 1 may never reap an orphan.
        send_signal(child, libc::SIGKILL);
        wait(child);
        return Err(format!("the node is gone: {error}").into());
    }
    drop(master);
    Ok(watch(socket, child))
}

fn receive_order(socket: &UnixStream) -> io::Result<(ExecConfig, Vec<OwnedFd>)> {
    let (mut buffer, mut descriptors) = (Vec::new(), Vec::new());
    loop {
        if let Some(order) = protocol::take::<ExecConfig>(&mut buffer)? {
            return Ok((order, descriptors));
        }
        let bytes = receive(socket, &mut descriptors)?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buffer.extend_from_slice(&bytes);
    }
}

/// Builds the command, with the same confinement as the container's own processes.
fn command(
    order: &ExecConfig,
    container: &launch::ContainerConfig,
    identity: &Identity,
) -> Result<Command, String> {
    let mut env = container.env.to_vec();
    let extra = order.env.iter().filter_map(|entry| entry.split_once('='));
    for (name, value) in extra {
        env.retain(|(known, _)| known != name);
        env.push((name.to_owned(), value.to_owned()));
    }
    if order.terminal && !env.iter().any(|(name, _)| name == "TERM") {
        env.push(("TERM".to_owned(), "xterm".to_owned()));
    }

    let env = spec::environment(&env, identity, &container.hostname);
    let cwd = if order.cwd.is_empty() { &container.cwd } else { &order.cwd };
    Ok(Command {
        args: c_strings(&order.args)?,
        env: c_strings(&env)?,
        cwd: c_strings(std::slice::from_ref(cwd))?.remove(0),
        uid: identity.uid,
        gid: identity.gid,
        groups: identity.groups.clone(),
        umask: 0o022,
        // No core files, as for the container's own processes.
        rlimits: vec![(Resource::RLIMIT_CORE, 0, 0)],
        confinement: Confinement {
            // Root keeps the container's capabilities; other users get none.
            held: CapabilitySets::bounded(&spec::CAPABILITY_NUMBERS, identity.uid == 0),
            no_new_privileges: !(container.options.allow_setuid && container.id_base.is_some()),
            filters: container.seccomp.clone().into(),
        },
        keep_fds: 0,
        dies_with_parent: true,
    })
}

/// Forwards signals until the process exits; kills it if the node disconnects.
fn watch(socket: &UnixStream, child: i32) -> i32 {
    let Ok(pidfd) = sys::pidfd_open(child) else { return wait(child) };
    let mut buffer = Vec::new();
    let mut open = true;
    loop {
        let mut fds = vec![PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
        fds.extend(open.then(|| PollFd::new(socket.as_fd(), PollFlags::POLLIN)));
        if poll(&mut fds, PollTimeout::NONE).is_err() {
            continue;
        }

        let ready = |fd: Option<&PollFd<'_>>| fd.and_then(PollFd::any).unwrap_or(false);
        if ready(fds.first()) {
            return wait(child);
        }
        if !ready(fds.get(1)) {
            continue;
        }

        match receive(socket, &mut Vec::new()) {
            Ok(bytes) if !bytes.is_empty() => buffer.extend_from_slice(&bytes),
            _ => {
                open = false;
                send_signal(child, libc::SIGKILL);
            }
        }

        while let Ok(Some(word)) = protocol::take::<Word>(&mut buffer) {
            if let Some(Say::Signal(number)) = word.say {
                send_signal(child, number);
            }
        }
    }
}

fn send_signal(child: i32, number: i32) {
    // SAFETY: plain integers; the child is not yet reaped, so the pid is its.
    unsafe { libc::kill(child, number) };
}

/// Waits for a child and returns its exit status, or 128 plus the signal number if it was killed.
pub(crate) fn wait(child: i32) -> i32 {
    let pid = rustix::process::Pid::from_raw(child);
    loop {
        match rustix::process::waitpid(pid, WaitOptions::empty()) {
            Ok(Some((_, status))) => return code(status),
            Ok(None) | Err(rustix::io::Errno::INTR) => {}
            Err(_) => return 128 + libc::SIGKILL,
        }
    }
}

fn code(status: WaitStatus) -> i32 {
    status.exit_status().unwrap_or_else(|| 128 + status.terminating_signal().unwrap_or(libc::SIGKILL))
}
