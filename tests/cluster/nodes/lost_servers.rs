//! A worker beside servers that have lost the others, but that it still reaches.

use crate::harness::wait_for;
use crate::stage::{SOON, Stage, with_nodes};
use crate::workers::{deploy, wait_until_it_serves, worker};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The server that sends the worker its projection.
fn followed_server(stage: &Stage, worker: &str) -> Result<String, String> {
    let log = stage.log_of(worker);
    let line = log.lines().rfind(|line| line.contains("receiving the cluster state")).ok_or("no stream")?;
    let is_named = |server: &String| line.contains(&format!("={}", stage.tag(server)));
    stage.servers().into_iter().find(is_named).ok_or_else(|| line.to_owned())
}

#[test]
#[ignore = "long: just test-full"]
fn worker_leaves_its_server_and_the_leader_when_they_are_cut_off() {
    with_nodes(6, |stage| {
        let worker = worker(stage);
        let followed = wait_for("a projection stream", SOON, || followed_server(stage, &worker));
        let faulty = BTreeSet::from([followed, stage.leader()]);
        let (minority, majority): (Vec<_>, Vec<_>) =
            stage.servers().into_iter().partition(|server| faulty.contains(server));

        stage.chaos(&format!("partition {} from {}", minority.join(" "), majority.join(" ")));
        wait_for("only the minority to be down", SOON, || {
            let nodes = stage.nodes_at(&majority[0])?;
            let is_right = nodes.iter().all(|(name, status, _)| (status == "up") != faulty.contains(name));
            if is_right { Ok(()) } else { Err(format!("{nodes:?}")) }
        });

        deploy(stage, &majority[0], "shop", &format!("where.node = '{worker}'"), "");
        wait_until_it_serves(stage, stage.addresses()[&worker], "shop.localhost");
        stage.chaos("heal");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn worker_that_reaches_only_followers_is_up() {
    with_nodes(6, |stage| {
        let worker = worker(stage);
        let leader = stage.leader();
        stage.chaos(&format!("partition {worker} from {leader}"));

        // The failure detector tolerates a silence of at most ten seconds.
        let cut_at = Instant::now();
        wait_for("the worker to be up after the detector's timeout", SOON, || {
            let nodes = stage.nodes_at(&leader)?;
            let is_up = nodes.iter().any(|(name, status, _)| *name == worker && status != "down");
            if is_up && cut_at.elapsed() > Duration::from_secs(12) {
                Ok(())
            } else {
                Err(format!("{nodes:?}"))
            }
        });
        stage.chaos("heal");
    });
}
