//! Release commands and jobs on their app's volumes: their node, their mounts, and their standing as writers.

use crate::jobs::{Draft, Planner};
use crate::testing::{World, key};
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::volume::layer_files::{DataPath, KeptLayer, LayerFiles};
use nodectl_model::app::{ProcessSpec, Release};
use nodectl_model::backup::Backup;
use nodectl_model::backup::job::{self, Replacement};
use nodectl_model::command::Action;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::resources::Resources;
use nodectl_model::task::job::{JobKey, Trigger};
use nodectl_model::time::Timestamp;
use nodectl_model::{manifest, project};
use std::sync::Arc;
use std::time::Duration;

const DATA: &str = "volumes = ['data:/data']";
const ON_NODE_3: &str = "where = { node = 'node-3' }";
const MIGRATE: &str = "[deploy]\nrelease_command = ['/migrate']";
const JOB: &str = "[[job]]\nname = 'j'\ncommand = 'x'";

/// Three nodes, of which the first is the emptiest, and an app with these keys below `[process.web]`.
fn cluster(keys: &str) -> World {
    let mut world = World::new();
    for (name, memory_bytes) in [("node-1", 1 << 40), ("node-2", 1 << 32), ("node-3", 1 << 32)] {
        world.add_node(name, "a", Resources { cpu_milli: 8000, memory_bytes, disk_bytes: 1 << 40 });
    }
    deploy(&mut world, keys);
    settle(&mut world);
    world
}

fn deploy(world: &mut World, keys: &str) {
    let text = format!("app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/web']\n{keys}");
    let mut spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
    world.state.settle_task_volumes(&mut spec, None);
    world.deploy("shop", spec, false).into_result().unwrap();
}

/// Plans without any report from a node.
fn plan(world: &mut World) {
    for _ in 0..3 {
        let plan = world.plan();
        world.apply(&plan);
    }
}

fn settle(world: &mut World) {
    for _ in 0..8 {
        plan(world);
        world.all_ready();
        world.all_gone();
    }
}

fn request_run(world: &mut World) {
    let job = JobKey { app: key("shop"), name: ProcessName::new("j").unwrap() };
    let mut draft = Draft::load(&world.state, &job, world.now);
    draft.request(Trigger::Manual, &[world.now.unix_ms], "ann").unwrap();
    let action = draft.into_action(usize::MAX).unwrap();
    world.act(action).into_result().unwrap();
}

/// Lets a second pass first, so that a waiting run is tried again.
fn plan_jobs(world: &mut World, planner: &mut Planner) {
    world.now = world.now.saturating_add(Duration::from_secs(1));
    for _ in 0..3 {
        for decision in planner.step(&world.state, world.now) {
            world.act(decision.action).into_result().unwrap();
        }
    }
}

fn instance(world: &World, process: &str) -> Option<Arc<Instance>> {
    world.state.instances().find(|it| it.process.as_str() == process).cloned()
}

fn serving(world: &World) -> &Release {
    world.state.release(&key("shop"), world.state.app(&key("shop")).unwrap().serving.unwrap()).unwrap()
}

fn data() -> VolumeKey {
    VolumeKey { app: key("shop"), name: "data".into(), slot: 1 }
}

/// The paths that a task mounts, and those for whose lack it does not start.
fn paths(process: &ProcessSpec) -> (String, String) {
    let mounted: Vec<&str> = process.mounts.iter().map(|mount| mount.path.as_str()).collect();
    let refused = process.container.guest.as_ref().filter(|guest| guest.is_refused());
    let lacking =
        refused.and_then(|guest| guest.refusal.strip_prefix("this task cannot use ")?.split(',').next());
    (mounted.join(" "), lacking.unwrap_or_default().to_owned())
}

fn paths_of_command(world: &World) -> (String, String) {
    let command = instance(world, "release").unwrap();
    let assigned = project::assignments(&world.state, command.node).instances;
    paths(assigned.iter().find(|it| it.instance.id == command.id).unwrap().process().unwrap())
}

