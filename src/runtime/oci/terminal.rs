//! Relays raw input and window size from the caller's terminal to the container's when there is no
//! --console-socket.

use super::Error;
use crate::exec::client::receive;
use crate::host::sys;
use rustix::termios::{OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// Receives the master of a container's terminal during creation.
pub(super) struct ConsoleSocket {
    listener: UnixListener,
    pub path: PathBuf,
}

impl ConsoleSocket {
    /// In the folder of containers, which is nobody else's.
    pub(super) fn new(root: &Path) -> Result<Self, Error> {
        let name = format!("~{}.terminal", std::process::id());
        let path = root.join(&name);
        let bind = || -> io::Result<UnixListener> {
            DirBuilder::new().recursive(true).mode(0o700).create(root)?;
            let _ = fs::remove_file(&path);
            // sockaddr_un has room for 107 bytes, and the path may be longer.
            let dir = File::open(root)?;
            let listener = UnixListener::bind(sys::fd_path(&dir).join(&name))?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        };

        let listener = bind().map_err(|error| Error::io("make a socket for the terminal", error))?;
        Ok(Self { listener, path })
    }

    /// Of a container that is created: it was sent before.
    pub(super) fn master(self) -> Result<OwnedFd, Error> {
        let receive = || -> io::Result<OwnedFd> {
            let (connection, _) = self.listener.accept()?;
            let mut descriptors = Vec::new();
            receive(&connection, &mut descriptors)?;
            descriptors.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
        };
        receive().map_err(|error| Error::io("receive the container's terminal", error))
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// A container's terminal, attached to the caller's.
pub(super) struct AttachedTerminal {
    pub master: OwnedFd,
    /// The first of the caller's streams that is a terminal, and how it was set.
    caller: Option<(OwnedFd, Termios)>,
}

impl AttachedTerminal {
    /// `has_size`: it was made with one. Until this is dropped the caller's terminal passes on what is typed as it
    /// is: it is echoed, and Ctrl-C understood, inside.
    pub(super) fn new(master: OwnedFd, has_size: bool) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&master, true)?;
        let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
        let caller = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()].into_iter().find(|fd| isatty(fd));
        let caller = match caller {
            Some(fd) => Some((fd.try_clone_to_owned()?, tcgetattr(fd)?)),
            None => None,
        };
        let shown = Self { master, caller };
        if !has_size {
            shown.resize();
        }

        if let Some((terminal, before)) = &shown.caller {
            let mut raw = before.clone();
            raw.make_raw();
            tcsetattr(terminal, OptionalActions::Now, &raw)?;
        }

        Ok(shown)
    }

    /// As the caller's is now.
    pub(super) fn resize(&self) {
        let size = self.caller.as_ref().and_then(|(terminal, _)| tcgetwinsize(terminal).ok());
        if let Some(size) = size.filter(|size| size.ws_row > 0 && size.ws_col > 0) {
            let _ = sys::resize(&self.master, size.ws_row, size.ws_col);
        }
    }
}

impl Drop for AttachedTerminal {
    fn drop(&mut self) {
        if let Some((terminal, before)) = &self.caller {
            let _ = tcsetattr(terminal, OptionalActions::Drain, before);
        }
    }
}
