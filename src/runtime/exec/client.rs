//! The node's end of an exec: streams, resize, signals, the exit status.

use super::pty::Master;
use super::{ExecConfig, Refused, Say, Word};
use crate::host::exe::SealedExe;
use crate::host::sys;
use crate::shim::protocol;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;

/// The capacity of a command's standard input and output. Each piece that the node relays wakes three processes, so
/// this is four times the default.
pub const PIPE_BYTES: usize = 256 << 10;

/// A command to run in a container.
#[derive(Clone, Debug, Default)]
pub struct ExecSpec {
    pub command: Vec<String>,
    /// Overrides the container's environment.
    pub env: Vec<(String, String)>,
    /// `None`: the image's user.
    pub user: Option<String>,
    /// `None`: the image's working directory.
    pub cwd: Option<String>,
    /// (rows, columns); `None` is three pipes and no terminal.
    pub terminal: Option<(u16, u16)>,
}

/// Why a command does not run.
#[derive(Debug)]
pub enum OpenError {
    /// The command is missing or not executable; carries a shell-style message and status.
    Refused {
        status: i32,
        why: String,
    },
    Failed(String),
}

impl From<String> for OpenError {
    fn from(reason: String) -> Self {
        OpenError::Failed(reason)
    }
}

pub type Input = Box<dyn AsyncWrite + Send + Unpin>;
pub type Output = Box<dyn AsyncRead + Send + Unpin>;

/// A process in a container. Dropping it kills the process.
pub struct ExecSession {
    socket: UnixStream,
    buffer: Vec<u8>,
    master: Option<Master>,
    stdin: Option<Input>,
    stdout: Option<Output>,
    stderr: Option<Output>,
    status: Option<i32>,
}

impl ExecSession {
    /// Executes the command; returns when it runs, or with the reason why it doesn't.
    /// `network`: the pid and start time of a container whose network it joins.
    pub async fn open(
        exe: &SealedExe,
        dir: &Path,
        pid: i32,
        start_time: u64,
        network: Option<(i32, u64)>,
        spec: ExecSpec,
        is_probe: bool,
    ) -> Result<Self, OpenError> {
        if spec.command.is_empty() {
            return Err("no command was given".to_owned().into());
        }
        let text = |error: io::Error| error.to_string();
        let (ours, its) = std::os::unix::net::UnixStream::pair().map_err(text)?;
        let mut child = tokio::process::Command::new(exe.path())
            .arg0("nodectl")
            .arg("exec-helper")
            .arg(dir)
            .args([pid.to_string(), start_time.to_string()])
            .env_clear()
            .stdin(Stdio::from(OwnedFd::from(its)))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("could not start the helper process: {error}"))?;
        tokio::spawn(async move { child.wait().await });

