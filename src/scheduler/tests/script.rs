//! The scenario script language: one command per line, followed by its output lines, each prefixed with `| `.
//! See `testdata/README.md`.

use super::script_stages;
use crate::explain;
use crate::placement::refusal::Amounts;
use crate::plan::{MAX_CHANGES, Plan};
use crate::simulate::{self, What};
use crate::testing::{World, key};
use crate::volume_move;
use nodectl_model::app::membership::Membership;
use nodectl_model::app::volume::{Mount, Source, VolumeKey};
use nodectl_model::app::{AppSpec, Check, DeployPolicy, ProcessSpec, Share, Strategy};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, ChangeKind, Outcome};
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber, Zone};
use nodectl_model::instance::{Desired, Exit};
use nodectl_model::reason::{Message, Topic};
use nodectl_model::resources::Resources;
use std::collections::BTreeMap;
use std::time::Duration;

pub struct Script {
    pub(crate) world: World,
    /// Kept by `keep`, to be applied late.
    kept: Option<Plan>,
    out: Vec<String>,
}

/// Runs one scenario, and returns its commands interleaved with their output.
pub fn run(commands: &[&str]) -> Vec<String> {
    let mut script = Script { world: World::new(), kept: None, out: Vec::new() };
    let mut text = Vec::new();
    for command in commands {
        text.push((*command).to_owned());
        if !command.trim().is_empty() && !command.starts_with('#') {
            script.command(command);
        }
        text.extend(
            script
                .out
                .drain(..)
                .flat_map(|shown| shown.lines().map(|line| format!("| {line}")).collect::<Vec<_>>()),
        );
    }

    text
}

impl Script {
    pub(crate) fn show(&mut self, line: impl Into<String>) {
        self.out.push(line.into());
    }

