//! Routes to outside services. Their servers listen on 127.0.0.2, which is the address of no interface.

use crate::forward_auth::authenticator;
use crate::routing::rules;
use crate::support::*;
use nodectl::model::routes::RoutingTable;
use nodectl::model::routes::internal::Internal;
use nodectl::model::routes::outside::{Outside, OutsideServer};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// Makes `backend` reachable at an outside address.
async fn outside_address(backend: SocketAddr, tls: Option<TlsAcceptor>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let tls = tls.clone();
            tokio::spawn(async move {
                let mut backend = TcpStream::connect(backend).await?;
                match tls {
                    Some(tls) => copy_bidirectional(&mut tls.accept(client).await?, &mut backend).await,
                    None => copy_bidirectional(&mut client, &mut backend).await,
                }
            });
        }
    });
    address
}

/// An address that refuses connections for as long as the socket exists.
fn closed_port() -> (SocketAddr, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    (socket.local_addr().unwrap(), socket)
}

fn service(addresses: &[SocketAddr], app_percent: u32) -> Outside {
    let servers =
        addresses.iter().map(|address| OutsideServer { address: *address, tls_name: None }).collect();
    Outside { servers, app: Some(key("new").app), app_percent, ..Outside::default() }
}

/// `shop` is the outside service.
fn with_service(mut table: RoutingTable, routes: &str, outside: Outside) -> RoutingTable {
    table.services.entry(key("shop")).or_default().outside = Some(Arc::new(outside));
    table.rules.extend(rules(routes));
    for (number, key) in [(1, key("new")), (2, key("auth"))] {
        table.internal.insert(key.app, Internal { number, main: Some(key.process), ..Internal::default() });
    }
    table
}

async fn post(proxy: &Proxy, host: &str, path: &str, cookie: &str) -> String {
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nCookie: {cookie}\r\nRemote-User: forged\r\nConnection: close\r\n\
         Content-Length: 0\r\n\r\n"
    );
    raw(proxy.address, request.as_bytes()).await
}

#[tokio::test]
async fn clients_move_to_the_app_in_the_order_of_their_cookies() {
    let proxy = Proxy::start().await;
    let old = App::start("old").await;
    let new = App::start("new").await;
    let address = outside_address(old.address, None).await;

    for (index, percent, expected) in [(1, 0, "ooo"), (2, 10, "noo"), (3, 99, "nno"), (4, 100, "nnn")] {
        let apps = table(index, &[("new", &[(1, new.address)])]);
        proxy.serve(with_service(apps, "{host='a'}", service(&[address], percent))).await;

        let mut sides = String::new();
        for number in [9, 10, 99] {
            let response = post(&proxy, "a", "/", &format!("_outf6a4ce96={number}")).await;
            assert!(!response.contains("set-cookie"), "{response}");
            sides += &response.split_once("\r\n\r\n").unwrap().1[..1];
        }
        assert_eq!(sides, expected, "at {percent}%");
        let first_visit = get(proxy.address, "a", "/").await;
        assert_eq!(first_visit.contains("set-cookie: _outf6a4ce96="), matches!(percent, 10 | 99));
    }
    proxy.end().await;
}

#[tokio::test]
async fn refused_request_goes_to_another_server_or_to_a_side_with_a_share() {
    let proxy = Proxy::start().await;
    let old = App::start("old").await;
    let new = App::start("new").await;
    let working = outside_address(old.address, None).await;
    let (closed, _socket) = closed_port();

    let cases = [
        (vec![closed], new.address, 50, "new"),
        (vec![working], closed, 50, "old"),
        (vec![closed, working], new.address, 0, "old"),
        (vec![closed], new.address, 0, "<p>sorry"),
        (vec![working], closed, 100, "<p>sorry"),
        // The proxy's own machine.
        (vec![old.address], new.address, 0, "<p>sorry"),
    ];
    for (index, (servers, app, percent, expected)) in (1..).zip(cases) {
        let apps = table(index, &[("new", &[(index, app)])]);
        proxy
            .serve(with_service(apps, "{host='a', error_html='<p>sorry'}", service(&servers, percent)))
            .await;
        for cookie in ["_outf6a4ce96=0", "_outf6a4ce96=99"] {
            let response = post(&proxy, "a", "/", cookie).await;
            assert!(response.ends_with(expected), "case {index}: {response}");
        }
    }
    proxy.end().await;
}

