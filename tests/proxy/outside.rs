//! Routes to outside services. Their servers listen on 127.0.0.2, which is the address of no interface.

use crate::assets::release;
use crate::forward_auth::authenticator;
use crate::routing::rules;
use crate::support::*;
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::internal::Internal;
use nodectl_model::routes::outside::{Outside, OutsideServer};
use nodectl_proxy::Limits;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The cookies of a client of the old server, and of the app's first release.
const AT_OLD: &str = "_relf6a4ce96=0";
const AT_APP: &str = "_relf6a4ce96=1";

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
async fn clients_keep_their_side_while_it_has_a_share_even_across_a_deploy() {
    let proxy = Proxy::start().await;
    let old = App::start("old").await;
    let new = App::start("new").await;
    let address = outside_address(old.address, None).await;

    let cases = [(0, 100, "oo"), (10, 100, "on"), (10, 200, "on"), (100, 200, "nn"), (0, 200, "oo")];
    for (index, (percent, instance, expected)) in (1..).zip(cases) {
        let apps = table(index, &[("new", &[(instance, new.address)])]);
        proxy.serve(with_service(apps, "{host='a'}", service(&[address], percent))).await;

        for _ in 0..10 {
            let mut sides = String::new();
            for cookie in [AT_OLD, AT_APP] {
                sides += &post(&proxy, "a", "/", cookie).await.split_once("\r\n\r\n").unwrap().1[..1];
            }
            assert_eq!(sides, expected, "at {percent}%");
        }
        let first_visit = get(proxy.address, "a", "/").await;
        assert_eq!(first_visit.contains("set-cookie: _relf6a4ce96="), percent == 10);
    }
    proxy.end().await;
}

#[tokio::test]
async fn asset_comes_from_the_side_that_has_it_once_that_has_had_a_share() {
    let proxy = Proxy::start().await;
    let old = outside_address(release("/old", "404 Not Found").await, None).await;
    let new = release("/new", "404 Not Found").await;

    for (index, (percent, found)) in (1..).zip([
        (0, &["/old"][..]),
        (10, &["/old", "/new"]),
        (100, &["/old", "/new"]),
        (0, &["/old", "/new"]),
    ]) {
        let apps = table(index, &[("new", &[(1, new)])]);
        proxy.serve(with_service(apps, "{host='a'}", service(&[old], percent))).await;
        for name in ["/old", "/new"].repeat(20) {
            let response = get(proxy.address, "a", &format!("/assets{name}-B3xk9_Qa.js")).await;
            assert_eq!(response.starts_with("HTTP/1.1 200"), found.contains(&name), "{name} at {percent}%");
        }
    }
    proxy.end().await;
}

#[tokio::test]
async fn client_of_a_sleeping_app_waits_for_it() {
    let proxy = Proxy::with(Limits::default()).await;
    let old = App::start("old").await;
    let new = App::start("new").await;
    let outside = service(&[outside_address(old.address, None).await], 50);
    let mut asleep = table(1, &[("new", &[])]);
    let listed = asleep.services.get_mut(&key("new")).unwrap();
    listed.on_demand = true;
    listed.expected = true;
    proxy.serve(with_service(asleep, "{host='a'}", outside.clone())).await;

    let wake = async {
        assert!(post(&proxy, "a", "/", AT_OLD).await.ends_with("old"));
        proxy.serve(with_service(table(2, &[("new", &[(1, new.address)])]), "{host='a'}", outside)).await;
    };
    let (response, ()) = tokio::join!(post(&proxy, "a", "/", AT_APP), wake);
    assert!(response.ends_with("new"), "{response}");
    proxy.end().await;
}

