//! Tests the controller against an in-memory store that applies immediately, rejects or fails.

use super::canary_analysis::{Counts, Uncounted};
use super::step::{Controller, Next};
use super::{Applied, Closed, Leadership, ProposeError, Store, Wake, run};
use nodectl_model::ClusterState;
use nodectl_model::app::placement::Placement;
use nodectl_model::app::{AppSpec, DeployPolicy, DeploymentStatus, ProcessSpec, Strategy};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Change, ChangeKind, Touched};
use nodectl_model::ids::{AppKey, DeploymentId, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Desired, Exit};
use nodectl_model::resources::Resources;
use nodectl_model::routes::counted::Counted;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::testing::{World, key};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

fn world() -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 8_000_000_000, disk_bytes: 0 });
    world
}

fn deploy(world: &mut World, app: &str, count: u32) {
    let web = ProcessName::new("web").expect("a process's name");
    let process = ProcessSpec { count, ..ProcessSpec::default() };
    let processes = BTreeMap::from([(web, process)]);
    world.deploy(app, AppSpec { processes, ..AppSpec::default() }, false);
}

const LEADS: Leadership = Leadership { term: 3, is_leader: true };

/// For tests in which nothing waits on the leader's monotonic clock.
const STEADY: Duration = Duration::ZERO;

fn places(next: &Next) -> usize {
    let Next::Propose { changes, .. } = next else { return 0 };
    changes.iter().filter(|change| matches!(change.kind, ChangeKind::Place { .. })).count()
}

/// Steps until the leader has nothing to propose. Returns the number of instances placed.
fn settle(controller: &mut Controller, world: &mut World, leads: Leadership, steady: Duration) -> usize {
    let mut placed = 0;
    for _ in 0..10 {
        let next = controller.step(&world.state, leads, world.now, steady);
        placed += places(&next);
        let Next::Propose { term, changes } = next else { break };
        let touched = world.act(Action::Apply { term, changes }).touched;
        controller.applied(&Applied::default(), steady);
        controller.touch(&world.state, &touched, steady);
    }

    placed
}

#[test]
fn exclusive_process_failover_uses_the_leaders_monotonic_clock() {
    let mut world = world();
    world.add_node("node-2", "b", Resources { cpu_milli: 8000, memory_bytes: 8_000_000_000, disk_bytes: 0 });
    let placement = Placement { exclusive: true, ..Placement::default() };
    let process = ProcessSpec { placement, ..ProcessSpec::default() };
    let processes = BTreeMap::from([(ProcessName::new("db").expect("a name"), process)]);
    world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);

    let mut controller = Controller::default();
    let second = Duration::from_secs;
    assert_eq!(settle(&mut controller, &mut world, LEADS, second(100)), 1);

    let (id, node) = world.state.instances().next().map(|i| (i.id, i.node)).expect("placed");
    world.make_ready(id);
    let touched = Touched { apps: [key("shop")].into(), ..Touched::default() };
    controller.touch(&world.state, &touched, second(100));
    assert_eq!(settle(&mut controller, &mut world, LEADS, second(101)), 0, "the deployment is done");

    let lost = Action::SetNodeStatus { node, status: NodeStatus::Down };
    let touched = world.act(lost).touched;
    controller.touch(&world.state, &touched, second(200));

    // The clocks of the servers jump by an hour.
    world.now = world.now.saturating_add(second(3600));
    for at in [200, 210, 219] {
        assert_eq!(settle(&mut controller, &mut world, LEADS, second(at)), 0, "{at}");
    }

    // The controller sets a timer to replan.
    let Next::WaitUntil(Some(at)) = controller.step(&world.state, LEADS, world.now, second(219)) else {
        panic!("it waits for nothing");
    };
    assert_eq!(at, world.now.saturating_add(second(1)));

    // A new leader has not seen how long the node has been down.
    let mut other = Controller::default();
    let leads = Leadership { term: 4, is_leader: true };
    assert_eq!(settle(&mut other, &mut world, leads, second(7)), 0);
    assert_eq!(settle(&mut other, &mut world, leads, second(26)), 0);

    // The node was briefly up, so it may have renewed its lease.
    for status in [NodeStatus::Up, NodeStatus::Down] {
        let touched = world.act(Action::SetNodeStatus { node, status }).touched;
        controller.touch(&world.state, &touched, second(219));
    }

    world.now = world.now.saturating_add(second(3600));
    assert_eq!(settle(&mut controller, &mut world, LEADS, second(221)), 0);
    assert_eq!(settle(&mut controller, &mut world, LEADS, second(239)), 1);
    assert!(world.state.instances().any(|i| i.node != node && i.desired == Desired::Run));
}

