//! A bridge that gains and loses an assigned subnet, and the subnets of other nodes.

use super::direct::{TIMEOUT, accept, assert_carries, has_direct_path};
use super::outside::add_addresses;
use super::space::WORLD_ADDRESS;
use super::*;
use std::net::UdpSocket;

const OWN: &str = "10.216.0.0/22";

impl Scene {
    pub(super) fn set_subnets(&self, own: &str, remote: &[&str]) -> Vec<SubnetConflict> {
        let own: ipnet::Ipv4Net = own.parse().unwrap();
        let remote: Vec<ipnet::Ipv4Net> = remote.iter().map(|text| text.parse().unwrap()).collect();
        self.host.with(&self.network, async move |network| network.set_subnets(own, remote).await).unwrap()
    }

    /// Adds an address behind the host's default route.
    fn add_to_world(&self, text: &str) -> IpAddr {
        let mut socket = self.host.world.run(netlink::Socket::route).unwrap();
        links::add_address(&mut socket, 1, text.parse().unwrap(), 32).unwrap();
        text.parse().unwrap()
    }
}

#[test]
fn containers_of_the_local_and_the_added_subnet_work_side_by_side() {
    if !has_direct_path() {
        return;
    }
    let mut scene = Scene::with_containers(1);
    assert_eq!(scene.set_subnets(OWN, &[]), []);
    scene.network = Arc::new(scene.host.open("t"));
    scene.add("2.1");
    assert_eq!([0, 1].map(|it| scene.address(it).to_string()), ["10.209.0.2", "10.216.0.3"]);

    let has_ipv6 = std::path::Path::new("/proc/sys/net/ipv6").exists();
    if has_ipv6 {
        add_addresses(&scene.host.space, "up0", &["2001:db8::1"]);
        add_addresses(&scene.host.world, "eth0", &["2001:db8::2"]);
    }
    for (from, to, port) in [(0, 1, 80), (1, 0, 81)] {
        scene.set_paths(|paths| {
            paths.ipv6_nodes = Some(BTreeSet::new());
            paths.callers.get_mut(&scene.address(from)).unwrap().callees.insert(scene.address(to));
        });
        let caller = &scene.containers[from].0;
        let (callee, attachment) = &scene.containers[to];
        let seen = |client: &Space| converse(client, callee, attachment.address, port).unwrap().ip();
        assert_eq!(seen(caller), IpAddr::V4(scene.address(from)));
        assert_eq!(seen(&scene.host.space).to_string(), "10.209.0.1");

        converse(caller, &scene.host.world, WORLD_ADDRESS.parse().unwrap(), port).unwrap();
        if has_ipv6 {
            let server = scene.host.world.run(move || TcpListener::bind(("2001:db8::2", port))).unwrap();
            let to = server.local_addr().unwrap();
            caller.run(move || TcpStream::connect_timeout(&to, TIMEOUT)).unwrap();
        }
    }

    let hidden = scene.add_to_world("10.216.0.9");
    scene.set_subnets("10.216.4.0/22", &[]);
    converse(&scene.host.space, &scene.containers[1].0, scene.address(1).into(), 82)
        .expect("it keeps its address");
    scene.detach("2.1").unwrap();
    scene.set_subnets("10.216.4.0/22", &[]);
    converse(&scene.containers[0].0, &scene.host.world, hidden, 82).expect("the empty subnet is gone");
}

#[test]
fn a_remote_subnet_leads_to_the_proxy_and_never_to_the_uplink() {
    if !is_root() {
        return;
    }
    let scene = Scene::with_containers(1);
    let container = &scene.containers[0].0;
    let remote = scene.add_to_world("10.216.4.2");
    converse(container, &scene.host.world, remote, 80).unwrap();
    container.run(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"unanswered", "10.99.0.1:9")).unwrap();

    let contacted = scene.host.with(&scene.network, async |network| {
        network.protect_from_flush().await.unwrap();
        network.set_inside(Some(Inside { tcp: 7402, names: None })).await.unwrap();
        network.contacted_networks().await.unwrap()
    });
    let is_listed = |text: &str| contacted.iter().any(|it| it.to_string() == text);
    assert_eq!(["10.216.0.0/16", "10.99.0.0/16", "10.209.0.0/16"].map(is_listed), [true, false, false]);

    let conflicts = scene.set_subnets(OWN, &["10.216.4.0/22", "203.0.112.0/22"]);
    assert_eq!(Vec::from_iter(conflicts.iter().map(|it| it.of_host.to_string())), ["203.0.113.0/24"]);
    converse(container, &scene.host.world, WORLD_ADDRESS.parse().unwrap(), 81)
        .expect("the host's network wins");

    let proxy = scene.host.space.run(|| TcpListener::bind("0.0.0.0:7402")).unwrap();
    let call = move || TcpStream::connect_timeout(&SocketAddr::new(remote, 6379), TIMEOUT);
    assert_carries(&[container.run(call).unwrap(), accept(&proxy)]);

    let datagrams = container.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    datagrams.set_read_timeout(Some(TIMEOUT)).unwrap();
    datagrams.connect((remote, 53)).unwrap();
    datagrams.send(b"x").unwrap();
    assert_eq!(datagrams.recv(&mut [0]).unwrap_err().kind(), io::ErrorKind::HostUnreachable);

    let mut netfilter = scene.host.space.run(netlink::Socket::netfilter).unwrap();
    nft::delete(&mut netfilter, nft::Family::Inet, "nodectl-t").unwrap();
    assert_eq!(container.run(call).unwrap_err().kind(), io::ErrorKind::HostUnreachable);
}

#[test]
fn after_a_reboot_an_owner_has_its_address_and_others_get_unused_ones() {
    if !is_root() {
        return;
    }
    let attach = |scene: &Scene, key: &'static str, owner: Option<&'static str>| {
        let space = Space::new();
        let namespace = OwnedFd::from(std::fs::File::open(format!("/proc/{}/ns/net", space.pid)).unwrap());
        let owner = owner.map(str::to_owned);
        let attached =
            scene.host.with(&scene.network, async move |it| it.attach_namespace(key, namespace, owner).await);
        attached.unwrap().address.to_string()
    };

    let scene = Scene::with_containers(0);
    scene.set_subnets(OWN, &[]);
    assert_eq!(attach(&scene, "1.1", None), "10.216.0.2");
    assert_eq!(attach(&scene, "2.1", Some("db/web.1")), "10.216.0.3");

    let host = scene.close();
    let scene = Scene { network: Arc::new(host.open("t")), host, containers: Vec::new() };
    assert_eq!(attach(&scene, "1.2", None), "10.216.0.4");
    assert_eq!(attach(&scene, "3.1", Some("db/web.1")), "10.216.0.3");
}
