//! TCP connections to an instance on another node: on a connection of their own, and over HTTP/2 in its place.

use crate::mesh::{Mesh, limits, node};
use crate::support::*;
use nodectl_model::edge::{EdgeConfig, TcpTarget};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::internal::Internal;
use nodectl_model::routes::outside::{Outside, OutsideServer};
use nodectl_proxy::{Limits, ListenerProtocol};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const PORT: u16 = 5432;

/// A public port on the first node, which leads to an instance on the second.
struct Service {
    mesh: Mesh,
    public: SocketAddr,
    app: TcpListener,
    /// The connections that the first node has made to the second.
    hops: Arc<AtomicUsize>,
}

impl Service {
    async fn start(limits: Limits) -> Self {
        let mut mesh = Mesh::with(&["a", "a"], limits).await;
        let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (relay, hops) = counting_relay(mesh.hop(1)).await;
        mesh.nodes[1] = relay;

        let edge = mesh.proxies[0].supervisor().edge();
        let public = edge.listen("127.0.0.1:0".parse().unwrap(), ListenerProtocol::Tcp).unwrap();
        let tcp = [(public.port(), TcpTarget { app_number: 1, port: PORT })].into();
        edge.publish(EdgeConfig { tcp, ..EdgeConfig::default() }, Default::default());

        let mut service = Self { mesh, public, app, hops };
        for at in [1, 0] {
            service.serve(at, |_| {}).await;
        }
        until("the port is served", async || {
            let _client = TcpStream::connect(public).await;
            timeout(Duration::from_secs(3), service.app.accept()).await.is_ok()
        })
        .await;
        service
    }

    async fn serve(&mut self, at: usize, change: impl FnOnce(&mut RoutingTable)) {
        let listed = [(1, 1, self.app.local_addr().unwrap())];
        let with_port = |table: &mut RoutingTable| {
            let internal =
                Internal { number: 1, tcp: [(PORT, key("db").process)].into(), ..Internal::default() };
            table.internal.insert(key("db").app, internal);
            change(table);
        };
        self.mesh.serve_changed(at, &[("db", &listed)], with_port).await;
    }

    /// Replaces the instance with an outside server on the second node's host.
    async fn declare_on_host(&mut self, address: SocketAddr) {
        let servers = vec![OutsideServer { address, tls_name: None }];
        let outside = Arc::new(Outside { servers, node: Some(node(1)), ..Outside::default() });
        for at in [1, 0] {
            let declare = |table: &mut RoutingTable| {
                let listed = table.services.get_mut(&key("db")).unwrap();
                listed.backends.clear();
                listed.outside = Some(Arc::clone(&outside));
            };
            self.serve(at, declare).await;
        }
    }

    /// Returns the client's end and the app's, once a byte has passed.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        let mut client = TcpStream::connect(self.public).await.unwrap();
        client.write_u8(7).await.unwrap();
        loop {
            // Those of `start` carry nothing.
            let (mut app, _) = timeout(DEADLINE, self.app.accept()).await.unwrap().unwrap();
            if app.read_u8().await.is_ok() {
                return (client, app);
            }
        }
    }
}

async fn counting_relay(to: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, count) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&count);
    tokio::spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::SeqCst);
            tokio::spawn(async move {
                let mut to = TcpStream::connect(to).await?;
                from.set_nodelay(true).and(to.set_nodelay(true))?;
                tokio::io::copy_bidirectional(&mut from, &mut to).await
            });
        }
    });
    (address, count)
}

/// Sends `data` and a half-close.
async fn assert_passes(from: &mut TcpStream, to: &mut TcpStream, data: &[u8]) {
    let mut received = Vec::new();
    let send = async {
        from.write_all(data).await?;
        from.shutdown().await
    };
    let both = async { tokio::try_join!(send, to.read_to_end(&mut received)) };
    timeout(DEADLINE, both).await.unwrap().unwrap();
    assert!(received == data, "{} of {} bytes", received.len(), data.len());
}

