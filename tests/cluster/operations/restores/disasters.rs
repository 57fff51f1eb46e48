//! After the loss of a database, the quorum or the cluster, the printed command brings back the newest data, on a
//! disk that is three quarters full.

use super::advice::{fill_disk, mount_disk, printed_command, run_literally};
use crate::harness::wait_for;
use crate::operations::lab::{Host, Lab, assert_contains, with_lab};
use crate::postgres_image::{self, TAG};
use std::time::Duration;

/// A quarter of it holds two more copies of a new database.
const DISK_MEGABYTES: u64 = 3000;

pub(super) fn rows(host: &Host, database: &str) -> String {
    host.ok(&format!("db connect {database} -Atc 'select n from rows order by n'"))
}

pub(super) fn insert(host: &Host, row: u32) {
    host.ok(&format!("db connect main -c 'insert into rows values ({row})'"));
}

/// Creates `main` with the row 1, and waits for its first backup.
pub(super) fn add_database(host: &Host, image: &str) {
    host.ok("backups set --store store");
    host.ok(&format!("db add postgres main --image {image} --memory 200MB"));
    host.ok("db connect main -c 'create table rows as select 1 as n'");
    await_status(host, "main", "restorable from");
}

/// Backups and restores run at a low priority, so they can take minutes on a busy machine.
fn await_status(host: &Host, database: &str, wanted: &str) {
    wait_for(wanted, 300, || {
        std::thread::sleep(Duration::from_millis(250));
        let status = host.ok(&format!("db show {database}"));
        if status.contains(wanted) { Ok(()) } else { Err(status) }
    });
}

/// Runs `cluster restore` until the node is ready, and returns its output.
fn rebuild(host: &mut Host, arguments: &str) -> String {
    host.spawn(arguments);
    wait_for("the rebuilt node", 300, || {
        let log = host.log();
        if log.contains("ready: ") { Ok(log) } else { Err(log) }
    })
}

fn init_on_small_disk(lab: &Lab) -> Host<'_> {
    let mut host = lab.boot(1);
    mount_disk(&host, DISK_MEGABYTES);
    host.start("init --zone z1 --recovery-key-file key");
    host.ok("image load image.tar");
    host
}

#[test]
#[ignore = "long: just test-full"]
fn advice_for_a_lost_database_restores_its_last_upload() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = init_on_small_disk(lab);
        host.ok(&format!("image load {}", image.display()));
        host.ok("node cordon m1");
        let lost = lab.join(2, &host, "--worker");
        add_database(&host, TAG);
        host.ok("node uncordon m1");
        insert(&host, 2);
        host.ok("db backups main");
        fill_disk(&host, 75);
        drop(lost);

        host.wait_for("db show main", "node down");
        let advice = host.wait_for("why main", "if they never will");
        run_literally(&host, &printed_command(&advice, "restore"));
        assert_eq!(rows(&host, "main"), "1\n2\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn printed_commands_undo_an_import_and_a_restore() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = init_on_small_disk(lab);
        host.ok(&format!("image load {}", image.display()));
        add_database(&host, TAG);
        host.ok("db dump main old.dump");
        insert(&host, 2);
        fill_disk(&host, 75);

        let import = "nodectl db import main old.dump -- --clean --if-exists";
        let imported = run_literally(&host, import);
        let made = host.shell("pg_restore --list old.dump | grep -o -m 1 '20..-..-.. ..:..:..'");
        assert_contains(&imported, &format!("as of {}", made.trim()));
        insert(&host, 3);

        let restored = run_literally(&host, &printed_command(&imported, "db restore"));
        assert_eq!(rows(&host, "main"), "1\n2\n");
        host.ok("db rm main-old --yes");
        run_literally(&host, &printed_command(&restored, "db restore"));
        assert_eq!(rows(&host, "main"), "1\n3\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn advice_for_a_lost_quorum_keeps_the_writes_since_the_last_backup() {
    with_lab(|lab| {
        let mut host = init_on_small_disk(lab);
        host.deploy("shop", "volumes = ['data:/data']");
        host.ok("backups set --store store");
        host.ok("backups run shop");
        let others = [2, 3].map(|number| lab.join(number, &host, ""));
        host.wait_for("cluster metrics", "nodectl_raft_voters 3");
        host.ok("exec shop -- sh -c 'echo newest >/data/orders'");
        fill_disk(&host, 75);
        drop(others);

        let advice = wait_for("the advice", 120, || {
            let output = run_literally(&host, "nodectl cluster show || true");
            if output.contains("gone for good") { Ok(output) } else { Err(output) }
        });
        host.stop();
        let report = run_literally(&host, &format!("{} --data-dir d1", printed_command(&advice, "recover")));
        let next = report.lines().find_map(|line| line.strip_prefix("next: ")).expect("a next command");
        assert_contains(&run_literally(&host, next), "next: nodectl node run");
        host.start("node run");

        host.wait_for("exec shop -- cat /data/orders", "newest");
        host.ok("restart shop");
        host.wait_for("exec shop -- cat /data/orders", "newest");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn advice_for_a_lost_cluster_restores_the_newest_backups() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        host.ok(&format!("image load {}", image.display()));
        host.deploy("shop", "volumes = ['data:/data']");
        add_database(&host, TAG);
        host.ok("backups run --cluster");
        let earlier = host.shell("date -u +%FT%T.%3NZ");
        host.ok("exec shop -- sh -c 'echo newest >/data/orders'");
        host.ok("backups run shop");
        insert(&host, 2);
        host.ok("db backups main");
        drop(host);

        // The owner first tries to give the store to a new cluster.
        let mut fresh = lab.boot(2);
        fresh.start("init --zone z1");
        let advice = printed_command(&fresh.fails("backups set --store store"), "restore");
        let restore = advice.trim_start_matches("nodectl ").replace(" FILE", " key");
        drop(fresh);

        let rehearsed = rebuild(&mut lab.boot(3), &format!("{restore} --read-only --at {}", earlier.trim()));
        assert_contains(&rehearsed, "a newer backup of volumes/default/shop/data.1");
        assert_contains(&rehearsed, "a newer backup of database main");

        // The data directory must be empty, so the ballast is beside it.
        let mut host = lab.boot(4);
        mount_disk(&host, DISK_MEGABYTES);
        fill_disk(&host, 75);
        host.shell("mkdir -m 700 d4/data; mount -n --bind d4/data d4");
        assert_contains(&rebuild(&mut host, &restore), "restoring the cluster as of 20");
        host.wait_for("exec shop -- cat /data/orders", "newest");
        await_status(&host, "main", "  ready");
        assert_eq!(rows(&host, "main"), "1\n2\n");
    });
}
