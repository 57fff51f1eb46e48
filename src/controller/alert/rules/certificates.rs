//! The rules for certificates that are about to expire or cannot be obtained.

use super::{CERTIFICATE_EXPIRY, Observation};
use crate::alert::message::rfc3339;
use crate::alert::records::Alert;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::CERTIFICATE_MISSING;
use nodectl_model::cluster::records::{ACME_ORDER, CERTIFICATE};
use nodectl_model::cluster::settings::Setting;
use nodectl_model::edge::wildcard_for;
use nodectl_model::ingress::certificates::{CERTIFICATES, Certificate, ORDERS};
use nodectl_model::time::Timestamp;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

const DAY_MS: u64 = 24 * 3_600_000;
const WARNING_MS: u64 = 14 * DAY_MS;
const CRITICAL_MS: u64 = 3 * DAY_MS;
/// Time for the attempt with the other challenge type, which follows the first failure within seconds.
const MISSING_DELAY: Duration = Duration::from_secs(30);

/// The stored certificates without their chains, by key, each with the version of its setting.
/// Parsing thousands of them at every evaluation would cost more than all other rules.
#[derive(Default)]
pub(in crate::alert) struct Certificates(BTreeMap<String, (u64, Certificate)>);

impl Certificates {
    pub fn refresh(&mut self, state: &ClusterState) {
        let mut known = std::mem::take(&mut self.0);
        let entry = |(key, setting): (&str, &Setting)| {
            known.remove_entry(key).filter(|(_, (version, _))| *version == setting.version).or_else(|| {
                let certificate: Certificate = setting.readable(&CERTIFICATE)?;
                Some((
                    key.to_owned(),
                    (setting.version, Certificate { chain_pem: String::new(), ..certificate }),
                ))
            })
        };
        self.0 = state.settings_under(CERTIFICATES).filter_map(entry).collect();
    }

    /// Skips certificates that a later one replaces, and automatic ones that no route uses.
    pub(super) fn expiring(&self, state: &ClusterState, now: Timestamp) -> Vec<Alert> {
        let in_use = LazyCell::new(|| state.acme_hosts());
        let expiries = LazyCell::new(|| self.latest_expiries());
        let mut alerts = Vec::new();
        for (key, (_, certificate)) in &self.0 {
            let Certificate { hosts, not_before_ms, not_after_ms, directory, .. } = certificate;
            let left_ms = not_after_ms.saturating_sub(now.unix_ms);

            // ACME renews with a third of the lifetime left, so these margins mean that it is failing.
            let lifetime_ms =
                directory.as_ref().map_or(u64::MAX, |_| not_after_ms.saturating_sub(*not_before_ms));
            let is_needed = |host: &String| {
                let is_later = |name: &str| expiries.get(name).is_some_and(|at_ms| at_ms > not_after_ms);
                let is_replaced = is_later(host) || wildcard_for(host).is_some_and(|name| is_later(&name));
                !is_replaced && (directory.is_none() || in_use.contains(host))
            };
            if left_ms > WARNING_MS.min(lifetime_ms / 4) || !hosts.iter().any(is_needed) {
                continue;
            }

            let name = key.split_once('/').map_or(key.as_str(), |(_, name)| name);
            let verb = if left_ms == 0 { "expired" } else { "expires" };
            let summary = format!("certificate {name} {verb} at {}", rfc3339(*not_after_ms));
            let error = state.acme_order(name).and_then(|order| order.errors()).unwrap_or_default();
            let alert = Alert::new(CERTIFICATE_EXPIRY, None, name, &summary)
                .critical(left_ms <= CRITICAL_MS.min(lifetime_ms / 10))
                .with_details(&format!("hosts: {}\n{error}", hosts.join(", ")));
            alerts.push(Alert { incident: u64::from(left_ms == 0), ..alert });
        }

        alerts
    }

    /// One alert for each app with hosts whose orders fail and that no certificate covers.
    pub(super) fn missing(&self, state: &ClusterState) -> Vec<Observation> {
        let expiries = LazyCell::new(|| self.latest_expiries());
        let is_covered = |host: &str| {
            expiries.contains_key(host)
                || wildcard_for(host).is_some_and(|name| expiries.contains_key(&*name))
        };
        let failing: BTreeMap<&str, String> = state
            .settings_under(ORDERS)
            .filter_map(|(host, setting)| Some((host, setting.readable(&ACME_ORDER)?.errors()?)))
            .filter(|(host, _)| !is_covered(host))
            .collect();
        if failing.is_empty() {
            return Vec::new();
        }

        let mut found = Vec::new();
        let running = state.apps.values().filter(|app| !app.stopped).map(|app| app.key.clone());
        for key in running.chain(state.declared_service_keys()) {
            let hosts = state.acme_hosts_of(&key);
            let (hosts, details): (Vec<&str>, Vec<String>) = hosts
                .iter()
                .filter_map(|host| Some((host.as_str(), format!("{host}: {}", failing.get(host.as_str())?))))
                .unzip();
            if hosts.is_empty() {
                continue;
            }

            let name = key.app.as_str();
            let summary = format!("{name} cannot get a certificate for {}", hosts.join(", "));
            let alert = Alert::new(CERTIFICATE_MISSING, Some(&key), name, &summary);
            found.push(Observation { alert: alert.with_details(&details.join("\n")), delay: MISSING_DELAY });
        }

        found
    }

    fn latest_expiries(&self) -> BTreeMap<&str, u64> {
        let mut expiries: BTreeMap<&str, u64> = BTreeMap::new();
        for (_, certificate) in self.0.values() {
            for host in &certificate.hosts {
                let latest = expiries.entry(host).or_default();
                *latest = certificate.not_after_ms.max(*latest);
            }
        }
        expiries
    }
}
