//! The choice of subnets, through `apply`.

use super::*;
use crate::cluster::Maintenance;
use crate::cluster::endpoints::Endpoints;
use crate::cluster::node::NodeStatus;
use crate::command::{Action, Command, NodeFacts};
use crate::ids::NodeId;

struct Cluster(ClusterState);

impl Cluster {
    fn at_level(level: u32) -> Self {
        let mut cluster = Cluster(ClusterState::default());
        cluster.apply(Action::InitCluster { cluster_id: 1, timing: Default::default() }).unwrap();
        cluster.apply(Action::RaiseFeatureLevel { level }).unwrap();
        cluster
    }

    fn apply(&mut self, action: Action) -> Result<Reply, Rejection> {
        self.0.apply(self.0.index + 1, &Command::new(self.0.now, "test", action)).0.into_result()
    }

    fn report(&mut self, number: u8, networks: HostNetworks) {
        let node = NodeId(number.into());
        let facts = NodeFacts::plain(node, &format!("node-{number}"));
        self.apply(Action::RegisterNode(NodeFacts { version: "0.6.0".into(), ..facts })).unwrap();

        let addresses = [Ipv4Addr::new(192, 0, 2, number)].into();
        // A log below level 6 has no networks.
        let networks = (self.0.feature_level >= 6).then_some(networks);
        let endpoints = Endpoints { addresses, networks, ..Endpoints::default() };
        self.apply(Action::Maintain(Maintenance::SetEndpoints { node, endpoints })).unwrap();
    }

    fn set_pools(&mut self, pools: &str, may_renumber: bool) -> Result<Reply, Rejection> {
        let pools = pools.split_whitespace().map(str::to_owned).collect();
        self.apply(Action::Maintain(Maintenance::SetSubnetPools { pools, may_renumber }))
    }

    fn subnets(&self) -> Vec<String> {
        self.0.nodes.values().map(|node| node.health.endpoints.subnet.into()).collect()
    }
}

fn host(routed: &str) -> HostNetworks {
    let routed = parse_networks(routed).collect();
    HostNetworks { local: net([10, 209, 0], 20), routed, ..HostNetworks::default() }
}

#[test]
fn subnets_avoid_the_networks_of_every_node() {
    let mut cluster = Cluster::at_level(6);
    cluster.report(1, host("10.209.133.0/24"));
    cluster.report(2, host(""));
    cluster.report(3, host("10.0.0.0/8"));
    assert_eq!(cluster.subnets(), ["10.209.128.0/22", "10.209.136.0/22", "172.29.128.0/22"]);

    cluster.report(1, host("10.0.0.0/8"));
    cluster.report(2, host("10.209.137.0/24"));
    assert_eq!(cluster.subnets(), ["10.209.128.0/22", "172.29.132.0/22", "172.29.128.0/22"]);
}

#[test]
fn an_upgrade_waits_for_all_reports_and_avoids_networks_behind_the_default_route() {
    let mut cluster = Cluster::at_level(5);
    (1..=3).for_each(|number| cluster.report(number, host("")));
    let group = SettingChange::set("network/default/group/office", "10.217.3.0/24 0.0.0.0/0");
    cluster.apply(Action::ChangeSettings(vec![group])).unwrap();
    assert_eq!(cluster.subnets(), [""; 3]);

    cluster.apply(Action::RaiseFeatureLevel { level: 6 }).unwrap();
    assert_eq!(cluster.subnets(), ["pending"; 3]);
    cluster.report(1, host(""));
    cluster.report(2, HostNetworks { contacted: [net([10, 209, 0], 16)].into(), ..host("") });
    assert_eq!(cluster.subnets(), ["pending"; 3]);

    cluster.apply(Action::SetNodeStatus { node: NodeId(3), status: NodeStatus::Down }).unwrap();
    assert_eq!(cluster.subnets(), ["172.29.128.0/22", "172.29.132.0/22", "pending"]);
}

#[test]
fn a_removed_nodes_subnet_returns_only_to_that_node() {
    let mut cluster = Cluster::at_level(6);
    cluster.report(1, host(""));
    cluster.0.nodes.remove(&NodeId(1));
    cluster.report(2, host(""));
    for number in [3, 4] {
        cluster.report(number, HostNetworks { previous: [net([10, 209, 128], 22)].into(), ..host("") });
    }
    assert_eq!(cluster.subnets(), ["10.209.132.0/22", "10.209.128.0/22", "10.209.136.0/22"]);
}

#[test]
fn a_replaced_subnet_with_containers_goes_to_no_other_node() {
    let mut cluster = Cluster::at_level(6);
    cluster.report(2, host(""));
    cluster.report(1, host(""));
    cluster.set_pools("100.80.0.0/16", true).unwrap();
    cluster.report(2, HostNetworks { previous: [net([10, 209, 128], 22)].into(), ..host("") });

    cluster.set_pools("10.209.128.0/17", true).unwrap();
    assert_eq!(cluster.subnets(), ["10.209.132.0/22", "10.209.128.0/22"]);
}

#[test]
fn pools_can_be_extended_and_replaced() {
    let mut cluster = Cluster::at_level(6);
    cluster.set_pools("10.64.0.0/22", false).unwrap();
    (1..=2).for_each(|number| cluster.report(number, host("")));
    assert_eq!(cluster.subnets(), ["10.64.0.0/22", "unavailable"]);

    cluster.set_pools("10.64.0.0/22 100.80.0.0/16", false).unwrap();
    assert_eq!(cluster.subnets(), ["10.64.0.0/22", "100.80.0.0/22"]);

    for (pools, problem) in [
        ("100.80.0.0/16", "node-1 would lose its subnet 10.64.0.0/22"),
        ("", "give 1 to 32"),
        ("10.64.0.0", "use an IPv4 range"),
        ("10.64.0.1/16", "use 10.64.0.0/16"),
        ("10.64.0.0/24", "needs a /22"),
        ("8.8.0.0/16", "must be within"),
        ("10.64.0.0/16 10.0.0.0/8", "overlaps another"),
    ] {
        let error = cluster.set_pools(pools, false).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
    cluster.set_pools("100.80.0.0/16", true).unwrap();
    assert_eq!(cluster.subnets(), ["100.80.4.0/22", "100.80.0.0/22"]);
}

#[test]
fn a_configured_subnet_is_kept_if_unique_and_never_replaced_from_the_default_pools() {
    let mut cluster = Cluster::at_level(6);
    for (number, third) in [(1, 4), (2, 5), (3, 5)] {
        cluster.report(
            number,
            HostNetworks { local: net([172, 20, third], 24), is_configured: true, ..host("") },
        );
    }
    assert_eq!(cluster.subnets(), ["172.20.4.0/24", "172.20.5.0/24", "unavailable"]);

    cluster.set_pools("172.20.0.0/16", true).unwrap();
    assert_eq!(cluster.subnets(), ["172.20.4.0/24", "172.20.0.0/22", "172.20.8.0/22"]);
}

#[test]
fn a_report_has_only_private_networks_and_a_bounded_size() {
    let summary = |networks| Vec::from_iter(summarize(networks).iter().map(Ipv4Net::to_string));
    let few = parse_networks("10.0.0.0/8 10.1.2.0/24 10.1.2.7/32 203.0.113.0/24").collect();
    assert_eq!(summary(few), ["10.0.0.0/8", "10.1.2.0/24"]);
    let many = net([10, 5, 0], 16).subnets(28).unwrap().step_by(2).collect();
    assert_eq!(summary(many), ["10.5.0.0/16"]);
}
