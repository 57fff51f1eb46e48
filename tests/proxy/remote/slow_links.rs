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
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Relays connections to `target`, at about 1 MB/s in each direction.
async fn slow_link(target: SocketAddr) -> SocketAddr {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(8192).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(64).unwrap();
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
    let (from_server, to_server) = socket.connect(target).await?.into_split();
    let (from_client, to_client) = client.into_split();
    tokio::spawn(copy_slowly(from_client, to_server));
    copy_slowly(from_server, to_client).await
}

async fn copy_slowly(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> std::io::Result<()> {
    let mut buffer = [0; 4096];
    while let length @ 1.. = from.read(&mut buffer).await? {
        to.write_all(&buffer[..length]).await?;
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

#[tokio::test]
async fn upload_through_a_half_closed_tunnel_outlasts_the_clients_proxy() {
    const UPGRADE: &str = "connection: upgrade\r\nupgrade: raw\r\n\r\n";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut mesh = Mesh::start(&["a", "a"]).await;
    mesh.nodes[1] = slow_link(mesh.hop(1)).await;
    mesh.serve(&[("shop", &[(1, 1, listener.local_addr().unwrap())])]).await;

    let received = tokio::spawn(async move {
        let (mut app, _) = listener.accept().await.unwrap();
        read_until(&mut app, "\r\n\r\n").await;
        app.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}").as_bytes()).await.unwrap();
        app.shutdown().await.unwrap();
        tokio::io::copy(&mut app, &mut tokio::io::sink()).await.unwrap()
    });

    let mut client = TcpStream::connect(mesh.address(0)).await.unwrap();
    client
        .write_all(format!("GET / HTTP/1.1\r\nhost: shop.localhost\r\n{UPGRADE}").as_bytes())
        .await
        .unwrap();
    client.read_to_end(&mut Vec::new()).await.unwrap();
    client.write_all(&vec![0; 1 << 20]).await.unwrap();
    client.shutdown().await.unwrap();
    mesh.proxies.remove(0).end().await;

    assert_eq!(received.await.unwrap(), 1 << 20);
    mesh.end().await;
}
