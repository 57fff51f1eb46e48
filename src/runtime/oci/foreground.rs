//! Runs a container or command in the foreground, forwarding signals and terminal IO.
//!
//! The caller's terminal stays out of its reach: it could read what is typed there later, and outlive the
//! call that gave it away. runc has pipes for the same reason.

use super::Error;
use super::terminal::AttachedTerminal;
use crate::exec::helper;
use crate::host::sys;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The copy buffer's size, which is a pipe's default capacity.
const PIECE: usize = 64 << 10;
/// More than a terminal has on its way: 64 KiB and a line (drivers/tty/tty_buffer.c, `TTYB_DEFAULT_MEM_LIMIT`).
const TERMINAL_HOLDS: usize = 128 << 10;
/// How often it is looked whether somebody sits at the terminal again.
const LOOK_EVERY: u16 = 200;

/// A terminal with a pipe in its place; or one of the caller's streams, whatever it is, and the container's terminal.
struct Copied {
    is_input: bool,
    terminal: OwnedFd,
    /// Our end, or the master.
    pipe: OwnedFd,
}

/// Relays streams and signals between a caller and the container that it waits for.
#[derive(Default)]
pub(super) struct Foreground {
    copied: Vec<Copied>,
    shown: Option<AttachedTerminal>,
}

impl Foreground {
    /// With standard input, output and error for the container: this process's own, and pipes in the place of
    /// terminals. For one that is left alone, or has a terminal of its own, there is nothing to do.
    ///
    /// # Errors
    /// There are no descriptors left.
    pub(super) fn new(is_alone: bool) -> Result<(Self, Option<[OwnedFd; 3]>), Error> {
        if is_alone {
            return Ok((Self::default(), None));
        }

        let mut foreground = Self::default();
        let mut streams = || -> io::Result<[OwnedFd; 3]> {
            Ok([
                foreground.replace(io::stdin().as_fd().try_clone_to_owned()?, true)?,
                foreground.replace(io::stdout().as_fd().try_clone_to_owned()?, false)?,
                foreground.replace(io::stderr().as_fd().try_clone_to_owned()?, false)?,
            ])
        };
        let streams =
            streams().map_err(|error| Error::io("make pipes in the place of the terminal", error))?;
        Ok((foreground, Some(streams)))
    }

    /// Shows a terminal of the container, by its master, in the place of streams. `has_size`: as for [`AttachedTerminal`].
    ///
    /// # Errors
    /// There are no descriptors left, or the caller's terminal refuses.
    pub(super) fn show(&mut self, master: OwnedFd, has_size: bool) -> Result<(), Error> {
        let show = || -> io::Result<()> {
            let stdin = io::stdin().as_fd().try_clone_to_owned()?;
            let stdout = io::stdout().as_fd().try_clone_to_owned()?;
            for (is_input, terminal) in [(true, stdin), (false, stdout)] {
                self.copied.push(Copied { is_input, terminal, pipe: master.try_clone()? });
            }
            self.shown = Some(AttachedTerminal::new(master, has_size)?);
            Ok(())
        };

        show().map_err(|error| Error::io("show the container's terminal", error))
    }

    fn replace(&mut self, stream: OwnedFd, is_input: bool) -> io::Result<OwnedFd> {
        if !rustix::termios::isatty(&stream) {
            return Ok(stream);
        }
        let (read, write) = sys::pipe()?;
        let (theirs, pipe) = if is_input { (read, write) } else { (write, read) };
        rustix::io::ioctl_fionbio(&pipe, true)?;
        self.copied.push(Copied { is_input, terminal: stream, pipe });
        Ok(theirs)
    }

    /// Follows a child of this process to its end; its status. The container's ends of the pipes are to be its
    /// alone by now.
    pub(super) fn follow(self, pid: i32) -> i32 {
        let _ = pass_on(pid, self.copied, self.shown.as_ref());
        helper::wait(pid)
    }
}

/// Gives pipes to whom the container's user is on the host, so that it can open /dev/stdout again. From outside: a
/// user namespace may not know their owner. `None`: this process's own.
pub(super) fn own_pipes(streams: Option<&[OwnedFd; 3]>, host_uid: u32) {
    let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
    let own = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
    let streams = streams.map_or(own, |streams| streams.each_ref().map(AsFd::as_fd));
    // PIPEFS_MAGIC of linux/magic.h: not one that has a name, which is somebody's file.
    let is_pipe = |fd: &BorrowedFd<'_>| rustix::fs::fstatfs(fd).is_ok_and(|fs| fs.f_type == 0x5049_5045);
    for fd in streams.into_iter().filter(is_pipe) {
        let _ = rustix::fs::fchown(fd, Some(rustix::process::Uid::from_raw(host_uid)), None);
    }
}

