//! The virtual network between the machines of a development cluster: a bridge in the caller's
//! namespace, a link to each machine, partitions and slow links. Each machine has its own container
//! network. The caller decides the topology.

use crate::network::inside::Namespace;
use crate::network::netlink::Socket;
pub use crate::network::slow::{Detour, Lag};
use crate::network::subnet::{Mac, mac_of};
use crate::network::{links, slow};
use nix::sched::{CloneFlags, setns};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

/// How a partition loses packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cut {
    /// Silently, like an unplugged cable behind a switch.
    Drop,
    /// With an immediate error, like a router without a route.
    Reject,
}

/// A MAC that no machine has; frames sent to it are silently lost.
const NOBODY: Mac = [0x02, 0, 0, 0, 0, 0];

/// Creates the switch and brings it up, with an address through which its namespace reaches the machines.
///
/// # Errors
/// A netlink request fails.
pub fn make_switch(name: &str, address: Ipv4Addr, prefix_len: u8) -> io::Result<()> {
    let mut socket = Socket::route()?;
    let loopback = index(&mut socket, "lo")?;
    links::set_up(&mut socket, loopback)?;
    links::create_bridge(&mut socket, name, mac_of(address))?;
    let bridge = index(&mut socket, name)?;
    links::add_address(&mut socket, bridge, address, prefix_len)?;
    links::set_up(&mut socket, bridge)
}

/// Creates a veth named `cable` from the switch to a new `eth0` in the namespace of process `pid`. It
/// disappears with either namespace.
///
/// # Errors
/// A netlink request fails.
pub fn plug(switch: &str, cable: &str, pid: i32, address: Ipv4Addr, prefix_len: u8) -> io::Result<()> {
    let mut socket = Socket::route()?;
    let namespace = Namespace::of_process(pid)?;
    let bridge = index(&mut socket, switch)?;
    links::create_veth(
        &mut socket,
        cable,
        bridge,
        namespace.descriptor().as_raw_fd(),
        mac_of(address),
        links::ETHERNET_MTU,
    )?;

    let port = index(&mut socket, cable)?;
    links::set_up(&mut socket, port)?;
    within(&namespace, |inside| {
        let loopback = index(inside, "lo")?;
        links::set_up(inside, loopback)?;
        let eth0 = index(inside, "eth0")?;
        links::add_address(inside, eth0, address, prefix_len)?;
        links::set_up(inside, eth0)?;
        links::wait_until(inside, "eth0", |link| link.is_operational)
    })?;

    links::wait_until(&mut socket, cable, |link| link.is_forwarding)
}

/// Removes a cable, if it still exists.
pub fn unplug(cable: &str) -> io::Result<()> {
    links::delete(&mut Socket::route()?, cable)
}

/// Drops packets from the machine of process `pid` to `peer`. The reverse direction needs its own cut.
///
/// # Errors
/// A netlink request fails.
pub fn cut(pid: i32, peer: Ipv4Addr, how: Cut) -> io::Result<()> {
    within(&Namespace::of_process(pid)?, |inside| match how {
        Cut::Drop => {
            let eth0 = index(inside, "eth0")?;
            links::pin_neighbour(inside, eth0, peer, NOBODY)
        }
        Cut::Reject => links::set_unreachable(inside, peer, true),
    })
}

/// Undoes either kind of [`cut`].
///
/// # Errors
/// A netlink request fails.
pub fn mend(pid: i32, peer: Ipv4Addr) -> io::Result<()> {
    within(&Namespace::of_process(pid)?, |inside| {
        let eth0 = index(inside, "eth0")?;
        links::unpin_neighbour(inside, eth0, peer)?;
        links::set_unreachable(inside, peer, false)
    })
}

/// Delays or drops packets sent over `cable`, which [`plug`] created. The returned handle changes the lag
/// later. Packets in flight during the setup are lost.
///
/// # Errors
/// A netlink request or a packet socket fails.
pub fn slow(switch: &str, cable: &str, lag: Lag, seed: u64) -> io::Result<Detour> {
    let mut socket = Socket::route()?;
    let (bridge, old) = (index(&mut socket, switch)?, index(&mut socket, cable)?);
    let (port, patch) = (format!("{cable}s"), format!("{cable}p"));
    links::create_patch(&mut socket, &port, bridge, &patch)?;
    let (port_at, patch_at) = (index(&mut socket, &port)?, index(&mut socket, &patch)?);

    // The switch has an address of its own, for which the kernel would answer on any link.
    links::set_up_in_silence(&mut socket, old)?;
    links::set_up_in_silence(&mut socket, patch_at)?;
    links::release_port(&mut socket, old)?;

    let detour = slow::start((old, cable), (patch_at, &patch), lag, seed)?;
    links::set_up(&mut socket, port_at)?;
    links::wait_until(&mut socket, &port, |link| link.is_forwarding)?;
    Ok(detour)
}

fn index(socket: &mut Socket, name: &str) -> io::Result<u32> {
    links::index_of(socket, name)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))
}

/// Runs `work` in the namespace, on a new thread because `setns` changes the thread permanently.
fn within(namespace: &Namespace, work: impl FnOnce(&mut Socket) -> io::Result<()> + Send) -> io::Result<()> {
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            setns(namespace.descriptor(), CloneFlags::CLONE_NEWNET)?;
            work(&mut Socket::route()?)
        });
        inside.join().unwrap_or_else(|_| Err(io::Error::other("the thread in the namespace panicked")))
    })
}
