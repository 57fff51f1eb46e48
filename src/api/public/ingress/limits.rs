//! Warns before the cluster's orders exceed a CA's rate limits. Pure.
//!
//! ACME does not publish limits, so the numbers are those of Let's Encrypt. The counts are lower bounds:
//! the CA also counts certificates that others order for the same domain.

use nodectl_model::ClusterState;
use nodectl_model::ingress::certificates::{Certificate, CertificateIndex};
use nodectl_project::domain::registered_domain;
use std::collections::{BTreeMap, BTreeSet};

const WEEK_MS: u64 = 7 * 24 * 3_600_000;
/// New certificates per registered domain and week, and the count at which the warning starts.
const PER_DOMAIN: usize = 50;
const PER_DOMAIN_WARNING: usize = 40;
/// New orders per account in three hours.
const PER_ACCOUNT: usize = 300;
/// Certificates for the same host in a week.
const PER_HOST: usize = 5;

/// The first certificates that count against the limits of one CA.
pub(super) struct Usage {
    by_domain: BTreeMap<String, DomainUsage>,
}

#[derive(Default)]
struct DomainUsage {
    /// In the last week.
    issued: usize,
    waiting: Vec<String>,
}

impl Usage {
    /// `hosts` are those that want automatic certificates. Renewals are exempt from these limits.
    pub fn of(state: &ClusterState, hosts: &BTreeSet<String>, directory: &str, now_ms: u64) -> Self {
        let index = CertificateIndex::of(state);
        let is_from_ca = |certificate: &Certificate| certificate.directory.as_deref() == Some(directory);
        let mut by_domain: BTreeMap<String, DomainUsage> = BTreeMap::new();

        for (host, certificate) in index.all().filter(|(_, certificate)| is_from_ca(certificate)) {
            if certificate.issue_times_ms().all(|at_ms| at_ms + WEEK_MS > now_ms) {
                by_domain.entry(registered_domain(host).to_owned()).or_default().issued += 1;
            }
        }
        for host in &state.hosts_to_order(hosts) {
            if index.is_due(host, directory, now_ms) && !index.covering(host).any(is_from_ca) {
                by_domain.entry(registered_domain(host).to_owned()).or_default().waiting.push(host.clone());
            }
        }

        Self { by_domain }
    }

    /// The warnings for the whole cluster.
    pub fn warnings(&self) -> Vec<String> {
        let domains = self.by_domain.iter().filter_map(|(domain, usage)| usage.warning(domain));
        domains.chain(self.account_warning()).collect()
    }

    /// The warnings that concern an order for one of `hosts`.
    pub fn warnings_for(mut self, hosts: &BTreeSet<String>) -> Vec<String> {
        let account = self.account_warning();
        self.by_domain.retain(|_, usage| usage.waiting.iter().any(|host| hosts.contains(host)));
        let domains = self.by_domain.iter().filter_map(|(domain, usage)| usage.warning(domain));
        domains.chain(account.filter(|_| !self.by_domain.is_empty())).collect()
    }

    fn account_warning(&self) -> Option<String> {
        let waiting: usize = self.by_domain.values().map(|usage| usage.waiting.len()).sum();
        (waiting > PER_ACCOUNT).then(|| {
            format!(
                "{waiting} hosts are waiting for a certificate, and Let's Encrypt's limit is {PER_ACCOUNT} \
                 orders in 3 hours: some may have to wait"
            )
        })
    }
}

impl DomainUsage {
    fn warning(&self, domain: &str) -> Option<String> {
        let (issued, waiting) = (self.issued, self.waiting.len());
        let outcome = match issued + waiting {
            ..PER_DOMAIN_WARNING => return None,
            PER_DOMAIN_WARNING..=PER_DOMAIN => "close to",
            _ => "above",
        };
        Some(format!(
            "{} new certificates under {domain} in a week ({issued} issued, {waiting} waiting) are {outcome} \
             Let's Encrypt's limit of {PER_DOMAIN}: get a wildcard certificate with `nodectl ingress dns set`, or upload one with `nodectl ingress cert add`",
            issued + waiting
        ))
    }
}

/// A warning if ordering `certificate` again reaches the limit for one host.
pub(super) fn duplicate_warning(host: &str, certificate: &Certificate, now_ms: u64) -> Option<String> {
    let issued = certificate.issue_times_ms().filter(|at_ms| at_ms + WEEK_MS > now_ms).count();
    (issued + 1 >= PER_HOST).then(|| {
        format!(
            "{host} already got {issued} certificates in the last week, and Let's Encrypt's limit is {PER_HOST}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::cluster::records::CERTIFICATE;
    use nodectl_model::cluster::settings::SettingChange;
    use nodectl_model::command::{Action, Command};
    use nodectl_model::ingress::certificates::{acme_key, manual_key};
    use std::ops::Range;

    const NOW_MS: u64 = 10 * WEEK_MS;

    fn hosts(numbers: Range<usize>) -> BTreeSet<String> {
        numbers.map(|number| format!("app-{number}.apps.example.com")).collect()
    }

    fn issued(host: &str, earlier_issues_ms: &[u64]) -> Certificate {
        Certificate {
            hosts: vec![host.into()],
            not_before_ms: NOW_MS,
            not_after_ms: NOW_MS + 12 * WEEK_MS,
            directory: Some("ca".into()),
            earlier_issues_ms: earlier_issues_ms.into(),
            ..Certificate::default()
        }
    }

    fn usage(changes: impl IntoIterator<Item = SettingChange>, wanted: Range<usize>) -> Usage {
        let mut state = ClusterState::default();
        let action = Action::ChangeSettings(changes.into_iter().collect());
        state.apply(1, &Command::new(state.now, "test", action));
        Usage::of(&state, &hosts(wanted), "ca", NOW_MS)
    }

    fn stored(numbers: Range<usize>, earlier_issues_ms: &[u64]) -> Vec<SettingChange> {
        let change = |host: &String| CERTIFICATE.set(acme_key(host), &issued(host, earlier_issues_ms));
        hosts(numbers).iter().map(change).collect()
    }

    #[test]
    fn the_warning_starts_before_the_limit_and_counts_removed_apps() {
        assert!(usage([], 0..39).warnings().is_empty());
        assert!(usage([], 0..55).warnings()[0].contains("(0 issued, 55 waiting) are above"));
        assert!(usage([], 0..301).warnings()[1].contains("300 orders"));

        let previews = || usage(stored(0..39, &[]), 38..40);
        let warnings = previews().warnings_for(&hosts(39..40));
        assert!(warnings[0].contains("under example.com in a week (39 issued, 1 waiting) are close to"));
        assert!(previews().warnings_for(&hosts(38..39)).is_empty());
    }

    #[test]
    fn renewals_and_hosts_under_an_uploaded_wildcard_do_not_count() {
        assert!(usage(stored(0..60, &[WEEK_MS]), 0..61).warnings().is_empty());
        let wildcard = Certificate { directory: None, ..issued("*.apps.example.com", &[]) };
        assert!(usage([CERTIFICATE.set(manual_key("all"), &wildcard)], 0..60).warnings().is_empty());
    }

    #[test]
    fn the_fifth_certificate_for_a_host_in_a_week_gets_a_warning() {
        let warning = |earlier: &[u64]| duplicate_warning("a", &issued("a", earlier), NOW_MS);
        assert_eq!(warning(&[0, NOW_MS, NOW_MS]), None);
        assert!(warning(&[NOW_MS; 3]).unwrap().contains("already got 4"));
    }
}