/// Counters in which this many of the second release's 1,000 requests fail.
struct Failing(u64);

impl Counts for Failing {
    fn window(&self, _: &AppKey, release: ReleaseNumber, _: Timestamp) -> Counted {
        Counted { requests: 1000, errors: if release.0 == 2 { self.0 } else { 0 }, ..Counted::default() }
    }
}

/// Deploys a canary beside a first release and steps until its verdict is applied. Returns the elapsed
/// seconds and the outcome.
fn tried(errors: u64) -> (u64, DeploymentStatus, String) {
    let mut world = world();
    let web = ProcessName::new("web").expect("a process's name");
    let deploy = |world: &mut World, strategy| {
        let processes = BTreeMap::from([(web.clone(), ProcessSpec::default())]);
        let deploy = DeployPolicy { strategy, ..DeployPolicy::default() };
        world.deploy("shop", AppSpec { processes, deploy, ..AppSpec::default() }, false);
    };

    let mut controller = Controller::new(Arc::new(Failing(errors)));
    for strategy in [Strategy::Rolling, Strategy::Canary] {
        deploy(&mut world, strategy);
        let touched = std::mem::take(&mut world.touched);
        controller.touch(&world.state, &touched, STEADY);

        for _ in 0..600 {
            settle(&mut controller, &mut world, LEADS, STEADY);
            world.all_ready();
            world.all_gone();
            let touched = std::mem::take(&mut world.touched);
            controller.touch(&world.state, &touched, STEADY);
            let app = world.state.app(&key("shop")).expect("deployed");
            if app.deployment.is_none() {
                break;
            }
            world.advance(Duration::from_secs(1));
        }
    }

    let last = world.state.deployments.values().next_back().expect("two ran").clone();
    let took = last.finished_at.expect("it ended").since(last.started_at).as_secs();
    (took, last.status, last.message.to_string())
}

#[test]
fn canary_is_promoted_or_reverted_by_its_analysis() {
    let (took, status, message) = tried(500);
    assert_eq!(status, DeploymentStatus::Reverted);
    assert!(took < 5, "half of the requests failed, and it took {took} s");
    assert!(
        message.starts_with("it performs worse than v1: errors 50% (before: 0%), must be below 1%"),
        "{message}"
    );

    let (took, status, message) = tried(1);
    assert_eq!(status, DeploymentStatus::Done);
    assert!((120..130).contains(&took), "{took} s of 120");
    assert!(message.contains("ready: web 1/1; canary analysis: errors 0.1%"), "{message}");
}

#[test]
fn a_follower_plans_nothing() {
    let mut world = world();
    deploy(&mut world, "shop", 2);
    let next = Controller::default().step(&world.state, Leadership::default(), world.now, STEADY);
    assert_eq!(next, Next::WaitUntil(None));
}

#[test]
fn a_new_leader_plans_everything_once() {
    let mut world = world();
    deploy(&mut world, "shop", 2);
    let mut controller = Controller::default();
    let next = controller.step(&world.state, LEADS, world.now, STEADY);
    assert_eq!(places(&next), 2);

    let Next::Propose { term, changes } = next else { panic!("no proposal") };
    assert_eq!(term, 3);
    let touched = world.act(Action::Apply { term, changes }).touched;
    controller.applied(&Applied::default(), STEADY);
    controller.touch(&world.state, &touched, STEADY);
    let deadline = world.now.saturating_add(Duration::from_secs(300));
    assert_eq!(controller.step(&world.state, LEADS, world.now, STEADY), Next::WaitUntil(Some(deadline)));
}

