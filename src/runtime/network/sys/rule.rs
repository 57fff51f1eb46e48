//! Encodes one nftables rule, its matches and then its action, as kernel expressions
//! (linux/netfilter/nf_tables.h). `rules` defines the rules.

use crate::network::netlink::Attributes;
use crate::network::nft::LIST_ELEMENT;

const META_PROTOCOL: u32 = 1;
const META_INTERFACE_INDEX_IN: u32 = 4;
const META_INTERFACE_IN: u32 = 6;
const META_INTERFACE_OUT: u32 = 7;
const META_NETWORK_PROTOCOL: u32 = 15;
const META_TRANSPORT_PROTOCOL: u32 = 16;
const NAME_LEN: usize = 16;
/// nft lists the index of an existing link as its name, and cannot load that once the link is gone.
const LINK_BIT: u32 = 1 << 30;

// NFT_CT_*
const CONNECTION_DIRECTION: u32 = 1;
const CONNECTION_STATUS: u32 = 2;
const CONNECTION_DESTINATION_PORT: u32 = 12;
const CONNECTION_DESTINATION: u32 = 20;
// Bits of a connection's status.
const ASSURED: u32 = 1 << 2;
const DESTINATION_NAT: u32 = 1 << 5;

// TCP flags.
pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const ACK: u8 = 0x10;

/// The first of sixteen 4-byte registers. A concatenated key uses consecutive ones.
const REGISTER: u32 = 8;

#[derive(Debug, Clone, Copy)]
pub enum Layer {
    Link = 0,
    Network = 1,
    Transport = 2,
}

/// Selects a packet's input or output interface.
#[derive(Debug, Clone, Copy)]
pub enum Side {
    In,
    Out,
}

/// Connection-tracking states, as bits of a mask.
/// A packet that conntrack could not classify. NAT does not translate it.
pub const INVALID: u32 = 1;
pub const ESTABLISHED: u32 = 2;
pub const RELATED: u32 = 4;
pub const NEW: u32 = 8;

/// One rule: matches that must all hold, then an action.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule(pub(in crate::network) Attributes);

impl Rule {
    pub fn new() -> Rule {
        Rule::default()
    }

    pub fn interface_is(self, side: Side, name: &str) -> Rule {
        self.load_interface(side, REGISTER).compare(true, &interface_key(name))
    }

    pub fn interface_is_not(self, side: Side, name: &str) -> Rule {
        self.load_interface(side, REGISTER).compare(false, &interface_key(name))
    }

    pub fn interface_starts_with(self, side: Side, prefix: &str) -> Rule {
        self.load_interface(side, REGISTER).compare(true, prefix.as_bytes())
    }

    pub fn interface_in_set(self, side: Side, set: &str) -> Rule {
        self.load_interface(side, REGISTER).in_set(set)
    }

    /// Matches the on-wire ethertype, for the bridge family. The packet's protocol metadata would not do: the
    /// kernel has stripped any VLAN tag by then, and reports the inner protocol.
    pub fn ethertype_is(self, value: u16) -> Rule {
        self.bytes_are(Layer::Link, 12, &value.to_be_bytes())
    }

    /// Matches IPv4 in the inet family; must precede any match on the IPv4 header.
    pub fn ipv4_only(self) -> Rule {
        self.load_meta(META_NETWORK_PROTOCOL, REGISTER).compare(true, &[libc::NFPROTO_IPV4 as u8])
    }

    /// As [`Rule::ipv4_only`].
    pub fn ipv6_only(self) -> Rule {
        self.load_meta(META_NETWORK_PROTOCOL, REGISTER).compare(true, &[libc::NFPROTO_IPV6 as u8])
    }

    pub fn transport_is(self, protocol: u8) -> Rule {
        self.load_meta(META_TRANSPORT_PROTOCOL, REGISTER).compare(true, &[protocol])
    }

    pub fn bytes_are(self, layer: Layer, offset: u32, value: &[u8]) -> Rule {
        self.load_bytes(layer, offset, value.len() as u32, REGISTER).compare(true, value)
    }

    /// Four bytes under a mask: an IPv4 network.
    pub fn masked_bytes_are(self, layer: Layer, offset: u32, mask: [u8; 4], value: [u8; 4]) -> Rule {
        self.load_bytes(layer, offset, 4, REGISTER).mask(&mask).compare(true, &value)
    }

    pub fn connection_is(self, states: u32) -> Rule {
        let load = Attributes::new().be32(1, REGISTER).be32(2, 0);
        self.expression("ct", load).mask(&states.to_ne_bytes()).compare(false, &[0; 4])
    }

