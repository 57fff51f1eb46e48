//! A disk that is full, or that no longer syncs, under one of three nodes: it stops taking part,
//! the others go on, and nothing that was acknowledged is lost.

use super::syncs::Syncs;
use crate::harness::{Disk, text, wait_for};
use crate::image;
use crate::load::{self, Writers};
use crate::nodes::leaders::{nothing_is_lost, sockets};
use crate::stage::{SOON, Stage, with_nodes, with_nodes_on};
use std::process::Command;

/// The leader, then one that follows: the node with the bad disk, and those that are well.
fn each_in_turn(stage: &Stage, mut test: impl FnMut(&str, &[String])) {
    for leads in [true, false] {
        let bad = if leads { stage.leader() } else { stage.followers()[0].clone() };
        let well: Vec<String> = stage.names().into_iter().filter(|name| *name != bad).collect();
        test(&bad, &well);
    }
}

/// How often the node said `description`.
fn said(stage: &Stage, node: &str, description: &str) -> usize {
    stage.log_of(node).matches(description).count()
}

#[test]
#[ignore = "long: just test-full"]
fn node_with_a_full_disk_drops_out_and_catches_up_later() {
    // The healthy disks must hold the filler three times: in the log, in a snapshot, and in the backup that each
    // server writes after its first minute.
    let size = 160 << 20;
    let disks = move |data: &std::path::Path| {
        [1, 2, 3].map(|n| (format!("node-{n}"), Disk::at(&data.join(format!("nodes/node-{n}")), size)))
    };
    with_nodes_on(3, &[], disks, |stage, disks| {
        let dir = tempfile::tempdir().expect("a folder");
        let archive = image::busybox(dir.path(), "shop:1", &["sleep", "1000"]);
        stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);

        let writers = Writers::start(sockets(stage));
        let runtime = load::runtime();
        let mut round = 0;
        each_in_turn(stage, |bad, well| {
            writers.wait_for_more(20);
            let (_, disk) = disks.iter().find(|(name, _)| name == bad).expect("each has one");
            let ballast = disk.fill();
            let full = "its disk is full: free some space";
            let before = said(stage, bad, full);
            // The log has room reserved: it takes changes until that is used up.
            wait_for("the full disk to be told", SOON * 2, || {
                round += 1;
                let made = runtime.block_on(load::deploy(&stage.socket(&well[0]), "filler", round, 400_000));
                if said(stage, bad, full) > before { Ok(()) } else { Err(format!("last: {made:?}")) }
            });
            writers.wait_for_more(50);
            let status = text(&stage.at(&well[0], &["node", "ls"]).stdout);
            assert!(status.contains(bad), "{status}");

            std::fs::remove_file(ballast).expect("it is there");
            // As a service manager would, the stage starts it again and again.
            stage.wait_for_voters(3);
            writers.wait_for_more(20);
        });
        nothing_is_lost(stage, &writers.stop());
    });
}

#[test]
fn disk_is_under_pressure_even_before_its_first_volume() {
    crate::harness::on_own_network(|| {
        let disk = Disk::of_bytes(1 << 20);
        let volumes = nodectl_runtime::volumes::Volumes::new(disk.path(), nodectl_model::ids::NodeId(1));
        assert!(!volumes.is_low_on_space(false));
        disk.fill();
        assert!(volumes.is_low_on_space(false));
    });
}

#[test]
fn node_starts_on_a_full_disk_so_that_space_can_be_freed() {
    let disk = |data: &std::path::Path| Disk::at(&data.join("nodes/node-1"), 256 << 20);
    with_nodes_on(1, &[], disk, |stage, disk| {
        let dir = tempfile::tempdir().expect("a folder");
        let archive = image::busybox(dir.path(), "shop:1", &["sleep", "1000"]);
        stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
        wait_for("the reserve", SOON, || disk.path().join("reserve").metadata().map_err(|e| e.to_string()));

        disk.fill();
        let before = stage.process_of("node-1");
        stage.chaos("kill --process node-1");
        wait_for("the image to be removed", SOON, || {
            let removed = stage.at("node-1", &["image", "rm", "shop:1"]);
            if removed.status.success() { Ok(()) } else { Err(stage.log_of("node-1")) }
        });
        assert_ne!(stage.process_of("node-1"), before);
        stage.ok_at("node-1", &["image", "gc"]);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn node_drops_out_after_failed_fsync_and_never_retries_it() {
    with_nodes_on(
        3,
        &[],
        |_| Syncs::watch(),
        |stage, syncs| {
            let writers = Writers::start(sockets(stage));
            each_in_turn(stage, |bad, _| {
                writers.wait_for_more(20);
                let expected_message = "its store cannot be written";
                let (before, process) = (said(stage, bad, expected_message), stage.process_of(bad));
                syncs.fail(&stage.data.join("nodes").join(bad));
                wait_for("the failed sync to be told", SOON, || {
                    if said(stage, bad, expected_message) > before { Ok(()) } else { Err(stage.log_of(bad)) }
                });
                wait_for("the node process to end", SOON, || {
                    let lives = std::path::Path::new(&format!("/proc/{process}")).exists();
                    if lives { Err(format!("{process} lives")) } else { Ok(()) }
                });
                writers.wait_for_more(50);

                // The outcome of a failed sync is unknown, and later syncs do not reveal it.
                let log = syncs
                    .failed()
                    .into_iter()
                    .filter(|((_, file), _)| file.extension().is_some_and(|extension| extension == "wal"));
                let log: Vec<_> = log.collect();
                assert!(log.iter().any(|((pid, _), _)| *pid == process), "{log:?}");
                assert!(log.iter().all(|(_, times)| *times == 1), "a failed sync was tried again: {log:?}");

                syncs.heal();
                stage.wait_for_voters(3);
                writers.wait_for_more(20);
            });
            nothing_is_lost(stage, &writers.stop());
        },
    );
}

/// A machine that was cloned with its node: both would vote as one.
#[test]
fn cloned_data_directory_refuses_to_start() {
    with_nodes(1, |stage| {
        let name = &stage.names()[0];
        let elsewhere = tempfile::tempdir().expect("a folder");
        let copied = Command::new("cp")
            .args(["-a", "--one-file-system"])
            .arg(stage.data.join("nodes").join(name))
            .arg(elsewhere.path())
            .output()
            .expect("cp runs");
        let copy = elsewhere.path().join(name);
        assert!(copy.join("node.toml").exists(), "{}", text(&copied.stderr));

        let home = tempfile::tempdir().expect("a folder");
        let mut start = stage.person(home.path());
        start.args(["node", "run", "--data-dir"]).arg(&copy);

        let mut limited = Command::new("timeout");
        let started = limited.arg("30").arg(start.get_program()).args(start.get_args()).output();
        let started = started.expect("it runs");
        let stderr = text(&started.stderr);
        assert!(!started.status.success() && stderr.contains("is a copy of its data directory"), "{stderr}");
        stage.ok_at(name, &["cluster", "show"]);
    });
}
