//! Reachability from and to containers.

use std::net::UdpSocket;

use super::space::{GATEWAY_TCP, GATEWAY_UDP, HOST_ADDRESS, METADATA_ADDRESS, WORLD_ADDRESS};
use super::*;

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

#[test]
fn the_host_reaches_a_container_and_sees_its_address() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    let (container, attachment) = &scene.containers[0];
    let seen = converse(&scene.host.space, container, attachment.address, 80).expect("reaches");
    assert_eq!(seen.ip(), attachment.gateway);
}

#[test]
fn outbound_traffic_is_masqueraded() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    let seen =
        converse(&scene.containers[0].0, &scene.host.world, address(WORLD_ADDRESS), 80).expect("reaches");
    assert_eq!(seen.ip(), address(HOST_ADDRESS));
}

#[test]
fn container_reaches_only_allowed_gateway_ports() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let (container, attachment) = &scene.containers[0];
    let host = &scene.host.space;
    let seen = converse(container, host, attachment.gateway, GATEWAY_TCP).expect("allowed");
    assert_eq!(seen.ip(), attachment.address);

    let cases = [
        (attachment.gateway, GATEWAY_TCP + 2),
        (attachment.gateway, 22),
        // Allowed on the gateway's address is not allowed on the host's others.
        (address(HOST_ADDRESS), GATEWAY_TCP),
        (address(HOST_ADDRESS), 22),
    ];
    for (target, port) in cases {
        let error = converse(container, host, target, port).expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::HostUnreachable, "{target}:{port}: {error}");
    }
}

#[test]
fn metadata_service_is_blocked_for_containers_but_not_the_host() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    let world = &scene.host.world;
    converse(&scene.host.space, world, address(METADATA_ADDRESS), 80).expect("the host reaches it");
    let error = converse(&scene.containers[0].0, world, address(METADATA_ADDRESS), 80).expect_err("refused");
    assert_eq!(error.kind(), io::ErrorKind::HostUnreachable, "{error}");
}

#[test]
fn containers_cannot_reach_cluster_ports_of_other_nodes() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let (container, world) = (&scene.containers[0].0, &scene.host.world);
    converse(container, world, address(WORLD_ADDRESS), 7400).expect("it is none yet");

    let members = |all: &[&str]| {
        let all = all.iter().map(|text| text.parse().expect("an address")).collect();
        let set = async move |network: &Network| network.set_members(all).await;
        scene.host.with(&scene.network, set).expect("written");
    };
    members(&[WORLD_ADDRESS, "10.1.2.3"]);
    converse(container, world, address(WORLD_ADDRESS), 80).expect("people do");

    for port in [22, 7400, 7401] {
        let error = converse(container, world, address(WORLD_ADDRESS), port).expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::HostUnreachable, "{port}: {error}");
    }

    converse(&scene.host.space, world, address(WORLD_ADDRESS), 7400).expect("the host does");
    members(&["10.1.2.3"]);
    converse(container, world, address(WORLD_ADDRESS), 7400).expect("it has left");
}

#[test]
fn inbound_traffic_routed_to_the_container_subnet_is_dropped() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let (container, attachment) = &scene.containers[0];
    let subnet = scene.network.subnet();

    // A neighbour on the host's own network may simply route the subnet to the host.
    scene.host.world.run(|| {
        let mut socket = netlink::Socket::route().expect("a socket");
        let eth0 = links::index_of(&mut socket, "eth0").expect("list").expect("eth0");
        let host = HOST_ADDRESS.parse().expect("an address");
        links::add_default_route(&mut socket, eth0, host).expect("route");
    });
    assert!(matches!(subnet.0, IpAddr::V4(_)));

    let world = &scene.host.world;
    for (server, target, port) in
        [(container, attachment.address, 80), (&scene.host.space, attachment.gateway, GATEWAY_TCP)]
    {
        let error = converse(world, server, target, port).expect_err("dropped");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{target}:{port}: {error}");
    }
}

#[test]
fn a_container_has_loopback_and_no_ipv6_towards_the_bridge() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let (container, _) = &scene.containers[0];
    converse(container, container, address("127.0.0.1"), 80).expect("loopback");

    let (inside, ranges, lowest) = container.run(|| {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        (
            read("/proc/thread-self/net/if_inet6"),
            read("/proc/sys/net/ipv4/ping_group_range"),
            read("/proc/sys/net/ipv4/ip_unprivileged_port_start"),
        )
    });
    assert!(!inside.contains("eth0"), "{inside}");
    assert_eq!(ranges.split_whitespace().collect::<Vec<_>>(), ["0", "2147483647"]);
    assert_eq!(lowest.trim(), "0");

    let outside = scene
        .host
        .space
        .run(|| std::fs::read_to_string("/proc/thread-self/net/if_inet6"))
        .unwrap_or_default();
    assert!(!outside.contains("ndctl") && !outside.contains("nvt-"), "{outside}");
}

#[test]
fn the_first_packet_after_an_attachment_arrives() {
    if !is_root() {
        return;
    }

    let timeout = Some(Duration::from_secs(5));
    for n in 0..20 {
        // A fresh bridge each second time: it has to come up as well.
        let mut scene = Scene::with_containers(n % 2);
        let container = Space::new();
        let inside = container.run(|| UdpSocket::bind("0.0.0.0:9000")).expect("a socket");
        let outside = scene.host.space.run(|| UdpSocket::bind(("0.0.0.0", GATEWAY_UDP))).expect("a socket");
        let attachment = scene.attach("late", container.pid).expect("attaches");
        scene.containers.push((container, attachment));

        let mut word = [0; 4];
        for (from, to, address, port) in [
            (&outside, &inside, attachment.address, 9000),
            (&inside, &outside, attachment.gateway, GATEWAY_UDP),
        ] {
            to.set_read_timeout(timeout).expect("a timeout");
            from.send_to(b"word", (address, port)).expect("sends");
            to.recv(&mut word).unwrap_or_else(|error| panic!("round {n}, to {address}: {error}"));
        }
    }
}

#[test]
fn container_of_a_trusted_node_reaches_its_own_proxy_instead_of_another_node() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(2);
    let limits = [(scene.address(1), Vec::new())].into();
    scene.host.with(&scene.network, async move |network| {
        network.set_members([WORLD_ADDRESS.parse().unwrap()].into()).await.unwrap();
        network.set_own_proxy(["0.0.0.0:80".parse().unwrap()].into()).await.unwrap();
        network.set_egress(limits).await.unwrap();
    });
    let other_node = SocketAddr::new(address(WORLD_ADDRESS), 80);
    let call = |container: usize| {
        scene.containers[container]
            .0
            .run(move || TcpStream::connect_timeout(&other_node, Duration::from_secs(20)))
    };

    let own = scene.host.space.run(|| TcpListener::bind("0.0.0.0:80")).unwrap();
    let _open = call(0).expect("the own proxy listens");
    assert_eq!(own.accept().unwrap().1.ip(), IpAddr::V4(scene.address(0)));
    assert_eq!(call(1).unwrap_err().kind(), io::ErrorKind::HostUnreachable, "its egress limit holds");

    converse(&scene.host.space, &scene.host.world, other_node.ip(), 80).expect("a balancer on the host");
}
