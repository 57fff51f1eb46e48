//! The paths from a container of `web` to one of `db`.

use super::*;
use crate::ids::{AppName, NodeId, ReleaseNumber, TenantName};
use crate::routes::Backend;
use crate::routes::instances::NamedSlot;
use crate::routes::project::ProjectService;
use std::sync::Arc;

const WEB: Ipv4Addr = Ipv4Addr::new(10, 209, 0, 2);
const DB: Ipv4Addr = Ipv4Addr::new(10, 209, 0, 3);
const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(240, 209, 0, 1), 6000);
const IN_PROJECT: Ipv4Addr = Ipv4Addr::new(248, 0, 8, 0);
const INSTANCE: Ipv4Addr = Ipv4Addr::new(248, 0, 8, 5);

struct Node {
    app: Internal,
    service: Service,
    containers: Containers,
}

type Change = fn(&mut Node);

fn process() -> ProcessName {
    ProcessName::new("server").unwrap()
}

fn container(app: &str, instance: u64) -> Container {
    let mut identity = Caller::of_tenant(TenantName::default_tenant());
    identity.app = Some(AppName::new(app).unwrap());
    identity.instance = Some(InstanceId(instance));
    Container { identity, is_draining: false }
}

fn backend(instance: u64, place: BackendLocation) -> Backend {
    Backend { instance: InstanceId(instance), attempt: 1, place, release: ReleaseNumber(1) }
}

impl Node {
    fn new() -> Self {
        let instance = Some((InstanceId(7), NodeId(1)));
        let slot = NamedSlot { process: process(), slot: 1, is_wanted: true, instance, address: None };
        let project = AppName::new("shop").unwrap();
        let app = Internal {
            number: 1,
            tcp: [(6000, process())].into(),
            slots: Arc::new([(5, slot)].into()),
            project: Some(Arc::new(ProjectService {
                project,
                names: Vec::new(),
                process: process(),
                port: None,
            })),
            direct: Some(DirectRules::default()),
            ..Internal::default()
        };
        let backends = vec![backend(7, BackendLocation::Here((DB, 5432).into()))];
        let containers = [(WEB, container("web", 6)), (DB, container("db", 7))].into();
        Self { app, service: Service { backends, ..Service::default() }, containers }
    }

    fn plan(&self, previous: &Paths) -> Paths {
        plan(&self.table(), &self.containers, previous)
    }

    fn offers(&self) -> Offers {
        Offers::new(&self.table(), &self.containers, &Paths::default())
    }

    fn table(&self) -> RoutingTable {
        let app = container("db", 7).app().unwrap();
        let mut table = RoutingTable { node: Some(NodeId(1)), ..RoutingTable::default() };
        table.internal.insert(app.clone(), self.app.clone());
        table.services.insert(ProcessKey { app, process: process() }, self.service.clone());
        table
    }

    fn steering(&self) -> Steering {
        self.plan(&Paths::default()).callers[&WEB].clone()
    }
}

#[test]
fn offers_change_only_with_a_local_destination() {
    let mut node = Node::new();
    let alone = node.offers();
    node.service.backends.push(backend(8, BackendLocation::On(NodeId(2))));
    let balanced = node.offers();
    node.service.backends.push(backend(9, BackendLocation::On(NodeId(3))));

    assert_ne!(balanced, alone);
    assert_eq!(node.offers(), balanced);
}

#[test]
fn a_destination_is_steered_only_if_the_proxy_has_no_choice() {
    let cases: [(&str, Change, [bool; 3]); 9] = [
        ("ready", |_| {}, [true, true, true]),
        ("not ready", |it| it.service.backends.clear(), [false, true, true]),
        (
            "two",
            |it| it.service.backends.push(backend(8, BackendLocation::On(NodeId(2)))),
            [false, false, true],
        ),
        ("sleeps", |it| it.service.on_demand = true, [false, false, true]),
        ("scales", |it| it.app.direct.as_mut().unwrap().proxied = [process()].into(), [false, false, true]),
        ("drains", |it| it.containers.get_mut(&DB).unwrap().is_draining = true, [false, false, true]),
        ("reused address", |it| _ = it.containers.insert(DB, container("db", 9)), [false; 3]),
        ("denied", |it| it.app.callers.declared_only = true, [false; 3]),
        ("level 4", |it| it.app.direct = None, [false; 3]),
    ];
    for (name, change, expected) in cases {
        let mut node = Node::new();
        change(&mut node);
        let Steering { services, members, .. } = node.steering();
        let found = [
            services.contains_key(&SERVICE),
            members.contains_key(&IN_PROJECT),
            members.contains_key(&INSTANCE),
        ];
        assert_eq!(found, expected, "{name}");
    }
}

