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

#[test]
fn a_vpns_table_is_bypassed_and_other_conflicts_are_reported() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    for line in [
        "link add tailscale0 up type veth peer name tunnel",
        "link set tunnel up",
        "route add default dev tailscale0 table 52",
        "rule add priority 5270 lookup 52",
    ] {
        let Some(_) = try_run(&scene.host, "ip", line) else { return };
    }
    let report = format!("{:?}", scene.host.space.run(inspect_host).unwrap().vpn);
    assert!(report.contains("exit node") && report.contains("does not route 10.209.0.0/20"), "{report}");

    assert_eq!(scene.run_repair(), []);
    converse(&scene.host.space, &scene.containers[0].0, scene.address(0).into(), 80).unwrap();

    scene.set_subnets("100.80.0.0/22", &[]);
    assert!(scene.run_repair()[0].message.contains("100.80.0.0/22 is in 100.64.0.0/10"));
    scene.set_subnets("10.216.0.0/22", &[]);
    assert_eq!(scene.run_repair(), []);

    let rules = try_run(&scene.close(), "ip", "rule").unwrap();
    assert!(!rules.contains(" to "), "{rules}");
}
