//! The life of HTTP/1 connections on both sides: idle clients, large heads, pooling and late uploads.

use crate::support::*;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n";
/// Long enough for the proxy to free the buffers of an idle connection.
const IDLE: Duration = Duration::from_millis(500);

/// Returns a proxy, a client of it, and the listener of its app.
async fn start() -> (Proxy, TcpStream, TcpListener) {
    let (proxy, app) = (Proxy::start().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    proxy.serve(table(1, &[("shop", &[(1, app.local_addr().unwrap())])])).await;
    let client = TcpStream::connect(proxy.address).await.unwrap();
    (proxy, client, app)
}

async fn accept_request(app: &TcpListener) -> TcpStream {
    let mut server = tokio::time::timeout(DEADLINE, app.accept()).await.unwrap().unwrap().0;
    read_until(&mut server, "\r\n\r\n").await;
    server
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    tokio::time::timeout(DEADLINE, stream.read_to_string(&mut text)).await.unwrap().unwrap();
    text
}

fn head_with_fields(target: &str, fields: usize) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: shop.localhost\r\n{}\r\n", "x: 1\r\n".repeat(fields - 1))
}

#[tokio::test]
async fn idle_connection_serves_again_and_closes_at_shutdown() {
    let (proxy, app) = (Proxy::start().await, App::start("shop").await);
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;

    let mut client = TcpStream::connect(proxy.address).await.unwrap();
    for after_response in ["", "\r\n"] {
        client.write_all(GET).await.unwrap();
        assert!(read_until(&mut client, "\r\n\r\nshop").await.starts_with("HTTP/1.1 200"));
        client.write_all(after_response.as_bytes()).await.unwrap();
        tokio::time::sleep(IDLE).await;
    }

    proxy.end().await;
    assert_eq!(read_to_end(&mut client).await, "");
}

#[tokio::test]
async fn large_head_is_served_wherever_it_comes_in_a_connection() {
    let (proxy, app) = (Proxy::start().await, App::start("shop").await);
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;

    // Its body looks like a request, and must never be taken for one.
    let hidden = "GET /hidden HTTP/1.1\r\nHost: shop.localhost\r\n\r\n";
    let post = format!(
        "POST /count HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: {}\r\n\r\n{hidden}",
        hidden.len()
    );
    let last = "GET / HTTP/1.1\r\nHost: shop.localhost\r\nConnection: close\r\n\r\n";
    for (before, fields) in [("", 100), ("", 101), (post.as_str(), 101), (post.as_str(), 1000)] {
        let large = head_with_fields("/?<>", fields);
        let requests = format!("{before}{large}{large}{last}");
        let end_of_head = before.len() + large.len();

        for split in [0, end_of_head - 8, end_of_head - 3, end_of_head - 2] {
            let mut client = TcpStream::connect(proxy.address).await.unwrap();
            for part in [&requests[..split], &requests[split..]] {
                client.write_all(part.as_bytes()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let responses = read_to_end(&mut client).await;
            let expected = 3 + usize::from(!before.is_empty());
            assert_eq!(
                responses.matches("HTTP/1.1 200").count(),
                expected,
                "{fields} at {split}: {responses}"
            );
        }
    }

    assert_eq!(app.hidden.load(std::sync::atomic::Ordering::SeqCst), 0);
    assert!(raw(proxy.address, head_with_fields("/", 1001).as_bytes()).await.starts_with("HTTP/1.1 431"));
    proxy.end().await;
}

#[tokio::test]
async fn app_connection_is_reused_only_after_a_clean_response() {
    let (proxy, mut client, app) = start().await;
    client.write_all(GET).await.unwrap();
    let mut server = accept_request(&app).await;

    for (response, is_reused) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody", true),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\n\r\n", true),
        ("HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nbody", false),
        ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbodyHTTP/1.1 500 Extra\r\n\r\n", false),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\n\r\n",
            false,
        ),
    ] {
        server.write_all(response.as_bytes()).await.unwrap();
        let end = if response.contains("chunked") { "body\r\n0\r\n\r\n" } else { "body" };
        assert!(read_until(&mut client, end).await.starts_with("HTTP/1.1 200"), "{response}");

        client.write_all(GET).await.unwrap();
        if is_reused {
            read_until(&mut server, "\r\n\r\n").await;
        } else {
            assert_eq!(read_to_end(&mut server).await, "", "{response}");
            server = accept_request(&app).await;
        }
    }

    drop(client);
    assert_eq!(read_to_end(&mut server).await, "", "the app learns that the client has left");
    proxy.end().await;
}

#[tokio::test]
async fn upload_continues_while_the_client_leaves_the_response_unread() {
    const BYTES: usize = 32 << 20;
    let (proxy, mut client, app) = start().await;
    let head = format!("POST / HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: {BYTES}\r\n\r\n");
    client.write_all(head.as_bytes()).await.unwrap();

    let (mut from_proxy, mut to_proxy) = accept_request(&app).await.into_split();
    let responding = tokio::spawn(async move {
        to_proxy.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        while to_proxy.write_all(&[b'x'; 1 << 16]).await.is_ok() {}
    });
    assert!(read_until(&mut client, "\r\n\r\n").await.starts_with("HTTP/1.1 200"));

    let (sent, mut received) = (vec![1; BYTES], vec![0; BYTES]);
    let upload = async { tokio::try_join!(client.write_all(&sent), from_proxy.read_exact(&mut received)) };
    tokio::time::timeout(DEADLINE, upload).await.unwrap().unwrap();
    assert!(sent == received);

    responding.abort();
    drop(client);
    proxy.end().await;
}
