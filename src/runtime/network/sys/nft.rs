//! Encodes nftables objects as nfnetlink messages: tables, chains, sets (and `rule`s).
//!
//! `rules` defines the rules; this file only encodes them (linux/netfilter/nf_tables.h). The `nft` program is
//! not needed, but must be able to list the result and load it again: see `hints` and `coexistence::saved`.

mod batch;
mod hints;

pub use batch::{Batch, Elements, Map};
use std::io;
use std::net::Ipv4Addr;

use crate::network::netlink::{self, APPEND, Attributes, CREATE, Message, Socket, find, text};
use crate::network::rule::Rule;

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const GET_CHAIN: u16 = 4;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const GET_RULE: u16 = 7;
const DELETE_RULES: u16 = 8;
const NEW_SET: u16 = 9;
const GET_SET: u16 = 10;
const DELETE_SET: u16 = 11;
const NEW_ELEMENTS: u16 = 12;
const GET_ELEMENTS: u16 = 13;
const DELETE_ELEMENTS: u16 = 14;
pub const LIST_ELEMENT: u16 = 1;
/// NFTA_SET_USERDATA
const SET_HINTS: u16 = 13;
/// The number of nft's type `ifname`.
const INTERFACE_NAME: u32 = 41;
/// NFT_TABLE_F_OWNER, since Linux 5.12.
const TABLE_OWNER: u32 = 2;

/// Elements of one message: 500 of at most 80 bytes stay well below an attribute's 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Inet = 1,
    Ipv4 = 2,
    Netdev = 5,
    Bridge = 7,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

/// A base chain's hook. The policy is always accept; only rules drop packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Base {
    pub kind: &'static str,
    pub hook: Hook,
    pub priority: i32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: &'static str,
    pub base: Option<Base>,
    pub rules: Vec<Rule>,
}

/// A set of fixed-size keys. `key_types` are nft's data type numbers, used only when listing the set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    pub name: &'static str,
    pub key_types: &'static [u32],
    pub key_len: u32,
    /// `None` keeps the current elements.
    pub elements: Option<Vec<Vec<u8>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub family: Family,
    pub name: String,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

/// A base chain of any owner, as reported by a dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookedChain {
    pub family: u8,
    pub table: String,
    pub name: String,
    pub hook: u32,
    pub drops_by_default: bool,
}

/// A rule of any owner, as reported by a dump.
#[derive(Debug)]
pub struct ListedRule {
    pub chain: String,
    pub expressions: Vec<u8>,
}

impl ListedRule {
    /// Whether the encoded rule contains the text, such as the name of an interface or of a chain.
    pub fn mentions(&self, text: &str) -> bool {
        self.expressions.windows(text.len()).any(|window| window == text.as_bytes())
    }
}

/// Writes the tables in one transaction, so each packet sees either all the old rules or all the new.
///
/// Existing tables are flushed and refilled. Recreating them would briefly hook a second chain next to the
/// first, and a packet between the two could miss both. Recreating is only the fallback for tables with
/// another layout (from another version).
pub fn put(socket: &mut Socket, tables: &[Table]) -> io::Result<()> {
    let refills = tables.iter().flat_map(|table| refill_table(socket, table)).collect();
    transact(socket, refills)
        .or_else(|_| transact(socket, tables.iter().flat_map(|table| fill(table, Start::Recreate)).collect()))
}

/// Writes a table that only `socket` can change or delete, and that ends when `socket` is closed. If `socket`
/// owns it already, it is refilled as by [`put`].
pub fn put_owned(socket: &mut Socket, table: &Table, is_owner: bool) -> io::Result<()> {
    socket.discard_pending();
    if is_owner {
        let messages = refill_table(socket, table);
        if transact(socket, messages).is_ok() {
            return Ok(());
        }
    }

    socket.discard_pending();
    transact(socket, fill(table, Start::RecreateOwned))
}

/// Also replaces the sets of interface names that an earlier version has created without their hints.
fn refill_table(socket: &mut Socket, wanted: &Table) -> Vec<Message> {
    // A table that does not exist yet has no sets.
    let listed = socket.dump(message(wanted.family, GET_SET, 0).string(1, &wanted.name)).unwrap_or_default();
    let sets = listed.iter().filter_map(|payload| payload.get(4..));
    let without_hints = sets.filter(|set| find(set, SET_HINTS).is_none()).filter_map(|set| find(set, 2));
    let needs_hints =
        |name: &String| wanted.sets.iter().any(|set| set.name == *name && set.key_types == [INTERFACE_NAME]);

    let mut messages = Vec::new();
    for name in without_hints.map(text).filter(needs_hints) {
        messages.push(message(wanted.family, DELETE_RULES, 0).string(1, &wanted.name));
        messages.push(message(wanted.family, DELETE_SET, 0).string(1, &wanted.name).string(2, &name));
    }
    messages.extend(fill(wanted, Start::Refill));
    messages
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Refill,
    Recreate,
    RecreateOwned,
}

