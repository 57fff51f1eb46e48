//! Enables IP forwarding for containers without turning the host into a router.
//!
//! If forwarding was off, a table drops traffic between the interfaces that existed then. Later
//! ones, such as Docker's bridges, are not affected. The table is shared by all nodes of a host and
//! stays for as long as forwarding does.

use crate::network::inside::write_setting;
use crate::network::links::{self, Link};
use crate::network::netlink::Socket;
use crate::network::nft::{self, Base, Chain, Family, Hook, Set, Table};
use crate::network::records::Records;
use crate::network::rule::{Rule, Side, interface_key};
use crate::network::rules::is_container_bridge;
use crate::network::{Error, Warning, kernel};
use serde::{Deserialize, Serialize};
use std::{fs, io};

const SETTING: &str = "ipv4/ip_forward";
const TABLE: &str = "nodectl-forwarding";
const INTERFACES: &str = "host_interfaces";
const IPV6_SETTING: &str = "ipv6/conf/all/forwarding";
const IPV6_TABLE: &str = "nodectl-ipv6-forwarding";

/// A host interface as it was before forwarding was enabled.
#[derive(Debug, Serialize, Deserialize)]
pub struct Interface {
    name: String,
    is_bridge: bool,
    /// The administrator had enabled forwarding for this interface alone.
    was_forwarding: bool,
}

/// Enables forwarding, and returns the table to keep in place if this node was the one to do so.
pub fn enable(records: &Records) -> Result<Option<Table>, Error> {
    let failed = || kernel("switch IP forwarding on (net.ipv4.ip_forward)");
    let was_on = is_on(SETTING).map_err(failed())?;
    if was_on && !records.has_switched_forwarding_on() {
        return Ok(None);
    }

    // Version 0.1 recorded no interfaces.
    let interfaces = match records.host_interfaces().filter(|_| was_on) {
        Some(recorded) => recorded,
        None => host_interfaces(was_on).map_err(failed())?,
    };
    records.put_switched_forwarding_on(&interfaces)?;

    let table = table(TABLE, INTERFACES, &Rule::new().ipv4_only(), &interfaces);
    let mut socket = Socket::netfilter().map_err(failed())?;
    nft::put(&mut socket, std::slice::from_ref(&table))
        .map_err(kernel(format!("write the nftables table {TABLE}")))?;
    write_setting(SETTING, "1").map_err(failed())?;

    Ok(Some(table))
}

/// Enables forwarding again after another program disabled it, as a sysctl reload can. Returns the table to keep
/// in place if it was off for the whole host.
pub fn repair(records: &Records, bridge: &str) -> Result<Option<Table>, Error> {
    let failed = || kernel("switch IP forwarding on again (net.ipv4.ip_forward)");
    if !is_on(SETTING).map_err(failed())? {
        tracing::warn!("another program turned IP forwarding off; turning it on again for the containers");
        return enable(records);
    }

    if is_off(&setting_of(bridge)) {
        write_setting(&setting_of(bridge), "1").map_err(failed())?;
    }
    Ok(None)
}

/// Enables IPv6 forwarding if it is off, and then returns the table to keep in place.
pub fn enable_ipv6(records: &Records) -> io::Result<Option<Table>> {
    if is_on(IPV6_SETTING)? {
        return Ok(None);
    }
    records.put_ipv6_interfaces(&host_interfaces(true)?).map_err(io::Error::other)?;
    let table = ipv6_table(records);
    nft::put(&mut Socket::netfilter()?, table.as_slice())?;

    // Forwarding deletes the default routes from router advertisements, except on links with accept_ra = 2.
    let links = links::list(&mut Socket::route()?)?;
    let mut host_settings = vec!["ipv6/conf/default/forwarding".to_owned()];
    for Link { name, .. } in links {
        let forwarding = format!("ipv6/conf/{name}/forwarding");
        let accept = format!("ipv6/conf/{name}/accept_ra");
        if is_off(&forwarding) {
            if !is_off(&accept) {
                write_setting(&accept, "2")?;
            }
            host_settings.push(forwarding);
        }
    }
    write_setting(IPV6_SETTING, "1")?;

    // A link's own setting only says whether it behaves as a router.
    for setting in host_settings {
        write_setting(&setting, "0")?;
    }
    tracing::info!("turned IPv6 forwarding on for the containers");
    Ok(table)
}

