//! Simulates latency and packet loss. Some kernels lack netem, so frames are relayed through this
//! process:
//!
//! ```text
//!   machine        the switch's namespace
//!   eth0 ───cable──▶ thread: held back, lost ──▶ patch ═══ its port ──▶ switch
//!        ◀──────────────── at once ◀──────────────────────────────────
//! ```
//!
//! Each cable has one thread, which exits and deletes its patch when the cable is removed. `wires` sets up
//! the relay.

use crate::network::links;
use crate::network::netlink::Socket;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The delay and loss applied to packets that a machine sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The added latency.
    pub delay: Duration,
    /// The percentage of packets dropped.
    pub loss_percent: u8,
}

/// A handle for changing the lag of a relayed cable.
#[derive(Clone, Debug)]
pub struct Detour(Arc<Mutex<Lag>>);

impl Detour {
    /// Sets the lag for subsequent packets.
    pub fn set(&self, lag: Lag) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = lag;
    }

    fn lag(&self) -> Lag {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The queue limit, similar to a long-haul router's buffer; excess frames are dropped.
const HELD_BYTES: usize = 32 * 1024 * 1024;
/// How often the delay is reread, so that queued frames are sent promptly once it is removed.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Frames relayed in one direction before switching to the other.
const AT_A_TIME: usize = 64;
/// Per-socket buffer size, large enough to lose nothing while the thread waits for a CPU.
const BUFFER_BYTES: libc::c_int = 8 * 1024 * 1024;
/// The size of the `struct virtio_net_hdr` before each frame. It describes pending offloads (checksums,
/// segmentation) and is relayed unchanged.
const PREFIX: usize = 10;
/// The largest frame that the kernel delivers, including headers.
const FRAME: usize = PREFIX + 14 + 65_536;

// linux/if_packet.h
const PACKET_VNET_HDR: libc::c_int = 15;
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

/// Relays frames between the links `cable` and `patch` in this thread's namespace until either is removed.
/// `seed` makes packet loss deterministic.
///
/// # Errors
/// A socket cannot be opened.
pub fn start(cable: (u32, &str), patch: (u32, &str), lag: Lag, seed: u64) -> io::Result<Detour> {
    let (machine, switch) = (tap(cable.0)?, tap(patch.0)?);
    let detour = Detour(Arc::new(Mutex::new(lag)));
    let (carried, name) = (detour.clone(), patch.1.to_owned());
    std::thread::Builder::new().name(format!("slow {}", cable.1)).spawn(move || {
        let ended = carry(&machine, &switch, &carried, LossGenerator(seed));
        tracing::debug!(patch = name, ?ended, "a slow cable is gone");
        // Errors are ignored: the link also disappears with its namespace.
        let _ = Socket::route().and_then(|mut route| links::delete(&mut route, &name));
    })?;

    Ok(detour)
}

/// Opens a packet socket that receives all of a link's frames and can send on it.
fn tap(link: u32) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    // With no protocol, the socket receives nothing until it is bound.
    let fd = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
    for (level, option, on) in [
        (libc::SOL_PACKET, PACKET_VNET_HDR, 1),
        (libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, 1),
        (libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER_BYTES),
        (libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_BYTES),
    ] {
        let on: libc::c_int = on;
        let (value, size) = ((&raw const on).cast(), size_of_val(&on) as libc::socklen_t);
        // SAFETY: the option is an int; `value` points to one that lives through the call.
        let done = unsafe { libc::setsockopt(fd.as_raw_fd(), level, option, value, size) };
        nix::errno::Errno::result(done)?;
    }

    // SAFETY: a sockaddr_ll is numbers and bytes: all zeros is one.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = (libc::ETH_P_ALL as u16).to_be();
    address.sll_ifindex = link as i32;

    let (value, size) = ((&raw const address).cast(), size_of_val(&address) as libc::socklen_t);
    // SAFETY: bind reads `size` bytes of an address that lives through the call.
    let done = unsafe { libc::bind(fd.as_raw_fd(), value, size) };
    nix::errno::Errno::result(done)?;

    Ok(fd)
}

