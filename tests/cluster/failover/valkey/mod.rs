//! Valkey on three nodes under faults and planned operations. A fault may cost its last writes, for a stated time.
//! A planned operation may cost none, and nothing may change what an earlier check has seen.

mod history;
pub mod queue;

use super::cluster::{RECOVERED, member_processes};
use super::memory_disks;
use crate::harness::{signal, wait_for};
use crate::stage::with_nodes_on;
use queue::Queue;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// A primary refuses writes after two seconds without an acknowledgement.
const PARTITION_LOSS_MAX: Duration = Duration::from_secs(3);
const POWER_CUT_LOSS_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    /// The machine returns with an empty volume.
    Wipe,
    /// The machine returns with an earlier copy of its volume.
    Rollback,
    /// The machine stands still, as a paused VM does.
    Freeze,
    Partition,
    /// The machine still receives.
    OneWay,
    /// Only the member's container dies, and is restarted.
    Crash,
    /// Only the member's container stands still.
    Hang,
}

const FAULTS: [Fault; 8] = [
    Fault::PowerCut,
    Fault::Wipe,
    Fault::Rollback,
    Fault::Freeze,
    Fault::Partition,
    Fault::OneWay,
    Fault::Crash,
    Fault::Hang,
];

#[test]
#[ignore = "long: just test-full"]
fn queue_survives_the_machine_of_its_primary() {
    let Some(image) = queue::image() else { return };
    with_nodes_on(3, &[], memory_disks, move |stage, _| {
        let mut queue = Queue::create(stage, &image, &[]);
        assert_eq!(queue.verify(), Duration::ZERO);

        let primary = queue.wait_until_ready();
        Fault::PowerCut.strike(&queue, &primary, Duration::ZERO);
        // On a busy machine, only the primary's own limit is certain.
        let loss = queue.verify();
        assert!(loss < PARTITION_LOSS_MAX, "{loss:?}");

        let trash = queue.run(&["volume", "ls", "--deleted"]);
        assert!(trash.contains("queue/data.") && trash.contains(&primary), "{trash}");
    });
}

