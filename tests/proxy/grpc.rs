//! A gRPC call counts by its own status, on this node and behind a hop.

use crate::routing::access_log;
use crate::support::*;
use crate::upstream::start;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nodectl_model::ids::ReleaseNumber;
use std::net::SocketAddr;
use tokio::net::TcpStream;

/// `/headers/N` and `/trailers/N` end with the status N. `/missing/0` ends without one, and `/watch/0` never ends.
/// `/silent/0` sends only its headers.
async fn serve(request: Request<Incoming>) -> Result<Response<Body>, hyper::Error> {
    let (place, code) = request.uri().path()[1..].split_once('/').unwrap();
    let mut status = HeaderMap::new();
    status.insert("grpc-status", code.parse().unwrap());

    let message = Frame::data(Bytes::from_static(&[0; 5]));
    let body = |frames: Vec<Frame<Bytes>>, is_endless: bool| {
        let rest = stream::pending().take(usize::from(is_endless));
        BodyExt::boxed(StreamBody::new(stream::iter(frames).chain(rest).map(Ok::<_, hyper::Error>)))
    };
    let mut response = Response::new(empty());
    match place {
        "headers" => *response.headers_mut() = status,
        "trailers" => *response.body_mut() = body(vec![message, Frame::trailers(status)], false),
        "silent" => *response.body_mut() = body(Vec::new(), true),
        other => *response.body_mut() = body(vec![message], other == "watch"),
    }
    response.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    Ok(response)
}

async fn serve_connection(stream: TcpStream) {
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    let _ = server.serve_connection(TokioIo::new(stream), hyper::service::service_fn(serve)).await;
}

async fn call(proxy: SocketAddr, path: &str) -> Incoming {
    call_with_timeout(proxy, path, None).await
}

async fn call_with_timeout(proxy: SocketAddr, path: &str, timeout: Option<&str>) -> Incoming {
    let stream = TokioIo::new(TcpStream::connect(proxy).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let mut request = Request::post(format!("http://a{path}")).header("content-type", "application/grpc");
    if let Some(timeout) = timeout {
        request = request.header("grpc-timeout", timeout);
    }
    let response = tokio::time::timeout(DEADLINE, sender.send_request(request.body(empty()).unwrap())).await;
    let response = response.unwrap().unwrap();
    assert_eq!(response.status(), 200);
    response.into_body()
}

/// The requests and errors of the service, and those of its release.
async fn counts(proxy: &Proxy) -> [[u64; 2]; 2] {
    let accounts = proxy.supervisor().stats_and_accounts().await.unwrap().1;
    [None, Some(ReleaseNumber(1))].map(|release| {
        let counted = &accounts[&(key("shop"), release)].counted;
        [counted.requests, counted.errors]
    })
}

#[tokio::test]
async fn faults_of_the_server_are_errors_and_mistakes_of_the_client_are_not() {
    let mesh = start("{host='a'}", serve_connection).await;
    let cases = [
        ("/trailers/0", "200 0 null"),
        ("/headers/13", r#"500 13 "the app returned this status: INTERNAL""#),
        ("/trailers/14", r#"503 14 "the app returned this status: UNAVAILABLE""#),
        ("/headers/3", "400 3 null"),
        ("/trailers/5", "404 5 null"),
        ("/missing/0", r#"500 13 "the app returned this status: INTERNAL""#),
    ];

    for proxy in &mesh.proxies {
        for (path, expected) in cases {
            let body = call(proxy.address, path).await;
            tokio::time::timeout(DEADLINE, body.collect()).await.unwrap().unwrap();
            let logged = async || access_log(proxy).await.into_iter().find(|entry| entry["path"] == path);
            until("the call is logged", async || logged().await.is_some()).await;

            let entry = logged().await.unwrap();
            assert_eq!(format!("{} {} {}", entry["status"], entry["grpc_status"], entry["cause"]), expected);
        }

        assert_eq!(counts(proxy).await, [[6, 3]; 2]);
        let stats = proxy.supervisor().stats().await.unwrap();
        assert_eq!(stats.services[&key("shop")].by_class, [0, 1, 0, 2, 3]);
    }
    mesh.end().await;
}

#[tokio::test]
async fn subscription_is_a_success_whether_it_is_cancelled_or_stays_open() {
    let mesh = start("{host='a'}", serve_connection).await;
    let proxy = &mesh.proxies[1];
    let open = call(proxy.address, "/watch/0").await;
    drop(call(proxy.address, "/watch/0").await);
    until("both are counted", async || counts(proxy).await == [[2, 0]; 2]).await;

    drop(open);
    until("both have ended", async || access_log(proxy).await.len() == 2).await;
    assert_eq!(counts(proxy).await, [[2, 0]; 2]);
    mesh.end().await;
}

#[tokio::test]
async fn call_without_a_message_until_its_deadline_is_an_error() {
    let mesh = start("{host='a'}", serve_connection).await;
    for proxy in &mesh.proxies {
        // Each is cancelled at once, by when a deadline of a nanosecond has passed.
        drop(call_with_timeout(proxy.address, "/silent/0", Some("1n")).await);
        until("it is logged", async || access_log(proxy).await.len() == 1).await;
        let entry = access_log(proxy).await.remove(0);
        assert_eq!(format!("{} {}", entry["status"], entry["grpc_status"]), "504 4");
        assert_eq!(counts(proxy).await, [[1, 1]; 2]);

        drop(call_with_timeout(proxy.address, "/silent/0", Some("1M")).await);
        drop(call(proxy.address, "/silent/0").await);
        let mut watch = call_with_timeout(proxy.address, "/watch/0", Some("1n")).await;
        assert!(watch.frame().await.unwrap().unwrap().is_data());
        drop(watch);
        until("all are logged", async || access_log(proxy).await.len() == 4).await;
        assert_eq!(counts(proxy).await, [[4, 1]; 2]);
    }
    mesh.end().await;
}
