//! Lookup of instances: one by its full name, its container's host name or its address, or all of a process. Pure.

use ipnet::Ipv4Net;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::instances::{NamedSlots, SERVICE_SLOT, address_of};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The label in place of a slot's number that stands for every instance.
pub const ALL: &str = "all";

/// The container addresses that this node's containers can connect to.
#[derive(Debug, Default)]
pub struct Reach {
    own_node: Option<NodeId>,
    subnets: BTreeMap<NodeId, Ipv4Net>,
}

impl Reach {
    pub fn of(table: &RoutingTable) -> Self {
        let subnets =
            table.peers.iter().filter_map(|(id, peer)| Some((*id, peer.endpoints.subnet.network()?)));
        let own = table.node.zip(table.subnet.network());
        Self { own_node: table.node, subnets: subnets.chain(own).collect() }
    }

    /// Whether the address is in any node's subnet.
    pub fn is_assigned(&self, address: Ipv4Addr) -> bool {
        self.subnets.values().any(|subnet| subnet.contains(&address))
    }

    fn includes(&self, node: NodeId, address: Ipv4Addr) -> bool {
        self.own_node == Some(node) || self.subnets.get(&node).is_some_and(|subnet| subnet.contains(&address))
    }
}

/// The instances of one app.
#[derive(Debug)]
pub struct Instances {
    pub app_number: u16,
    pub slots: NamedSlots,
}

impl Instances {
    /// The address of `SLOT.PROCESS`, given as DNS labels.
    pub fn address(&self, process: &str, slot: &str) -> Option<Ipv4Addr> {
        let number = slot.parse::<u32>().ok().filter(|number| number.to_string() == slot)?;
        self.slot_address(process, number).filter(|_| number != SERVICE_SLOT)
    }

    /// The address of a whole process, if it has one of its own.
    pub fn service_address(&self, process: &str) -> Option<Ipv4Addr> {
        self.slot_address(process, SERVICE_SLOT)
    }

    /// One address for each placed instance of a process, ready or not. It is the container's own, by which a member
    /// of a cluster recognizes itself, or else that of its slot.
    pub fn all(&self, process: &str, reach: &Reach) -> Vec<Ipv4Addr> {
        let wanted =
            self.slots.iter().filter(|(_, named)| named.is_wanted && named.process.as_str() == process);
        let addresses = wanted.filter_map(|(index, named)| {
            let (_, node) = named.instance?;
            let own = named.address.filter(|address| reach.includes(node, *address));
            Some(own.unwrap_or_else(|| address_of(self.app_number, *index)))
        });
        addresses.collect()
    }

    /// The reachable address of each container, with the address of its slot.
    pub fn containers(&self, reach: &Reach) -> impl Iterator<Item = (Ipv4Addr, Ipv4Addr)> {
        self.slots.iter().filter_map(move |(index, named)| {
            let (_, node) = named.instance?;
            let own = named.address.filter(|address| reach.includes(node, *address))?;
            Some((own, address_of(self.app_number, *index)))
        })
    }

    /// The address under which [`Self::all`] lists an instance of this node.
    pub fn local_address(&self, instance: InstanceId) -> Option<Ipv4Addr> {
        let (index, named) =
            self.slots.iter().find(|(_, it)| it.instance.is_some_and(|(id, _)| id == instance))?;
        Some(named.address.unwrap_or_else(|| address_of(self.app_number, *index)))
    }

    /// The labels `SLOT.PROCESS` of the slot at `index`.
    pub fn labels(&self, index: u16) -> Option<String> {
        let named = self.slots.get(&index).filter(|named| named.slot != SERVICE_SLOT)?;
        Some(format!("{}.{}", named.slot, named.process))
    }

    fn slot_address(&self, process: &str, number: u32) -> Option<Ipv4Addr> {
        let mut slots = self.slots.iter();
        let (index, _) =
            slots.find(|(_, named)| named.slot == number && named.process.as_str() == process)?;
        Some(address_of(self.app_number, *index))
    }

