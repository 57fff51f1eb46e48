//! Changes parts of one table in a transaction. For tables with maps, which are too large to rewrite for each change.

use super::{
    Chain, DELETE_CHAIN, DELETE_ELEMENTS, ELEMENTS_PER_MESSAGE, Family, LIST_ELEMENT, NEW_CHAIN,
    NEW_ELEMENTS, NEW_RULE, NEW_SET, SET_HINTS, Start, Table, fill, hints, message, new_chain, transact,
};
use crate::network::netlink::{APPEND, Attributes, CREATE, Message, Socket};
use crate::network::rule::Rule;
use std::collections::BTreeMap;
use std::io;

/// A map whose keys and values consist of addresses, ports and links. Without value types it is a set.
#[derive(Debug, Clone, Copy)]
pub struct Map {
    pub name: &'static str,
    pub key_types: &'static [u32],
    pub value_types: &'static [u32],
}

impl Map {
    // The numbers of nft's data types.
    pub const INTEGER: u32 = 4;
    pub const ADDRESS: u32 = 7;
    pub const PORT: u32 = 13;
    pub const INTERFACE: u32 = 20;
}

/// Encoded values by encoded key. The values of a set are empty.
pub type Elements = BTreeMap<Vec<u8>, Vec<u8>>;

pub struct Batch {
    table: Table,
    messages: Vec<Message>,
}

impl Batch {
    pub fn new(family: Family, name: &str) -> Batch {
        let table = Table { family, name: name.to_owned(), sets: Vec::new(), chains: Vec::new() };
        Batch { table, messages: Vec::new() }
    }

    /// Starts with an empty table, whether or not one exists.
    pub fn recreate(&mut self) {
        self.messages.extend(fill(&self.table, Start::Recreate));
    }

    /// As [`Batch::recreate`], for a table that ends with the socket that commits it.
    pub fn recreate_owned(&mut self) {
        self.messages.extend(fill(&self.table, Start::RecreateOwned));
    }

    pub fn add_map(&mut self, map: Map) {
        const IS_MAP: u32 = 8;
        let packed = |types: &[u32]| types.iter().fold(0_u32, |all, kind| all << 6 | kind).to_be_bytes();
        let length = |types: &[u32]| match types {
            // Only the parts of a concatenation are padded.
            [Map::PORT] => 2_u32.to_be_bytes(),
            _ => (4 * types.len() as u32).to_be_bytes(),
        };

        let id = self.messages.len() as u32;
        let mut set = self
            .message(NEW_SET, CREATE)
            .string(2, map.name)
            .attribute(4, &packed(map.key_types))
            .attribute(5, &length(map.key_types))
            .attribute(10, &id.to_be_bytes());
        if !map.value_types.is_empty() {
            set = set
                .attribute(3, &IS_MAP.to_be_bytes())
                .attribute(6, &packed(map.value_types))
                .attribute(7, &length(map.value_types));
        }
        if map.key_types == [Map::INTERFACE, Map::ADDRESS, Map::ADDRESS] && map.value_types == [Map::INTEGER]
        {
            set = set.attribute(SET_HINTS, &hints::forwarding_map());
        }
        self.messages.push(set);
    }

    /// Adds a set that rules fill with up to `capacity` IPv4 addresses.
    pub fn add_dynamic_set(&mut self, name: &str, capacity: u32) {
        const IS_DYNAMIC: u32 = 0x20;
        let id = self.messages.len() as u32;
        let set = self
            .message(NEW_SET, CREATE)
            .string(2, name)
            .attribute(3, &IS_DYNAMIC.to_be_bytes())
            .attribute(4, &Map::ADDRESS.to_be_bytes())
            .attribute(5, &4_u32.to_be_bytes())
            .nested(9, Attributes::new().be32(1, capacity))
            .attribute(10, &id.to_be_bytes());
        self.messages.push(set);
    }

    /// Replaces the elements `old` with `new`, leaving alone those in both.
    pub fn update(&mut self, map: Map, old: &Elements, new: &Elements) {
        for (kind, flags, these, others) in [(DELETE_ELEMENTS, 0, old, new), (NEW_ELEMENTS, CREATE, new, old)]
        {
            let changed: Vec<_> =
                these.iter().filter(|(key, value)| others.get(*key) != Some(*value)).collect();
            for chunk in changed.chunks(ELEMENTS_PER_MESSAGE) {
                let mut list = Attributes::new();
                for (key, value) in chunk {
                    let mut element = Attributes::new().nested(1, Attributes::new().attribute(1, key));
                    if kind == NEW_ELEMENTS && !value.is_empty() {
                        element = element.nested(2, Attributes::new().attribute(1, value));
                    }
                    list = list.nested(LIST_ELEMENT, element);
                }
                self.messages.push(self.message(kind, flags).string(2, map.name).nested(3, list));
            }
        }
    }

    pub fn add_chain(&mut self, chain: &Chain) {
        self.messages.push(new_chain(&self.table, chain));
        self.add_rules(chain.name, &chain.rules);
    }

    /// Adds a chain, named after the link, for the packets that arrive there.
    pub fn add_ingress_chain(&mut self, link: &str, rules: &[Rule]) {
        let hook = Attributes::new().be32(1, 0).be32(2, 0).string(3, link);
        self.messages
            .push(self.message(NEW_CHAIN, CREATE).string(3, link).nested(4, hook).string(7, "filter"));
        self.add_rules(link, rules);
    }

    pub fn delete_chain(&mut self, name: &str) {
        self.messages.push(self.message(DELETE_CHAIN, 0).string(3, name));
    }

    pub fn commit(self, socket: &mut Socket) -> io::Result<()> {
        if self.messages.is_empty() {
            return Ok(());
        }
        transact(socket, self.messages).inspect_err(|_| socket.discard_pending())
    }

    fn add_rules(&mut self, chain: &str, rules: &[Rule]) {
        for rule in rules {
            self.messages
                .push(self.message(NEW_RULE, CREATE | APPEND).string(2, chain).nested(4, rule.0.clone()));
        }
    }

    fn message(&self, kind: u16, flags: u16) -> Message {
        message(self.table.family, kind, flags).string(1, &self.table.name)
    }
}