/// Deletes a table; it is no error if there is none.
pub fn delete(socket: &mut Socket, family: Family, name: &str) -> io::Result<()> {
    // Create it first so that the deletion cannot fail: Debian 12's kernel lacks DESTROYTABLE.
    transact(socket, vec![table(family, NEW_TABLE, CREATE, name), table(family, DELETE_TABLE, 0, name)])
}

/// Adds each key to the set that is named with it.
pub fn add_elements(
    socket: &mut Socket,
    family: Family,
    table: &str,
    keys: &[(&str, Vec<u8>)],
) -> io::Result<()> {
    transact(socket, each_element(family, NEW_ELEMENTS, CREATE, table, keys))
}

/// Atomically replaces a set's elements.
pub fn set_elements(
    socket: &mut Socket,
    family: Family,
    table: &str,
    set: &str,
    keys: &[Vec<u8>],
) -> io::Result<()> {
    transact(socket, refill(family, table, set, keys))
}

/// Replaces the elements of several sets in one transaction.
pub fn refill_sets(socket: &mut Socket, family: Family, table: &str, sets: &[Set]) -> io::Result<()> {
    let filled = sets.iter().filter_map(|set| Some(refill(family, table, set.name, set.elements.as_ref()?)));
    transact(socket, filled.flatten().collect())
}

/// The reverse of [`add_elements`]; it is no error if an element, its set or its table is gone.
pub fn delete_elements(
    socket: &mut Socket,
    family: Family,
    table: &str,
    keys: &[(&str, Vec<u8>)],
) -> io::Result<()> {
    // Add them first, so that one missing element does not keep the others.
    let mut messages = each_element(family, NEW_ELEMENTS, CREATE, table, keys);
    messages.extend(each_element(family, DELETE_ELEMENTS, 0, table, keys));
    match transact(socket, messages) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
        other => other,
    }
}

/// The elements of a set of IPv4 addresses.
pub fn addresses_in(
    socket: &mut Socket,
    family: Family,
    table: &str,
    set: &str,
) -> io::Result<Vec<Ipv4Addr>> {
    let found = socket.dump(message(family, GET_ELEMENTS, 0).string(1, table).string(2, set))?;
    let lists = found.iter().filter_map(|payload| find(payload.get(4..)?, 3));
    let keys = lists.flat_map(netlink::parse).filter_map(|(_, element)| find(find(element, 1)?, 1));
    Ok(keys.filter_map(|key| key.first_chunk::<4>().copied()).map(Ipv4Addr::from).collect())
}

/// All base chains of all families and tables in this network namespace.
pub fn hooked_chains(socket: &mut Socket) -> io::Result<Vec<HookedChain>> {
    let found = socket.dump(Message::new(message_type(GET_CHAIN), 0, &header(0)))?;
    Ok(found.iter().filter_map(|payload| parse_chain(payload)).collect())
}

/// The rules of a table. A missing table has none.
pub fn rules(socket: &mut Socket, family: u8, table: &str) -> io::Result<Vec<ListedRule>> {
    let found = socket.dump(Message::new(message_type(GET_RULE), 0, &header(family)).string(1, table))?;
    let parse = |payload: &Vec<u8>| {
        let attributes = payload.get(4..)?;
        Some(ListedRule { chain: text(find(attributes, 2)?), expressions: find(attributes, 4)?.to_vec() })
    };
    Ok(found.iter().filter_map(parse).collect())
}

/// Whether a table has the expected number of rules. A missing table has none.
pub fn is_whole(socket: &mut Socket, wanted: &Table) -> io::Result<bool> {
    let request = message(wanted.family, GET_RULE, 0).string(1, &wanted.name);
    let found = socket.dump(request)?;
    Ok(found.len() == wanted.chains.iter().map(|chain| chain.rules.len()).sum::<usize>())
}

/// Whether a kernel notification concerns a table, chain or rule.
pub fn changes_rules(notification: u16, payload: &[u8]) -> bool {
    // The chains of this family come and go with containers.
    if payload.first() == Some(&(Family::Netdev as u8)) {
        return notification == message_type(DELETE_TABLE);
    }
    let kinds = [NEW_TABLE, DELETE_TABLE, NEW_CHAIN, DELETE_CHAIN, NEW_RULE, DELETE_RULES];
    notification >> 8 == SUBSYSTEM && kinds.contains(&(notification & 0xff))
}

fn parse_chain(payload: &[u8]) -> Option<HookedChain> {
    let family = *payload.first()?;
    let attributes = payload.get(4..)?;
    let be32 = |value: &[u8]| value.try_into().ok().map(u32::from_be_bytes);
    let hook = find(find(attributes, 4)?, 1).and_then(be32)?;

    Some(HookedChain {
        family,
        table: text(find(attributes, 1)?),
        name: text(find(attributes, 3)?),
        hook,
        drops_by_default: find(attributes, 5).and_then(be32) == Some(0),
    })
}

