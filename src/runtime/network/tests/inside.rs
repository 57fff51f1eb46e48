//! Redirects of DNS and app addresses: which container traffic is redirected, and which is not.

use super::space::WORLD_ADDRESS;
use super::*;
use nodectl_model::routes::internal::address_of;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};

const LEAD: Inside = Inside { tcp: 7402, names: Some((7403, 7404)) };
const PATIENCE: Duration = Duration::from_secs(2);

fn scene() -> Scene {
    let scene = Scene::with_containers(1);
    scene.host.with(&scene.network, async |network| network.set_inside(Some(LEAD)).await).expect("led");
    serve(&scene, &[(7, 5432), (7, 80)]);
    scene
}

fn serve(scene: &Scene, places: &[(u16, u16)]) {
    let served = places.iter().map(|(number, port)| SocketAddrV4::new(address_of(*number), *port)).collect();
    scene.host.with(&scene.network, async move |network| network.set_served(served).await).expect("served");
}

/// Connects from the container; returns the original destination seen by the gateway's listener, or the error
/// kind.
fn connect(scene: &Scene, target: SocketAddr, listens: u16) -> Result<SocketAddr, io::ErrorKind> {
    let (container, attachment) = &scene.containers[0];
    let gateway = attachment.gateway;
    let listener = scene.host.space.run(move || TcpListener::bind((gateway, listens))).expect("listens");
    let near = container.run(move || TcpStream::connect_timeout(&target, PATIENCE)).map_err(|e| e.kind())?;
    let (far, peer) = listener.accept().expect("accepts");
    assert_eq!(peer, near.local_addr().expect("bound"), "its own address is seen");
    let meant = socket2::SockRef::from(&far).original_dst_v4().expect("conntrack knows");
    Ok(meant.as_socket().expect("an address"))
}

fn at(number: u16, port: u16) -> SocketAddr {
    (address_of(number), port).into()
}

#[test]
fn service_ports_redirect_to_the_proxy_and_others_are_refused() {
    if !is_root() {
        return;
    }

    let scene = scene();
    assert_eq!(connect(&scene, at(7, 5432), LEAD.tcp), Ok(at(7, 5432)));
    assert_eq!(connect(&scene, at(7, 80), LEAD.tcp), Ok(at(7, 80)));

    for nobody in [at(7, 5433), at(8, 5432), at(8, 80), at(7, LEAD.tcp)] {
        assert_eq!(connect(&scene, nobody, LEAD.tcp), Err(io::ErrorKind::ConnectionRefused), "{nobody}");
    }

    // Once it is served, and once it is no longer.
    serve(&scene, &[(8, 5432)]);
    assert_eq!(connect(&scene, at(8, 5432), LEAD.tcp), Ok(at(8, 5432)));
    assert_eq!(connect(&scene, at(7, 5432), LEAD.tcp), Err(io::ErrorKind::ConnectionRefused));
}

#[test]
fn proxy_ports_are_not_directly_reachable() {
    if !is_root() {
        return;
    }

    let scene = scene();
    let gateway = scene.containers[0].1.gateway;
    for port in [LEAD.tcp, 7404, 1] {
        let direct = connect(&scene, (gateway, port).into(), port);
        assert!(direct.is_err(), "{port}: {direct:?}");
    }

    // The world does not know these addresses, and a neighbour that routes them here gets nothing.
    let host: Ipv4Addr = super::space::HOST_ADDRESS.parse().expect("an address");
    scene.host.world.run(move || {
        let mut socket = netlink::Socket::route().expect("a socket");
        let eth0 = links::index_of(&mut socket, "eth0").expect("list").expect("eth0");
        links::add_default_route(&mut socket, eth0, host).expect("route");
    });

    let listener = scene.host.space.run(move || TcpListener::bind((gateway, LEAD.tcp))).expect("listens");
    listener.set_nonblocking(true).expect("a setting");
    let world = scene.host.world.run(|| TcpStream::connect_timeout(&at(7, 5432), Duration::from_millis(300)));
    assert!(world.is_err());
    assert_eq!(listener.accept().map(drop).map_err(|e| e.kind()), Err(io::ErrorKind::WouldBlock));
}

#[test]
fn dns_is_redirected_even_if_port_53_is_taken_on_the_host() {
    if !is_root() {
        return;
    }

    let scene = scene();
    let (container, attachment) = &scene.containers[0];
    let gateway = attachment.gateway;

    // Another name server of the host's, on every address.
    let other = scene.host.space.run(|| UdpSocket::bind("0.0.0.0:53")).expect("port 53");
    let _other_tcp = scene.host.space.run(|| TcpListener::bind("0.0.0.0:53")).expect("port 53");
    let ours = scene.host.space.run(move || UdpSocket::bind((gateway, 7403))).expect("a socket");
    let client = container.run(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    client.connect((gateway, 53)).expect("connects");
    client.set_read_timeout(Some(PATIENCE)).expect("a setting");
    ours.set_read_timeout(Some(PATIENCE)).expect("a setting");
    client.send(b"what").expect("sends");

    let mut word = [0; 4];
    let (_, from) = ours.recv_from(&mut word).expect("hears");
    ours.send_to(b"this", from).expect("answers");

    // A connected socket takes answers from port 53 alone.
    client.recv(&mut word).expect("is answered");
    assert_eq!(&word, b"this");

    other.set_nonblocking(true).expect("a setting");
    assert!(other.recv(&mut word).is_err());
    assert_eq!(connect(&scene, (gateway, 53).into(), 7404), Ok((gateway, 53).into()));

    // Queries to other servers are not redirected.
    let world: IpAddr = WORLD_ADDRESS.parse().expect("an address");
    let far = scene.host.world.run(move || UdpSocket::bind((world, 53))).expect("a socket");
    far.set_read_timeout(Some(PATIENCE)).expect("a setting");

    let client = container.run(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    client.send_to(b"what", (world, 53)).expect("sends");
    far.recv(&mut word).expect("hears");
}

#[test]
fn udp_to_a_virtual_ip_is_rejected() {
    if !is_root() {
        return;
    }

    let scene = scene();
    let (container, _) = &scene.containers[0];
    let client = container.run(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    client.set_read_timeout(Some(PATIENCE)).expect("a setting");
    client.connect(at(7, 5432)).expect("connects");
    client.send(b"what").expect("sends");
    let error = client.recv(&mut [0; 4]).expect_err("told");
    assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "it is told at once: {error}");
}

#[test]
fn service_redirects_survive_node_restart_and_firewall_flush() {
    if !is_root() {
        return;
    }

    let scene = scene();
    // A restarted node does not know the served set yet.
    let mut config = scene.host.config("t");
    config.inside = Some(LEAD);
    let again = scene.host.space.run(move || space::block_on(Network::open(config))).expect("opens");
    assert_eq!(connect(&scene, at(7, 5432), LEAD.tcp), Ok(at(7, 5432)));

    drop(again);
    scene.host.space.run(|| {
        let mut socket = netlink::Socket::netfilter().expect("a socket");
        nft::delete(&mut socket, nft::Family::Inet, "nodectl-t").expect("deletes");
    });

    let keep = scene.network.keys();
    scene.host.with(&scene.network, async move |network| network.sweep(&keep).await).expect("sweeps");
    assert_eq!(connect(&scene, at(7, 5432), LEAD.tcp), Ok(at(7, 5432)));
    assert_eq!(connect(&scene, at(7, 1), LEAD.tcp), Err(io::ErrorKind::ConnectionRefused));
}
