//! Streams of small messages that are not read wait for their reader, on one node and across a hop.

use crate::support::*;
use crate::upstream::start;
use bytes::Bytes;
use futures_util::StreamExt;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

/// The window of the client and of the app. It is small, so that the messages wait in the proxies.
const WINDOW: u32 = 2000;
/// All streams together have more small frames than h2 keeps for a hop, which has the highest limit.
const STREAMS: usize = 12;
const MESSAGES: usize = 14_000;
const TEST_DEADLINE: Duration = Duration::from_secs(300);

async fn connect(address: SocketAddr) -> SendRequest<Body> {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut builder = Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(WINDOW);
    let (client, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    client
}

fn event(number: usize) -> String {
    format!("data: {number:05}\n\n")
}

fn grpc_message(number: usize) -> Bytes {
    [&[0, 0, 0, 0, 4][..], &(number as u32).to_be_bytes()].concat().into()
}

#[tokio::test]
async fn paused_readers_of_server_sent_events_lose_nothing_across_a_hop() {
    let (sent, mut finished) = mpsc::unbounded_channel();
    let mesh = start("{host='a'}", move |mut stream| {
        let sent = sent.clone();
        async move {
            read_until(&mut stream, "\r\n\r\n").await;
            let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\
                connection: close\r\n\r\n";
            stream.write_all(head.as_bytes()).await.unwrap();
            for number in 0..MESSAGES {
                stream.write_all(format!("d\r\n{}\r\n", event(number)).as_bytes()).await.unwrap();
            }
            stream.write_all(b"0\r\n\r\n").await.unwrap();

            // The proxy closes the connection when it has read everything.
            let _ = stream.read(&mut [0]).await;
            sent.send(()).unwrap();
        }
    })
    .await;

    let test = async {
        // The streams of one connection share a worker, and therefore its connection to the other node.
        let mut client = connect(mesh.address(1)).await;
        let mut paused = Vec::new();
        for _ in 0..STREAMS {
            paused.push(client.send_request(Request::get("http://a/").body(empty()).unwrap()).await.unwrap());
            finished.recv().await.unwrap();
        }

        let expected: String = (0..MESSAGES).map(event).collect();
        for response in paused.into_iter().rev() {
            assert!(response.collect().await.unwrap().to_bytes() == expected, "the events have changed");
        }
    };
    tokio::time::timeout(TEST_DEADLINE, test).await.unwrap();
    mesh.end().await;
}

#[tokio::test]
async fn grpc_streams_wait_for_an_app_and_a_client_that_read_late() {
    let (gate, is_open) = watch::channel(false);
    let mesh = start("{host='a', protocol='h2c'}", move |stream| {
        let is_open = is_open.clone();
        let echo = hyper::service::service_fn(move |request: Request<Incoming>| {
            let mut is_open = is_open.clone();
            async move {
                is_open.wait_for(|is_open| *is_open).await.unwrap();
                // Each message is a frame again, however the proxies have joined them.
                let received = request.collect().await?;
                let trailers = received.trailers().cloned().unwrap();
                let data = received.to_bytes();
                let messages = (0..data.len()).step_by(9).map(move |at| data.slice(at..at + 9));
                hyper::Result::Ok(Response::new(frames(messages, trailers, ())))
            }
        });
        async move {
            stream.set_nodelay(true).unwrap();
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.initial_stream_window_size(WINDOW).initial_connection_window_size(16 << 20);
            let _ = server.serve_connection(TokioIo::new(stream), echo).await;
        }
    })
    .await;

    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let expected: Vec<u8> = (0..MESSAGES).flat_map(grpc_message).collect();
    let test = async {
        for at in 0..2 {
            gate.send_replace(false);
            let mut client = connect(mesh.address(at)).await;
            let (uploading, mut uploads) = mpsc::channel::<()>(1);
            let mut calls = Vec::new();
            for _ in 0..STREAMS / 2 {
                let body = frames((0..MESSAGES).map(grpc_message), trailers.clone(), uploading.clone());
                let call = Request::post("http://a/Echo/Chat").header("content-type", "application/grpc");
                calls.push(tokio::spawn(client.send_request(call.body(body).unwrap())));
            }
            drop(uploading);
            uploads.recv().await;

            gate.send_replace(true);
            for call in calls {
                let reply = call.await.unwrap().unwrap().collect().await.unwrap();
                assert_eq!(reply.trailers(), Some(&trailers));
                assert!(reply.to_bytes() == expected, "the messages have changed");
            }
        }
    };
    tokio::time::timeout(TEST_DEADLINE, test).await.unwrap();
    mesh.end().await;
}

/// A body with a frame for each message. `guard` is dropped after the last one.
fn frames(
    messages: impl Iterator<Item = Bytes> + Send + Sync + 'static,
    trailers: HeaderMap,
    guard: impl Send + Sync + 'static,
) -> Body {
    let end = std::iter::once_with(move || {
        drop(guard);
        Frame::trailers(trailers)
    });
    BodyExt::boxed(StreamBody::new(futures_util::stream::iter(messages.map(Frame::data).chain(end)).map(Ok)))
}
