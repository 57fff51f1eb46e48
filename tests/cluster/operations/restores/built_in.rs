//! Backups without any set-up, in the built-in store.

use super::advice::{fill_disk, mount_disk};
use super::disasters::{insert, rows};
use crate::harness::wait_for;
use crate::operations::database_identity::await_backup;
use crate::operations::lab::{Host, Lab, assert_contains, with_lab};
use crate::postgres_image::{self, TAG};
use std::path::Path;

const SAME_MACHINE: &str = "the only backups of";

fn write_orders(host: &Host, text: &str) {
    host.ok(&format!("exec shop -- sh -c 'echo {text} >/www/orders'"));
}

fn has_backup_files(host: &Host, directory: &str) -> bool {
    host.data().join("backup-store").join(directory).exists()
}

/// Adds `shop` with a file and `main` with a table, deletes both, and gets both back. `between` runs before that.
fn lose_and_restore(host: &Host, image: &Path, between: impl FnOnce()) {
    host.ok(&format!("image load {}", image.display()));
    host.ok(&format!("db add postgres main --image {TAG} --memory 128MB --members 1"));
    host.deploy("shop", "volumes = ['data:/www']");
    write_orders(host, "teapot");
    host.ok("backups run shop");
    host.ok("db connect main -c 'create table rows as select 1 as n'");
    await_backup(host, "main");
    insert(host, 2);

    let before = host.shell("date -u +%FT%T.%3NZ");
    host.ok("exec shop -- busybox rm /www/orders");
    host.ok("db connect main -c 'drop table rows'");
    between();

    host.ok(&format!("backups restore shop/data --at {}", before.trim()));
    assert_eq!(host.page("shop", "/orders"), "teapot\n");
    host.ok(&format!("db restore main --keep-name --at {}", before.trim()));
    assert_eq!(rows(host, "main"), "1\n2\n");
}

#[test]
fn one_node_gets_a_file_and_a_table_back_even_after_two_changes_of_store() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let host = lab.init("");
        host.deploy("site", "");
        assert!(!has_backup_files(&host, ""), "a stateless cluster has no store");

        lose_and_restore(&host, &image, || {
            assert_contains(&host.ok("status shop"), SAME_MACHINE);
            host.ok("backups set --store store");
            assert_contains(&host.ok("backups show"), "kept for 30d");
            assert!(!host.ok("status shop").contains(SAME_MACHINE));
        });

        write_orders(&host, "umbrella");
        host.ok("backups run shop");
        let before = host.shell("date -u +%FT%T.%3NZ");
        write_orders(&host, "nothing");
        host.ok("backups set --store next --new-key");
        host.ok(&format!("backups restore shop/data --at {}", before.trim()));
        assert_eq!(host.page("shop", "/orders"), "umbrella\n");
    });
}

#[test]
fn store_that_a_failed_attempt_has_marked_can_be_set_after_the_built_in_one_has_started() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        worker.shell("mkdir store; mount -n -t tmpfs tmpfs store");
        assert_contains(&server.fails("backups set --store store"), "node m2 cannot use it");

        server.deploy("shop", "volumes = ['data:/www']");
        server.wait_for("backups show", "built-in");
        worker.shell("umount -n store");

        server.ok("backups set --store store");
        server.ok("backups run shop");
        assert!(lab.path("store/volumes/default/shop/data.1").is_dir());
    });
}

/// Host 1 is the only server. Only host 2, a worker, takes instances.
fn three_nodes(lab: &Lab) -> [Host<'_>; 3] {
    let server = lab.init("");
    let [second, third] = [2, 3].map(|number| lab.join(number, &server, "--worker"));
    server.ok("node cordon m1");
    server.ok("node cordon m3");
    [server, second, third]
}

#[test]
fn three_nodes_get_a_file_and_a_table_back_and_outlive_the_node_with_the_data() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let [server, second, _third] = three_nodes(lab);
        lose_and_restore(&server, &image, || {
            assert!(has_backup_files(&server, "volumes") && has_backup_files(&server, "databases"));
            assert!(!has_backup_files(&second, ""));
            assert!(!server.ok("status shop").contains(SAME_MACHINE));
        });

        server.ok("node uncordon m3");
        drop(second);
        server.wait_for("backups show", "its node is lost");
        server.ok("backups restore --lost m2");
        assert_eq!(server.page("shop", "/orders"), "teapot\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn worker_holds_the_backups_and_is_named_while_it_is_down() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        server.ok("node cordon m2");
        server.ok(&format!("image load {}", image.display()));
        server.ok(&format!("db add postgres main --image {TAG} --memory 128MB --members 1"));
        await_backup(&server, "main");
        server.ok("db rm main --yes");
        assert!(has_backup_files(&worker, "databases"));
        server.wait_for("db backups", "main");

        drop(worker);
        server.wait_for("node ls", "down");
        for command in ["db backups main", "db restore main --name rescue"] {
            assert_contains(&server.fails(command), "node m2 is down");
        }
    });
}

