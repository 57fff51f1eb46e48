//! Makes 127.0.0.11, the address of Docker's name server, lead to the node's. Many nginx configurations name it.
//!
//! The rules are in the container's own namespace, and end with it. They make it track connections, so only members
//! of a project get them.

use crate::network::inside::{Namespace, write_setting};
use crate::network::loopback::within;
use crate::network::netlink::Socket;
use crate::network::nft::{self, Base, Chain, Family, Hook, Table};
use crate::network::rule::{Layer, Rule};
use std::io;
use std::net::Ipv4Addr;

const ADDRESS: [u8; 4] = [127, 0, 0, 11];
const PORT: u16 = 53;
/// Offsets in the IPv4 header, and in that of UDP or TCP.
const DESTINATION: u32 = 16;
const DESTINATION_PORT: u32 = 2;

/// Writes the rules into the network of process `pid`. Blocks briefly.
pub(crate) fn set_up(pid: i32, gateway: Ipv4Addr) -> io::Result<()> {
    within(&Namespace::of_process(pid)?, || {
        // A query has a loopback source until it leaves.
        write_setting("ipv4/conf/eth0/route_localnet", "1")?;
        nft::put(&mut Socket::netfilter()?, &[table(gateway)])
    })
}

fn table(gateway: Ipv4Addr) -> Table {
    let redirect = |protocol: i32| {
        let query = Rule::new().ipv4_only().bytes_are(Layer::Network, DESTINATION, &ADDRESS);
        let query = query.transport_is(protocol as u8);
        query
            .bytes_are(Layer::Transport, DESTINATION_PORT, &PORT.to_be_bytes())
            .lead_to(gateway.octets(), PORT)
    };
    let chain =
        |name, hook, priority, rules| Chain { name, base: Some(Base { kind: "nat", hook, priority }), rules };

    let chains = vec![
        chain("output", Hook::Output, -100, vec![redirect(libc::IPPROTO_UDP), redirect(libc::IPPROTO_TCP)]),
        chain("postrouting", Hook::Postrouting, 100, vec![Rule::new().ipv4_only().led().masquerade()]),
    ];
    Table { family: Family::Inet, name: "nodectl_resolver".into(), sets: Vec::new(), chains }
}
