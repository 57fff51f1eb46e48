//! The settings that describe connections and previews:
//!
//! ```text
//! forge/connection/TENANT/APP            a Connection, with its Credentials as the secret
//! forge/progress/TENANT/APP/delivery     empty; written for each webhook
//! forge/progress/TENANT/APP/refresh      empty; written with each approval
//! forge/progress/TENANT/APP/renamed      the URLs of a renamed repository
//! forge/progress/TENANT/APP/attempt/N    an Attempt for pull request N, or with 0 for the branch
//! forge/progress/TENANT/APP/approval/N   the approved commit of pull request N
//! forge/preview/TENANT/APP               a Preview
//! forge/ended/TENANT/APP                 empty; the preview is to be removed
//! ```

use super::client::Endpoint;
use super::rename::Renamed;
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::forge::{CONNECTIONS, ENDED_PREVIEWS, PREVIEWS, PROGRESS, setting_key};
use nodectl_model::ids::{AppKey, AppName, ConfigSetName, DeploymentId, SecretName, TenantName};
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::rights::Role;
use nodectl_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub const DELIVERY: &str = "delivery";
pub const REFRESH: &str = "refresh";
pub const RENAMED: &str = "renamed";

const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Once webhooks arrive, a poll only has to find the lost ones.
const POLL_INTERVAL_WITH_WEBHOOK: Duration = Duration::from_secs(120);

nodectl_model::records! {
    kept {
        pub CONNECTION: Connection = CONNECTIONS;
        pub PREVIEW: Preview = PREVIEWS;
    }
    replaceable {
        pub ATTEMPT: Attempt = PROGRESS;
        pub(crate) RENAME: Renamed = PROGRESS;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Connection {
    /// Without credentials.
    pub url: String,
    pub branch: String,
    pub directory: String,
    pub watch: Vec<String>,
    pub environment: String,
    /// `None` for a plain git server.
    pub api: Option<Endpoint>,
    pub ca_pem: String,
    pub allows_http: bool,
    /// The private addresses that an administrator named.
    pub exempt: Vec<(String, u16)>,
    /// The SSH server's public key.
    pub host_key: String,
    /// The public half of the deploy key.
    pub deploy_key: String,
    /// Empty without a webhook.
    pub webhook_url: String,
    pub poll_interval_ms: Option<u64>,
    /// A commit of the branch is deployed only once its checks have passed.
    pub waits_for_ci: bool,
    /// The only checks that count. Empty selects all.
    pub required_checks: Vec<String>,
    pub previews: Option<PreviewOptions>,
    /// Its deploys have the rights of a token that is limited to the app.
    pub is_limited_to_app: bool,
    pub sponsor: Option<Sponsor>,
    /// Set by `--no-previews` and `--no-webhook`, which hold until they are reversed.
    pub refuses_previews: bool,
    pub refuses_webhook: bool,
    /// The webhook has no origin of its own.
    pub follows_dashboard: bool,
    #[serde(flatten)]
    pub consent: CommitConsent,
}

/// A consent to the findings of one commit's deploy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CommitConsent {
    /// The commit's first digits.
    #[serde(rename = "leave_volumes_commit", skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Ids and codes. Empty stands for `left-volume`, the only consent in the records of version 0.8.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accepted_findings: Vec<String>,
}

/// The deployer who made a connection. It works only while that member may deploy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sponsor {
    /// In hex.
    Login(String),
    Token(String),
}

impl Connection {
    pub fn of(state: &ClusterState, app: &AppKey) -> Option<Self> {
        let setting = state.setting(&setting_key(CONNECTIONS, app))?;
        let mut connection: Self = setting.readable(&CONNECTION)?;

        let renamed = state.readable(&RENAME, &progress_key(app, RENAMED));
        if let Some(renamed) = renamed.filter(|it| it.connection_version == setting.version) {
            (connection.url, connection.api) = (renamed.url, Some(renamed.api));
        }
        Some(connection)
    }

    /// The findings that the deploy of `commit` may have.
    pub fn accepted_for(&self, commit: &str) -> Vec<String> {
        let CommitConsent { commit: digits, accepted_findings } = &self.consent;
        match digits {
            Some(digits) if !commit.starts_with(digits) => Vec::new(),
            Some(_) if accepted_findings.is_empty() => {
                vec![nodectl_model::finding::code::LEFT_VOLUME.to_owned()]
            }
            Some(_) => accepted_findings.clone(),
            None => Vec::new(),
        }
    }

