//! The addresses with which the proxy shows a public client to a container.
//!
//! The proxy may not send from a client's address, but it may connect to one. So it connects *to* the client, *from* a
//! marker address that names the container, and the firewall swaps the two:
//!
//! ```text
//!  proxy: 240.210.x.y ─► client:PORT       container 10.209.x.y: client ─► 10.209.x.y:PORT
//! ```

use crate::internal::fnv;
use std::net::{IpAddr, Ipv4Addr};

/// A container's subnet is at most a /16, so the last two bytes identify it.
pub const MARKERS: Ipv4Addr = Ipv4Addr::new(240, 210, 0, 0);
pub const MARKERS_PREFIX_LEN: u8 = 16;

pub fn marker_of(container: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(MARKERS) | (u32::from(container) & 0xffff))
}

/// As [`marker_of`], in a subnet that was added to the bridge. The marker is in 244.0.0.0/6, because no two private
/// addresses share their last 26 bits.
pub fn added_marker_of(container: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from((244 << 24) | (u32::from(container) & 0x03ff_ffff))
}

/// The client's own address if a container can answer it, and otherwise its [`substitute`].
pub fn source_of(client: IpAddr) -> Ipv4Addr {
    match client.to_canonical() {
        IpAddr::V4(address) if !address.is_loopback() && (1..224).contains(&address.octets()[0]) => address,
        other => substitute(other),
    }
}

/// An address in 241.0.0.0/8, which no network uses and no app trusts. An IPv6 /64 has one substitute.
pub fn substitute(client: IpAddr) -> Ipv4Addr {
    let network = match client.to_canonical() {
        IpAddr::V4(address) => u64::from(u32::from(address)),
        IpAddr::V6(address) => (u128::from(address) >> 64) as u64,
    };
    let [.., b, c, d] = fnv(network.to_string().bytes()).to_be_bytes();
    Ipv4Addr::new(241, b, c, d)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unusable_address_is_replaced() {
        let source = |text: &str| source_of(text.parse().unwrap()).octets();
        assert_eq!(["192.0.2.2", "::ffff:192.0.2.2"].map(source), [[192, 0, 2, 2]; 2]);
        assert_eq!(["127.0.0.1", "::1", "2001:db8::2"].map(|text| source(text)[0]), [241; 3]);
        assert_eq!(source("2001:db8::2"), source("2001:db8::3"));
        assert_ne!(source("2001:db8::2"), source("2001:db8:1::2"));
    }
}
