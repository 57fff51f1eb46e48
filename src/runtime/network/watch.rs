//! Watches for external firewall changes, such as Docker starting, `iptables -F` or `nft flush
//! ruleset`.
//!
//! `host` then checks which rules are missing, so a late, duplicate or timer-only wake-up is harmless.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};

use super::netlink::frames;
use super::nft::changes_rules;

/// NFNLGRP_NFTABLES, the seventh group.
const GROUP_NFTABLES: u32 = 1 << 6;
/// Debounce interval: firewalls write their rules one at a time.
const PAUSE: Duration = Duration::from_millis(100);
/// Poll interval: legacy iptables sends no change notifications.
const LATEST: Duration = Duration::from_secs(30);
/// The longest debounce, for a firewall that changes continuously.
const BUSY_AT_MOST: Duration = Duration::from_secs(2);

/// Changes of nftables' tables, chains and rules in one network namespace.
#[derive(Debug)]
pub struct Changes {
    socket: AsyncFd<OwnedFd>,
}

/// Opens a socket subscribed to nftables changes in the calling thread's network namespace.
pub fn listen() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
    bind(fd.as_raw_fd(), &NetlinkAddr::new(0, GROUP_NFTABLES))?;
    Ok(fd)
}

impl Changes {
    /// Must be called within a tokio runtime.
    pub fn new(socket: OwnedFd) -> io::Result<Changes> {
        // SAFETY: the descriptor is owned by what is registered, and stays open as long.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Changes { socket })
    }

    /// Returns once a change has settled, or periodically without one.
    pub async fn next(&self) -> io::Result<()> {
        let began = Instant::now();
        if self.before(began + LATEST).await? {
            let busy_until = Instant::now() + BUSY_AT_MOST;
            while self.before(busy_until.min(Instant::now() + PAUSE)).await? {}
        }
        Ok(())
    }

    /// Whether there was a change before `deadline`.
    async fn before(&self, deadline: Instant) -> io::Result<bool> {
        loop {
            let Ok(ready) = timeout_at(deadline, self.socket.readable()).await else { return Ok(false) };
            let read = ready?.try_io(|fd| read_all(fd.get_ref()));
            if matches!(read, Ok(Ok(true))) {
                return Ok(true);
            }
            if let Ok(Err(error)) = read {
                return Err(error);
            }
            // Otherwise nothing changed, or only set elements, which change with containers.
        }
    }
}

/// Drains the socket and returns whether any message is a rule change. `WouldBlock` if it was empty.
fn read_all(fd: &OwnedFd) -> io::Result<bool> {
    let mut buffer = vec![0; 64 * 1024];
    let mut any = false;
    let mut found = false;
    loop {
        match recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(length) => {
                any = true;
                found |= frames(&buffer[..length]).any(|(kind, _, _)| changes_rules(kind));
            }
            // The socket overflowed, so assume a change.
            Err(nix::Error::ENOBUFS) => return Ok(true),
            Err(nix::Error::EINTR) => {}
            Err(nix::Error::EAGAIN) if found => return Ok(true),
            Err(nix::Error::EAGAIN) if any => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
}
