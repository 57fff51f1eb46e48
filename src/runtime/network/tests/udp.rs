//! UDP from senders that keep their socket while the destination changes.

use super::direct::{MEMBER, TIMEOUT, has_direct_path};
use super::neighbours::try_run;
use super::space::{HOST_ADDRESS, WORLD_ADDRESS};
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

/// Publishes port 53, which obeys the firewall, and port 54, which is older.
fn scene_with_ports() -> (Scene, UdpSocket) {
    let scene = Scene::with_containers(1);
    let server = bind(&scene.containers[0].0, 5353);
    scene.set_paths(|paths| {
        paths.public_udp = [53, 54].map(|port| (port, SocketAddrV4::new(scene.address(0), 5353))).into();
        paths.guarded_udp = [53].into();
    });
    (scene, server)
}

/// Whether a new sender reaches port 53. A datagram to the older port follows, so that a refusal needs no timeout.
fn is_open(scene: &Scene, server: &UdpSocket) -> bool {
    scene.run_repair();
    let client = bind(&scene.host.world, 0);
    for port in [53, 54] {
        client.send_to(&[port], (HOST_ADDRESS, u16::from(port))).unwrap();
    }

    let receive = || {
        let mut buffer = [0];
        let (_, from) = server.recv_from(&mut buffer).unwrap();
        assert_eq!(from.ip().to_string(), WORLD_ADDRESS);
        buffer[0]
    };
    receive() == 53 && receive() == 54
}

#[test]
fn a_new_public_port_obeys_ufw() {
    if !has_direct_path() {
        return;
    }
    if !std::path::Path::new("/usr/sbin/ufw").exists() {
        return crate::skipped::skipped("needs the program ufw");
    }
    let (scene, server) = scene_with_ports();

    // ufw gets a copy of its files in a mount namespace, and sets no kernel parameters.
    let files = scene.host.dir.path().to_owned();
    let ufw = |arguments: &str| {
        let script = format!(
            "cd {}; [ -d ufw ] || {{ cp -a /etc/ufw ufw; sed '/^IPT_SYSCTL=/d; s/^IPT_MODULES=.*/IPT_MODULES=/' /etc/default/ufw >defaults; }}
             mount --bind ufw /etc/ufw; mount --bind defaults /etc/default/ufw; mount -t tmpfs tmpfs /run
             /usr/sbin/ufw {arguments}",
            files.display()
        );
        let command =
            move || std::process::Command::new("unshare").args(["--mount", "sh", "-ec", &script]).output();
        let output = scene.host.space.run(command).unwrap();
        assert!(output.status.success(), "ufw {arguments}: {output:?}");
    };

    assert!(is_open(&scene, &server), "without a firewall");
    for (arguments, expected) in [
        ("--force enable", false),
        ("allow from 192.0.2.0/24 to any port 53 proto udp", false),
        ("allow 53/udp", true),
        ("insert 1 deny from 203.0.113.2", false),
    ] {
        ufw(arguments);
        assert_eq!(is_open(&scene, &server), expected, "{arguments}");
    }
}

#[test]
fn a_new_public_port_obeys_nftables() {
    if !has_direct_path() {
        return;
    }
    let (scene, server) = scene_with_ports();
    if try_run(&scene.host, "nft", "add table inet wall").is_none() {
        return;
    }

    for (command, expected) in [
        ("add chain inet wall input { type filter hook input priority 0; policy drop; }", false),
        ("add rule inet wall input tcp dport 53 accept", false),
        ("add rule inet wall input udp dport 53 meta mark 7 accept", false),
        ("add rule inet wall input ip saddr 192.0.2.0/24 udp dport 53 accept", false),
        ("add rule inet wall input ip saddr { 10.0.0.1, 203.0.113.0/24 } udp dport { 53, 123 } accept", true),
    ] {
        try_run(&scene.host, "nft", command);
        assert_eq!(is_open(&scene, &server), expected, "{command}");
    }
}
