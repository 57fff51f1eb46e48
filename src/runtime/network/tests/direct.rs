//! The direct path from the first container to the second. A listener at the gateway stands for the proxy.

use super::*;
use nodectl_model::routes::direct::{Absence, Steering};
use std::io::ErrorKind;

const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(240, 209, 0, 7), 6000);
pub(super) const MEMBER: Ipv4Addr = Ipv4Addr::new(248, 0, 8, 0);
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

impl Scene {
    pub(super) fn address(&self, container: usize) -> Ipv4Addr {
        let IpAddr::V4(address) = self.containers[container].1.address else { panic!("containers use IPv4") };
        address
    }

    /// Applies paths that are empty except for what `fill` adds.
    pub(super) fn set_paths(&self, fill: impl FnOnce(&mut Paths)) {
        let mut paths = Paths::default();
        let mut namespaces = Namespaces::new();
        for (index, (space, _)) in self.containers.iter().enumerate() {
            paths.callers.insert(self.address(index), Steering::default());
            namespaces.insert(self.address(index), Arc::new(Namespace::of_process(space.pid).unwrap()));
        }
        fill(&mut paths);
        self.host
            .with(&self.network, async move |network| network.set_paths(Arc::new(paths), namespaces).await)
            .unwrap();
    }

    pub(super) fn run_repair(&self) -> Vec<Warning> {
        self.host.with(&self.network, async |network| network.with(Shared::repair).await).unwrap()
    }

    fn steer(&self, change: impl FnOnce(&mut Steering)) {
        let mut steering = Steering {
            callees: [self.address(1)].into(),
            services: [(SERVICE, SocketAddrV4::new(self.address(1), 5432))].into(),
            awaited: [SERVICE].into(),
            members: [(MEMBER, self.address(1))].into(),
            ..Steering::default()
        };
        change(&mut steering);
        self.set_paths(|paths| _ = paths.callers.insert(self.address(0), steering));
    }

    /// Returns both ends of a connection from the first container.
    fn call(&self, to: SocketAddrV4, listener: &TcpListener) -> [TcpStream; 2] {
        let near = self.containers[0].0.run(move || TcpStream::connect_timeout(&to.into(), TIMEOUT));
        [near.unwrap(), accept(listener)]
    }
}

pub(super) fn has_direct_path() -> bool {
    is_root()
        && probe_direct_path()
            .inspect_err(|_| crate::skipped::skipped("needs the kernel's direct path"))
            .is_ok()
}

/// Returns the scene, the second container's listener and the proxy's.
fn scene() -> Option<(Scene, TcpListener, TcpListener)> {
    let scene = has_direct_path().then(|| Scene::with_containers(3))?;
    scene.host.with(&scene.network, async |network| {
        network.set_inside(Some(Inside { tcp: 7402, names: None })).await.unwrap();
        network.set_served([SERVICE].into()).await.unwrap();
    });
    let server = scene.containers[1].0.run(|| TcpListener::bind("0.0.0.0:5432")).unwrap();
    let proxy = scene.host.space.run(|| TcpListener::bind("0.0.0.0:7402")).unwrap();
    Some((scene, server, proxy))
}

pub(super) fn accept(listener: &TcpListener) -> TcpStream {
    socket2::SockRef::from(listener).set_read_timeout(Some(TIMEOUT)).unwrap();
    listener.accept().unwrap().0
}

fn read(mut stream: &TcpStream) -> Result<usize, ErrorKind> {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.read(&mut [0]).map_err(|error| error.kind())
}

pub(super) fn assert_carries([near, far]: &[TcpStream; 2]) {
    for (mut from, to) in [(near, far), (far, near)] {
        from.write_all(b"x").unwrap();
        assert_eq!(read(to), Ok(1));
    }
}

fn assert_reset(ends: &[TcpStream; 2]) {
    assert_eq!(
        ends.each_ref().map(read),
        [Err(ErrorKind::ConnectionAborted), Err(ErrorKind::ConnectionReset)]
    );
}

