//! The leftovers of one exchange with an app never reach the next client.

use crate::mesh::Mesh;
use crate::support::*;
use crate::upstream::start;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Answers with the status in the path and the number of the connection. It reads a body only for `?read`, and
/// quotes a bad request line as `parse_request` does in CPython's Lib/http/server.py.
async fn serve(stream: TcpStream, number: u64) -> std::io::Result<()> {
    let (mut stream, mut late_body) = (BufReader::new(stream), String::new());
    loop {
        let (mut first, mut line, mut length) = (String::new(), String::new(), 0);
        stream.read_line(&mut first).await?;
        while stream.read_line(&mut line).await? > 2 {
            length = line.trim().strip_prefix("content-length: ").map_or(length, |it| it.parse().unwrap());
            line.clear();
        }

        let (status, text) = match first.split_whitespace().collect::<Vec<_>>()[..] {
            [] => return Ok(()),
            ["GET" | "HEAD" | "POST", target, _] => (&target[1..4], number.to_string()),
            [method, _, _] => ("501", format!("Unsupported method ({method:?})")),
            _ => ("400", format!("Bad request syntax ({first:?})")),
        };
        if first.contains("?read") {
            stream.read_exact(&mut vec![0; length]).await?;
        }

        let close = if matches!(status, "400" | "501") { "Connection: close\r\n" } else { "" };
        let head = format!("{late_body}HTTP/1.1 {status} \r\n{close}Content-Length: {}\r\n\r\n", text.len());
        stream.write_all(head.as_bytes()).await?;
        late_body = if first.starts_with("HEAD") { text.clone() } else { String::new() };
        if late_body.is_empty() {
            stream.write_all(text.as_bytes()).await?;
        }
    }
}

async fn start_app() -> Mesh {
    let connections = AtomicU64::new(1);
    start("{host='a'}, {host='single', reuse_connections=false}", move |stream| {
        let number = connections.fetch_add(1, Ordering::SeqCst);
        stream.set_nodelay(true).unwrap();
        async move { drop(serve(stream, number).await) }
    })
    .await
}

async fn send(client: &mut Sender, line: &str, body: &str) -> (u16, String) {
    let (method, target) = line.split_once(' ').unwrap();
    let (host, path) = target.split_at(target.find('/').unwrap());
    let (status, text) = fetch(client, request(method, host, path, full(body.to_owned()))).await.unwrap();
    (status.as_u16(), text)
}

#[tokio::test]
async fn connection_is_reused_only_if_the_app_has_probably_read_the_body() {
    let mesh = start_app().await;
    let large = "x".repeat(70_000);
    for at in 0..2 {
        let mut client = client(mesh.address(at)).await;
        for (line, body, is_reused) in [
            ("GET a/302", "", true),
            ("POST a/200?read", "small", true),
            ("POST a/302?read", "small", false),
            ("POST a/200?read", large.as_str(), false),
            ("GET a/200?read", "small", false),
            ("GET single/200", "", false),
        ] {
            let (_, first) = send(&mut client, line, body).await;
            let (_, second) = send(&mut client, "GET a/200", "").await;
            assert_eq!(first == second, is_reused, "{line} at node {at}");
        }
    }
    mesh.end().await;
}

#[tokio::test]
async fn unread_body_is_not_shown_to_the_next_client() {
    let mesh = start_app().await;
    let mut client = client(mesh.address(0)).await;
    for body in ["password=hunter2", r#"{"password": "hunter2"}"#] {
        for next in ["GET a/200", "POST a/200"] {
            assert_eq!(send(&mut client, "POST a/200", body).await.0, 200);
            let (status, text) = send(&mut client, next, "").await;
            assert!(status == 200 && !text.contains("hunter2"), "{next}: {status} {text}");
        }
    }

    send(&mut client, "POST a/200?read", "valid").await;
    assert_eq!(send(&mut client, "POST a/400?read", "invalid").await.0, 400, "the app's own error");
    mesh.end().await;
}

#[tokio::test]
async fn body_after_a_response_to_head_fails_no_other_request() {
    let mesh = start_app().await;
    let mut client = client(mesh.address(0)).await;
    for next in ["GET a/200", "POST a/200"] {
        assert_eq!(send(&mut client, "HEAD a/200", "").await.0, 200);
        assert_eq!(send(&mut client, next, "").await.0, 200, "{next}");
    }
    mesh.end().await;
}

/// Closes after one response without announcing that, as busybox's httpd does after a CGI script. Only its first
/// connection closes before the next request arrives.
async fn serve_once(stream: TcpStream, is_first: bool) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    while stream.read_line(&mut String::new()).await? > 2 {}
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
    if !is_first {
        stream.read_u8().await?;
    }
    Ok(())
}

#[tokio::test]
async fn post_gets_a_new_connection_to_an_app_that_closes_without_notice() {
    let connections = AtomicU64::new(0);
    let mesh = start("{host='a'}", move |stream| {
        let is_first = connections.fetch_add(1, Ordering::SeqCst) == 0;
        async move { drop(serve_once(stream, is_first).await) }
    })
    .await;

    let mut client = client(mesh.address(0)).await;
    for number in 0..4 {
        assert_eq!(send(&mut client, "POST a/", "").await.0, 200, "request {number}");
    }
    mesh.end().await;
}