    pub fn is_active(&self, state: &ClusterState, app: &AppKey, now: Timestamp) -> bool {
        let credential = match &self.sponsor {
            None => return true,
            Some(Sponsor::Login(id)) => {
                u128::from_str_radix(id, 16).map_or(Credential::None, Credential::Login)
            }
            Some(Sponsor::Token(id)) => Credential::Token(id.clone()),
        };
        let limit = self.is_limited_to_app.then_some(&app.app);
        credential.rights(state, now).is_some_and(|rights| rights.allows(&app.tenant, limit, Role::Deployer))
    }

    pub fn poll_interval(&self, state: &ClusterState, app: &AppKey) -> Duration {
        let has_webhook =
            !self.webhook_url.is_empty() && state.setting(&progress_key(app, DELIVERY)).is_some();
        let default = if has_webhook { POLL_INTERVAL_WITH_WEBHOOK } else { POLL_INTERVAL };
        self.poll_interval_ms.map_or(default, Duration::from_millis)
    }
}

/// The lifetime of a preview, and the only things of its tenant that it may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreviewOptions {
    pub ttl_ms: u64,
    pub idle_after_ms: u64,
    pub config_sets: Vec<ConfigSetName>,
    pub secrets: BTreeSet<SecretName>,
    /// As `depends_on` spells them.
    pub dependencies: BTreeSet<String>,
    /// The database to fork.
    pub database: Option<AppName>,
}

impl Default for PreviewOptions {
    fn default() -> Self {
        Self {
            ttl_ms: 7 * 86_400_000,
            idle_after_ms: 300_000,
            config_sets: Vec::new(),
            secrets: BTreeSet::new(),
            dependencies: BTreeSet::new(),
            database: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    /// The app that this is a copy of.
    pub parent: AppName,
    /// `None` for one that was created by hand.
    pub pull_request: Option<u64>,
    pub expires_at_ms: u64,
    /// As of its last reservation, less the grants that its connection has withdrawn since.
    pub options: PreviewOptions,
    /// The grants that it has from `preview add` and not from the connection. Version 0.3 did not record them.
    #[serde(default)]
    pub own_grants: Option<PreviewOptions>,
    /// It was stopped to take a grant away, and is to be started again.
    #[serde(default)]
    pub is_suspended: bool,
}

impl Preview {
    pub fn of(state: &ClusterState, app: &AppKey) -> Option<Self> {
        state.readable(&PREVIEW, &setting_key(PREVIEWS, app))
    }

    /// Whether the app is a preview, even if its record is unreadable.
    pub fn exists(state: &ClusterState, app: &AppKey) -> bool {
        state.setting(&setting_key(PREVIEWS, app)).is_some()
    }

    /// Whether a preview of the tenant has an unreadable record, and so an unknown parent.
    pub fn any_unreadable(state: &ClusterState, tenant: &TenantName) -> bool {
        state.require_readable(&PREVIEW.keys, &format!("{PREVIEWS}{tenant}/")).is_err()
    }

    pub fn all(state: &ClusterState) -> impl Iterator<Item = (AppKey, Self)> {
        state
            .settings_under(PREVIEWS)
            .filter_map(|(name, setting)| Some((app_of(name)?, setting.readable(&PREVIEW)?)))
    }

    pub fn all_of(state: &ClusterState, tenant: &TenantName) -> Vec<(AppKey, Self)> {
        let records = state.settings_under(&format!("{PREVIEWS}{tenant}/"));
        let previews = records.filter_map(|(name, setting)| {
            Some((
                AppKey { tenant: tenant.clone(), app: AppName::new(name).ok()? },
                setting.readable(&PREVIEW)?,
            ))
        });
        previews.collect()
    }

    /// The previews of an app's pull requests, by number.
    pub fn of_pull_requests(state: &ClusterState, parent: &AppKey) -> BTreeMap<u64, AppKey> {
        let own = Self::all_of(state, &parent.tenant).into_iter().filter(|(_, it)| it.parent == parent.app);
        own.filter_map(|(key, preview)| Some((preview.pull_request?, key))).collect()
    }

    pub fn has_ended(state: &ClusterState, app: &AppKey) -> bool {
        state.setting(&setting_key(ENDED_PREVIEWS, app)).is_some()
    }

    /// Its lifetime starts again with each reservation, and with the end of each rollout.
    pub fn expiry_ms(&self, state: &ClusterState, own: &AppKey) -> u64 {
        let deployed_at = state.deployments_of(own).filter_map(|deployment| deployment.finished_at).max();
        deployed_at.map_or(0, |at| at.unix_ms.saturating_add(self.options.ttl_ms)).max(self.expires_at_ms)
    }

    pub fn parent_key(&self, own: &AppKey) -> AppKey {
        AppKey { tenant: own.tenant.clone(), app: self.parent.clone() }
    }
}

/// The subject of a deploy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Branch,
    PullRequest(u64),
}

/// The handling of the newest commit of a [`Target`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    pub commit: String,
    /// The version of the connection or approval that it followed. A later one repeats the deploy.
    pub request: u64,
    pub status: Status,
    pub message: String,
    /// Those about the watched paths, and those of the release that it deployed.
    pub warnings: Vec<String>,
    pub url: String,
    /// Of the watched files that the app runs; `None` if that is not certain.
    pub fingerprint: Option<String>,
    /// The forge has the status.
    pub is_reported: bool,
    /// The id of its deployment in each app, which the watch may still revert.
    pub deployments: BTreeMap<AppName, u64>,
}