/// The table to keep in place, if this node has enabled IPv6 forwarding.
pub fn ipv6_table(records: &Records) -> Option<Table> {
    Some(table(IPV6_TABLE, "ipv6_interfaces", &Rule::new().ipv6_only(), &records.ipv6_interfaces()?))
}

/// Reports the forwarding settings that cut off the containers of `bridge`. An uplink's own setting is the
/// administrator's, so [`repair`] leaves it alone.
pub fn inspect(bridge: &str) -> io::Result<Vec<Warning>> {
    let warning = |subject: &str, setting: &str| Warning {
        message: format!(
            "IP forwarding is off {subject}, so containers have no egress; run: sysctl -w net/{setting}=1"
        ),
    };
    if is_off(SETTING) {
        return Ok(vec![warning("on this host", SETTING)]);
    }

    let uplinks = links::uplinks(&mut Socket::route()?)?;
    let names = uplinks.iter().map(|link| link.name.as_str()).chain([bridge]);
    let disabled = names.filter(|name| is_off(&setting_of(name)));
    Ok(disabled.map(|name| warning(&format!("for {name}"), &setting_of(name))).collect())
}

/// Disables forwarding if this node enabled it and no other container bridge relies on it.
pub fn restore(records: &Records, links: &[Link]) -> Result<(), Error> {
    if links.iter().any(|link| is_container_bridge(&link.name)) {
        return Ok(());
    }
    let failed = || kernel("switch IP forwarding off again");
    if records.ipv6_interfaces().is_some() {
        write_setting(IPV6_SETTING, "0").map_err(failed())?;
        nft::delete(&mut Socket::netfilter().map_err(failed())?, Family::Inet, IPV6_TABLE)
            .map_err(failed())?;
    }
    if !records.has_switched_forwarding_on() {
        return Ok(());
    }
    write_setting(SETTING, "0").map_err(failed())?;
    nft::delete(&mut Socket::netfilter().map_err(failed())?, Family::Inet, TABLE).map_err(failed())
}

fn setting_of(link: &str) -> String {
    format!("ipv4/conf/{link}/forwarding")
}

/// False for a link that has disappeared.
fn is_off(setting: &str) -> bool {
    is_on(setting).is_ok_and(|is_on| !is_on)
}

pub fn is_on(setting: &str) -> io::Result<bool> {
    Ok(fs::read_to_string(format!("/proc/sys/net/{setting}"))?.trim() != "0")
}

fn host_interfaces(is_globally_on: bool) -> io::Result<Vec<Interface>> {
    let links = links::list(&mut Socket::route()?)?;
    let of_host = links.into_iter().filter(|link| link.name != "lo" && !is_container_bridge(&link.name));
    let interface = |link: Link| Interface {
        was_forwarding: !is_globally_on && is_on(&setting_of(&link.name)).unwrap_or(false),
        is_bridge: link.is_bridge,
        name: link.name,
    };
    Ok(of_host.map(interface).collect())
}

fn table(name: &str, set: &'static str, family: &Rule, interfaces: &[Interface]) -> Table {
    let block = |interface: &Interface| {
        let mut rule = family.clone().interface_is(Side::In, &interface.name);
        if interface.is_bridge {
            // With br_netfilter, frames between two ports of a bridge pass this hook too.
            rule = rule.interface_is_not(Side::Out, &interface.name);
        }
        rule.interface_in_set(Side::Out, set).drop()
    };

    let names = interfaces.iter().map(|interface| interface_key(&interface.name)).collect();
    Table {
        family: Family::Inet,
        name: name.to_owned(),
        sets: vec![Set { name: set, key_types: &[41], key_len: 16, elements: Some(names) }],
        chains: vec![Chain {
            name: "forward",
            base: Some(Base { kind: "filter", hook: Hook::Forward, priority: 0 }),
            rules: interfaces.iter().filter(|interface| !interface.was_forwarding).map(block).collect(),
        }],
    }
}