        let (streams, remote) = match spec.terminal {
            Some(_) => (Streams::default(), Vec::new()),
            None => Streams::pipes().map_err(text)?,
        };
        send_order(&ours, &order(&spec, network, is_probe), &remote).map_err(text)?;
        drop(remote);
        ours.set_nonblocking(true).map_err(text)?;
        let socket = UnixStream::from_std(ours).map_err(text)?;
        let Streams { stdin, stdout, stderr } = streams;
        let mut session =
            Self { socket, buffer: Vec::new(), master: None, stdin, stdout, stderr, status: None };
        let mut descriptors = Vec::new();
        match session.receive(&mut descriptors).await.map_err(text)? {
            Say::Started(_) => {}
            Say::Failed(reason) => return Err(reason.into()),
            Say::Refused(Refused { status, why: reason }) => {
                return Err(OpenError::Refused { status, why: reason });
            }
            _ => return Err("unexpected message from the helper process".to_owned().into()),
        }
        if spec.terminal.is_some() {
            let master = descriptors.pop().ok_or_else(|| "the helper process sent no terminal".to_owned())?;
            let master = Master::new(master).map_err(text)?;
            session.stdin = Some(Box::new(master.clone()));
            session.stdout = Some(Box::new(master.clone()));
            session.master = Some(master);
        }
        Ok(session)
    }

    /// Takes standard input. Dropping it sends EOF, except on a terminal.
    pub fn take_stdin(&mut self) -> Option<Input> {
        self.stdin.take()
    }

    /// Takes standard output, or the terminal's combined output.
    pub fn take_stdout(&mut self) -> Option<Output> {
        self.stdout.take()
    }

    /// Takes standard error; `None` with a terminal.
    pub fn take_stderr(&mut self) -> Option<Output> {
        self.stderr.take()
    }

    /// Resizes the terminal; does nothing without one.
    ///
    /// # Errors
    /// The terminal is gone.
    pub fn resize(&self, rows: u16, columns: u16) -> io::Result<()> {
        self.master.as_ref().map_or(Ok(()), |master| master.resize(rows, columns))
    }

    /// Sends it a signal.
    ///
    /// # Errors
    /// It has ended.
    pub async fn signal(&mut self, number: i32) -> io::Result<()> {
        let word = Word { say: Some(Say::Signal(number)) };
        tokio::io::AsyncWriteExt::write_all(&mut self.socket, &protocol::frame(&word)).await
    }

    /// Its exit status: 128 + n when a signal ended it, 137 when its container ended.
    ///
    /// # Cancel safety
    /// Can be dropped and called again.
    pub async fn wait(&mut self) -> i32 {
        while self.status.is_none() {
            match self.receive(&mut Vec::new()).await {
                Ok(Say::Exited(code)) => self.status = Some(code),
                Ok(_) => {}
                Err(_) => self.status = Some(128 + libc::SIGKILL),
            }
        }
        self.status.unwrap_or_default()
    }

    async fn receive(&mut self, descriptors: &mut Vec<OwnedFd>) -> io::Result<Say> {
        loop {
            if let Some(message) = protocol::take::<Word>(&mut self.buffer)?.and_then(|word| word.say) {
                return Ok(message);
            }
            self.socket.readable().await?;

            let received = self.socket.try_io(Interest::READABLE, || receive(&self.socket, descriptors));
            match received {
                Ok(bytes) if bytes.is_empty() => {
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the helper process ended"));
                }
                Ok(bytes) => self.buffer.extend_from_slice(&bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }
}

#[derive(Default)]
struct Streams {
    stdin: Option<Input>,
    stdout: Option<Output>,
    stderr: Option<Output>,
}

impl Streams {
    /// Our ends, and those of the process: standard input, output, error.
    fn pipes() -> io::Result<(Self, Vec<OwnedFd>)> {
        let make = sys::pipe;
        let nonblocking = |fd: OwnedFd| rustix::io::ioctl_fionbio(&fd, true).map(|()| fd);

        let ((stdin, in_write), (out_read, stdout), (err_read, stderr)) = (make()?, make()?, make()?);
        for pipe in [&stdin, &stdout, &stderr] {
            // Opening /dev/stdout checks the pipe's mode, and its owner is the host's root. A pipe has no
            // name, so only processes that can already reach its descriptor gain anything.
            rustix::fs::fchmod(pipe, rustix::fs::Mode::from_raw_mode(0o666))?;
        }

        for pipe in [&stdin, &stdout] {
            // With a user's quota of pipes used up, the default is only slower.
            let _ = nix::fcntl::fcntl(pipe, nix::fcntl::FcntlArg::F_SETPIPE_SZ(PIPE_BYTES as i32));
        }

        let streams = Self {
            stdin: Some(Box::new(pipe::Sender::from_owned_fd(nonblocking(in_write)?)?)),
            stdout: Some(Box::new(pipe::Receiver::from_owned_fd(nonblocking(out_read)?)?)),
            stderr: Some(Box::new(pipe::Receiver::from_owned_fd(nonblocking(err_read)?)?)),
        };
        Ok((streams, vec![stdin, stdout, stderr]))
    }
}

fn order(spec: &ExecSpec, network: Option<(i32, u64)>, is_probe: bool) -> ExecConfig {
    let (network_pid, network_start_time) = network.unwrap_or_default();
    let (rows, columns) = spec.terminal.unwrap_or_default();
    ExecConfig {
        args: spec.command.clone(),
        env: spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        user: spec.user.clone().unwrap_or_default(),
        cwd: spec.cwd.clone().unwrap_or_default(),
        terminal: spec.terminal.is_some(),
        rows: rows.into(),
        columns: columns.into(),
        network_pid,
        network_start_time,
        is_probe,
    }
}

/// Sends a message and descriptors in one write, which must fit in a fresh socket's buffer.
pub(super) fn send_order(
    socket: &impl AsFd,
    order: &impl prost::Message,
    descriptors: &[OwnedFd],
) -> io::Result<()> {
    let frame = protocol::frame(order);
    let borrowed: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !borrowed.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&borrowed));
    }

    let sent = rustix::net::sendmsg(socket, &[IoSlice::new(&frame)], &mut control, SendFlags::NOSIGNAL)?;
    if sent < frame.len() {
        return Err(io::Error::other("the command and its environment are too long"));
    }

    Ok(())
}

/// Receives bytes and any accompanying descriptors; an empty result means EOF.
pub(crate) fn receive(socket: &impl AsFd, descriptors: &mut Vec<OwnedFd>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0u8; 64 * 1024];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC;
    let received = rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, flags)?;

    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }

    bytes.truncate(received.bytes);
    Ok(bytes)
}