/// `NODECTL_FAILOVER_SEED` chooses the faults and their targets, and `NODECTL_FAILOVERS` is their number.
#[test]
#[ignore = "long: just test-full"]
fn seeded_faults_lose_only_the_last_writes() {
    let Some(image) = queue::image() else { return };
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<usize>().expect("a number"));
    let mut seed = number("NODECTL_FAILOVER_SEED").unwrap_or(1) as u64;
    let rounds = number("NODECTL_FAILOVERS").unwrap_or(2 * FAULTS.len());

    with_nodes_on(3, &[], memory_disks, move |stage, _| {
        let mut queue = Queue::create(stage, &image, &[]);
        let mut below = |limit: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) as usize % limit
        };

        let mut remaining = Vec::new();
        for _ in 0..rounds {
            if remaining.is_empty() {
                remaining = FAULTS.to_vec();
            }
            let fault = remaining.swap_remove(below(remaining.len()));
            let primary = queue.wait_until_ready();
            let node = if below(3) == 0 { queue.nodes[below(3)].clone() } else { primary.clone() };
            let is_leader = queue.stage.leader() == node;

            let outage = fault.strike(&queue, &node, Duration::from_secs(below(6) as u64));
            let loss = queue.verify();
            let is_primary = node == primary;
            eprintln!(
                "{fault:?}, primary {is_primary}, leader {is_leader}: {outage:.2?} down, {loss:.2?} lost"
            );
            assert!(loss < fault.loss_max(), "{fault:?} of {node} lost {loss:?}");
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn operations_lose_no_write() {
    let Some(image) = queue::image() else { return };
    with_nodes_on(3, &[], memory_disks, move |stage, _| {
        let mut queue = Queue::create(stage, &image, &["--members", "1"]);
        queue.run(&["db", "connect", "queue", "SET", "early", "kept"]);
        assert!(queue.run(&["status", "queue"]).contains("has one member, so the loss of"));

        for command in [
            "db resize queue --members 3",
            "db switchover queue",
            "db resize queue --memory 300MB",
            "app stop queue; app start queue",
        ] {
            for words in command.split("; ") {
                queue.run(&words.split(' ').collect::<Vec<_>>());
            }
            assert_eq!(queue.verify(), Duration::ZERO, "{command}");
        }

        // The node stops with its containers, and the stage starts it again.
        let stopped = queue.wait_until_ready();
        let process = queue.stage.process_of(&stopped);
        signal(process, libc::SIGINT);
        wait_for("the node to stop", RECOVERED, || {
            if Path::new(&format!("/proc/{process}")).exists() { Err("it runs".into()) } else { Ok(()) }
        });
        assert_eq!(queue.verify(), Duration::ZERO);
        assert_ne!(queue.wait_until_ready(), stopped);

        backup_of_a_former_primary_replaces_the_data_of_all(&queue);
        queue.run(&["db", "resize", "queue", "--members", "1"]);
        assert_eq!(queue.run(&["db", "connect", "queue", "GET", "early"]), "kept\n");
    });
}

fn backup_of_a_former_primary_replaces_the_data_of_all(queue: &Queue<'_>) {
    queue.run(&["backups", "run", "queue"]);
    queue.run(&["db", "switchover", "queue"]);
    queue.wait_until_ready();
    queue.run(&["backups", "run", "queue"]);
    queue.run(&["db", "switchover", "queue"]);
    queue.wait_until_ready();
    let listed = queue.run(&["backups", "show", "queue"]);
    assert!(listed.contains("standby") && !listed.contains("opted-out"), "{listed}");

    queue.run(&["db", "connect", "queue", "SET", "early", "replaced"]);
    queue.run(&["backups", "restore", "queue", "--yes"]);
    for _ in 0..2 {
        queue.wait_until_ready();
        assert_eq!(queue.run(&["db", "connect", "queue", "GET", "early"]), "kept\n");
        queue.run(&["db", "switchover", "queue"]);
    }
}

impl Fault {
    fn loss_max(self) -> Duration {
        match self {
            Fault::PowerCut | Fault::Wipe | Fault::Rollback | Fault::Crash => POWER_CUT_LOSS_MAX,
            Fault::Freeze | Fault::Partition | Fault::OneWay | Fault::Hang => PARTITION_LOSS_MAX,
        }
    }

    /// Heals the fault `lingering` after writes have resumed. Returns the time until they did.
    fn strike(self, queue: &Queue<'_>, node: &str, lingering: Duration) -> Duration {
        let stage = queue.stage;
        let data = queue.data(node);
        let earlier = stage.data.join("earlier");
        let tag = stage.tag(node);
        let signal_member = |number| member_processes(&tag).into_iter().for_each(|pid| signal(pid, number));

        if matches!(self, Fault::Rollback) {
            replace_directory(&earlier, &data);
            std::thread::sleep(Duration::from_secs(2));
        }
        match self {
            Fault::PowerCut | Fault::Wipe | Fault::Rollback => stage.chaos(&format!("kill {node}")),
            Fault::Freeze => stage.chaos(&format!("pause --machine {node}")),
            Fault::Partition => stage.chaos(&format!("partition {node}")),
            Fault::OneWay => stage.chaos(&format!("partition --one-way {node}")),
            Fault::Crash => signal_member(libc::SIGKILL),
            Fault::Hang => signal_member(libc::SIGSTOP),
        }
        // A primary that is cut off still serves its own node for a moment.
        let is_cut_off = matches!(self, Fault::Partition | Fault::OneWay);
        let serves_for = if is_cut_off { Duration::from_millis(2300) } else { Duration::ZERO };
        let outage = serves_for + queue.wait_for_write(Instant::now() + serves_for);
        std::thread::sleep(lingering);

        match self {
            Fault::Wipe => std::fs::remove_dir_all(data.join("appendonlydir")).expect("it has a log"),
            Fault::Rollback => replace_directory(&data, &earlier),
            _ => {}
        }
        match self {
            Fault::PowerCut | Fault::Wipe | Fault::Rollback => stage.chaos(&format!("restart {node}")),
            Fault::Freeze => stage.chaos(&format!("resume {node}")),
            Fault::Partition | Fault::OneWay => stage.chaos("heal"),
            Fault::Crash => {}
            Fault::Hang => signal_member(libc::SIGCONT),
        }
        outage
    }
}

fn replace_directory(target: &Path, source: &Path) {
    let script = r#"rm -rf "$0" && cp -a "$1" "$0""#;
    assert!(Command::new("sh").args(["-c", script]).arg(target).arg(source).status().unwrap().success());
}