#[test]
fn only_an_allowed_caller_connects_and_it_keeps_its_address() {
    let Some((scene, server, proxy)) = scene() else { return };
    let earlier = scene.call(SERVICE, &proxy);
    scene.steer(|_| {});

    assert_carries(&earlier);
    assert_eq!(scene.call(SERVICE, &server)[1].peer_addr().unwrap().ip(), scene.address(0));
    let closed = scene.containers[0].0.run(|| TcpStream::connect_timeout(&(MEMBER, 9).into(), TIMEOUT));
    assert_eq!(closed.unwrap_err().kind(), ErrorKind::ConnectionRefused);

    let is_blocked = |from: usize, to: usize| {
        let to = SocketAddr::from((scene.address(to), 5432));
        let result =
            scene.containers[from].0.run(move || TcpStream::connect_timeout(&to, Duration::from_millis(200)));
        result.is_err_and(|error| error.kind() == ErrorKind::TimedOut)
    };
    assert!(is_blocked(1, 0) && is_blocked(2, 1));
    scene.set_paths(|_| {});
    assert!(is_blocked(0, 1));
}

#[test]
fn a_lost_role_and_a_revocation_reset_both_idle_ends() {
    let Some((scene, server, proxy)) = scene() else { return };
    scene.steer(|_| {});
    let by_role = scene.call(SERVICE, &server);
    let by_name = scene.call(SocketAddrV4::new(MEMBER, 5432), &server);

    scene.steer(|steering| steering.services.clear());
    let proxied = scene.call(SERVICE, &proxy);
    assert_carries(&by_role);

    scene.steer(|steering| steering.deposed = [(*SERVICE.ip(), scene.address(1))].into());
    assert_reset(&by_role);
    assert_carries(&by_name);

    scene.set_paths(|_| {});
    assert_reset(&by_name);
    assert_carries(&proxied);
}

#[test]
fn only_the_addresses_that_a_container_called_are_recorded() {
    let Some((scene, server, _proxy)) = scene() else { return };
    scene.steer(|steering| _ = steering.callees.insert(scene.address(2)));
    assert_carries(&scene.call(SERVICE, &server));

    let recorded = |container: usize| {
        let list = || {
            nft::addresses_in(
                &mut netlink::Socket::netfilter()?,
                nft::Family::Ipv4,
                "nodectl_steer",
                "destinations",
            )
        };
        let mut addresses = scene.containers[container].0.run(list).unwrap();
        addresses.sort_unstable();
        addresses
    };
    assert_eq!(recorded(0), [scene.address(1), *SERVICE.ip()]);
    assert!(recorded(1).is_empty());
}

#[test]
fn a_later_revocation_resets_a_connection_of_the_previous_node_process() {
    let Some((mut scene, server, _proxy)) = scene() else { return };
    scene.steer(|_| {});
    let open = scene.call(SERVICE, &server);

    scene.network = Arc::new(scene.host.open("t"));
    scene.steer(|_| {});
    assert_carries(&open);
    scene.set_paths(|_| {});
    assert_reset(&open);
}

#[test]
fn a_service_that_refuses_before_it_is_withdrawn_is_waited_for() {
    let Some((scene, server, proxy)) = scene() else { return };
    scene.steer(|_| {});
    drop((scene.call(SERVICE, &server), server));

    let client = scene.containers[0]
        .0
        .run(|| socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None))
        .unwrap();
    let pending = client.connect_timeout(&SERVICE.into(), Duration::from_millis(100));
    assert_eq!(pending.unwrap_err().kind(), ErrorKind::TimedOut);

    scene.steer(|steering| steering.services.clear());
    assert_carries(&[client.into(), accept(&proxy)]);
}

