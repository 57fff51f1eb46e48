//! The health of outside services, such as forges, log sinks and the DNS provider.
//!
//! ```text
//! a client ─► controller::services::report ─► a record ─► outside_services ─► status, conditions, alerts
//! ```
//! A record belongs to one version of its service's settings. Replacing a token or removing the service
//! therefore ends its condition at once, and a reused name inherits nothing. DNS names, ACME orders and floating
//! addresses fail one by one, so their errors are read from their own records.

use super::condition::{Condition, Kind};
use super::settings::SettingChange;
use crate::ClusterState;
use crate::cluster::records::{ACME_ORDER, ADDRESS, SERVICE_HEALTH};
use crate::dns::{NOTIFY, PROVIDER};
use crate::forge::{CONNECTIONS, setting_key};
use crate::ids::{AppKey, AppName, TenantName};
use crate::ingress::certificates::ORDERS;
use crate::ingress::options::IngressOption;
use crate::tenant::self_service::ALERT_RECEIVERS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Followed by `KIND/NAME`: a [`Record`].
pub(super) const RECORDS: &str = "service-health/";
/// Followed by a name: a log sink.
pub const LOG_SINKS: &str = "logs/sink/";
/// Followed by a name: one of the cluster's alert receivers.
pub const RECEIVERS: &str = "alert/receiver/";

/// Each write is a log entry, so a working service's last success is only this exact.
const SUCCESS_INTERVAL_MS: u64 = 5 * 60_000;
/// Lengthens that interval in a large cluster, so that all services together cause one write in this time.
const INTERVAL_PER_RECORD_MS: u64 = 3000;
/// An error may have a new request id each time, and anyone can try to sign in.
const ERROR_INTERVAL_MS: u64 = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Service {
    BackupStore,
    CertificateAuthority,
    DnsProvider,
    /// The webhook that tells load balancers which nodes take clients.
    Balancer,
    FloatingAddress(String),
    IdentityProvider,
    /// The name of a tenant's receiver is `TENANT/NAME`.
    Receiver(String),
    LogSink(String),
    Repository(AppKey),
    /// Apart from [`Self::Repository`], because a token that can read may be unable to write.
    CommitStatus(AppKey),
    /// The builds of an app that no client waits for.
    Build(AppKey),
    /// A service to which the proxies forward requests; see [`crate::outside`].
    Declared(AppKey),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// In the service's own words; `None` while it works. Only lines after the first may quote an app's output.
    pub error: Option<String>,
    pub last_success_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    service: Service,
    /// See [`ClusterState::service_version`].
    version: String,
    health: Health,
}

