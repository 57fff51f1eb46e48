//! Postgres on three nodes under faults and planned operations. A checker records every acknowledged commit: none
//! may be lost, and two members may never both acknowledge. Tests wait for recovery, and never assert its speed.

mod checker;
mod cluster;
mod faults;
pub mod valkey;

use crate::harness::{Disk, signal, text, wait_for};
use crate::postgres_image;
use crate::stage::with_nodes_on;
use cluster::{Cluster, RECOVERED, member_processes};
use faults::{Fault, Scenario, Target};
use nodectl_model::database::roles::Phase;
use std::path::Path;
use std::time::{Duration, Instant};

/// In memory, because syncing every file takes most of a rewind. A killed machine keeps its page cache anyway.
fn memory_disks(data: &Path) -> [(String, Disk); 3] {
    [1, 2, 3].map(|n| (format!("node-{n}"), Disk::at(&data.join(format!("nodes/node-{n}")), 1536 << 20)))
}

/// With `NODECTL_FAILOVERS=N`, goes on through all scenarios until the primary has changed N times.
/// `NODECTL_FAILOVER_START` is the number of the first of them.
#[test]
#[ignore = "long: just test-full"]
fn faults_lose_no_acknowledged_commit() {
    let Some(image) = postgres_image::archive() else { return };
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<usize>().expect("a number"));
    let (wanted, start) = (number("NODECTL_FAILOVERS"), number("NODECTL_FAILOVER_START").unwrap_or(0));

    with_nodes_on(3, &[], memory_disks, move |stage, _| {
        let cluster = Cluster::create(stage, &image, 3);
        let Some(wanted) = wanted else {
            for scenario in [
                Scenario::Single(Fault::Kill, Target::PrimaryAndLeader),
                Scenario::Single(Fault::Freeze, Target::Primary),
                Scenario::Single(Fault::OneWay, Target::Primary),
                Scenario::Single(Fault::Partition, Target::Standby),
                Scenario::Single(Fault::Wipe, Target::Primary),
                Scenario::AfterStep(Phase::Promoting, Fault::Partition),
                Scenario::TwoInARow(Fault::Kill),
                Scenario::LoseTwo,
            ] {
                scenario.run(&cluster);
            }
            return;
        };

        // A stride that is coprime to their number visits all scenarios, and mixes their kinds.
        let all = Scenario::all();
        for round in start.. {
            if cluster.checker.primary_changes() >= wanted {
                break;
            }
            all[round * 11 % all.len()].run(&cluster);
        }
        eprintln!("{} acknowledged commits were checked", cluster.checker.commits().len());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn operations_keep_a_database_serving() {
    let Some(image) = postgres_image::archive() else { return };
    with_nodes_on(3, &[], memory_disks, move |stage, disks| {
        let cluster = Cluster::create(stage, &image, 1);
        cluster.wait_for_commit(Instant::now());
        cluster.run(&["db", "resize", "main", "--members", "3"]);

        names_lead_to_the_roles_after_a_switchover(&cluster);
        drain_and_shutdown_switch_over_first(&cluster);
        restart_ends_with_one_switchover(&cluster);
        limit_is_lowered_although_standbys_need_their_primarys(&cluster);
        cancel_request_reaches_either_standby(&cluster);
        database_outlasts_the_quorum(&cluster);
        primary_with_a_full_disk_is_replaced(&cluster, disks);
        cluster.verify();
        unsafe_promotion_needs_an_operator(&cluster);
        new_password_ends_a_session_on_a_standby(&cluster);
    });
}

/// Asks through a name whether the member behind it is a standby.
fn is_standby(cluster: &Cluster<'_>, host: &str) -> bool {
    let url = cluster.run(&["db", "url", "main", "--host", host]);
    let psql = ["exec", "main/postgres.1", "--", "psql", url.trim(), "-Atc", "SELECT pg_is_in_recovery()"];
    cluster.run(&psql).trim() == "t"
}

fn names_lead_to_the_roles_after_a_switchover(cluster: &Cluster<'_>) {
    let [standby, _] = cluster.others(&cluster.wait_until_whole());
    let said = cluster.run(&["db", "switchover", "main", "--to", &standby]);
    assert!(said.contains(&format!("on {standby} is now the primary")), "{said}");
    assert_eq!(cluster.wait_until_whole(), standby);
    assert!(!is_standby(cluster, "main.internal") && is_standby(cluster, "standby.main.internal"));

    let why = cluster.run(&["why", "main"]);
    assert!(why.contains(&format!("on {standby}, on timeline")), "{why}");
    let simulated = cluster.run(&["cluster", "simulate", "--lose", &standby]);
    assert!(simulated.contains("database main would fail over"), "{simulated}");
    let refusal = cluster.try_run(&["db", "failover", "main", "--accept-data-loss"]).unwrap_err();
    assert!(refusal.contains("nodectl db switchover main"), "{refusal}");
}

fn switchovers(cluster: &Cluster<'_>, reason: &str) -> usize {
    cluster.run(&["events", "main"]).matches(reason).count()
}

fn drain_and_shutdown_switch_over_first(cluster: &Cluster<'_>) {
    let drained = cluster.wait_until_whole();
    cluster.run(&["node", "drain", &drained]);
    cluster.wait_for_status("a switchover", |status| cluster::primary_of(status) != drained);
    cluster.run(&["node", "uncordon", &drained]);

    // The node stops with its containers, and the stage starts it again.
    let stopped = cluster.wait_until_whole();
    let process = cluster.stage.process_of(&stopped);
    signal(process, libc::SIGINT);
    wait_for("the node to stop", RECOVERED, || {
        if Path::new(&format!("/proc/{process}")).exists() { Err("it runs".into()) } else { Ok(()) }
    });
    assert_ne!(cluster.wait_until_whole(), stopped);
    assert_eq!(switchovers(cluster, "because its node is leaving"), 2);
}

fn restart_ends_with_one_switchover(cluster: &Cluster<'_>) {
    let first_processes = || cluster.nodes.iter().map(|node| member_processes(&cluster.stage.tag(node)));
    let before: Vec<i32> = first_processes().flatten().collect();
    cluster.run(&["restart", "main"]);
    wait_for("all members to restart", RECOVERED, || {
        let old: Vec<i32> = first_processes().flatten().filter(|pid| before.contains(pid)).collect();
        if old.is_empty() { Ok(()) } else { Err(format!("{old:?}")) }
    });

    cluster.wait_until_whole();
    assert_eq!(switchovers(cluster, "in order to restart it"), 1);
}

fn limit_is_lowered_although_standbys_need_their_primarys(cluster: &Cluster<'_>) {
    let show = ["db", "connect", "main", "-Atc", "SHOW max_connections"];
    cluster.run(&["db", "set", "main", "max_connections=120"]);
    assert_eq!(cluster.run(&show), "120\n");

    cluster.wait_until_whole();
    cluster.run(&["db", "switchover", "main"]);
    assert_eq!(cluster.run(&show), "120\n");
}

/// From the primary's node, neither standby is nearer.
fn cancel_request_reaches_either_standby(cluster: &Cluster<'_>) {
    let primary = cluster.volume(&cluster.wait_until_whole());
    let member = format!("main/postgres.{}", primary.extension().expect("a slot").display());
    let url = cluster.run(&["db", "url", "main", "--host", "standby.main.internal"]);

    // The signal comes half a second after psql has connected.
    let script = format!(
        "for n in 1 2 3 4; do psql '{}' -c '\\! (sleep 0.5; kill -INT $PPID) &' \
         -c 'SELECT pg_sleep(20)' 2>&1; done; true",
        url.trim()
    );
    let said = cluster.run(&["exec", &member, "--", "sh", "-c", &script]);
    assert_eq!(said.matches("canceling statement due to user request").count(), 4, "{said}");

    // Newer drivers encrypt the request, so it finds its session only on the same standby.
    let (url, started) = (url.trim().replace("=disable", "=require"), "SELECT pg_postmaster_start_time()");
    let script = format!(
        "psql '{url}' -Atc '{started}' -c \"\\! for n in 1 2 3 4 5 6 7; do psql '{url}' -Atc '{started}'; done\""
    );
    let said = cluster.run(&["exec", &member, "--", "sh", "-c", &script]);
    assert_eq!(said.lines().filter(|line| said.lines().next() == Some(line)).count(), 8, "{said}");
}

fn database_outlasts_the_quorum(cluster: &Cluster<'_>) {
    let standbys = cluster.others(&cluster.wait_until_whole()).join(" ");
    cluster.stage.chaos(&format!("pause {standbys}"));
    std::thread::sleep(Duration::from_secs(6));
    cluster.wait_for_commit(Instant::now());
    cluster.stage.chaos(&format!("resume {standbys}"));
}

fn primary_with_a_full_disk_is_replaced(cluster: &Cluster<'_>, disks: &[(String, Disk)]) {
    let full = cluster.wait_until_whole();
    let timeline = cluster.wait_for_commit(Instant::now()).timeline;
    let ballast = disks.iter().find(|(node, _)| *node == full).expect("each node has a disk").1.fill();

    let status = cluster.wait_for_status("a switchover", |status| cluster::primary_of(status) != full);
    assert_ne!(status["state"], "ready");
    assert!(cluster.wait_for_commit(Instant::now()).timeline > timeline);
    let refusal = cluster.try_run(&["db", "switchover", "main", "--to", &full]).unwrap_err();
    assert!(refusal.contains("see `nodectl db show main`"), "{refusal}");
    std::fs::remove_file(ballast).expect("it is there");
    cluster.wait_until_whole();
}

fn unsafe_promotion_needs_an_operator(cluster: &Cluster<'_>) {
    let primary = cluster.wait_until_whole();
    let [standby, survivor] = cluster.others(&primary);
    Fault::Hang.inject(cluster, &standby);
    Fault::Hang.inject(cluster, &primary);

    let is_blocked =
        |status: &serde_json::Value| status["reason"].to_string().contains("promotion is unsafe");
    cluster.wait_for_status("the refusal to promote", is_blocked);
    let refusal = cluster.try_run(&["db", "failover", "main"]).unwrap_err();
    assert!(refusal.contains("add --accept-data-loss"), "{refusal}");
    wait_for("the alert", RECOVERED, || {
        let alerts = cluster.run(&["alert", "ls"]);
        if alerts.contains("database-down") { Ok(()) } else { Err(alerts) }
    });

    let said = cluster.run(&["db", "failover", "main", "--accept-data-loss"]);
    assert!(said.contains(&format!("on {survivor} is now the primary")), "{said}");
    cluster.wait_for_commit(Instant::now());

    // The two could still acknowledge commits together, which is why the operator must turn them off.
    Fault::Crash.inject(cluster, &standby);
    Fault::Crash.inject(cluster, &primary);
    assert_eq!(cluster.wait_until_whole(), survivor);
}

/// Comes last, because the checker has the old password.
fn new_password_ends_a_session_on_a_standby(cluster: &Cluster<'_>) {
    let url = cluster.run(&["db", "url", "main", "--host", "standby.main.internal"]);
    // Only encrypted connections stay on one standby. A plain poll would go to the one without the session.
    let url = url.replace("=disable", "=require");
    let psql = |words: &[&str]| {
        cluster
            .stage
            .at("node-1", &[&["exec", "main/postgres.1", "--", "psql", url.trim(), "-Atc"], words].concat())
    };
    let sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

    std::thread::scope(|scope| {
        let session = scope.spawn(|| psql(&["SELECT pg_sleep(120)"]));
        wait_for("the session", RECOVERED, || match text(&psql(&[sleepers]).stdout).trim() {
            "1" => Ok(()),
            other => Err(other.to_owned()),
        });

        cluster.run(&["db", "password", "main", "--now"]);
        let said = text(&session.join().expect("no panic").stderr);
        assert!(said.contains("terminating connection due to administrator command"), "{said}");
    });
}
