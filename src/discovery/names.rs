//! Forward and reverse lookup of the apps in the routing table. Pure.

use crate::model::routes::RoutingTable;
use crate::model::routes::internal::{DOMAIN, Internal, number_of, range};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The names of one table.
#[derive(Debug, Default)]
pub struct Names {
    apps: BTreeMap<String, App>,
    by_number: BTreeMap<u16, String>,
}

#[derive(Debug)]
struct App {
    address: Ipv4Addr,
    /// Each process that serves, with the port of the app's address that leads to it, if one does.
    processes: BTreeMap<String, Option<u16>>,
}

/// What stands behind a name that is ours to answer.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// There is no such name.
    Nothing,
    /// There is, but nothing behind it of any type; or there is below it.
    Empty,
    /// `internal.` itself, or the apps' addresses' reverse zone.
    Apex,
    Address(Ipv4Addr),
    Service {
        port: u16,
        target: String,
    },
    Pointer(String),
}

impl Names {
    pub fn of(table: &RoutingTable) -> Self {
        let mut names = Self::default();
        for (key, internal) in &table.internal {
            let app = App { address: internal.address(), processes: BTreeMap::new() };
            names.by_number.insert(internal.number, key.app.to_string());
            names.apps.insert(key.app.to_string(), app);
        }
        for key in table.services.keys() {
            if let Some((app, internal)) =
                names.apps.get_mut(key.app.app.as_str()).zip(table.internal.get(&key.app))
            {
                let port = port_of(internal, key.process.as_str());
                app.processes.insert(key.process.to_string(), port);
            }
        }
        names
    }

    /// What `labels` (the first one first, in lower case, without the root) stand for; `None`: the
    /// name is not ours.
    pub fn find(&self, labels: &[Vec<u8>]) -> Option<Found> {
        let labels: Vec<&[u8]> = labels.iter().map(Vec::as_slice).collect();
        if let Some(host) = reverse(&labels) {
            return Some(self.pointer(host));
        }
        let (last, rest) = labels.split_last()?;
        if *last != DOMAIN.as_bytes() {
            return None;
        }
        // What is no text is no name of ours.
        let Ok(rest) = rest.iter().map(|label| std::str::from_utf8(label)).collect::<Result<Vec<_>, _>>()
        else {
            return Some(Found::Nothing);
        };
        // Clouds and companies have zones here too, such as `ec2.internal`. A name directly under
        // `internal` stays ours: an upstream denial would be cached long after the app is deployed.
        if let [_, .., zone] = rest[..]
            && !self.apps.contains_key(zone)
        {
            return None;
        }
        Some(self.inside(&rest).unwrap_or(Found::Nothing))
    }

    fn inside(&self, labels: &[&str]) -> Option<Found> {
        match labels {
            [] => Some(Found::Apex),
            [app] => Some(Found::Address(self.apps.get(*app)?.address)),
            ["_tcp", app] => self.apps.get(*app).map(|_| Found::Empty),
            [process, app] => {
                let app = self.apps.get(*app)?;
                app.processes.get(*process).map(|_| Found::Address(app.address))
            }
            [service, "_tcp", app] => {
                let process = service.strip_prefix('_')?;
                let port = (*self.apps.get(*app)?.processes.get(process)?)?;
                Some(Found::Service { port, target: format!("{app}.{DOMAIN}.") })
            }
            _ => None,
        }
    }

    /// `host` as far as it is given.
    fn pointer(&self, host: Vec<u8>) -> Found {
        let (base, _) = range();
        match host[..] {
            [] => Found::Apex,
            [third] => {
                let below = self.by_number.keys().any(|number| (number >> 8) == u16::from(third));
                if below { Found::Empty } else { Found::Nothing }
            }
            [third, fourth] => {
                let [one, two, ..] = base.octets();
                let number = number_of(Ipv4Addr::new(one, two, third, fourth));
                match number.and_then(|number| self.by_number.get(&number)) {
                    Some(app) => Found::Pointer(format!("{app}.{DOMAIN}.")),
                    None => Found::Nothing,
                }
            }
            _ => Found::Nothing,
        }
    }
}

/// The port of the app's address that leads to a process: its TCP service, else HTTP's if it is
/// the one that the app's name means.
fn port_of(internal: &Internal, process: &str) -> Option<u16> {
    let tcp = internal.tcp.iter().find(|(_, to)| to.as_str() == process).map(|(port, _)| *port);
    let is_main = internal.main.as_ref().is_some_and(|main| main.as_str() == process);
    tcp.or(is_main.then_some(crate::model::routes::internal::HTTP_PORT))
}

/// The host's part of a name in the reverse zone of the apps' addresses (RFC 1035 §3.5), in the
/// order of an address; three numbers, which no address has left, if it is none.
fn reverse(labels: &[&[u8]]) -> Option<Vec<u8>> {
    let [one, two, ..] = range().0.octets();
    let suffix = [two.to_string(), one.to_string(), "in-addr".into(), "arpa".into()];
    let at = labels.len().checked_sub(suffix.len())?;
    let (host, zone) = labels.split_at(at);
    if !zone.iter().zip(&suffix).all(|(label, expected)| *label == expected.as_bytes()) {
        return None;
    }
    let number = |label: &&[u8]| {
        let text = std::str::from_utf8(label).ok()?;
        let number: u8 = text.parse().ok()?;
        (number.to_string() == text).then_some(number)
    };
    let numbers: Option<Vec<u8>> = host.iter().rev().map(number).collect();
    Some(numbers.unwrap_or_else(|| vec![0; 3]))
}

/// The zone that a name is in, as its SOA is named.
pub fn zone_of(labels: &[Vec<u8>]) -> String {
    let [one, two, ..] = range().0.octets();
    match labels.last().map(Vec::as_slice) {
        Some(b"arpa") => format!("{two}.{one}.in-addr.arpa."),
        _ => format!("{DOMAIN}."),
    }
}
