//! Status, `why`, events and metrics report problems, and name their fixes.

use crate::harness::{BINARY, text};
use crate::operations::lab::{assert_contains, wait_for_text, with_lab};
use crate::stage::with_nodes;
use std::collections::BTreeSet;

/// A host firewall that refuses the matching packets from other machines.
fn firewall(matches: &str) -> String {
    format!(
        "nft 'add table inet wall; add chain inet wall input {{ type filter hook input priority 0; }}; add rule inet wall input iifname eth0 {matches} reject with tcp reset'"
    )
}

const OPEN_FIREWALL: &str = "nft delete table inet wall";

#[test]
fn blocked_ports_and_a_lost_quorum_are_reported() {
    with_lab(|lab| {
        let first = lab.init("");
        first.deploy("shop", "count = 2");
        let mut second = lab.boot(2);
        second.shell(&firewall("tcp dport 7401"));
        let unreachable = "node m2 cannot be reached by other nodes at 10.77.0.2:7401";
        assert_contains(&second.join(&first, ""), unreachable);
        let third = lab.join(3, &first, "");
        for command in ["cluster show", "why m2", "events"] {
            assert_contains(&first.wait_for(command, unreachable), "fix: allow that TCP port");
        }
        third.wait_for(
            "cluster metrics",
            "nodectl_condition{kind=\"node-unreachable\",severity=\"critical\",subject=\"m2\"} 1",
        );
        first.wait_for("node ls", "m2 up, unreachable");
        first.deploy("spread", "count = 3");
        assert!(!second.runs_containers());

        second.shell(OPEN_FIREWALL);
        first.shell(&firewall("ip saddr 10.77.0.3 tcp dport 7401"));
        first.wait_for("events", "node-unreachable is resolved on node m2");
        first.wait_for("cluster show", "node m1 cannot be reached from m3 at 10.77.0.1:7401");
        first.wait_for("cluster show", "any 1 zone: shop/web goes down without z1 and recovers after about");
        assert_contains(&first.log(), "the leader is m");
        assert_contains(&first.log(), "instance shop/web.1");

        drop((first, second));
        let lost = "quorum is lost: changes need 2 of the 3 voting servers, and m1, m2 cannot be reached";
        std::thread::scope(|scope| {
            scope.spawn(|| {
                assert_contains(&third.wait_for_error("scale web=1 -a shop", lost), "nodectl cluster recover")
            });
            scope.spawn(|| third.wait_for("cluster metrics", "kind=\"quorum-lost\""));
            scope.spawn(|| wait_for_text(lost, || third.log()));
            scope.spawn(|| third.wait_for("node ls --stale", "m2 down"));
            assert_contains(&third.wait_for("cluster show", lost), "m1 down");
        });
    });
}

#[test]
fn simulate_counts_lost_images_and_constraints() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("shop", "");
        server.deploy("pinned", "where = { zone = 'z1' }");
        // Workers hold only the images that they run.
        let _worker = lab.join(2, &server, "--worker");
        server.wait_for(
            "cluster simulate --lose m1",
            "shop/web.1: its image shop:1 would be on no remaining node",
        );
        let simulation = server.json("cluster simulate --lose m1");
        assert_eq!(simulation["moves"], serde_json::json!([]));
        assert_eq!(simulation["short"]["memory_bytes"], 0, "{simulation}");
    });
}

#[test]
fn a_node_without_user_namespaces_gets_no_instance_that_needs_them() {
    with_lab(|lab| {
        let server = lab.init("");
        let mut worker = lab.boot(2);
        // No kernel can idmap a ramfs.
        worker.shell("mkdir d2; mount -n -t ramfs none d2");
        assert_contains(&worker.fails("node doctor --data-dir d2"), "FAIL  userns");
        worker.join(&server, "--worker");
        server.wait_for("cluster show", "node m2 cannot give containers a user namespace");
        server.deploy("shop", "count = 2");
        assert!(!worker.runs_containers());
        worker.stop();

        assert_contains(&worker.ok("node doctor 10.77.0.1 --data-dir new"), "10.77.0.1:7400 is reachable");
        assert_contains(
            &worker.fails("node doctor 10.77.0.1:9 --data-dir new"),
            "10.77.0.1:9 is unreachable",
        );
        assert_eq!(server.json("node doctor --data-dir d1")["ok"], true);
        assert_contains(&server.fails("node doctor --data-dir new"), "cannot listen on 0.0.0.0:7400");
    });
}

