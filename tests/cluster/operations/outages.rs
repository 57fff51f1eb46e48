//! Using a cluster while one of its servers stays cut off.

use super::lab::{Host, assert_contains, wait_for_text, with_lab};

/// Runs a command with the saved login instead of the host's socket, and returns all of its output.
fn with_login(host: &Host, arguments: &str) -> String {
    host.shell(&format!("env -u NODECTL_ADDR \"$NODECTL\" {arguments} 2>&1"))
}

#[test]
#[ignore = "long: just test-full"]
fn login_follows_events_and_changes_a_spread_app_while_its_first_server_is_cut_off() {
    with_lab(|lab| {
        let first = lab.init("");
        let second = lab.join(2, &first, "");
        assert_contains(&second.log(), "warning: the cluster has two voters");
        let _third = lab.join(3, &first, "");
        first.deploy("shop", "count = 3\nunique = 'node'");

        let client = lab.boot(4);
        with_login(&client, &format!("login 10.77.0.1 --token {}", first.token("operator")));
        client.shell("env -u NODECTL_ADDR \"$NODECTL\" events --follow >events 2>&1 &");
        wait_for_text("shop", || client.shell("cat events || true"));

        first.shell("ip route add blackhole 10.77.0.2; ip route add blackhole 10.77.0.3");
        wait_for_text("node m1 is down", || client.shell("cat events"));

        client.shell("sed -i s/32MB/40MB/ app.toml");
        for (command, outcome) in [("deploy -f app.toml", "v2 serves"), ("rollback shop", "v1 serves")] {
            let output = with_login(&client, command);
            assert_contains(&output, outcome);
            assert_contains(&output, "cannot run while m1 is down");
        }

        first.shell("ip route del blackhole 10.77.0.2; ip route del blackhole 10.77.0.3");
        second.wait_for("status shop", "3/3");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn with_wan_timing_a_one_way_partition_is_named_as_a_lost_quorum() {
    with_lab(|lab| {
        let first = lab.init("--timing wan");
        let _second = lab.join(2, &first, "");
        let third = lab.join(3, &first, "");

        // The server can still connect to the others, but gets no entries from them.
        third.shell(
            "nft 'add table inet cut; add chain inet cut in { type filter hook input priority 0; }'
             nft add rule inet cut in tcp dport 7400 drop",
        );
        first.ok("tenant add before");
        assert_contains(&third.fails("status"), "quorum is lost");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn follower_without_a_link_to_the_leader_routes_to_new_instances_and_later_by_its_own_state() {
    with_lab(|lab| {
        let first = lab.init("");
        let hosts = [lab.join(2, &first, ""), lab.join(3, &first, ""), first];
        let voters = || hosts[0].ok("node ls").matches("voter").count().to_string();
        wait_for_text("3", voters);

        let leads = |name: &str| {
            let status = hosts[0].ok("cluster show");
            status.lines().any(|line| line.split_whitespace().take(2).eq(["leader", name]))
        };
        let names = ["m2", "m3", "m1"];
        let leader = names.iter().position(|name| leads(name)).expect("a leader");
        let lagging = &hosts[(leader + 1) % 3];
        let connected = (leader + 2) % 3;
        let route = format!("blackhole 10.77.0.{}", &names[leader][1..]);
        let placement = format!("where = {{ node = '{}' }}", names[connected]);

        lagging.shell(&format!("ip route add {route}"));
        hosts[connected].deploy("shop", &placement);
        assert_contains(&lagging.page("shop", "/"), "hello from busybox");

        lagging.shell(&format!("ip route del {route}"));
        lagging.wait_for("status shop", "1/1");
        hosts[connected].deploy("blog", &placement);
        assert_contains(&lagging.page("blog", "/"), "hello from busybox");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn worker_that_reboots_without_a_server_forwards_to_another_worker() {
    with_lab(|lab| {
        let server = lab.init("");
        let _owner = lab.join(2, &server, "--worker");
        let mut worker = lab.join(3, &server, "--worker");
        server.deploy("shop", "where = { node = 'm2' }");
        worker.page("shop", "/");

        drop(server);
        drop(worker);
        worker = lab.boot(3);
        worker.spawn("node run");
        assert_contains(&worker.page("shop", "/"), "hello from busybox");
    });
}
