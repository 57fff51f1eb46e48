//! Running apps move with their volumes.

use super::lab::{Host, Lab, assert_contains, shell, with_lab};
use crate::harness::get_at;
use std::time::Duration;

/// Each request appends its query to a file in each volume.
const APP: &str = r#"volumes = ['data:/data', 'media:/media']
command = '''printf '#!/bin/sh\necho $QUERY_STRING >>/data/rows; echo $QUERY_STRING >>/media/rows
echo Content-Type: text/plain; echo; echo ok\n' >/data/add; busybox chmod +x /data/add
busybox mkdir -p /data/cgi-bin; busybox mv /data/add /data/cgi-bin; echo ok >/data/index.html
trap exit TERM; httpd -f -p 8080 -h /data & wait'''"#;

fn server_with_app(lab: &Lab) -> Host<'_> {
    let server = lab.init("");
    server.deploy("db", APP);
    server.page("db", "/");
    server
}

/// Checks that no request fails during `work`, and that both volumes then have every acknowledged row.
fn under_load(server: &Host, work: impl FnOnce() + Send) {
    let mut rows = String::new();
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        for row in (1_u32..).take_while(|_| !worker.is_finished()) {
            let page = get_at("10.77.0.1:80", "db.localhost", &format!("/cgi-bin/add?{row}")).unwrap();
            assert_eq!(page.status, 200, "request {row}");
            rows += &format!("{row}\n");
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    assert_eq!(server.ok("exec db/web.1 -- cat /data/rows /media/rows"), rows.repeat(2));
}

#[test]
fn running_app_follows_a_move_and_a_leave_without_losing_a_request_or_a_write() {
    with_lab(|lab| {
        let server = server_with_app(lab);
        assert_contains(&server.ok("node drain m1"), "volume db/data.1 cannot move: no other node");
        server.ok("node uncordon m1");

        let _worker = lab.join(2, &server, "--worker");
        under_load(&server, || {
            server.ok("volume move db/data.1 m2");
            assert_eq!(server.ok("volume ls").matches("m2").count(), 2);
            assert_eq!(server.ok("volume ls --deleted").matches("m1").count(), 2);
            server.ok("node leave --node m2");
        });
        assert_eq!(server.ok("volume ls").matches("m1").count(), 2);
    });
}

#[test]
fn move_waits_for_a_migration_and_for_a_job_that_always_has_a_run() {
    with_lab(|lab| {
        let server = lab.init("");
        let process = "volumes = ['data:/data']\n[[job]]\nname = 'sync'\nschedule = '@every 2s'\noverlap = 'queue'\n\
                       memory = '32MB'\ncommand = 'echo ran >/data/run; sleep 3'";
        server.deploy("db", process);
        let _worker = lab.join(2, &server, "--worker");
        server.wait_for("exec db/web.1 -- cat /data/run", "ran");

        let migration =
            "echo half >/data/schema; until [ -e /data/go ]; do sleep 1; done; echo whole >/data/schema";
        std::thread::scope(|scope| {
            scope.spawn(|| {
                server.deploy("db", &format!("{process}\n[deploy]\nrelease_command = '{migration}'"))
            });
            server.wait_for("exec db/web.1 -- cat /data/schema", "half");
            scope.spawn(|| server.ok("volume move db/data.1 m2"));
            server.wait_for("operation ls -o json", "in use by the release command");
            server.ok("exec db/web.1 -- sh -c ': >/data/go'");
        });

        assert_contains(&server.ok("volume ls"), "m2");
        server.wait_for("exec db/web.1 -- cat /data/schema", "whole");
        server.wait_for("exec db/web.1 -- sh -c ': >/data/run; sleep 4; cat /data/run'", "ran");
    });
}

#[test]
fn drain_moves_the_apps_that_share_a_volume_together() {
    with_lab(|lab| {
        let server = lab.init("");
        server.shell(
            "mkdir shop; echo 'volumes: { uploads: {}, cache: {} }
services:
  web: { image: shop:1, expose: [8080], volumes: [uploads:/uploads] }
  thumbs: { image: shop:1, expose: [8080], volumes: [uploads:/uploads, cache:/cache] }' >shop/compose.yaml",
        );
        server.ok("deploy -f shop/compose.yaml");
        server.ok("exec -a shop-web -- sh -c 'echo before >/uploads/rows'");
        server.ok("exec -a shop-thumbs -- sh -c 'echo own >/cache/rows'");

        let _worker = lab.join(2, &server, "--worker");
        let printed = server.ok("node drain m1");
        assert!(!printed.contains("stays") && !printed.contains("cannot move"), "{printed}");
        server.wait_for("volume ls", "m2");
        assert_eq!(server.ok("volume ls").matches("m2").count(), 2);

        server.wait_for("exec -a shop-web -- cat /uploads/rows", "before\n");
        server.ok("exec -a shop-web -- sh -c 'echo after >>/uploads/rows'");
        server.wait_for("exec -a shop-thumbs -- cat /uploads/rows /cache/rows", "before\nafter\nown\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_move_over_a_slow_link_keeps_the_quorum_of_two_servers() {
    with_lab(|lab| {
        let server = server_with_app(lab);
        let _second = lab.join(2, &server, "");
        server.shell("head -c 20M /dev/urandom | tee film >d1/volumes/default/db/media.1/data/film");
        shell("tc qdisc add dev v2 root tbf rate 4mbit burst 16k latency 200ms");

        under_load(&server, || {
            server.shell(
                "(\"$NODECTL\" volume move db/data.1 m2 >out 2>&1 || true; touch over) &
                 until [ -e over ]; do \"$NODECTL\" node label m1 tick=$(date +%s); sleep 1; done",
            );
        });
        assert_contains(&server.shell("cat out"), "round 1: sent");
        server.shell("cmp film d2/volumes/default/db/media.1/data/film");
    });
}