    fn command(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let rest = &words[1..];
        match (words[0], rest) {
            ("node", [name, settings @ ..]) => self.node(name, settings),
            ("deploy", [app, settings @ ..]) => self.deploy(app, settings),
            ("scale", [app, counts @ ..]) => {
                let count = |word: &&str| {
                    let (process, count) = pair(word);
                    (process_name(process), number(count) as u32)
                };
                let counts = counts.iter().map(count).collect();
                self.act(Action::Scale { app: key(app), counts });
            }
            ("resume-scaling", [app, process]) => {
                self.act(Action::ResumeAutoscaling { app: key(app), processes: vec![process_name(process)] });
            }
            ("restart", [target]) => {
                let (app, process, slot) = split_name(target);
                self.act(Action::Restart { app: key(app), process: process.map(process_name), slot });
            }
            ("stop", [app]) => self.act(Action::SetStopped { app: key(app), stopped: true }),
            ("start", [app]) => self.act(Action::SetStopped { app: key(app), stopped: false }),
            ("remove-all", [app]) => self.act(Action::RemoveApp { app: key(app), volumes: true }),
            ("remove", [app]) => self.act(Action::RemoveApp { app: key(app), volumes: false }),
            ("rollback", [app, number]) => {
                let release = ReleaseNumber(self::number(number));
                self.act(Action::Rollback { app: key(app), release, force: false });
            }
            ("cancel" | "abort", [app]) => self.act(Action::CancelDeployment { app: key(app) }),
            ("cordon" | "uncordon", [name]) => self.mode(name, Some(words[0] == "cordon"), None),
            ("drain" | "undrain", [name]) => self.mode(name, None, Some(words[0] == "drain")),
            ("drain", [name, settings @ ..]) => {
                let settings = map(settings);
                let seconds = settings.get("deadline").map(|s| number(s.trim_end_matches('s')));
                let drain_deadline = seconds.map(|s| self.world.now.saturating_add(Duration::from_secs(s)));
                let drain_parallel = settings.get("parallel").map(|n| number(n) as u32);
                let node = self.node_id(name);
                self.act(Action::SetNodeMode {
                    node,
                    cordoned: None,
                    draining: Some(true),
                    drain_deadline,
                    drain_parallel,
                });
            }
            ("label", [name, labels @ ..]) => {
                let set = map(labels).into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
                let node = self.node_id(name);
                self.act(Action::LabelNode { node, set, remove: Vec::new() });
            }
            ("volume-rm", [app, name]) => {
                self.act(Action::RemoveVolume { app: key(app), name: (*name).to_owned(), slot: None });
            }
            ("may-move", [volume, node]) => self.may_move(volume, node),
            ("remove-node", [name]) => {
                self.act(Action::RemoveNode { node: self.node_id(name), leaving: false })
            }
            ("down" | "up", [name]) => {
                let status = if words[0] == "up" { NodeStatus::Up } else { NodeStatus::Down };
                let node = self.node_id(name);
                self.act(Action::SetNodeStatus { node, status });
            }
            ("stopping" | "lost", [name]) => self.explain_absence(name, words[0] == "lost"),
            ("advance", [seconds]) => {
                self.world.advance(Duration::from_secs(number(seconds.trim_end_matches('s'))));
            }
            ("ready", ["all"]) => {
                self.world.all_ready();
            }
            ("gone", ["all"]) => {
                self.world.all_gone();
            }
            ("ready", [name]) => {
                let id = self.instance(name, Desired::Run);
                self.world.make_ready(id);
            }
            ("unready", [name, reason @ ..]) => {
                let id = self.instance(name, Desired::Run);
                self.world.make_unready(id, &reason.join(" "));
            }
            ("gone", [name]) => {
                let id = self.instance(name, Desired::Stop);
                self.world.make_gone(id);
            }
            ("vanish", [name]) => {
                let id = self.instance(name, Desired::Run);
                self.world.make_gone(id);
            }
            ("crash", [name, times, log @ ..]) => {
                let id = self.instance(name, Desired::Run);
                let lines: Vec<String> = log.join(" ").split(" / ").map(str::to_owned).collect();
                for _ in 0..number(times) {
                    self.world.crash(id, Exit::Code(1), &lines);
                }
            }
            ("unhealthy", [name, reason @ ..]) => {
                let id = self.instance(name, Desired::Run);
                let reason = format!("not healthy within 30 s: {}", reason.join(" "));
                let exit = Exit::Unhealthy(Message::decode(Topic::Health, &reason));
                self.world.crash(id, exit, &["listening on 127.0.0.1:3000".to_owned()]);
            }
            ("plan", []) => {
                let plan = self.world.plan();
                self.tell(&plan);
            }
            ("step", []) => {
                let plan = self.world.plan();
                self.tell(&plan);
                let outcome = self.world.apply(&plan);
                self.refusals(&outcome, &plan);
            }
            ("settle", []) => self.settle(),
            ("simulate", whats) => self.simulate(whats),
            ("candidates", [target]) => {
                let explain::Subject::Process(process) = self.subject(target) else { panic!("a process") };
                let report = explain::candidates(&self.world.state, &process, None, self.world.now);
                let report = report.expect("it runs");
                let open: Vec<&str> = report.open.iter().map(|name| name.as_str()).collect();
                self.show(format!("open: {}", open.join(", ")));
                self.show(format!("others: {}", report.refused));
            }
            ("survives", []) => {
                let survives = simulate::survives(&self.world.state);
                for (what, survival) in [("node", &survives.any_node), ("zone", &survives.any_zone)] {
                    self.show(match survival.worst() {
                        None => format!("any 1 {what}: yes"),
                        Some((name, short)) if *short == Resources::default() => {
                            format!("any 1 {what}: no, {name} has what can be nowhere else")
                        }
                        Some((name, short)) => {
                            format!("any 1 {what}: no, {name} leaves short {}", Amounts(*short))
                        }
                    });
                }
            }
            ("keep", []) => {
                let plan = self.world.plan();
                self.tell(&plan);
                self.kept = Some(plan);
            }
            ("apply-kept", []) => {
                let plan = self.kept.clone().expect("`keep` comes first");
                let outcome = self.world.apply(&plan);
                self.show(format!("{} of {} changes refused", outcome.refused, plan.changes.len()));
            }
            ("show", []) => self.show_instances(),
            ("stays", [name]) => {
                let stays = simulate::stays_on(&self.world.state, self.node_id(name));
                stays.iter().for_each(|one| self.show(one.to_string()));
            }
            ("why", [target]) => {
                let answer = explain::why(&self.world.state, &self.subject(target), self.world.now);
                self.show(answer.to_string());
                let more =
                    explain::scheduling(&self.world.state, &self.subject(target), self.world.now, &|_| true);
                self.out.extend(more);
            }
            _ => assert!(self.stage_command(&words), "unknown command: {line}"),
        }
    }

