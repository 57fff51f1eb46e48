//! On-demand certificates: asks the apps about a name that a client wants, and admits it within the rate limit.
//!
//! Any server admits names. One that no app approves leaves nothing behind: no record, no key and no order.

use super::arrival;
use crate::store::{Store, StoreError};
use nodectl_base::outbound::{self, names, tls};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{ACME_ALLOWANCE, ACME_ORDER};
use nodectl_model::command::{Action, Rejection};
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::ingress::acme_directory;
use nodectl_model::ingress::certificates::{OrderRecord, acme_key, order_key};
use nodectl_model::ingress::on_demand::{ALLOWANCES, Candidate, DEFAULT_RATE, take_allowance};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::tenant::hosts::LOCALHOST;
use reqwest::StatusCode;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

/// The client's handshake waits meanwhile.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Leaves a tenth of the cluster's settings to everything else.
const SETTINGS_MAX: usize = 45_000;
/// Each has two settings, so one tenant cannot take the room of all others.
const NAMES_PER_TENANT_MAX: usize = 15_000;
/// Bounds the retries after losing a race for the tenant's allowance.
const ATTEMPTS: u32 = 20;

/// The reason that a name gets no certificate now.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0}")]
    Denied(String),
    /// There was no verdict.
    #[error("{0}")]
    Unknown(String),
}

/// Returns whether a certificate for `host` is on its way. `proxy` is this node's HTTP listener.
pub async fn admit(store: &dyn Store, proxy: SocketAddr, has_local_ca: bool, host: &str) -> bool {
    let state = store.view().state;
    if state.is_rehearsal() || acme_directory(&state, has_local_ca).is_none() {
        return false;
    }
    if let Some(is_coming) = progress(&state, host) {
        arrival::handle_visit(store, &state, host).await;
        return is_coming;
    }

    let admitted = match find_app(&state, proxy, host, None).await {
        Ok(app) => record(store, host, app).await,
        Err(refusal) => Err(refusal),
    };
    match &admitted {
        Ok(()) => tracing::info!(host, "admitted an on-demand name"),
        Err(Refusal::Denied(reason)) => tracing::debug!(host, reason, "refused an on-demand name"),
        Err(Refusal::Unknown(reason)) => tracing::warn!(host, reason, "could not admit an on-demand name"),
    }
    admitted.is_ok()
}

/// Asks again before an order, because the customer may have left.
pub(super) async fn confirm(
    state: &ClusterState,
    proxy: SocketAddr,
    host: &str,
    app: &AppKey,
) -> Result<(), Refusal> {
    find_app(state, proxy, host, Some(app)).await.map(drop)
}

/// Whether a certificate can be expected soon; `None` for a name that has yet to be admitted.
fn progress(state: &ClusterState, host: &str) -> Option<bool> {
    match state.acme_order(host) {
        Some(order) => Some(order.last_error.is_none()),
        None => state.on_demand_app(host).map(|_| true),
    }
}

async fn find_app(
    state: &ClusterState,
    proxy: SocketAddr,
    host: &str,
    only: Option<&AppKey>,
) -> Result<AppKey, Refusal> {
    let mut candidates = state.on_demand_candidates(host);
    if candidates.iter().any(|candidate| candidate.needs_proof) {
        let targets = pointers(host).await?;
        candidates = choose(candidates, &targets, IngressOption::Domain.get(state));
    }
    candidates.retain(|candidate| only.is_none_or(|app| candidate.app == *app));

    let mut refusal = Refusal::Denied("no app takes this name".into());
    for candidate in candidates {
        match ask(proxy, &candidate, host).await {
            Ok(()) => return Ok(candidate.app),
            Err(denial @ Refusal::Denied(_)) => refusal = denial,
            // The next app must not get a name only because the first is down.
            Err(unknown) => return Err(unknown),
        }
    }
    Err(refusal)
}

/// The hosts at which the owner of `host` points it: with a CNAME record, or at an apex with a TXT record.
async fn pointers(host: &str) -> Result<Vec<String>, Refusal> {
    let text_name = format!("_nodectl.{host}");
    let both = async { tokio::try_join!(names::aliases(host), names::texts(&text_name)) };
    match tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(both)).await.unwrap_or(Err(names::Error::Timeout)) {
        Ok((aliases, texts)) => Ok([aliases, texts].concat()),
        Err(error) => Err(Refusal::Unknown(format!("could not look up {host}: {error}"))),
    }
}

/// A name that points at an app is only that app's. Otherwise an app that approves every name would get
/// other tenants' customers, and learn who they are.
fn choose(mut candidates: Vec<Candidate>, targets: &[String], domain: Option<&str>) -> Vec<Candidate> {
    let is_target = |candidate: &Candidate| {
        let own = domain.map_or_else(|| candidate.app.dotted(), |domain| candidate.app.default_host(domain));
        targets.iter().any(|target| target.trim_end_matches('.').eq_ignore_ascii_case(&own))
    };
    if candidates.iter().any(is_target) {
        candidates.retain(is_target);
    } else {
        candidates.retain(|candidate| !candidate.needs_proof);
    }
    candidates
}

