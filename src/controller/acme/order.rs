//! One attempt to get a certificate for one host. Each step follows from the order's status at the
//! CA, so starting and resuming are the same code.

use super::error::{describe, is_temporary, kind};
use super::http::Hints;
use super::locate::locate;
use super::on_demand::{self, Refusal};
use super::{Error, Issuer, arrival, plan, renewal};
use crate::dns::challenges;
use crate::services;
use crate::store::StoreError;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::records::{ACME_CHALLENGE, ACME_ORDER, CERTIFICATE};
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::dns::challenge_name;
use nodectl_model::dns::records::ChallengeRecord;
use nodectl_model::edge::Challenge;
use nodectl_model::ingress::certificates::{
    Certificate, OrderProgress, OrderRecord, acme_key, challenge_key, order_key,
};
use nodectl_model::ingress::options::IngressOption;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use std::sync::Arc;
use std::time::Duration;

/// Time for a committed challenge to reach the proxy of every connected node, with a wide margin.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(120));
/// Enough to tell when a host reaches Let's Encrypt's five certificates a week.
const EARLIER_ISSUES_KEPT: usize = 5;

/// Stores either the certificate or the reason for the failure with its backoff. `state` is the
/// snapshot in which the host was due.
pub(super) async fn attempt(issuer: Arc<Issuer>, state: ClusterState, directory: String, host: String) {
    let mut record = state.acme_order(&host).unwrap_or_default();
    // A route that names the host takes it over.
    record.app = state.on_demand_app(&host).filter(|_| !state.acme_hosts().contains(&host));
    let mut attempt = Attempt {
        challenge_types: challenge_types(&state, &host, record.rejections),
        version: state.setting_version(&order_key(&host)),
        key: issuer.vault.open_setting(&state, &order_key(&host)).ok(),
        profile: IngressOption::AcmeProfile.get(&state).map(str::to_owned),
        current: state
            .acme_certificate(&host)
            .filter(|current| current.directory.as_ref() == Some(&directory)),
        issuer,
        directory,
        host: host.clone(),
        record,
    };

    let hints = Hints::default();
    let Err(error) = attempt.run(&state, hints.clone()).await else { return };
    tracing::warn!(host, %error, "could not get a certificate");
    let now_ms = attempt.issuer.raft.now().unix_ms;
    let lifetime_ms = attempt.current.as_ref().map(Certificate::lifetime_ms);
    let progress = &mut attempt.record.progress;
    progress.expires_ms = hints.order_expires_ms().or(progress.expires_ms);
    plan::back_off(
        &mut attempt.record,
        &error,
        hints.retry_after(),
        lifetime_ms,
        now_ms,
        clock::random_u64(),
    );

    // An order that is still open may be validated at any moment, so its challenge stays.
    let withdraw = attempt.record.url.is_none().then(|| SettingWrite::remove(challenge_key(&host)));
    if let Err(error) = attempt.save(withdraw).await {
        tracing::debug!(host, %error, "could not record the failed attempt");
    }
}

struct Attempt {
    issuer: Arc<Issuer>,
    directory: String,
    host: String,
    /// In order of preference.
    challenge_types: Vec<ChallengeType>,
    profile: Option<String>,
    /// The certificate from this directory that the order replaces.
    current: Option<Certificate>,
    record: OrderRecord,
    /// The stored record's version. Writes are conditional on it, which fences off a deposed leader.
    version: u64,
    /// The certificate's private key in PEM, created with the order.
    key: Option<SecretValue>,
}

