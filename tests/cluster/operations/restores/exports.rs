//! Exports and dumps of data that is in use, and imports that replace a database.

use super::advice::{printed_command, run_literally};
use super::disasters::rows;
use crate::operations::lab::{assert_contains, with_lab};
use crate::postgres_image::{self, TAG};

/// Writes each number to `a` and then to `z`. The file between them takes a while to read.
const COUNT: &str = "cd /data; head -c 20000000 /dev/urandom >m; i=0; \
    while :; do i=$((i+1)); echo $i >>a; echo $i >>z; done";

#[test]
fn export_of_a_volume_in_use_is_as_of_one_moment() {
    with_lab(|lab| {
        let host = lab.init("");
        host.deploy("db", "volumes = ['data:/data']");
        host.shell(&format!("\"$NODECTL\" exec db -- sh -c '{COUNT}' >/dev/null 2>&1 &"));
        host.wait_for("exec db -- ls /data", "z");

        host.ok("volume export db/data live.tar");

        let lines = |file: &str| {
            host.shell(&format!("tar -xOf live.tar {file} | wc -l")).trim().parse::<u64>().unwrap()
        };
        assert!(lines("z") > 0 && (lines("z")..=lines("z") + 1).contains(&lines("a")));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn clean_import_replaces_a_changed_schema_and_is_undone_without_backups() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        host.ok("backups off");
        host.ok(&format!("image load {}", image.display()));
        host.ok(&format!("db add postgres main --image {TAG} --memory 200MB"));
        host.ok("db connect main -c 'create table rows (n int primary key); insert into rows values (1)'");
        host.ok("db dump main old.dump");
        host.ok(
            "db connect main -c 'create table later (n int references rows); insert into rows values (2)'",
        );
        host.ok("db connect main --superuser -c 'create database queue owner app'");
        host.ok("db connect main -d queue -c 'create table jobs as select 7 as n'");
        assert_contains(&host.fails("db dump main part.dump"), "also has queue");
        host.ok("db dump main all.sql.gz");

        let imported = run_literally(&host, "nodectl db import main old.dump -- --clean");
        assert_eq!(rows(&host, "main"), "1\n");
        assert_eq!(host.ok("db connect main -d queue -Atc 'table jobs'"), "7\n");
        let undone = run_literally(&host, &printed_command(&imported, "db restore"));
        assert_contains(&undone, "restoring main from a copy of main-old");
        assert_eq!(rows(&host, "main"), "1\n2\n");

        host.ok("db connect main -d queue -c 'drop table jobs'");
        host.ok("db import main all.sql.gz -- --clean");
        assert_eq!(host.ok("db connect main -d queue -Atc 'table jobs'"), "7\n");

        // The undo has left `main-old-2`, which is therefore no import's to remove.
        let third = host.shell("\"$NODECTL\" db import main old.dump -- --clean 2>&1");
        let removed = Vec::from_iter(third.lines().filter(|line| line.contains("an earlier import left")));
        assert_eq!(removed.len(), 1, "{third}");
        assert_contains(removed[0], "removed main-old, ");
        host.wait_for("volume ls --deleted", "main-old/");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn plain_export_brings_back_a_running_database() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        host.ok(&format!("image load {}", image.display()));
        host.ok(&format!("db add postgres main --image {TAG} --memory 200MB"));
        host.ok("db connect main -c 'create table rows as select 1 as n'");
        host.ok("backups export all");
        drop(host);

        let mut restored = lab.boot(2);
        restored.start("cluster restore all --recovery-key-file key");
        restored.wait_for("db connect main -c 'insert into rows values (2)'", "INSERT");
        assert_eq!(rows(&restored, "main"), "1\n2\n");
    });
}
