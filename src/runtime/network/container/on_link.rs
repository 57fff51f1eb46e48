//! Gives containers a route to each added subnet of their bridge. The direct path passes frames unchanged, so they
//! must have the callee's MAC and not the gateway's.

use crate::network::layout::Layout;
use crate::network::loopback::within;
use crate::network::netlink::Socket;
use crate::network::routes::{self, Route};
use crate::network::subnet::Subnet;
use crate::network::{Namespaces, links};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

#[derive(Debug, Default)]
pub struct OnLink {
    containers: Namespaces,
    written: BTreeMap<Ipv4Addr, BTreeSet<Subnet>>,
}

impl OnLink {
    pub fn apply(&mut self, layout: &Layout, containers: &Namespaces) -> io::Result<()> {
        self.written.retain(|address, _| containers.contains_key(address));
        self.containers.clone_from(containers);
        self.update(layout)
    }

    /// The failure of one container does not affect the others.
    pub fn update(&mut self, layout: &Layout) -> io::Result<()> {
        let mut result = Ok(());
        for (address, namespace) in &self.containers {
            let wanted: BTreeSet<Subnet> =
                layout.added_subnets().filter(|it| it.slot_of(*address).is_none()).collect();
            let written = self.written.entry(*address).or_default();
            if *written == wanted {
                continue;
            }
            match within(namespace, || write(*address, written, &wanted)) {
                Ok(()) => *written = wanted,
                Err(error) => result = Err(error),
            }
        }
        result
    }
}

fn write(address: Ipv4Addr, old: &BTreeSet<Subnet>, new: &BTreeSet<Subnet>) -> io::Result<()> {
    let mut socket = Socket::route()?;
    let Some(link) = links::index_of(&mut socket, "eth0")? else { return Ok(()) };
    let route = Route::OnLinkFrom(address);
    old.difference(new).try_for_each(|subnet| routes::delete(&mut socket, link, *subnet, route))?;
    new.difference(old).try_for_each(|subnet| routes::add(&mut socket, link, *subnet, route))
}
