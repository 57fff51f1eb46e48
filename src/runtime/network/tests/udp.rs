//! UDP from senders that keep their socket while the destination changes.

use super::direct::{MEMBER, TIMEOUT, has_direct_path};
use super::space::HOST_ADDRESS;
use super::*;
use std::net::UdpSocket;

fn bind(space: &Space, port: u16) -> UdpSocket {
    let socket = space.run(move || UdpSocket::bind(("0.0.0.0", port))).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends a datagram that needs fragments, and its reply.
fn exchange(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) {
    let mut buffer = [0; 4000];
    client.send_to(&buffer, to).unwrap();
    let (length, from) = server.recv_from(&mut buffer).unwrap();
    server.send_to(&buffer[..length], from).unwrap();
    assert_eq!(client.recv_from(&mut buffer).unwrap(), (4000, to));
}

#[test]
fn a_steady_sender_follows_a_service_of_its_project() {
    if !has_direct_path() {
        return;
    }
    let scene = Scene::with_containers(3);
    let client = bind(&scene.containers[0].0, 0);
    for target in [1, 2] {
        scene.set_paths(|paths| {
            for (address, steering) in &mut paths.callers {
                steering.callees = (0..3).map(|it| scene.address(it)).filter(|it| it != address).collect();
                steering.datagrams.insert(MEMBER, scene.address(target));
            }
        });
        exchange(&client, (MEMBER, 514).into(), &bind(&scene.containers[target].0, 514));
    }
}

#[test]
fn a_steady_sender_follows_a_public_port_once_the_host_has_left_it() {
    if !has_direct_path() {
        return;
    }
    let scene = Scene::with_containers(2);
    let limits = [(scene.address(0), Vec::new())].into();
    scene.host.with(&scene.network, async move |network| {
        network.protect_from_flush().await.unwrap();
        network.set_egress(limits).await.unwrap();
    });
    let publish =
        |to| scene.set_paths(|it| _ = it.public_udp.insert(53, SocketAddrV4::new(scene.address(to), 5353)));
    let public = SocketAddr::new(HOST_ADDRESS.parse().unwrap(), 53);
    let client = bind(&scene.host.world, 0);

    let of_host = bind(&scene.host.space, 53);
    publish(0);
    exchange(&client, public, &of_host);
    assert!(scene.run_repair()[0].message.contains("UDP port 53 is closed"));
    // Unlike a close, this also ends the copies that other tests' child processes have inherited.
    of_host.connect("127.0.0.1:9").unwrap();

    for target in [0, 1] {
        publish(target);
        exchange(&client, public, &bind(&scene.containers[target].0, 5353));
    }
}
