//! Asks the CA when to renew each certificate: ACME renewal information (ARI, RFC 9773). The CA moves
//! that time forward before it revokes a certificate.
//!
//! The advice is replicated, and `plan` orders by it. The times of the next requests are only in memory,
//! so a new leader asks about every certificate once.

use super::http::{Client, Hints};
use super::{Error, Issuer};
use instant_acme::CertificateIdentifier;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::backoff::Backoff;
use nodectl_model::cluster::records::ACME_RENEWAL;
use nodectl_model::ingress::acme_directory;
use nodectl_model::ingress::certificates::{Certificate, RenewalAdvice, acme_key, renewal_key};
use nodectl_model::ingress::options::IngressOption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Together, at most ten requests a second.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const REQUESTS_PER_ROUND: usize = 50;
/// The interval between requests for one certificate, and the bounds on a `Retry-After` (§4.3).
const DEFAULT_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
const AFTER_FAILURE: Backoff = Backoff::from_millis(60_000, 6 * 3_600_000);
/// The least time between two advised renewals of a host, in case the CA wants each new certificate
/// replaced at once.
const RENEWAL_SPACING_MS: u64 = 6 * 3_600_000;
const EXPLANATION_BYTES_MAX: usize = 300;

/// The identifier by which the CA knows a certificate (§4.1).
pub(super) fn identifier(certificate: &Certificate) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from_pem_slice(certificate.chain_pem.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&leaf).ok().map(CertificateIdentifier::into_owned)
}

/// Keeps the advice current during one term. Never returns.
pub(super) async fn run(issuer: &Issuer, has_local_ca: bool) {
    let mut schedule = Schedule::default();
    loop {
        clock::tick(ROUND_INTERVAL).await;
        let (state, now_ms) = (issuer.raft.view().state, issuer.raft.now().unix_ms);
        let Some(directory) = acme_directory(&state, has_local_ca) else { continue };
        let due = schedule.due(&state, now_ms);
        if due.is_empty() {
            continue;
        }

        let source = Source::discover(&state, directory).await;
        for host in due {
            let result = match &source {
                Ok(Some(source)) => refresh(issuer, source, &state, &host).await,
                Ok(None) => Ok(DEFAULT_INTERVAL),
                Err(error) => Err(Error::Interrupted(error.to_string())),
            };
            if let Err(error) = &result {
                tracing::info!(host, %error, "could not get renewal information");
            }
            schedule.record(&state, host, result.ok(), issuer.raft.now().unix_ms);
        }
    }
}

/// Fetches and stores the advice for the certificate of `host`. Returns the time until the next request.
async fn refresh(
    issuer: &Issuer,
    source: &Source<'_>,
    state: &ClusterState,
    host: &str,
) -> Result<Duration, Error> {
    let now_ms = issuer.raft.now().unix_ms;
    let is_current = |certificate: &Certificate| {
        certificate.directory.as_deref() == Some(source.directory) && certificate.not_after_ms > now_ms
    };
    let Some(id) = state.acme_certificate(host).filter(is_current).as_ref().and_then(identifier) else {
        return Ok(DEFAULT_INTERVAL);
    };

    let (info, retry_after) = source.client.get::<RenewalInfo>(&format!("{}/{id}", source.url)).await?;
    let window_ms =
        info.window_ms().ok_or_else(|| Error::Interrupted("the CA suggested an invalid window".into()))?;
    let previous = state.readable(&ACME_RENEWAL, &renewal_key(host));
    let version = state.setting_version(&acme_key(host));
    if let Some(mut advice) = advise(previous.as_ref(), version, window_ms, now_ms, clock::random_u64()) {
        advice.explanation_url = info.explanation_url.filter(|url| url.len() <= EXPLANATION_BYTES_MAX);
        tracing::info!(host, advice.renew_at_ms, "the CA suggested a renewal time");
        issuer.write(vec![ACME_RENEWAL.set(renewal_key(host), &advice)]).await?;
    }

    Ok(retry_after.unwrap_or(DEFAULT_INTERVAL).clamp(INTERVAL_MIN, INTERVAL_MAX))
}

/// Picks a random time in the window (§4.2). `None` if `previous`, the host's stored advice, still applies.
fn advise(
    previous: Option<&RenewalAdvice>,
    certificate_version: u64,
    window_ms: (u64, u64),
    now_ms: u64,
    random: u64,
) -> Option<RenewalAdvice> {
    let earliest_ms = match previous {
        Some(same) if same.certificate_version == certificate_version => {
            (same.window_ms != window_ms).then_some(same.earliest_ms)?
        }
        Some(replaced) if replaced.renew_at_ms <= now_ms => now_ms + RENEWAL_SPACING_MS,
        _ => 0,
    };

    let (start_ms, end_ms) = window_ms;
    let renew_at_ms = start_ms + random % (end_ms - start_ms);
    Some(RenewalAdvice { certificate_version, window_ms, renew_at_ms, earliest_ms, explanation_url: None })
}

