//! Looks for host settings that cut off the containers of this host's nodes, for `nodectl node doctor`. Changes nothing.

use super::{firewalld, foreign, saved, vpn};
use crate::network::netlink::Socket;
use crate::network::nft::{self, Family};
use crate::network::{Warning, forwarding, host, links};
use std::io;

/// The problems of the host's network, by their cause.
#[derive(Debug, Default)]
pub struct HostProblems {
    pub forwarding: Vec<Warning>,
    pub firewall: Vec<Warning>,
    pub vpn: Vec<Warning>,
}

/// Checks the network of every node on this host. Without one, checks the firewall for a future node.
///
/// # Errors
/// The kernel's links or rules cannot be read, which needs root.
pub fn inspect_host() -> io::Result<HostProblems> {
    let all = links::list(&mut Socket::route()?)?;
    let tags: Vec<&str> =
        all.iter().filter_map(|link| link.name.strip_prefix(&host::bridge_name(""))).collect();
    let mut problems = HostProblems::default();
    problems.vpn.extend(vpn::exit_node(&all)?);
    if tags.is_empty() {
        problems.firewall = foreign::inspect("'ndctl-*'")?;
    }

    problems.firewall.extend(saved::inspect());

    for tag in tags {
        let (bridge, table) = (host::bridge_name(tag), host::table_name(tag));
        problems.forwarding.extend(forwarding::inspect(&bridge)?);
        problems.vpn.extend(vpn::inspect(&bridge)?);
        problems.firewall.extend(foreign::inspect(&bridge)?);
        problems.firewall.extend(firewalld::inspect(&bridge)?);

        if nft::rules(&mut Socket::netfilter()?, Family::Inet as u8, &table)?.is_empty() {
            let message = format!(
                "the nftables table {table} was flushed, so containers cannot open connections; \
                 start the node to restore it"
            );
            problems.firewall.push(Warning { message });
        }
    }

    Ok(problems)
}
