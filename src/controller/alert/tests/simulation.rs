//! A seeded simulation of the alert loop with leader changes, lost and late commands, and receivers
//! that refuse, hang, or accept a delivery without confirming it.

use super::Cluster;
use crate::alert::outbox::{Notification, Outcome};
use crate::alert::receiver::Receiver;
use crate::alert::records::Alert;
use crate::alert::rules::Observation;
use nodectl_model::command::Action;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SEEDS: u64 = 40;
const PROBLEMS: usize = 8;
/// `ops` is always healthy.
const RECEIVERS: [&str; 3] = ["ops", "flaky", "slow"];

#[test]
fn every_alert_is_delivered_and_resolved_despite_faults() {
    let (mut failovers, mut transitions, mut duplicates) = (0, 0, 0);
    for seed in 0..SEEDS {
        let simulation = Simulation::run(seed, true);
        failovers += simulation.failovers;
        transitions += simulation.transitions;
        duplicates += simulation.duplicates;
    }
    println!("{failovers} leader changes, {transitions} transitions, {duplicates} duplicates");
    assert!(failovers > 500 && transitions > 1000 && duplicates > 0, "the faults had too little effect");
}

#[test]
fn nothing_is_delivered_twice_without_faults() {
    for seed in 0..SEEDS / 4 {
        assert_eq!(Simulation::run(seed, false).duplicates, 0, "seed {seed}");
    }
}

struct Simulation {
    seed: u64,
    random: u64,
    has_faults: bool,
    cluster: Cluster,
    problems: [bool; PROBLEMS],
    /// Deliveries with the seconds until their result.
    in_flight: Vec<(u64, Notification)>,
    /// Commands whose proposer gave up, and which may still be applied.
    late: Vec<Action>,
    /// By receiver and alert: the start of the occurrence that it last heard of, and whether it fired.
    known: BTreeMap<(String, String), (u64, bool)>,
    ever_fired: BTreeSet<String>,
    /// By alert: whether its last event said "firing".
    announced: BTreeMap<String, bool>,
    /// The seconds since the last leader change or lost command.
    calm: u64,
    failovers: u64,
    transitions: u64,
    duplicates: u64,
}

impl Simulation {
    fn run(seed: u64, has_faults: bool) -> Self {
        let mut cluster = Cluster::new();
        for name in RECEIVERS {
            cluster.add_receiver(name, Receiver::default());
        }

        let mut simulation = Self {
            seed,
            random: seed,
            has_faults,
            cluster,
            problems: [false; PROBLEMS],
            in_flight: Vec::new(),
            late: Vec::new(),
            known: BTreeMap::new(),
            ever_fired: BTreeSet::new(),
            announced: BTreeMap::new(),
            calm: 0,
            failovers: 0,
            transitions: 0,
            duplicates: 0,
        };

        for _ in 0..600 {
            if simulation.one_in(5) {
                let problem = simulation.below(PROBLEMS as u64) as usize;
                simulation.problems[problem] ^= true;
            }
            simulation.step();
        }

        simulation.has_faults = false;
        simulation.converge();
        simulation.problems = [false; PROBLEMS];
        simulation.converge();

        simulation
    }

    /// Every receiver learns the true state of every alert that ever fired, and then writes stop.
    fn converge(&mut self) {
        (0..120).for_each(|_| self.step());
        let firing: BTreeSet<String> = self.observations().into_iter().map(|found| found.alert.id).collect();
        for id in self.ever_fired.union(&firing) {
            for name in RECEIVERS {
                assert_eq!(
                    self.believes(name, id),
                    Some(firing.contains(id)),
                    "seed {}: {name} about {id}",
                    self.seed
                );
            }
        }

        let index = self.cluster.world.state.index;
        (0..15).for_each(|_| self.step());
        assert_eq!(self.cluster.world.state.index, index, "seed {}: writes without a transition", self.seed);
    }

    fn step(&mut self) {
        self.cluster.world.advance(Duration::from_secs(1));
        self.calm += 1;
        if self.fault(30) {
            self.fail_over();
        }

        if !self.late.is_empty() && self.one_in(3) {
            let action = self.late.remove(0);
            self.apply(action);
            self.calm = 0;
        }

        self.finish_deliveries();
        self.record();
        let Cluster { world, records, outbox, .. } = &mut self.cluster;
        records.refresh(&world.state);

        for notification in outbox.plan(records, world.now) {
            self.cluster.outbox.begin(&notification);
            let seconds = if notification.name == "slow" && self.has_faults { 14 } else { 1 };
            self.in_flight.push((seconds, notification));
        }
        self.check_healthy_receiver();
    }

