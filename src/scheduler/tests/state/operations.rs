//! Commands, cordons and quotas that arrive during an operation.

use crate::task;
use crate::testing::{World, key};
use nodectl_model::app::edit::Basis;
use nodectl_model::app::placement::Extent;
use nodectl_model::app::volume::{Mount, Source, VolumeRecord};
use nodectl_model::app::{AppSpec, ProcessSpec, Strategy};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::{Action, Command, Rejection, Reply};
use nodectl_model::ids::{Digest, InstanceId, NodeId, ProcessName, TenantName};
use nodectl_model::operation::project_rollout::{ProjectRollout, Service, State};
use nodectl_model::operation::start_order::{self, Condition, Dependencies, Unready};
use nodectl_model::operation::{Actor, Author, Operation, Plan, ProjectData, Step, VolumeMove};
use nodectl_model::resources::Resources;
use nodectl_model::task::Task;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::quota::Quota;
use nodectl_model::tenant::rights::Rights;
use std::sync::Arc;
use std::time::Duration;

const NODE: NodeId = NodeId(1);
const ID: &str = "ab";
const APPS: [&str; 2] = ["db", "web"];

fn spec(has_volume: bool) -> AppSpec {
    let mut process = ProcessSpec { count: 1, memory_bytes: 1 << 30, ..ProcessSpec::default() };
    let source = Source::Volume { name: "data".into(), size_bytes: None, is_separate: false };
    process.mounts.extend(has_volume.then(|| Mount { path: "/data".into(), read_only: false, source }));
    AppSpec { processes: [(ProcessName::new("main").unwrap(), process)].into(), ..AppSpec::default() }
}

/// `db`, which has a volume, and `web` fill the only node.
fn full_node(extent: Extent) -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 4000, memory_bytes: 2 << 30, disk_bytes: 64 << 30 });
    for app in APPS {
        let mut spec = spec(app == "db");
        spec.processes.values_mut().for_each(|process| process.placement.extent = extent);
        world.deploy(app, spec, false);
    }
    settle(&mut world);
    world
}

fn settle(world: &mut World) {
    for _ in 0..6 {
        // The second plan sees instances that are not ready yet.
        for _ in 0..2 {
            let plan = world.plan();
            world.apply(&plan);
        }
        world.all_gone();
        world.all_ready();
        world.advance(Duration::from_secs(5));
    }
    assert_eq!(world.plan().changes, []);
}

fn ready(world: &World, app: &str) -> Vec<InstanceId> {
    world.state.instances_of(&key(app)).filter(|it| it.is_ready()).map(|it| it.id).collect()
}

fn begin(world: &mut World, plan: Plan, step: Step) -> Operation {
    let author = Author { name: "ann".into(), credential: Credential::Local, rights: Rights::Administrator };
    let operation =
        Operation::new(ID.into(), Some(TenantName::default_tenant()), plan, vec![step], author, 1, world.now);
    world.act(Action::ChangeSettings(operation.write(&world.state)));
    world.state.operation(ID).unwrap()
}

fn restore() -> Plan {
    let services = APPS.map(|app| (app.to_owned(), key(app).app)).into();
    Plan::ProjectData(Box::new(ProjectData { is_restore: true, services, ..ProjectData::default() }))
}

fn propose(world: &mut World, operation: Option<&str>, action: Action) -> Result<Reply, Rejection> {
    let actor = Some(Actor { operation: operation.map(str::to_owned) });
    let command = Command { actor, ..Command::new(world.now, "test", action) };
    let (outcome, _) = world.state.apply(world.state.index + 1, &command);
    world.agenda.touch(&world.state, &outcome.touched);
    outcome.into_result()
}

fn set_suspended(world: &mut World, suspended: bool) {
    for app in APPS {
        let action = world.state.suspension_action(ID, &key(app), suspended);
        propose(world, Some(ID), action).unwrap();
        settle(world);
    }
}

fn close_node(draining: bool) -> Action {
    Action::SetNodeMode {
        node: NODE,
        cordoned: Some(true),
        draining: Some(draining),
        drain_deadline: None,
        drain_parallel: None,
    }
}

fn limit_instances(count: u64) -> Action {
    let quota = Quota { instances: Some(count), ..Quota::default() };
    Action::ChangeTenant(TenantChange::SetQuota { tenant: TenantName::default_tenant(), quota })
}

