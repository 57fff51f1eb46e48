//! Tests of networks and of the lists of blocked clients.

use super::*;
use crate::cluster::settings::SettingOp;
use crate::command::Rejection;
use crate::ids::{AppName, TenantName};
use std::net::{IpAddr, Ipv6Addr};

fn network(text: &str) -> Network {
    text.parse().unwrap()
}

fn change(
    state: &mut ClusterState,
    app: Option<&AppKey>,
    now_ms: u64,
    edit: impl FnOnce(&mut Blocks),
) -> Result<(), Rejection> {
    for write in state.plan_blocks(app, now_ms, edit)? {
        let change = match write.op {
            SettingOp::Set { value, .. } => SettingChange::set(write.key, value),
            _ => SettingChange::remove(write.key),
        };
        state.change_settings(&[change])?;
    }
    Ok(())
}

#[test]
fn a_network_has_one_spelling() {
    for (typed, shown) in [
        ("203.0.113.7", "203.0.113.7"),
        ("203.0.113.7/32", "203.0.113.7"),
        (" 203.0.113.7/24", "203.0.113.0/24"),
        ("::ffff:203.0.113.7", "203.0.113.7"),
        ("::ffff:203.0.113.7/120", "203.0.113.0/24"),
        ("2001:DB8::1/64", "2001:db8::/64"),
    ] {
        assert_eq!(network(typed).to_string(), shown);
    }
    for typed in ["", "example.com", "203.0.113.7/33", "203.0.113", "203.0.113.7:80"] {
        assert!(typed.parse::<Network>().is_err(), "{typed}");
    }
}

#[test]
fn an_address_is_listed_until_its_last_network_expires() {
    let networks = [
        ("10.1.0.0/16", Some(10)),
        ("10.0.0.0/8", Some(20)),
        ("10.0.0.0/24", None),
        ("10.1.2.3", Some(30)),
        ("::/1", Some(20)),
    ];
    let set = NetworkSet::new(networks.map(|(text, end)| (network(text), end)));

    for (address, now_ms, is_listed) in [
        ("9.255.255.255", 0, false),
        ("10.0.0.1", 99, true),
        ("10.1.0.1", 19, true),
        ("10.1.0.1", 20, false),
        ("10.1.2.3", 29, true),
        ("10.1.2.4", 29, false),
        ("10.255.255.255", 19, true),
        ("::ffff:10.2.0.1", 19, true),
        ("11.0.0.0", 0, false),
        ("::ffff:11.0.0.0", 0, false),
        ("2001:db8::1", 0, true),
    ] {
        assert_eq!(set.contains(address.parse().unwrap(), || now_ms), is_listed, "{address} at {now_ms}");
    }
}

#[test]
fn a_change_drops_expired_entries_and_leaves_other_lists_alone() {
    let app = |name| AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).unwrap() };
    let mut state = ClusterState::default();
    let entries = [(network("10.0.0.1"), Some(5)), (network("10.0.0.2"), None)];
    change(&mut state, Some(&app("shop")), 0, |blocks| blocks.extend(entries)).unwrap();
    change(&mut state, Some(&app("shop2")), 0, |blocks| blocks.extend(entries)).unwrap();

    change(&mut state, Some(&app("shop")), 5, |_| {}).unwrap();
    assert_eq!(state.blocks(Some(&app("shop"))), Blocks::from([entries[1]]));
    assert_eq!(state.blocks(Some(&app("shop2"))), Blocks::from(entries));
    assert_eq!(state.blocks(None), Blocks::new());
}

#[test]
fn a_full_list_of_the_longest_entries_fits_and_takes_no_more() {
    let entry = |number: u128| {
        let address = IpAddr::from(Ipv6Addr::from(u128::MAX - 2 * number));
        (network(&format!("{address}/127")), Some(4_000_000_000_000))
    };
    let mut state = ClusterState::default();
    change(&mut state, None, 0, |blocks| blocks.extend((0..20_000).map(entry))).unwrap();
    assert_eq!(state.blocks(None).len(), 20_000);

    let refusal = change(&mut state, None, 0, |blocks| blocks.extend([entry(20_000)])).unwrap_err();
    assert!(refusal.to_string().starts_with("the cluster can block at most 20000 networks"), "{refusal}");
}