    fn record(&mut self) {
        let observed = self.observations();
        let Cluster { world, records, tracker, outbox, .. } = &mut self.cluster;
        records.refresh(&world.state);

        let Some(action) = tracker.plan(records, &observed, outbox.unrecorded(records), world.now) else {
            return;
        };
        if !self.fault(8) {
            return self.apply(action);
        }

        self.calm = 0;
        if self.one_in(2) {
            self.late.push(action);
        }
    }

    /// Each transition has exactly one event.
    fn apply(&mut self, action: Action) {
        let Action::Record { notices, .. } = action.clone() else { unreachable!() };
        if self.cluster.world.act(action).result.is_some() {
            return;
        }

        for notice in notices {
            let is_firing = notice.message.contains("is firing");
            let was_firing = self.announced.insert(notice.target.clone(), is_firing).unwrap_or(false);
            assert_ne!(was_firing, is_firing, "seed {}: a second event {:?}", self.seed, notice.message);
            self.ever_fired.insert(Alert::id_of("node-down", None, &notice.target));
            self.transitions += 1;
        }
    }

    fn fail_over(&mut self) {
        for (_, notification) in std::mem::take(&mut self.in_flight) {
            if self.one_in(2) {
                self.receive(&notification, notification.items.len());
            }
        }
        self.cluster.fail_over();
        self.failovers += 1;
        self.calm = 0;
    }

    fn finish_deliveries(&mut self) {
        for (seconds, notification) in std::mem::take(&mut self.in_flight) {
            if seconds > 1 {
                self.in_flight.push((seconds - 1, notification));
                continue;
            }

            let count = notification.items.len();
            let mut outcome = Outcome { accepted: count, ..Outcome::default() };
            let mut received = count;
            if notification.name != "ops" && self.fault(2) {
                outcome = Outcome {
                    accepted: self.below(count as u64) as usize,
                    error: Some("failed".into()),
                    ..Outcome::default()
                };
                received = outcome.accepted + self.below(2) as usize;
            }

            self.receive(&notification, received);
            let random = self.below(u64::MAX);
            self.cluster.outbox.finish(&notification.name, outcome, self.cluster.world.now, random);
        }
    }

    /// A receiver never hears of an older state after a newer one.
    fn receive(&mut self, notification: &Notification, count: usize) {
        for item in &notification.items[..count] {
            let news = (item.alert.started_ms, item.alert.is_firing());
            let before = self.known.insert((notification.name.clone(), item.alert.id.clone()), news);
            let order = |(started_ms, is_firing): (u64, bool)| (started_ms, !is_firing);
            assert!(before.map(order) <= Some(order(news)), "seed {}: {news:?} after {before:?}", self.seed);
            self.duplicates += u64::from(before == Some(news));
        }
    }

    /// The other receivers' faults never delay the healthy one.
    fn check_healthy_receiver(&self) {
        let now_ms = self.cluster.world.now.unix_ms;
        for alert in self.cluster.records.alerts.values() {
            if self.calm >= 4 && now_ms >= alert.resolved_ms.unwrap_or(alert.started_ms) + 4000 {
                assert_eq!(
                    self.believes("ops", &alert.id),
                    Some(alert.is_firing()),
                    "seed {}: {alert:?}",
                    self.seed
                );
            }
        }
    }

    fn believes(&self, receiver: &str, id: &str) -> Option<bool> {
        self.known.get(&(receiver.to_owned(), id.to_owned())).map(|(_, is_firing)| *is_firing)
    }

    fn observations(&self) -> Vec<Observation> {
        let observe = |number: usize| Observation {
            alert: Alert::new("node-down", None, &format!("node-{number}"), "it is down"),
            delay: Duration::from_secs(number as u64),
        };
        (0..PROBLEMS).filter(|number| self.problems[*number]).map(observe).collect()
    }

    fn fault(&mut self, odds: u64) -> bool {
        self.has_faults && self.one_in(odds)
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    /// SplitMix64.
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}
