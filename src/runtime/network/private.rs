//! A bridge in a network namespace of its own. Its containers reach each other, and nothing else.

use super::inside::Namespace;
use super::links;
use super::loopback::within;
use super::netlink::Socket;
use super::subnet::mac_of;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::Arc;

const BRIDGE: &str = "private";

/// One address on the bridge, which lasts as long as any of its ports.
#[derive(Clone)]
pub struct Port {
    namespace: Arc<Namespace>,
    number: u8,
}

/// Creates a network with `count` ports, at most 254. Blocks briefly.
pub fn create(count: usize) -> io::Result<Vec<Port>> {
    // On a new thread, because `unshare` changes the thread permanently.
    let thread = std::thread::spawn(|| -> io::Result<Namespace> {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
        let mut socket = Socket::route()?;
        links::create_bridge(&mut socket, BRIDGE, mac_of(Ipv4Addr::new(10, 0, 0, 0)))?;
        bring_up(&mut socket, BRIDGE)?;
        Ok(Namespace::of_descriptor(File::open("/proc/thread-self/ns/net")?.into()))
    });
    let namespace =
        Arc::new(thread.join().map_err(|_| io::Error::other("the thread in the namespace panicked"))??);
    Ok((1..u8::MAX).take(count).map(|number| Port { namespace: namespace.clone(), number }).collect())
}

impl Port {
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.number)
    }

    /// Connects the network of process `pid`, in place of an earlier container.
    pub(crate) fn connect(&self, pid: i32) -> io::Result<()> {
        let container = Namespace::of_process(pid)?;
        let name = format!("port{}", self.number);
        within(&self.namespace, || {
            let mut socket = Socket::route()?;
            links::delete(&mut socket, &name)?;
            let bridge = bring_up(&mut socket, BRIDGE)?;
            links::create_veth(
                &mut socket,
                &name,
                bridge,
                container.descriptor().as_raw_fd(),
                mac_of(self.address()),
                links::ETHERNET_MTU,
            )?;
            bring_up(&mut socket, &name)?;

            within(&container, || {
                let mut inside = Socket::route()?;
                let index = bring_up(&mut inside, "eth0")?;
                links::add_address(&mut inside, index, self.address(), 24)?;
                links::wait_until(&mut inside, "eth0", |link| link.is_operational)
            })?;
            links::wait_until(&mut socket, &name, |link| link.is_forwarding)
        })
    }
}

/// Returns the link's index.
fn bring_up(socket: &mut Socket, name: &str) -> io::Result<u32> {
    let index = links::index_of(socket, name)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))?;
    links::set_up(socket, index).map(|()| index)
}
