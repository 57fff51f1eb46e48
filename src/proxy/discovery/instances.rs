//! Lookup of single instances, by their full name or by their container's host name. Pure.

use nodectl_model::routes::instances::{NamedSlots, SERVICE_SLOT, address_of};
use std::net::Ipv4Addr;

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
    use nodectl_model::ids::{AppKey, AppName, ProcessName};
    use nodectl_model::routes::RoutingTable;
    use nodectl_model::routes::instances::NamedSlot;
    use nodectl_model::routes::internal::{self, Internal};
    use nodectl_model::routes::policy::{Caller, Source};
    use std::sync::Arc;

    /// Each app has slot 2 of one process, at index 5, and allows the app `store/shop`.
    fn names() -> Names {
        let mut table = RoutingTable::default();
        for (number, (app, process)) in
            (1..).zip([("db", "web"), ("a-b", "c"), ("a", "b-c"), ("x", "y"), ("x-y-2", "web")])
        {
            let process = ProcessName::new(process).unwrap();
            let named = NamedSlot { process, slot: 2, is_wanted: true, instance: None };
            let mut internal =
                Internal { number, slots: Arc::new([(5, named)].into()), ..Internal::default() };
            internal.callers.allowed.insert("store/shop".parse().unwrap());

            let tenant = "billing".parse::<Source>().unwrap().tenant;
            table.internal.insert(AppKey { tenant, app: AppName::new(app).unwrap() }, internal);
        }
        Names::of(&table)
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
