//! The promise of a deploy: instances are replaced one after the other under load of every method, with
//! uploads in flight, while one proxy hears of it late or not at all, and no request fails. None enters
//! an instance after its gate has closed, and none that was admitted is cut off.

use crate::mesh::*;
use crate::remote::hop_gates::Load;
use crate::support::*;
use http::StatusCode;
use nodectl_model::ids::InstanceId;
use nodectl_proxy::{GateClosed, Limits};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// An upload that is begun and waits for its client.
struct Begun(TcpStream);

impl Begun {
    async fn new(mesh: &Mesh, at: usize) -> Self {
        let mut stream = TcpStream::connect(mesh.address(at)).await.unwrap();
        let head = "PATCH /count?hidden HTTP/1.1\r\nHost: shop.localhost\r\nContent-Length: 2000000\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&vec![b'x'; 1_000_000]).await.unwrap();
        Self(stream)
    }

    async fn finish(mut self) {
        self.0.write_all(&vec![b'x'; 1_000_000]).await.unwrap();
        let response = read_until(&mut self.0, "2000000").await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_single_instance_replacement_fails_no_request() {
    let limits = Limits { instance_timeout: DEADLINE, ..limits() };
    let mut mesh = Mesh::with(&["a", "a", "b"], limits).await;
    let mut app = App::start("0").await;
    mesh.serve(&[("shop", &[(1, 0, app.address)])]).await;
    let loads =
        [Load::at(mesh.address(0)).await, Load::at(mesh.address(1)).await, Load::at(mesh.address(2)).await];

    let mut gone = Vec::new();
    for round in 1..=6u64 {
        let (old_owner, owner) = ((round as usize - 1) % 3, round as usize % 3);
        // Of the others one hears late, and in every other round only of the next.
        let late = (owner + 1 + round as usize % 2) % 3;

        // One on the instance's own node, one by a hop from a node that is up to date.
        let begun = [Begun::new(&mesh, old_owner).await, Begun::new(&mesh, owner).await];
        until("both are in flight", async || app.hidden.load(Ordering::SeqCst) == 2).await;

        let new = App::start("new").await;
        let apps: &[(&str, &[Listed])] = &[("shop", &[(round + 1, owner, new.address)])];
        let index = mesh.advance();
        for at in (0..3).filter(|at| *at != late) {
            mesh.proxies[at].serve(mesh.table_of(at, index, apps)).await;
        }

        let closing = mesh.proxies[old_owner].supervisor().close_gate(InstanceId(round), 0, DEADLINE);
        let closing = tokio::spawn(closing);
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!closing.is_finished());

        for begun in begun {
            begun.finish().await;
        }
        assert_eq!(closing.await.unwrap().unwrap(), GateClosed { in_flight: 0 });

        let at_close = app.seen();
        app.die();
        if round % 2 == 0 {
            mesh.proxies[late].serve(mesh.table_of(late, index, apps)).await;
        }
        until("the new one serves", async || new.seen() > 30).await;
        gone.push((std::mem::replace(&mut app, new), at_close));
    }

    let index = mesh.advance();
    for at in 0..3 {
        mesh.proxies[at].serve(mesh.table_of(at, index, &[("shop", &[(7, 0, app.address)])])).await;
    }
    for load in loads {
        load.goes_on().await;
        load.end().await;
    }
    for (app, at_close) in gone {
        assert_eq!(app.seen(), at_close, "a request passed a closed gate");
    }

    let status = get(mesh.address(0), "shop.localhost", "/").await;
    assert!(status.starts_with(&format!("HTTP/1.1 {}", StatusCode::OK.as_u16())));
    mesh.end().await;
}
