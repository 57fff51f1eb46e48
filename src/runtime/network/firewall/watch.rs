//! Watches for external firewall changes, such as Docker starting, `iptables -F` or `nft flush
//! ruleset`, for forwarding being turned off, and for changes of default routes and routing rules.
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

use crate::network::netlink::{find, frames};
use crate::network::nft::changes_rules;

/// NFNLGRP_NFTABLES, the seventh group.
const GROUP_NFTABLES: u32 = 1 << 6;
/// RTNLGRP_IPV4_NETCONF, the 24th group.
const GROUP_IPV4_SETTINGS: u32 = 1 << 23;
/// RTNLGRP_IPV6_ROUTE, the eleventh group.
const GROUP_IPV6_ROUTES: u32 = 1 << 10;
/// RTNLGRP_IPV4_ROUTE, the seventh group.
const GROUP_IPV4_ROUTES: u32 = 1 << 6;
/// RTNLGRP_IPV4_RULE, the eighth group.
const GROUP_IPV4_RULES: u32 = 1 << 7;
/// Debounce interval: firewalls write their rules one at a time.
const PAUSE: Duration = Duration::from_millis(100);
/// Poll interval: legacy iptables sends no change notifications.
const LATEST: Duration = Duration::from_secs(30);
/// The longest debounce, for a firewall that changes continuously.
const BUSY_AT_MOST: Duration = Duration::from_secs(2);

/// Changes of nftables' tables, chains and rules, and of forwarding, in one network namespace.
#[derive(Debug)]
pub struct Changes {
    rules: AsyncFd<OwnedFd>,
    settings: AsyncFd<OwnedFd>,
}

/// Opens the sockets for [`Changes`] in the calling thread's network namespace.
pub fn listen() -> io::Result<[OwnedFd; 2]> {
    let subscribe = |protocol: SockProtocol, group: u32| {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, group))?;
        io::Result::Ok(fd)
    };
    Ok([
        subscribe(SockProtocol::NetlinkNetFilter, GROUP_NFTABLES)?,
        subscribe(
            SockProtocol::NetlinkRoute,
            GROUP_IPV4_SETTINGS | GROUP_IPV4_ROUTES | GROUP_IPV4_RULES | GROUP_IPV6_ROUTES,
        )?,
    ])
}

impl Changes {
    /// Must be called within a tokio runtime.
    pub fn new([rules, settings]: [OwnedFd; 2]) -> io::Result<Changes> {
        // SAFETY: each descriptor is owned by what is registered, and stays open as long.
        let (rules, settings) = unsafe { (AsyncFd::register(rules), AsyncFd::register(settings)) };
        Ok(Changes { rules: rules?, settings: settings? })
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
            let either = async {
                tokio::select! {
                    ready = self.rules.readable() => ready,
                    ready = self.settings.readable() => ready,
                }
            };
            let Ok(ready) = timeout_at(deadline, either).await else { return Ok(false) };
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

/// Drains the socket and returns whether any message is a relevant change. `WouldBlock` if it was empty.
fn read_all(fd: &OwnedFd) -> io::Result<bool> {
    let mut buffer = vec![0; 64 * 1024];
    let mut any = false;
    let mut found = false;
    loop {
        match recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(length) => {
                any = true;
                found |= frames(&buffer[..length]).any(|(kind, _, payload)| {
                    changes_rules(kind, payload)
                        || stops_forwarding(kind, payload)
                        || adds_default_route(kind, payload)
                        || matches!(kind, libc::RTM_NEWRULE | libc::RTM_DELRULE)
                });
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

/// Whether a notification says that forwarding is off. Each new veth causes one that says it is on.
fn stops_forwarding(kind: u16, payload: &[u8]) -> bool {
    const NEW_SETTINGS: u16 = 80;
    const FORWARDING: u16 = 2;
    kind == NEW_SETTINGS
        && payload.get(4..).and_then(|attributes| find(attributes, FORWARDING)) == Some(&[0; 4][..])
}

/// Other routes wait for the next poll, since each new link adds some.
fn adds_default_route(kind: u16, payload: &[u8]) -> bool {
    kind == libc::RTM_NEWROUTE && payload.get(1) == Some(&0)
}
