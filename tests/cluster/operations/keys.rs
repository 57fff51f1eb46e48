//! Keys that a key service wraps, with `openssl` as the service, and the binary that a node runs from.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use std::fs;

const SECRET: &str = "correct-horse-battery";

/// The flags for a service that is up while the file `service` exists.
fn key_service(lab: &Lab) -> String {
    fs::write(lab.path("service"), "its password").expect("written");
    let command = format!("openssl enc -aes-256-cbc -pbkdf2 -pass file:{}", lab.path("service").display());
    format!("--wrap-command '{command}' --unwrap-command '{command} -d'")
}

fn assert_disk_reveals_nothing(host: &Host) {
    let found =
        host.shell(&format!("grep -rlD skip -e 'PRIVATE KEY' -e {SECRET} {} || true", host.data().display()));
    assert_eq!(found, "");
    assert_ne!(fs::read(host.data().join("keys/cluster-key")).expect("the notice").len(), 32);
}

#[test]
fn wrapped_disks_reveal_no_secret_and_nodes_wait_for_the_key_service() {
    with_lab(|lab| {
        let flags = key_service(lab);
        let mut server = lab.init(&flags);
        server.shell(&format!("printf {SECRET} | \"$NODECTL\" secret set password"));
        server.wait_for("events", "node m1 wraps its keys");

        let mut worker = lab.boot(2);
        let join = format!("join 10.77.0.1 --token {}", server.token("server"));
        assert_contains(&worker.try_start(&join), "join with --wrap-command");
        worker.start(&format!("{join} --worker"));
        server.wait_for("cluster show", "node m2 does not wrap its keys");
        server.deploy("shop", "count = 2\nenv = { PASSWORD = { secret = 'password' } }");

        assert_contains(&worker.fails(&format!("node keys wrap {flags} --data-dir d2")), "stop the node");
        worker.stop();
        worker.ok(&format!("node keys wrap {flags} --data-dir d2"));
        worker.start("node run --leave-running");
        server.wait_for("events", "node m2 wraps its keys");
        worker.page("shop", "/");
        assert_disk_reveals_nothing(&server);
        assert_disk_reveals_nothing(&worker);

        server.stop();
        fs::remove_file(lab.path("service")).expect("removed");
        server.spawn("node run");
        wait_for_text("cannot start without its key service", || server.log());
        assert_contains(&server.fails("node doctor --data-dir d1"), "FAIL  keys");

        key_service(lab);
        wait_for_text("ready: ", || server.log());
        assert_contains(&server.ok("run -a shop env"), "PASSWORD=");
    });
}

#[test]
fn node_keeps_no_copy_of_its_binary_and_outlives_the_file() {
    with_lab(|lab| {
        let host = lab.boot(1);
        host.shell("cp \"$NODECTL\" installed; ./installed init --data-dir d1 >d1.log 2>&1 &");
        wait_for_text("ready: ", || host.log());
        assert_eq!(host.shell("readlink /proc/$(cat d1/lock)/exe"), "/\n");

        host.shell("! cp /bin/true installed 2>/dev/null; rm installed; cp /bin/true installed");
        host.ok("image load image.tar");
        host.deploy("shop", "");
        host.page("shop", "/");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn upgrade_leaves_no_copy_of_the_binary_in_memory() {
    with_lab(|lab| {
        let host = lab.boot(1);
        host.shell(&format!(
            "cp \"$NODECTL\" installed; cp installed new; echo >>new
             ./installed init {} --data-dir d1 >d1.log 2>&1 &",
            key_service(lab)
        ));
        wait_for_text("ready: ", || host.log());

        fs::remove_file(lab.path("service")).expect("removed");
        assert_contains(&host.fails("cluster upgrade new"), "the node could not restart now");

        key_service(lab);
        host.ok("cluster upgrade new");
        let programs = host.shell("readlink /proc/[0-9]*/exe || true");
        assert!(programs.contains("/ (deleted)") && !programs.contains("memfd"), "{programs}");
    });
}