#[test]
fn full_store_alerts_keeps_the_newest_backup_and_leaves_the_app_its_disk() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        mount_disk(&host, 400);
        host.start("init --zone z1");
        host.ok("image load image.tar");
        host.deploy("shop", "volumes = ['data:/www']");
        write_orders(&host, "teapot");
        host.ok("backups run shop");

        host.ok("exec shop -- sh -c 'busybox head -c 90000000 /dev/urandom >/www/video'");
        assert_contains(&host.fails("backups run shop"), "is full");
        host.wait_for("alert ls", "backup-failed");
        let used_megabytes: u64 = host.shell("du -sm d1/backup-store | cut -f1").trim().parse().unwrap();
        assert!(used_megabytes <= 80, "{used_megabytes} MB");
        assert!(!host.ok("cluster show").contains("disk-pressure"));
        assert_eq!(host.page("shop", "/orders"), "teapot\n");

        host.ok("exec shop -- busybox rm /www/video /www/orders");
        host.ok("backups restore shop/data");
        assert_eq!(host.page("shop", "/orders"), "teapot\n");
        host.wait_for("backups run shop", "backed up");
    });
}

#[test]
fn backups_that_were_turned_off_before_the_first_volume_stay_off() {
    with_lab(|lab| {
        let host = lab.init("");
        host.ok("backups off");
        host.deploy("shop", "volumes = ['data:/www']");
        assert_contains(&host.fails("backups run shop"), "backups are off");
        assert!(!has_backup_files(&host, "volumes"));

        assert_contains(&host.ok("backups set"), "on: built-in, @daily, kept for 7d");
        host.wait_for("backups show", "shop/data.1 ok");
    });
}

#[test]
fn trash_and_backups_outlast_their_tenant_and_their_node() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        let billing = |command: &str| server.ok(&format!("--tenant billing {command}"));
        server.ok("node cordon m1");
        server.ok("tenant add billing");
        billing("image load image.tar");
        server.deploy("shop", "volumes = ['data:/www']");
        server.ok("app rm shop --volumes --purge --yes");
        billing("deploy -f app.toml");
        billing("exec shop -- sh -c 'echo monday >/www/orders'");
        server.wait_for("--tenant billing backups run shop", "backed up");
        let monday = server.shell("date -u +%FT%T.%3NZ");
        billing("exec shop -- sh -c 'echo tuesday >/www/orders'");
        billing("app rm shop --volumes --yes");
        server.wait_for("tenant rm billing 2>&1 || true", "nodectl tenant add billing --undelete");

        server.ok("tenant add billing");
        assert!(!billing("volume ls --deleted").contains("shop/data.1"), "a later tenant inherits nothing");
        assert!(!billing("backups ls").contains("shop/data.1"));
        server.ok("tenant rm billing --purge");

        server.ok("node uncordon m1");
        assert_contains(&worker.ok("node leave"), "you can delete its data directory");
        drop(worker);

        server.ok("tenant add billing --undelete");
        billing("volume undelete shop/data");
        billing("image load image.tar");
        billing("deploy -f app.toml");
        assert_eq!(billing("exec shop -- cat /www/orders"), "tuesday\n");
        billing(&format!("backups restore shop/data --at {}", monday.trim()));
        server.wait_for("--tenant billing exec shop -- cat /www/orders", "monday");

        billing("app rm shop --volumes --yes");
        server.wait_for("tenant rm billing 2>&1 || true", "removed tenant billing");
        server.ok("tenant rm billing --purge");
        let files =
            "find d1/volumes -name orders; find d1/backup-store -path '*billing*/snapshots/*'; echo listed";
        wait_for("the purge", 60, || match server.shell(files).as_str() {
            "listed\n" => Ok(()),
            left => Err(left.to_owned()),
        });
        assert_contains(&server.fails("tenant add billing --undelete"), "has trash or backups left");
    });
}

