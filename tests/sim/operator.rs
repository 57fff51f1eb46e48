//! People: they deploy what is good and what is not, scale, restart, stop, drain, and don't
//! wait for one thing to end before they begin the next.

use crate::container::Behaviour;
use crate::log::ReplyTo;
use crate::scenarios::late_leases;
use crate::world::{World, WorldEvent};
use nodectl_model::app::canary::Canary;
use nodectl_model::app::placement::Placement;
use nodectl_model::app::uptest::UptestSpec;
use nodectl_model::app::{AppSpec, DeployPolicy, Health, ProcessSpec, Share, StopPolicy, Strategy};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, Digest, ProcessName, ReleaseNumber, TenantName};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub struct Operator {
    pub apps: Vec<AppKey>,
    /// Milliseconds between two things that are asked for, about.
    pub pace_ms: u64,
    /// The most instances that a process is asked to have.
    pub most: u64,
    pub ends_at: u64,
    versions: u64,
}

pub fn app_key(name: &str) -> AppKey {
    AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).expect("an app's name") }
}

pub fn process(name: &str) -> ProcessName {
    ProcessName::new(name).expect("a process's name")
}

impl World {
    pub fn operate(&mut self) {
        if self.now >= self.operator.ends_at {
            return;
        }

        let pace = self.operator.pace_ms;
        let delay = self.rng.range(pace / 4, pace * 2);
        self.later(delay, WorldEvent::Operate);
        let awake: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].is_awake()).collect();
        let Some(from) = self.rng.pick(&awake).copied() else { return };

        let missing = self.operator.apps.iter().find(|app| self.log.truth.app(app).is_none()).cloned();
        let action = match missing {
            Some(app) if self.rng.chance(800) => Some(self.deploy(app, true)),
            _ => self.choose(),
        };
        if let Some(action) = action {
            self.propose(from, None, "operator", action, ReplyTo::Nobody);
        }
    }

    fn choose(&mut self) -> Option<Action> {
        let apps = self.operator.apps.clone();
        let app = self.rng.pick(&apps)?.clone();
        if self.has_volumes() && self.rng.chance(300) {
            return self.choose_volume_operation(app);
        }

        let most = self.operator.most;
        Some(match self.rng.below(100) {
            0..30 => self.deploy(app, false),
            30..45 => {
                let count = self.rng.range(0, most) as u32;
                let which = if self.rng.chance(800) { "web" } else { "worker" };
                Action::Scale { app, counts: BTreeMap::from([(process(which), count)]) }
            }
            45..55 => {
                let slot = self.rng.chance(500).then(|| self.rng.range(1, 3) as u32);
                let which = slot.map(|_| process("web"));
                Action::Restart { app, process: which, slot }
            }
            55..62 => Action::SetStopped { app, stopped: self.rng.chance(400) },
            62..65 => Action::RemoveApp { app, volumes: false },
            65..68 => Action::CancelDeployment { app },
            68..72 => Action::Promote { app },
            72..76 => Action::SetPaused { app, paused: self.rng.chance(500) },
            76..82 => {
                let newest = self.log.truth.app(&app)?.next_release;
                let weight = |rng: &mut crate::rng::Rng| {
                    (
                        ReleaseNumber(rng.range(newest.saturating_sub(4).max(1), newest)),
                        rng.range(0, 9) as u32,
                    )
                };
                let weights = (0..self.rng.range(1, 3)).map(|_| weight(&mut self.rng)).collect();
                Action::SetTraffic { app, weights }
            }
            _ => {
                let node = self.rng.below(self.nodes.len() as u64) as usize;
                let node = self.nodes[node].id;
                let (mut cordoned, mut draining) = (None, None);
                match self.rng.below(6) {
                    0 => cordoned = Some(true),
                    1 => {
                        self.cover("a node was drained");
                        draining = Some(true);
                    }
                    2 => draining = Some(false),
                    _ => (cordoned, draining) = (Some(false), Some(false)),
                }

                Action::SetNodeMode { node, cordoned, draining, drain_deadline: None, drain_parallel: None }
            }
        })
    }

    /// Everything that was closed is opened again: what waits for room finds it.
    pub fn open_all_nodes(&mut self, from: usize) {
        for node in 0..self.nodes.len() {
            let node = self.nodes[node].id;
            let action = Action::SetNodeMode {
                node,
                cordoned: Some(false),
                draining: Some(false),
                drain_deadline: None,
                drain_parallel: None,
            };
            self.propose(from, None, "operator", action, ReplyTo::Nobody);
        }
    }

    /// Resumes the deployments that operators paused.
    pub fn resume_all(&mut self, from: usize) {
        let paused =
            self.log.truth.deployments.values().filter(|d| !d.status.is_over() && d.paused_at.is_some());
        let paused: Vec<AppKey> = paused.map(|deployment| deployment.app.clone()).collect();
        for app in paused {
            self.cover("a deployment was paused");
            let action = Action::SetPaused { app, paused: false };
            self.propose(from, None, "operator", action, ReplyTo::Nobody);
        }
    }

    fn deploy(&mut self, app: AppKey, is_first: bool) -> Action {
        let behaviour = match self.rng.chance(if is_first { 900 } else { 600 }) {
            true => [Behaviour::Good, Behaviour::Good, Behaviour::Slow, Behaviour::Stubborn]
                [self.rng.below(4) as usize],
            false => Behaviour::ALL[3 + self.rng.below(4 + u64::from(self.has_bad_nodes())) as usize],
        };
        self.operator.versions += 1;

        let spec = self.spec(behaviour);
        let hash = format!("{spec:?}");
        let image = Digest::new(&format!("sha256:{}", "a".repeat(64))).expect("a digest");

        Action::Deploy {
            app,
            image,
            image_name: "image".into(),
            spec: Arc::new(spec),
            hash,
            force: self.rng.chance(500),
            reset_scale: self.rng.chance(300),
            reads: Default::default(),
        }
    }

    fn spec(&mut self, behaviour: Behaviour) -> AppSpec {
        let most = self.operator.most;
        let has_uptests =
            behaviour == Behaviour::FailsUptests || self.has_bad_nodes() && self.rng.chance(500);
        let rng = &mut self.rng;
        let stop = StopPolicy { signal: None, grace: Duration::from_secs(rng.range(1, 12)), pre_stop: None };
        let health = Health { grace: Duration::from_secs(rng.range(4, 8)), ..Health::default() };

        let memory_bytes = [128, 256, 512, 1200][rng.below(4) as usize] * 1_000_000;
        let web = ProcessSpec {
            count: rng.range(1, most) as u32,
            memory_bytes,
            port: Some(8080),
            uptests: has_uptests.then(|| UptestSpec::new("/uptests".into())),
            stop: stop.clone(),
            health: health.clone(),
            ..ProcessSpec::default()
        };

        let mut processes = BTreeMap::from([(process("web"), web)]);
        if rng.chance(350) {
            let count = rng.range(1, 3) as u32;
            let worker =
                ProcessSpec { count, memory_bytes: 128_000_000, stop, health, ..ProcessSpec::default() };
            processes.insert(process("worker"), worker);
        }

        if rng.chance(300) || late_leases::SEEDS.contains(&self.seed) {
            let placement = Placement { exclusive: true, ..Placement::default() };
            let solo = ProcessSpec {
                memory_bytes: 64_000_000,
                placement,
                stop: StopPolicy { signal: None, grace: Duration::from_secs(2), pre_stop: None },
                ..ProcessSpec::default()
            };
            processes.insert(process("solo"), solo);
        }

        if self.has_volumes() {
            self.add_stateful_processes(&mut processes);
        }
        if self.has_priorities() {
            self.add_priorities(&mut processes);
        }

        let rng = &mut self.rng;
        let share = |n: u64| if n < 3 { Share::Count(n as u32) } else { Share::Percent(n as u32 * 10) };
        let deploy = DeployPolicy {
            strategy: if rng.chance(150) { Strategy::Recreate } else { Strategy::Rolling },
            max_surge: share(rng.below(8)),
            max_unavailable: share(rng.below(5)),
            deadline: Duration::from_secs(rng.range(15, 50)),
            auto_revert: rng.chance(800),
            ..DeployPolicy::default()
        };

        let bears_second = processes.values().all(|process| !process.stops_first());
        let deploy = match rng.below(100) {
            0..15 if bears_second => {
                DeployPolicy { strategy: Strategy::BlueGreen, auto_promote: rng.chance(700), ..deploy }
            }
            15..35 if bears_second => {
                let window = Duration::from_secs(rng.range(2, 12));
                let canary = Canary { weight: rng.range(1, 60) as u32, window, ..Canary::default() };
                let (strategy, canary) = (Strategy::Canary, Some(canary));
                DeployPolicy { strategy, canary, auto_promote: rng.chance(800), ..deploy }
            }
            _ => deploy,
        };

        let env = BTreeMap::from([
            ("BEHAVES".to_owned(), format!("{behaviour:?}")),
            // Now and then the same as an earlier one.
            ("VERSION".to_owned(), rng.below(40).to_string()),
        ]);
        AppSpec { processes, env, deploy, ..AppSpec::default() }
    }
}