#[test]
fn disk_pressure_is_reported_and_frees_unneeded_images() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        host.shell("mkdir d1; mount -n -t tmpfs -o size=100m none d1");
        host.start("init");
        host.ok("image load image.tar");
        host.ok("image rm shop:1");

        // A restart ends the grace period of a freshly loaded image.
        host.stop();
        host.shell("fallocate -l $(($(stat -f -c '%a * %S' d1) - 8000000)) d1/ballast");
        host.start("node run");
        host.wait_for("cluster show", "node m1 is low on disk space");
        wait_for_text("of unneeded images", || host.log());
        assert_eq!(host.shell("ls d1/images/manifests"), "");

        host.shell("rm d1/ballast");
        host.wait_for("events", "disk-pressure is resolved on node m1");
        host.stop();
    });
}

#[test]
fn large_listings_work_and_metric_series_stay_distinct_during_a_rollout() {
    with_lab(|lab| {
        let host = lab.init("");
        let (runtime, socket) = (crate::load::runtime(), host.data().join("api.sock"));
        for number in 0..20 {
            runtime.block_on(crate::load::deploy(&socket, &format!("app-{number}"), 1, 240_000)).unwrap();
        }
        for command in ["app ls", "status"] {
            assert_eq!(host.json(command)["apps"].as_array().unwrap().len(), 20);
        }

        host.deploy("shop", "");
        // Nothing listens on the new port, so both containers keep running.
        host.shell("sed -i s/8080/8081/ app.toml");
        host.ok("deploy --detach -f app.toml");
        let metrics = host.wait_for("cluster metrics", "nodectl_containers_running 2");
        let series = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("nodectl_instance_memory_bytes")?.split(' ').next());
        assert_eq!(series.collect::<BTreeSet<_>>().len(), 2, "{metrics}");
        assert_contains(&metrics, "slot=\"1\",release=\"v2\"");
    });
}

#[test]
fn the_dev_cluster_socket_survives_the_loss_of_any_node() {
    with_nodes(3, |stage| {
        let run = |arguments: &str| {
            let address = format!("unix://{}/api.sock", stage.data.display());
            let output = std::process::Command::new(BINARY)
                .args(arguments.split(' '))
                .env("NODECTL_ADDR", address)
                .output()
                .unwrap();
            text(&output.stdout) + &text(&output.stderr)
        };
        assert_contains(&run("cluster chaos kill node-1"), "node-1 is dead");
        wait_for_text("node node-1 is down", || run("cluster show"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn with_wan_timing_a_dead_server_halts_an_upgrade_and_a_lost_quorum_is_named() {
    with_lab(|lab| {
        let first = lab.init("--timing wan");
        // The node to upgrade runs its own copy of the binary.
        let second = lab.boot(2);
        second.shell(&format!(
            "cp \"$NODECTL\" installed; cp installed new; echo >>new
             ./installed join 10.77.0.1 --token {} --data-dir d2 >d2.log 2>&1 &",
            first.token("server")
        ));
        wait_for_text("ready: ", || second.log());
        let mut third = lab.boot(3);
        assert_contains(&third.join(&first, ""), "voter 3 of 3");

        drop(third);
        let output = first.fails("cluster upgrade new --node m2");
        assert_contains(&output, "m3 is down");
        assert!(!output.contains("m2: restarting"), "{output}");

        drop(first);
        assert_contains(&second.ok("cluster show"), "quorum is lost");
    });
}