/// Copies one piece from a pipe to its terminal; 0 at its end.
fn forward(copied: &Copied, most: usize) -> rustix::io::Result<usize> {
    let mut piece = vec![0; most.min(PIECE)];
    let length = match rustix::io::read(&copied.pipe, &mut piece) {
        // Nobody has the terminal open any more.
        Err(Errno::IO) => 0,
        other => other?,
    };

    let mut left = &piece[..length];
    while !left.is_empty() {
        match rustix::io::write(&copied.terminal, left) {
            Ok(written) => left = &left[written..],
            Err(Errno::INTR) => {}
            // Somebody else has set it so.
            Err(Errno::AGAIN) => {
                let _ =
                    poll(&mut [PollFd::new(copied.terminal.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE);
            }
            // Nobody looks any more: it is read all the same, so that its writer goes on.
            Err(_) => break,
        }
    }

    Ok(length)
}

/// Copies what is in the pipe now: what a process that was left running adds goes nowhere.
fn forward_rest(copied: &Copied) {
    let mut left = match rustix::termios::isatty(&copied.pipe) {
        true => TERMINAL_HOLDS,
        false => usize::try_from(rustix::io::ioctl_fionread(&copied.pipe).unwrap_or(0)).unwrap_or(0),
    };
    while left > 0 {
        match forward(copied, left) {
            Ok(length @ 1..) => left -= length,
            _ => return,
        }
    }
}

/// Terminal input that is not in the pipe yet.
struct PendingInput {
    copied: Copied,
    left: Vec<u8>,
}

impl PendingInput {
    /// Whoever reads from a terminal in the background of a shell is stopped by it, or told of an error.
    fn is_in_front(&self) -> bool {
        let group = rustix::termios::tcgetpgrp(&self.copied.terminal);
        // Of one that is not this session's there is no group, and everybody may read.
        group.map_or(true, |group| group == rustix::process::getpgrp())
    }

    /// Waits for the terminal, or with something in hand for room in the pipe.
    fn wanted(&self) -> PollFd<'_> {
        match self.left.is_empty() {
            true => PollFd::new(self.copied.terminal.as_fd(), PollFlags::POLLIN),
            false => PollFd::new(self.copied.pipe.as_fd(), PollFlags::POLLOUT),
        }
    }

    /// False at the end of either.
    fn go_on(&mut self) -> bool {
        if self.left.is_empty() {
            let mut piece = vec![0; 4096];
            match rustix::io::read(&self.copied.terminal, &mut piece) {
                Ok(0) => return false,
                Ok(length) => self.left = piece[..length].to_vec(),
                Err(Errno::INTR | Errno::AGAIN) => return true,
                Err(_) => return false,
            }
        }

        match rustix::io::write(&self.copied.pipe, &self.left) {
            Ok(written) => drop(self.left.drain(..written)),
            Err(Errno::INTR | Errno::AGAIN) => {}
            Err(_) => return false,
        }

        true
    }
}

/// Sends what this process is sent on to another, and copies, until that ends. It is to be waited for then.
///
/// In one thread: a process that has joined another pid namespace can start no more (clone(2), EINVAL).
fn pass_on(pid: i32, copied: Vec<Copied>, shown: Option<&AttachedTerminal>) -> io::Result<()> {
    let ended = sys::pidfd_open(pid)?;
    let mut set = SigSet::all();
    for keep in [Signal::SIGCHLD, Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGFPE, Signal::SIGILL] {
        set.remove(keep);
    }
    set.thread_block()?;

    let signals = SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let (typed, mut written): (Vec<_>, Vec<_>) = copied.into_iter().partition(|copied| copied.is_input);
    let mut typed = typed.into_iter().next().map(|copied| PendingInput { copied, left: Vec::new() });
    loop {
        let waits_for_front =
            typed.as_ref().is_some_and(|typed| typed.left.is_empty() && !typed.is_in_front());
        let mut all: Vec<PollFd<'_>> =
            [ended.as_fd(), signals.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN)).to_vec();
        all.extend(written.iter().map(|copied| PollFd::new(copied.pipe.as_fd(), PollFlags::POLLIN)));
        all.extend(typed.iter().filter(|_| !waits_for_front).map(PendingInput::wanted));

        let timeout = if waits_for_front { PollTimeout::from(LOOK_EVERY) } else { PollTimeout::NONE };
        match poll(&mut all, timeout) {
            Err(nix::errno::Errno::EINTR) => continue,
            other => other?,
        };

        let ready: Vec<bool> = all.iter().map(|fd| fd.any().unwrap_or(false)).collect();
        drop(all);
        while let Ok(Some(signal)) = signals.read_signal() {
            let number = signal.ssi_signo as i32;
            if let Some(shown) = shown.filter(|_| number == libc::SIGWINCH) {
                shown.resize();
                continue;
            }
            // These signals concern this process's own pipes and terminal, so they are not forwarded.
            if ![libc::SIGPIPE, libc::SIGTTIN, libc::SIGTTOU].contains(&number) {
                // SAFETY: plain integers; the process is not yet waited for, so the pid is its.
                unsafe { libc::kill(pid, number) };
            }
        }

        if ready.get(2 + written.len()) == Some(&true) {
            typed = typed.and_then(|mut typed| typed.go_on().then_some(typed));
        }
        if ready[0] {
            written.iter().for_each(forward_rest);
            return Ok(());
        }

        let mut ready = ready[2..].iter();
        written.retain(|copied| ready.next() != Some(&true) || !matches!(forward(copied, PIECE), Ok(0)));
    }
}