    pub fn has_process(&self, process: &str) -> bool {
        self.slots.values().any(|named| named.process.as_str() == process)
    }
}

/// Every way to read the host name `APP-PROCESS-SLOT`. There can be several, since names contain hyphens.
pub fn split_host_name(label: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    label.rsplit_once('-').into_iter().flat_map(|(names, slot)| {
        names.match_indices('-').map(move |(at, _)| (&names[..at], &names[at + 1..], slot))
    })
}

#[cfg(test)]
mod tests {
    use super::super::names::{Found, Names};
    use super::*;
    use nodectl_model::cluster::subnets::Allocation;
    use nodectl_model::ids::{AppKey, AppName, ProcessName};
    use nodectl_model::routes::instances::NamedSlot;
    use nodectl_model::routes::internal::{self, Internal};
    use nodectl_model::routes::policy::{Caller, Source};
    use std::sync::Arc;

    /// Each app has slot 2 of one process, at index 5, and allows the app `store/shop`. Only `x` has a container.
    fn names() -> Names {
        let subnet = Allocation::Assigned("10.1.0.0/22".parse().unwrap());
        let mut table = RoutingTable { node: Some(NodeId(1)), subnet, ..RoutingTable::default() };
        for (number, (app, process)) in
            (1_u16..).zip([("db", "web"), ("a-b", "c"), ("a", "b-c"), ("x", "y"), ("x-y-2", "web")])
        {
            let process = ProcessName::new(process).unwrap();
            let named = NamedSlot {
                process,
                slot: 2,
                is_wanted: true,
                instance: Some((InstanceId(number.into()), NodeId(1))),
                address: (app == "x").then_some(Ipv4Addr::new(10, 1, 0, 4)),
            };
            let mut internal =
                Internal { number, slots: Arc::new([(5, named)].into()), ..Internal::default() };
            internal.callers.allowed.insert("store/shop".parse().unwrap());

            let tenant = "billing".parse::<Source>().unwrap().tenant;
            table.internal.insert(AppKey { tenant, app: AppName::new(app).unwrap() }, internal);
        }
        Names::of(&table)
    }

    #[test]
    fn a_member_finds_its_own_address_before_the_table_has_it() {
        let Source { tenant, app } = "billing/db".parse().unwrap();
        let caller = Caller { app, instance: Some(InstanceId(1)), ..Caller::of_tenant(tenant) };
        let mut addresses = [address_of(1, 4), address_of(1, 5)];
        names().correct_own_address(&mut addresses, &caller, Ipv4Addr::new(10, 1, 0, 2));
        assert_eq!(format!("{addresses:?}"), "[248.0.8.4, 10.1.0.2]");
    }

    #[test]
    fn addresses_of_instances_have_reverse_names_for_callers_that_may_see_the_app() {
        let pointer = |name: &str| Some(Found::Pointer(name.into()));
        for (from, address, expected) in [
            ("billing/x", "5.8.0.248", pointer("2.web.db.internal.")),
            ("billing/x", "4.0.1.10", pointer("2.y.x.internal.")),
            ("store/shop", "4.0.1.10", pointer("2.y.x.billing.tenant.internal.")),
            ("store/cart", "4.0.1.10", Some(Found::Nothing)),
            ("billing/x", "6.8.0.248", Some(Found::Nothing)),
            // Only addresses outside the cluster are looked up elsewhere.
            ("billing/x", "9.0.1.10", Some(Found::Nothing)),
            ("billing/x", "9.0.2.10", None),
            ("billing/x", "04.0.1.10", None),
        ] {
            let Source { tenant, app } = from.parse().unwrap();
            let caller = Caller { app, ..Caller::of_tenant(tenant) };
            assert_eq!(
                names().find(Some(&caller), &reverse_labels(address)),
                expected,
                "{address} from {from}"
            );
        }
    }

