//! The effect of a restore on volumes and instances.

use super::*;

#[test]
fn a_lost_volume_without_backups_by_choice_starts_empty_beside_the_restored_one() {
    let mut cluster = Cluster::new("'data:/data', { name = 'cache', path = '/c', backup = false }");
    cluster.work();
    let lost = cluster.home("data");
    cluster.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Down });

    let plan = cluster.plan_restore("data").unwrap();
    assert_eq!((plan.tasks.len(), plan.notes.len()), (1, 0), "{plan:?}");
    cluster.commit(plan);
    cluster.schedule();

    assert!(cluster.world.state.instances().any(|it| it.node != lost && it.is_ready()));
}

#[test]
fn a_restore_stops_the_writer_before_its_successor_starts_and_keeps_the_old_data() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let old = cluster.world.state.instances().next().unwrap().id;

    cluster.commit(cluster.plan_restore("data").unwrap());
    let plan = cluster.world.plan();
    cluster.world.apply(&plan);

    let instances: Vec<_> = cluster.world.state.instances().map(|it| (it.id, it.desired)).collect();
    assert_eq!(instances, [(old, Desired::Stop)]);
    assert_eq!(cluster.world.state.trash.len(), 1);
    cluster.schedule();
    assert!(cluster.world.state.instances().any(|it| it.id != old && it.is_ready()));
}

#[test]
fn lost_volumes_are_restored_on_one_node_and_stay_there_when_the_old_node_returns() {
    let mut cluster = Cluster::new("'data:/data', 'wal:/wal'");
    cluster.work();
    let lost = cluster.home("data");
    cluster.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Down });
    cluster.world.advance(2 * DAY);
    assert!(cluster.work().is_empty());
    assert_eq!(cluster.series("data").status(), Status::Late);

    cluster.commit(cluster.plan_restore("data").unwrap());
    cluster.schedule();
    cluster.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Up });
    cluster.schedule();

    let nodes: Vec<NodeId> = cluster.world.state.instances().map(|instance| instance.node).collect();
    assert_eq!((nodes, cluster.home("wal")), (vec![cluster.home("data")], cluster.home("data")));
    assert_ne!(cluster.home("data"), lost);
}

#[test]
fn a_restore_that_would_leave_the_instance_without_a_place_is_refused() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let node = cluster.home("data");
    let mut facts =
        nodectl_model::command::NodeFacts::plain(node, cluster.world.state.nodes[&node].name.as_str());
    facts.capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
    facts.pool = "other".into();
    cluster.act(Action::RegisterNode(facts));

    assert!(cluster.plan_restore("data").unwrap_err().contains("nothing was restored"));
}