#[test]
fn worker_and_the_recovery_key_bring_back_the_only_server() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        server.ok("node cordon m2");
        server.ok(&format!("image load {}", image.display()));
        server.ok(&format!("db add postgres main --image {TAG} --memory 128MB --members 1"));
        server.deploy("shop", "volumes = ['data:/www']");
        server.ok("db connect main -c 'create table rows as select 1 as n'");
        await_backup(&server, "main");
        server.ok("backups run --cluster");

        // All of these are newer than the cluster's state.
        write_orders(&server, "teapot");
        server.ok("backups run shop");
        let before = server.shell("date -u +%FT%T.%3NZ");
        write_orders(&server, "umbrella");
        server.ok("backups run shop");
        insert(&server, 2);
        server.ok("db backups main");
        let store = worker.data().join("backup-store");
        drop(server);
        drop(worker);

        let mut host = lab.boot(3);
        host.start(&format!("cluster restore --from {} --recovery-key-file key --zone z1", store.display()));
        host.ok("image load image.tar");
        host.ok(&format!("image load {}", image.display()));
        host.wait_for("exec shop -- cat /www/orders", "umbrella");
        host.wait_for("db connect main -Atc 'select sum(n) from rows'", "3");

        host.ok(&format!("backups restore shop/data --at {}", before.trim()));
        host.wait_for("exec shop -- cat /www/orders", "teapot");
        host.ok("backups run shop");
    });
}

#[test]
fn dead_node_with_a_volume_is_removed_only_with_consent() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker");
        server.ok("node cordon m1");
        server.deploy("shop", "volumes = ['data:/www']");
        server.wait_for("backups run shop", "backed up");
        drop(worker);
        server.wait_for("node ls", "m2 down");

        let refusal = server.fails("node rm m2");
        assert_contains(&refusal, "m2 has the only copy of volume shop/data.1");
        assert_contains(&refusal, "backups restore shop/data.1 --id");
        assert_contains(&server.ok("node rm m2 --yes 2>&1"), "volume shop/data.1 is stranded");
    });
}

#[test]
fn older_backups_follow_two_holders_that_leave() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let server = lab.init("");
        let second = lab.join(2, &server, "--worker");
        server.ok("node cordon m2");
        lose_and_restore(&server, &image, || {
            assert!(has_backup_files(&second, "volumes") && has_backup_files(&second, "databases"));
            let third = lab.join(3, &server, "--worker");
            server.ok("node cordon m3");
            assert_contains(&server.ok("node leave --node m2"), "you can delete its data directory");
            assert!(has_backup_files(&third, "former"));
            server.ok("node leave --node m3");
        });
    });
}

#[test]
fn holder_stays_if_its_backups_fit_nowhere() {
    with_lab(|lab| {
        let mut server = lab.boot(1);
        mount_disk(&server, 400);
        server.start("init --zone z1");
        server.ok("image load image.tar");
        let _worker = lab.join(2, &server, "--worker");
        server.ok("node cordon m2");
        server.deploy("shop", "volumes = ['data:/www']");
        server.ok("exec shop -- sh -c 'busybox head -c 90000000 /dev/urandom >/www/video'");
        server.wait_for("backups run shop", "backed up");
        server.ok("exec shop -- busybox rm /www/video");

        let refusal = server.fails("node leave --node m2");
        assert_contains(&refusal, "m1 cannot take the backups");
        assert_contains(&refusal, "--accept lost-backup:shop/data.1");
        assert_eq!(server.shell("find d1/backup-store/former -type f | wc -l").trim(), "0");
        server.ok("node leave --node m2 --accept lost-backup");
    });
}

#[test]
fn another_writer_costs_no_backup_and_stops_none_above_the_floor() {
    with_lab(|lab| {
        let mut host = lab.boot(1);
        mount_disk(&host, 400);
        host.start("init --zone z1");
        host.ok("image load image.tar");
        host.deploy("shop", "volumes = ['data:/www']");
        write_orders(&host, "teapot");
        host.wait_for("backups run shop", "backed up");
        let before = host.shell("date -u +%FT%T.%3NZ");
        write_orders(&host, "mistake");
        fill_disk(&host, 82);
        host.ok("backups run shop");

        host.ok("exec shop -- sh -c 'busybox head -c 20000000 /dev/urandom >/www/video'");
        fill_disk(&host, 93);
        for _ in 0..3 {
            assert_contains(&host.fails("backups run shop"), "other data has filled its disk");
        }

        host.shell("rm d1/ballast");
        host.ok(&format!("backups restore shop/data --at {}", before.trim()));
        assert_eq!(host.page("shop", "/orders"), "teapot\n");
    });
}
