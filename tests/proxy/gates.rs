//! The owner's gate: after it has closed, nothing reaches the instance, and nothing is lost.

use crate::support::*;
use http::StatusCode;
use nodectl_model::ids::InstanceId;
use nodectl_proxy::{EndlessStreams, GateClosed};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gate_closes_under_load_without_one_failed_request() {
    let apps = [App::start("one").await, App::start("two").await];
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("shop", &[(1, apps[0].address), (2, apps[1].address)])])).await;

    let stop = Arc::new(AtomicBool::new(false));
    let mut loads = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let (stop, mut client) = (Arc::clone(&stop), client(proxy.address).await);
        loads.spawn(async move {
            let mut responses = 0u64;
            while !stop.load(Ordering::SeqCst) {
                let (method, body) =
                    if responses.is_multiple_of(2) { ("GET", empty()) } else { ("POST", full("body")) };
                let (status, text) =
                    fetch(&mut client, request(method, "shop.localhost", "/pause", body)).await.unwrap();
                assert_eq!(status, StatusCode::OK, "{text}");
                responses += 1;
            }
            responses
        });
    }

    until("both are busy", async || apps.iter().all(|app| app.seen() > 20)).await;
    let closed = proxy.supervisor().close_gate(InstanceId(1), 0, DEADLINE).await.unwrap();
    assert_eq!(closed, GateClosed { in_flight: 0 });

    let at_close = apps[0].seen();
    // Nothing is in flight: the instance may be killed at once.
    apps[0].die();
    let more = apps[1].seen() + 50;
    until("the other goes on", async || apps[1].seen() > more).await;

    // Still without it in the next table, and also if a late table lists it again.
    proxy.serve(table(2, &[("shop", &[(1, apps[0].address), (2, apps[1].address)])])).await;
    let more = apps[1].seen() + 50;
    until("the other goes on", async || apps[1].seen() > more).await;
    stop.store(true, Ordering::SeqCst);

    while let Some(done) = loads.join_next().await {
        assert!(done.unwrap() > 0);
    }

    assert_eq!(apps[0].seen(), at_close, "a request passed a closed gate");
    proxy.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gate_close_waits_for_in_flight_requests_or_timeout() {
    let app = App::start("one").await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("shop", &[(1, app.address)])])).await;

    let mut stream = TcpStream::connect(proxy.address).await.unwrap();
    stream.write_all(b"GET /slow HTTP/1.1\r\nHost: shop.localhost\r\n\r\n").await.unwrap();
    until("it is in flight", async || app.seen() == 1).await;
    let closing = proxy.supervisor().close_gate(InstanceId(1), 0, Duration::from_millis(100));
    assert_eq!(closing.await.unwrap(), GateClosed { in_flight: 1 });

    let response = get(proxy.address, "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    let closing = tokio::spawn(proxy.supervisor().close_gate(InstanceId(1), 0, DEADLINE));
    drop(stream);
    assert_eq!(closing.await.unwrap().unwrap(), GateClosed { in_flight: 0 });
    proxy.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gate_of_an_unknown_instance_stays_closed_when_it_appears() {
    let app = App::start("one").await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[])).await;
    let closed = proxy.supervisor().close_gate(InstanceId(1), 0, DEADLINE).await.unwrap();
    assert_eq!(closed, GateClosed { in_flight: 0 });

    proxy.serve(table(2, &[("shop", &[(1, app.address)])])).await;
    let response = get(proxy.address, "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");

    // A new proxy process has to know it as well.
    let pid = proxy.supervisor().pid().unwrap();
    kill(pid);
    until("another one serves", async || proxy.supervisor().pid().is_some_and(|new| new != pid)).await;

    let response = get(proxy.address, "shop.localhost", "/").await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    assert_eq!(app.seen(), 0);
    proxy.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gate_can_skip_and_end_endless_streams_but_not_downloads() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    const EVENTS: &str = "Content-Type: text/event-stream; charset=utf-8\r\n";
    let cases = [
        ("GET", UPGRADE, 101, UPGRADE, true),
        ("GET", "", 200, EVENTS, true),
        ("POST", "", 200, EVENTS, false),
        ("GET", "", 200, "Content-Type: text/csv\r\n", false),
    ];
    let mut mesh = crate::mesh::Mesh::start(&["a", "a"]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();

    let at_both_nodes = cases.into_iter().flat_map(|case| [(0, case), (1, case)]);
    for (instance, (at, (method, asked, status, answered, is_endless))) in (1..).zip(at_both_nodes) {
        mesh.serve(&[("shop", &[(instance, 1, listener.local_addr().unwrap())])]).await;
        let mut client = TcpStream::connect(mesh.address(at)).await.unwrap();
        let request = format!("{method} / HTTP/1.1\r\nHost: shop.localhost\r\n{asked}\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        let (mut app, _) = tokio::time::timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
        read_until(&mut app, "\r\n\r\n").await;
        app.write_all(format!("HTTP/1.1 {status} X\r\n{answered}\r\nfirst").as_bytes()).await.unwrap();
        read_until(&mut client, "first").await;

        let owner = mesh.proxies[1].supervisor();
        let close = |drain, streams| owner.close_gate_with(InstanceId(instance), 0, drain, streams);
        let briefly = Duration::from_millis(20);
        assert_eq!(close(briefly, EndlessStreams::Await).await.unwrap().in_flight, 1);
        let closed = close(if is_endless { DEADLINE } else { briefly }, EndlessStreams::Ignore).await;
        assert_eq!(closed.unwrap().in_flight, u64::from(!is_endless), "{request}");
        app.write_all(b"second").await.unwrap();
        read_until(&mut client, "second").await;

        close(briefly, EndlessStreams::End).await.unwrap();
        if is_endless {
            for mut end in [client, app] {
                assert!(tokio::time::timeout(DEADLINE, end.read_to_end(&mut Vec::new())).await.is_ok());
            }
        } else {
            app.write_all(b"third").await.unwrap();
            read_until(&mut client, "third").await;
        }
    }
    mesh.end().await;
}