    fn may_move(&mut self, volume: &str, node: &str) {
        let (app, Some(name), Some(slot)) = split_name(volume) else { panic!("APP/NAME.SLOT") };
        let (state, key) = (&self.world.state, VolumeKey { app: key(app), name: name.to_owned(), slot });
        let others =
            volume_move::companions(state, &key).into_iter().map(|other| format!(", with {}", other.key));
        let answer = volume_move::obstacle(state, &key, &state.nodes[&self.node_id(node)]);
        self.show(answer.unwrap_or_else(|| format!("yes{}", others.collect::<String>())));
    }

    /// `lose=NODE`, `lose-zone=ZONE`, `add=3x8GB`.
    fn simulate(&mut self, whats: &[&str]) {
        let what = |word: &&str| match pair(word) {
            ("lose", node) => What::LoseNode(self.node_id(node)),
            ("lose-zone", zone) => What::LoseZone(Zone::new(zone).expect("a zone's name")),
            ("add", nodes) => {
                let (count, memory) = nodes.split_once('x').expect("COUNTxMEMORY");
                let each = Resources { cpu_milli: 4000, memory_bytes: bytes(memory), disk_bytes: 0 };
                What::AddNodes { count: number(count) as u32, each, zone: None }
            }
            other => panic!("unknown {other:?}"),
        };

        let whats: Vec<What> = whats.iter().map(what).collect();
        let before = self.world.state.clone();
        let (report, victims) = simulate::simulate_with_victims(&self.world.state, &whats);
        assert!(before == self.world.state && !report.unsettled);

        for one in &report.moves {
            let from = one.from.as_ref().map_or("nowhere".to_owned(), ToString::to_string);
            self.show(format!("{} from {from} to {}", one.name, one.to));
        }

        for victim in victims {
            self.show(format!("preempted: {victim}"));
        }

        for (when, list) in [("had", &report.unplaced_before), ("would have", &report.unplaced)] {
            for one in list {
                self.show(format!("{when} no place: {one}"));
            }
        }

        if report.short != Resources::default() {
            self.show(format!("short {}", Amounts(report.short)));
        }
        self.show(format!("within {} s", report.within.as_secs()));
    }

    pub(crate) fn act(&mut self, action: Action) {
        let outcome = self.world.act(action);
        if let Some(rejection) = outcome.result {
            self.show(format!("rejected: {rejection}"));
        }
    }

    fn refusals(&mut self, outcome: &Outcome, plan: &Plan) {
        if outcome.refused > 0 {
            self.show(format!("{} of {} changes refused", outcome.refused, plan.changes.len()));
        }
    }

    /// Steps until nothing changes, with every agent acting instantly.
    fn settle(&mut self) {
        for _ in 0..100 {
            let plan = self.world.plan();
            if !plan.changes.is_empty() {
                self.tell(&plan);
                self.world.apply(&plan);
            }

            let moved = self.world.all_gone() | self.world.all_ready();
            if plan.changes.is_empty() && !moved {
                plan.report.iter().for_each(|unplaced| self.out.push(format!("unplaced {unplaced}")));
                return;
            }
            if !plan.changes.is_empty() {
                self.show("--");
            }
        }
        panic!("does not settle: {:#?}", self.out);
    }

