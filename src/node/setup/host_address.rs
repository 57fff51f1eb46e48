//! Chooses among the host's addresses, for a node that was given none to advertise.

use anyhow::Context;
use nodectl_base::outbound::routes::default_sources;
use nodectl_model::cluster::addresses::{is_private, is_shared};
use std::fs;
use std::net::{IpAddr, Ipv6Addr};

const IPV6_ADDRESSES: &str = "/proc/thread-self/net/if_inet6";

/// The address with which the host faces the internet.
pub(crate) fn of_default_route() -> Option<IpAddr> {
    preferred_source(default_sources())
}

/// Replaces a temporary IPv6 address (RFC 8981) with a lasting one of its network. Routes prefer temporary addresses,
/// but they expire within days.
pub(crate) fn stable(address: IpAddr) -> anyhow::Result<IpAddr> {
    let IpAddr::V6(address) = address else { return Ok(address) };
    let table =
        fs::read_to_string(IPV6_ADDRESSES).with_context(|| format!("could not read {IPV6_ADDRESSES}"))?;
    let assigned: Vec<(Ipv6Addr, u32)> = table.lines().filter_map(parse_address_and_flags).collect();
    if !assigned.iter().any(|(ip, flags)| *ip == address && flags & libc::IFA_F_TEMPORARY != 0) {
        return Ok(address.into());
    }

    let unfit = libc::IFA_F_TEMPORARY | libc::IFA_F_DEPRECATED | libc::IFA_F_DADFAILED;
    let (lasting, _) = assigned
        .into_iter()
        .find(|(ip, flags)| flags & unfit == 0 && ip.segments()[..4] == address.segments()[..4])
        .with_context(|| format!("{address} is temporary: specify a lasting address with --advertise"))?;
    Ok(lasting.into())
}

/// IPv4, unless the machine only shares such an address and has a global IPv6 one.
fn preferred_source([ipv4, ipv6]: [Option<IpAddr>; 2]) -> Option<IpAddr> {
    let is_reachable = |ip: &IpAddr| !is_shared(*ip) && !matches!(ip, IpAddr::V4(ip) if ip.is_link_local());
    ipv4.filter(is_reachable).or(ipv6.filter(|ip| !is_private(*ip))).or(ipv4).or(ipv6)
}

/// The columns are the address, link, prefix length, scope and flags, all in hexadecimal.
fn parse_address_and_flags(line: &str) -> Option<(Ipv6Addr, u32)> {
    let mut columns = line.split_whitespace();
    let address = u128::from_str_radix(columns.next()?, 16).ok()?;
    let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
    Some((address.into(), flags))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_ipv4_address_yields_to_a_global_ipv6_one() {
        for (sources, expected) in [
            (["10.0.0.1", "2001:db8::1"], "10.0.0.1"),
            (["100.65.9.1", "2001:db8::1"], "2001:db8::1"),
            (["192.0.0.2", "2001:db8::1"], "2001:db8::1"),
            (["100.65.9.1", "fd00::1"], "100.65.9.1"),
            (["", "fd00::1"], "fd00::1"),
        ] {
            assert_eq!(preferred_source(sources.map(|ip| ip.parse().ok())).unwrap().to_string(), expected);
        }
    }
}