async fn assert_is_reset(mut stream: TcpStream) {
    let read = timeout(DEADLINE * 2, stream.read_u8()).await.unwrap();
    assert_eq!(read.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

async fn assert_ends_are_forwarded(service: &Service) {
    let data: Vec<u8> = (0..1_000_003_u32).map(|n| (n % 251) as u8).collect();
    let (mut client, mut app) = service.connect().await;
    assert_passes(&mut client, &mut app, &data).await;
    assert_passes(&mut app, &mut client, &data).await;

    let ((client, app), (other_client, other_app)) = (service.connect().await, service.connect().await);
    for (aborted, other) in [(client, app), (other_app, other_client)] {
        socket2::SockRef::from(&aborted).set_linger(Some(Duration::ZERO)).unwrap();
        drop(aborted);
        assert_is_reset(other).await;
    }

    for _ in 0..3 {
        let (client, app) = service.connect().await;
        assert_is_reset(assert_last_reply_arrives(client, app).await).await;
        let (client, app) = service.connect().await;
        assert_is_reset(assert_last_reply_arrives(app, client).await).await;
    }
}

/// `refuser` replies and closes with unread input, once the writer has filled all buffers.
async fn assert_last_reply_arrives(mut writer: TcpStream, mut refuser: TcpStream) -> TcpStream {
    let chunk = vec![0; 1 << 20];
    while let Ok(written) = timeout(Duration::from_millis(50), writer.write_all(&chunk)).await {
        written.unwrap();
    }
    refuser.set_nodelay(true).unwrap();
    refuser.write_all(b"too large").await.unwrap();
    drop(refuser);

    assert_eq!(read_until(&mut writer, "large").await, "too large");
    writer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_reply_and_resets_pass_a_public_port_of_the_same_node() {
    let mut service = Service::start(limits()).await;
    let place = nodectl_model::routes::BackendLocation::Here(service.app.local_addr().unwrap());
    service.serve(0, |table| table.services.get_mut(&key("db")).unwrap().backends[0].place = place).await;

    assert_ends_are_forwarded(&service).await;
    service.mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_reply_passes_an_upgraded_connection() {
    let mut mesh = Mesh::start(&["a", "a"]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    mesh.serve(&[("chat", &[(1, 1, listener.local_addr().unwrap())])]).await;

    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    for (at, app_refuses) in [(0, true), (0, false), (1, true), (1, false)] {
        let mut client = TcpStream::connect(mesh.address(at)).await.unwrap();
        client
            .write_all(format!("GET / HTTP/1.1\r\nHost: chat.localhost\r\n{upgrade}").as_bytes())
            .await
            .unwrap();
        let (mut app, _) = timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
        read_until(&mut app, "\r\n\r\n").await;
        app.write_all(format!("HTTP/1.1 101 Switching\r\n{upgrade}").as_bytes()).await.unwrap();
        read_until(&mut client, "\r\n\r\n").await;

        match app_refuses {
            true => assert_last_reply_arrives(client, app).await,
            false => assert_last_reply_arrives(app, client).await,
        };
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_streams_have_a_connection_each_and_later_ones_reuse_it() {
    let service = Service::start(limits()).await;
    let mut open = Vec::new();
    for _ in 0..12 {
        open.push(service.connect().await);
    }
    assert!(service.hops.load(Ordering::SeqCst) >= 12);

    let before = service.hops.load(Ordering::SeqCst);
    for number in 0..40 {
        let (mut client, mut app) = service.connect().await;
        assert_passes(&mut app, &mut client, &[number]).await;
        assert_passes(&mut client, &mut app, &[number, number]).await;
    }
    assert!(service.hops.load(Ordering::SeqCst) - before < 20);

    assert_ends_are_forwarded(&service).await;
    drop(open);
    service.mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_share_http2_connections_to_a_crowded_peer() {
    // Each of the two workers takes 16 connections from peers, and serves 16 public streams.
    let service = Service::start(Limits { max_connections: 128, ..limits() }).await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        let tls = nodectl_pki::client_config(
            &service.mesh.credentials(crate::mesh::identity(0), nodectl_pki::SHORT_LIVED),
            nodectl_pki::Expect { roles: vec![nodectl_pki::Role::Proxy], id: None },
        );
        let stream = TcpStream::connect(service.mesh.hop(1)).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(tls.unwrap()));
        idle.push(connector.connect("hop.invalid".try_into().unwrap(), stream).await.unwrap());
    }

    let (before, mut open) = (service.hops.load(Ordering::SeqCst), Vec::new());
    for _ in 0..12 {
        open.push(service.connect().await);
    }
    assert!(service.hops.load(Ordering::SeqCst) - before < 12);

    assert_ends_are_forwarded(&service).await;
    drop((idle, open));
    service.mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_node_resets_its_streams_when_the_other_is_removed() {
    for (at, removed) in [(0, 1), (1, 0)] {
        let mut service = Service::start(limits()).await;
        let (client, app) = service.connect().await;
        service.serve(at, |table| drop(table.peers.remove(&node(removed)))).await;

        assert_is_reset(client).await;
        assert_is_reset(app).await;
        service.mesh.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_to_a_node_that_is_marked_down_is_reset_only_if_its_pings_fail() {
    let mut service = Service::start(limits()).await;
    let (mut client, mut app) = service.connect().await;
    service.serve(0, |table| table.peers.get_mut(&node(1)).unwrap().up = false).await;
    assert_passes(&mut client, &mut app, b"still there").await;

    // The stream's own connection stays healthy, so only the two signs can end it.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let lose = |table: &mut RoutingTable| {
        let peer = table.peers.get_mut(&node(1)).unwrap();
        peer.up = false;
        peer.hops = vec![silent.local_addr().unwrap().to_string()];
    };
    service.serve(0, lose).await;
    assert_is_reset(client).await;
    service.mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_outlasts_a_stalled_reader_but_not_a_frozen_peer() {
    let (frozen, alive) = (Service::start(limits()).await, Service::start(limits()).await);
    let (mut client, mut app) = alive.connect().await;
    let data = vec![1; 40 << 20];
    let sending = tokio::spawn(async move { client.write_all(&data).await.map(|()| client) });

    // The other stream is stalled for as long as this one takes to fail.
    let (waiting, _app) = frozen.connect().await;
    let pid = nix::unistd::Pid::from_raw(frozen.mesh.proxies[1].supervisor().pid().unwrap() as i32);
    nix::sys::signal::kill(pid, nix::sys::signal::SIGSTOP).unwrap();
    assert_is_reset(waiting).await;
    nix::sys::signal::kill(pid, nix::sys::signal::SIGCONT).unwrap();

    app.read_exact(&mut vec![0; 40 << 20]).await.unwrap();
    assert_passes(&mut app, &mut sending.await.unwrap().unwrap(), b"done").await;
}

#[tokio::test]
async fn outside_server_on_the_host_of_another_node_is_reached_through_its_proxy() {
    let mut service = Service::start(limits()).await;
    service.app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    service.declare_on_host(service.app.local_addr().unwrap()).await;

    let (mut client, mut server) = service.connect().await;
    assert_passes(&mut client, &mut server, b"query").await;
    assert_passes(&mut server, &mut client, b"rows").await;
}

#[tokio::test]
async fn outside_server_on_a_host_never_leads_to_a_listener_of_its_proxy() {
    let gets_response = async |address: SocketAddr| {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n").await.unwrap();
        matches!(timeout(Duration::from_secs(1), client.read_u8()).await, Ok(Ok(b'H')))
    };
    let mut service = Service::start(limits()).await;
    let edge = service.mesh.proxies[1].supervisor().edge();
    let own = edge.listen("127.0.0.1:0".parse().unwrap(), ListenerProtocol::Http).unwrap();
    edge.publish(EdgeConfig::default(), Default::default());
    until("the listener is served", async || gets_response(own).await).await;

    service.declare_on_host(own).await;
    assert!(!gets_response(service.public).await);
}