    fn tell(&mut self, plan: &Plan) {
        assert!(plan.changes.len() <= MAX_CHANGES);
        if plan.changes.is_empty() {
            self.show("nothing to change");
        }
        for change in &plan.changes {
            let line = self.describe_change(&change.kind);
            self.show(line);
        }
        for unplaced in &plan.report {
            self.show(format!("unplaced {unplaced}"));
        }
        if let Some(at) = plan.wake_at {
            self.show(format!("wake in {} s", at.since(self.world.now).as_secs()));
        }
    }

    fn describe_change(&self, change: &ChangeKind) -> String {
        let state = &self.world.state;
        let place =
            |node: NodeId| state.nodes.get(&node).map_or("?".into(), |n| format!("{} ({})", n.name, n.zone));

        let instance = |id: InstanceId| {
            state.instance(id).map_or(format!("#{id}"), |i| {
                format!("{} #{id} v{} on {}", i.name(), i.release, place(i.node))
            })
        };
        match change {
            ChangeKind::Place { app, process, slot, release, node, reason, .. } => {
                format!("place {app}/{process}.{slot} v{release} on {}: {reason}", place(*node))
            }
            ChangeKind::Stop { instance: id, reason } => format!("stop {}: {reason}", instance(*id)),
            ChangeKind::Evict { instance: id, reason } => format!("evict {}: {reason}", instance(*id)),
            ChangeKind::Preempt { instance: id, by } => {
                format!("preempt {} for {}", instance(*id), by.process)
            }
            ChangeKind::OpenPeriods { app, open } => format!("open periods of {app}: {open:?}"),
            ChangeKind::Forget { instance: id, reason } => format!("forget {}: {reason}", instance(*id)),
            ChangeKind::EndDeployment { app, status, message, .. } => {
                format!("end deployment of {app}, {status:?}: {message}")
            }
            ChangeKind::ForgetApp { app } => format!("forget app {app}"),
            ChangeKind::Advance { app, stage, .. } => format!("advance {app} to {stage:?}"),
            ChangeKind::Warn { app, warning, .. } => format!("warning for {app}: {warning}"),
            ChangeKind::Judged { app, judgement, .. } => format!("judged {app}: {}", judgement.reason),
            ChangeKind::AdoptPort { app, port, .. } => format!("{app} takes port {port}"),
            ChangeKind::ExtendWatch { app } => format!("extend the watch of {app}"),
            ChangeKind::ShareRequests { app } => format!("share the requests of {app}"),
        }
    }

    fn show_instances(&mut self) {
        for app in self.world.state.clone().apps.values() {
            let mut lines = Vec::new();
            let release = |n: Option<_>| n.map_or("none".to_owned(), |n| format!("v{n}"));
            lines.push(format!(
                "{}: target {}, serving {}",
                app.key,
                release(app.target),
                release(app.serving)
            ));

            for i in self.world.state.instances_of(&app.key) {
                let node = self.world.state.nodes.get(&i.node).map_or("?", |n| n.name.as_str());
                let desired = if i.desired == Desired::Run { "" } else { ", to stop" };
                let seen = if i.observed.ready { "ready".into() } else { format!("{:?}", i.observed.phase) };
                let name = format!("{}.{}", i.process, i.slot);
                lines.push(format!("  {name} #{} v{} on {node}: {seen}{desired}", i.id, i.release));
            }

            self.out.push(lines.remove(0));
            self.show_stage(&app.key);
            self.out.extend(lines);
        }

        let mut lines = Vec::new();
        for record in self.world.state.volumes.values() {
            let node = self.world.state.nodes.get(&record.node).map_or("?", |n| n.name.as_str());
            lines.push(format!("volume {} on {node}", record.key));
        }
        self.out.extend(lines);
    }