impl Attempt {
    /// One of its deployments that the watch has reverted.
    pub fn reverted<'a>(&self, state: &'a ClusterState, tenant: &TenantName) -> Option<&'a Deployment> {
        let mut deployments = self.deployments.iter().filter_map(|(app, id)| {
            state.deployments.get(&(AppKey { tenant: tenant.clone(), app: app.clone() }, DeploymentId(*id)))
        });
        deployments.find(|it| it.is_reverted_by_watch).map(|it| &**it)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Status {
    /// For another try.
    #[default]
    Waiting,
    NeedsApproval,
    WaitingForCi,
    /// Not final, because a rerun may pass.
    CiFailed,
    Deploying,
    Deployed,
    Failed,
    /// The commit changes no watched path.
    Skipped,
}

impl Status {
    pub fn name(self) -> &'static str {
        match self {
            Status::Waiting => "waiting",
            Status::NeedsApproval => "needs-approval",
            Status::WaitingForCi => "waiting-for-ci",
            Status::CiFailed => "ci-failed",
            Status::Deploying => "deploying",
            Status::Deployed => "deployed",
            Status::Failed => "failed",
            Status::Skipped => "skipped",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Approval {
    pub commit: String,
    pub version: u64,
}

pub fn connected_apps(state: &ClusterState) -> BTreeMap<AppKey, u64> {
    state.settings_under(CONNECTIONS).filter_map(|(name, it)| Some((app_of(name)?, it.version))).collect()
}

/// Reads a key that starts with `TENANT/APP`.
pub fn app_of(name: &str) -> Option<AppKey> {
    let mut parts = name.split('/');
    Some(AppKey { tenant: TenantName::new(parts.next()?).ok()?, app: AppName::new(parts.next()?).ok()? })
}

pub fn progress_key(app: &AppKey, name: &str) -> String {
    format!("{}/{name}", setting_key(PROGRESS, app))
}

pub fn attempt_key(app: &AppKey, target: Target) -> String {
    match target {
        Target::Branch => progress_key(app, "attempt/0"),
        Target::PullRequest(number) => progress_key(app, &format!("attempt/{number}")),
    }
}

pub fn approval_key(app: &AppKey, number: u64) -> String {
    progress_key(app, &format!("approval/{number}"))
}

pub fn attempts(state: &ClusterState, app: &AppKey) -> BTreeMap<Target, Attempt> {
    let attempts = state.settings_under(&progress_key(app, "attempt/")).filter_map(|(number, setting)| {
        let target = match number.parse::<u64>().ok()? {
            0 => Target::Branch,
            number => Target::PullRequest(number),
        };
        Some((target, setting.readable(&ATTEMPT)?))
    });
    attempts.collect()
}

pub fn approvals(state: &ClusterState, app: &AppKey) -> BTreeMap<u64, Approval> {
    let approvals = state.settings_under(&progress_key(app, "approval/")).filter_map(|(number, setting)| {
        Some((
            number.parse::<u64>().ok()?,
            Approval { commit: setting.value.clone(), version: setting.version },
        ))
    });
    approvals.collect()
}
