//! Three servers in one process, over TLS on loopback: replication, forwarding, the loss of a
//! leader, a late joiner that gets a snapshot.

use super::full::{compact, leave_free, on_small_disk};
use super::support::*;
use crate::types::{Vote, vote_to_wire};
use crate::{Config, Handle, Member, Service, network, open};
use nodectl_base::clock;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::{Caller, ConnectionRegistry, Dialer, Entry, Timing, accept};
use nodectl_pki::{Authority, Identity, Role, Rotating, SHORT_LIVED};
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

struct Node {
    store: Handle,
    address: String,
    stop: CancellationToken,
    lifelines: ConnectionRegistry,
    serving: tokio::task::JoinHandle<()>,
}

fn node_id(raft_id: u64) -> NodeId {
    NodeId(u128::from(raft_id) + 1000)
}

async fn start(authority: &Authority, dir: &Path, raft_id: u64, address: &str) -> Node {
    start_with(authority, dir, raft_id, address, Config::new(dir).election_timeout).await
}

async fn start_with(
    authority: &Authority,
    dir: &Path,
    raft_id: u64,
    address: &str,
    election_timeout: Duration,
) -> Node {
    let identity = Identity { cluster: 7, role: Role::Server, id: node_id(raft_id).0 };
    let credentials = Rotating::new(authority.credentials(identity, clock::now(), SHORT_LIVED).unwrap());
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dialer = Dialer::new(credentials.clone(), Timing::LAN);

    let member = Member { address: address.clone(), node_id: node_id(raft_id).to_string() };
    let config = Config {
        raft_id,
        bootstrap: raft_id == 1,
        member,
        dialer: Some(dialer),
        snapshot_every_entries: 50,
        segment_bytes: 1 << 20,
        election_timeout,
        ..Config::new(dir.join(raft_id.to_string()))
    };

    let store = open(config).await.unwrap();
    let stop = CancellationToken::new();
    let is_server = |caller: &Caller| match caller.identity().map(|who| who.role) {
        Some(Role::Server) => Entry::AsItself,
        _ => Entry::Never,
    };
    let lifelines = ConnectionRegistry::default();
    let incoming =
        accept(listener, &credentials, lifelines.clone(), is_server, Default::default(), stop.clone());
    let service = Service::new(store.clone());

    let stopped = stop.clone();
    let serving = tokio::spawn(async move {
        let serve = Server::builder().add_service(service).serve_with_incoming(incoming);
        tokio::select! {
            served = serve => served.unwrap(),
            () = stopped.cancelled() => {}
        }
    });
    Node { store, address, stop, lifelines, serving }
}

impl Node {
    /// Simulates a killed process: its connections close without notice.
    async fn kill(self) {
        self.stop.cancel();
        self.serving.await.unwrap();
        self.lifelines.keep(|_| false);
        self.store.shutdown().await;
    }

    fn member(&self) -> Member {
        Member { address: self.address.clone(), node_id: node_id(self.store.raft_id()).to_string() }
    }
}

fn set(name: &str) -> Action {
    set_image(name)
}

fn holds(store: &Handle, name: &str) -> bool {
    store.view().state.images.keys().any(|(_, image)| image == name)
}

async fn three(authority: &Authority, dir: &Path) -> Vec<Node> {
    three_with(authority, dir, Config::new(dir).election_timeout).await
}