#[tokio::test]
async fn redirect_to_the_old_servers_name_stays_at_the_visitors_host() {
    let proxy = Proxy::start().await;
    let old =
        outside_address(release("/own", "301 Moved\r\nlocation: http://old.lan/next").await, None).await;
    let outside = Outside { names: vec!["old.lan".into()], ..service(&[old], 0) };
    proxy.serve(with_service(table(1, &[]), "{host='a'}", outside)).await;

    let response = get(proxy.address, "a:81", "/").await;
    assert!(response.contains("\r\nlocation: http://a:81/next\r\n"), "{response}");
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
        for cookie in [AT_APP, AT_OLD] {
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

    for (cookie, host) in [(AT_APP, "\nhost: a\n"), (AT_OLD, "\nhost: old.test\n")] {
        let refused = post(&proxy, "a", "/headers", cookie).await;
        assert!(refused.starts_with("HTTP/1.1 302 "), "{refused}");
        let seen = post(&proxy, "a", "/headers", &format!("{cookie}; session=ann")).await;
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

    let response = post(&proxy, "a", "/headers", &format!("{AT_OLD}; session=ann")).await;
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

/// A self-signed certificate for `old.test`, and an acceptor that presents it.
fn tls_server() -> (String, TlsAcceptor) {
    let identity = rcgen::generate_simple_self_signed(["old.test".to_owned()]).unwrap();
    let private_key = rustls::pki_types::PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let config =
        rustls::ServerConfig::builder_with_provider(Arc::new(nodectl_base::outbound::tls::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], private_key.into())
            .unwrap();
    (identity.cert.pem(), TlsAcceptor::from(Arc::new(config)))
}

/// Responds with the connection's SNI name. As with Apache, the status is 421 if the host is another, except for
/// the host `lax.test`.
async fn virtual_hosts(acceptor: TlsAcceptor) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let stream = acceptor.accept(client).await.unwrap();
            let name = stream.get_ref().1.server_name().unwrap().to_owned();
            let mut lines = BufReader::new(stream).lines();
            tokio::spawn(async move {
                while let Ok(Some(line)) = lines.next_line().await {
                    let Some(host) = line.strip_prefix("host: ") else { continue };
                    let status = if host == name || host == "lax.test" { 200 } else { 421 };
                    let response =
                        format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{name}", name.len());
                    lines.get_mut().write_all(response.as_bytes()).await.unwrap();
                    lines.get_mut().flush().await.unwrap();
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn host_that_the_server_refuses_under_its_tls_name_gets_connections_of_its_own() {
    let (tls_ca, acceptor) = tls_server();
    let servers =
        vec![OutsideServer { address: virtual_hosts(acceptor).await, tls_name: Some("old.test".into()) }];
    let outside = Outside { servers, tls_ca, ..Outside::default() };
    let proxy = Proxy::start().await;
    proxy.serve(with_service(table(1, &[]), "{host='*.test'}", outside)).await;

    for (host, name) in [("a.test", "a.test"), ("b.test", "b.test"), ("lax.test", "old.test")].repeat(5) {
        let response = post(&proxy, host, "/", "a=b").await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with(name), "{host}: {response}");
    }
    proxy.end().await;
}

#[tokio::test]
async fn tls_carries_bodies_and_upgrades_only_to_a_trusted_server_with_the_right_name() {
    let (certificate, acceptor) = tls_server();
    let proxy = Proxy::start().await;
    let old = App::start("old").await;
    let address = outside_address(old.address, Some(acceptor)).await;
    let declared = |index: u64, name: &str, tls_ca: String| {
        let servers = vec![OutsideServer { address, tls_name: Some(name.to_owned()) }];
        with_service(table(index, &[]), "{host='a'}", Outside { servers, tls_ca, ..Outside::default() })
    };

    proxy.serve(declared(1, "old.test", certificate.clone())).await;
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

    for table in [declared(2, "other.test", certificate), declared(3, "old.test", String::new())] {
        proxy.serve(table).await;
        let response = get(proxy.address, "a", "/").await;
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    }
    assert_eq!(old.seen(), 4);
    proxy.end().await;
}