    fn node(&mut self, name: &str, settings: &[&str]) {
        let mut settings = map(settings);
        let zone = settings.remove("zone").unwrap_or("a");
        let capacity = Resources {
            cpu_milli: cpu(settings.remove("cpu").unwrap_or("4")),
            memory_bytes: bytes(settings.remove("mem").unwrap_or("8GB")),
            disk_bytes: bytes(settings.remove("room").unwrap_or("0GB")),
        };
        let pool = settings.remove("in-pool").unwrap_or_default();
        let witness = settings.remove("witness").is_some();
        let labels = settings.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        self.world.join(name, zone, capacity, labels, pool, witness);
    }

    /// `web=3` defines a process. The other settings apply to all processes.
    fn deploy(&mut self, app: &str, words: &[&str]) {
        let force = words.contains(&"force");
        let no_revert = words.contains(&"no-revert");
        let named: Vec<&str> = words.iter().copied().filter(|w| w.contains('=')).collect();
        let mut settings = map(&named);
        let mut deploy = DeployPolicy { auto_revert: !no_revert, ..DeployPolicy::default() };
        let mut process = ProcessSpec::default();
        let mut placement = String::new();

        let mut env = BTreeMap::new();
        let mut command = None;
        let mut volumes = Vec::new();
        let mut project = None;
        for (name, value) in std::mem::take(&mut settings) {
            match name {
                "mem" => process.memory_bytes = bytes(value),
                "cpu" => process.cpu_milli = cpu(value),
                "port" => process.port = Some(number(value) as u16),
                "check" => process.health.check = Check::Http { path: value.into() },
                "surge" => deploy.max_surge = share(value),
                "unavailable" => deploy.max_unavailable = share(value),
                "deadline" => deploy.deadline = Duration::from_secs(number(value.trim_end_matches('s'))),
                "recreate" => deploy.strategy = Strategy::Recreate,
                "volume" => volumes = value.split(',').collect(),
                "project" => project = Some(value),
                // Manifest syntax without white space: `with=where={disk="ssd"};pool="x"`.
                "with" => placement = value.replace(';', "\n"),
                "env" => {
                    env.insert("VALUE".to_owned(), value.to_owned());
                }
                "command" => command = Some(value.to_owned()),
                _ if script_stages::set(&mut deploy, name, value) => {}
                _ => {
                    settings.insert(name, value);
                }
            }
        }

        if !placement.is_empty() {
            let text = format!("app = \"x\"\n[process.web]\n{placement}\n");
            let manifest = nodectl_model::manifest::parse("nodectl.toml", &text);
            let manifest = manifest.unwrap_or_else(|errors| panic!("{}", errors[0]));
            let ProcessSpec { placement, priority, schedule, autoscale, .. } =
                manifest.spec.processes.into_values().next().expect("one");
            process = ProcessSpec { placement, priority, schedule, autoscale, ..process };
        }

        let mut processes = BTreeMap::new();
        for (name, count) in settings {
            let count = number(count) as u32;
            processes.insert(
                process_name(name),
                ProcessSpec { count, mounts: mounts(name, &volumes), ..process.clone() },
            );
        }

        if let Some(command) = command {
            let mut process =
                ProcessSpec { command: Some(vec![command]), ..script_stages::release_command(&process) };
            process.mounts = mounts("release", &volumes).into_iter().filter(Mount::is_shared).collect();
            processes.insert(process_name("release"), process);
        }

        let mut spec = AppSpec { processes, env, deploy, ..AppSpec::default() };
        spec.network.project =
            project.map(|name| Membership { name: key(name).app, names: vec![app.to_owned()] });
        let rejection = match self.world.state.resolve_shared_volumes(&key(app), &mut spec) {
            Ok(()) => self.world.deploy(app, spec, force).result,
            Err(rejection) => Some(rejection),
        };
        if let Some(rejection) = rejection {
            self.show(format!("rejected: {rejection}"));
        }
    }

