//! Announces one address on its network, and finds out whether another machine has it: ARP as in RFC 5227, and
//! NDP as in RFC 4861.

use super::{Mac, Port};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::num::NonZeroU32;
use std::os::fd::AsRawFd;

const ARP: u16 = 0x0806;
/// Ethernet and IPv4, and the lengths of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Receivers discard NDP messages with any other hop limit.
const HOP_LIMIT: u32 = 255;

/// Bounds the work of one call on a busy network.
const PACKETS_PER_CALL: usize = 1024;

pub struct Neighbours {
    socket: Socket,
    address: IpAddr,
    index: u32,
    mac: Mac,
}

impl Neighbours {
    /// `None` for an interface without Ethernet addresses.
    pub fn open(port: &Port, address: IpAddr) -> io::Result<Option<Self>> {
        let Some(mac) = port.mac else { return Ok(None) };
        let socket = if address.is_ipv4() { arp_socket(port.index)? } else { ndp_socket(port.index)? };
        socket.set_nonblocking(true)?;
        Ok(Some(Self { socket, address, index: port.index, mac }))
    }

    /// Makes the neighbours send the address's traffic here.
    pub fn announce(&self) -> io::Result<()> {
        match self.address {
            IpAddr::V4(address) => self.socket.send(&arp_request(self.mac, address, address)).map(drop),
            IpAddr::V6(address) => {
                self.send_to(ALL_NODES, &ndp(ADVERTISEMENT, OVERRIDE, address, TARGET_MAC_OPTION, self.mac))
            }
        }
    }

    /// Asks for the address's holder, without changing any neighbour's entry for it.
    pub fn probe(&self) -> io::Result<()> {
        match self.address {
            IpAddr::V4(address) => {
                self.socket.send(&arp_request(self.mac, Ipv4Addr::UNSPECIFIED, address)).map(drop)
            }
            IpAddr::V6(address) => {
                let [.., high, low] = address.segments();
                let solicited = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low);
                self.send_to(solicited, &ndp(SOLICITATION, 0, address, SOURCE_MAC_OPTION, self.mac))
            }
        }
    }

    /// The machines that have claimed the address since the last call.
    pub fn claimants(&mut self) -> Vec<Mac> {
        let mut packet = [0; 128];
        let mut found = Vec::new();
        for _ in 0..PACKETS_PER_CALL {
            let Ok(length) = self.socket.read(&mut packet) else { break };
            found.extend(claimant(&packet[..length], self.address));
        }
        found
    }

    fn send_to(&self, group: Ipv6Addr, message: &[u8]) -> io::Result<()> {
        self.socket.send_to(message, &SockAddr::from(SocketAddrV6::new(group, 0, 0, self.index))).map(drop)
    }
}

fn arp_socket(index: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ARP.to_be(),
        sll_ifindex: index as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };

    // SAFETY: `bind` only reads the given number of bytes, which is the size of the live `address`.
    let result = unsafe {
        libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as libc::socklen_t)
    };
    if result == 0 { Ok(socket) } else { Err(io::Error::last_os_error()) }
}

/// The kernel fills in the checksums.
fn ndp_socket(index: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device_by_index_v6(NonZeroU32::new(index))?;
    socket.set_multicast_hops_v6(HOP_LIMIT)?;
    socket.set_multicast_loop_v6(false)?;
    Ok(socket)
}

/// A whole Ethernet frame.
fn arp_request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet: [&[u8]; 3] = [&[0xff; 6], &mac, &ARP.to_be_bytes()];
    let arp: [&[u8]; 6] = [&ARP_HEADER, &ARP_REQUEST, &mac, &sender.octets(), &[0; 6], &target.octets()];
    [ethernet.concat(), arp.concat()].concat()
}

fn ndp(kind: u8, flags: u8, target: Ipv6Addr, option: u8, mac: Mac) -> Vec<u8> {
    let parts: [&[u8]; 4] = [&[kind, 0, 0, 0, flags, 0, 0, 0], &target.octets(), &[option, 1], &mac];
    parts.concat()
}

/// The sender of a packet that claims `address`.
fn claimant(packet: &[u8], address: IpAddr) -> Option<Mac> {
    let (is_claim, mac) = match address {
        IpAddr::V4(address) => (
            packet.get(14..20)? == ARP_HEADER && packet.get(28..32)? == address.octets(),
            packet.get(22..28)?,
        ),
        IpAddr::V6(address) => {
            let is_advertisement = *packet.first()? == ADVERTISEMENT && *packet.get(24)? == TARGET_MAC_OPTION;
            (is_advertisement && packet.get(8..24)? == address.octets(), packet.get(26..32)?)
        }
    };
    mac.try_into().ok().filter(|_| is_claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 7];

    #[test]
    fn announcement_claims_its_address_and_probe_does_not() {
        let (short, long) = (Ipv4Addr::new(10, 0, 0, 9), "2001:db8::9".parse::<Ipv6Addr>().unwrap());
        let advertisement = ndp(ADVERTISEMENT, OVERRIDE, long, TARGET_MAC_OPTION, MAC);

        assert_eq!(claimant(&arp_request(MAC, short, short), short.into()), Some(MAC));
        assert_eq!(claimant(&arp_request(MAC, short, short), [10, 0, 0, 8].into()), None);
        assert_eq!(claimant(&arp_request(MAC, Ipv4Addr::UNSPECIFIED, short), short.into()), None);
        assert_eq!(claimant(&advertisement, long.into()), Some(MAC));
        assert_eq!(claimant(&advertisement[..30], long.into()), None);
        assert_eq!(claimant(&ndp(SOLICITATION, 0, long, SOURCE_MAC_OPTION, MAC), long.into()), None);
    }
}