#[test]
fn a_connection_that_waited_for_a_tcp_service_is_direct() {
    let Some((scene, server, _proxy)) = scene() else { return };
    scene.steer(|steering| *steering = Steering { held: [SERVICE].into(), ..Steering::default() });
    let open = || socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
    let client = scene.containers[0].0.run(open).unwrap();
    let pending = client.connect_timeout(&SERVICE.into(), Duration::from_millis(100));
    assert_eq!(pending.unwrap_err().kind(), ErrorKind::TimedOut);

    scene.steer(|_| {});
    assert_eq!(accept(&server).peer_addr().unwrap().ip(), scene.address(0));
}

#[test]
fn a_connection_that_waited_for_a_container_is_direct() {
    let Some((scene, server, _proxy)) = scene() else { return };
    let connect_during = |absence: Absence, timeout: Duration| {
        scene.steer(|steering| {
            *steering = Steering { absent: [(MEMBER, absence)].into(), ..Steering::default() }
        });
        let client = scene.containers[0]
            .0
            .run(|| socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None))
            .unwrap();
        let error = client.connect_timeout(&SocketAddrV4::new(MEMBER, 5432).into(), timeout).unwrap_err();
        (client, error.kind())
    };
    assert_eq!(connect_during(Absence::Refuse, TIMEOUT).1, ErrorKind::ConnectionRefused);
    let (client, pending) = connect_during(Absence::Wait, Duration::from_millis(100));
    assert_eq!(pending, ErrorKind::TimedOut);

    scene.steer(|_| {});
    let far = accept(&server);
    assert_eq!(far.peer_addr().unwrap().ip(), scene.address(0));
    assert_carries(&[client.into(), far]);
}

#[test]
fn connections_outlive_a_flush_and_the_node_process() {
    let Some((mut scene, server, _proxy)) = scene() else { return };
    scene.steer(|_| {});
    let open = scene.call(SERVICE, &server);

    scene
        .host
        .space
        .run(|| nft::delete(&mut netlink::Socket::netfilter()?, nft::Family::Netdev, "nodectl-t"))
        .unwrap();
    scene.run_repair();
    assert_carries(&open);

    scene.network = Arc::new(scene.host.open("t"));
    assert_carries(&open);
    scene.set_paths(|_| {});
    assert_reset(&open);
}

#[test]
fn an_incoming_connection_outlives_changes_to_the_callees_own_paths() {
    let Some((scene, server, _proxy)) = scene() else { return };
    let allow = |calls: &[(usize, usize)]| {
        scene.set_paths(|paths| {
            for (from, to) in calls {
                paths.callers.entry(scene.address(*from)).or_default().callees.insert(scene.address(*to));
            }
        });
    };
    allow(&[(0, 1)]);
    let mut open = scene.call(SocketAddrV4::new(scene.address(1), 5432), &server);
    // The callee sends first.
    open.reverse();

    allow(&[(0, 1), (1, 2)]);
    assert_carries(&open);
    allow(&[(0, 1)]);
    assert_carries(&open);
}

#[test]
fn incoming_connections_are_listed_with_their_bytes() {
    let Some((scene, server, _proxy)) = scene() else { return };
    scene.steer(|_| {});
    let [mut near, mut far] = scene.call(SERVICE, &server);
    near.write_all(b"query").unwrap();
    far.read_exact(&mut [0; 5]).unwrap();
    far.write_all(b"ok").unwrap();
    near.read_exact(&mut [0; 2]).unwrap();

    let to = SocketAddrV4::new(scene.address(1), 5432);
    let _from_host = (scene.host.space.run(move || TcpStream::connect(to)).unwrap(), accept(&server));
    let _from_itself = scene.containers[1].0.run(move || TcpStream::connect(to)).unwrap();

    let list = |container: usize| {
        let namespace = Namespace::of_process(scene.containers[container].0.pid).unwrap();
        let address = scene.address(container).into();
        let found = scene.host.space.run(move || incoming::list(&namespace, address)).unwrap();
        let mut found: Vec<_> =
            found.iter().map(|it| (it.is_from_host, it.received_bytes, it.sent_bytes)).collect();
        found.sort_unstable();
        found
    };
    assert_eq!(list(1), [(false, 5, 2), (true, 0, 0)]);
    assert_eq!(list(0), []);
}
