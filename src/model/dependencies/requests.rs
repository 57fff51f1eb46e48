//! Requests to depend on another tenant's app, and their owners' decisions.
//!
//! This file reads the records and `change.rs` changes them. They are settings:
//!
//! ```text
//! dependency/request/TENANT/APP/PROVIDER-TENANT/PROVIDER-APP/[ENVIRONMENT]   Request, as JSON
//! dependency/recent/TENANT      the tenant's requests of the last hour, as JSON
//! dependency/due/TENANT/APP     empty: the app's values have changed, and are not rolled out yet
//! ```
//!
//! A request is stored whether or not its provider exists, so its consumer cannot tell.

use crate::ClusterState;
use crate::app::AppSpec;
use crate::cluster::records::{DEPENDENCY_REQUEST, Unreadable};
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, TenantName};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

pub(crate) const REQUESTS: &str = "dependency/request/";
pub(crate) const RECENT: &str = "dependency/recent/";
pub(crate) const DUE: &str = "dependency/due/";

/// Identifies a request. In a command, one without an environment may also select all requests of the two apps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKey {
    pub consumer: AppKey,
    pub provider: AppKey,
    /// The environment of the consumer's manifest. `None` covers every deploy.
    pub environment: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    pub status: Status,
    /// The consumer's reason for the request.
    pub reason: String,
    /// The provider's reason for a refusal or revocation.
    pub answer: String,
    pub requested_at: Timestamp,
    pub decided_at: Option<Timestamp>,
    /// The names of the provider's values, without the prefix. Empty unless approved.
    pub variables: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    #[default]
    Pending,
    Approved,
    Refused,
    Revoked,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Status::Pending => "pending",
            Status::Approved => "approved",
            Status::Refused => "refused",
            Status::Revoked => "revoked",
        })
    }
}

/// `TENANT/APP`, also in the default tenant.
pub fn full_name(app: &AppKey) -> String {
    format!("{}/{}", app.tenant, app.app)
}

impl RequestKey {
    /// ` in environment staging`, or nothing: the end of a phrase about the request.
    pub fn scope(&self) -> String {
        self.environment.as_ref().map(|name| format!(" in environment {name}")).unwrap_or_default()
    }

    pub(super) fn setting(&self) -> String {
        let environment = self.environment.as_deref().unwrap_or_default();
        format!("{REQUESTS}{}/{}/{environment}", full_name(&self.consumer), full_name(&self.provider))
    }

    /// Parses a setting's key without [`REQUESTS`].
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        let mut app = || {
            let tenant = TenantName::new(parts.next()?).ok()?;
            Some(AppKey { tenant, app: AppName::new(parts.next()?).ok()? })
        };
        let (consumer, provider) = (app()?, app()?);
        let environment = parts.next().filter(|name| !name.is_empty()).map(str::to_owned);
        Some(Self { consumer, provider, environment })
    }
}

pub type Requests = Vec<(RequestKey, Request)>;

impl ClusterState {
    pub fn dependency_request(&self, key: &RequestKey) -> Option<Request> {
        self.readable(&DEPENDENCY_REQUEST, &key.setting())
    }

    /// As [`Self::dependency_request`], for a change that must not replace an unreadable request.
    pub(super) fn request_to_change(&self, key: &RequestKey) -> Result<Option<Request>, Unreadable> {
        match self.read(&DEPENDENCY_REQUEST, &key.setting()) {
            Err(_) if !self.restricts_unreadable() => Ok(None),
            stored => stored,
        }
    }

    /// The requests that the apps of `tenant` have made.
    pub fn requests_by_tenant(&self, tenant: &TenantName) -> Requests {
        self.find_requests(&format!("{tenant}/"), |_| true)
    }

    pub fn requests_by_app(&self, consumer: &AppKey) -> Requests {
        self.find_requests(&format!("{}/", full_name(consumer)), |_| true)
    }

    /// The requests for the existing apps of `tenant`.
    pub fn requests_to_tenant(&self, tenant: &TenantName) -> Requests {
        self.find_requests("", |key| key.provider.tenant == *tenant && self.app(&key.provider).is_some())
    }

    /// The one without an environment comes first.
    pub fn requests_between(&self, consumer: &AppKey, provider: &AppKey) -> Requests {
        self.find_requests(&format!("{}/{}/", full_name(consumer), full_name(provider)), |_| true)
    }

    /// The request that an approval or new values are meant for. Without an environment, that is the request
    /// for every deploy, or else the only one.
    ///
    /// # Errors
    /// There are several, each for one environment.
    pub fn select_request(&self, key: &RequestKey) -> Result<RequestKey, Rejection> {
        let requests = self.requests_between(&key.consumer, &key.provider);
        let named: Option<Vec<&str>> = requests.iter().map(|(key, _)| key.environment.as_deref()).collect();

        match named.filter(|_| key.environment.is_none()).as_deref() {
            None | Some([]) => Ok(key.clone()),
            Some([only]) => Ok(RequestKey { environment: Some((*only).to_owned()), ..key.clone() }),
            Some(all) => Err(Rejection::Invalid(format!(
                "{} has a request for each of the environments {}: choose one with --environment",
                full_name(&key.consumer),
                all.join(", ")
            ))),
        }
    }

    /// Whether a release must store the environment that it is deployed in. The others leave it out, and so
    /// keep their hashes.
    pub fn has_requested_dependency(&self, app: &AppKey, spec: &AppSpec) -> bool {
        let mut providers = spec.network.depends_on.iter().map(|dependency| dependency.key(&app.tenant));
        providers.any(|provider| !self.requests_between(app, &provider).is_empty())
    }

    /// The approvals that cover a deploy in `environment`, the more specific one last.
    pub(super) fn approvals_for(
        &self,
        consumer: &AppKey,
        provider: &AppKey,
        environment: Option<&str>,
    ) -> Requests {
        let mut requests = self.requests_between(consumer, provider);
        requests.retain(|(key, request)| {
            request.status == Status::Approved
                && (key.environment.is_none() || key.environment.as_deref() == environment)
        });
        requests
    }

    /// The settings of the requests to `tenant`, including those for apps that do not exist.
    pub(crate) fn request_settings_to(&self, tenant: &TenantName) -> Vec<String> {
        let requests = self.find_requests("", |key| key.provider.tenant == *tenant);
        requests.iter().map(|(key, _)| key.setting()).collect()
    }

    pub(super) fn find_requests(&self, start: &str, is_wanted: impl Fn(&RequestKey) -> bool) -> Requests {
        let records = self.settings_under(&format!("{REQUESTS}{start}"));
        let parsed = records.filter_map(|(rest, setting)| {
            let key = RequestKey::parse(&format!("{start}{rest}")).filter(&is_wanted)?;
            Some((key, setting.readable(&DEPENDENCY_REQUEST)?))
        });
        parsed.collect()
    }
}