#[test]
fn regained_leadership_triggers_a_full_replan() {
    let mut world = world();
    deploy(&mut world, "shop", 2);
    let mut controller = Controller::default();
    assert_eq!(places(&controller.step(&world.state, LEADS, world.now, STEADY)), 2);
    controller.step(&world.state, Leadership { term: 4, is_leader: false }, world.now, STEADY);
    let next = controller.step(&world.state, Leadership { term: 5, is_leader: true }, world.now, STEADY);
    assert_eq!(places(&next), 2, "what the earlier term proposed may never have been applied");
}

#[test]
fn rejected_or_failed_proposal_is_replanned() {
    let mut world = world();
    deploy(&mut world, "shop", 2);

    let mut controller = Controller::default();
    assert_eq!(places(&controller.step(&world.state, LEADS, world.now, STEADY)), 2);
    controller.applied(&Applied { refused: 2 }, STEADY);
    assert_eq!(controller.pause(), Some(Duration::ZERO));
    assert_eq!(places(&controller.step(&world.state, LEADS, world.now, STEADY)), 2);

    controller.failed();
    let first = controller.pause().expect("a pause");
    assert_eq!(places(&controller.step(&world.state, LEADS, world.now, STEADY)), 2);
    controller.failed();
    assert!(controller.pause().expect("a pause") > first, "a cluster without quorum is not hammered");
}

#[test]
fn repeatedly_rejected_proposals_are_rate_limited() {
    let mut world = world();
    deploy(&mut world, "shop", 2);

    let mut controller = Controller::default();
    let mut proposals = 0;
    while let Next::Propose { .. } = controller.step(&world.state, LEADS, world.now, STEADY) {
        proposals += 1;
        assert!(proposals <= 10, "it goes on at once for ever");
        controller.applied(&Applied { refused: 2 }, STEADY);
    }

    let later = Duration::from_secs(2);
    assert_eq!(places(&controller.step(&world.state, LEADS, world.now, later)), 2, "nor is it forgotten");
}

#[test]
fn deployment_deadline_wakes_the_controller_without_a_state_change() {
    let mut world = world();
    deploy(&mut world, "shop", 9);

    let mut controller = Controller::default();
    let Next::Propose { term, changes } = controller.step(&world.state, LEADS, world.now, STEADY) else {
        panic!("no proposal")
    };

    let touched = world.act(Action::Apply { term, changes }).touched;
    controller.applied(&Applied::default(), STEADY);
    controller.touch(&world.state, &touched, STEADY);

    let Next::WaitUntil(Some(at)) = controller.step(&world.state, LEADS, world.now, STEADY) else {
        panic!("nothing to wait for")
    };
    let Next::Propose { changes, .. } = controller.step(&world.state, LEADS, at, STEADY) else {
        panic!("no end of the deployment")
    };
    assert!(matches!(changes[0].kind, ChangeKind::EndDeployment { status: DeploymentStatus::Failed, .. }));
}

#[test]
fn new_capacity_is_given_to_a_pending_app() {
    let mut world = world();
    let mut controller = Controller::default();
    deploy(&mut world, "shop", 100);

    let Next::Propose { term, changes } = controller.step(&world.state, LEADS, world.now, STEADY) else {
        panic!("no proposal")
    };
    assert_eq!(changes.len(), 31, "8 GB hold 31 of 256 MB");

    let touched = world.act(Action::Apply { term, changes }).touched;
    controller.applied(&Applied::default(), STEADY);
    controller.touch(&world.state, &touched, STEADY);
    controller.step(&world.state, LEADS, world.now, STEADY);
    world.touched = Touched::default();

    let capacity = Resources { cpu_milli: 8000, memory_bytes: 8_000_000_000, disk_bytes: 0 };
    world.add_node("node-2", "b", capacity);
    let touched = world.touched.clone();
    controller.touch(&world.state, &touched, STEADY);
    assert_eq!(places(&controller.step(&world.state, LEADS, world.now, STEADY)), 31);
}

/// A store that applies at once.
#[derive(Clone)]
struct MemoryStore {
    world: Arc<Mutex<World>>,
    touched: Arc<Mutex<Touched>>,
    news: Arc<Notify>,
    closed: CancellationToken,
    fails: Arc<Mutex<u32>>,
}