    /// (incoming interface, six bytes of MAC, `length` bytes of address) is in the set: see
    /// [`port_key`].
    pub fn port_owns(self, mac: (Layer, u32), address: (Layer, u32), length: u32, set: &str) -> Rule {
        self.load_interface(Side::In, REGISTER)
            .load_bytes(mac.0, mac.1, 6, REGISTER + 4)
            .load_bytes(address.0, address.1, length, REGISTER + 6)
            .in_set(set)
    }

    /// (transport protocol, destination port) is in the set: see [`service_key`].
    pub fn service_in_set(self, set: &str) -> Rule {
        self.load_meta(META_TRANSPORT_PROTOCOL, REGISTER)
            .load_bytes(Layer::Transport, 2, 2, REGISTER + 1)
            .in_set(set)
    }

    /// (destination address, destination port) is in the set: see [`place_key`].
    pub fn place_in_set(self, address: (Layer, u32), set: &str) -> Rule {
        self.load_bytes(address.0, address.1, 4, REGISTER)
            .load_bytes(Layer::Transport, 2, 2, REGISTER + 1)
            .in_set(set)
    }

    /// An IPv4 address is in the set.
    pub fn address_in_set(self, address: (Layer, u32), set: &str) -> Rule {
        self.load_bytes(address.0, address.1, 4, REGISTER).in_set(set)
    }

    /// Adds an IPv4 address to a dynamic set. A full set ends the rule.
    pub fn add_address_to(self, address: (Layer, u32), set: &str) -> Rule {
        const ADD: u32 = 0;
        let update = Attributes::new().string(1, set).be32(3, ADD).be32(4, REGISTER);
        self.load_bytes(address.0, address.1, 4, REGISTER).expression("dynset", update)
    }

    /// (source address, destination address under `mask`, `mask`) is in the set.
    pub fn network_in_set(
        self,
        source: (Layer, u32),
        destination: (Layer, u32),
        mask: [u8; 4],
        set: &str,
    ) -> Rule {
        self.load_bytes(source.0, source.1, 4, REGISTER)
            .load_bytes(destination.0, destination.1, 4, REGISTER + 1)
            .mask_register(&mask, REGISTER + 1)
            .put_mask(destination, mask, REGISTER + 2)
            .in_set(set)
    }

    /// (address under `mask`, `mask`) is in the set.
    pub fn subnet_in_set(self, address: (Layer, u32), mask: [u8; 4], set: &str) -> Rule {
        self.load_bytes(address.0, address.1, 4, REGISTER)
            .mask(&mask)
            .put_mask(address, mask, REGISTER + 1)
            .in_set(set)
    }

    /// Matches connections that were redirected (DNAT).
    pub fn led(self) -> Rule {
        self.load_connection(CONNECTION_STATUS).mask(&DESTINATION_NAT.to_ne_bytes()).compare(false, &[0; 4])
    }

    /// Matches redirected connections whose handshake is incomplete.
    pub fn led_and_opening(self) -> Rule {
        self.load_connection(CONNECTION_STATUS)
            .mask(&(DESTINATION_NAT | ASSURED).to_ne_bytes())
            .compare(true, &DESTINATION_NAT.to_ne_bytes())
    }

    /// The connection's destination before NAT is in the set: see [`place_key`].
    pub fn original_place_in_set(self, set: &str) -> Rule {
        self.load_original(CONNECTION_DESTINATION, REGISTER)
            .load_original(CONNECTION_DESTINATION_PORT, REGISTER + 1)
            .in_set(set)
    }

    /// Matches an ethertype in the netdev family.
    pub fn protocol_is(self, ethertype: u16) -> Rule {
        self.load_meta(META_PROTOCOL, REGISTER).compare(true, &ethertype.to_be_bytes())
    }

    /// Matches TCP packets whose flags under `mask` differ from `flags`.
    pub fn tcp_flags_are_not(self, mask: u8, flags: u8) -> Rule {
        self.transport_is(libc::IPPROTO_TCP as u8)
            .load_bytes(Layer::Transport, 13, 1, REGISTER)
            .mask(&[mask])
            .compare(false, &[flags])
    }

    /// Redirects the connection to this address and port (DNAT).
    pub fn lead_to(self, address: [u8; 4], port: u16) -> Rule {
        self.put(&address, REGISTER)
            .put(&port.to_be_bytes(), REGISTER + 1)
            .expression("nat", to_address_and_port())
    }