/// Goes through this node's proxy, which finds an instance and wakes a sleeping app.
async fn ask(mut proxy: SocketAddr, candidate: &Candidate, host: &str) -> Result<(), Refusal> {
    if proxy.ip().is_unspecified() {
        proxy.set_ip(if proxy.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let Candidate { app, ask: path, .. } = candidate;
    let separator = if path.contains('?') { '&' } else { '?' };
    let failed = |error: reqwest::Error| {
        Refusal::Unknown(format!("could not ask app {app} at {path}: {}", error.without_url()))
    };

    let request = client().map_err(failed)?.get(format!("http://{proxy}{path}{separator}domain={host}"));
    let status = request.header("host", app.default_host(LOCALHOST)).send().await.map_err(failed)?.status();

    let answer = format!("app {app} answered {status} at {path}");
    let is_temporary = matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
    match status {
        _ if status.is_success() => Ok(()),
        _ if status.is_client_error() && !is_temporary => Err(Refusal::Denied(answer)),
        _ => Err(Refusal::Unknown(answer)),
    }
}

/// Building a client reads the system's roots, which a flood of names must not repeat.
fn client() -> Result<&'static reqwest::Client, reqwest::Error> {
    static CLIENT: OnceLock<reqwest::Client> = OnceLock::new();
    if let Some(client) = CLIENT.get() {
        return Ok(client);
    }

    let client = outbound::http_client()
        .tls_backend_preconfigured(tls::client_config(""))
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .pool_max_idle_per_host(0)
        .timeout(ASK_TIMEOUT)
        .build()?;
    Ok(CLIENT.get_or_init(|| client))
}

/// Gives `host` to `app` and takes one name from its tenant's allowance, both or neither.
async fn record(store: &dyn Store, host: &str, app: AppKey) -> Result<(), Refusal> {
    let allowance_key = format!("{ALLOWANCES}{}", app.tenant);
    // Forced, because a certificate that is left from a removed route does not name the app.
    let order = OrderRecord { app: Some(app.clone()), is_forced: true, ..OrderRecord::default() };

    for _ in 0..ATTEMPTS {
        let state = store.view().state;
        if progress(&state, host).is_some() {
            return Ok(());
        }
        check_room(&state, &app.tenant)?;

        let rate = IngressOption::OnDemandRate
            .get(&state)
            .and_then(|rate| rate.parse().ok())
            .unwrap_or(DEFAULT_RATE);
        let full_at_ms = state.readable(&ACME_ALLOWANCE, &allowance_key).unwrap_or(0);
        let Some(full_at_ms) = take_allowance(full_at_ms, rate, store.now().unix_ms) else {
            let tenant = &app.tenant;
            return Err(Refusal::Unknown(format!(
                "tenant {tenant} has reached its on-demand-rate of {rate} an hour"
            )));
        };

        let changes = vec![
            ACME_ORDER.set(order_key(host), &order).if_version(0),
            ACME_ALLOWANCE.set(&allowance_key, &full_at_ms).if_version(state.setting_version(&allowance_key)),
        ];
        match store.propose("acme", Action::ChangeSettings(changes)).await {
            Ok(_) => return Ok(()),
            Err(StoreError::Rejected(Rejection::Conflict(_))) => {}
            Err(error) => return Err(Refusal::Unknown(error.to_string())),
        }
    }
    Err(Refusal::Unknown("too many names are being admitted at once".into()))
}

fn check_room(state: &ClusterState, tenant: &TenantName) -> Result<(), Refusal> {
    if state.settings.len() >= SETTINGS_MAX {
        return Err(Refusal::Unknown("the cluster has no room for more certificates".into()));
    }

    // Parses the certificates only if there are enough of them.
    let hosts = || state.settings_under(&acme_key("")).map(|(host, _)| host);
    let is_own = |host: &&str| state.on_demand_app(host).is_some_and(|app| app.tenant == *tenant);
    if hosts().count() >= NAMES_PER_TENANT_MAX && hosts().filter(is_own).count() >= NAMES_PER_TENANT_MAX {
        return Err(Refusal::Unknown(format!("tenant {tenant} has {NAMES_PER_TENANT_MAX} on-demand names")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::AppName;

    #[test]
    fn another_tenant_is_asked_only_about_names_that_point_at_its_app() {
        let candidates = ["default", "red", "blue"].map(|tenant| Candidate {
            app: AppKey { tenant: TenantName::new(tenant).unwrap(), app: AppName::new("shop").unwrap() },
            ask: "/ask".into(),
            needs_proof: tenant != "default",
        });
        for (target, expected) in
            [("Shop.red.apps.test.", "red"), ("shop.apps.test", "default"), ("cdn.test", "default")]
        {
            let chosen = choose(candidates.to_vec(), &[target.to_owned()], Some("apps.test"));
            assert_eq!(chosen.iter().map(|it| it.app.tenant.as_str()).collect::<Vec<_>>(), [expected]);
        }
    }
}
