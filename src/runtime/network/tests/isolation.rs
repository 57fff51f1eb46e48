//! Public ports at nodes' addresses, and isolation after other programs change the host.

use super::space::{HOST_ADDRESS, WORLD_ADDRESS};
use super::*;
use std::net::{SocketAddrV4, UdpSocket};

impl Scene {
    fn reaches_host(&self, port: u16) -> bool {
        converse(&self.containers[0].0, &self.host.space, HOST_ADDRESS.parse().unwrap(), port).is_ok()
    }

    fn reaches_world(&self, port: u16) -> bool {
        converse(&self.containers[0].0, &self.host.world, WORLD_ADDRESS.parse().unwrap(), port).is_ok()
    }

    fn protect(&self) {
        self.host.with(&self.network, async |network| network.protect_from_flush().await).unwrap();
    }
}

fn places(texts: &[&str]) -> BTreeSet<SocketAddrV4> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

#[test]
fn containers_reach_only_the_public_ports_of_nodes() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    scene.protect();
    scene.host.with(&scene.network, async |network| {
        network.set_listeners(places(&["0.0.0.0:443", "203.0.113.1:5432", "127.0.0.1:25"])).await.unwrap();
        network.set_members([WORLD_ADDRESS.parse().unwrap()].into()).await.unwrap();
        network.set_member_listeners(places(&["203.0.113.2:6379"])).await.unwrap();
    });

    assert_eq!([443, 5432, 25, 80].map(|port| scene.reaches_host(port)), [true, true, false, false]);
    assert_eq!([80, 6379, 5432].map(|port| scene.reaches_world(port)), [true, true, false]);

    let IpAddr::V4(address) = scene.containers[0].1.address else { panic!("containers use IPv4") };
    let limits = [(address, Vec::new())].into();
    scene.host.with(&scene.network, async move |network| network.set_egress(limits).await).unwrap();
    assert!(!scene.reaches_host(443), "an egress limit covers the own node as it covers the others");
}

#[test]
fn isolation_outlives_the_main_tables_and_the_node_process() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    scene.protect();
    assert!(scene.reaches_world(80));

    let held = scene.network.isolation_socket().expect("a socket");
    let Scene { host, network, containers } = scene;
    drop(network);
    host.space.run(|| {
        let mut socket = netlink::Socket::netfilter().unwrap();
        nft::delete(&mut socket, nft::Family::Inet, "nodectl-t").unwrap();
        nft::delete(&mut socket, nft::Family::Bridge, "nodectl-t").unwrap();
        nft::delete(&mut socket, nft::Family::Inet, "nodectl-t-isolation").unwrap_err();
    });

    let (container, attachment) = &containers[0];
    let reaches_host = || converse(container, &host.space, HOST_ADDRESS.parse().unwrap(), 22).is_ok();
    assert!(!reaches_host());
    converse(&host.space, container, attachment.address, 8080).expect("the proxy still reaches it");

    let outside = host.world.run(|| UdpSocket::bind((WORLD_ADDRESS, 53))).unwrap();
    outside.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    container.run(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (WORLD_ADDRESS, 53))).unwrap();
    outside.recv(&mut [0]).expect_err("nothing leaves without the main table");

    drop(held);
    assert!(reaches_host(), "the table ends with its last holder");
}

#[test]
fn forwarding_is_switched_on_again_except_on_the_uplink() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    let switch_off = |setting: &'static str| {
        scene.host.space.run(move || crate::network::inside::write_setting(setting, "0")).unwrap();
        assert_eq!(scene.host.space.run(inspect_host).unwrap().forwarding.len(), 1, "{setting}");
        scene.host.with(&scene.network, async |network| network.with(Shared::repair).await).unwrap()
    };

    for setting in ["ipv4/ip_forward", "ipv4/conf/ndctl-t/forwarding"] {
        assert_eq!(switch_off(setting), []);
        assert!(scene.reaches_world(80), "{setting}");
    }
    assert!(switch_off("ipv4/conf/up0/forwarding")[0].message.contains("net/ipv4/conf/up0/forwarding=1"));
}