/// The apps of [`full_node`] run the image `a`.
fn deploy(app: &str, image: &str, basis: Option<Basis>) -> Action {
    Action::Deploy {
        app: key(app),
        image: Digest::new(&format!("sha256:{}", image.repeat(64))).unwrap(),
        image_name: image.into(),
        spec: Arc::new(AppSpec { basis, ..spec(false) }),
        hash: image.into(),
        force: true,
        reset_scale: false,
        reads: Default::default(),
    }
}

#[test]
fn suspended_apps_return_despite_a_cordon_a_drain_a_quota_or_a_waiting_app() {
    for (extent, obstacle) in [
        (Extent::Count, close_node(false)),
        (Extent::Everywhere, close_node(false)),
        (Extent::Count, close_node(true)),
        (Extent::Count, limit_instances(1)),
        (Extent::Count, deploy("blog", "a", None)),
    ] {
        let mut world = full_node(extent);
        begin(&mut world, restore(), Step::StopServices);
        set_suspended(&mut world, true);
        assert_eq!(world.state.instances().count(), 0);

        propose(&mut world, None, obstacle.clone()).unwrap();
        settle(&mut world);
        set_suspended(&mut world, false);
        assert_eq!(APPS.map(|app| ready(&world, app).len()), [1, 1], "{extent:?} {obstacle:?}");
    }
}

#[test]
fn suspension_keeps_memory_and_quota_until_its_operation_ends() {
    let mut world = full_node(Extent::Count);
    world.act(limit_instances(2));
    let mut operation = begin(&mut world, restore(), Step::StopServices);
    set_suspended(&mut world, true);

    let job = task::Requirements { memory_bytes: 1 << 30, ..Default::default() };
    assert!(task::place(&world.state, &job).unwrap_err().contains("0 B of memory free"));
    assert!(propose(&mut world, None, deploy("blog", "a", None)).unwrap_err().to_string().contains("quota"));

    operation.abandon("", world.now);
    world.act(Action::ChangeSettings(operation.write(&world.state)));
    assert_eq!(task::place(&world.state, &job), Ok(NODE));
    propose(&mut world, None, deploy("blog", "a", None)).unwrap();
}

#[test]
fn stop_during_a_suspension_lasts() {
    let mut world = full_node(Extent::Count);
    begin(&mut world, restore(), Step::StopServices);
    set_suspended(&mut world, true);
    propose(&mut world, None, Action::SetStopped { app: key("web"), stopped: true }).unwrap();

    let resume = world.state.suspension_action(ID, &key("web"), false);
    assert!(propose(&mut world, Some(ID), resume).is_err());
    assert_eq!(world.state.tenant_usage(&TenantName::default_tenant()).instances, 1);
}

#[test]
fn closed_node_starts_only_instances_whose_data_it_has() {
    for draining in [false, true] {
        let mut world = full_node(Extent::Count);
        world.act(close_node(draining));
        for count in [0, 2] {
            for app in APPS {
                let counts = [(ProcessName::new("main").unwrap(), count)].into();
                world.act(Action::Scale { app: key(app), counts });
            }
            settle(&mut world);
        }
        assert_eq!(APPS.map(|app| ready(&world, app).len()), [1, 0]);
    }
}

#[test]
fn restart_proceeds_once_on_a_cordoned_or_draining_node() {
    for draining in [false, true] {
        let mut world = full_node(Extent::Count);
        world.act(close_node(draining));
        world.act(Action::Restart { app: key("db"), process: None, slot: None });
        settle(&mut world);
        assert_eq!(ready(&world, "db"), [InstanceId(3)]);
    }
}

/// The drain moves no volume while an operation holds its app, so a deploy that waited for the move would never end.
#[test]
fn deploy_finishes_on_a_draining_node_that_has_the_volumes() {
    for (count, strategy) in [(1, Strategy::Rolling), (3, Strategy::Rolling), (3, Strategy::Recreate)] {
        let mut spec = spec(true);
        spec.deploy.strategy = strategy;
        spec.processes.values_mut().for_each(|process| process.count = count);
        let mut world = draining_node(spec.clone());

        spec.processes.values_mut().for_each(|process| process.memory_bytes /= 2);
        world.deploy("db", spec, false);
        for _ in 0..count * 3 {
            let plan = world.plan();
            world.apply(&plan);
            assert!(strategy == Strategy::Recreate || ready(&world, "db").len() as u32 >= count - 1);
            world.all_gone();
            world.all_ready();
        }
        settle(&mut world);

        let releases: Vec<_> = world.state.instances().map(|instance| instance.release.0).collect();
        assert_eq!(releases, vec![2; count as usize], "{strategy:?}");
        assert_eq!(ready(&world, "db").iter().max(), Some(&InstanceId(u64::from(count) * 2)));
    }
}

