//! Reboots, clones, long absences and recoveries must not cost data or run anything twice.

use super::lab::{assert_contains, shell, with_lab};
use crate::harness::{signal, wait_for};
use crate::load::{self, Clients};
use crate::nodes::leaders::sockets;
use crate::stage::{SOON, Stage, with_nodes_and};
use nodectl_pki::Keyring;
use std::path::Path;

/// Runs `before`, restarts the leader's process, and returns the first value that it reads for the
/// register on node-2. The followers are paused meanwhile, so that they elect no other leader.
fn read_after_leader_restart(stage: &Stage, before: impl FnOnce(&Path)) -> u64 {
    let leader = stage.leader();
    let (socket, process) = (stage.socket(&leader), stage.process_of(&leader));
    let followers: Vec<i32> =
        stage.names().iter().filter(|name| **name != leader).map(|name| stage.process_of(name)).collect();
    let runtime = load::runtime();
    let read = |stale| {
        wait_for("a read", SOON, || {
            runtime.block_on(load::get(&socket, "node-2", stale)).map_err(|e| e.to_string())
        })
    };

    before(&socket);
    followers.iter().for_each(|follower| signal(*follower, libc::SIGSTOP));
    signal(process, libc::SIGKILL);
    // A local read shows that the new process serves its API.
    read(true);
    followers.iter().for_each(|follower| signal(*follower, libc::SIGCONT));
    read(false)
}

/// With WAN timing the leader is back before any election timeout, and the delay keeps it from
/// relearning its commit index before the first read.
fn with_slow_links(test: impl FnOnce(&Stage) + Send + 'static) {
    with_nodes_and(3, &["--timing", "wan"], |stage| {
        stage.chaos("slow node-1 node-2 node-3 --delay 40ms");
        test(stage);
    });
}

#[test]
fn a_restarted_leader_serves_no_stale_read() {
    with_slow_links(|stage| {
        let runtime = load::runtime();
        let write = |socket: &Path| {
            wait_for("a write", SOON, || {
                runtime.block_on(load::set(socket, "node-2", 1)).map_err(|e| e.to_string())
            })
        };
        assert_eq!(read_after_leader_restart(stage, write), 1);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn history_is_linearizable_across_quick_leader_restarts_over_slow_links() {
    with_slow_links(|stage| {
        let clients = Clients::start(sockets(stage), "node-1", 2);
        for _ in 0..3 {
            read_after_leader_restart(stage, |_| clients.wait_for_more(24));
        }
        clients.wait_for_more(24);
        crate::nodes::linear::check(&clients.stop()).unwrap_or_else(|reason| panic!("{reason}"));
    });
}

#[test]
fn join_evicts_a_node_of_the_same_name_only_with_replace() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        server.deploy("db", "volumes = [{ name = 'data', path = '/www' }]\nwhere = { zone = 'z2' }");
        server.ok("exec db/web.1 -- sh -c 'echo kept > /www/index.html'");
        drop(worker);
        server.wait_for("node ls", "m2 down");

        let mut namesake = lab.boot(3);
        namesake.shell("hostname m2.other.test");
        assert_contains(&namesake.join(&server, "--worker"), "joined as m2-2");
        let mut worker = lab.boot(2);
        worker.start("node run");
        assert_eq!(server.page("db", "/"), "kept\n");

        let mut successor = lab.boot(4);
        let join = format!("join 10.77.0.1 --token {} --name m2-2 --replace", server.token("worker"));
        assert_contains(&successor.try_start(&join), "cannot replace node m2-2, which is up");
        drop(namesake);
        server.wait_for("node ls", "m2-2 down");
        assert_contains(&successor.start(&join), "ready: m2-2 in");
        assert_eq!(server.json("node ls")["nodes"].as_array().unwrap().len(), 3);
    });
}

#[test]
fn only_the_first_of_a_worker_and_its_clone_runs() {
    with_lab(|lab| {
        let server = lab.init("");
        let mut original = lab.join(2, &server, "--worker");
        server.deploy("solo", "exclusive = true\nwhere = { zone = 'z2' }");
        original.stop();
        original.shell("cp -a d2 d3");

        let mut clone = lab.boot(3);
        clone.start("node run");
        clone.page("solo", "/");
        assert!(clone.runs_containers());
        original.spawn("node run");
        super::lab::wait_for_text("duplicate-identity: node m2 has a clone", || {
            assert!(!original.runs_containers(), "the exclusive app runs twice");
            server.ok("events")
        });
        // The two share control groups here, which the original would wait to see empty.
        drop(clone);
        assert_contains(&original.wait_for_exit(), "another machine is running with this node's identity");
    });
}

