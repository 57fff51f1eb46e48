//! Tests of the pure alert pipeline on the real state machine and scheduler.

mod delivery;
mod errors;
mod rules;
mod services;
mod simulation;
mod tenants;

use super::lifecycle::Tracker;
use super::outbox::{Notification, Outbox, Outcome};
use super::receiver::Receiver;
use super::records::{RECEIVER, RECEIVERS, Records, SILENCE, SILENCES, Silence};
use super::rules::{Certificates, Inputs, Observation, evaluate};
use crate::usage::{History, RecentRequests, RequestTotals};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::World;
use std::time::Duration;

const MINUTE: u64 = 60;
const HOUR: u64 = 3600;

/// A cluster with one leader whose receivers answer at once.
struct Cluster {
    world: World,
    records: Records,
    tracker: Tracker,
    outbox: Outbox,
    /// Steady traffic of every app, in place of the samples in `usage`.
    requests: Option<RequestTotals>,
    usage: History,
    led_for: Duration,
    /// The receivers that refuse deliveries.
    failing: Vec<&'static str>,
    /// The pause that they ask for.
    retry_after: Duration,
    /// They say that their URL was deleted.
    is_gone: bool,
    /// `RECEIVER firing|resolved RULE SUBJECT [APP…]`.
    sent: Vec<String>,
    events: Vec<String>,
    writes: usize,
}

impl Cluster {
    /// Nodes a1, a2, b1 and b2 with 1 GB each, in zones a and b, and the receiver `ops`.
    fn new() -> Self {
        let mut cluster = Self {
            world: World::unchecked(),
            records: Records::default(),
            tracker: Tracker::default(),
            outbox: Outbox::default(),
            requests: None,
            usage: History::default(),
            led_for: Duration::MAX,
            failing: Vec::new(),
            retry_after: Duration::ZERO,
            is_gone: false,
            sent: Vec::new(),
            events: Vec::new(),
            writes: 0,
        };

        let capacity = Resources { cpu_milli: 8000, memory_bytes: 1_000_000_000, disk_bytes: 0 };
        for name in ["a1", "a2", "b1", "b2"] {
            cluster.world.add_node(name, &name[..1], capacity);
        }

        cluster.add_receiver("ops", Receiver::default());
        cluster
    }

    fn set(&mut self, change: SettingChange) {
        assert_eq!(self.world.act(Action::ChangeSettings(vec![change])).result, None);
    }

    fn add_receiver(&mut self, name: &str, receiver: Receiver) {
        let interval_ms = if receiver.interval_ms == 0 { HOUR * 1000 } else { receiver.interval_ms };
        self.set(RECEIVER.set(format!("{RECEIVERS}{name}"), &Receiver { interval_ms, ..receiver }));
    }

    fn silence(&mut self, silence: Silence, seconds: u64) {
        let created_ms = self.world.now.unix_ms;
        let silence = Silence { created_ms, ends_ms: created_ms + seconds * 1000, ..silence };
        self.set(SILENCE.set(format!("{SILENCES}1"), &silence));
    }

    fn start_deploy(&mut self, app: &str, keys: &str) {
        let text = format!("app = \"{app}\"\nimage = \"i\"\n[process.web]\nport = 80\n{keys}");
        let spec = manifest::parse("nodectl.toml", &text).unwrap().spec;
        assert_eq!(self.world.deploy(app, spec, false).result, None);
    }

    fn deploy(&mut self, app: &str, keys: &str) {
        self.start_deploy(app, keys);
        self.settle();
    }

    /// Runs the scheduler and the agents until nothing changes.
    fn settle(&mut self) {
        while self.schedule() | self.world.all_ready() | self.world.all_gone() {}
    }

    fn schedule(&mut self) -> bool {
        let plan = self.world.plan();
        if !plan.changes.is_empty() {
            self.world.apply(&plan);
        }
        !plan.changes.is_empty()
    }

    fn set_node(&mut self, id: u128, status: NodeStatus) {
        assert_eq!(self.world.act(Action::SetNodeStatus { node: NodeId(id), status }).result, None);
        self.settle();
    }

    fn fail_over(&mut self) {
        (self.tracker, self.outbox, self.led_for) = Default::default();
    }

    fn observe(&mut self) -> Vec<Observation> {
        let (state, now, requests) = (&self.world.state, self.world.now, self.requests);
        self.records.refresh(state);
        let mut certificates = Certificates::default();
        certificates.refresh(state);

        let (records, led_for) = (&self.records, self.led_for);
        evaluate(&Inputs {
            state,
            time_since_oom_kill: &|_| None,
            command_reading: &|process| self.usage.command_reading(state, process),
            records,
            certificates: &certificates,
            requests: &|app| match requests {
                Some(totals) => RecentRequests { totals, latest: totals, ..RecentRequests::default() },
                None => self.usage.recent_requests(app),
            },
            findings: self.usage.findings(),
            led_for,
            now,
        })
    }

    /// Advances the time, and returns the notifications that were accepted meanwhile.
    fn run(&mut self, seconds: u64) -> Vec<String> {
        let step = Duration::from_secs(if seconds > HOUR { MINUTE } else { 1 });
        for _ in 0..seconds / step.as_secs() {
            self.world.advance(step);
            self.led_for = self.led_for.saturating_add(step);
            self.step();
        }
        std::mem::take(&mut self.sent)
    }

    fn step(&mut self) {
        let (observed, now) = (self.observe(), self.world.now);
        for _ in 0..super::COMMANDS_PER_TICK_MAX {
            let accepted = self.outbox.unrecorded(&self.records);
            let Some(action) = self.tracker.plan(&self.records, &observed, accepted, now) else { break };
            if let Action::Record { notices, .. } = &action {
                self.events.extend(notices.iter().map(|notice| notice.message.clone()));
            }
            self.writes += 1;
            assert_eq!(self.world.act(action).result, None);
            self.records.refresh(&self.world.state);
            if !self.tracker.has_backlog {
                break;
            }
        }

        for notification in self.outbox.plan(&self.records, now) {
            self.outbox.begin(&notification);
            let outcome = if self.failing.contains(&notification.name.as_str()) {
                Outcome {
                    accepted: 0,
                    error: Some("refused".into()),
                    retry_after: self.retry_after,
                    is_gone: self.is_gone,
                }
            } else {
                self.sent.extend(lines(&notification));
                Outcome { accepted: notification.items.len(), ..Outcome::default() }
            };
            self.report(&Service::Receiver(notification.name.clone()), outcome.error.as_deref());
            self.outbox.finish(&notification.name, outcome, now, 0);
        }
    }

    fn report(&mut self, service: &Service, error: Option<&str>) {
        let (error, now_ms) = (error.map(str::to_owned), self.world.now.unix_ms);
        if let Some(change) = self.world.state.plan_service_report(service, error, now_ms) {
            self.set(change);
        }
    }
}

fn lines(notification: &Notification) -> Vec<String> {
    let name = notification.name.as_str();
    if notification.items.is_empty() {
        return vec![format!("{name} heartbeat")];
    }

    let lines = notification.items.iter().map(|item| {
        let status = if item.alert.is_firing() { "firing" } else { "resolved" };
        let words = [name, status, item.alert.rule.as_str(), item.alert.subject.as_str()];
        words.into_iter().chain(item.affected.iter().map(String::as_str)).collect::<Vec<_>>().join(" ")
    });
    lines.collect()
}

const NOTHING: [&str; 0] = [];