#[test]
fn a_local_service_without_a_container_does_not_go_to_the_proxy() {
    let cases: [(&str, Change, Option<Absence>); 9] = [
        ("starts", |_| {}, Some(Absence::Wait)),
        ("keeps failing", |it| it.service.expected = false, Some(Absence::Refuse)),
        ("has a container", |it| _ = it.containers.insert(DB, container("db", 7)), None),
        ("another is ready", |it| it.service.backends.push(backend(8, BackendLocation::On(NodeId(2)))), None),
        (
            "on another node",
            |it| {
                Arc::make_mut(&mut it.app.slots).get_mut(&5).unwrap().instance =
                    Some((InstanceId(7), NodeId(2)))
            },
            None,
        ),
        ("sleeps", |it| it.service.on_demand = true, None),
        ("database", |it| it.service.chosen = Some(Vec::new()), None),
        ("denied", |it| it.app.callers.declared_only = true, None),
        ("level 4", |it| it.app.direct = None, None),
    ];
    for (name, change, expected) in cases {
        let mut node = Node::new();
        node.containers.remove(&DB);
        node.service = Service { expected: true, ..Service::default() };
        change(&mut node);
        assert_eq!(node.steering().absent.get(&IN_PROJECT).copied(), expected, "{name}");
    }
}

#[test]
fn only_a_refusal_at_the_own_port_of_a_process_is_waited_out() {
    let mut node = Node::new();
    assert_eq!(node.steering().services[&SERVICE], SocketAddrV4::new(DB, 5432));
    assert!(node.steering().awaited.contains(&SERVICE));

    node.app.target_ports.insert(6000, 22);
    assert_eq!(node.steering().services[&SERVICE], SocketAddrV4::new(DB, 22));
    assert!(node.steering().awaited.is_empty());
}

#[test]
fn a_primary_keeps_its_connections_until_it_loses_its_role() {
    let mut node = Node::new();
    node.service.backends.clear();
    node.service.chosen = Some(vec![InstanceId(7)]);
    assert!(node.steering().deposed.is_empty());

    node.service.chosen = Some(vec![InstanceId(8)]);
    assert_eq!(node.steering().deposed, BTreeSet::from([(*SERVICE.ip(), DB)]));
}

#[test]
fn an_open_path_outlives_its_app_but_not_a_revocation() {
    let mut node = Node::new();
    let open = node.plan(&Paths::default());
    assert_eq!(open.callers[&DB], Steering::default());

    let removed = plan(&RoutingTable::default(), &node.containers, &open);
    assert_eq!(removed.callers[&WEB], Steering { callees: [DB].into(), ..Steering::default() });

    node.app.callers.declared_only = true;
    assert_eq!(node.plan(&open).callers[&WEB], Steering::default());
}

#[test]
fn udp_goes_to_a_local_instance_among_several() {
    let mut node = Node::new();
    node.app.direct.as_mut().unwrap().public_udp.insert(53, (process(), 5353));
    node.service.backends.push(backend(8, BackendLocation::On(NodeId(2))));
    assert_eq!(node.steering().datagrams[&IN_PROJECT], DB);
    assert_eq!(node.plan(&Paths::default()).public_udp[&53], SocketAddrV4::new(DB, 5353));

    node.service.backends.remove(0);
    assert!(node.plan(&Paths::default()).public_udp.is_empty());
}

#[test]
fn no_step_of_a_local_replacement_leads_into_the_proxy() {
    fn place(node: &mut Node, instance: Option<(InstanceId, NodeId)>) {
        Arc::make_mut(&mut node.app.slots).get_mut(&5).unwrap().instance = instance;
    }

    // Whether a connection waits at the TCP service, and at the address in the project.
    let steps: [(&str, Change, [bool; 2]); 11] = [
        ("ready", |_| {}, [false, false]),
        ("gate closed", |it| it.containers.get_mut(&DB).unwrap().is_draining = true, [true, true]),
        ("unlisted", |it| it.service = Service { expected: true, ..Service::default() }, [true, true]),
        ("exited", |it| _ = it.containers.remove(&DB), [true, true]),
        ("vacant", |it| place(it, None), [true, true]),
        ("placed", |it| place(it, Some((InstanceId(8), NodeId(1)))), [true, true]),
        ("starting", |it| _ = it.containers.insert(DB, container("db", 8)), [true, false]),
        ("keeps failing", |it| it.service.expected = false, [false, false]),
        ("starts again", |it| it.service.expected = true, [true, false]),
        ("moved", |it| place(it, Some((InstanceId(9), NodeId(2)))), [false, false]),
        ("vacant elsewhere", |it| place(it, None), [false, false]),
    ];
    let mut node = Node::new();
    let mut paths = Paths::default();
    for (name, change, expected) in steps {
        change(&mut node);
        paths = node.plan(&paths);
        let Steering { held, absent, .. } = &paths.callers[&WEB];
        assert_eq!(
            [held.contains(&SERVICE), absent.get(&IN_PROJECT) == Some(&Absence::Wait)],
            expected,
            "{name}"
        );
    }
}

#[test]
fn a_replacement_is_reachable_at_its_address_before_it_has_the_name_of_its_slot() {
    let replacement = Ipv4Addr::new(10, 209, 0, 4);
    let mut node = Node::new();
    node.app.project = None;
    node.containers.insert(replacement, container("db", 8));
    let job = container("db", crate::routes::policy::TASK_BIT | 9);
    node.containers.insert(Ipv4Addr::new(10, 209, 0, 5), job);
    assert_eq!(node.steering().callees, BTreeSet::from([DB, replacement]));
}