    fn explain_absence(&mut self, name: &str, is_gone: bool) {
        use nodectl_model::cluster::Maintenance::{DeclareGone, RecordStop};
        use nodectl_model::cluster::node::absence::GoneReport;

        let node = self.node_id(name);
        let report =
            GoneReport { node, modified: self.world.state.nodes[&node].modified, servers: Vec::new() };
        self.act(Action::Maintain(if is_gone { DeclareGone(report) } else { RecordStop { node } }));
    }

    fn mode(&mut self, name: &str, cordoned: Option<bool>, draining: Option<bool>) {
        let node = self.node_id(name);
        self.act(Action::SetNodeMode {
            node,
            cordoned,
            draining,
            drain_deadline: None,
            drain_parallel: None,
        });
    }

    fn node_id(&self, name: &str) -> NodeId {
        let node = self.world.state.nodes.values().find(|n| n.name.as_str() == name);
        node.unwrap_or_else(|| panic!("no node {name}")).id
    }

    /// Parses a `why` subject. The name of an existing node takes precedence.
    fn subject(&self, text: &str) -> explain::Subject {
        if let Some(node) = self.world.state.nodes.values().find(|n| n.name.as_str() == text) {
            return explain::Subject::Node(node.name.clone());
        }

        let (app, named, slot) = split_name(text);
        let process = |name| ProcessKey { app: key(app), process: process_name(name) };
        match (named, slot) {
            (Some(name), Some(slot)) => explain::Subject::Instance { process: process(name), slot },
            (Some(name), None) => explain::Subject::Process(process(name)),
            _ => explain::Subject::App(key(app)),
        }
    }

    /// The newest instance with that name, or the one given as `#id`.
    pub(crate) fn instance(&self, name: &str, desired: Desired) -> InstanceId {
        if let Some(id) = name.strip_prefix('#') {
            return InstanceId(number(id));
        }
        let found = self.world.state.instances().filter(|i| i.desired == desired && i.name() == name).last();
        found.unwrap_or_else(|| panic!("no instance {name} that is to {desired:?}")).id
    }
}

/// The mounts of a process. A volume is `NAME` for all processes, or `PROCESS:NAME`; `+NAME` is shared.
fn mounts(process: &str, volumes: &[&str]) -> Vec<Mount> {
    let owned = volumes.iter().map(|&volume| volume.split_once(':').unwrap_or((process, volume)));
    let mount = |(_, name): (&str, &str)| {
        let source = match name.strip_prefix('+') {
            Some(name) => Source::Shared { name: name.to_owned(), owner: None },
            None => Source::Volume { name: name.to_owned(), size_bytes: None, is_separate: false },
        };
        Mount { path: format!("/{name}"), read_only: false, source }
    };
    owned.filter(|(owner, _)| *owner == process).map(mount).collect()
}

fn map<'a>(words: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    words.iter().map(|word| pair(word)).collect()
}

fn pair(word: &str) -> (&str, &str) {
    word.split_once('=').unwrap_or_else(|| panic!("{word} is not name=value"))
}

pub(crate) fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text} is not a number"))
}

fn share(text: &str) -> Share {
    match text.strip_suffix('%') {
        Some(percent) => Share::Percent(number(percent) as u32),
        None => Share::Count(number(text) as u32),
    }
}

fn cpu(text: &str) -> u64 {
    text.strip_suffix('m').map_or_else(|| number(text) * 1000, number)
}

fn bytes(text: &str) -> u64 {
    match (text.strip_suffix("GB"), text.strip_suffix("MB")) {
        (Some(n), _) => number(n) * 1_000_000_000,
        (_, Some(n)) => number(n) * 1_000_000,
        _ => number(text),
    }
}

fn process_name(name: &str) -> ProcessName {
    ProcessName::new(name).expect("a process's name")
}

/// `shop`, `shop/web` or `shop/web.3`.
fn split_name(name: &str) -> (&str, Option<&str>, Option<u32>) {
    let Some((app, rest)) = name.split_once('/') else { return (name, None, None) };
    match rest.split_once('.') {
        Some((process, slot)) => (app, Some(process), Some(number(slot) as u32)),
        None => (app, Some(rest), None),
    }
}
