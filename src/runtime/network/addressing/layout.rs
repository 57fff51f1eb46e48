//! The subnets of one bridge. Pure.
//!
//! The *local* subnet holds the gateway, and the node chooses it before it knows its cluster. The subnet that the
//! cluster assigns is *added*, and stays until it is replaced and its last container has gone. The upper bits of a
//! slot number select the subnet, with 0 for the local one.

use crate::network::subnet::Subnet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

const HOST_BITS: u32 = 16;
/// The name of a veth has six digits for its slot.
const INDEX_MAX: u32 = 14;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    pub local: Subnet,
    pub added: Added,
}

/// The part of a layout that is stored on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Added {
    pub subnets: BTreeMap<u32, Subnet>,
    /// The index of the subnet for new containers.
    current: u32,
}

impl Layout {
    pub fn new(local: Subnet) -> Self {
        Self { local, added: Added::default() }
    }

    /// The subnet for new containers.
    pub fn current(&self) -> Subnet {
        self.subnet_of(self.slot(0))
    }

    pub fn subnets(&self) -> impl Iterator<Item = Subnet> {
        std::iter::once(self.local).chain(self.added_subnets())
    }

    pub fn added_subnets(&self) -> impl Iterator<Item = Subnet> {
        self.added.subnets.values().copied()
    }

    /// The slot with this host part in the current subnet.
    pub fn slot(&self, host_part: u32) -> u32 {
        (self.added.current << HOST_BITS) | host_part
    }

    pub fn subnet_of(&self, slot: u32) -> Subnet {
        self.added.subnets.get(&(slot >> HOST_BITS)).copied().unwrap_or(self.local)
    }

    pub fn address(&self, slot: u32) -> Ipv4Addr {
        self.subnet_of(slot).address(slot % (1 << HOST_BITS))
    }

    /// `None` unless a container of this bridge can have the address.
    pub fn subnet_with(&self, address: Ipv4Addr) -> Option<Subnet> {
        self.subnets().find(|subnet| subnet.slot_of(address).is_some())
    }

    pub fn has_container(&self, address: Ipv4Addr) -> bool {
        self.subnet_with(address).is_some()
    }

    /// The layout that gives new containers `wanted`, and keeps the subnets of `slots`. `None` if that is too many.
    pub fn with_current(&self, wanted: Subnet, slots: &[u32]) -> Option<Self> {
        let mut subnets = self.added.subnets.clone();
        subnets.retain(|index, subnet| {
            *subnet == wanted || slots.iter().any(|slot| slot >> HOST_BITS == *index)
        });

        let mut current = 0;
        if wanted != self.local {
            let known = subnets.iter().find(|(_, subnet)| **subnet == wanted).map(|(index, _)| *index);
            current = known.or_else(|| (1..=INDEX_MAX).find(|index| !subnets.contains_key(index)))?;
            subnets.insert(current, wanted);
        }
        Some(Self { local: self.local, added: Added { subnets, current } })
    }
}
