//! While two releases run, the assets of both are served.

use crate::mesh::Mesh;
use crate::support::*;
use nodectl_model::ids::{InstanceId, ReleaseNumber};
use nodectl_proxy::{EndlessStreams, GateClosed};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

const PAGE: &str = "200 OK\r\ncontent-type: text/html";

/// An app that has the paths that contain `name`, and answers others with the head `otherwise`.
pub async fn release(name: &'static str, otherwise: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let Some(request) = read_request(&mut stream).await else { continue };
            let head = if request.contains(name) { "200 OK" } else { otherwise };
            let response = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: 4\r\n\r\n{name}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn asset_comes_from_the_release_that_has_it() {
    let old = release("/old", "404 Not Found").await;
    let new = release("/new", PAGE).await;
    let apps: &[(&str, &[(u64, SocketAddr)])] = &[("shop", &[(100, old), (200, new)])];
    let proxy = Proxy::start().await;

    // An unpromoted release stays private, and pages never come from a replaced release.
    for (index, serving, path, expected) in
        [(2, 1, "/new.js", "/old"), (3, 2, "/old.js", "/old"), (4, 2, "/old", "/new")]
    {
        let mut table = table(index, apps);
        table.services.get_mut(&key("shop")).unwrap().shares = [(ReleaseNumber(serving), 1)].into();
        proxy.serve(table).await;
        assert!(get(proxy.address, "shop.localhost", path).await.ends_with(expected), "{path}");
    }

    proxy.serve(table(5, apps)).await;
    for name in ["/old", "/new"].repeat(20) {
        let response = get(proxy.address, "shop.localhost", &format!("/assets{name}-B3xk9_Qa.js")).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with(name), "{response}");
    }
    proxy.end().await;
}

/// Two nodes. Instance 100 on the second has just served a page, and a new release has started on the first.
async fn after_last_page(is_still_listed: bool) -> Mesh {
    let old = (100, 1, release("/old", PAGE).await);
    let new = (200, 0, release("/new", "404 Not Found").await);
    let mut mesh = Mesh::start(&["a", "a"]).await;
    mesh.serve(&[("shop", &[old])]).await;
    assert!(get(mesh.address(0), "shop.localhost", "/").await.ends_with("/old"));

    let listed = if is_still_listed { vec![old, new] } else { vec![new] };
    mesh.serve(&[("shop", &listed)]).await;
    mesh
}

async fn serves_old(mesh: &Mesh, node: usize, path: &str) -> bool {
    get(mesh.address(node), "shop.localhost", path).await.ends_with("/old")
}

#[tokio::test]
async fn stopping_instance_serves_the_assets_of_its_last_page() {
    let case = async |is_still_listed| {
        let before_page = Instant::now();
        let mesh = after_last_page(is_still_listed).await;
        let closing = tokio::spawn(mesh.proxies[1].supervisor().close_gate(InstanceId(100), 0, DEADLINE));

        until("an asset is missing", async || {
            // The owner refuses this request, after which the edge skips the instance.
            serves_old(&mesh, 0, "/old").await;
            !serves_old(&mesh, 0, "/old-3fa9c1d2.css").await
                || !serves_old(&mesh, 1, "/old-3fa9c1d2.css").await
        })
        .await;
        assert!(before_page.elapsed() >= Duration::from_secs(3), "still listed: {is_still_listed}");

        assert_eq!(closing.await.unwrap().unwrap(), GateClosed { in_flight: 0 });
        for node in [0, 1] {
            assert!(!serves_old(&mesh, node, "/old-3fa9c1d2.css").await, "a request passed a closed gate");
        }
        mesh.end().await;
    };
    tokio::join!(case(true), case(false));
}

#[tokio::test]
async fn killed_or_urgently_stopped_instance_serves_no_assets() {
    for (drain, streams) in [(Duration::ZERO, EndlessStreams::Await), (DEADLINE, EndlessStreams::Ignore)] {
        let mesh = after_last_page(false).await;
        for node in [0, 1] {
            assert!(serves_old(&mesh, node, "/old-3fa9c1d2.css").await);
            assert!(!serves_old(&mesh, node, "/old.css").await);
        }

        let closed = mesh.proxies[1].supervisor().close_gate_with(InstanceId(100), 0, drain, streams).await;
        assert_eq!(closed.unwrap(), GateClosed { in_flight: 0 });
        for node in [0, 1] {
            assert!(!serves_old(&mesh, node, "/old-3fa9c1d2.css").await, "{streams:?}");
        }
        mesh.end().await;
    }
}

#[tokio::test]
async fn abandoned_release_serves_assets_only_if_it_had_traffic() {
    let old = (100, release("/old", "404 Not Found").await);
    let new = (200, release("/new", "404 Not Found").await);
    for (share, expected) in [(0, "/old"), (1, "/new")] {
        let proxy = Proxy::start().await;
        for (index, share) in [(1, share), (2, 0)] {
            let mut both = table(index, &[("shop", &[old, new])]);
            both.services.get_mut(&key("shop")).unwrap().shares =
                [(ReleaseNumber(1), 1), (ReleaseNumber(2), share)].into();
            proxy.serve(both).await;
            assert!(
                get(proxy.address, "shop.localhost", "/new-3fa9c1d2.js").await.ends_with(expected),
                "table {index}"
            );
        }
        proxy.serve(table(3, &[("shop", &[old])])).await;

        assert!(
            get(proxy.address, "shop.localhost", "/new-3fa9c1d2.js").await.ends_with(expected),
            "share {share}"
        );
        proxy.end().await;
    }
}

#[tokio::test]
async fn only_the_last_instance_of_a_release_waits_for_assets() {
    let old = release("/old", PAGE).await;
    let new = release("/new", PAGE).await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("blog", &[(100, old)]), ("shop", &[(101, old)])])).await;
    for host in ["blog.localhost", "shop.localhost"] {
        assert!(get(proxy.address, host, "/").await.ends_with("/old"));
    }
    proxy.serve(table(2, &[("blog", &[(200, new)]), ("shop", &[(102, old), (201, new)])])).await;

    let last = tokio::spawn(proxy.supervisor().close_gate(InstanceId(100), 0, DEADLINE));
    proxy.supervisor().close_gate(InstanceId(101), 0, DEADLINE).await.unwrap();
    // The blog's page is the older one, so its grace period would have ended first.
    assert!(get(proxy.address, "blog.localhost", "/old-3fa9c1d2.css").await.ends_with("/old"));
    last.await.unwrap().unwrap();
    proxy.end().await;
}

#[tokio::test]
async fn hung_instance_is_not_asked_for_assets_again() {
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let new = release("/new", "404 Not Found").await;
    let proxy = Proxy::start().await;
    proxy.serve(table(1, &[("shop", &[(100, hung.local_addr().unwrap())])])).await;
    proxy.serve(table(2, &[("shop", &[(200, new)])])).await;

    let mut client = client(proxy.address).await;
    for _ in 0..2 {
        let response =
            fetch(&mut client, request("GET", "shop.localhost", "/none-3fa9c1d2.css", empty())).await;
        assert_eq!(response.unwrap().0, 404);
    }
    hung.set_nonblocking(true).unwrap();
    assert_eq!(hung.incoming().take_while(Result::is_ok).count(), 1);
    proxy.end().await;
}