fn transact(socket: &mut Socket, messages: Vec<Message>) -> io::Result<()> {
    // The batch begin and end messages carry the subsystem id, big-endian.
    let bracket = [0, 0, 0, SUBSYSTEM as u8];
    socket.batch(Message::new(BATCH_BEGIN, 0, &bracket), messages, Message::new(BATCH_END, 0, &bracket))
}

fn message_type(kind: u16) -> u16 {
    SUBSYSTEM << 8 | kind
}

/// struct nfgenmsg
fn header(family: u8) -> [u8; 4] {
    [family, 0, 0, 0]
}

fn message(family: Family, kind: u16, flags: u16) -> Message {
    Message::new(message_type(kind), flags, &header(family as u8))
}

fn table(family: Family, kind: u16, flags: u16, name: &str) -> Message {
    message(family, kind, flags).string(1, name)
}

fn fill(wanted: &Table, start: Start) -> Vec<Message> {
    let family = wanted.family;
    let create = || table(family, NEW_TABLE, CREATE, &wanted.name);
    let mut messages = vec![create()];
    if start != Start::Refill {
        let flags = if start == Start::RecreateOwned { TABLE_OWNER } else { 0 };
        messages.push(table(family, DELETE_TABLE, 0, &wanted.name));
        messages.push(create().attribute(2, &flags.to_be_bytes()));
    }

    // Create all sets and chains first: a rule may refer to any of them.
    messages.extend(wanted.sets.iter().zip(1..).map(|(set, id)| new_set(wanted, set, id)));
    messages.extend(wanted.chains.iter().map(|chain| new_chain(wanted, chain)));
    messages.push(message(family, DELETE_RULES, 0).string(1, &wanted.name));

    for set in &wanted.sets {
        if let Some(keys) = &set.elements {
            messages.extend(refill(family, &wanted.name, set.name, keys));
        }
    }

    for chain in &wanted.chains {
        messages.extend(chain.rules.iter().map(|rule| new_rule(wanted, chain, rule)));
    }
    messages
}

fn refill(family: Family, table: &str, set: &str, keys: &[Vec<u8>]) -> Vec<Message> {
    // A delete without an element list flushes the set.
    let mut messages = vec![message(family, DELETE_ELEMENTS, 0).string(1, table).string(2, set)];
    for keys in keys.chunks(ELEMENTS_PER_MESSAGE) {
        messages.push(elements(family, NEW_ELEMENTS, CREATE, table, set, keys));
    }
    messages
}

fn new_set(table: &Table, set: &Set, id: u32) -> Message {
    // nft packs the types of a concatenated key into six bits each.
    let key_type = set.key_types.iter().fold(0, |all, kind| all << 6 | kind);
    let created = message(table.family, NEW_SET, CREATE)
        .string(1, &table.name)
        .string(2, set.name)
        .attribute(3, &0_u32.to_be_bytes())
        .attribute(4, &key_type.to_be_bytes())
        .attribute(5, &set.key_len.to_be_bytes())
        .attribute(10, &id.to_be_bytes());
    if set.key_types == [INTERFACE_NAME] {
        created.attribute(SET_HINTS, &hints::interface_names())
    } else {
        created
    }
}

fn elements(family: Family, kind: u16, flags: u16, table: &str, set: &str, keys: &[Vec<u8>]) -> Message {
    let list = keys.iter().fold(Attributes::new(), |list, key| {
        let key = Attributes::new().attribute(1, key);
        list.nested(LIST_ELEMENT, Attributes::new().nested(1, key))
    });
    message(family, kind, flags).string(1, table).string(2, set).nested(3, list)
}

fn each_element(
    family: Family,
    kind: u16,
    flags: u16,
    table: &str,
    keys: &[(&str, Vec<u8>)],
) -> Vec<Message> {
    keys.iter()
        .map(|(set, key)| elements(family, kind, flags, table, set, std::slice::from_ref(key)))
        .collect()
}

fn new_chain(table: &Table, chain: &Chain) -> Message {
    let named = message(table.family, NEW_CHAIN, CREATE).string(1, &table.name).string(3, chain.name);
    match chain.base {
        None => named,
        Some(base) => {
            let hook = Attributes::new().be32(1, base.hook as u32).be32(2, base.priority as u32);
            named.nested(4, hook).attribute(5, &1_u32.to_be_bytes()).string(7, base.kind)
        }
    }
}

fn new_rule(table: &Table, chain: &Chain, rule: &Rule) -> Message {
    message(table.family, NEW_RULE, CREATE | APPEND)
        .string(1, &table.name)
        .string(2, chain.name)
        .nested(4, rule.0.clone())
}