impl Service {
    pub fn kind(&self) -> &'static str {
        self.traits().0
    }

    pub fn condition_kind(&self) -> Kind {
        self.traits().1
    }

    /// The service's kind, its condition, and the effect of its failure, in which `{}` is its name.
    fn traits(&self) -> (&'static str, Kind, &'static str) {
        match self {
            Self::BackupStore => {
                ("backup-store", Kind::BackupStoreFailing, "the backup store cannot be used")
            }
            Self::CertificateAuthority => ("acme", Kind::AcmeFailing, "certificates cannot be ordered"),
            Self::DnsProvider => ("dns-provider", Kind::DnsFailing, "DNS cannot be updated"),
            Self::Balancer => {
                ("dns-notify", Kind::NotifyFailing, "the webhook cannot be told which nodes take clients")
            }
            Self::FloatingAddress(_) => {
                ("address", Kind::AddressUnavailable, "no node serves the floating address {}")
            }
            Self::IdentityProvider => ("identity-provider", Kind::SignInFailing, "users cannot sign in"),
            Self::Receiver(_) => {
                ("alert-receiver", Kind::ReceiverFailing, "deliveries to receiver {} are failing")
            }
            Self::LogSink(_) => ("log-sink", Kind::LogSinkFailing, "deliveries to log sink {} are failing"),
            Self::Repository(_) => {
                ("repository", Kind::RepositoryFailing, "the repository of {} cannot be read")
            }
            Self::CommitStatus(_) => {
                ("commit-status", Kind::CommitStatusFailing, "the commits of {} get no status")
            }
            Self::Declared(_) => ("outside", Kind::OutsideServiceFailing, "outside service {} is failing"),
            Self::Build(_) => ("build", Kind::BuildFailed, "{} was not updated"),
        }
    }

    /// Empty for a kind of which the cluster has one.
    pub fn name(&self) -> String {
        match self {
            Self::FloatingAddress(name) | Self::Receiver(name) | Self::LogSink(name) => name.clone(),
            _ => self.app().map(AppKey::qualified).unwrap_or_default(),
        }
    }

    pub fn app(&self) -> Option<&AppKey> {
        match self {
            Self::Repository(app) | Self::CommitStatus(app) | Self::Build(app) | Self::Declared(app) => {
                Some(app)
            }
            _ => None,
        }
    }

    /// One line about its failure with `error`.
    pub fn describe_failure(&self, error: &str) -> String {
        let effect = self.traits().2.replace("{}", &self.name());
        format!("{effect}: {}", error.lines().next().unwrap_or_default())
    }

    /// The setting that configures it.
    pub fn setting_key(&self) -> String {
        match self {
            Self::BackupStore => crate::backup::STORE_KEY.to_owned(),
            Self::CertificateAuthority => IngressOption::AcmeDirectory.key().to_owned(),
            Self::DnsProvider => PROVIDER.to_owned(),
            Self::Balancer => NOTIFY.to_owned(),
            Self::FloatingAddress(address) => format!("{}{address}", crate::address::RECORDS),
            Self::IdentityProvider => crate::sign_in::PROVIDER.to_owned(),
            Self::Receiver(name) if name.contains('/') => format!("{ALERT_RECEIVERS}{name}"),
            Self::Receiver(name) => format!("{RECEIVERS}{name}"),
            Self::Declared(key) => crate::outside::record_key(key),
            Self::LogSink(name) => format!("{LOG_SINKS}{name}"),
            Self::Repository(app) | Self::CommitStatus(app) | Self::Build(app) => {
                setting_key(CONNECTIONS, app)
            }
        }
    }

    fn record_key(&self) -> String {
        format!("{RECORDS}{}/{}", self.kind(), self.name())
    }
}

impl ClusterState {
    /// Every configured service. Builds and commit statuses are listed only while they fail.
    pub fn outside_services(&self) -> Vec<(Service, Health)> {
        let names = |prefix: &str| self.settings_under(prefix).map(|(name, _)| name.to_owned());
        let singles =
            [Service::BackupStore, Service::DnsProvider, Service::Balancer, Service::IdentityProvider];

        let mut configured: BTreeSet<Service> =
            singles.into_iter().filter(|service| self.setting(&service.setting_key()).is_some()).collect();
        if self.backup_store().is_some_and(|store| store.is_built_in()) {
            configured.remove(&Service::BackupStore);
        }
        configured.extend(names(crate::address::RECORDS).map(Service::FloatingAddress));
        configured.extend(names(RECEIVERS).chain(names(ALERT_RECEIVERS)).map(Service::Receiver));
        configured.extend(self.declared_service_keys().map(Service::Declared));
        configured.extend(names(LOG_SINKS).map(Service::LogSink));
        configured.extend(names(CONNECTIONS).filter_map(|name| parse_app(&name)).map(Service::Repository));

        let mut all = configured.clone();
        all.insert(Service::CertificateAuthority);
        all.extend(
            self.settings_under(RECORDS).filter_map(|(_, it)| Some(it.readable(&SERVICE_HEALTH)?.service)),
        );

        let listed = all.into_iter().filter_map(|service| {
            let health = self.service_health(&service);
            let is_used = service == Service::CertificateAuthority && health.last_success_ms.is_some();
            (configured.contains(&service) || is_used || health.error.is_some()).then_some((service, health))
        });
        listed.collect()
    }

    pub fn service_health(&self, service: &Service) -> Health {
        let reported = self.reported_health(service).unwrap_or_default();
        let error = self.first_item_error(service).or(reported.error);
        Health { error: error.filter(|_| !self.is_service_paused(service)), ..reported }
    }

    /// Whether the gate of a rehearsal keeps the cluster from using it.
    pub fn is_service_paused(&self, service: &Service) -> bool {
        !self.may_open_setting(&service.setting_key())
    }