#[test]
fn release_command_runs_beside_the_instance_and_counts_as_a_user() {
    let mut world = cluster(&format!("{DATA}\n{ON_NODE_3}"));
    deploy(&mut world, &format!("{DATA}\n{MIGRATE}"));
    plan(&mut world);

    assert_eq!(instance(&world, "release").unwrap().node, NodeId(3));
    assert_eq!(instance(&world, "web").unwrap().desired, Desired::Run);
    assert_eq!(paths_of_command(&world), ("/data".into(), String::new()));
    assert_eq!(world.state.users_of(&data()).len(), 2);
    assert!(world.state.check_no_task_writes(&data()).unwrap_err().to_string().contains("release command"));

    settle(&mut world);
    assert_eq!(serving(&world).number.0, 2);
}

#[test]
fn release_command_without_volumes_runs_anywhere() {
    let mut world = cluster(&format!("{DATA}\n{ON_NODE_3}"));
    deploy(
        &mut world,
        &format!("{DATA}\n[deploy]\nrelease_command = {{ command = 'x', mount_volumes = false }}"),
    );
    plan(&mut world);

    assert_eq!(world.state.users_of(&data()).len(), 1);
    assert_eq!(paths_of_command(&world), (String::new(), String::new()));
}

#[test]
fn first_release_command_creates_the_volume_for_its_process() {
    let world = cluster(&format!("{DATA}\n{MIGRATE}"));
    let record = &world.state.volumes[&data()];
    assert_eq!((record.process.as_str(), record.node), ("web", instance(&world, "web").unwrap().node));
}

#[test]
fn new_volume_gets_the_files_of_the_running_instance_before_the_command_starts() {
    let mut world = cluster(ON_NODE_3);
    deploy(&mut world, &format!("{DATA}\n{MIGRATE}"));
    plan(&mut world);
    let old = instance(&world, "web").unwrap();
    assert_eq!((old.desired, instance(&world, "release")), (Desired::Stop, None));

    let paths = vec![DataPath { path: "/data".into(), directory: None }];
    let files = LayerFiles { paths, bytes: 8, is_used: true, ..LayerFiles::default() };
    world.report(old.id, |seen| {
        seen.kept_layers = vec![KeptLayer { kept_at: Timestamp::from_unix_ms(1), files }]
    });
    world.make_gone(old.id);
    plan(&mut world);
    assert_eq!(instance(&world, "release").unwrap().node, NodeId(3));
    assert!(world.state.instances().all(|it| it.process.as_str() != "web" || it.desired == Desired::Stop));

    settle(&mut world);
    assert_eq!((serving(&world).number.0, instance(&world, "web").unwrap().node), (2, NodeId(3)));
}

#[test]
fn a_job_gets_only_the_volumes_that_are_one_for_all_instances() {
    let mixed = "volumes = ['data:/data', { name = 'up', path = '/up', shared = true }]";
    let worker = "[process.worker]\ncommand = ['/work']";
    for (keys, mounted, withheld) in [
        (format!("{DATA}\n{JOB}"), "/data", ""),
        (format!("{DATA}\n{JOB}\nvolumes = ['/srv:/backup']"), "/backup /data", ""),
        (format!("{DATA}\n{JOB}\nmount_volumes = false"), "", ""),
        (format!("{DATA}\n{worker}\n{JOB}\nprocess = 'worker'"), "", ""),
        (format!("{DATA}\n{worker}\nvolumes = ['queue:/queue']\n{JOB}\nprocess = 'worker'"), "/queue", ""),
        (format!("{DATA}\ncount = 2\n{JOB}"), "", "/data"),
        (format!("{DATA}\ncount = 0\n{JOB}"), "", "/data"),
        (format!("{DATA}\nexclusive = true\n{JOB}"), "", "/data"),
        (format!("{DATA}\n{JOB}\neverywhere = true"), "", "/data"),
        (format!("{DATA}\n{JOB}\n{ON_NODE_3}"), "", "/data"),
        (format!("{mixed}\ncount = 2\n{JOB}"), "/up", "/data"),
    ] {
        let world = cluster(&keys);
        let job = &serving(&world).spec.jobs[0];
        let access = world.state.job_access(serving(&world), job);
        let process = access.map_or_else(|| job.process.clone(), |access| access.apply_to(&job.process));
        assert_eq!(paths(&process), (mounted.into(), withheld.into()), "{keys}");
    }
}

