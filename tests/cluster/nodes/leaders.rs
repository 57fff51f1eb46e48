//! Leaders and followers that die or stand still while writes go on.

use super::linear;
use crate::harness::{text, wait_for};
use crate::load::{self, Clients, Writers};
use crate::stage::{SOON, Stage, with_nodes};
use std::collections::BTreeSet;
use std::path::PathBuf;

pub fn sockets(stage: &Stage) -> Vec<PathBuf> {
    stage.servers().iter().map(|name| stage.socket(name)).collect()
}

/// Every node has, for whoever reads there, all that was acknowledged.
pub fn nothing_is_lost(stage: &Stage, acknowledged: &[String]) {
    assert!(!acknowledged.is_empty(), "nothing was written");
    let expected: BTreeSet<&String> = acknowledged.iter().collect();
    assert_eq!(expected.len(), acknowledged.len(), "two writes had the same name");

    let runtime = load::runtime();
    for name in stage.servers() {
        let found = wait_for("what was written", SOON, || {
            runtime.block_on(load::written(&stage.socket(&name))).map_err(|error| format!("{name}: {error}"))
        });
        let lost: Vec<_> = expected.iter().filter(|id| !found.contains(**id)).collect();
        assert!(lost.is_empty(), "{name} lost {} of {}: {lost:?}", lost.len(), expected.len());
    }
}

#[test]
fn stopped_or_killed_dev_cluster_leaves_nothing_behind() {
    with_nodes(3, |stage| {
        stage.kill_parent();
        wait_for("the machines to go with their parent", SOON, || match stage.traces() {
            left if left.iter().all(|trace| !trace.starts_with("process")) => Ok(()),
            left => Err(left.join("\n")),
        });
        stage.start_again(3, &[]);
        stage.wait_for_voters(3);

        let error = stage.try_chaos("kill node-9");
        assert!(!error.status.success());
        assert!(
            text(&error.stderr).contains("the nodes are node-1, node-2, node-3, the zones zone-a"),
            "{error:?}"
        );
    });
}

#[test]
fn no_acknowledged_write_is_lost_when_leaders_are_killed() {
    with_nodes(3, |stage| {
        let writers = Writers::start(sockets(stage));
        writers.wait_for_more(20);
        for how in ["kill leader", "kill --process leader"] {
            stage.chaos(how);
            // The others go on without it.
            writers.wait_for_more(30);
            let dead = stage.machines().into_iter().find(|machine| machine["state"] == "dead");
            if let Some(dead) = dead {
                stage.chaos(&format!("restart {}", dead["name"].as_str().unwrap()));
            }
            stage.wait_for_voters(3);
        }

        let acknowledged = writers.stop();
        nothing_is_lost(stage, &acknowledged);
    });
}

/// A write in flight to the leader is sent to the next leader, and applied once.
#[test]
#[ignore = "long: just test-full"]
fn writes_through_followers_survive_leader_kills() {
    with_nodes(3, |stage| {
        let mut all = Vec::new();
        for how in ["kill", "kill --process", "kill"] {
            let leader = stage.leader();
            let others = stage.followers().into_iter().cycle().take(8);
            let writers = Writers::start(others.map(|name| stage.socket(&name)).collect());
            writers.wait_for_more(40);
            stage.chaos(&format!("{how} {leader}"));
            writers.wait_for_more(40);

            let failed = writers.failures();
            all.extend(writers.stop());
            assert_eq!(failed, Vec::<String>::new(), "{how} {leader}");

            if how == "kill" {
                stage.chaos(&format!("restart {leader}"));
            }
            stage.wait_for_voters(3);
        }
        nothing_is_lost(stage, &all);
    });
}

#[test]
fn paused_leader_serves_no_stale_reads() {
    with_nodes(3, |stage| stood_still(stage, true));
}

#[test]
#[ignore = "long: just test-full"]
fn paused_follower_serves_no_stale_reads() {
    with_nodes(3, |stage| stood_still(stage, false));
}

/// Six seconds: others have long been elected, and leases, were there any, have run out.
const STILL: std::time::Duration = std::time::Duration::from_secs(6);

fn stood_still(stage: &Stage, leader: bool) {
    let still = if leader { stage.leader() } else { stage.followers()[0].clone() };
    let others: Vec<String> = stage.names().into_iter().filter(|name| *name != still).collect();
    let writers = Writers::start(sockets(stage));
    writers.wait_for_more(20);

    let runtime = load::runtime();
    runtime.block_on(load::set(&stage.socket(&still), "node-1", 1)).expect("it is well");
    stage.chaos(&format!("pause {still}"));
    wait_for("a write at another node", SOON, || {
        runtime.block_on(load::set(&stage.socket(&others[0]), "node-1", 2)).map_err(|e| e.to_string())
    });

    // Asked while it stands still, answered after.
    let (reads, write) = runtime.block_on(async {
        let socket = stage.socket(&still);
        let reads: Vec<_> = (0..5)
            .map(|_| {
                let socket = socket.clone();
                tokio::spawn(async move { load::get(&socket, "node-1", false).await })
            })
            .collect();
        let write = tokio::spawn(async move { load::write(&socket).await });
        // The length of the pause is the subject of the test.
        tokio::time::sleep(STILL).await;
        (reads, write)
    });

    // These clients have given up by now; fresh ones come in the moment that it wakes.
    let fresh: Vec<_> = (0..20)
        .map(|_| {
            let socket = stage.socket(&still);
            runtime.spawn(async move { load::get(&socket, "node-1", false).await })
        })
        .collect();

    stage.chaos(&format!("resume {still}"));
    for read in reads.into_iter().chain(fresh) {
        if let Ok(value) = runtime.block_on(read).expect("no panic") {
            assert_eq!(value, 2, "{still} answered with what was overwritten while it stood still");
        }
    }

    let write = runtime.block_on(write).expect("no panic");
    stage.wait_for_voters(3);
    writers.wait_for_more(20);

    let mut acknowledged = writers.stop();
    acknowledged.extend(write.ok());
    nothing_is_lost(stage, &acknowledged);
}

#[test]
fn full_cluster_restart_loses_no_writes() {
    with_nodes(3, |stage| {
        let writers = Writers::start(sockets(stage));
        writers.wait_for_more(30);
        stage.chaos("kill node-1 node-2 node-3");
        stage.chaos("restart node-1 node-2 node-3");
        writers.wait_for_more(30);
        stage.wait_for_voters(3);
        let acknowledged = writers.stop();
        nothing_is_lost(stage, &acknowledged);
    });
}

#[test]
fn reads_and_writes_are_linearizable_while_nodes_are_killed_paused_and_cut_off() {
    with_nodes(3, |stage| {
        let clients = Clients::start(sockets(stage), "node-1", 2);
        clients.wait_for_more(60);
        for (harm, healing) in [
            ("kill --process leader", None),
            ("pause leader", Some("resume zone-a zone-b zone-c")),
            ("partition leader", Some("heal")),
            ("partition leader --one-way", Some("heal")),
        ] {
            stage.chaos(harm);
            clients.wait_for_more(60);
            if let Some(healing) = healing {
                stage.chaos(healing);
            }
            clients.wait_for_more(60);
        }

        let history = clients.stop();
        if let Some(dir) = std::env::var_os("NODECTL_HISTORIES") {
            let path = PathBuf::from(dir).join(format!("register-{}.txt", std::process::id()));
            std::fs::write(path, linear::dump(&history)).expect("the history is written");
        }
        linear::check(&history).unwrap_or_else(|reason| panic!("{reason}"));
        linear::check_beginning(&history).unwrap_or_else(|reason| panic!("{reason}"));
    });
}
