//! Scheduled backups to a directory: failures, restores, and the loss of a node.

use crate::operations::lab::{Host, assert_contains, wait_for_text, with_lab};

const VOLUME: &str = "volumes = ['data:/www']";

fn write_page(host: &Host, text: &str) {
    host.ok(&format!("exec db/web.1 -- sh -c 'echo {text} >/www/rows'"));
}

fn wait_for_page(host: &Host, text: &str) {
    wait_for_text(text, || host.page("db", "/rows"));
}

/// The time of the newest backup. The built-in store may have made earlier ones.
fn newest_backup(host: &Host) -> serde_json::Value {
    let list = host.json("backups ls db");
    list["backups"].as_array().unwrap().last().unwrap()["at"].clone()
}

#[test]
fn volume_is_restored_to_an_earlier_time_and_a_failing_store_raises_an_alert() {
    with_lab(|lab| {
        let server = lab.init("");
        server.ok("backups off");
        server.deploy("db", VOLUME);
        write_page(&server, "first");
        assert_contains(&server.ok("cluster show"), "no backup of db/data.1");
        assert_contains(&server.fails("backups set --store key/store"), "the store was not set");

        server.ok("backups set --store store");
        server.wait_for("backups show", "db/data.1 ok");
        server.wait_for("backups show", "cluster ok");
        let first = newest_backup(&server);
        write_page(&server, "second");
        server.ok("backups run db/data");
        let second = newest_backup(&server);
        write_page(&server, "unsaved");

        server.ok(&format!("backups restore db/data --at {first}"));
        wait_for_page(&server, "first");
        server.ok("app stop db");
        server.ok("volume undelete db/data --replace");
        server.ok("app start db");
        wait_for_page(&server, "unsaved");

        // Replaced data is backed up by itself. This waits for that job, which must not meet the empty directory.
        server.ok("backups run");
        server.shell("mv store unmounted; mkdir store");
        server.fails("backups run db");
        server.wait_for("alert ls", "backup-failed");
        server.shell("rmdir store; mv unmounted store");
        server.ok("backups verify");
        server.ok(&format!("backups restore db/data --at {second}"));
        wait_for_page(&server, "second");
    });
}

#[test]
fn backup_after_a_stop_has_the_last_write() {
    with_lab(|lab| {
        let server = lab.init("");
        let script = "trap 'sleep 2; echo last >/www/rows; exit' TERM; httpd -f -p 8080 -h /www & wait";
        server.deploy("db", &format!("{VOLUME}\ncommand = \"{script}\""));
        write_page(&server, "first");
        server.ok("backups set --store store");
        server.wait_for("backups show", "db/data.1 ok");

        server.ok("app stop db");
        server.ok("backups run db");
        let at = newest_backup(&server);
        server.ok(&format!("backups restore db/data --at {at}"));
        server.ok("app start db");

        wait_for_page(&server, "last");
    });
}

#[test]
fn lost_volume_is_restored_elsewhere_and_its_node_returns_without_it() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        server.ok("node cordon m1");
        server.deploy("db", VOLUME);
        server.ok("node uncordon m1");
        write_page(&server, "saved");
        server.ok("backups set --store store");
        server.ok("backups run db");
        write_page(&server, "unsaved");

        drop(worker);
        server.wait_for("why db", "`nodectl backups restore db/data.1`");
        server.ok("backups restore --lost m2");
        assert_eq!(server.page("db", "/rows"), "saved\n");

        let mut worker = lab.boot(2);
        worker.start("node run");
        let old = worker.data().join("volumes/default/db/data.1");
        wait_for_text("false", || (old.exists() || worker.runs_containers()).to_string());
        assert_eq!(worker.page("db", "/rows"), "saved\n");
        server.wait_for("volume ls --deleted", "db/data.1");

        assert_eq!(server.json("volume ls --deleted")["volumes"][0]["protected"], true);
        assert_eq!(worker.shell("cat d2/volumes/.trash/*-protected/data/rows"), "unsaved\n");
        server.ok("app stop db");
        server.ok("volume undelete db/data --replace");
        server.ok("app start db");
        wait_for_page(&server, "unsaved");
    });
}

#[test]
fn app_is_listed_and_restored_with_its_shared_volume_and_a_shrinking_one_raises_an_alert() {
    with_lab(|lab| {
        let server = lab.init("");
        let shared =
            "volumes = [{ name = 'uploads', path = '/www', shared = true }]\n[project]\nname = 'shop'";
        server.deploy("owner", shared);
        server.deploy("db", shared);
        write_page(&server, "good");
        server.ok("exec db/web.1 -- busybox dd if=/dev/urandom of=/www/large bs=1000 count=500");
        server.ok("backups set --store store");
        server.wait_for("backups show db", "owner/uploads.1 ok");

        write_page(&server, "bad");
        server.ok("backups restore db");
        wait_for_page(&server, "good");

        server.wait_for("backups show db", "owner/uploads.1 ok");
        server.ok("exec db/web.1 -- busybox rm /www/large");
        server.ok("backups run db");
        server.wait_for("alert ls", "volume-shrunk");
    });
}
