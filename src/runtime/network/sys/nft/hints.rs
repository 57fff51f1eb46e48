//! The data that the `nft` program stores with a set, and needs to list it in a form that it can load again. The
//! kernel does not read it. The format is that of libnftnl's udata.h: a type, a length and a value.

const KEY_BYTE_ORDER: u8 = 0;
const KEY_TYPE_OF: u8 = 3;
const VALUE_TYPE_OF: u8 = 4;
const VALUE_BYTE_ORDER: u8 = 1;
const HOST_ORDER: u32 = 1;
const BIG_ENDIAN: u32 = 2;

// The kinds of nft's expressions.
const PAYLOAD: u32 = 7;
const META: u32 = 9;
const CONCATENATION: u32 = 13;

/// For a set of interface names, which nft otherwise reads backwards, and lists as empty.
pub(super) fn interface_names() -> Vec<u8> {
    number(KEY_BYTE_ORDER, HOST_ORDER)
}

/// `typeof iif . ip saddr . ip daddr : @nh,0,32`. The value is a plain number, because nft lists a link by a name that
/// does not exist at the next boot.
pub(super) fn forwarding_map() -> Vec<u8> {
    const INCOMING_LINK: u32 = 4;
    const IP_HEADER: u32 = 12;
    const SOURCE: u32 = 11;
    const DESTINATION: u32 = 12;
    const NETWORK_LAYER: u32 = 2;

    let parts = [
        field(0, &expression(META, &[INCOMING_LINK])),
        field(1, &expression(PAYLOAD, &[IP_HEADER, SOURCE])),
        field(2, &expression(PAYLOAD, &[IP_HEADER, DESTINATION])),
    ];
    let key = [number(0, CONCATENATION), field(1, &parts.concat())].concat();
    // No header and no field, but a layer, an offset and a length in bits.
    let value = expression(PAYLOAD, &[0, 0, NETWORK_LAYER, 0, 32]);
    [number(VALUE_BYTE_ORDER, BIG_ENDIAN), field(KEY_TYPE_OF, &key), field(VALUE_TYPE_OF, &value)].concat()
}

fn expression(kind: u32, arguments: &[u32]) -> Vec<u8> {
    let arguments: Vec<u8> = arguments.iter().zip(0..).flat_map(|(value, at)| number(at, *value)).collect();
    [number(0, kind), field(1, &arguments)].concat()
}

fn number(kind: u8, value: u32) -> Vec<u8> {
    field(kind, &value.to_ne_bytes())
}

fn field(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, value.len() as u8][..], value].concat()
}
