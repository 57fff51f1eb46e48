//! The addresses of public clients, and IPv6 to the simulated internet.

use super::direct::{TIMEOUT, accept, assert_carries};
use super::*;
use nodectl_model::routes::clients::marker_of;
use socket2::{Domain, Socket, Type};

#[test]
fn a_container_sees_the_client_that_the_proxy_names() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    scene.host.with(&scene.network, async |network| network.protect_from_flush().await).unwrap();
    let server = scene.containers[0].0.run(|| TcpListener::bind("0.0.0.0:25")).unwrap();

    for client in ["198.51.100.7", space::HOST_ADDRESS, "241.1.2.3"] {
        let socket = scene.host.space.run(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap();
        socket.bind_device(Some(b"ndctl-t")).unwrap();
        socket.bind(&SocketAddrV4::new(marker_of(scene.address(0)), 0).into()).unwrap();
        socket.connect_timeout(&SocketAddrV4::new(client.parse().unwrap(), 25).into(), TIMEOUT).unwrap();

        let far = accept(&server);
        assert_eq!(far.peer_addr().unwrap().ip().to_string(), client);
        assert_carries(&[socket.into(), far]);
    }
}

pub(super) fn add_addresses(space: &Space, link: &'static str, addresses: &'static [&str]) {
    space.run(move || {
        let mut socket = netlink::Socket::route().unwrap();
        let index = links::index_of(&mut socket, link).unwrap().unwrap();
        for address in addresses {
            links::add_ipv6_address(&mut socket, index, address.parse().unwrap(), 64).unwrap();
        }
    });
}

#[test]
fn ipv6_leads_to_the_world_but_not_past_the_guards() {
    if !is_root() {
        return;
    }
    if !std::path::Path::new("/proc/sys/net/ipv6").exists() {
        return crate::skipped::skipped("needs IPv6");
    }
    let scene = Scene::with_containers(2);
    add_addresses(&scene.host.space, "up0", &["2001:db8::1", "fd00:ec2::1"]);
    add_addresses(&scene.host.world, "eth0", &["2001:db8::2", "2001:db8::3", "fd00:ec2::254"]);
    let limits = [(scene.address(1), Vec::new())].into();
    scene.host.with(&scene.network, async move |network| {
        network.protect_from_flush().await.unwrap();
        network.set_egress(limits).await.unwrap();
    });
    scene.set_paths(|paths| paths.ipv6_nodes = Some(["2001:db8::3".parse().unwrap()].into()));

    let server = scene.host.world.run(|| TcpListener::bind("[::]:5432")).unwrap();
    let connect = |from: usize, to: &str| {
        let to = SocketAddr::new(to.parse().unwrap(), 5432);
        scene.containers[from].0.run(move || TcpStream::connect_timeout(&to, TIMEOUT))
    };
    assert_carries(&[connect(0, "2001:db8::2").unwrap(), accept(&server)]);
    for (from, to) in [(0, "2001:db8::1"), (0, "2001:db8::3"), (0, "fd00:ec2::254"), (1, "2001:db8::2")] {
        assert_eq!(connect(from, to).unwrap_err().kind(), io::ErrorKind::PermissionDenied, "{from} to {to}");
    }

    // Connecting a UDP socket only looks up the container's own route.
    let has_route_to_world = || {
        scene.run_repair();
        scene.containers[0]
            .0
            .run(|| std::net::UdpSocket::bind("[::]:0").unwrap().connect("[2001:db8:1::1]:9").is_ok())
    };
    assert!(!has_route_to_world());
    let mut socket = scene.host.space.run(netlink::Socket::route).unwrap();
    let uplink = links::index_of(&mut socket, "up0").unwrap().unwrap();
    let default = (Ipv6Addr::UNSPECIFIED, 0);
    links::add_ipv6_route(&mut socket, uplink, default, "2001:db8::2".parse().unwrap()).unwrap();
    assert!(has_route_to_world());
    links::delete_ipv6_route(&mut socket, uplink, default).unwrap();
    assert!(!has_route_to_world());

    let read = |name| std::fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{name}")).unwrap();
    assert_eq!(scene.host.space.run(move || ["up0/accept_ra", "up0/forwarding"].map(read)), ["2\n", "0\n"]);
    assert_eq!(scene.close().space.run(move || read("all/forwarding")), "0\n");
}