    /// DNAT by a map from address to address.
    pub fn lead_by_address(self, address: (Layer, u32), map: &str) -> Rule {
        self.load_bytes(address.0, address.1, 4, REGISTER).look_up(map).expression("nat", to_address())
    }

    /// DNAT by a map from one [`place_key`] to another.
    pub fn lead_by_place(self, address: (Layer, u32), map: &str) -> Rule {
        self.load_bytes(address.0, address.1, 4, REGISTER)
            .load_bytes(Layer::Transport, 2, 2, REGISTER + 1)
            .look_up(map)
            .expression("nat", to_address_and_port())
    }

    /// DNAT by a map from the destination port to a [`place_key`].
    pub fn lead_by_port(self, map: &str) -> Rule {
        self.load_bytes(Layer::Transport, 2, 2, REGISTER)
            .look_up(map)
            .expression("nat", to_address_and_port())
    }

    /// DNAT to the address in the /16 of `network` that ends like `address`.
    pub fn lead_into(self, network: [u8; 4], address: (Layer, u32)) -> Rule {
        self.load_bytes(address.0, address.1, 4, REGISTER)
            .mask_and_flip(&[0, 0, 255, 255], &[network[0], network[1], 0, 0], REGISTER)
            .expression("nat", to_address())
    }

    /// SNAT to the destination that the connection had before DNAT.
    pub fn come_from_original_destination(self) -> Rule {
        const SOURCE: u32 = 0;
        let nat = Attributes::new().be32(1, SOURCE).be32(2, libc::NFPROTO_IPV4 as u32).be32(3, REGISTER);
        self.load_original(CONNECTION_DESTINATION, REGISTER).expression("nat", nat)
    }

    pub fn ipv6_address_in_set(self, address: (Layer, u32), set: &str) -> Rule {
        self.load_bytes(address.0, address.1, 16, REGISTER).in_set(set)
    }

    pub fn in_reply_direction(self) -> Rule {
        self.load_connection(CONNECTION_DIRECTION).compare(true, &[1])
    }

    /// nft's `fib daddr type local`.
    pub fn destination_is_local(self) -> Rule {
        let address_type = Attributes::new().be32(1, REGISTER).be32(2, 3).be32(3, 2);
        self.expression("fib", address_type).compare(true, &u32::from(libc::RTN_LOCAL).to_ne_bytes())
    }

    /// Sends the frame out of the link that the map has for ([`link_key`] of the incoming link, source, destination).
    pub fn forward_by(self, source: (Layer, u32), destination: (Layer, u32), map: &str) -> Rule {
        self.load_meta(META_INTERFACE_INDEX_IN, REGISTER)
            .mask_and_flip(&(!LINK_BIT).to_ne_bytes(), &LINK_BIT.to_ne_bytes(), REGISTER)
            .load_bytes(source.0, source.1, 4, REGISTER + 1)
            .load_bytes(destination.0, destination.1, 4, REGISTER + 2)
            .look_up(map)
            .expression("fwd", Attributes::new().be32(1, REGISTER))
    }

    pub fn accept(self) -> Rule {
        self.verdict(1, None)
    }

    pub fn drop(self) -> Rule {
        self.verdict(0, None)
    }

    pub fn jump(self, chain: &str) -> Rule {
        self.verdict(-3, Some(chain))
    }

    /// nft's `return`.
    pub fn leave_chain(self) -> Rule {
        self.verdict(-5, None)
    }

    /// Rejects with ICMP "administratively prohibited", so the app fails immediately instead of timing out.
    pub fn reject(self) -> Rule {
        self.expression("reject", Attributes::new().be32(1, 2).attribute(2, &[3]))
    }

    /// Answers a connection's first packet with a reset: "connection refused".
    pub fn reset(self) -> Rule {
        self.expression("reject", Attributes::new().be32(1, 1).attribute(2, &[0]))
    }

    pub fn masquerade(self) -> Rule {
        self.expression("masq", Attributes::new())
    }

    fn verdict(self, code: i32, chain: Option<&str>) -> Rule {
        let mut verdict = Attributes::new().be32(1, code as u32);
        if let Some(chain) = chain {
            verdict = verdict.string(2, chain);
        }
        let data = Attributes::new().nested(2, verdict);
        self.expression("immediate", Attributes::new().be32(1, 0).nested(2, data))
    }

