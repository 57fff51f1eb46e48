//! Routes that buffer bodies, so that slow clients do not occupy an app's workers.

use crate::routing::rules;
use crate::support::*;
use crate::upstream::start;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nodectl_model::routes::RoutingTable;
use nodectl_proxy::Limits;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const ROUTES: &str = "{host='a', buffer_requests=true, buffer_responses=true}, {host='plain'}";

async fn serve(proxy: &Proxy, instance: u64, app: &App) {
    let table = table(instance, &[("shop", &[(instance, app.address)])]);
    proxy.serve(RoutingTable { rules: rules(ROUTES), ..table }).await;
}

#[tokio::test]
async fn slow_upload_goes_to_the_instance_that_serves_when_it_is_complete() {
    let proxy = Proxy::start().await;
    let old = App::start("old").await;
    serve(&proxy, 1, &old).await;

    let mut client = TcpStream::connect(proxy.address).await.unwrap();
    let head = "POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 8\r\nExpect: 100-continue\r\n\r\n";
    client.write_all(head.as_bytes()).await.unwrap();
    read_until(&mut client, "100 Continue\r\n\r\n").await;
    client.write_all(b"half").await.unwrap();

    let new = App::start("new").await;
    serve(&proxy, 2, &new).await;
    client.write_all(b"rest").await.unwrap();
    read_until(&mut client, "halfrest").await;
    assert_eq!((old.seen(), new.seen()), (0, 1));
    proxy.end().await;
}

#[tokio::test]
async fn grpc_unknown_lengths_upgrades_and_other_routes_still_stream() {
    let proxy = Proxy::start().await;
    let app = App::start("one").await;
    serve(&proxy, 1, &app).await;

    for (line, rest) in [
        ("POST /echo", "Host: plain\r\nContent-Length: 8\r\n\r\nhalf"),
        ("POST /echo", "Host: a\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n"),
        ("POST /echo", "Host: a\r\nContent-Type: application/grpc\r\nContent-Length: 8\r\n\r\nhalf"),
        ("GET /upgrade", "Host: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"),
    ] {
        let mut client = TcpStream::connect(proxy.address).await.unwrap();
        client.write_all(format!("{line} HTTP/1.1\r\n{rest}").as_bytes()).await.unwrap();
        read_until(&mut client, if line == "POST /echo" { "half" } else { "backend\n" }).await;
    }
    proxy.end().await;
}

#[tokio::test]
async fn body_beyond_the_buffer_arrives_whole() {
    let proxy = Proxy::start().await;
    let app = App::start("one").await;
    serve(&proxy, 1, &app).await;

    let text = "0123456789\n".repeat(3_200_000);
    let upload = request("POST", "a", "/echo", full(text.clone()));
    let (_, echoed) = fetch(&mut client(proxy.address).await, upload).await.unwrap();
    assert!(echoed == text, "{} bytes", echoed.len());
    proxy.end().await;
}

#[tokio::test]
async fn stalled_http2_upload_gets_408_and_never_reaches_the_app() {
    let proxy = Proxy::with(Limits { stall_timeout: Duration::from_millis(300), ..impatient() }).await;
    let app = App::start("one").await;
    serve(&proxy, 1, &app).await;

    let stream = TokioIo::new(TcpStream::connect(proxy.address).await.unwrap());
    let (mut client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let body = StreamBody::new(tokio_stream::pending::<hyper::Result<Frame<Bytes>>>());
    let upload = Request::post("http://a/count").header("content-length", "8").body(body).unwrap();

    assert_eq!(client.send_request(upload).await.unwrap().status(), 408);
    assert_eq!(app.seen(), 0);
    drop(client);
    proxy.end().await;
}

#[tokio::test]
async fn app_finishes_before_the_client_reads_and_a_cut_response_stays_incomplete() {
    const BYTES: usize = 24 << 20;
    let (finish, mut finished) = tokio::sync::mpsc::unbounded_channel();
    let mesh = start(ROUTES, move |mut stream| {
        let finish = finish.clone();
        async move {
            let is_whole = read_until(&mut stream, "\r\n\r\n").await.starts_with("GET /whole");
            let head = format!(
                "HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n{BYTES:x}\r\n"
            );
            let end = if is_whole { "\r\n0\r\n\r\n" } else { "\r\n" };
            stream.write_all((head + &"x".repeat(BYTES) + end).as_bytes()).await.unwrap();
            finish.send(()).unwrap();
        }
    })
    .await;

    for (at, path, expected) in [(0, "/whole", Some(BYTES)), (1, "/whole", Some(BYTES)), (0, "/cut", None)] {
        let mut client = client(mesh.address(at)).await;
        let response = client.send_request(request("GET", "a", path, empty())).await.unwrap();
        tokio::time::timeout(DEADLINE, finished.recv()).await.expect("the app waits for the client");

        let body = response.into_body().collect().await;
        assert_eq!(body.ok().map(|body| body.to_bytes().len()), expected);
    }
    mesh.end().await;
}
