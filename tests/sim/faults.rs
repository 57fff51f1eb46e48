//! The faults that are injected until the healing phase.

use crate::world::{MachineEvent, World, WorldEvent};
use nodectl_model::instance::Exit;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Faults {
    /// Whether this run has faults at all.
    pub are_on: bool,
    pub pace_ms: u64,
    /// When everything heals.
    pub end_at: u64,
    pub is_over: bool,
    /// Messages are slow until this fault ends.
    pub is_slow: bool,
    /// Pairs between which packets are lost one way.
    pub cut: BTreeSet<(usize, usize)>,
    partition: u64,
}

impl Faults {
    pub fn is_harsh(&self) -> bool {
        self.are_on && !self.is_over
    }
}

impl World {
    pub fn strike(&mut self) {
        if self.faults.is_over || !self.faults.are_on {
            return;
        }

        let pace = self.faults.pace_ms;
        let delay = self.rng.range(pace / 4, pace * 2);
        self.later(delay, WorldEvent::Fault);
        if self.has_late_leases() {
            if self.faults.partition == 0 {
                self.cut_off_exclusive();
            }
            return;
        }
        if self.rng.chance(150) && self.cut_off_exclusive() {
            return;
        }

        let node = self.rng.below(self.nodes.len() as u64) as usize;
        match self.rng.below(100) {
            0..16 => self.crash_process(node),
            16..24 => self.crash_machine(node),
            24..28 => self.crash_zone(node),
            28..38 => self.pause(node),
            38..52 => self.part(node),
            52..56 => self.cut_one_way(node),
            56..59 => {
                self.cover("slow links");
                self.faults.is_slow = !self.faults.is_slow;
            }
            59..68 => self.upset_clock(node),
            68..84 => {
                if let Some((node, key)) = self.any_container() {
                    self.cover("a container crashed");
                    let exit = if self.rng.chance(500) { Exit::Signal(11) } else { Exit::ShimLost };
                    self.machine(node, 0, MachineEvent::Exit { key, exit });
                }
            }
            84..92 => {
                if let Some((node, key)) = self.any_container() {
                    self.cover("a container was sick for a while");
                    let until = self.now + self.rng.range(1000, 40_000);
                    if let Some(container) = self.nodes[node].containers.get_mut(&key) {
                        container.sick_until = until;
                    }
                }
            }
            _ => {
                // All at once, as a power cut of a building or an upgrade would.
                self.cover("all processes were restarted at once");
                for node in 0..self.nodes.len() {
                    self.crash_process(node);
                }
            }
        }
    }

    fn crash_process(&mut self, node: usize) {
        if !self.nodes[node].is_up() {
            return;
        }

        self.cover("a node process crashed");
        self.kill_process(node);
        let delay = match self.rng.chance(700) {
            true => self.rng.range(20, 1500),
            false => self.rng.range(2000, 25_000),
        };
        self.later(delay, WorldEvent::StartProcess { node });
    }

    fn crash_machine(&mut self, node: usize) {
        self.cover("a machine crashed");
        self.cut_power(node);
        let delay = self.rng.range(500, 30_000);
        self.later(delay, WorldEvent::Boot { node });
    }

    fn crash_zone(&mut self, node: usize) {
        self.cover("a zone was lost");
        let zone = self.nodes[node].zone.clone();
        for node in 0..self.nodes.len() {
            if self.nodes[node].zone == zone {
                self.crash_machine(node);
            }
        }
    }

    fn pause(&mut self, node: usize) {
        if !self.nodes[node].is_awake() {
            return;
        }
        self.cover("a node process was paused");
        self.note(|| format!("node-{} is paused", node + 1));
        self.nodes[node].is_paused = true;
        let delay = self.rng.range(300, 30_000);
        self.later(delay, WorldEvent::Resume { node });
    }

    fn part(&mut self, node: usize) {
        self.cover("a partition");
        let zone = self.nodes[node].zone.clone();
        let kind = self.rng.below(3);
        for other in 0..self.nodes.len() {
            let away = match kind {
                0 => other == node,
                1 => self.nodes[other].zone == zone,
                _ => self.rng.chance(500),
            };
            self.nodes[other].side = u32::from(away);
        }

        self.note(|| "partition".into());
        self.faults.partition += 1;
        let partition = self.faults.partition;

        // Now and then long enough for an exclusive process to be replaced on the other side.
        let longest = if self.rng.chance(300) { 60_000 } else { 25_000 };
        let delay = self.rng.range(500, longest);
        self.later(delay, WorldEvent::Mend { partition });
    }