impl MemoryStore {
    fn new() -> Self {
        Self {
            world: Arc::new(Mutex::new(world())),
            touched: Arc::default(),
            news: Arc::default(),
            closed: CancellationToken::new(),
            fails: Arc::default(),
        }
    }

    /// Runs `act` on the world, and publishes what it touched.
    fn with<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        let mut world = self.world.lock().expect("no test panicked with it");
        let result = act(&mut world);
        let touched = std::mem::take(&mut world.touched);
        self.touched.lock().expect("no test panicked with it").merge(touched);
        self.news.notify_one();
        result
    }

    async fn until(&self, description: &str, mut holds: impl FnMut(&mut World) -> bool) {
        let checks = async {
            while !self.with(&mut holds) {
                tokio::task::yield_now().await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(30), checks).await;
        assert!(waited.is_ok(), "in vain waited until {description}");
    }
}

impl Store for MemoryStore {
    fn state(&self) -> ClusterState {
        self.world.lock().expect("no test panicked with it").state.clone()
    }

    fn leadership(&self) -> Leadership {
        LEADS
    }

    fn now(&self) -> Timestamp {
        self.world.lock().expect("no test panicked with it").now
    }

    async fn changed(&mut self) -> Result<Wake, Closed> {
        loop {
            if self.closed.is_cancelled() {
                return Err(Closed);
            }
            let touched = std::mem::take(&mut *self.touched.lock().expect("no test panicked with it"));
            if !touched.is_empty() {
                return Ok(Wake::Changed(touched));
            }
            tokio::select! {
                () = self.news.notified() => {}
                () = self.closed.cancelled() => return Err(Closed),
            }
        }
    }

    async fn apply(&self, term: u64, changes: Vec<Change>) -> Result<Applied, ProposeError> {
        {
            let mut fails = self.fails.lock().expect("no test panicked with it");
            if *fails > 0 {
                *fails -= 1;
                return Err(ProposeError("no quorum".into()));
            }
        }
        let outcome = self.with(|world| world.act(Action::Apply { term, changes }));
        Ok(Applied { refused: outcome.refused })
    }
}

fn status(world: &World, id: u64) -> Option<DeploymentStatus> {
    world.state.deployments.get(&(key("shop"), DeploymentId(id))).map(|d| d.status)
}

#[tokio::test]
async fn controller_loop_completes_a_deploy_despite_failures() {
    let store = MemoryStore::new();
    *store.fails.lock().expect("not poisoned") = 2;
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(run(store.clone(), Arc::new(Uncounted), shutdown.clone()));
    store.with(|world| deploy(world, "shop", 3));

    store
        .until("the deployment is done", |world| {
            world.all_ready();
            status(world, 1) == Some(DeploymentStatus::Done)
        })
        .await;

    // The next release crashes, and the first keeps serving.
    store.with(|world| deploy(world, "shop", 4));
    store
        .until("the deployment went back", |world| {
            let new: Vec<_> = world.state.instances().filter(|i| i.release.0 == 2).map(|i| i.id).collect();
            new.iter().for_each(|id| world.crash(*id, Exit::Code(1), &["boom".into()]));
            status(world, 2) == Some(DeploymentStatus::Reverted)
        })
        .await;

    store
        .until("only the first release is there", |world| {
            world.all_gone();
            world.state.instances().all(|i| i.release.0 == 1 && i.is_ready())
                && world.state.instances().count() == 3
        })
        .await;
    store.with(|world| world.act(Action::RemoveApp { app: key("shop"), volumes: false }));

    store
        .until("the app is forgotten", |world| {
            world.all_gone();
            world.state.apps.is_empty()
        })
        .await;
    shutdown.cancel();
    running.await.expect("the loop ends");
}

#[tokio::test]
async fn the_loop_ends_when_the_store_closes() {
    let store = MemoryStore::new();
    let running = tokio::spawn(run(store.clone(), Arc::new(Uncounted), CancellationToken::new()));
    store.closed.cancel();
    let ended = tokio::time::timeout(Duration::from_secs(30), running).await;
    assert!(ended.is_ok_and(|ended| ended.is_ok()));
}
