//! A graceful close over a slow link delivers the data that the kernel has not sent yet.

use crate::mesh::*;
use crate::support::*;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Relays connections to `target`, whose data passes at about 1 MB/s.
async fn slow_link(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, target));
        }
    });
    address
}

async fn relay(client: TcpStream, target: SocketAddr) -> std::io::Result<()> {
    // A small buffer keeps the waiting data in the sender's socket.
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(8192)?;
    let (mut from_server, mut to_server) = socket.connect(target).await?.into_split();
    let (mut from_client, mut to_client) = client.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });

    let mut buffer = [0; 4096];
    while let length @ 1.. = from_server.read(&mut buffer).await? {
        to_client.write_all(&buffer[..length]).await?;
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    Ok(())
}

async fn download_while_stopping(response: Response<Incoming>, proxy: Proxy) {
    let (body, ()) = tokio::join!(response.into_body().collect(), proxy.end());
    assert_eq!(body.unwrap().to_bytes().len(), 1 << 20);
}

#[tokio::test]
async fn download_over_a_hop_outlasts_the_owners_proxy() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "a"]).await;
    mesh.nodes[1] = slow_link(mesh.hop(1)).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;

    let mut client = client(mesh.address(0)).await;
    let response = client.send_request(request("GET", "shop.localhost", "/early", empty())).await.unwrap();
    download_while_stopping(response, mesh.proxies.remove(1)).await;
    mesh.end().await;
}

#[tokio::test]
async fn http2_download_outlasts_the_proxy() {
    let app = App::start("one").await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;

    let stream = TcpStream::connect(slow_link(proxy.address).await).await.unwrap();
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(256 << 10);
    let (mut client, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);

    let request = Request::get("http://shop.localhost/early").body(empty()).unwrap();
    download_while_stopping(client.send_request(request).await.unwrap(), proxy).await;
}

#[tokio::test]
async fn http1_download_outlasts_the_proxy() {
    let app = App::start("one").await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;

    let mut client = client(slow_link(proxy.address).await).await;
    let response = client.send_request(request("GET", "shop.localhost", "/early", empty())).await.unwrap();
    download_while_stopping(response, proxy).await;
}