    /// Changes with the service's settings, and for builds with the app's image. `None` if it does not exist.
    pub fn service_version(&self, service: &Service) -> Option<String> {
        let version = self.setting_version(&service.setting_key());
        match service {
            Service::Build(app) if self.app(app).is_some() => {
                let image = self.releases_of(app).last().map(|release| release.image.as_str());
                Some(format!("{version} {}", image.unwrap_or_default()))
            }
            // Its setting changes with its holder.
            Service::FloatingAddress(_) if version > 0 => Some(String::new()),
            Service::CertificateAuthority => Some(version.to_string()),
            _ => (version > 0).then(|| version.to_string()),
        }
    }

    /// The write that records an attempt to use `service`; `None` if it adds too little. `error` is `None` after
    /// a success.
    pub fn plan_service_report(
        &self,
        service: &Service,
        error: Option<String>,
        now_ms: u64,
    ) -> Option<SettingChange> {
        let (key, version) = (service.record_key(), self.service_version(service)?);
        let known = self.reported_health(service).unwrap_or_default();

        let is_needed = match (&known.error, &error, known.last_success_ms) {
            (Some(old), Some(new), _) => {
                let age_ms = now_ms.abs_diff(self.setting(&key)?.updated_at.unix_ms);
                // A build is not repeated.
                old != new && (age_ms >= ERROR_INTERVAL_MS || matches!(service, Service::Build(_)))
            }
            (None, None, Some(last_ms)) => {
                let age_ms = now_ms.abs_diff(last_ms);
                age_ms >= SUCCESS_INTERVAL_MS
                    && age_ms >= INTERVAL_PER_RECORD_MS * self.settings_under(RECORDS).count() as u64
            }
            _ => true,
        };

        let last_success_ms = if error.is_none() { Some(now_ms) } else { known.last_success_ms };
        let record = Record { service: service.clone(), version, health: Health { error, last_success_ms } };
        is_needed.then(|| SERVICE_HEALTH.set(key, &record))
    }

    /// The removals of the records whose service has changed or gone.
    pub fn plan_service_cleanup(&self) -> Vec<SettingChange> {
        let outdated = self.settings_under(RECORDS).filter(|(_, setting)| {
            setting
                .readable(&SERVICE_HEALTH)
                .is_none_or(|it| self.service_version(&it.service) != Some(it.version))
        });
        outdated
            .map(|(key, it)| SettingChange::remove(format!("{RECORDS}{key}")).if_version(it.version))
            .collect()
    }

    pub(super) fn service_conditions(&self) -> impl Iterator<Item = Condition> {
        self.outside_services().into_iter().filter_map(|(service, health)| {
            let message = service.describe_failure(&health.error?);
            Some(Condition {
                kind: service.condition_kind(),
                node: None,
                app: service.app().cloned(),
                message,
                alert_message: None,
            })
        })
    }

    fn reported_health(&self, service: &Service) -> Option<Health> {
        let record: Record = self.readable(&SERVICE_HEALTH, &service.record_key())?;
        (self.service_version(service)? == record.version).then_some(record.health)
    }

    fn first_item_error(&self, service: &Service) -> Option<String> {
        let mut orders =
            self.settings_under(ORDERS).filter_map(|(host, it)| Some((host, it.readable(&ACME_ORDER)?)));
        match service {
            Service::CertificateAuthority => orders.find_map(|(_, order)| order.authority_error),
            Service::DnsProvider if self.setting(PROVIDER).is_some() => {
                let names = self.dns_records().filter_map(|(name, record)| Some((name, record.error?)));
                let hosts = orders.filter_map(|(host, order)| Some((host, order.provider_error?)));
                names.chain(hosts).next().map(|(name, error)| format!("{name}: {error}"))
            }
            Service::Declared(key) => self.outside_problems(key).into_iter().next(),
            Service::FloatingAddress(_) => self.readable(&ADDRESS, &service.setting_key())?.problem,
            _ => None,
        }
    }
}

/// Reads `TENANT/APP`.
pub(crate) fn parse_app(name: &str) -> Option<AppKey> {
    let (tenant, app) = name.split_once('/')?;
    Some(AppKey { tenant: TenantName::new(tenant).ok()?, app: AppName::new(app).ok()? })
}
