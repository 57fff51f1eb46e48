//! An app or another program fills a small server's disk.

use super::lab::{Host, assert_contains, with_lab};

/// Appends to the file until it is stopped, at up to 20 MB a second.
fn writer(file: &str) -> String {
    let write = format!("while sleep .05; do busybox dd if=/dev/zero bs=64k count=16 >>{file}; done");
    format!("command = 'httpd -p 8080 -h /www; until [ -e /tmp/go ]; do sleep .1; done; {write}'")
}

/// A server with an ext4 disk of 150 MB, and the app `wiki`, which has a volume.
fn with_small_server(test: fn(Host<'_>)) {
    if !crate::skipped::has_programs(&["mkfs.ext4"]) {
        return;
    }
    with_lab(move |lab| {
        let mut host = lab.boot(1);
        host.shell("mkdir d1; truncate -s 150M disk; mkfs.ext4 -q -b 4096 -N 4000 -m 0 disk");
        host.shell("mount -n -o loop disk d1");
        host.start("init");
        host.ok("image load image.tar");
        host.deploy("wiki", "volumes = [{ name = 'data', path = '/data', size = '80MB' }]");
        test(host);
    });
}

#[test]
fn writer_is_replaced_paused_or_stopped_and_its_neighbour_can_write() {
    with_small_server(|mut host| {
        let save_order = "exec wiki/web -- busybox dd if=/dev/zero of=/data/order bs=4k count=50 conv=fsync";
        // As under systemd, containers then outlive a restart of the node.
        host.stop();
        host.start("node run --leave-running");
        host.page("wiki", "/");
        host.ok("exec wiki/web -- busybox dd if=/dev/zero of=/data/pages bs=1M count=70");
        host.wait_for("node show", "wiki/web.1");

        host.deploy("logger", &writer("/tmp/log"));
        host.ok("exec logger/web -- sh -c ': >/tmp/go'");
        host.wait_for("cluster show", "logger/web.1 was filling the disk by writing to /tmp/log");
        host.wait_for("exec logger/web -- sh -c '[ ! -e /tmp/log ] && echo replaced'", "replaced");
        host.ok("app stop logger");

        host.deploy("keeper", &writer("/tmp/log"));
        host.ok("exec keeper/web -- sh -c 'echo row >/rows; : >/tmp/go'");
        host.wait_for("status keeper", "it is paused until there is space");
        assert_eq!(host.shell("cat d1/scratch/*/upper/rows"), "row\n");
        host.ok(save_order);
        let log_size = host.shell("stat -c %s d1/scratch/*/upper/tmp/log");
        host.stop();
        host.start("node run");
        host.wait_for("status keeper", "it is paused until there is space");
        assert_eq!(host.shell("stat -c %s d1/scratch/*/upper/tmp/log"), log_size);
        host.ok("restart keeper");
        host.shell("timeout 60 sh -c 'while ls d1/scratch/*/upper/rows; do sleep .1; done'");
        host.ok("app stop keeper");
        host.wait_for("node ls | grep -v 'disk full'", "m1");

        host.deploy("hoarder", &format!("volumes = ['data:/data']\n{}", writer("/data/log")));
        host.ok("exec hoarder/web -- sh -c ': >/tmp/go'");
        host.wait_for("why hoarder", "it stays stopped until there is space");
        host.ok(save_order);

        host.shell("rm d1/volumes/default/hoarder/data.1/data/log");
        host.page("hoarder", "/");
        assert!(!host.ok("events").contains("crash-loop"));
    });
}

#[test]
fn paused_apps_data_outlasts_a_new_release_and_a_shutdown_until_it_is_purged() {
    with_small_server(|mut host| {
        host.deploy("keeper", &writer("/uploads/film"));
        let fill = |host: &Host, name: &str| {
            let script =
                format!("mkdir /uploads; echo {name} >/uploads/first; echo line >/tmp/log; : >/tmp/go");
            host.wait_for(&format!("exec keeper/web -- sh -c '{script}'"), "");
            host.wait_for("status keeper", "it is paused until there is space");
        };
        let export_and_purge = |host: &Host| {
            host.wait_for("status keeper", "and it stays until you run");
            host.ok("volume export keeper/files@web.1 files.tar");
            let files =
                host.shell("tar -xOf files.tar --wildcards '*first'; tar -tf files.tar; rm files.tar");
            assert!(files.contains("uploads/film") && !files.contains("tmp/log"), "{files}");
            host.ok("volume rm keeper/files@web.1 --purge");
            host.shell("timeout 60 sh -c 'while ls d1/trash/*/files; do sleep .1; done'");
            files
        };

        fill(&host, "before-the-release");
        host.ok("config set -a keeper COLOUR=red");
        assert_contains(&export_and_purge(&host), "before-the-release");

        fill(&host, "before-the-shutdown");
        host.stop();
        host.start("node run");
        assert_contains(&export_and_purge(&host), "before-the-shutdown");
    });
}

#[test]
fn full_node_keeps_its_app_starts_again_and_counts_a_sized_volume_once() {
    with_small_server(|mut host| {
        host.ok("exec wiki/web -- busybox dd if=/dev/zero of=/data/pages bs=1M count=70 conv=fsync");
        let fill_bytes =
            "cat /dev/zero >>d1/other/bytes || true; sync -f d1; cat /dev/zero >>d1/other/bytes || true";
        let fill_inodes = "seq 4000 | (cd d1/other; xargs touch 2>/dev/null) || true";
        host.shell(&format!("mkdir d1/other; touch $(seq -f d1/other/%g 3000); {fill_bytes}"));
        host.wait_for("node ls", "disk full");
        assert_contains(&host.fails("config set -a wiki COLOUR=red"), "disk space for a new container");
        host.page("wiki", "/");

        for _ in 0..2 {
            host.stop();
            host.shell(&format!("{fill_bytes}; {fill_inodes}"));
            assert_contains(&host.shell("\"$NODECTL\" node doctor --data-dir d1 || true"), "start the node");
            host.start("node run");
        }

        host.shell("rm -r d1/other");
        host.wait_for("events", "disk-full is resolved");
        host.wait_for("config set -a wiki COLOUR=blue", "");
        host.wait_for("exec wiki/web -- env", "COLOUR=blue");
    });
}

#[test]
fn command_deletes_the_files_of_a_volume_that_has_taken_every_inode() {
    with_small_server(|host| {
        host.ok("app stop wiki");
        host.shell("timeout 60 sh -c 'while ls -d d1/scratch/*/upper; do sleep .1; done'");
        host.shell("seq 4000 | (cd d1/volumes/default/wiki/data.1/data; xargs touch 2>/dev/null) || true");
        host.wait_for("node ls", "disk full");

        host.ok("run -a wiki --volumes -- sh -c 'busybox rm /data/*'");
        host.wait_for("events", "disk-full is resolved");
    });
}
