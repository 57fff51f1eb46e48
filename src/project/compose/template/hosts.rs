//! Chooses the hosts of a template's public services, and puts them in the place of the template's own.
//!
//! A host that a template names is never routed, since it could be that of another app.

use super::{Generator, Request, names};
use regex::{Captures, Regex};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Each host may need a certificate.
const EXPOSURES_MAX: usize = 32;

/// The way in which clients reach the tenant's apps.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Ingress {
    /// An app answers at `APP.DOMAIN`.
    pub domain: String,
    /// `auto`, `manual` or `off`, for the hosts under `domain`.
    pub tls: String,
    pub http_port: u16,
    pub https_port: Option<u16>,
}

/// A template's request to serve a port.
pub struct Exposure {
    pub service: String,
    /// `None` selects the image's.
    pub port: Option<u16>,
    /// As the template's values have it.
    pub host: String,
    pub path: String,
}

impl Exposure {
    /// One of `earlier` that sends the same requests to another service or port.
    pub fn rival<'a>(&self, earlier: &'a [Exposure]) -> Option<&'a Exposure> {
        let mut same = earlier.iter().filter(|it| it.host == self.host && it.path == self.path);
        same.find(|it| it.service != self.service || it.port != self.port)
    }

    pub fn take_own_host(&mut self, generator: &mut Generator) {
        self.host = generator.host(&format!("{}:{}", self.service, self.port.unwrap_or(0)));
    }
}

struct Host {
    name: String,
    /// As [`Ingress::tls`].
    tls: String,
    /// It is not the host that its app has anyway.
    needs_route: bool,
}

pub struct Hosts<'a> {
    ingress: &'a Ingress,
    /// By the template's host.
    chosen: BTreeMap<String, Host>,
    pattern: Option<Regex>,
}

/// `shop.example.com` for `https://shop.example.com/`.
pub fn host_of(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}

impl<'a> Hosts<'a> {
    /// `placeholders` may include hosts that no service has.
    pub fn choose(
        request: &'a Request,
        exposures: &[Exposure],
        placeholders: &BTreeSet<String>,
    ) -> Result<Self, String> {
        if exposures.len().max(placeholders.len()) > EXPOSURES_MAX {
            return Err(format!("a template has at most {EXPOSURES_MAX} hosts and routes"));
        }

        let Request { project, ingress, record, .. } = request;
        let under_domain = |label: &str, needs_route| Host {
            name: format!("{label}.{}", ingress.domain),
            tls: ingress.tls.clone(),
            needs_route,
        };
        let own = |name: &str| Host {
            name: name.to_lowercase(),
            tls: request.tls.get(name).map_or("auto", String::as_str).to_owned(),
            needs_route: true,
        };

        let (mut chosen, mut has_host) = (BTreeMap::<String, Host>::new(), BTreeSet::new());
        let mut spare = (1..).map(|number| names::label(&format!("{project}-{number}")));
        for Exposure { service, host, .. } in exposures {
            if chosen.contains_key(host) {
                continue;
            }

            let is_alone = exposures.iter().all(|other| other.host != *host || other.service == *service);
            let given = if chosen.is_empty() && !record.host.is_empty() {
                Some(own(&record.host))
            } else {
                record.variables.values().any(|value| host_of(value) == host).then(|| own(host))
            };
            let mut next_default = || {
                if is_alone && has_host.insert(service) {
                    let app = request.apps.get(&service.to_lowercase()).cloned();
                    under_domain(&app.unwrap_or_else(|| names::label(&format!("{project}-{service}"))), false)
                } else {
                    under_domain(&spare.next().unwrap_or_default(), true)
                }
            };
            let real = if record.uses_level_5 {
                // A given host uses up its default, so that the other hosts stay the same.
                let default = next_default();
                given.unwrap_or(default)
            } else {
                given.unwrap_or_else(next_default)
            };
            chosen.insert(host.clone(), real);
        }
        for host in placeholders {
            chosen
                .entry(host.clone())
                .or_insert_with(|| under_domain(&spare.next().unwrap_or_default(), false));
        }

        // A single word, such as `localhost`, has other meanings in the file.
        let mut written: Vec<String> =
            chosen.keys().filter(|host| host.contains('.')).map(|it| regex::escape(it)).collect();
        written.sort_by_key(|host| std::cmp::Reverse(host.len()));
        let pattern = Regex::new(&format!("(?:(http|ws)s?://)?({})", written.join("|")));
        Ok(Self { ingress, chosen, pattern: pattern.ok().filter(|_| !written.is_empty()) })
    }

    /// Also corrects the scheme and the port of URLs, since Dokploy's templates write `http://`.
    pub fn substitute(&self, text: &str) -> String {
        let Some(pattern) = &self.pattern else { return text.to_owned() };
        let replaced = pattern.replace_all(text, |found: &Captures<'_>| {
            let host = &self.chosen[&found[2]];
            found.get(1).map_or_else(|| host.name.clone(), |scheme| self.origin(scheme.as_str(), host))
        });
        replaced.into_owned()
    }

    pub fn substitute_all(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.substitute(text),
            Value::Array(list) => list.iter_mut().for_each(|item| self.substitute_all(item)),
            Value::Object(map) => map.values_mut().for_each(|item| self.substitute_all(item)),
            _ => {}
        }
    }

    pub fn url(&self, exposure: &Exposure) -> String {
        self.origin("http", &self.chosen[&exposure.host]) + &exposure.path
    }

    /// The manifest's route, if one is needed.
    pub fn route(&self, exposure: &Exposure, target_port: Option<u16>) -> Option<Value> {
        let host =
            Some(&self.chosen[&exposure.host]).filter(|host| host.needs_route || target_port.is_some())?;
        let mut route = json!({ "host": host.name, "path": exposure.path, "tls": host.tls });
        if let Some(port) = target_port {
            route["target_port"] = port.into();
        }
        Some(route)
    }

    fn origin(&self, scheme: &str, Host { name, tls, .. }: &Host) -> String {
        match (self.ingress.https_port.filter(|_| tls != "off"), self.ingress.http_port) {
            (Some(443), _) => format!("{scheme}s://{name}"),
            (Some(port), _) => format!("{scheme}s://{name}:{port}"),
            (None, 80) => format!("{scheme}://{name}"),
            (None, port) => format!("{scheme}://{name}:{port}"),
        }
    }
}
