//! Failure detection among more peers than a proxy pings. Of six nodes, the first has 1, 2 and 4 as its neighbours.

use crate::mesh::*;
use crate::support::*;
use http::StatusCode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nodectl_proxy::Limits;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// The node that the first one does not watch. It is the only other one in its zone.
const UNWATCHED: usize = 5;

/// Six proxies. The first reaches [`UNWATCHED`] through a relay that counts its connections.
struct Fleet {
    mesh: Mesh,
    relay: JoinHandle<()>,
    opened: Arc<AtomicUsize>,
    closed: Arc<AtomicUsize>,
    _apps: [App; 2],
}

impl Fleet {
    async fn start() -> Self {
        let apps = [App::start("near").await, App::start("far").await];
        // A peer then stays in use for 2.4 s.
        let limits = Limits { ping_interval: Duration::from_millis(20), ..limits() };
        let mut mesh = Mesh::with(&["a", "b", "b", "b", "b", "a"], limits).await;

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relayed = listener.local_addr().unwrap().to_string();
        let opened = Arc::new(AtomicUsize::new(0));
        let closed = Arc::new(AtomicUsize::new(0));
        let relay = tokio::spawn(relay(listener, mesh.hop(UNWATCHED), opened.clone(), closed.clone()));

        let shop: &[Listed] = &[(1, UNWATCHED, apps[0].address), (2, 1, apps[1].address)];
        let idle: Vec<Listed> = (0..6).map(|at| (10 + at as u64, at, apps[1].address)).collect();
        let listed = [("shop", shop), ("idle", &idle[..])];
        mesh.serve(&listed).await;
        mesh.serve_changed(0, &listed, |table| {
            table.peers.get_mut(&node(UNWATCHED)).unwrap().hops = vec![relayed]
        })
        .await;

        let fleet = Self { mesh, relay, opened, closed, _apps: apps };
        fleet.wait_until_disconnected().await;
        fleet
    }

    async fn wait_until_disconnected(&self) {
        until("the unused peer has no connection", async || {
            let closed = self.closed.load(Ordering::SeqCst);
            closed > 0 && closed == self.opened.load(Ordering::SeqCst) && !self.is_suspected().await
        })
        .await;
    }

    async fn is_suspected(&self) -> bool {
        self.mesh.proxies[0].supervisor().stats().await.unwrap().suspected.contains(&node(UNWATCHED))
    }

    fn signal(&self, signal: Signal) {
        let pid = self.mesh.proxies[UNWATCHED].supervisor().pid().unwrap();
        kill(Pid::from_raw(pid as i32), signal).unwrap();
    }

    async fn use_the_peer(&self) {
        until("the peer serves a request", async || {
            let mut client = client(self.mesh.address(0)).await;
            fetch(&mut client, request("GET", "shop.localhost", "/", empty())).await.unwrap().1 == "near"
        })
        .await;
    }

    async fn assert_serves(&self, method: &'static str) {
        let mut client = client(self.mesh.address(0)).await;
        let sent = fetch(&mut client, request(method, "shop.localhost", "/count", full("body")));
        let response = tokio::time::timeout(DEADLINE, sent).await.expect("it hangs");
        assert_eq!(response.unwrap(), (StatusCode::OK, "4".into()));
    }
}

async fn relay(
    listener: TcpListener,
    to: std::net::SocketAddr,
    opened: Arc<AtomicUsize>,
    closed: Arc<AtomicUsize>,
) {
    while let Ok((mut near, _)) = listener.accept().await {
        opened.fetch_add(1, Ordering::SeqCst);
        let closed = Arc::clone(&closed);
        tokio::spawn(async move {
            if let Ok(mut far) = TcpStream::connect(to).await {
                let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
            }
            closed.fetch_add(1, Ordering::SeqCst);
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_is_pinged_only_while_in_use_and_its_silence_fails_no_request() {
    let fleet = Fleet::start().await;
    fleet.use_the_peer().await;
    fleet.signal(Signal::SIGSTOP);
    fleet.assert_serves("PUT").await;
    fleet.signal(Signal::SIGCONT);

    fleet.use_the_peer().await;
    fleet.wait_until_disconnected().await;
    fleet.signal(Signal::SIGSTOP);
    fleet.assert_serves("POST").await;
    fleet.signal(Signal::SIGCONT);
    fleet.mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_of_an_unwatched_peer_is_learned_from_its_watchers() {
    let fleet = Fleet::start().await;
    fleet.use_the_peer().await;
    fleet.wait_until_disconnected().await;
    // A proxy refuses pings until it has a table, so the watchers may not have connected at once.
    for proxy in &fleet.mesh.proxies {
        until("it trusts all peers", async || proxy.supervisor().stats().await.unwrap().suspected.is_empty())
            .await;
    }

    fleet.relay.abort();
    fleet.signal(Signal::SIGSTOP);
    until("the report arrives", async || fleet.is_suspected().await).await;
    fleet.signal(Signal::SIGCONT);
    fleet.mesh.end().await;
}