#[test]
fn release_that_adds_a_volume_or_drops_instances_finishes_on_a_draining_node() {
    let main = ProcessName::new("main").unwrap();
    let mut two_volumes = spec(true);
    let source = Source::Volume { name: "media".into(), size_bytes: None, is_separate: false };
    let media = Mount { path: "/media".into(), read_only: false, source };
    two_volumes.processes.get_mut(&main).unwrap().mounts.push(media);
    let mut two_processes = spec(true);
    two_processes.processes.insert(ProcessName::new("side").unwrap(), spec(false).processes[&main].clone());
    let mut three_instances = spec(true);
    three_instances.processes.get_mut(&main).unwrap().count = 3;

    for (case, before, after) in [
        ("new volume", spec(true), two_volumes),
        ("dropped process", two_processes, spec(true)),
        ("lower count", three_instances, spec(true)),
    ] {
        let mut world = draining_node(before);
        world.deploy("db", after, false);
        settle(&mut world);

        let releases: Vec<_> = world.state.instances().map(|instance| instance.release.0).collect();
        assert_eq!(releases, [2], "{case}");
        assert_eq!(world.state.app(&key("db")).unwrap().deployment, None, "{case}");
    }
}

#[test]
fn release_with_fewer_instances_that_have_volumes_stops_the_extra_slots_and_then_one_at_a_time() {
    let with_count = |count| {
        let mut spec = spec(true);
        spec.processes.values_mut().for_each(|process| process.count = count);
        spec
    };
    let running = |world: &World| {
        Vec::from_iter(world.state.instances().filter(|it| it.is_ready()).map(|it| (it.slot, it.release.0)))
    };
    let mut world = only_app(with_count(4));

    world.deploy("db", with_count(2), false);
    let plan = world.plan();
    world.apply(&plan);
    assert_eq!(running(&world), [(2, 1)]);

    settle(&mut world);
    assert_eq!(running(&world), [(1, 2), (2, 2)]);
}

#[test]
fn release_with_fewer_instances_stops_none_if_it_has_no_place() {
    let mut spec = spec(true);
    spec.processes.values_mut().for_each(|process| process.count = 3);
    let mut world = only_app(spec.clone());

    for process in spec.processes.values_mut() {
        process.count = 1;
        process.memory_bytes = 16 << 30;
    }
    world.deploy("db", spec, false);
    settle(&mut world);
    assert_eq!(ready(&world, "db"), [1, 2, 3].map(InstanceId));
}

/// `db` runs on the only node.
fn only_app(spec: AppSpec) -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 64 << 30 });
    world.deploy("db", spec, false);
    settle(&mut world);
    world
}

fn draining_node(spec: AppSpec) -> World {
    let mut world = only_app(spec);
    world.act(close_node(true));
    world
}

#[test]
fn instance_does_not_return_after_the_deadline_of_a_drain() {
    let mut world = full_node(Extent::Count);
    let drain_deadline = Some(world.now);
    world.act(Action::SetNodeMode {
        node: NODE,
        cordoned: None,
        draining: Some(true),
        drain_deadline,
        drain_parallel: None,
    });
    settle(&mut world);
    assert_eq!(world.state.instances().count(), 0);
}

