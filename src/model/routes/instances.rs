//! The names and addresses of single instances. Pure; `project::instances` derives them.
//!
//! A name belongs to a slot, so it passes to the instance's replacement. An address holds the app's number and
//! the slot's index within the app:
//!
//! ```text
//!  11111 │ app number: 16 bits │ index: 11 bits        248.0.0.0/5
//! ```

use super::internal::{DOMAIN, NUMBER_MAX};
use crate::ids::{AppName, InstanceId, NodeId, ProcessName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The upper half of 240/4, which no network uses. No app has the last number, so no instance has the
/// broadcast address.
pub const RANGE: Ipv4Addr = Ipv4Addr::new(248, 0, 0, 0);
pub const RANGE_PREFIX_LEN: u8 = 5;
const INDEX_BITS: u32 = 11;
/// The number of slots of one app that can have a name.
pub const SLOTS_MAX: u16 = 1 << INDEX_BITS;
/// A slot with this number stands for its whole process: `PROCESS.APP.internal` has its address, which leads to the
/// process's service on the app's TCP ports.
pub const SERVICE_SLOT: u32 = 0;

/// An app's slots by index. Shared, because every table of every node holds them.
pub type NamedSlots = Arc<BTreeMap<u16, NamedSlot>>;

/// A slot that has a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedSlot {
    pub process: ProcessName,
    pub slot: u32,
    /// False while the slot's last instance is stopping.
    pub is_wanted: bool,
    /// The instance that the name leads to, ready or not; `None` until one is placed.
    pub instance: Option<(InstanceId, NodeId)>,
    /// The address of the instance's container, while it runs. Below feature level 7, only for processes with a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
}

/// `2.web.db.internal`: the name of `db/web.2` within its tenant.
pub fn host(app: &AppName, process: &ProcessName, slot: u32) -> String {
    format!("{slot}.{process}.{app}.{DOMAIN}")
}

pub fn address_of(app_number: u16, index: u16) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(RANGE) | u32::from(app_number) << INDEX_BITS | u32::from(index % SLOTS_MAX))
}

/// The app number and index in an address; `None` if it is not an instance's.
pub fn parse_address(address: Ipv4Addr) -> Option<(u16, u16)> {
    let bits = u32::from(address) ^ u32::from(RANGE);
    let number = u16::try_from(bits >> INDEX_BITS).ok().filter(|number| (1..=NUMBER_MAX).contains(number))?;
    Some((number, (bits % u32::from(SLOTS_MAX)) as u16))
}

/// The slots that a process should have, in ascending order.
pub fn wanted_slots(slots: &NamedSlots, process: &ProcessName) -> Vec<u32> {
    let wanted = slots.values().filter(|named| named.is_wanted && named.process == *process);
    let mut numbers: Vec<u32> = wanted.map(|named| named.slot).collect();
    numbers.sort_unstable();
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_maps_back_to_its_app_and_index() {
        for (number, index) in [(1, 0), (258, 7), (NUMBER_MAX, SLOTS_MAX - 1)] {
            assert_eq!(parse_address(address_of(number, index)), Some((number, index)));
        }
        for other in ["248.0.0.1", "255.255.255.255", "240.209.0.1", "247.255.255.255", "10.209.0.2"] {
            assert_eq!(parse_address(other.parse().unwrap()), None, "{other}");
        }
    }
}
