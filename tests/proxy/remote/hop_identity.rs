//! Only proxies of the cluster's current members may make and accept hops.

use crate::mesh::*;
use crate::support::*;
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nodectl_base::clock;
use nodectl_model::time::Timestamp;
use nodectl_pki::{Authority, Credentials, Identity, Role, SHORT_LIVED};
use nodectl_proxy::Limits;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DAY: Duration = Duration::from_secs(86_400);

/// Believes anybody: what is tested is whom the proxy believes.
#[derive(Debug)]
struct Anybody;

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        nodectl_base::outbound::tls::provider().signature_verification_algorithms.supported_schemes()
    }
}

fn config(who: Option<&Credentials>, versions: &[&'static rustls::SupportedProtocolVersion]) -> ClientConfig {
    let provider = Arc::new(nodectl_base::outbound::tls::provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Anybody));
    let mut config = match who {
        Some(who) => builder.with_client_auth_cert(who.chain().to_vec(), who.key().clone_key()).unwrap(),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

/// A hop by hand, for instance 1; what went wrong, or the answer.
async fn hop(to: SocketAddr, config: ClientConfig) -> Result<StatusCode, String> {
    let attempt = async {
        let stream = TcpStream::connect(to).await.map_err(|e| e.to_string())?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let name = ServerName::try_from("anything.invalid").unwrap();
        let stream = connector.connect(name, stream).await.map_err(|e| e.to_string())?;
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
                .await
                .map_err(|e| e.to_string())?;
        tokio::spawn(connection);

        let request = Request::get("http://shop.localhost/").header("nodectl-hop", "1.0");
        let sent = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await;
        sent.map(|response| response.status()).map_err(|e| e.to_string())
    };

    tokio::time::timeout(DEADLINE, attempt).await.unwrap_or_else(|_| Err("no answer".into()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hop_listener_accepts_only_cluster_proxies() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;
    let tls13: &[_] = &[&rustls::version::TLS13];
    let good = mesh.credentials(identity(0), SHORT_LIVED);
    let response = hop(mesh.hop(1), config(Some(&good), tls13)).await;
    assert_eq!(response, Ok(StatusCode::OK));
    assert_eq!(app.seen(), 1);

    let other = Authority::generate(CLUSTER, clock::now()).unwrap();
    let long_ago = Timestamp::from_unix_ms(clock::now().unix_ms - 3 * DAY.as_millis() as u64);
    let of = |role, id| mesh.credentials(Identity { role, ..identity(id) }, SHORT_LIVED);
    let cluster = Identity { cluster: CLUSTER + 1, ..identity(0) };
    let untrusted_peers = [
        ("of another authority", other.credentials(identity(0), clock::now(), SHORT_LIVED).unwrap()),
        ("of another cluster", mesh.credentials(cluster, SHORT_LIVED)),
        ("expired", mesh.authority.credentials(identity(0), long_ago, DAY).unwrap()),
        ("an operator", of(Role::Operator, 0)),
        ("a server", of(Role::Server, 0)),
        ("a worker", of(Role::Worker, 0)),
        ("no node that is known", of(Role::Proxy, 7)),
        ("the owner itself", of(Role::Proxy, 1)),
    ];
    for (what, untrusted) in &untrusted_peers {
        let response = hop(mesh.hop(1), config(Some(untrusted), tls13)).await;
        assert!(response.is_err(), "{what}: {response:?}");
    }
    let response = hop(mesh.hop(1), config(None, tls13)).await;
    assert!(response.is_err(), "without a certificate: {response:?}");
    let response = hop(mesh.hop(1), config(Some(&good), &[&rustls::version::TLS12])).await;
    assert!(response.is_err(), "TLS 1.2: {response:?}");
    let mut other_protocol = config(Some(&good), tls13);
    other_protocol.alpn_protocols.clear();
    let response = hop(mesh.hop(1), other_protocol).await;
    assert!(response.is_err(), "without HTTP/2: {response:?}");
    let mut plain = TcpStream::connect(mesh.hop(1)).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\nHost: shop.localhost\r\nnodectl-hop: 1.0\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = tokio::time::timeout(DEADLINE, plain.read_to_end(&mut response)).await.unwrap();
    assert!(!response.starts_with(b"HTTP/"), "{response:?}");
    assert_eq!(app.seen(), 1, "somebody got in");
    // Nor do clients get by the front door what is for proxies.
    let response = raw(
        mesh.address(0),
        b"GET / HTTP/1.1\r\nHost: other.localhost\r\nnodectl-hop: 1.0\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(response.starts_with("HTTP/1.1 404 "), "{response}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_loses_its_open_connections() {
    let app = App::start("one").await;
    let apps: &[(&str, &[Listed])] = &[("shop", &[(1, 1, app.address)])];
    // By the owner, who takes no more of its hops; by the one that asks, who makes no more.
    for at in [1, 0] {
        let mut mesh = Mesh::start(&["a", "b"]).await;
        mesh.serve(apps).await;
        let seen = app.seen();
        let address = mesh.address(0);
        let slow = tokio::spawn(async move { get(address, "shop.localhost", "/slow").await });
        until("it is in flight", async || app.seen() == seen + 1).await;
        mesh.serve_changed(at, apps, |table| table.peers.clear()).await;
        let response = tokio::time::timeout(DEADLINE, slow).await.expect("it still waits").unwrap();
        assert!(response.starts_with("HTTP/1.1 502 "), "{response}");

        for _ in 0..5 {
            let response = get(mesh.address(0), "shop.localhost", "/").await;
            assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
        }
        assert_eq!(app.seen(), seen + 1);

        // It may be taken in again.
        mesh.serve(apps).await;
        until("it is served again", async || {
            get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 200 ")
        })
        .await;
        mesh.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_node_at_a_peer_address_is_rejected() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b", "c"]).await;
    let apps: &[(&str, &[Listed])] = &[("shop", &[(1, 2, app.address)])];
    mesh.serve(apps).await;

    // Both would know the instance; the address is the wrong one's.
    let (wrong, right) = (mesh.hop(1).to_string(), mesh.hop(2).to_string());
    mesh.serve_changed(0, apps, |table| table.peers.get_mut(&node(2)).unwrap().hops = vec![wrong.clone()])
        .await;

    let response = get(mesh.address(0), "shop.localhost", "/").await;
    // Connections that were made before may still be there: they lead to the right one.
    assert!(response.starts_with("HTTP/1.1 503 ") || app.seen() == 1, "{response}");

    let seen = app.seen();
    kill(mesh.proxies[0].supervisor().pid().unwrap());
    until("a new proxy knows no other way", async || {
        get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 503 ")
    })
    .await;
    assert_eq!(app.seen(), seen);

    // A second address that is right is found.
    let hops = vec!["not an address".into(), wrong, right];
    mesh.serve_changed(0, apps, |table| table.peers.get_mut(&node(2)).unwrap().hops = hops).await;
    until("it is found", async || {
        get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 200 ")
    })
    .await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_renew_under_load_and_hops_fail_after_expiry() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;

    let lifetime = Duration::from_secs(3);
    let renew = |at: usize| {
        mesh.proxies[at].supervisor().set_identity(mesh.credentials(identity(at), lifetime));
    };
    (0..2).for_each(renew);

    // An upgraded connection outlives the certificate that it was made with.
    let mut socket = TcpStream::connect(mesh.address(0)).await.unwrap();
    let head =
        "GET /upgrade HTTP/1.1\r\nHost: shop.localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    socket.write_all(head.as_bytes()).await.unwrap();
    read_until(&mut socket, "hello from the backend\n").await;

    let stop = Arc::new(AtomicBool::new(false));
    let mut loads = tokio::task::JoinSet::new();
    for method in ["GET", "POST", "GET", "POST"] {
        let (stop, mut client) = (Arc::clone(&stop), client(mesh.address(0)).await);
        loads.spawn(async move {
            while !stop.load(Ordering::SeqCst) {
                let body = if method == "GET" { empty() } else { full(vec![b'x'; 100_000]) };
                let path = if method == "GET" { "/pause" } else { "/count" };
                let (status, text) =
                    fetch(&mut client, request(method, "shop.localhost", path, body)).await.unwrap();
                assert_eq!(status, StatusCode::OK, "{method}: {text}");
            }
        });
    }

    // Each certificate is over long before the last is made.
    for turn in 0..10 {
        let seen = app.seen();
        renew(turn % 2);
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert!(app.seen() > seen, "nothing goes any more");
    }

    stop.store(true, Ordering::SeqCst);
    while let Some(done) = loads.join_next().await {
        done.unwrap();
    }

    socket.write_all(b"still there\n").await.unwrap();
    assert_eq!(read_until(&mut socket, "\n").await, "still there\n");

    // Not renewed, neither takes or makes hops.
    until("they are over", async || {
        get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 503 ")
    })
    .await;
    let seen = app.seen();

    for _ in 0..10 {
        let response = get(mesh.address(0), "shop.localhost", "/").await;
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    }

    assert_eq!(app.seen(), seen);
    (0..2).for_each(renew);
    until("it goes again", async || {
        get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 200 ")
    })
    .await;
    mesh.end().await;
}

/// By hand, since a proxy of ours lets go of such a connection itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_with_an_expired_certificate_is_drained_then_closed() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;

    let brief = mesh.credentials(identity(0), Duration::from_secs(3));
    let stream = TcpStream::connect(mesh.hop(1)).await.unwrap();
    let connector =
        tokio_rustls::TlsConnector::from(Arc::new(config(Some(&brief), &[&rustls::version::TLS13])));
    let stream = connector.connect(ServerName::try_from("anything.invalid").unwrap(), stream).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);

    let (feed, receive) = tokio::sync::mpsc::channel::<Result<_, hyper::Error>>(1);
    let body = http_body_util::StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(receive));
    let request = |method: &str, path: &str, body: Body| {
        let request = Request::builder().method(method).uri(format!("http://shop.localhost{path}"));
        request.header("nodectl-hop", "1.0").body(body).unwrap()
    };
    let body = http_body_util::BodyExt::boxed(body);
    let upload = tokio::spawn(sender.send_request(request("POST", "/count", body)));
    until("it is under way", async || app.seen() == 1).await;
    until("no more is taken", async || sender.send_request(request("GET", "/", empty())).await.is_err())
        .await;
    assert!(clock::now() >= brief.not_after());

    feed.send(Ok(hyper::body::Frame::data(Bytes::from_static(b"last")))).await.unwrap();
    drop(feed);
    let response = upload.await.unwrap().unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hop_listener_accepts_only_after_it_has_an_identity() {
    let mesh = Mesh::start(&["a"]).await;
    let hops = vec!["127.0.0.1:0".parse().unwrap()];
    let proxy = Proxy::with_hops(Limits::default(), hops).await;
    let table = mesh.table(0, &[]);
    proxy.serve(table).await;

    let to = proxy.supervisor().hop_addresses()[0];
    let good = mesh.credentials(identity(0), SHORT_LIVED);
    let waiting = tokio::spawn(hop(to, config(Some(&good), &[&rustls::version::TLS13])));
    let mut silent = TcpStream::connect(to).await.unwrap();
    let mut byte = [0];
    let read = tokio::time::timeout(Duration::from_secs(1), silent.read(&mut byte)).await;
    assert!(read.is_err() && !waiting.is_finished(), "somebody was accepted");

    proxy.supervisor().set_identity(mesh.credentials(identity(1), SHORT_LIVED));
    // It is no peer here, so it is sent away, but by somebody.
    assert!(waiting.await.unwrap().is_err());
    proxy.end().await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_are_closed_and_do_not_block_peers() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    let mut silent = Vec::new();
    for _ in 0..700 {
        silent.push(TcpStream::connect(mesh.hop(1)).await.unwrap());
    }

    mesh.serve(&[("shop", &[(1, 1, app.address)])]).await;
    let response = get(mesh.address(0), "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");

    for mut stream in silent {
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(DEADLINE, stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "still open after {rest:?}");
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_is_adopted_unless_its_hop_addresses_changed() {
    let app = App::start("one").await;
    let mut mesh = Mesh::start(&["a", "b"]).await;
    let apps: &[(&str, &[Listed])] = &[("shop", &[(1, 1, app.address)])];
    mesh.serve(apps).await;

    let owner = &mut mesh.proxies[1];
    let (pid, hops) = (owner.supervisor().pid(), owner.supervisor().hop_addresses().to_vec());
    drop(owner.supervisor.take());

    // Without its node it takes hops all the same.
    assert!(get(mesh.address(0), "shop.localhost", "/").await.ends_with("one"));

    let owner = &mut mesh.proxies[1];
    let adopted = nodectl_proxy::Supervisor::start_or_adopt(owner.config.clone()).await.unwrap();
    assert_eq!((adopted.pid(), adopted.hop_addresses()), (pid, &hops[..]));
    assert!(get(mesh.address(0), "shop.localhost", "/").await.ends_with("one"));
    drop(adopted);

    // As one of a version that knew no hops: the web's sockets stay as they are.
    let owner = &mut mesh.proxies[1];
    owner.config.hop.push("127.0.0.2:0".parse().unwrap());

    let replaced = nodectl_proxy::Supervisor::start_or_adopt(owner.config.clone()).await.unwrap();
    assert_ne!(replaced.pid(), pid);
    assert_eq!((replaced.addresses(), replaced.hop_addresses().len()), (&[owner.address][..], 2));

    owner.supervisor = Some(replaced);
    mesh.nodes[1] = mesh.proxies[1].supervisor().hop_addresses()[1];
    mesh.proxies[1].supervisor().set_identity(mesh.credentials(identity(1), SHORT_LIVED));
    mesh.serve(apps).await;
    until("it takes hops there", async || {
        get(mesh.address(0), "shop.localhost", "/").await.starts_with("HTTP/1.1 200 ")
    })
    .await;
    mesh.end().await;
}