impl Attempt {
    async fn run(&mut self, planned: &ClusterState, hints: Hints) -> Result<(), Error> {
        // Claims the order before the CA hears of it, and shows it in `status`.
        self.save(None).await?;
        let key = acme_key(&self.host);
        if self.issuer.raft.view().state.setting_version(&key) != planned.setting_version(&key) {
            // The plan came from a view that lacked the previous leader's last write.
            return Ok(());
        }

        if let (Some(app), None) = (&self.record.app, &self.record.url) {
            let now_ms = self.issuer.raft.now().unix_ms;
            let is_serving = planned.acme_certificate(&self.host).is_some_and(|it| it.not_after_ms > now_ms);
            match on_demand::confirm(planned, self.issuer.proxy, &self.host, app).await {
                Ok(()) => {}
                // The denial may come from a bad release, so the certificate stays until it expires.
                Err(Refusal::Denied(reason)) if is_serving => return Err(Error::Rejected(reason)),
                Err(Refusal::Denied(reason)) => return self.drop_name(&reason).await,
                Err(Refusal::Unknown(reason)) => return Err(Error::Interrupted(reason)),
            }
        }

        let account = self.issuer.account(&self.directory, hints).await?;
        self.check_name(planned).await?;
        match self.complete_order(&account).await {
            Ok(()) => {
                services::report(&self.issuer.raft, planned, Service::CertificateAuthority, None).await;
                Ok(())
            }
            Err(error) => Err(self.issuer.check_account(&self.directory, &account, error).await),
        }
    }

    /// Holds a new order back if its validation would probably fail. A renewal is never held.
    async fn check_name(&mut self, state: &ClusterState) -> Result<(), Error> {
        let is_by_dns = self.challenge_types == [ChallengeType::Dns01];
        if is_by_dns || self.record.app.is_some() || self.record.url.is_some() {
            return Ok(());
        }

        let location = Box::pin(locate(state, &self.host)).await;
        let now_ms = self.issuer.raft.now().unix_ms;
        let is_renewal = state.acme_certificate(&self.host).is_some_and(|it| it.not_after_ms > now_ms);
        let reason = arrival::reason_to_hold(&self.record, &location).filter(|_| !is_renewal);
        self.record.name.location = Some(location);
        reason.map_or(Ok(()), |reason| Err(Error::Held(reason)))
    }

    /// Ends an on-demand name that its app no longer approves.
    async fn drop_name(&self, reason: &str) -> Result<(), Error> {
        tracing::info!(host = self.host, reason, "dropping an on-demand name");
        let writes = vec![
            SettingWrite::remove(acme_key(&self.host)),
            SettingWrite::remove(order_key(&self.host)).if_version(self.version),
        ];
        Ok(self.issuer.write(writes).await?)
    }