/// The `renewalInfo` resource of a directory.
struct Source<'a> {
    client: Client,
    directory: &'a str,
    url: String,
}

impl<'a> Source<'a> {
    /// `None` if the CA has no renewal information.
    async fn discover(state: &ClusterState, directory: &'a str) -> Result<Option<Self>, Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Directory {
            renewal_info: Option<String>,
        }

        let client = Client::new(directory, IngressOption::AcmeCa.get(state), Hints::default())?;
        let (listed, _) = client.get::<Directory>(directory).await?;
        Ok(listed.renewal_info.map(|url| Self { client, directory, url: url.trim_end_matches('/').into() }))
    }
}

#[derive(Deserialize)]
struct RenewalInfo {
    #[serde(rename = "suggestedWindow")]
    window: Window,
    #[serde(rename = "explanationURL")]
    explanation_url: Option<String>,
}

#[derive(Deserialize)]
struct Window {
    start: String,
    end: String,
}

impl RenewalInfo {
    /// `None` unless the window's end is after its start.
    fn window_ms(&self) -> Option<(u64, u64)> {
        let parse = |text: &str| {
            text.parse::<jiff::Timestamp>().ok().map(|at| u64::try_from(at.as_millisecond()).unwrap_or(0))
        };
        parse(&self.window.start).zip(parse(&self.window.end)).filter(|(start, end)| start < end)
    }
}

/// The next request for each host.
#[derive(Default)]
struct Schedule(BTreeMap<String, NextRequest>);

struct NextRequest {
    certificate_version: u64,
    at_ms: u64,
    failures: u32,
}

impl Schedule {
    /// The hosts to ask about now, among those that have a route.
    fn due(&mut self, state: &ClusterState, now_ms: u64) -> Vec<String> {
        self.0.retain(|host, next| next.certificate_version == state.setting_version(&acme_key(host)));
        let in_use = std::cell::LazyCell::new(|| state.acme_hosts());
        let hosts = state.settings_under(&acme_key("")).map(|(host, _)| host);
        hosts
            .filter(|host| {
                self.0.get(*host).is_none_or(|next| next.at_ms <= now_ms)
                    && (in_use.contains(*host) || state.on_demand_app(host).is_some())
            })
            .take(REQUESTS_PER_ROUND)
            .map(str::to_owned)
            .collect()
    }

    /// `interval` is `None` after a failure.
    fn record(&mut self, state: &ClusterState, host: String, interval: Option<Duration>, now_ms: u64) {
        let failures = self.0.get(&host).map_or(0, |next| next.failures);
        let (delay_ms, failures) = match interval {
            Some(interval) => (interval.as_secs() * 1000, 0),
            None => (AFTER_FAILURE.delay_ms(failures), failures.saturating_add(1)),
        };
        let certificate_version = state.setting_version(&acme_key(&host));
        self.0.insert(host, NextRequest { certificate_version, at_ms: now_ms + delay_ms, failures });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_renewal_time_is_drawn_once_for_each_window() {
        let first = advise(None, 1, (1000, 2000), 0, 7250).unwrap();
        assert_eq!((first.renew_at_ms, first.earliest_ms), (1250, 0));
        assert_eq!(advise(Some(&first), 1, (1000, 2000), 10, 1), None);
        assert_eq!(advise(Some(&first), 1, (0, 5), 10, 1).unwrap().renew_at_ms, 1);
    }

    #[test]
    fn a_ca_that_always_advises_renewal_causes_no_loop() {
        let first = advise(None, 1, (0, 5), 100, 0).unwrap();
        let second = advise(Some(&first), 2, (0, 5), 200, 0).unwrap();
        assert_eq!(second.earliest_ms, 200 + RENEWAL_SPACING_MS);
        assert_eq!(advise(Some(&second), 2, (1, 6), 300, 0).unwrap().earliest_ms, second.earliest_ms);
    }

    #[test]
    fn a_window_must_end_after_its_start() {
        for (start, end, expected) in [
            ("1970-01-01T00:00:01Z", "1970-01-01T01:00:02.5+01:00", Some((1000, 2500))),
            ("1970-01-01T00:00:01Z", "1970-01-01T00:00:01Z", None),
            ("soon", "1970-01-01T00:00:01Z", None),
        ] {
            let window = Window { start: start.into(), end: end.into() };
            assert_eq!(RenewalInfo { window, explanation_url: None }.window_ms(), expected);
        }
    }
}