    #[test]
    fn a_member_finds_its_own_name_before_the_table_has_its_address() {
        let Source { tenant, app } = "billing/db".parse().unwrap();
        let caller = Caller { app, instance: Some(InstanceId(1)), ..Caller::of_tenant(tenant) };
        let find =
            |address| names().find_own_name(&caller, Ipv4Addr::new(10, 1, 0, 2), &reverse_labels(address));
        assert_eq!(find("2.0.1.10"), Some(Found::Pointer("2.web.db.internal.".into())));
        assert_eq!(find("3.0.1.10"), None);
    }

    fn reverse_labels(octets: &str) -> Vec<Vec<u8>> {
        octets.split('.').chain(["in-addr", "arpa"]).map(Vec::from).collect()
    }

    #[test]
    fn the_list_has_a_usable_address_for_each_placed_instance() {
        let subnets = [(NodeId(2), "10.1.4.0/22".parse().unwrap())].into();
        let reach = Reach { own_node: Some(NodeId(1)), subnets };
        for (name, node, address, is_wanted, expected) in [
            ("local", Some(1), Some([10, 209, 0, 2]), true, "[10.209.0.2]"),
            ("remote", Some(2), Some([10, 1, 4, 2]), true, "[10.1.4.2]"),
            ("older than its node's subnet", Some(2), Some([10, 209, 0, 2]), true, "[248.0.8.5]"),
            ("not started", Some(2), None, true, "[248.0.8.5]"),
            ("not placed", None, None, true, "[]"),
            ("scaled away", Some(2), Some([10, 1, 4, 2]), false, "[]"),
        ] {
            let named = NamedSlot {
                process: ProcessName::new("web").unwrap(),
                slot: 1,
                is_wanted,
                instance: node.map(|id| (InstanceId(1), NodeId(id))),
                address: address.map(|octets: [u8; 4]| octets.into()),
            };
            let instances = Instances { app_number: 1, slots: Arc::new([(5, named)].into()) };
            assert_eq!(format!("{:?}", instances.all("web", &reach)), expected, "{name}");
        }
    }

    #[test]
    fn instance_names_resolve_for_callers_that_may_see_the_app() {
        let instance = |number| Found::Address(address_of(number, 5));
        for (from, name, expected) in [
            ("billing/db", "2.web.db", instance(1)),
            ("billing/db", "db-web-2", instance(1)),
            ("billing/db", "web.db", Found::Empty),
            ("billing/db", "3.web.db", Found::Nothing),
            ("billing/db", "02.web.db", Found::Nothing),
            ("billing/db", "2.api.db", Found::Nothing),
            ("billing/db", "db-web-3", Found::Nothing),
            ("billing/db", "all.web.db", Found::Addresses(vec![address_of(1, 5)])),
            ("billing/db", "all.api.db", Found::Nothing),
            ("store/shop", "all.web.db.billing.tenant", Found::Addresses(vec![address_of(1, 5)])),
            ("store/cart", "all.web.db.billing.tenant", Found::Nothing),
            // An ambiguous host name belongs to the caller's own app, or else to none.
            ("billing/a-b", "a-b-c-2", instance(2)),
            ("billing/a", "a-b-c-2", instance(3)),
            ("billing/db", "a-b-c-2", Found::Nothing),
            ("billing/x", "x-y-2", Found::Address(internal::address_of(5))),
            ("store/shop", "2.web.db.billing.tenant", instance(1)),
            ("store/shop", "db-web-2.billing.tenant", instance(1)),
            ("store/shop", "db-web-2", Found::Nothing),
            ("store/cart", "2.web.db.billing.tenant", Found::Nothing),
            ("store/cart", "db-web-2.billing.tenant", Found::Nothing),
        ] {
            let Source { tenant, app } = from.parse().unwrap();
            let caller = Caller { app, ..Caller::of_tenant(tenant) };
            let labels: Vec<Vec<u8>> = name.split('.').chain(["internal"]).map(Vec::from).collect();
            assert_eq!(names().find(Some(&caller), &labels), Some(expected), "{name} from {from}");
        }
    }
}
