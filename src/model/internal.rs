//! Assigns an app's internal address number and TCP service ports. Both are stable for the app's
//! lifetime.

use super::app::{App, AppSpec};
use super::command::Rejection;
use super::ids::{AppKey, ProcessName};
use super::routes::internal::{HTTP_PORT, NUMBER_MAX};
use super::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first port tried when a process's own port is taken.
const FIRST_PORT: u16 = 20_000;

impl ClusterState {
    /// Allocates an app's number: the hash of its key, or the next free number. A removed app thus gets its
    /// address back when it is recreated, that address rarely goes to another app, and a state that predates
    /// numbers yields the same ones from its log or its snapshot. Each new app costs a scan of all apps.
    ///
    /// # Errors
    /// Every number is taken.
    pub(super) fn allot_number(&self, key: &AppKey) -> Result<u16, Rejection> {
        let taken: BTreeSet<u16> = self.apps.values().map(|app| app.number).collect();
        let most = u64::from(NUMBER_MAX);
        let first = fnv(key) % most;
        let mut numbers = (0..most).map(|step| ((first + step) % most + 1) as u16);
        numbers.find(|number| !taken.contains(number)).ok_or_else(|| {
            Rejection::Conflict(format!("the limit of {most} apps is reached: remove one first"))
        })
    }

    /// Assigns numbers, in key order, to the apps of a loaded state that predates numbers.
    pub fn allot_missing_numbers(&mut self) {
        let without: Vec<AppKey> =
            self.apps.values().filter(|app| app.number == 0).map(|app| app.key.clone()).collect();
        for key in without {
            let (Some(app), Ok(number)) = (self.apps.get(&key).cloned(), self.allot_number(&key)) else {
                return;
            };
            self.apps.insert(key, Arc::new(App { number, ..App::clone(&app) }));
        }
    }
}

/// FNV-1a. It must never change, because addresses are derived from it.
fn fnv(key: &AppKey) -> u64 {
    let text = [key.tenant.as_str(), "/", key.app.as_str()];
    let bytes = text.iter().flat_map(|part| part.bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The app's TCP services at a release: port to process.
pub fn tcp_services(app: &App, spec: &AppSpec) -> BTreeMap<u16, ProcessName> {
    let port = |process| app.tcp_ports.get(process).copied();
    let services = spec.tcp.iter().filter_map(|tcp| Some((tcp.port.or(port(&tcp.process))?, &tcp.process)));
    services.map(|(port, process)| (port, process.clone())).collect()
}

/// The app's existing port assignments, plus one for each service in `spec` without a port: the process's own
/// port if it is free at the app's address, else the first free one from [`FIRST_PORT`].
///
/// # Errors
/// The services are invalid or conflict with each other.
pub(super) fn allot_ports(app: &App, spec: &AppSpec) -> Result<BTreeMap<ProcessName, u16>, Rejection> {
    let mut kept = app.tcp_ports.clone();
    let mut taken: BTreeMap<u16, &ProcessName> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for tcp in &spec.tcp {
        let process = &tcp.process;
        if !seen.insert(process) {
            return Err(Rejection::Invalid(format!(
                "process {process} has two TCP services: a process can have only one"
            )));
        }
        if spec.processes.get(process).is_none_or(|spec| spec.port.is_none()) {
            return Err(Rejection::Invalid(format!(
                "the TCP service of {process} has no target: the app has no process {process} with a port"
            )));
        }
        let Some(port) = tcp.port.or(kept.get(process).copied()) else { continue };
        if port == HTTP_PORT {
            return Err(Rejection::Invalid(format!(
                "port {HTTP_PORT} of an app's address is reserved for HTTP"
            )));
        }
        if let Some(other) = taken.insert(port, process) {
            return Err(Rejection::Conflict(format!(
                "the TCP services of {other} and {process} both have port {port}: give one of them another \
                 with port = 20000"
            )));
        }
    }
    let unsaid =
        spec.tcp.iter().filter(|tcp| tcp.port.is_none() && !app.tcp_ports.contains_key(&tcp.process));
    let reserved: BTreeSet<u16> = kept.values().copied().collect();
    for tcp in unsaid {
        let own = spec.processes.get(&tcp.process).and_then(|process| process.port);
        let is_free =
            |port: &u16| *port != HTTP_PORT && !taken.contains_key(port) && !reserved.contains(port);
        let port = own.filter(is_free).or_else(|| (FIRST_PORT..=u16::MAX).find(is_free));
        // There are more ports than an app may have processes.
        let Some(port) = port else { continue };
        taken.insert(port, &tcp.process);
        kept.insert(tcp.process.clone(), port);
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::app::{ProcessSpec, TcpSpec};
    use crate::model::command::Action;
    use crate::scheduler::tests::world::{World, key};

    fn spec(ports: &[(&str, u16)], tcp: &[(&str, Option<u16>)]) -> AppSpec {
        let name = |text: &str| ProcessName::new(text).unwrap();
        let process = |port| ProcessSpec { port: Some(port), ..ProcessSpec::default() };
        AppSpec {
            processes: ports.iter().map(|(text, port)| (name(text), process(*port))).collect(),
            tcp: tcp
                .iter()
                .map(|(text, port)| TcpSpec { process: name(text), port: *port, public_port: None })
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
    fn an_app_keeps_its_number_and_has_it_again_when_it_is_back() {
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
    fn no_two_apps_have_one_number() {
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
    fn a_service_keeps_the_port_it_was_given_whatever_its_process_does() {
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
    fn port_80_of_the_address_stays_with_http() {
        let mut world = World::new();
        world.deploy("web", spec(&[("web", 80)], &[("web", None)]), false);
        assert_eq!(services(&world, "web"), [(20_000, "web".into())]);
    }

    #[test]
    fn services_that_can_not_be_had_together_are_refused() {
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
                image: crate::model::ids::Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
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
}