#[test]
fn scale_withholds_the_volume_from_a_new_migration_but_blocks_no_repeated_one() {
    let manifest = format!("{DATA}\n{MIGRATE}");
    for (changed, paths) in [
        (manifest.replace("/migrate", "/migrate-2"), Some((String::new(), "/data".to_owned()))),
        (format!("{manifest}\n[env]\nMODE = '2'"), None),
        (format!("{manifest}\n[alerts]\nteam = 'ops'"), None),
    ] {
        let mut world = cluster(&manifest);
        let counts = [(ProcessName::new("web").unwrap(), 2)].into();
        world.act(Action::Scale { app: key("shop"), counts }).into_result().unwrap();
        settle(&mut world);

        deploy(&mut world, &changed);
        plan(&mut world);
        assert_eq!(instance(&world, "release").map(|_| paths_of_command(&world)), paths, "{changed}");
        assert_eq!(world.state.deployments_of(&key("shop")).last().unwrap().skips_command, paths.is_none());
    }
}

#[test]
fn a_job_runs_on_the_node_of_its_volume_and_counts_as_a_writer() {
    let mut world = cluster(&format!("{DATA}\n{ON_NODE_3}"));
    deploy(&mut world, &format!("{DATA}\n{JOB}"));
    settle(&mut world);
    assert_eq!(world.state.check_no_task_mounts(&data()), Ok(()));

    let mut planner = Planner::default();
    request_run(&mut world);
    plan_jobs(&mut world, &mut planner);

    assert_eq!(planner.assigned().map(|it| it.task.node()).collect::<Vec<_>>(), [NodeId(3)]);
    let refusal = world.state.check_no_task_mounts(&data()).unwrap_err().to_string();
    assert!(refusal.contains("`nodectl job stop shop/j`"), "{refusal}");
    world.act(Action::RemoveApp { app: key("shop"), volumes: true }).into_result().unwrap();
}

#[test]
fn a_restore_awaits_the_active_run_and_holds_back_the_next_until_it_ends() {
    let mut world = cluster(&format!("{DATA}\n{JOB}\noverlap = 'allow'"));
    let mut planner = Planner::default();
    request_run(&mut world);
    plan_jobs(&mut world, &mut planner);

    let record = world.state.volumes[&data()].clone();
    let replacements = vec![Replacement {
        source: data(),
        backup: Backup::default(),
        target: data(),
        process: record.process.clone(),
        node: record.node,
        replaces: record.modified,
        is_lost: false,
        store: String::new(),
    }];
    let task = job::Task::Restore(replacements.clone());
    let mut restore = job::Operation::new("r".into(), task, world.state.incarnation, 0);
    restore.started_at_ms = Some(1);
    world.act(Action::ChangeSettings(vec![restore.write()])).into_result().unwrap();
    request_run(&mut world);
    plan_jobs(&mut world, &mut planner);
    assert_eq!(planner.assigned().count(), 1);
    assert!(job::awaited_run(&world.state, &replacements).unwrap().contains("the job shop/j"));

    let mut restore = job::Operation::get(&world.state, "r").unwrap();
    restore.finished_at_ms = Some(2);
    restore.error = "the store is gone".into();
    world.act(Action::ChangeSettings(vec![restore.write()])).into_result().unwrap();
    plan_jobs(&mut world, &mut planner);
    assert_eq!(planner.assigned().count(), 2);
}

#[test]
fn a_run_waits_until_an_instance_has_created_its_volume() {
    let mut world = cluster(&format!("{DATA}\ncount = 0\n{JOB}"));
    let mut planner = Planner::default();
    request_run(&mut world);
    plan_jobs(&mut world, &mut planner);
    assert_eq!(planner.assigned().count(), 0);

    let counts = [(ProcessName::new("web").unwrap(), 1)].into();
    world.act(Action::Scale { app: key("shop"), counts }).into_result().unwrap();
    settle(&mut world);
    plan_jobs(&mut world, &mut planner);
    assert_eq!(planner.assigned().map(|it| it.task.volumes.join(" ")).collect::<Vec<_>>(), ["data.1"]);
}