    async fn complete_order(&mut self, account: &Account) -> Result<(), Error> {
        self.issuer.update_contact(&self.directory, account).await?;
        let (mut order, key) = self.open_order(account).await?;
        if order.state().status == OrderStatus::Pending {
            self.answer_challenge(&mut order).await?;
            let polled = order.poll_ready(&POLLING).await;
            if order.state().status != OrderStatus::Invalid {
                polled?;
            }
        }

        if order.state().status == OrderStatus::Invalid {
            return Err(rejection(&mut order).await);
        }

        self.record.progress.is_finalized = true;
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&signing_request(&self.host, &key)?).await?;
        }

        let chain = order.poll_certificate(&POLLING).await?;
        self.store_certificate(&chain, &key).await
    }

    async fn open_order(&mut self, account: &Account) -> Result<(Order, SecretValue), Error> {
        if let Some((url, key)) = self.record.url.clone().zip(self.key.clone()) {
            tracing::info!(host = self.host, url, "resuming an ACME order");
            let order = account.order(url).await.map_err(Error::from);
            match &order {
                Ok(_) => self.record.progress.refused_reads = 0,
                Err(Error::Refused { is_rate_limit: false, .. } | Error::Unauthorized { .. }) => {
                    self.record.progress.refused_reads += 1;
                }
                Err(_) => {}
            }
            return Ok((order?, key));
        }

        self.record.url = None;
        self.record.progress = OrderProgress::default();
        let order = self.place_order(account).await?;
        let key = SecretValue::new(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem().into_bytes(),
        );
        (self.record.url, self.key) = (Some(order.url().to_owned()), Some(key.clone()));
        self.save(None).await?;

        Ok((order, key))
    }

    /// A renewal names the certificate that it replaces, which exempts it from rate limits (RFC 9773 §5).
    async fn place_order(&self, account: &Account) -> Result<Order, Error> {
        let offered: Vec<&str> = account.profiles().map(|profile| profile.name).collect();
        check_profile(self.profile.as_deref(), &offered)?;
        let identifiers = [Identifier::Dns(self.host.clone())];
        let new_order = || match &self.profile {
            Some(profile) => NewOrder::new(&identifiers).profile(profile),
            None => NewOrder::new(&identifiers),
        };

        if let Some(id) = self.current.as_ref().and_then(renewal::identifier) {
            match account.new_order(&new_order().replaces(id)).await {
                Ok(order) => return Ok(order),
                Err(instant_acme::Error::Api(problem))
                    if is_temporary(&problem) || kind(&problem) == "rateLimited" =>
                {
                    return Err(instant_acme::Error::Api(problem).into());
                }
                // The CA has no ARI, an earlier order replaced the certificate, or the account is new.
                Err(error) => tracing::debug!(host = self.host, %error, "ordering without `replaces`"),
            }
        }

        Ok(account.new_order(&new_order()).await?)
    }

    /// Publishes the challenge to all nodes or in DNS, then asks the CA to validate it.
    async fn answer_challenge(&mut self, order: &mut Order) -> Result<(), Error> {
        let order_url = order.url().to_owned();
        let mut authorizations = order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(());
        }

        let is_offered =
            |kind: &&ChallengeType| authorization.challenges.iter().any(|one| one.r#type == **kind);
        let kind = self.challenge_types.iter().find(is_offered).cloned();
        let unsupported = || Error::Rejected("the CA offers none of the enabled challenge types".into());
        let mut challenge = authorization.challenge(kind.ok_or_else(unsupported)?).ok_or_else(unsupported)?;
        if challenge.r#type == ChallengeType::Dns01 {
            if challenge.status == ChallengeStatus::Pending {
                let text = challenge.key_authorization().dns_value();
                self.publish_in_dns(order_url, &text).await?;
                challenge.set_ready().await?;
            }
            return Ok(());
        }

        let published = Challenge {
            host: self.host.clone(),
            token: challenge.token.clone(),
            key_authorization: challenge.key_authorization().as_str().to_owned(),
        };
        self.save(Some(ACME_CHALLENGE.set(challenge_key(&self.host), &published))).await?;

        if challenge.status == ChallengeStatus::Pending {
            tokio::time::sleep(PROPAGATION_DELAY).await;
            challenge.set_ready().await?;
        }

        Ok(())
    }

    async fn publish_in_dns(&self, order_url: String, text: &str) -> Result<(), Error> {
        let Issuer { raft, vault, .. } = &*self.issuer;
        let (state, name) = (raft.view().state, challenge_name(&self.host));
        let alias = Box::pin(challenges::find_alias(vault, &state, &name)).await?;

        let is_foreign = |alias: &&String| state.dns_provider().is_none_or(|it| it.zone_of(alias).is_none());
        if let Some(alias) = alias.as_ref().filter(is_foreign) {
            let detail = format!(
                "{name} is a CNAME to {alias}, which is in none of the DNS provider's zones: delete that record, \
                 or add the zone with `nodectl ingress dns set --zone`"
            );
            return Err(Error::Validation { challenge: "dns-01", detail });
        }

        let challenge = ChallengeRecord { host: self.host.clone(), order_url, alias };
        challenges::record(raft, text, &challenge).await?;
        let state = raft.view().state;
        Box::pin(challenges::publish(vault, &state, &challenge.name(), text)).await?;
        services::report(raft, &state, Service::DnsProvider, None).await;
        Ok(())
    }

    async fn store_certificate(&self, chain: &str, key: &SecretValue) -> Result<(), Error> {
        let now = self.issuer.raft.now();
        let unusable =
            |cause: String| Error::Rejected(format!("the issued certificate is unusable: {cause}"));
        let (mut certificate, key) = nodectl_pki::public::validate(chain.as_bytes(), key.expose(), now)
            .map_err(|error| unusable(error.to_string()))?;
        certificate.directory = Some(self.directory.clone());
        certificate.app = self.record.app.clone();
        let earlier: Vec<u64> = self.current.iter().flat_map(Certificate::issue_times_ms).collect();
        certificate.earlier_issues_ms = earlier[earlier.len().saturating_sub(EARLIER_ISSUES_KEPT)..].to_vec();

        // Either would make the host due again at once, and order certificates in a loop.
        if !certificate.hosts.contains(&self.host) {
            return Err(unusable(format!("it does not name {}", self.host)));
        }
        if certificate.renew_at_ms() <= now.unix_ms {
            return Err(unusable("it is already due for renewal; check the servers' clocks".into()));
        }

        let writes = vec![
            CERTIFICATE.set(acme_key(&self.host), &certificate).with_secret(key),
            SettingWrite::remove(order_key(&self.host)).if_version(self.version),
            SettingWrite::remove(challenge_key(&self.host)),
        ];
        self.issuer.write(writes).await?;
        tracing::info!(host = self.host, "certificate issued");
        Ok(())
    }

    /// Stores the record, atomically with `also`.
    async fn save(&mut self, also: Option<SettingWrite>) -> Result<(), StoreError> {
        let key = order_key(&self.host);
        let mut write = ACME_ORDER.set(&key, &self.record).if_version(self.version);
        if let Some(secret) = &self.key {
            write = write.with_secret(secret.clone());
        }
        self.issuer.write(also.into_iter().chain([write]).collect()).await?;
        self.version = self.issuer.raft.view().state.setting_version(&key);
        Ok(())
    }
}

