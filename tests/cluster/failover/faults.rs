//! The faults that a database must survive, alone and in combination.

use super::cluster::{Cluster, RECOVERED, member_processes};
use crate::harness::signal;
use nodectl_model::database::roles::{Phase, Roles};
use std::time::{Duration, Instant};

/// Long enough for every timer of a failover to run out.
const OUTAGE: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The machine dies.
    Kill,
    /// The machine stands still, as a paused VM does.
    Freeze,
    Partition,
    /// The machine still receives.
    OneWay,
    /// Only the member's container dies, and is restarted.
    Crash,
    /// Only the member's container stands still.
    Hang,
    /// The machine dies, and returns with an empty volume.
    Wipe,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Primary,
    Standby,
    /// The primary, on the node of the Raft leader.
    PrimaryAndLeader,
}

#[derive(Clone, Copy, Debug)]
pub enum Scenario {
    Single(Fault, Target),
    /// The primary hangs. Once the failover has reached the phase, the fault hits the winner, or a standby if there
    /// is none yet.
    AfterStep(Phase, Fault),
    /// The new primary fails as soon as it has acknowledged a commit.
    TwoInARow(Fault),
    /// The primary and one standby cannot reach each other.
    Split,
    /// The machines of the primary and of one standby die.
    LoseTwo,
}

pub const FAULTS: [Fault; 7] =
    [Fault::Kill, Fault::Freeze, Fault::Partition, Fault::OneWay, Fault::Crash, Fault::Hang, Fault::Wipe];

impl Scenario {
    /// Every combination.
    pub fn all() -> Vec<Self> {
        let mut all = vec![Self::Split, Self::LoseTwo];
        for fault in FAULTS {
            all.extend(
                [Target::Primary, Target::Standby, Target::PrimaryAndLeader]
                    .map(|it| Self::Single(fault, it)),
            );
            // Together with the first primary, a wiped disk would be two losses.
            if fault != Fault::Wipe {
                let steps = [Phase::Fencing, Phase::Promoting, Phase::Syncing, Phase::Opening];
                all.extend(steps.map(|phase| Self::AfterStep(phase, fault)));
                all.push(Self::TwoInARow(fault));
            }
        }
        all
    }

    /// Begins and ends with a whole database.
    pub fn run(self, cluster: &Cluster<'_>) {
        let primary = cluster.wait_until_whole();
        let [standby, other] = cluster.others(&primary);
        let started = Instant::now();

        match self {
            Self::Single(fault, target) => {
                let node = match target {
                    Target::Primary => primary,
                    Target::Standby => standby,
                    Target::PrimaryAndLeader => {
                        let leader = cluster.stage.leader();
                        cluster.run(&["db", "switchover", "main", "--to", &leader]);
                        cluster.wait_until_whole()
                    }
                };
                fault.inject(cluster, &node);
                cluster.wait_for_commit(Instant::now());
                fault.heal(cluster, &node);
            }
            Self::AfterStep(phase, fault) => {
                let epoch = stored_roles(cluster, &standby).expect("it has roles").version.epoch;
                Fault::Hang.inject(cluster, &primary);
                let roles = wait_for_phase(cluster, [&standby, &other], epoch, phase);
                let is_winner = roles
                    .primary
                    .is_some_and(|it| cluster.volume(&other).ends_with(format!("data.{}", it.slot)));
                let node = if is_winner { other } else { standby };

                // A chaos command takes longer than a step, so the member is held until it has had its effect.
                Fault::Hang.inject(cluster, &node);
                fault.inject(cluster, &node);
                if matches!(fault, Fault::Partition | Fault::OneWay) {
                    Fault::Hang.heal(cluster, &node);
                }
                outlast(cluster, &primary, fault, &node);
            }
            Self::TwoInARow(fault) => {
                Fault::Hang.inject(cluster, &primary);
                cluster.wait_for_commit(Instant::now());
                let slot =
                    stored_roles(cluster, &standby).and_then(|roles| roles.primary).expect("a primary").slot;
                let node =
                    if cluster.volume(&standby).ends_with(format!("data.{slot}")) { standby } else { other };
                fault.inject(cluster, &node);
                outlast(cluster, &primary, fault, &node);
            }
            Self::Split => {
                cluster.stage.chaos(&format!("partition {primary} from {standby}"));
                std::thread::sleep(OUTAGE);
                cluster.wait_for_commit(Instant::now());
                cluster.stage.chaos("heal");
            }
            Self::LoseTwo => {
                cluster.stage.chaos(&format!("kill {primary} {standby}"));
                let lost_at = Instant::now();
                std::thread::sleep(OUTAGE);
                let commits = cluster.checker.commits();
                assert!(
                    commits.iter().all(|commit| commit.sent_at < lost_at),
                    "one member acknowledged alone"
                );

                cluster.stage.chaos(&format!("restart {standby}"));
                cluster.wait_for_commit(Instant::now());
                cluster.stage.chaos(&format!("restart {primary}"));
            }
        }

        cluster.wait_until_whole();
        cluster.verify();
        eprintln!(
            "{self:?}: {:.1?}, {} changes of primary so far",
            started.elapsed(),
            cluster.checker.primary_changes()
        );
    }
}