/// Relays frames until a link is removed, which is returned as the error.
fn carry(machine: &OwnedFd, switch: &OwnedFd, detour: &Detour, mut dice: LossGenerator) -> io::Result<()> {
    let mut buffer = vec![0; FRAME];
    let (mut held, mut held_bytes) = (VecDeque::<(Instant, Vec<u8>)>::new(), 0);
    loop {
        let delay = detour.lag().delay;
        let wait =
            held.front().map(|(arrived, _)| (*arrived + delay).saturating_duration_since(Instant::now()));
        wait_for_frames(machine, switch, wait.map(|wait| wait.min(LOOK_EVERY)))?;

        for _ in 0..AT_A_TIME {
            let Some(frame) = receive(switch, &mut buffer)? else { break };
            send(machine, frame)?;
        }

        let lag = detour.lag();
        for _ in 0..AT_A_TIME {
            let Some(frame) = receive(machine, &mut buffer)? else { break };
            let is_lost = is_ip(frame) && dice.falls(lag.loss_percent);
            if !is_lost && held_bytes < HELD_BYTES {
                held_bytes += frame.len();
                held.push_back((Instant::now(), frame.to_vec()));
            }
        }

        // Frames leave in arrival order, so packets are never reordered.
        while held.front().is_some_and(|(arrived, _)| arrived.elapsed() >= lag.delay) {
            let (_, frame) = held.pop_front().expect("it was just seen");
            held_bytes -= frame.len();
            send(switch, &frame)?;
        }
    }
}

fn wait_for_frames(machine: &OwnedFd, switch: &OwnedFd, wait: Option<Duration>) -> io::Result<()> {
    let mut either = [machine, switch].map(|fd| PollFd::new(fd.as_fd(), PollFlags::POLLIN));
    // Round up: waking less than a millisecond early would busy-loop.
    let wait = wait.map_or(PollTimeout::NONE, |wait| {
        let millis = wait.as_nanos().div_ceil(1_000_000);
        PollTimeout::try_from(millis).unwrap_or(PollTimeout::MAX)
    });
    match poll(&mut either, wait) {
        Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Reads one frame; `None` if none is ready. A frame that the kernel cannot describe is dropped.
fn receive<'a>(fd: &OwnedFd, buffer: &'a mut [u8]) -> io::Result<Option<&'a [u8]>> {
    use nix::errno::Errno::{ENETDOWN, ENODEV, ENXIO};

    match nix::unistd::read(fd, buffer) {
        Ok(length) => Ok(Some(&buffer[..length])),
        Err(nix::errno::Errno::EAGAIN | nix::errno::Errno::EINTR) => Ok(None),
        Err(error @ (ENETDOWN | ENODEV | ENXIO)) => Err(error.into()),
        Err(error) => {
            tracing::warn!(%error, "a frame on a slow cable could not be read");
            Ok(None)
        }
    }
}

/// Sends a frame, dropping it if the kernel's buffer is full, as a real link would.
fn send(fd: &OwnedFd, frame: &[u8]) -> io::Result<()> {
    use nix::errno::Errno::{ENETDOWN, ENODEV, ENXIO};
    match nix::unistd::write(fd, frame) {
        Err(error @ (ENETDOWN | ENODEV | ENXIO)) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Only IP frames are dropped. ARP does not cross a real long-haul link, and the kernel gives up after three
/// unanswered requests.
fn is_ip(frame: &[u8]) -> bool {
    const IPV4: [u8; 2] = [0x08, 0x00];
    const IPV6: [u8; 2] = [0x86, 0xdd];
    let kind = frame.get(PREFIX + 12..PREFIX + 14);
    kind == Some(&IPV4) || kind == Some(&IPV6)
}

/// SplitMix64 (Steele, Lea and Flood, 2014).
struct LossGenerator(u64);

impl LossGenerator {
    fn falls(&mut self, percent: u8) -> bool {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % 100 < u64::from(percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_loss_matches_the_configured_rate() {
        for (percent, expected) in [(0, 0..=0), (30, 2700..=3300), (100, 10_000..=10_000)] {
            let mut dice = LossGenerator(11);
            let lost = (0..10_000).filter(|_| dice.falls(percent)).count();
            assert!(expected.contains(&lost), "{lost} of 10000 at {percent} %");
        }
    }
}
