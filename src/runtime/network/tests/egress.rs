//! Limits on the outside networks that a container reaches.

use super::space::{GATEWAY_TCP, METADATA_ADDRESS, WORLD_ADDRESS};
use super::*;

impl Scene {
    /// Limits the first container to `networks`, or lifts its limit.
    fn limit(&self, networks: Option<&[&str]>) {
        let IpAddr::V4(address) = self.containers[0].1.address else { panic!("containers use IPv4") };
        let limit = networks.map(|all| (address, all.iter().map(|text| text.parse().unwrap()).collect()));
        let limits = limit.into_iter().collect();
        self.host.with(&self.network, async move |network| network.set_egress(limits).await).unwrap();
    }

    fn reaches(&self, container: usize, address: &str) -> bool {
        let result = converse(&self.containers[container].0, &self.host.world, address.parse().unwrap(), 80);
        result.inspect_err(|error| assert_eq!(error.kind(), io::ErrorKind::HostUnreachable)).is_ok()
    }
}

#[test]
fn a_limited_container_reaches_only_its_networks() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(2);
    for (networks, is_reached) in [
        (&["203.0.113.2/32"][..], true),
        (&["203.0.113.3/32", "10.0.0.0/8"], false),
        (&["203.0.113.3/31"], true),
        (&["203.0.113.0/31"], false),
        (&["203.0.0.0/16", "203.0.113.0/24", "203.0.113.0/24"], true),
        (&[], false),
        (&["0.0.0.0/0"], true),
    ] {
        scene.limit(Some(networks));
        assert_eq!(scene.reaches(0, WORLD_ADDRESS), is_reached, "{networks:?}");
    }
    assert!(!scene.reaches(0, METADATA_ADDRESS), "a limit opens nothing that is blocked for all");

    scene.limit(Some(&[]));
    assert!(scene.reaches(1, WORLD_ADDRESS), "the other container has no limit");
    let (container, attachment) = &scene.containers[0];
    converse(container, &scene.host.space, attachment.gateway, GATEWAY_TCP).expect("the gateway stays open");
    scene.limit(None);
    assert!(scene.reaches(0, WORLD_ADDRESS));
}

#[test]
fn a_new_limit_resets_the_open_connections_that_it_excludes() {
    if !is_root() {
        return;
    }

    let scene = Scene::with_containers(1);
    let address = SocketAddr::new(WORLD_ADDRESS.parse().unwrap(), 80);
    let _listener = scene.host.world.run(move || TcpListener::bind(address)).unwrap();
    let mut connection = scene.containers[0].0.run(move || TcpStream::connect(address)).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    scene.limit(Some(&[]));
    connection.write_all(b"ping").unwrap();
    assert_eq!(connection.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[test]
fn a_limit_survives_a_restart_of_the_node() {
    if !is_root() {
        return;
    }
    let mut scene = Scene::with_containers(1);
    scene.limit(Some(&["10.0.0.0/8"]));
    scene.network = Arc::new(scene.host.open("t"));
    let saved: Vec<_> = scene.network.saved_egress().into_values().collect();
    assert_eq!(saved, [["10.0.0.0/8".parse::<ipnet::Ipv4Net>().unwrap()]]);
    assert!(!scene.reaches(0, WORLD_ADDRESS));
}
