//! Commands that need no program in the image: the ends of `nodectl app port-forward` and `nodectl app cp`.
//!
//! The helper's child runs them in place of `execve`, with the same confinement. It sees only the container's
//! files and network, so no path or link in the container can lead it to the host's. It stays undumpable, so the
//! container cannot trace it.

use super::client::PIPE_BYTES;
use nodectl_base::files::{self, Unpacker};
use std::fs::File;
use std::io::{self, BufReader, BufWriter};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For each direction of a forwarded connection. It counts against the container's memory.
const BUFFER_BYTES: usize = 64 << 10;

pub(super) enum Builtin {
    /// Joins standard input and output to a TCP port of the container.
    Connect(u16),
    /// Writes a tar archive of the path.
    Pack(PathBuf),
    /// Unpacks a tar archive at the path, for the container's user and group.
    Unpack(PathBuf, (u32, u32)),
}

/// The work of a command that has started.
pub(super) type Work = Box<dyn FnOnce() -> io::Result<()>>;

impl Builtin {
    /// Reads `["", NAME, ARGUMENT]`. No program has an empty name.
    pub(super) fn parse(args: &[String], owner: impl FnOnce() -> (u32, u32)) -> Option<Self> {
        let [program, name, argument] = args else { return None };
        match (program.as_str(), name.as_str()) {
            ("", "connect") => argument.parse().ok().map(Self::Connect),
            ("", "pack") => Some(Self::Pack(argument.into())),
            ("", "unpack") => Some(Self::Unpack(argument.into(), owner())),
            _ => None,
        }
    }

    /// # Errors
    /// A phrase that follows the container's name.
    pub(super) fn start(self) -> Result<Work, String> {
        Ok(match self {
            Self::Connect(port) => {
                let socket = connect(port)?;
                Box::new(move || relay(socket))
            }
            Self::Pack(path) => Box::new(move || {
                files::pack(&path, BufWriter::with_capacity(PIPE_BYTES, unbuffered(io::stdout())?), &mut warn)
            }),
            Self::Unpack(path, owner) => Box::new(move || {
                let mut input = BufReader::with_capacity(PIPE_BYTES, unbuffered(io::stdin())?);
                Unpacker { destination: &path, expected: None, owner: Some(owner) }
                    .unpack(&mut input, &mut warn)?;
                // The sender pads its archive, and would take a closed pipe for a failure.
                io::copy(&mut input, &mut io::sink()).map(drop)
            }),
        })
    }
}

/// Runs the work, and returns the exit status. The last line of standard error explains a failure.
pub(super) fn finish(work: Work) -> i32 {
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)) {
        Ok(Ok(())) => 0,
        Ok(Err(error)) => {
            eprintln!("{error}");
            1
        }
        Err(_) => 1,
    }
}

fn warn(message: String) {
    eprintln!("warning: {message}");
}

/// A server may listen on either loopback address, or only on the container's own.
fn connect(port: u16) -> Result<TcpStream, String> {
    let addresses =
        [Some(IpAddr::from(Ipv4Addr::LOCALHOST)), Some(Ipv6Addr::LOCALHOST.into()), own_address()];
    let attempt = |ip: IpAddr| TcpStream::connect_timeout(&SocketAddr::new(ip, port), CONNECT_TIMEOUT).ok();
    let socket = addresses.into_iter().flatten().find_map(attempt);
    socket.ok_or_else(|| format!("accepts no connections on port {port}"))
}

/// Connecting a UDP socket sends nothing; it only selects the source address.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Ends when the server closes the connection. The end of standard input closes only the sending half.
fn relay(socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let input = unbuffered(io::stdin())?;
    let sending = socket.try_clone()?;
    std::thread::Builder::new().spawn(move || {
        // A write fails if the server has closed the connection. Its response still has to reach the client, which
        // may read only once it has written everything.
        if pump(&input, &sending).is_err() {
            let _ = pump(&input, io::sink());
        }
        let _ = sending.shutdown(Shutdown::Write);
    })?;
    pump(&socket, &unbuffered(io::stdout())?)
}

/// `io::copy` would splice, and the kernel locks the pipe while that waits for the socket.
fn pump(mut from: impl io::Read, mut to: impl io::Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => to.write_all(&buffer[..read])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn unbuffered(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}
