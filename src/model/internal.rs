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
    pub fn allot_number(&self, key: &AppKey) -> Result<u16, Rejection> {
        let mut taken: BTreeSet<u16> = self.apps.values().map(|app| app.number).collect();
        taken.extend(self.declared_services().map(|service| service.number));
        let most = u64::from(NUMBER_MAX);
        let text = [key.tenant.as_str(), "/", key.app.as_str()];
        let first = fnv(text.iter().flat_map(|part| part.bytes())) % most;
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
pub(crate) fn fnv(bytes: impl Iterator<Item = u8>) -> u64 {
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
pub fn allot_ports(app: &App, spec: &AppSpec) -> Result<BTreeMap<ProcessName, u16>, Rejection> {
    let mut kept = app.tcp_ports.clone();
    let mut taken: BTreeMap<u16, &ProcessName> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for tcp in &spec.tcp {
        let process = &tcp.process;
        if tcp.target_port.is_none() && !seen.insert(process) {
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
