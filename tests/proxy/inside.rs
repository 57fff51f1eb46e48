//! The sockets at the gateway: kept over restarts, replaced when the gateway is another, and closed
//! to who was not led there. What the firewall leads to them, tests/cluster has.

use super::support::*;
use nodectl_proxy::{Config, Inside, Limits, Supervisor};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, UdpSocket};

const GATEWAY: &str = "127.0.0.77";

fn inside(gateway: &str) -> Option<IpAddr> {
    Some(gateway.parse().expect("an address"))
}

/// The response code for `shop.internal`, at that port.
async fn resolve(port: u16) -> u8 {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect((GATEWAY, port)).await.unwrap();

    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 4];
    query.extend(b"shop\x08internal\0\0\x01\0\x01");
    socket.send(&query).await.unwrap();

    let mut response = [0; 512];
    let length =
        tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut response)).await.unwrap().unwrap();
    assert!(length > 12 && response[1] == 7);

    response[3] & 0xf
}

#[tokio::test]
async fn internal_listeners_survive_adoption_and_follow_gateway_changes() {
    let mut proxy = Proxy::start().await;
    proxy.supervisor().shutdown().await;
    let config = Config { inside: inside(GATEWAY), ..proxy.config.clone() };
    let first = Supervisor::start_or_adopt(config.clone()).await.unwrap();
    let ports = first.inside().expect("they can be had");
    let Inside { names: Some((udp, _)), .. } = ports else { panic!("{ports:?}") };

    // Before there is a table nobody knows; then this app is known not to be there.
    assert_eq!(resolve(udp).await, 2);
    first.publish(table(1, &[]));

    let mut served = first.served();
    served.wait_for(Option::is_some).await.unwrap();
    while resolve(udp).await != 3 {}

    let pid = first.pid();
    drop(first);
    let again = Supervisor::start_or_adopt(config.clone()).await.unwrap();
    assert_eq!((again.pid(), again.inside()), (pid, Some(ports)), "adopted with its sockets");
    assert_eq!(resolve(udp).await, 3);

    drop(again);
    let moved = Config { inside: inside("127.0.0.78"), ..config };
    let replaced = Supervisor::start_or_adopt(moved.clone()).await.unwrap();
    assert_ne!(replaced.pid(), pid);
    assert!(replaced.inside().is_some());

    let old = TcpStream::connect((GATEWAY, ports.tcp)).await.unwrap_err();
    assert_eq!(old.kind(), ErrorKind::ConnectionRefused);
    replaced.shutdown().await;
    proxy.config = moved;
}

#[tokio::test]
async fn direct_connection_to_the_internal_listener_is_reset() {
    let proxy = Proxy::start().await;
    proxy.supervisor().shutdown().await;
    let config = Config { inside: inside("127.0.0.79"), limits: Limits::default(), ..proxy.config.clone() };
    let supervisor = Supervisor::start_or_adopt(config).await.unwrap();
    supervisor.publish(table(1, &[]));
    supervisor.served().wait_for(Option::is_some).await.unwrap();

    let port = supervisor.inside().expect("they can be had").tcp;
    // The reset may be there before the connection is known to be.
    let error = match TcpStream::connect(("127.0.0.79", port)).await {
        Ok(mut stream) => stream.read(&mut [0; 1]).await.unwrap_err(),
        Err(error) => error,
    };
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    supervisor.shutdown().await;
}
