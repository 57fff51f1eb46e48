//! Apps that speak HTTP/2, close connections, respond early or stall: on this node and behind a hop.

use crate::mesh::*;
use crate::routing::{access_log, rules};
use crate::support::*;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sys::signal::{self, Signal};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

/// Starts two nodes, with an app on the first that runs `serve` for each connection.
pub async fn start<F: Future<Output = ()> + Send + 'static>(
    routes: &str,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> Mesh {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });

    let mut mesh = Mesh::start(&["a", "a"]).await;
    for at in 0..2 {
        mesh.serve_changed(at, &[("shop", &[(1, 0, address)])], |table| table.rules = rules(routes)).await;
    }

    mesh
}

async fn echo(request: Request<Incoming>) -> Result<Response<Incoming>, hyper::Error> {
    Ok(Response::new(request.into_body()))
}

#[tokio::test]
async fn h2c_app_streams_both_ways_with_trailers() {
    let mesh = start("{host='auto'}, {host='h2c', protocol='h2c'}", |stream| async move {
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let _ = server.serve_connection(TokioIo::new(stream), hyper::service::service_fn(echo)).await;
    })
    .await;
    for at in 0..2 {
        let echoed = fetch(&mut client(mesh.address(at)).await, request("POST", "h2c", "/", full("x"))).await;
        assert_eq!(echoed.unwrap(), (StatusCode::OK, "x".to_owned()));

        let stream = TokioIo::new(TcpStream::connect(mesh.address(at)).await.unwrap());
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake::<_, _, Body>(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        let (frames, queued) = tokio::sync::mpsc::channel::<Result<Frame<Bytes>, hyper::Error>>(1);
        let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(queued)).boxed();
        let call = Request::post("http://auto/Echo/Chat").header("content-type", "application/grpc");
        let mut replies = sender.send_request(call.body(body).unwrap()).await.unwrap().into_body();
        for message in ["ping", "pong"] {
            frames.send(Ok(Frame::data(message.into()))).await.unwrap();
            assert_eq!(replies.frame().await.unwrap().unwrap().into_data().unwrap(), message);
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("5"));
        let mut with_identity = trailers.clone();
        with_identity.insert("x_nodectl_user", http::HeaderValue::from_static("forged"));
        frames.send(Ok(Frame::trailers(with_identity))).await.unwrap();
        assert_eq!(replies.collect().await.unwrap().trailers(), Some(&trailers));
    }
    mesh.end().await;
}

#[tokio::test]
async fn early_response_survives_the_reset_of_an_upload() {
    let mesh = start("{host='a'}", |mut stream| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        let fields = "x-many: 1\r\n".repeat(150);
        let response =
            format!("HTTP/1.1 413 No\r\n{fields}connection: close\r\ncontent-length: 3\r\n\r\nbig");
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    for round in 0..60 {
        let mut stream = TcpStream::connect(mesh.address(round % 2)).await.unwrap();
        let head = format!(
            "POST / HTTP/1.1\r\nhost: a\r\n{}content-length: 2000000\r\n\r\n",
            "x: 1\r\n".repeat(150)
        );
        let _ = stream.write_all(&[head.into_bytes(), vec![0; 2_000_000]].concat()).await;
        let head = read_until(&mut stream, "\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 413"), "round {round}: {head}");
        assert_eq!(read_until(&mut stream, "big").await, "big");
    }
    mesh.end().await;
}

#[tokio::test]
async fn post_avoids_a_connection_that_the_app_is_about_to_close() {
    // The worst timing: the app closes just as the next request arrives.
    let mesh = start("{host='a'}", |mut stream| async move {
        read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        let _ = stream.peek(&mut [0]).await;
    })
    .await;

    let mut client = client(mesh.address(0)).await;
    for idle_ms in [0, 1500] {
        tokio::time::sleep(Duration::from_millis(idle_ms)).await;
        assert_eq!(
            fetch(&mut client, request("POST", "a", "/", empty())).await.unwrap().0,
            StatusCode::NO_CONTENT
        );
    }
    mesh.end().await;
}

#[tokio::test]
async fn retries_and_idle_timeout_hold_across_nodes_and_record_their_cause() {
    let (arrival, mut arrivals) = tokio::sync::mpsc::unbounded_channel::<()>();
    let mesh = start("{host='a', retries=0, idle_timeout='50ms'}", move |mut stream| {
        arrival.send(()).unwrap();
        async move {
            if read_until(&mut stream, "\r\n\r\n").await.starts_with("GET /stall") {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf").await.unwrap();
                let _ = stream.peek(&mut [0]).await;
            }
        }
    })
    .await;

    for at in 0..2 {
        assert!(get(mesh.address(at), "a", "/stall").await.starts_with("HTTP/1.1 200"));
        assert!(get(mesh.address(at), "a", "/crash").await.starts_with("HTTP/1.1 502"));
        assert_eq!(std::iter::from_fn(|| arrivals.try_recv().ok()).count(), 2);
        let log = format!("{:?}", access_log(&mesh.proxies[at]).await);
        assert!(log.contains("idle_timeout") && log.contains("connection closed"), "{log}");
    }
    mesh.end().await;
}

#[tokio::test]
async fn request_waiting_on_a_dead_node_moves_to_a_replacement_from_a_later_table() {
    let mut mesh = Mesh::start(&["a", "a"]).await;
    let (old, new) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), App::start("new").await);
    mesh.serve(&[("shop", &[(1, 1, old.local_addr().unwrap())])]).await;

    let waiting = tokio::spawn(get(mesh.address(0), "shop.localhost", "/"));
    let _unanswered = old.accept().await.unwrap();
    let owner = nix::unistd::Pid::from_raw(mesh.proxies[1].supervisor().pid().unwrap() as i32);
    signal::kill(owner, Signal::SIGSTOP).unwrap();
    mesh.serve_one(0, &[("shop", &[(2, 0, new.address)])]).await;
    let response = waiting.await.unwrap();

    // Its supervisor may have replaced it by now.
    let _ = signal::kill(owner, Signal::SIGCONT);
    assert!(response.ends_with("new"), "{response}");
    mesh.end().await;
}

#[tokio::test]
async fn connection_of_a_rejected_upload_is_not_reused() {
    let mesh = start("{host='a'}", |mut stream| async move {
        read_until(&mut stream, "body").await;
        stream.write_all(b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        let _ = stream.peek(&mut [0]).await;
    })
    .await;

    let mut client = client(mesh.address(0)).await;
    for _ in 0..5 {
        let (status, _) = fetch(&mut client, request("POST", "a", "/", full("body"))).await.unwrap();
        assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    }
    mesh.end().await;
}

#[tokio::test]
async fn redirect_to_the_listen_address_gets_the_clients_host() {
    let mesh = start("{host='shop'}", |mut stream| async move {
        let head = read_until(&mut stream, "\r\n\r\n").await;
        let location = &head.split(' ').nth(1).unwrap()[2..];
        let response = format!("HTTP/1.1 307 \r\nconnection: close\r\nlocation: {location}\r\n\r\n");
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;

    for (sent, expected) in [
        ("https://0.0.0.0:8080/login?a=1", "http://shop/login?a=1"),
        ("http://0.0.0.0.example.com/", "http://0.0.0.0.example.com/"),
        ("http://localhost:8080/done", "http://localhost:8080/done"),
    ] {
        let response = get(mesh.address(1), "shop", &format!("/?{sent}")).await;
        assert!(response.contains(&format!("location: {expected}\r\n")), "{response}");
    }
    mesh.end().await;
}