async fn three_with(authority: &Authority, dir: &Path, election_timeout: Duration) -> Vec<Node> {
    let one = start_with(authority, dir, 1, "127.0.0.1:0", election_timeout).await;
    let mut nodes = vec![one];
    for raft_id in [2, 3] {
        let node = start_with(authority, dir, raft_id, "127.0.0.1:0", election_timeout).await;
        nodes[0].store.add_learner(raft_id, node.member()).await.unwrap();
        nodes.push(node);
    }
    nodes[0].store.set_voters(BTreeSet::from([1, 2, 3])).await.unwrap();
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_through_any_server_is_readable_on_all() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let nodes = three(&authority, dir.path()).await;
    for (n, node) in nodes.iter().enumerate() {
        until("it knows the leader", || node.store.metrics().leader == Some(1)).await;
        let name = format!("image-{n}");
        node.store.propose("test", set(&name)).await.unwrap();
        assert!(holds(&node.store, &name), "who proposed it sees it");
        for other in &nodes {
            assert!(
                other.store.read().await.unwrap().state.images.len() > n,
                "a read sees what was acknowledged"
            );
        }
    }

    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_apply_once_and_are_visible_to_later_reads() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let nodes = three(&authority, dir.path()).await;
    until("all know the leader", || nodes.iter().all(|node| node.store.metrics().leader == Some(1))).await;
    let before = nodes[0].store.metrics().last_log_index;

    let mut writers = tokio::task::JoinSet::new();
    for n in 0..300 {
        let (store, other) = (nodes[n % 3].store.clone(), nodes[(n + 1) % 3].store.clone());
        writers.spawn(async move {
            let name = format!("image-{n}");
            store.propose("test", set(&name)).await.unwrap();
            assert!(holds(&store, &name), "who proposed it sees it");
            let seen = other.read().await.unwrap();
            assert!(seen.state.images.keys().any(|key| key.1 == name), "whoever reads then sees it");
        });
    }

    while let Some(ended) = writers.join_next().await {
        ended.unwrap();
    }
    assert_eq!(nodes[0].store.metrics().last_log_index, before + 300);

    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failover_loses_no_acknowledged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let mut nodes = three(&authority, dir.path()).await;
    let mut names = Vec::new();
    for round in 0..4u32 {
        let leader = nodes.iter().position(|node| node.store.metrics().is_leader).expect("one leads");
        let name = format!("before-{round}");
        nodes[leader].store.propose("test", set(&name)).await.unwrap();
        names.push(name);

        let dead = nodes.remove(leader);
        let (raft_id, address) = (dead.store.raft_id(), dead.address.clone());
        let notified_at = std::time::Instant::now();
        dead.kill().await;

        let name = format!("after-{round}");
        nodes[0]
            .store
            .propose("test", set(&name))
            .await
            .expect("what the last leader did not answer is asked of the next");
        eprintln!(
            "a change was taken {} ms after the leader was told to end",
            notified_at.elapsed().as_millis()
        );
        names.push(name);
        nodes.push(start(&authority, dir.path(), raft_id, &address).await);

        let settled = |nodes: &[Node]| {
            let leader = nodes.iter().find(|node| node.store.metrics().is_leader)?;
            let reached = leader.store.metrics().last_log_index;
            nodes.iter().all(|node| node.store.metrics().applied_index >= reached).then_some(())
        };
        for _ in 0..1500 {
            if settled(&nodes).is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        let metrics: Vec<_> = nodes.iter().map(|node| node.store.metrics()).collect();
        assert!(settled(&nodes).is_some(), "all are level again: {metrics:#?}");
    }

    for node in &nodes {
        for name in &names {
            assert!(holds(&node.store, name), "{name} is on server {}", node.store.raft_id());
        }
    }

    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_joiner_catches_up_by_snapshot_during_writes() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let one = start(&authority, dir.path(), 1, "127.0.0.1:0").await;
    for n in 0..220 {
        one.store.propose("test", set(&format!("image-{n}"))).await.unwrap();
    }

    until("the log is cut", || one.store.metrics().purged_index.is_some()).await;
    let two = start(&authority, dir.path(), 2, "127.0.0.1:0").await;
    let writer = tokio::spawn({
        let store = one.store.clone();
        async move {
            for n in 0..100 {
                store.propose("test", set(&format!("more-{n}"))).await.unwrap();
            }
        }
    });

    one.store.add_learner(2, two.member()).await.unwrap();
    writer.await.unwrap();
    until("it has caught up", || holds(&two.store, "more-99") && holds(&two.store, "image-0")).await;
    assert!(two.store.metrics().snapshot_index.is_some());

    two.kill().await;
    one.kill().await;
}

#[test]
fn received_snapshot_that_does_not_fit_is_refused_and_the_older_one_is_deleted() {
    on_small_disk(async |at: &Path| {
        let authority = Authority::generate(7, clock::now()).unwrap();
        let one = start(&authority, at, 1, "127.0.0.1:0").await;
        let two = start(&authority, at, 2, "127.0.0.1:0").await;
        compact(&one.store).await;
        leave_free(at, 100_000);

        let data = vec![1; 200_000];
        let head = v1::SnapshotHead {
            to: 1,
            vote: Some(vote_to_wire(&Vote::new_committed(9, 2))),
            size_bytes: 200_000,
            hash: blake3::hash(&data).as_bytes().to_vec().into(),
            ..Default::default()
        };
        let chunk = v1::SnapshotChunk { head: Some(head), data: data.into() };
        let channel = network::channel(two.store.dialer().unwrap(), &one.member()).unwrap();
        let refused = network::client(channel).snapshot(tokio_stream::once(chunk)).await.unwrap_err();

        assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused}");
        assert_eq!(std::fs::read_dir(at.join("1/snapshots")).unwrap().count(), 1);
        two.kill().await;
        one.kill().await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_quorum_error_lists_the_missing_servers() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let mut nodes = three(&authority, dir.path()).await;
    nodes.pop().unwrap().kill().await;
    nodes.pop().unwrap().kill().await;

    // A proposal made while the others stop may hang briefly before the lost quorum is detected.
    let mut last = None;
    for _ in 0..20 {
        let error = nodes[0].store.propose("test", set("x")).await.unwrap_err();
        let is_it = matches!(&error, crate::ProposeError::NoQuorum { missing } if *missing == [2, 3]);
        last = Some(error);
        if is_it {
            break;
        }
    }

    assert!(matches!(last, Some(crate::ProposeError::NoQuorum { .. })), "{last:?}");
    assert!(nodes[0].store.read().await.is_err());
    nodes.pop().unwrap().kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_wait_is_shortened_after_a_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let mut nodes = three(&authority, dir.path()).await;
    let left = nodes.pop().unwrap();
    let time_left = || left.store.give_up().duration_since(tokio::time::Instant::now());
    left.store.propose("test", set("before")).await.unwrap();
    let before = time_left();

    for node in nodes {
        node.kill().await;
    }

    left.store.propose("test", set("in vain")).await.unwrap_err();
    assert!(time_left() < before / 2, "{:?} of {before:?}", time_left());
    left.store.answered();
    assert!(time_left() > before / 2);
    left.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_store_at_the_same_address_cannot_act_as_the_lost_member() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let mut nodes = three(&authority, dir.path()).await;
    let lost = nodes.pop().unwrap();
    let address = lost.address.clone();
    lost.kill().await;
    std::fs::remove_dir_all(dir.path().join("3")).unwrap();

    // The same machine with the same identity, and an empty store of a new incarnation.
    let identity = Identity { cluster: 7, role: Role::Server, id: node_id(3).0 };
    let credentials = Rotating::new(authority.credentials(identity, clock::now(), SHORT_LIVED).unwrap());
    let config = Config { raft_id: 4, bootstrap: false, ..Config::new(dir.path().join("4")) };
    let store = open(config).await.unwrap();

    let listener = TcpListener::bind(&address).await.unwrap();
    let stop = CancellationToken::new();
    let incoming = accept(
        listener,
        &credentials,
        ConnectionRegistry::default(),
        |_| Entry::AsItself,
        Default::default(),
        stop.clone(),
    );
    let serving = tokio::spawn(
        Server::builder().add_service(Service::new(store.clone())).serve_with_incoming(incoming),
    );

    for n in 0..20 {
        nodes[0].store.propose("test", set(&format!("image-{n}"))).await.unwrap();
    }

    assert_eq!(store.metrics().last_log_index, 0);
    assert_eq!(store.metrics().term, 0, "it gave no vote");
    stop.cancel();
    serving.abort();
    store.shutdown().await;

    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn an_interrupted_voter_change_is_noticed_and_can_be_finished() {
    let (authority, dir) = (Authority::generate(7, clock::now()).unwrap(), tempfile::tempdir().unwrap());
    let one = start(&authority, dir.path(), 1, "127.0.0.1:0").await;
    let two = start(&authority, dir.path(), 2, "127.0.0.1:0").await;
    let three = start(&authority, dir.path(), 3, "127.0.0.1:0").await;
    one.store.add_learner(2, two.member()).await.unwrap();
    one.store.add_learner(3, three.member()).await.unwrap();

    // Two new voters need a joint configuration. One poll submits it; the second step is never taken.
    let voters = BTreeSet::from([1, 2, 3]);
    assert!(futures_util::FutureExt::now_or_never(one.store.set_voters(voters.clone())).is_none());
    until("a joint configuration", || one.store.unfinished_voters().as_ref() == Some(&voters)).await;
    assert!(!one.store.metrics().membership_settled);

    one.store.set_voters(voters).await.unwrap();
    until("a uniform configuration", || one.store.metrics().membership_settled).await;
    assert_eq!(one.store.unfinished_voters(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_leader_is_replaced_early_only_once_its_port_accepts_no_connection() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    // So long that the timeout cannot explain an election.
    let nodes = three_with(&authority, dir.path(), Duration::from_secs(600)).await;
    nodes[1].store.propose("test", set("before")).await.unwrap();
    let term = nodes[0].store.metrics().term;

    nodes[0].store.engine().runtime_config().heartbeat(false);
    nodes[0].store.inner.is_silenced.store(true, std::sync::atomic::Ordering::Relaxed);
    // Nothing may happen, so there is no condition to wait for. This is time for several probes.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(nodes.iter().all(|node| node.store.metrics().term == term));

    nodes[0].stop.cancel();
    until("a new leader", || nodes[1..].iter().any(|node| node.store.metrics().is_leader)).await;
    nodes[1].store.propose("test", set("after")).await.unwrap();
    assert!(holds(&nodes[1].store, "before"));

    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_does_not_wait_for_a_leader_that_was_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let nodes = three_with(&authority, dir.path(), Duration::from_secs(600)).await;
    let follower = &nodes[1].store;
    follower.propose("test", set("before")).await.unwrap();
    let old = follower.other_leader().unwrap();

    nodes[0].store.request_takeover(2).await;
    until("a new leader", || follower.inner.leader.borrow().is_some_and(|now| now.raft_id == 2)).await;
    let read = futures_util::FutureExt::now_or_never(crate::forward::read_index(follower, &old));
    assert!(matches!(read, Some(Ok(None))), "{read:?}");

    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_names_silent_servers_until_it_lacks_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate(7, clock::now()).unwrap();
    let mut nodes = three_with(&authority, dir.path(), Duration::from_secs(600)).await;
    let learner = start(&authority, dir.path(), 4, "127.0.0.1:0").await;
    nodes[0].store.add_learner(4, learner.member()).await.unwrap();

    for expected in [Some(Vec::new()), Some(vec![node_id(3)]), None] {
        until(&format!("{expected:?}"), || nodes[0].store.cut_off_servers() == expected).await;
        nodes.pop().unwrap().kill().await;
    }
    learner.kill().await;
}
