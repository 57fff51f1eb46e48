//! A body that is cut short never looks complete, and the close of a connection is announced.

use crate::support::*;
use crate::upstream::start;
use std::io::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::unbounded_channel;

// Frame types and flags of RFC 9113, section 6.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_HEADERS: u8 = 4;
const NO_ERROR: [u8; 4] = [0; 4];
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the bytes up to the end of the stream, and the error with which it ended.
async fn read_rest(stream: &mut TcpStream) -> (String, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let result = tokio::time::timeout(DEADLINE, stream.read_to_end(&mut bytes)).await.unwrap();
    (String::from_utf8_lossy(&bytes).into_owned(), result.err().map(|error| error.kind()))
}

#[tokio::test]
async fn http2_upload_that_is_reset_without_an_error_gets_no_last_chunk() {
    let (send, mut received) = unbounded_channel();
    let mesh = start("{host='a'}", move |mut stream| {
        let send = send.clone();
        async move {
            send.send(read_until(&mut stream, "half\r\n").await).unwrap();
            send.send(read_rest(&mut stream).await.0).unwrap();
        }
    })
    .await;

    for at in 0..2 {
        let mut client = TcpStream::connect(mesh.address(at)).await.unwrap();
        // POST http://a/, from HPACK's static table.
        let head = frame(HEADERS, END_HEADERS, 1, b"\x83\x86\x84\x01\x01a");
        let opening = [PREFACE, &frame(SETTINGS, 0, 0, b""), &head, &frame(DATA, 0, 1, b"half")].concat();
        client.write_all(&opening).await.unwrap();
        assert!(received.recv().await.unwrap().starts_with("POST / "));

        client.write_all(&frame(RST_STREAM, 0, 1, &NO_ERROR)).await.unwrap();
        assert_eq!(received.recv().await.unwrap(), "");
    }
    mesh.end().await;
}

#[tokio::test]
async fn http2_response_that_is_reset_without_an_error_gets_no_last_chunk() {
    let (send, mut apps) = unbounded_channel();
    let mesh = start("{host='a', protocol='h2c'}", move |mut stream| {
        let send = send.clone();
        async move {
            stream.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
            let mut header = [0; 9];
            while header[3] != HEADERS {
                stream.read_exact(&mut header).await.unwrap();
                stream
                    .read_exact(&mut vec![0; usize::from(header[1]) << 8 | usize::from(header[2])])
                    .await
                    .unwrap();
            }

            // Status 200, from HPACK's static table.
            let head = frame(HEADERS, END_HEADERS, 1, b"\x88");
            stream
                .write_all(&[frame(SETTINGS, 0, 0, b""), head, frame(DATA, 0, 1, b"half")].concat())
                .await
                .unwrap();
            send.send(stream).unwrap();
        }
    })
    .await;

    let mut client = TcpStream::connect(mesh.address(0)).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await.unwrap();
    read_until(&mut client, "half\r\n").await;

    let mut app = apps.recv().await.unwrap();
    app.write_all(&frame(RST_STREAM, 0, 1, &NO_ERROR)).await.unwrap();
    assert_eq!(read_rest(&mut client).await.0, "");
    mesh.end().await;
}

#[tokio::test]
async fn http_1_0_client_gets_a_reset_unless_the_response_is_complete() {
    let (send, mut apps) = unbounded_channel();
    let mesh = start("{host='a'}", move |mut stream| {
        let send = send.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            let response =
                "HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n";
            stream.write_all(response.as_bytes()).await.unwrap();
            send.send(stream).unwrap();
        }
    })
    .await;

    for at in 0..2 {
        for (rest, ending) in [("0\r\n\r\n", None), ("", Some(ErrorKind::ConnectionReset))] {
            let mut client = TcpStream::connect(mesh.address(at)).await.unwrap();
            client.write_all(b"GET / HTTP/1.0\r\nHost: a\r\nConnection: keep-alive\r\n\r\n").await.unwrap();
            assert!(read_until(&mut client, "half").await.contains("connection: close\r\n"));

            apps.recv().await.unwrap().write_all(rest.as_bytes()).await.unwrap();
            assert_eq!(read_rest(&mut client).await, (String::new(), ending));
        }
    }
    mesh.end().await;
}

#[tokio::test]
async fn refusal_that_precedes_the_end_of_its_upload_announces_the_close() {
    let mesh =
        start("{host='app'}, {host='moved', redirect='https://example.com'}", |mut stream| async move {
            read_until(&mut stream, "\r\n\r\n").await;
            stream.write_all(b"HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            read_rest(&mut stream).await;
        })
        .await;

    for (host, length, closes) in
        [("moved", 4, false), ("moved", 9, true), ("app", 4, false), ("app", 9, true)]
    {
        let mut client = TcpStream::connect(mesh.address(0)).await.unwrap();
        let request = format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\nhalf");
        client.write_all(request.as_bytes()).await.unwrap();
        let head = read_until(&mut client, "\r\n\r\n").await;
        assert_eq!(head.contains("connection: close\r\n"), closes, "{host} {length}: {head}");

        if !closes {
            client.write_all(b"GET / HTTP/1.1\r\nHost: moved\r\n\r\n").await.unwrap();
            read_until(&mut client, "HTTP/1.1 308").await;
        }
    }
    mesh.end().await;
}

#[tokio::test]
async fn connection_outlives_an_early_success_although_the_app_stops_reading() {
    let mesh = start("{host='a'}", |mut stream| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        read_rest(&mut stream).await;
    })
    .await;

    for at in 0..2 {
        let mut client = TcpStream::connect(mesh.address(at)).await.unwrap();
        for _ in 0..2 {
            client.write_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 500000\r\n\r\n").await.unwrap();
            let head = read_until(&mut client, "\r\n\r\n").await;
            assert!(head.starts_with("HTTP/1.1 200") && !head.contains("connection: close"), "{head}");
            client.write_all(&vec![b'x'; 500_000]).await.unwrap();
        }
    }
    mesh.end().await;
}

#[tokio::test]
async fn stopping_proxy_tells_a_busy_client_before_it_closes() {
    let (proxy, app) = (Proxy::start().await, App::start("shop").await);
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;
    let mut client = TcpStream::connect(proxy.address).await.unwrap();
    let mut is_last = async || {
        client.write_all(b"POST / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n").await.unwrap();
        read_until(&mut client, "\r\n\r\nshop").await.contains("connection: close\r\n")
    };
    assert!(!is_last().await);

    let ending = tokio::spawn(proxy.end());
    until("the close is announced", is_last).await;
    ending.await.unwrap();
}