    fn load_interface(self, side: Side, register: u32) -> Rule {
        let key = match side {
            Side::In => META_INTERFACE_IN,
            Side::Out => META_INTERFACE_OUT,
        };
        self.load_meta(key, register)
    }

    fn load_connection(self, key: u32) -> Rule {
        self.expression("ct", Attributes::new().be32(1, REGISTER).be32(2, key))
    }

    /// Loads a field of the connection's first packet, as it was before NAT.
    fn load_original(self, key: u32, register: u32) -> Rule {
        self.expression("ct", Attributes::new().be32(1, register).be32(2, key).attribute(3, &[0]))
    }

    fn load_meta(self, key: u32, register: u32) -> Rule {
        self.expression("meta", Attributes::new().be32(1, register).be32(2, key))
    }

    fn load_bytes(self, layer: Layer, offset: u32, length: u32, register: u32) -> Rule {
        let load = Attributes::new().be32(1, register).be32(2, layer as u32).be32(3, offset).be32(4, length);
        self.expression("payload", load)
    }

    /// Loads a constant into a register.
    fn put(self, value: &[u8], register: u32) -> Rule {
        let data = Attributes::new().attribute(1, value);
        self.expression("immediate", Attributes::new().be32(1, register).nested(2, data))
    }

    /// Loads a constant as a part of a key. nft has no syntax for that, so it is computed from an address.
    fn put_mask(self, address: (Layer, u32), mask: [u8; 4], register: u32) -> Rule {
        self.load_bytes(address.0, address.1, 4, register).mask_and_flip(&[0; 4], &mask, register)
    }

    fn mask(self, mask: &[u8]) -> Rule {
        self.mask_register(mask, REGISTER)
    }

    fn mask_register(self, mask: &[u8], register: u32) -> Rule {
        self.mask_and_flip(mask, &vec![0; mask.len()], register)
    }

    fn mask_and_flip(self, mask: &[u8], flip: &[u8], register: u32) -> Rule {
        let value = |bytes: &[u8]| Attributes::new().attribute(1, bytes);
        let operation = Attributes::new()
            .be32(1, register)
            .be32(2, register)
            .be32(3, mask.len() as u32)
            .nested(4, value(mask))
            .nested(5, value(flip));
        self.expression("bitwise", operation)
    }

    fn compare(self, equal: bool, value: &[u8]) -> Rule {
        let data = Attributes::new().attribute(1, value);
        self.expression("cmp", Attributes::new().be32(1, REGISTER).be32(2, u32::from(!equal)).nested(3, data))
    }

    fn in_set(self, set: &str) -> Rule {
        self.expression("lookup", Attributes::new().string(1, set).be32(2, REGISTER))
    }

    /// Replaces the key in the registers with its value. A missing key ends the rule.
    fn look_up(self, map: &str) -> Rule {
        self.expression("lookup", Attributes::new().string(1, map).be32(2, REGISTER).be32(3, REGISTER))
    }

    fn expression(self, name: &str, data: Attributes) -> Rule {
        let expression = Attributes::new().string(1, name).nested(2, data);
        Rule(self.0.nested(LIST_ELEMENT, expression))
    }
}

/// DNAT to the address in the first register.
fn to_address() -> Attributes {
    const DESTINATION: u32 = 1;
    Attributes::new().be32(1, DESTINATION).be32(2, libc::NFPROTO_IPV4 as u32).be32(3, REGISTER)
}

/// As [`to_address`], and to the port in the second register.
fn to_address_and_port() -> Attributes {
    to_address().be32(5, REGISTER + 1)
}

/// An interface name as the kernel compares it: zero-padded to its full 16 bytes.
pub fn interface_key(name: &str) -> Vec<u8> {
    let mut key = name.as_bytes().to_vec();
    key.resize(NAME_LEN, 0);
    key
}

/// A link as a part of a key for [`Rule::forward_by`].
pub fn link_key(index: u32) -> [u8; 4] {
    (index | LINK_BIT).to_ne_bytes()
}

/// A key for [`Rule::port_owns`]; each part is padded to whole registers.
pub fn port_key(interface: &str, mac: [u8; 6], address: &[u8]) -> Vec<u8> {
    [interface_key(interface), mac.to_vec(), vec![0; 2], address.to_vec()].concat()
}

/// A key for [`Rule::service_in_set`].
pub fn service_key(protocol: u8, port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    vec![protocol, 0, 0, 0, high, low, 0, 0]
}

/// A key for [`Rule::place_in_set`].
pub fn place_key(address: [u8; 4], port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    [&address[..], &[high, low, 0, 0]].concat()
}