#[tokio::test]
async fn both_sides_learn_the_user_only_from_the_authenticator() {
    let proxy = Proxy::start().await;
    let app = App::start("both").await;
    let address = outside_address(app.address, None).await;
    let outside = Outside { host_header: Some("old.test".into()), ..service(&[address], 50) };
    let apps = table(1, &[("new", &[(1, app.address)]), ("auth", &[(2, authenticator().await)])]);
    proxy.serve(with_service(apps, "{host='a', forward_auth='http://auth.internal'}", outside)).await;

    for (number, host) in [(0, "\nhost: a\n"), (99, "\nhost: old.test\n")] {
        let refused = post(&proxy, "a", "/headers", &format!("_outf6a4ce96={number}")).await;
        assert!(refused.starts_with("HTTP/1.1 302 "), "{refused}");
        let seen = post(&proxy, "a", "/headers", &format!("_outf6a4ce96={number}; session=ann")).await;
        assert!(
            seen.contains(host) && seen.contains("remote-user: ann") && !seen.contains("forged"),
            "{seen}"
        );
    }
    let direct = post(&proxy, "new.localhost", "/headers", "a=b").await;
    assert!(direct.contains("POST /headers") && !direct.contains("forged"), "{direct}");
    proxy.end().await;
}

#[tokio::test]
async fn authenticator_that_moves_to_an_app_answers_while_its_old_server_is_down() {
    let proxy = Proxy::start().await;
    let app = App::start("wiki").await;
    let (closed, _socket) = closed_port();
    let mut apps = table(1, &[("wiki", &[(1, app.address)]), ("new", &[(2, authenticator().await)])]);
    apps.rules = rules("{host='a', forward_auth='http://shop.internal'}");
    apps.rules[0].to = key("wiki");
    let internal = Internal { number: 3, main: Some(key("shop").process), ..Internal::default() };
    apps.internal.insert(key("shop").app, internal);
    proxy.serve(with_service(apps, "{host='login'}", service(&[closed], 50))).await;

    let response = post(&proxy, "a", "/headers", "_outf6a4ce96=99; session=ann").await;
    assert!(response.contains("remote-user: ann"), "{response}");
    proxy.end().await;
}

#[tokio::test]
async fn share_is_no_way_around_a_restricted_route_of_the_app() {
    let proxy = Proxy::start().await;
    let new = App::start("new").await;
    let mut apps = table(1, &[("new", &[(1, new.address)])]);
    apps.rules = rules("{host='a', path='/admin', allow=['10.0.0.0/8']}");
    apps.rules[0].to = key("new");
    proxy.serve(with_service(apps, "{host='a'}", service(&[], 100))).await;

    for (path, status) in [("/x", "200"), ("/admin", "403"), ("/admin/../x", "400")] {
        assert_eq!(&get(proxy.address, "a", path).await[9..12], status, "{path}");
    }
    proxy.end().await;
}

#[tokio::test]
async fn tls_carries_bodies_and_upgrades_only_to_a_trusted_server_with_the_right_name() {
    let identity = rcgen::generate_simple_self_signed(["old.test".to_owned()]).unwrap();
    let private_key = rustls::pki_types::PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let config =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], private_key.into())
            .unwrap();
    let proxy = Proxy::start().await;
    let old = App::start("old").await;
    let address = outside_address(old.address, Some(TlsAcceptor::from(Arc::new(config)))).await;
    let declared = |index: u64, name: &str, tls_ca: String| {
        let servers = vec![OutsideServer { address, tls_name: Some(name.to_owned()) }];
        with_service(table(index, &[]), "{host='a'}", Outside { servers, tls_ca, ..Outside::default() })
    };

    proxy.serve(declared(1, "old.test", identity.cert.pem())).await;
    let mut sender = client(proxy.address).await;
    for bytes in [1, 8 << 20, 0] {
        let upload = request("POST", "a", "/count", full(vec![b'x'; bytes]));
        assert_eq!(fetch(&mut sender, upload).await.unwrap().1, bytes.to_string());
    }
    let mut stream = TcpStream::connect(proxy.address).await.unwrap();
    stream
        .write_all(b"GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n")
        .await
        .unwrap();
    read_until(&mut stream, "hello from the backend\n").await;
    stream.write_all(b"ping\n").await.unwrap();
    assert_eq!(read_until(&mut stream, "\n").await, "ping\n");
    drop((stream, sender));

    for table in [declared(2, "other.test", identity.cert.pem()), declared(3, "old.test", String::new())] {
        proxy.serve(table).await;
        let response = get(proxy.address, "a", "/").await;
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    }
    assert_eq!(old.seen(), 4);
    proxy.end().await;
}
