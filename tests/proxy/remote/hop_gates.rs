//! The owner's gate between nodes: what it refuses is served elsewhere, whatever the method.

use crate::mesh::*;
use crate::support::*;
use http::StatusCode;
use nodectl_model::ids::InstanceId;
use nodectl_proxy::GateClosed;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Clients that use every method, with bodies of all sizes, until told to stop; gives how many
/// requests each made. Any answer but 200 fails the test.
pub struct Load {
    stop: Arc<AtomicBool>,
    clients: tokio::task::JoinSet<u64>,
    done: Arc<AtomicU64>,
}

impl Load {
    async fn start(mesh: &Mesh) -> Self {
        Self::at(mesh.address(0)).await
    }

    pub async fn at(address: std::net::SocketAddr) -> Self {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut clients = tokio::task::JoinSet::new();
        for number in 0..6 {
            let mut client = client(address).await;
            let (stop, done) = (Arc::clone(&stop), Arc::clone(&done));
            clients.spawn(async move {
                let mut responses = number;
                while !stop.load(Ordering::SeqCst) {
                    let methods = ["GET", "POST", "PUT", "PATCH", "DELETE", "POST"];
                    let method = methods[responses as usize % methods.len()];
                    let size = [0, 10, 70_000, 300_000, 1_000_000][responses as usize % 5];
                    let body = if method == "GET" { empty() } else { full(vec![b'x'; size]) };
                    let path = if method == "GET" { "/pause" } else { "/count" };
                    let response =
                        fetch(&mut client, request(method, "shop.localhost", path, body)).await.unwrap();
                    assert_eq!(response.0, StatusCode::OK, "{method} of {size} bytes: {}", response.1);

                    if method != "GET" {
                        assert_eq!(response.1, size.to_string());
                    }
                    responses += 1;
                    done.fetch_add(1, Ordering::SeqCst);
                }

                responses
            });
        }

        Self { stop, clients, done }
    }

    pub async fn goes_on(&self) {
        let more = self.done.load(Ordering::SeqCst) + 60;
        until("the load goes on", async || {
            self.done.load(Ordering::SeqCst) > more || self.clients.is_empty()
        })
        .await;
    }

    pub async fn end(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        while let Some(done) = self.clients.join_next().await {
            assert!(done.unwrap() > 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gate_on_another_node_closes_under_load_without_one_failed_request() {
    let apps = [App::start("one").await, App::start("two").await, App::start("three").await];
    let mut mesh = Mesh::start(&["a", "a", "a"]).await;
    let all: &[Listed] = &[(1, 1, apps[0].address), (2, 2, apps[1].address), (3, 0, apps[2].address)];
    mesh.serve(&[("shop", all)]).await;
    let load = Load::start(&mesh).await;
    until("all are busy", async || apps.iter().all(|app| app.seen() > 20)).await;

    // Nobody else hears of it: the table that lists it is the newest for a while.
    let closed = mesh.proxies[1].supervisor().close_gate(InstanceId(1), 0, DEADLINE).await.unwrap();
    assert_eq!(closed, GateClosed { in_flight: 0 });

    let at_close = apps[0].seen();
    apps[0].die();
    load.goes_on().await;

    // A table that lists it still, and one that does not.
    mesh.serve(&[("shop", all)]).await;
    load.goes_on().await;
    mesh.serve(&[("shop", &all[1..])]).await;
    load.goes_on().await;
    load.end().await;
    assert_eq!(apps[0].seen(), at_close, "a request passed a closed gate");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_proxy_shutdown_fails_no_request() {
    let apps = [App::start("one").await, App::start("two").await];
    let mut mesh = Mesh::start(&["a", "a", "a"]).await;
    mesh.serve(&[("shop", &[(1, 1, apps[0].address), (2, 2, apps[1].address)])]).await;
    let load = Load::start(&mesh).await;
    until("both are busy", async || apps.iter().all(|app| app.seen() > 20)).await;
    mesh.proxies.remove(1).end().await;
    load.goes_on().await;
    load.end().await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admitted_upload_completes_while_the_gate_closes() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;

    let mut stream = TcpStream::connect(mesh.address(0)).await.unwrap();
    let head = "POST /count HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: 2000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&vec![b'x'; 1_000_000]).await.unwrap();
    until("it is in flight", async || app.seen() == 1).await;

    let closing = tokio::spawn(mesh.proxies[1].supervisor().close_gate(InstanceId(1), 0, DEADLINE));
    until("the gate is closed", async || {
        get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 503 ")
    })
    .await;
    assert!(!closing.is_finished());

    stream.write_all(&vec![b'x'; 1_000_000]).await.unwrap();
    let response = read_until(&mut stream, "2000000").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert_eq!(closing.await.unwrap().unwrap(), GateClosed { in_flight: 0 });
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_remote_instance_is_skipped_until_a_newer_table() {
    let app = App::start("two").await;
    let gone = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    let all: &[Listed] = &[(1, 1, gone.address), (2, 1, app.address)];
    mesh.serve(&[("shop", all)]).await;
    mesh.proxies[1].supervisor().close_gate(InstanceId(1), 0, DEADLINE).await.unwrap();

    let mut retries = 0;
    for _ in 0..3 {
        for _ in 0..100 {
            // A new connection each time, so that each worker has its turn.
            let mut client = client(mesh.address(0)).await;
            let post = request("POST", "shop.localhost", "/count", full(vec![1; 500_000]));
            assert_eq!(fetch(&mut client, post).await.unwrap(), (StatusCode::OK, "500000".into()));
        }
        let stats = mesh.proxies[0].supervisor().stats().await.unwrap();
        let more = stats.services[&key("shop")].retries - retries;
        assert!((1..=2).contains(&more), "{more} retries of two workers");
        retries += more;
        mesh.serve(&[("shop", all)]).await;
    }

    assert_eq!(gone.seen(), 0);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_waits_until_the_remote_proxy_knows_the_instance() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    mesh.serve(&[]).await;

    let apps: &[(&str, &[Listed])] = &[("shop", &[(1, 1, app.address)])];
    let ahead = mesh.serve_one(0, apps).await;
    let address = mesh.address(0);
    let early = tokio::spawn(async move {
        let mut client = client(address).await;
        fetch(&mut client, request("POST", "shop.localhost", "/count", full("body"))).await.unwrap()
    });

    until("it has asked", async || {
        let stats = mesh.proxies[0].supervisor().stats().await.unwrap();
        stats.services[&key("shop")].retries > 0
    })
    .await;
    mesh.proxies[1].serve(mesh.table_of(1, ahead, apps)).await;
    assert_eq!(early.await.unwrap(), (StatusCode::OK, "4".into()));

    // And is not held against it afterwards.
    let response = get(mesh.address(0), "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    mesh.end().await;
}
