//! The model's rules for internal names.

use crate::testing::{World, key};
use nodectl_model::app::{App, AppSpec};
use nodectl_model::app::{ProcessSpec, TcpSpec};
use nodectl_model::command::Action;
use nodectl_model::ids::ProcessName;
use nodectl_model::internal::*;
use nodectl_model::routes::internal::NUMBER_MAX;
use std::collections::BTreeSet;
use std::sync::Arc;

fn spec(ports: &[(&str, u16)], tcp: &[(&str, Option<u16>)]) -> AppSpec {
    let name = |text: &str| ProcessName::new(text).unwrap();
    let process = |port| ProcessSpec { port: Some(port), ..ProcessSpec::default() };
    AppSpec {
        processes: ports.iter().map(|(text, port)| (name(text), process(*port))).collect(),
        tcp: tcp
            .iter()
            .map(|(text, port)| TcpSpec {
                process: name(text),
                port: *port,
                public_port: None,
                target_port: None,
            })
            .collect(),
        ..AppSpec::default()
    }
}

fn services(world: &World, app: &str) -> Vec<(u16, String)> {
    let app = world.state.app(&key(app)).unwrap();
    let release = world.state.release(&app.key, app.target.unwrap()).unwrap();
    tcp_services(app, &release.spec).into_iter().map(|(port, to)| (port, to.to_string())).collect()
}

#[test]
fn app_number_is_stable_across_redeploy_and_recreation() {
    let mut world = World::new();
    let empty = || spec(&[("web", 8080)], &[]);
    world.deploy("shop", empty(), false);
    let number = world.state.app(&key("shop")).unwrap().number;
    assert_ne!(number, 0);

    world.deploy("shop", spec(&[("web", 9090)], &[]), true);
    assert_eq!(world.state.app(&key("shop")).unwrap().number, number);
    world.state.apps.remove(&key("shop"));
    world.deploy("blog", empty(), false);
    world.deploy("shop", empty(), false);
    assert_eq!(world.state.app(&key("shop")).unwrap().number, number);
}

#[test]
fn app_numbers_are_unique() {
    let mut world = World::new();
    world.deploy("one", spec(&[("web", 8080)], &[]), false);
    let one = App::clone(world.state.app(&key("one")).unwrap());
    let wanted = world.state.allot_number(&key("other")).unwrap();
    // Other apps have taken that number and the next.
    for (app, number) in [("x", wanted), ("y", wanted % NUMBER_MAX + 1)] {
        world.state.apps.insert(key(app), Arc::new(App { key: key(app), number, ..one.clone() }));
    }

    let given = world.state.allot_number(&key("other")).unwrap();
    assert!(world.state.apps.values().all(|app| app.number != given), "{given}");
    world.state.apps.insert(key("z"), Arc::new(App { key: key("z"), number: 0, ..one }));
    world.state.allot_missing_numbers();
    let numbers: BTreeSet<u16> = world.state.apps.values().map(|app| app.number).collect();
    assert!(numbers.len() == world.state.apps.len() && !numbers.contains(&0));
}

#[test]
fn service_port_is_stable_when_the_process_port_changes() {
    let mut world = World::new();
    world.deploy("db", spec(&[("pg", 5432)], &[("pg", None)]), false);
    assert_eq!(services(&world, "db"), [(5432, "pg".into())]);

    // The process's port changes, but clients still use the first one.
    world.deploy("db", spec(&[("pg", 6000)], &[("pg", None)]), true);
    assert_eq!(services(&world, "db"), [(5432, "pg".into())]);

    // The service is absent for one release, and a second process wants its port.
    world.deploy("db", spec(&[("pg", 6000), ("two", 5432)], &[("two", None)]), true);
    assert_eq!(services(&world, "db"), [(20_000, "two".into())]);
    world.deploy("db", spec(&[("pg", 6000), ("two", 5432)], &[("pg", None), ("two", None)]), true);
    assert_eq!(services(&world, "db"), [(5432, "pg".into()), (20_000, "two".into())]);

    // An explicit port wins.
    world.deploy("db", spec(&[("pg", 6000)], &[("pg", Some(7000))]), true);
    assert_eq!(services(&world, "db"), [(7000, "pg".into())]);
}

#[test]
fn port_80_is_reserved_for_http() {
    let mut world = World::new();
    world.deploy("web", spec(&[("web", 80)], &[("web", None)]), false);
    assert_eq!(services(&world, "web"), [(20_000, "web".into())]);
}

#[test]
fn conflicting_tcp_services_are_rejected() {
    let app = {
        let mut world = World::new();
        world.deploy("db", spec(&[("pg", 5432)], &[("pg", None)]), false);
        App::clone(world.state.app(&key("db")).unwrap())
    };

    let refused = |spec: &AppSpec| allot_ports(&app, spec).unwrap_err().to_string();
    let two = [("pg", 1), ("two", 2)];
    assert!(refused(&spec(&two, &[("pg", None), ("two", Some(5432))])).contains("both have port 5432"));
    assert!(refused(&spec(&two, &[("pg", None), ("pg", Some(7))])).contains("two TCP services"));
    assert!(refused(&spec(&two, &[("three", None)])).contains("no process three"));
    assert!(refused(&spec(&two, &[("two", Some(80))])).contains("reserved for HTTP"));

    let deploy = |world: &mut World, spec: AppSpec| {
        world.act(Action::Deploy {
            app: key("db"),
            image: nodectl_model::ids::Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
            image_name: "db:1".into(),
            spec: Arc::new(spec),
            hash: "x".into(),
            force: true,
            reset_scale: false,
            reads: Default::default(),
        })
    };

    let mut world = World::new();
    let outcome = deploy(&mut world, spec(&two, &[("three", None)]));
    assert!(outcome.result.is_some() && world.state.apps.is_empty(), "a refused app leaves nothing");
}