#[test]
fn servers_left_out_of_a_recovery_stop_although_they_form_a_majority() {
    with_lab(|lab| {
        let mut survivor = lab.init("");
        let mut others = [lab.join(2, &survivor, ""), lab.join(3, &survivor, "")];
        survivor.deploy("shop", "count = 3");
        survivor.wait_for("cluster metrics", "nodectl_raft_voters 3");
        survivor.stop();
        others[0].wait_for("node ls", "m1 down");
        survivor.ok("cluster recover --yes --data-dir d1");
        survivor.start("node run");

        for ousted in &mut others {
            assert_contains(&ousted.wait_for_exit(), "recovered or restored without it");
            assert!(!ousted.runs_containers());
        }
    });
}

#[test]
fn nodes_stop_when_a_restored_cluster_answers_at_a_known_address() {
    with_lab(|lab| {
        let mut first = lab.init("");
        let worker = lab.join(2, &first, "--worker");
        first.ok("backups export all.backup --with-images=false --with-volumes=false");
        let later_server = lab.join(3, &first, "");
        first.stop();
        first.shell("mv d1 lost");
        first.start("cluster restore all.backup --recovery-key-file key");
        for mut ousted in [worker, later_server] {
            assert_contains(&ousted.wait_for_exit(), "recovered or restored without it");
        }
    });
}

#[test]
fn a_node_does_not_route_between_the_networks_of_its_host() {
    with_lab(|lab| {
        let (mut host, neighbour) = (lab.boot(1), lab.boot(2));
        // Move the neighbour to a private network behind the host.
        shell(&format!("ip link set v2 netns {}; ip route add 10.88.0.0/24 via 10.77.0.1", host.init));
        host.shell(
            "echo 0 > /proc/sys/net/ipv4/ip_forward; ip addr add 10.88.0.1/24 dev v2; ip link set v2 up",
        );
        neighbour.shell(
            "ip addr flush eth0; ip addr add 10.88.0.2/24 dev eth0; ip route replace default via 10.88.0.1",
        );
        // Nothing listens there, so a refusal proves that packets pass in both directions.
        let is_routed = || {
            let attempt = std::net::TcpStream::connect_timeout(
                &([10, 88, 0, 2], 9).into(),
                std::time::Duration::from_secs(1),
            );
            attempt.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
        };

        host.start("init");
        assert!(!is_routed(), "the host became a router");
        host.shell("nft flush ruleset");
        super::lab::wait_for_text("nodectl-forwarding", || host.shell("nft list tables"));

        // A bridge that appears later, as Docker's does, is routed.
        host.shell(
            "ip addr flush v2; ip link add docker0 type bridge; ip link set v2 master docker0
             ip addr add 10.88.0.1/24 dev docker0; ip link set docker0 up",
        );
        wait_for("a route to the new bridge", SOON, || is_routed().then_some(()).ok_or("blocked".into()));
    });
}

#[test]
fn a_worker_returns_after_its_certificate_expired() {
    with_lab(|lab| {
        let server = lab.init("");
        let mut worker = lab.join(2, &server, "--worker");
        worker.stop();
        server.wait_for("node ls", "m2 down");

        let authority = Keyring::open(&server.data().join("keys")).unwrap().authority().unwrap();
        let keyring = Keyring::open(&worker.data().join("keys")).unwrap();
        let identity = keyring.credentials().unwrap().identity();
        let issued = nodectl_model::time::Timestamp::from_unix_ms(nodectl_base::clock::now().unix_ms - 2000);
        let expired = authority.credentials(identity, issued, std::time::Duration::from_secs(1)).unwrap();
        keyring.put_credentials(&expired).unwrap();

        worker.start("node run");
        server.wait_for("node ls", "m2 up");
        server.deploy("shop", "where = { zone = 'z2' }");
        server.page("shop", "/");
    });
}
