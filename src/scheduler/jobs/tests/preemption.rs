//! Tasks that give way to instances.

use super::*;

/// A run of 40 GB on node one, which is the only one that the job and the app `web` may use.
fn cluster(job_keys: &str) -> Cluster {
    let mut cluster =
        Cluster::with_job(&format!("memory = '40GB'\nwhere.node = 'one'\ntimeout = '1m'\n{job_keys}"));
    cluster.request();
    cluster.wait(1);
    cluster
}

fn deploy_web(cluster: &mut Cluster, keys: &str) {
    let spec = manifest::parse("test", &format!("app = 'web'\n[process.web]\n{keys}")).unwrap().spec;
    cluster.world.deploy("web", spec, false);
    converge(cluster);
}

fn converge(cluster: &mut Cluster) {
    for _ in 0..5 {
        let plan = cluster.world.plan();
        cluster.world.apply(&plan);
        cluster.settle();
        cluster.world.all_ready();
        cluster.world.all_gone();
    }
}

fn is_cancelled(cluster: &Cluster) -> bool {
    cluster.planner.assigned().any(|assigned| assigned.is_cancelled)
}

#[test]
fn preempted_task_starts_again_without_a_failure_or_the_use_of_a_retry() {
    let mut cluster = cluster("retries = 1\nretry_delay = '1s'");

    deploy_web(&mut cluster, "memory = '40GB'\nwhere.node = 'one'");
    assert!(is_cancelled(&cluster));
    cluster.end("j", State::Cancelled);
    cluster.wait(300);

    assert_eq!((cluster.summary().as_str(), cluster.running().len()), ("0 running", 0));
    assert_eq!(cluster.runs()[0].tasks[0].message, "preempted by web/web, which has a higher priority");
    assert_eq!(cluster.problems(), [(true, "run 1 was preempted, and has found no room since".to_owned())]);

    cluster.act(Action::SetStopped { app: key("web"), stopped: true });
    converge(&mut cluster);
    cluster.wait(50);
    assert!(cluster.problems().is_empty());
    cluster.end("j", State::Failed);
    cluster.wait(2);
    cluster.end("j", State::Succeeded);
    assert_eq!(cluster.summary(), "0 succeeded");
}

#[test]
fn preempted_task_without_retries_fails_and_does_not_run_twice() {
    let mut cluster = cluster("priority = 'low'");
    deploy_web(&mut cluster, "memory = '40GB'\nwhere.node = 'one'");
    cluster.end("j", State::Cancelled);

    cluster.act(Action::SetStopped { app: key("web"), stopped: true });
    converge(&mut cluster);
    cluster.wait(5);

    assert_eq!((cluster.summary().as_str(), cluster.running().len()), ("0 failed", 0));
    assert_eq!(
        cluster.runs()[0].message,
        "the command on one: preempted by web/web, which has a higher priority; it has no retries, so it does \
         not start again"
    );
}

#[test]
fn task_stays_unless_an_instance_with_a_higher_priority_has_no_other_room() {
    for (job_keys, web_keys) in [
        ("", "memory = '40GB'\nwhere.node = 'one'"),
        ("retries = 1", "memory = '40GB'\ncount = 2"),
        ("retries = 1", "memory = '20GB'\nwhere.node = 'one'"),
        ("retries = 1", "memory = '40GB'\nwhere.node = 'one'\npriority = 'low'"),
        ("retries = 1\npriority = 'normal'", "memory = '40GB'\nwhere.node = 'one'"),
        ("retries = 1\nvolumes = ['/srv:/srv']", "memory = '40GB'\nwhere.node = 'one'"),
    ] {
        let mut cluster = cluster(job_keys);

        deploy_web(&mut cluster, web_keys);

        assert!(cluster.world.state.instances().count() > 0, "{web_keys}");
        assert!(!is_cancelled(&cluster), "{job_keys} beside {web_keys}");
    }
}

#[test]
fn surge_of_a_rollout_or_a_restart_preempts_no_task() {
    let mut cluster = cluster("priority = 'low'");
    deploy_web(&mut cluster, "memory = '20GB'\nwhere.node = 'one'");

    deploy_web(&mut cluster, "memory = '21GB'\nwhere.node = 'one'");
    cluster.act(Action::Restart { app: key("web"), process: None, slot: None });
    converge(&mut cluster);

    assert_eq!(cluster.world.state.next_instance, 3);
    assert!(!is_cancelled(&cluster));
}

#[test]
fn victims_follow_from_a_state_alone_so_that_a_plan_can_name_them() {
    let mut world = cluster("priority = 'low'").world;
    let text = "app = 'web'\n[process.web]\nmemory = '40GB'\nwhere.node = 'one'";
    assert!(pending_victims(&world.state).is_empty());

    world.deploy("web", manifest::parse("test", text).unwrap().spec, false);
    let plan = world.plan();
    world.apply(&plan);

    let names: Vec<String> = pending_victims(&world.state).iter().map(Victim::name).collect();
    assert_eq!(names, ["run 1 of job shop/j"]);
}
