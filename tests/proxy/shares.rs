//! Requests that are shared out between releases, and people who stay with theirs.

use crate::mesh::*;
use crate::support::*;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes::RoutingTable;
use std::net::SocketAddr;
use tokio::net::TcpStream;

fn shared(table: &mut RoutingTable, shares: &[(u64, u32)], sticky: bool) {
    let shop = table.services.get_mut(&key("shop")).unwrap();
    shop.shares = shares.iter().map(|(release, share)| (ReleaseNumber(*release), *share)).collect();
    shop.sticky = sticky;
}

/// Two releases, two nodes: 5 % go to the new one, on the other node.
async fn trial(sticky: bool) -> ([App; 3], Mesh) {
    let apps = [App::start("old").await, App::start("old").await, App::start("new").await];
    let mut mesh = Mesh::start(&["a", "b"]).await;
    let listed: &[Listed] =
        &[(100, 0, apps[0].address), (101, 1, apps[1].address), (200, 1, apps[2].address)];
    mesh.serve_changed(1, &[("shop", listed)], |table| shared(table, &[(1, 95), (2, 5)], sticky)).await;
    mesh.serve_changed(0, &[("shop", listed)], |table| shared(table, &[(1, 95), (2, 5)], sticky)).await;
    (apps, mesh)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_gets_its_weight_and_is_counted_at_the_ingress_proxy() {
    let (apps, mesh) = trial(false).await;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..10 {
        let mut client = client(mesh.address(0)).await;
        clients.spawn(async move {
            for _ in 0..400 {
                let (status, _) =
                    fetch(&mut client, request("GET", "shop.localhost", "/", empty())).await.unwrap();
                assert_eq!(status, StatusCode::OK);
            }
        });
    }

    while let Some(done) = clients.join_next().await {
        done.unwrap();
    }

    // Each of two workers is off by less than one.
    assert!(apps[2].seen().abs_diff(200) <= 2, "{} of 4000", apps[2].seen());
    let counted = mesh.proxies[0].supervisor().counted().await.unwrap();
    let of = |release| counted[&(key("shop").app, ReleaseNumber(release))];
    assert_eq!((of(1).requests + of(2).requests, of(2).requests), (4000, apps[2].seen()));
    assert_eq!((of(2).errors, of(2).latency.iter().sum::<u64>()), (0, apps[2].seen()));

    let owner = mesh.proxies[1].supervisor().counted().await.unwrap();
    assert!(owner.values().all(|counted| counted.requests == 0), "{owner:?}");
    mesh.end().await;
}

/// An answer's body, and the cookie that the proxy set.
async fn visit(address: SocketAddr, cookie: &str, http2: bool) -> (String, Option<String>) {
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let request = Request::get("http://shop.localhost/").header("cookie", cookie);
    let response = if http2 {
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        sender.send_request(request.body(empty()).unwrap()).await.unwrap()
    } else {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        sender.send_request(request.header("host", "shop.localhost").body(empty()).unwrap()).await.unwrap()
    };
    assert_eq!(response.status(), StatusCode::OK);

    let set = response.headers().get("set-cookie").map(|value| value.to_str().unwrap().to_owned());
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (String::from_utf8_lossy(&body).into_owned(), set)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sticky_clients_stay_on_their_release() {
    let (apps, mut mesh) = trial(true).await;
    let mut new = None;
    for turn in 0..200 {
        let (body, set) = visit(mesh.address(0), "own=1", turn % 2 == 0).await;
        let set = set.expect("who has none gets one");
        assert!(set.ends_with("; Path=/; HttpOnly; SameSite=Lax"), "{set}");
        let cookie = set.split(';').next().unwrap().to_owned();
        assert!(cookie.ends_with(if body == "new" { "=2" } else { "=1" }), "{body}: {set}");
        if body == "new" {
            new = Some(cookie);
        }
    }

    let new = new.expect("one in twenty gets the new one");
    for turn in 0..40 {
        let had = format!("own=1; {new}");
        assert_eq!(visit(mesh.address(turn % 2), &had, turn % 4 < 2).await, ("new".into(), None));
    }

    // Somebody else's, and one that never was.
    let name = new.split('=').next().unwrap();
    for forged in ["_rel00000000=2".to_owned(), format!("{name}=77"), format!("{name}=x")] {
        let (_, set) = visit(mesh.address(0), &forged, false).await;
        assert!(set.is_some(), "{forged} counts as none");
    }

    // The trial is over, and was not passed.
    mesh.serve(&[("shop", &[(100, 0, apps[0].address), (101, 1, apps[1].address)])]).await;
    assert_eq!(visit(mesh.address(0), &new, false).await, ("old".into(), None));
    mesh.end().await;
}