#[test]
fn writes_to_a_volume_are_refused_only_while_an_operation_would_lose_them() {
    let state = full_node(Extent::Count).state;
    let record = VolumeRecord::clone(state.volume(&key("db"), "data", 1).unwrap());
    let moving = Plan::VolumeMove(VolumeMove::new(
        &state,
        std::slice::from_ref(&record),
        &state.nodes[&NODE],
        state.now,
    ));
    let task = Task {
        tenant: "default".into(),
        owner: "db".into(),
        volumes: vec!["data.1".into()],
        ..Task::default()
    };
    let run = Action::ChangeSettings(vec![task.write()]);
    let import = Action::Maintain(Maintenance::BindVolume { record, app_modified: 0 });

    for (plan, step, actor, action, expected) in [
        (restore(), Step::StopServices, None, &import, true),
        (restore(), Step::RestoreVolumes, None, &run, true),
        (restore(), Step::RestoreVolumes, Some("other"), &import, true),
        (restore(), Step::RestoreVolumes, Some(ID), &import, false),
        (restore(), Step::StartServices, None, &import, false),
        (moving.clone(), Step::CopyVolumes, None, &run, false),
        (moving.clone(), Step::SwitchVolumes, None, &run, true),
        (moving, Step::SwitchVolumes, None, &deploy("db", "b", None), false),
    ] {
        let mut world = full_node(Extent::Count);
        begin(&mut world, plan, step);
        let result = propose(&mut world, actor, action.clone());
        let is_held = result.is_err_and(|error| error.to_string().contains("`nodectl operation watch ab`"));
        assert_eq!(is_held, expected, "{step} {action:?}");
    }
}

#[test]
fn command_without_an_actor_replays_regardless_of_holds() {
    let mut world = full_node(Extent::Count);
    begin(&mut world, restore(), Step::RestoreVolumes);
    assert_eq!(world.act(deploy("web", "b", None)).result, None);
}

#[test]
fn rollout_yields_to_a_hotfix_a_stop_or_a_removal_but_not_to_a_new_variable() {
    let state = full_node(Extent::Count).state;
    let basis = Some(state.basis_of(state.releases_of(&key("web")).next().unwrap()));
    let set_stopped = |stopped| Action::SetStopped { app: key("web"), stopped };
    let service = Service {
        name: "web".into(),
        app: key("web").app,
        waits_for: Vec::new(),
        waits_for_start: Vec::new(),
        peers: Vec::new(),
        is_one_shot: false,
        has_one_attempt: false,
        was_up: true,
        state: State::Pending,
        is_running: false,
        first_deployment: None,
        error: String::new(),
    };
    let mut rebuild = deploy("web", "b", basis.clone().map(|basis| Basis { keeps_stopped: true, ..basis }));
    if let Action::Deploy { spec, .. } = &mut rebuild {
        let rebuilt_from = state.releases_of(&key("web")).next().map(|release| release.image.clone());
        Arc::make_mut(spec).provenance =
            Some(Arc::new(nodectl_model::stack::Provenance { rebuilt_from, ..Default::default() }));
    }
    let rollout =
        ProjectRollout { name: "shop".into(), services: vec![service], detaches: false, deploy: None };

    for (commands, expected) in [
        (vec![deploy("web", "b", basis.clone())], true),
        (vec![set_stopped(true)], true),
        (vec![Action::RemoveApp { app: key("web"), volumes: false }], true),
        (vec![set_stopped(true), set_stopped(false)], false),
        (vec![rebuild], false),
        (vec![deploy("web", "a", basis)], false),
    ] {
        let mut world = full_node(Extent::Count);
        begin(&mut world, Plan::ProjectRollout(rollout.clone()), Step::DeployServices);
        for command in &commands {
            propose(&mut world, None, command.clone()).unwrap();
        }
        settle(&mut world);
        assert_eq!(
            propose(&mut world, Some(ID), deploy("web", "c", None)).is_err(),
            expected,
            "{commands:?}"
        );
    }
}

#[test]
fn services_resume_in_the_order_of_their_dependencies() {
    use Unready::Suspended;
    let starting = |seconds| Unready::StartingFor(Duration::from_secs(seconds));
    let mut dependencies = Dependencies::new();
    for (service, other, condition) in [
        ("migrate", "db", Condition::Ready),
        ("api", "migrate", Condition::Ready),
        ("web", "api", Condition::Started),
        ("hen", "egg", Condition::Started),
        ("egg", "hen", Condition::Started),
    ] {
        dependencies.entry(service.into()).or_default().insert(other.into(), condition);
    }

    for (unready, expected) in [
        ([("db", Suspended), ("api", Suspended)], "db"),
        ([("db", starting(99)), ("api", Suspended)], ""),
        ([("api", Suspended), ("web", Suspended)], "api"),
        ([("api", starting(29)), ("web", Suspended)], ""),
        ([("api", starting(30)), ("web", Suspended)], "web"),
        ([("hen", Suspended), ("egg", Suspended)], "egg hen"),
    ] {
        assert_eq!(start_order::due(&dependencies, &unready.into()).join(" "), expected, "{unready:?}");
    }
}