/// The first primary wakes while a second member is out, which is when it could do most harm.
fn outlast(cluster: &Cluster<'_>, first_primary: &str, fault: Fault, node: &str) {
    Fault::Hang.heal(cluster, first_primary);
    std::thread::sleep(OUTAGE);
    fault.heal(cluster, node);
    Fault::Hang.heal(cluster, node);
}

impl Fault {
    pub fn inject(self, cluster: &Cluster<'_>, node: &str) {
        match self {
            Fault::Kill | Fault::Wipe => cluster.stage.chaos(&format!("kill {node}")),
            Fault::Freeze => cluster.stage.chaos(&format!("pause --machine {node}")),
            Fault::Partition => cluster.stage.chaos(&format!("partition {node}")),
            Fault::OneWay => cluster.stage.chaos(&format!("partition --one-way {node}")),
            Fault::Crash => signal_member(cluster, node, libc::SIGKILL),
            Fault::Hang => signal_member(cluster, node, libc::SIGSTOP),
        }
    }

    pub fn heal(self, cluster: &Cluster<'_>, node: &str) {
        if self == Fault::Wipe {
            let volume = cluster.volume(node).join("data");
            std::fs::remove_dir_all(volume.join("pgdata")).expect("it has data");
            std::fs::remove_file(volume.join("member.json")).expect("it has a record");
        }

        match self {
            Fault::Kill | Fault::Wipe => cluster.stage.chaos(&format!("restart {node}")),
            Fault::Freeze => cluster.stage.chaos(&format!("resume {node}")),
            Fault::Partition | Fault::OneWay => cluster.stage.chaos("heal"),
            Fault::Crash => {}
            Fault::Hang => signal_member(cluster, node, libc::SIGCONT),
        }
    }
}

/// Twice, for a process that was forked meanwhile.
fn signal_member(cluster: &Cluster<'_>, node: &str, number: i32) {
    let tag = cluster.stage.tag(node);
    for _ in 0..2 {
        member_processes(&tag).into_iter().for_each(|pid| signal(pid, number));
    }
}

fn stored_roles(cluster: &Cluster<'_>, node: &str) -> Option<Roles> {
    let record = std::fs::read_to_string(cluster.volume(node).join("data/member.json")).ok()?;
    let mut record: serde_json::Value = serde_json::from_str(record.trim_end()).ok()?;
    serde_json::from_value(record["roles"].take()).ok()
}

/// Waits until one of the nodes has stored this phase of a later epoch, or has passed it.
fn wait_for_phase(cluster: &Cluster<'_>, nodes: [&str; 2], epoch: u64, phase: Phase) -> Roles {
    let deadline = Instant::now() + Duration::from_secs(RECOVERED);
    loop {
        let mut stored = nodes.into_iter().filter_map(|node| stored_roles(cluster, node));
        if let Some(roles) =
            stored.find(|roles| roles.version.epoch > epoch && roles.phase as u8 >= phase as u8)
        {
            return roles;
        }
        assert!(Instant::now() < deadline, "the failover did not reach {phase:?}");
        std::thread::sleep(Duration::from_millis(3));
    }
}
