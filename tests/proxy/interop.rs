//! Details that strict clients and apps depend on, for an app on this node and behind a hop.

use crate::mesh::*;
use crate::support::*;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

/// Sends `request` through each of two nodes to an app on the second, which gives `response`. Returns the
/// heads that the app and the client received.
async fn heads(request: &str, response: &str) -> Vec<(String, String)> {
    let (mut mesh, app) = (Mesh::start(&["a", "a"]).await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    mesh.serve(&[("shop", &[(1, 1, app.local_addr().unwrap())])]).await;

    let mut heads = Vec::new();
    for node in 0..2 {
        let mut client = TcpStream::connect(mesh.address(node)).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let mut server = app.accept().await.unwrap().0;
        let received = read_until(&mut server, "\r\n\r\n").await;
        server.write_all(response.as_bytes()).await.unwrap();
        heads.push((received, read_until(&mut client, "\r\n\r\n").await));
    }

    mesh.end().await;
    heads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websocket_handshake_has_the_usual_spelling_in_both_directions() {
    let request = "Host: shop.localhost\r\nOrigin: http://a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Key: a2V5\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Protocol: chat\r\nSec-WebSocket-Protocol: mqtt\r\n";
    let response = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: b2s=\r\n\
        Sec-WebSocket-Protocol: chat\r\nSec-WebSocket-Extensions: permessage-deflate\r\n";

    let (get, switch) = ("GET / HTTP/1.1", "HTTP/1.1 101 Switching Protocols");
    for (at_app, at_client) in
        heads(&format!("{get}\r\n{request}\r\n"), &format!("{switch}\r\n{response}\r\n")).await
    {
        for (sent, received) in [(request, at_app), (response, at_client)] {
            assert!(sent.lines().all(|line| received.lines().any(|it| it == line)), "{received}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_content_loses_its_content_length() {
    let response = "HTTP/1.1 204 No Content\r\nContent-Length: 2\r\nConnection: close\r\n\r\n";
    for (_, head) in heads("GET / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n", response).await {
        assert!(head.starts_with("HTTP/1.1 204 ") && !head.contains("content-length"), "{head}");
    }
}
