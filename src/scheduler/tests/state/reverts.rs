//! Rollbacks that restore the app's variables, and the watch that reverts a crash loop.

use crate::testing::{World, key};
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_model::app::{AppSpec, DeploymentStatus};
use nodectl_model::cluster::features::NEWEST;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{InstanceId, NodeId, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Desired, Exit, Phase};
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use std::time::Duration;

struct Shop {
    world: World,
    /// Appended to `[process.web]`.
    manifest: &'static str,
}

impl Shop {
    /// v1 serves on one node, with `MODE=good`.
    fn at_level(level: u32, manifest: &'static str) -> Self {
        let mut world = World::at_level(level);
        world.add_node(
            "node-1",
            "a",
            Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 },
        );

        let mut shop = Self { world, manifest };
        shop.release("MODE", "good");
        shop
    }

    /// v2 has just replaced v1, with `MODE=bad`.
    fn after_deploy(manifest: &'static str) -> Self {
        let mut shop = Self::at_level(NEWEST, manifest);
        shop.release("MODE", "bad");
        shop
    }

    fn act(&mut self, action: Action) {
        self.world.act(action).into_result().unwrap();
    }

    fn set(&mut self, name: &str, value: &str) {
        let values = [(name.to_owned(), Some(value.to_owned()))].into();
        self.act(Action::SetConfig { key: ConfigKey::of_app(&key("shop")), values });
    }

    fn spec(&self) -> AppSpec {
        let text = format!("app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/web']\n{}", self.manifest);
        let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
        self.world.state.configure(&key("shop"), &spec).unwrap().spec
    }

    fn start_release(&mut self, name: &str, value: &str) {
        self.set(name, value);
        let spec = self.spec();
        self.world.deploy("shop", spec, false).into_result().unwrap();
    }

    fn release(&mut self, name: &str, value: &str) {
        self.start_release(name, value);
        self.settle();
    }

    /// Commits a change together with its release, as `config set` does.
    fn change_variable(&mut self, name: &str, value: &str) {
        self.world.advance(Duration::from_secs(1));
        let before = self.world.state.clone();
        self.set(name, value);
        let spec = self.spec();

        let base = before.base_release(before.app(&key("shop")).unwrap()).unwrap();
        let deploy = Action::Deploy {
            app: key("shop"),
            image: base.image.clone(),
            image_name: base.image_name.clone(),
            hash: format!("{spec:?}"),
            spec: AppSpec { basis: Some(before.basis_of(base)), ..spec }.into(),
            force: true,
            reset_scale: false,
            reads: Default::default(),
        };
        let values = [(name.to_owned(), Some(value.to_owned()))].into();
        let change = Action::SetConfig { key: ConfigKey::of_app(&key("shop")), values };
        self.world.state = before;
        self.act(Action::Transaction { reads: Default::default(), steps: vec![change, deploy] });
    }

    /// Lets the rollout miss its deadline.
    fn fail_rollout(&mut self) {
        self.world.advance(Duration::from_secs(301));
        assert_eq!(self.serving(), 1);
    }

    fn roll_back(&mut self, number: u64) {
        self.act(Action::Rollback { app: key("shop"), release: ReleaseNumber(number), force: true });
    }

    /// Plans from the state alone, as a new leader does.
    fn settle(&mut self) {
        for _ in 0..20 {
            let plan = self.world.plan();
            assert_eq!(self.world.apply(&plan).refused, 0, "{plan:?}");
            self.world.all_ready();
            self.world.all_gone();
        }
    }

    fn running(&self, release: u64) -> Vec<InstanceId> {
        let all = self.world.state.instances().filter(|i| i.process.as_str() == "web");
        all.filter(|i| i.release.0 == release && i.desired == Desired::Run).map(|i| i.id).collect()
    }

    /// Reports three attempts that each end after `life_s`, as an agent does. Nothing is planned.
    fn crash_loop(&mut self, instances: &[InstanceId], life_s: u64, exit: &Exit) {
        for attempt in 1..=3 {
            for id in instances {
                self.world.report(*id, |seen| (seen.attempt, seen.phase) = (attempt, Phase::Running));
            }
            self.world.advance(Duration::from_secs(life_s));
            for id in instances {
                self.world.report(*id, |seen| {
                    (seen.phase, seen.ready, seen.last_exit) = (Phase::Backoff, false, Some(exit.clone()));
                    seen.failures = if life_s < 30 { attempt } else { 1 };
                });
            }
        }
    }

    /// The serving release after all instances of `release` have crash-looped.
    fn serving_after_crashes(&mut self, release: u64, life_s: u64) -> u64 {
        let instances = self.running(release);
        assert!(!instances.is_empty());
        self.crash_loop(&instances, life_s, &Exit::Code(1));
        self.serving()
    }

    fn serving(&mut self) -> u64 {
        self.settle();
        self.world.state.app(&key("shop")).unwrap().serving.unwrap().0
    }

    fn config(&self) -> String {
        let values = &self.world.state.config(&ConfigKey::of_app(&key("shop"))).unwrap().values;
        values.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn rollback_restores_variables_and_keeps_those_saved_for_later() {
    let mut shop = Shop::after_deploy("");
    shop.release("ADDED", "1");
    shop.set("SAVED", "1");

    shop.roll_back(1);
    assert_eq!((shop.serving(), shop.config().as_str()), (1, "MODE=good SAVED=1"));

    shop.roll_back(3);
    assert_eq!((shop.serving(), shop.config().as_str()), (3, "ADDED=1 MODE=bad SAVED=1"));
}

#[test]
fn crash_loop_of_a_sidecar_reverts_only_a_release_that_changed_it() {
    const OLD: &str = "sidecar = [{ name = 'proxy', command = 'old' }]";
    const NEW: &str = "sidecar = [{ name = 'proxy', command = 'new' }]";
    for (manifest, serving) in [(OLD, 2), (NEW, 1)] {
        let mut shop = Shop::at_level(NEWEST, OLD);
        shop.manifest = manifest;
        shop.release("MODE", "other");
        let crashed = SidecarStatus {
            failures: 3,
            last_exit: Some(Exit::Code(1)),
            ..SidecarStatus::pending(ProcessName::new("proxy").unwrap())
        };

        let id = shop.running(2)[0];
        shop.world.report(id, |seen| seen.sidecars = vec![crashed]);

        assert_eq!(shop.serving(), serving, "{manifest}");
    }
}

#[test]
fn cancelled_rollback_leaves_the_variables_of_the_serving_release() {
    let mut shop = Shop::after_deploy("");
    shop.release("ADDED", "1");
    shop.roll_back(1);
    shop.set("ADDED", "2");

    shop.act(Action::CancelDeployment { app: key("shop") });

    assert_eq!(shop.config(), "ADDED=2 MODE=bad");
}

#[test]
fn level_2_neither_reverts_a_crash_loop_nor_restores_variables() {
    let mut shop = Shop::at_level(2, "");
    shop.release("MODE", "bad");
    assert_eq!(shop.serving_after_crashes(2, 3), 2);

    shop.roll_back(1);
    assert_eq!(shop.config(), "MODE=bad");
}

#[test]
fn crash_loop_after_the_rollout_is_reverted_once() {
    for manifest in ["count = 2", "volumes = ['data:/data']", "[deploy]\nstrategy = 'bluegreen'"] {
        let mut shop = Shop::after_deploy(manifest);

        assert_eq!(shop.serving_after_crashes(2, 3), 1, "{manifest}");
        assert_eq!((shop.config().as_str(), shop.running(2).len()), ("MODE=good", 0));
        let last = shop.world.state.deployments.values().next_back().unwrap();
        assert_eq!(last.status, DeploymentStatus::Reverted);
        assert!(last.message.contains("exited with status 1 three times"), "{}", last.message);

        assert_eq!(shop.serving_after_crashes(1, 3), 1);
    }
}

#[test]
fn crash_loop_is_reverted_only_if_it_begins_during_the_watch() {
    for (manifest, life_s, serving) in [
        ("", 25, 1),
        ("", 50, 1),
        ("", 70, 2),
        ("[deploy]\nwatch = '5m'", 70, 1),
        ("[deploy]\nwatch = '0s'", 1, 2),
        ("[deploy]\nauto_revert = false", 1, 2),
    ] {
        assert_eq!(
            Shop::after_deploy(manifest).serving_after_crashes(2, life_s),
            serving,
            "{manifest} {life_s}"
        );
    }
}

#[test]
fn revert_runs_no_release_command() {
    let mut shop = Shop::after_deploy("[deploy]\nrelease_command = ['/migrate']");
    let placed = shop.world.state.next_instance;

    assert_eq!(shop.serving_after_crashes(2, 3), 1);
    assert_eq!(shop.world.state.next_instance, placed + 1, "only web.1 is placed");
}

#[test]
fn release_that_switches_volumes_or_drops_host_access_is_not_reverted() {
    for before in ["volumes = ['old:/data']", "userns = 'host'"] {
        let mut shop = Shop::at_level(NEWEST, before);
        shop.manifest = "";
        shop.release("MODE", "bad");
        assert_eq!(shop.serving_after_crashes(2, 3), 2, "{before}");
    }
}

#[test]
fn rollback_is_not_reverted() {
    let mut shop = Shop::after_deploy("");
    shop.roll_back(1);
    shop.settle();
    assert_eq!(shop.serving_after_crashes(1, 3), 1);
}

#[test]
fn newer_deploy_takes_over_from_the_watch_unless_it_is_cancelled() {
    for (is_cancelled, serving) in [(false, 3), (true, 1)] {
        let mut shop = Shop::after_deploy("");
        shop.start_release("MODE", "fixed");
        shop.crash_loop(&shop.running(2), 3, &Exit::Code(1));
        if is_cancelled {
            shop.act(Action::CancelDeployment { app: key("shop") });
        }
        assert_eq!(shop.serving(), serving);
    }
}

#[test]
fn failed_rollout_ends_the_watch_only_of_a_release_that_it_had_replaced() {
    for (manifest, serving) in
        [("[deploy]\nwatch = '1h'", 1), ("[deploy]\nwatch = '1h'\nstrategy = 'recreate'", 2)]
    {
        let mut shop = Shop::after_deploy(manifest);
        shop.start_release("MODE", "worse");
        let plan = shop.world.plan();
        shop.world.apply(&plan);
        shop.world.advance(Duration::from_secs(301));

        assert_eq!(shop.serving(), 2, "{manifest}");
        assert_eq!(shop.serving_after_crashes(2, 3), serving, "{manifest}");
    }
}

#[test]
fn instances_that_a_scale_added_do_not_condemn_the_release() {
    let mut shop = Shop::after_deploy("");
    shop.world.advance(Duration::from_secs(1));
    shop.act(Action::Scale { app: key("shop"), counts: [(ProcessName::new("web").unwrap(), 4)].into() });
    shop.settle();

    let instances = shop.running(2);
    shop.crash_loop(&instances[1..], 3, &Exit::Code(1));
    assert_eq!(shop.serving(), 2);

    shop.crash_loop(&instances[..1], 3, &Exit::Code(1));
    assert_eq!((shop.serving(), shop.running(1).len()), (1, 4));
}

#[test]
fn failures_of_a_node_are_no_crash_loop() {
    let mut shop = Shop::after_deploy("");
    shop.crash_loop(&shop.running(2), 3, &Exit::ShimLost);
    assert_eq!(shop.serving(), 2);

    let mut shop = Shop::after_deploy("");
    shop.crash_loop(&shop.running(2), 3, &Exit::Code(1));
    shop.act(Action::SetNodeStatus { node: NodeId(1), status: NodeStatus::Down });
    assert_eq!(shop.serving(), 2);
}

#[test]
fn failed_rollout_undoes_only_the_changes_that_started_it() {
    for (level, expected) in [(6, "AGAIN=2 MODE=bad POOL=ten SAVED=1"), (7, "AGAIN=2 MODE=good SAVED=1")] {
        let mut shop = Shop::at_level(level, "");
        shop.set("SAVED", "1");
        for (name, value) in [("MODE", "bad"), ("POOL", "ten"), ("AGAIN", "1")] {
            shop.change_variable(name, value);
        }
        shop.set("AGAIN", "2");
        shop.fail_rollout();
        assert_eq!(shop.config(), expected);
    }
}

#[test]
fn variable_stays_if_the_app_was_down_before_its_change() {
    let mut shop = Shop::at_level(NEWEST, "");
    shop.crash_loop(&shop.running(1), 1, &Exit::Code(1));
    shop.change_variable("FIRST", "1");
    shop.fail_rollout();
    assert_eq!(shop.config(), "FIRST=1 MODE=good");
}

#[test]
fn watch_does_not_return_to_a_release_that_was_crashing() {
    let mut shop = Shop::at_level(NEWEST, "");
    shop.crash_loop(&shop.running(1), 1, &Exit::Code(1));
    shop.world.report(shop.running(1)[0], |seen| seen.ready = true);
    shop.release("FIRST", "1");
    assert_eq!(shop.serving_after_crashes(2, 1), 2);
    assert_eq!(shop.config(), "FIRST=1 MODE=good");
}
