//! Hosts with unusual routes: only IPv6, or a VPN.

use super::neighbours::try_run;
use super::outside::add_addresses;
use super::*;
use std::net::UdpSocket;

#[test]
fn containers_of_an_ipv6_only_host_answer_the_ipv4_internet_but_do_not_call_it() {
    if !is_root() {
        return;
    }
    if !std::path::Path::new("/proc/sys/net/ipv6").exists() {
        return crate::skipped::skipped("needs IPv6");
    }
    let scene = Scene::with_containers(1);
    add_addresses(&scene.host.space, "up0", &["2001:db8::1"]);
    let Some(_) = try_run(&scene.host, "ip", "route del default") else { return };
    try_run(&scene.host, "ip", "route add default via 2001:db8::2");
    scene.set_paths(|paths| paths.ipv6_nodes = Some(BTreeSet::new()));

    let has_route = |from: Ipv4Addr, to: &'static str| {
        scene.containers[0].0.run(move || UdpSocket::bind((from, 0)).unwrap().connect((to, 9)).is_ok())
    };
    let can_call = |to| has_route(Ipv4Addr::UNSPECIFIED, to);
    assert_eq!(
        ["198.51.100.7", "203.0.113.2", "10.216.4.2", "240.209.0.7"].map(can_call),
        [false, true, true, true]
    );
    assert!(has_route(scene.address(0), "198.51.100.7"));

    try_run(&scene.host, "ip", "route add default via 203.0.113.2");
    scene.run_repair();
    assert!(can_call("198.51.100.7"));
}