    /// A node that runs what must never run twice is away for long enough that it is replaced: cut
    /// off from all, or unheard by the leader alone.
    fn cut_off_exclusive(&mut self) -> bool {
        let runs = |node: &crate::node::Node| {
            node.containers.values().any(|c| c.lease.is_some() && c.exit.is_none())
        };
        let running: Vec<usize> = (0..self.nodes.len()).filter(|n| runs(&self.nodes[*n])).collect();
        let Some(node) = self.rng.pick(&running).copied() else { return false };
        let Some(leader) = self.log.leader.filter(|leader| *leader != node) else { return false };

        // A server that does not reach its leader can't ask anybody else.
        if self.nodes[node].server.is_none() && self.rng.chance(300) {
            self.cover("a node with an exclusive process was unheard by the leader alone");
            self.faults.cut.insert((node, leader));
        } else {
            self.cover("a node with an exclusive process was cut off");
            // The answer to its last question is on its way for long.
            if self.talks(node, leader) {
                self.answer_late(node, leader);
            }
            self.nodes[node].side = 1;
        }

        self.note(|| format!("node-{} is cut off with something exclusive", node + 1));
        self.faults.partition += 1;
        let partition = self.faults.partition;
        let delay = self.rng.range(30_000, 60_000);
        self.later(delay, WorldEvent::Mend { partition });

        true
    }

    fn cut_one_way(&mut self, node: usize) {
        self.cover("packets were lost one way");
        for other in 0..self.nodes.len() {
            if other != node && self.rng.chance(600) {
                self.faults.cut.insert((node, other));
            }
        }

        self.faults.partition += 1;
        let partition = self.faults.partition;
        let longest = if self.rng.chance(300) { 60_000 } else { 15_000 };
        let delay = self.rng.range(500, longest);
        self.later(delay, WorldEvent::Mend { partition });
    }

    pub fn end_partition(&mut self, partition: u64) {
        if partition == self.faults.partition {
            self.join();
        }
    }

    fn join(&mut self) {
        self.faults.cut.clear();
        self.nodes.iter_mut().for_each(|node| node.side = 0);
    }

    /// Half of the time just after something on the node has ended, and waits for its next start.
    fn upset_clock(&mut self, node: usize) {
        let Some((node, key)) = self.any_container().filter(|_| self.rng.chance(500)) else {
            return self.jump_clock(node);
        };
        self.machine(node, 0, MachineEvent::Exit { key, exit: Exit::Signal(11) });
        self.later(500, WorldEvent::JumpClock { node });
    }

    pub fn jump_clock(&mut self, node: usize) {
        self.cover("a clock jumped");
        let jump = match self.rng.chance(500) {
            true => self.rng.range(600_000, 3_600_000) as i64,
            false => self.rng.range(0, 4000) as i64,
        };
        let off = if self.rng.chance(500) { jump } else { -jump };

        // A minority of the servers at a time, as with the cluster's median of clocks.
        let wrong =
            self.servers().filter(|n| *n != node && self.nodes[*n].clock_off_ms.abs() > 10_000).count();
        let servers = self.servers().count();
        if self.nodes[node].server.is_none() || off.abs() < 10_000 || (wrong + 1) * 2 < servers {
            self.note(|| format!("the clock of node-{} is off by {off} ms", node + 1));
            self.nodes[node].clock_off_ms = off;
        }
    }

    /// The end of all faults: power, processes, network. Clocks stay as wrong as they are.
    pub fn heal(&mut self) {
        self.note(|| "everything heals".into());
        self.faults.is_over = true;
        self.faults.is_slow = false;
        self.join();

        for node in 0..self.nodes.len() {
            self.boot(node);
            self.resume(node);
            self.start_process(node);
            let containers = self.nodes[node].containers.values_mut();
            containers.for_each(|container| container.sick_until = 0);
        }
    }
}
