//! Rebalancing, copying volumes, and restoring everything from one file.

use super::lab::{Host, assert_contains, wait_for_text, with_lab};
use crate::harness::get_at;

const VOLUME: &str = "volumes = [{ name = 'data', path = '/www' }]";

/// The sorted nodes of an app's instances, such as `[m1 m2]`.
fn placement(server: &Host, app: &str) -> String {
    let status = server.json(&format!("status {app}"));
    let instances = status["apps"][0]["instances"].as_array().unwrap();
    let mut nodes: Vec<&str> = instances.iter().map(|instance| instance["node"].as_str().unwrap()).collect();
    nodes.sort_unstable();
    format!("[{}]", nodes.join(" "))
}

#[test]
fn rebalancing_evens_out_stateless_instances_and_fails_no_request() {
    with_lab(|lab| {
        let server = lab.init("");
        server.ok("cluster rebalance --auto off --delay 1s");
        server.deploy("shop", "count = 4");
        server.deploy("db", "count = 2\nvolumes = [{ name = 'data', path = '/www', shared = false }]");
        server.deploy("single", "[deploy]\nmax_unavailable = 1");
        let _second = lab.join(2, &server, "--worker");
        server.wait_for("cluster rebalance --dry-run", "3 would move");
        let planned = server.json("cluster rebalance --dry-run");
        assert_eq!(placement(&server, "shop"), "[m1 m1 m1 m1]");

        std::thread::scope(|scope| {
            let rebalance = scope.spawn(|| server.json("cluster rebalance"));
            while !rebalance.is_finished() {
                for host in ["shop.localhost", "single.localhost"] {
                    assert_eq!(get_at("10.77.0.1:80", host, "/").unwrap().status, 200);
                }
            }
            assert_eq!(rebalance.join().unwrap()["moves"], planned["moves"]);
        });
        assert_eq!(
            ["shop", "db", "single"].map(|app| placement(&server, app)),
            ["[m1 m1 m2 m2]", "[m1 m1]", "[m2]"]
        );
        assert_contains(&server.ok("cluster rebalance"), "nothing to move");

        server.ok("cluster rebalance --auto on");
        let _third = lab.join(3, &server, "--worker");
        wait_for_text("m3", || placement(&server, "shop"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn volume_data_survives_a_move_an_import_and_the_loss_of_every_machine() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", VOLUME);
        let write =
            |text: &str| server.ok(&format!("exec db/web.1 -- sh -c 'echo {text} > /www/index.html'"));
        write("first");
        server.ok("exec db/web.1 -- busybox chown -R 1000:1001 /www");
        server.ok("volume export db/data first.tar");
        assert_eq!(server.shell("tar -xOf first.tar index.html"), "first\n");
        write("second");

        let worker = lab.join(2, &server, "--worker");
        server.ok("app stop db");
        server.ok("volume move db/data m2");
        server.shell("head -c 1024 first.tar > cut.tar; gzip first.tar");
        assert_contains(&server.fails("volume import db/data first.tar.gz"), "add --force");
        assert_contains(&server.fails("volume import db/data cut.tar --force"), "it is unchanged");
        server.ok("app start db");
        assert_eq!(server.page("db", "/"), "second\n");
        assert_eq!(placement(&server, "db"), "[m2]");

        server.ok("app stop db");
        server.ok("volume import db/data - --force < first.tar.gz");
        server.ok("app start db");
        assert_eq!(server.page("db", "/"), "first\n");
        write("third");
        server.ok("backups export full.backup --with-images --with-volumes");
        server.ok("backups export images.backup --with-volumes=false");
        drop((server, worker));

        let mut restored = lab.boot(3);
        restored.shell("head -c -100 full.backup > cut.backup");
        assert_contains(
            &restored.try_start("cluster restore cut.backup --recovery-key-file key"),
            "could not restore",
        );
        assert!(!restored.data().exists());
        restored.start("cluster restore full.backup --recovery-key-file key");
        assert_eq!(restored.page("db", "/"), "third\n");
        assert_eq!(
            restored.ok("exec db/web.1 -- busybox stat -c %u:%g /www /www/index.html"),
            "1000:1001\n1000:1001\n"
        );
        drop(restored);

        let mut adopter = lab.boot(4);
        adopter.start("cluster restore images.backup --recovery-key-file key");
        adopter.wait_for("why db", "volume-stranded");
        adopter.ok("volume adopt db/data.1 --from d2");
        assert_eq!(adopter.page("db", "/"), "third\n");
    });
}
