//! Requests that wait while no instance is ready: answered when one is, told so when none comes.

use crate::mesh::*;
use crate::support::*;
use http::StatusCode;
use nodectl_model::routes::RoutingTable;
use nodectl_proxy::{Limits, ServiceStats};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// For a machine on which all of it may take long.
fn patient() -> Limits {
    Limits { instance_timeout: DEADLINE, ..limits() }
}

/// No instance of the shop, but one on its way.
fn expecting(mut table: RoutingTable) -> RoutingTable {
    table.services.get_mut(&key("shop")).unwrap().expected = true;
    table
}

async fn shop(proxy: &Proxy) -> ServiceStats {
    proxy.supervisor().stats().await.unwrap().services[&key("shop")].clone()
}

async fn waiting(proxy: &Proxy, count: u64) {
    until(&format!("{count} wait"), async || shop(proxy).await.waiting == count).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_any_method_wait_for_the_first_instance() {
    let proxy = Proxy::with(patient()).await;
    proxy.serve(expecting(table(1, &[("shop", &[])]))).await;

    let mut requests = tokio::task::JoinSet::new();
    for number in 0..60 {
        let address = proxy.address;
        requests.spawn(async move {
            let (method, size) = [("GET", 0), ("POST", 10), ("PUT", 1_000_000), ("DELETE", 0)][number % 4];
            let body = if size == 0 { empty() } else { full(vec![b'x'; size]) };
            let message = request(method, "shop.localhost", "/count", body);
            let response = fetch(&mut client(address).await, message).await.unwrap();
            assert_eq!(response, (StatusCode::OK, size.to_string()), "{method}");
        });
    }

    waiting(&proxy, 60).await;
    let app = App::start("one").await;
    proxy.serve(table(2, &[("shop", &[(1, app.address)])])).await;

    while let Some(done) = requests.join_next().await {
        done.unwrap();
    }

    let stats = shop(&proxy).await;
    assert_eq!((stats.waiting, stats.waited, stats.by_class), (0, 60, [0, 60, 0, 0, 0]));
    assert_eq!(app.seen(), 60, "each came once");
    proxy.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_returns_503_and_disconnects_free_slots() {
    let proxy = Proxy::with(patient()).await;
    proxy.serve(expecting(table(1, &[("shop", &[])]))).await;

    let mut clients = Vec::new();
    for number in 0..100 {
        let mut stream = TcpStream::connect(proxy.address).await.unwrap();
        let head = match number % 2 {
            0 => "GET / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n",
            // Nobody reads what is sent of it.
            _ => "POST / HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: 200000\r\n\r\nbegun",
        };
        stream.write_all(head.as_bytes()).await.unwrap();
        clients.push(stream);
    }

    waiting(&proxy, 100).await;
    let began = Instant::now();
    let page = get(proxy.address, "shop.localhost", "/").await;
    assert!(page.starts_with("HTTP/1.1 503 ") && page.to_lowercase().contains("\r\nretry-after: "), "{page}");
    assert!(began.elapsed() < DEADLINE / 2);

    clients.truncate(40);
    waiting(&proxy, 40).await;
    clients.clear();
    waiting(&proxy, 0).await;
    proxy.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_request_gets_503_on_timeout_or_when_no_instance_is_expected() {
    let proxy = Proxy::start().await;
    proxy.serve(expecting(table(1, &[("shop", &[])]))).await;
    let began = Instant::now();
    let page = get(proxy.address, "shop.localhost", "/").await;
    assert!(page.starts_with("HTTP/1.1 503 "), "{page}");
    assert!(began.elapsed() >= impatient().instance_timeout);

    proxy.end().await;
    let proxy = Proxy::with(patient()).await;
    proxy.serve(expecting(table(1, &[("shop", &[])]))).await;

    let address = proxy.address;
    let early = tokio::spawn(async move { get(address, "shop.localhost", "/").await });
    waiting(&proxy, 1).await;

    // The app was stopped; then it is removed.
    proxy.serve(table(2, &[("shop", &[])])).await;
    assert!(early.await.unwrap().starts_with("HTTP/1.1 503 "));

    proxy.serve(expecting(table(3, &[("shop", &[])]))).await;
    let early = tokio::spawn(async move { get(address, "shop.localhost", "/").await });
    waiting(&proxy, 1).await;
    proxy.serve(table(4, &[])).await;
    assert!(early.await.unwrap().starts_with("HTTP/1.1 503 "));
    proxy.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_queues_at_the_ingress_proxy_while_the_app_moves() {
    let old = App::start("old").await;
    let mut mesh = Mesh::with(&["a", "b", "c"], patient()).await;
    mesh.serve(&[("shop", &[(1, 1, old.address)])]).await;
    let owner = mesh.proxies[1].supervisor();
    owner.close_gate(nodectl_model::ids::InstanceId(1), 0, DEADLINE).await.unwrap();

    // Its own node's table still lists it: nobody has told the client's proxy anything but the owner.
    let mut requests = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let address = mesh.address(0);
        requests.spawn(async move {
            let post = request("POST", "shop.localhost", "/count", full(vec![b'x'; 500_000]));
            fetch(&mut client(address).await, post).await.unwrap()
        });
    }

    waiting(&mesh.proxies[0], 20).await;
    let new = App::start("new").await;
    mesh.serve(&[("shop", &[(2, 2, new.address)])]).await;

    while let Some(done) = requests.join_next().await {
        assert_eq!(done.unwrap(), (StatusCode::OK, "500000".into()));
    }

    assert_eq!((old.seen(), new.seen()), (0, 20));
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_waits_for_a_new_instance_after_any_number_of_refusals() {
    let gone = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let proxy = Proxy::with(patient()).await;
    let old: Vec<_> = (1..=40).map(|instance| (instance, gone)).collect();
    proxy.serve(table(1, &[("shop", &old)])).await;

    let address = proxy.address;
    let early = tokio::spawn(async move { get(address, "shop.localhost", "/").await });
    waiting(&proxy, 1).await;

    let app = App::start("new").await;
    proxy.serve(table(2, &[("shop", &[(41, app.address)])])).await;
    let response = early.await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    proxy.end().await;
}

/// Relays hops to a node. After `reboot`, its older connections look open until they receive data, as those
/// of a machine that lost power do.
struct Relay {
    address: SocketAddr,
    boots: Arc<AtomicU64>,
}

impl Relay {
    async fn start(node: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relay = Self { address: listener.local_addr().unwrap(), boots: Arc::default() };
        let boots = Arc::clone(&relay.boots);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Self::carry(client, node, Arc::clone(&boots)));
            }
        });
        relay
    }

    async fn carry(mut client: TcpStream, node: SocketAddr, boots: Arc<AtomicU64>) -> std::io::Result<()> {
        let (boot, mut server) = (boots.load(Ordering::SeqCst), TcpStream::connect(node).await?);
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (client.split(), server.split());
        let upstream = async {
            let mut buffer = [0; 4096];
            while let length @ 1.. = from_client.read(&mut buffer).await? {
                if boots.load(Ordering::SeqCst) != boot {
                    break;
                }
                to_server.write_all(&buffer[..length]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = upstream => ended,
            ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
        }
    }

    fn reboot(&self) {
        self.boots.fetch_add(1, Ordering::SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_of_any_method_wakes_an_app_after_its_node_rebooted() {
    let (app, mut mesh) = (App::start("one").await, Mesh::with(&["a", "a"], patient()).await);
    let relay = Relay::start(mesh.hop(1)).await;
    mesh.nodes[1] = relay.address;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;

    // One client connection, so that one worker handles all requests.
    let mut sender = client(mesh.address(0)).await;
    fetch(&mut sender, request("GET", "shop.localhost", "/", empty())).await.unwrap();
    for (instance, method) in [(2, "GET"), (3, "POST")] {
        mesh.serve_changed(0, &[("shop", &[])], |table| *table = expecting(table.clone())).await;
        relay.reboot();

        let response = fetch(&mut sender, request(method, "shop.localhost", "/", empty()));
        let (response, ()) = tokio::join!(response, async {
            waiting(&mesh.proxies[0], 1).await;
            mesh.serve(&[("shop", &[(instance, 1, app.address)])]).await;
        });
        assert_eq!(response.unwrap().0, StatusCode::OK, "{method}");
    }

    assert_eq!(app.seen(), 3);
    mesh.end().await;
}