/// Alternates after each rejection, because a firewall may block just one of ports 80 and 443.
fn challenge_types(state: &ClusterState, host: &str, rejections: u32) -> Vec<ChallengeType> {
    use ChallengeType::{Dns01, Http01, TlsAlpn01};
    match IngressOption::AcmeChallenge.get(state) {
        _ if host.starts_with('*') => vec![Dns01],
        Some("dns-01") if state.may_validate_by_dns(host) => vec![Dns01],
        Some("http-01") => vec![Http01],
        Some("tls-alpn-01") => vec![TlsAlpn01],
        _ if rejections.is_multiple_of(2) => vec![Http01, TlsAlpn01],
        _ => vec![TlsAlpn01, Http01],
    }
}

fn check_profile(profile: Option<&str>, offered: &[&str]) -> Result<(), Error> {
    let Some(profile) = profile.filter(|profile| !offered.contains(profile)) else { return Ok(()) };
    let advice = match offered {
        [] => "it has none, so run `nodectl ingress unset acme-profile`".to_owned(),
        _ => format!("set acme-profile to one of {}", offered.join(", ")),
    };
    Err(Error::Rejected(format!("the CA does not offer the profile {profile:?}: {advice}")))
}

fn signing_request(host: &str, key: &SecretValue) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    let key = KeyPair::from_pem(key.as_variable().unwrap_or_default())?;
    Ok(params.serialize_request(&key)?.der().to_vec())
}

/// Explains an invalid order. The useful cause is on the failed challenge, not on the order.
async fn rejection(order: &mut Order) -> Error {
    if let Some(Ok(authorization)) = order.authorizations().next().await {
        for challenge in &authorization.challenges {
            let Some(problem) = &challenge.error else { continue };
            let kind = match challenge.r#type {
                ChallengeType::Http01 => "http-01",
                ChallengeType::Dns01 => "dns-01",
                _ => "tls-alpn-01",
            };
            return Error::Validation { challenge: kind, detail: describe(problem) };
        }
    }

    Error::Rejected(
        order.state().error.as_ref().map_or_else(|| "the CA invalidated the order".into(), describe),
    )
}
