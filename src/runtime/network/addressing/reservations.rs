//! Chooses a container's address, and keeps it for a slot with a volume. Pure.
//!
//! Programs such as Redis Cluster store their own and their peers' addresses with their data.

use crate::network::subnet::{Subnet, next_free};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// The owners and their addresses, the one that has been unused for longest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservations(Vec<(String, Ipv4Addr)>);

impl Reservations {
    /// The host part of an address for a new container, searching from `next`. `None` if the subnet is full.
    pub fn choose(
        &mut self,
        subnet: Subnet,
        next: &mut u32,
        in_use: &BTreeSet<Ipv4Addr>,
        owner: Option<&str>,
    ) -> Option<u32> {
        let own =
            self.0.iter().find(|(name, address)| Some(name.as_str()) == owner && !in_use.contains(address));
        if let Some(host_part) = own.and_then(|(_, address)| subnet.slot_of(*address)) {
            return Some(host_part);
        }

        // Nothing reports that a volume is gone, so unused reservations may take half of the free addresses.
        self.0.retain(|(name, address)| subnet.slot_of(*address).is_some() && Some(name.as_str()) != owner);
        self.0.sort_by_key(|(_, address)| in_use.contains(address));
        let unused = self.0.iter().filter(|(_, address)| !in_use.contains(address)).count();
        let free = subnet.slots().len() - in_use.iter().filter(|it| subnet.slot_of(**it).is_some()).count();
        self.0.drain(..unused.saturating_sub(free / 2));

        let taken: BTreeSet<Ipv4Addr> =
            self.0.iter().map(|(_, address)| address).chain(in_use).copied().collect();
        let host_part = next_free(subnet, *next, |it| taken.contains(&subnet.address(it)))?;
        *next = host_part + 1;
        self.0.extend(owner.map(|name| (name.to_owned(), subnet.address(host_part))));
        Some(host_part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_address_is_skipped_until_the_subnet_runs_short() {
        let subnet: Subnet = "10.0.0.0/29".parse().unwrap();
        let mut reservations = Reservations::default();
        let mut next = 0;
        let mut choose = |owner: Option<&str>, in_use: &[u32]| {
            let in_use: BTreeSet<Ipv4Addr> = in_use.iter().map(|it| subnet.address(*it)).collect();
            reservations.choose(subnet, &mut next, &in_use, owner)
        };

        assert_eq!(choose(Some("db"), &[]), Some(2));
        assert_eq!([(); 5].map(|()| choose(None, &[]).unwrap()), [3, 4, 5, 6, 3]);
        assert_eq!(choose(Some("db"), &[]), Some(2));
        assert_eq!(choose(Some("db"), &[2]), Some(4), "its predecessor still runs");
        assert_eq!(choose(None, &[2, 3, 5, 6]), Some(4));
        assert_eq!(choose(None, &[2, 3, 4, 5, 6]), None);
    }
}
