//! Alerts and silences as they are stored in the cluster's settings, and a parsed view of them.

use super::deploys::DEPLOY_FINISHED;
use super::receiver::{Owner, Receiver};
use super::rules::RECEIVER_FAILING;
use anstream::adapter::strip_str;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::Owner as RecordOwner;
pub use nodectl_model::cluster::services::RECEIVERS;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::{Setting, SettingChange};
use nodectl_model::event::{EventKind, Fact, Notice};
use nodectl_model::finding::{Finding, Level};
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::tenant::self_service::ALERT_RECEIVERS;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Each prefix is followed by the id or name.
pub(crate) const ALERTS: &str = "alert/state/";
pub const SILENCES: &str = "alert/silence/";

/// The team of alerts that belong to no app.
const CLUSTER_TEAM: &str = "cluster";
const SUMMARY_BYTES_MAX: usize = 400;
const DETAILS_BYTES_MAX: usize = 2000;

nodectl_model::records! {
    kept {
        pub RECEIVER: Receiver = RECEIVERS => RecordOwner::Cluster;
        pub SILENCE: Silence = SILENCES;
        TENANT_RECEIVER: Receiver = ALERT_RECEIVERS;
    }
    replaceable {
        pub ALERT: Alert = ALERTS => RecordOwner::Transient;
    }
}

/// The setting of a receiver. The name of a tenant's receiver is `TENANT/NAME`.
pub fn receiver_key(name: &str) -> String {
    Service::Receiver(name.to_owned()).setting_key()
}

/// The latest occurrence of one rule for one subject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alert {
    /// A hash of the rule, the app and the subject.
    pub id: String,
    /// The version of its setting; 0 if it is not stored.
    #[serde(skip)]
    pub version: u64,
    pub rule: String,
    pub app: Option<AppKey>,
    pub subject: String,
    pub is_critical: bool,
    /// One line, without app output or changing measurements.
    pub summary: String,
    /// Measurements and app output from the time of the last transition.
    pub details: String,
    pub team: String,
    pub runbook: String,
    /// Identifies the incident within an occurrence, such as a deployment. A change is notified.
    pub incident: u64,
    /// The id of the outage alert that is sent instead of this one.
    pub covered_by: Option<String>,
    pub started_ms: u64,
    pub updated_ms: u64,
    /// Rises with each change that receivers should hear of before the next repeat.
    pub revision: u32,
    pub resolved_ms: Option<u64>,
    /// By receiver.
    pub deliveries: BTreeMap<String, Delivery>,
    /// The receivers that are still due a resolved notice.
    pub owed: BTreeSet<String>,
}

/// The last firing notification that a receiver accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Delivery {
    pub count: u32,
    pub at_ms: u64,
    pub revision: u32,
    /// A replaced receiver may have another address, so it is notified again.
    pub receiver_version: u64,
}

impl Alert {
    pub fn new(rule: &str, app: Option<&AppKey>, subject: &str, summary: &str) -> Self {
        let mut alert = Self {
            id: Self::id_of(rule, app, subject),
            rule: rule.to_owned(),
            app: app.cloned(),
            subject: subject.to_owned(),
            summary: plain_text(summary, SUMMARY_BYTES_MAX).replace('\n', " "),
            ..Self::default()
        };

        if alert.tenant().is_none() {
            alert.team = CLUSTER_TEAM.to_owned();
        }
        alert
    }

    /// An alert is a finding that lasts. Its rule is the finding's code.
    pub fn of_finding(finding: &Finding, app: Option<&AppKey>) -> Self {
        Self::new(&finding.code, app, &finding.subject, &finding.text)
            .critical(finding.level == Level::Problem)
    }

    pub fn to_finding(&self) -> Finding {
        let level = if self.is_critical { Level::Problem } else { Level::Warning };
        Finding::new(level, &self.subject, self.summary.clone()).with_code(&self.rule)
    }

    pub fn id_of(rule: &str, app: Option<&AppKey>, subject: &str) -> String {
        let (tenant, app) = app.map_or(("", ""), |key| (key.tenant.as_str(), key.app.as_str()));
        hex::encode(&blake3::hash([rule, tenant, app, subject].join("\0").as_bytes()).as_bytes()[..8])
    }

    pub fn critical(self, is_critical: bool) -> Self {
        Self { is_critical, ..self }
    }

    pub fn with_details(self, details: &str) -> Self {
        Self { details: plain_text(details, DETAILS_BYTES_MAX), ..self }
    }

    pub fn is_firing(&self) -> bool {
        self.resolved_ms.is_none()
    }

    /// Whether this is the notice of a deployment, which is stored and delivered like a resolved alert.
    pub fn is_deploy_notice(&self) -> bool {
        self.rule == DEPLOY_FINISHED
    }

    /// The tenant of its app or of its failing receiver. `None` for an alert about the cluster.
    pub fn tenant(&self) -> Option<&str> {
        match &self.app {
            Some(key) => Some(key.tenant.as_str()),
            None if self.rule == RECEIVER_FAILING => self.subject.split_once('/').map(|(tenant, _)| tenant),
            None => None,
        }
    }

    /// The tenant of its app, unless that is the default one.
    pub fn named_tenant(&self) -> Option<&TenantName> {
        self.app.as_ref().map(|key| &key.tenant).filter(|tenant| !tenant.is_default())
    }

    /// The subject, unique in the cluster: `billing/shop/web` outside the default tenant.
    pub fn qualified_subject(&self) -> String {
        self.named_tenant()
            .map_or_else(|| self.subject.clone(), |tenant| format!("{tenant}/{}", self.subject))
    }

    pub fn severity(&self) -> &'static str {
        if self.is_critical { "critical" } else { "warning" }
    }

    /// Stores it, unless the stored record has changed since it was read.
    pub(super) fn write(&self) -> SettingChange {
        ALERT.set(format!("{ALERTS}{}", self.id), self).if_version(self.version)
    }

    /// The event for a transition such as "firing" or "resolved".
    pub(super) fn notice(&self, transition: &str) -> Notice {
        let message = match self.resolved_ms {
            None => format!("{} is {transition} ({}): {}", self.rule, self.severity(), self.summary),
            Some(_) => format!("{} is {transition} for {}", self.rule, self.subject),
        };
        let rule = self.rule.clone();
        let fact = match self.resolved_ms {
            None => Fact::AlertFiring { rule, incident: self.incident },
            Some(_) => Fact::AlertResolved { rule },
        };
        Notice {
            kind: EventKind::Alert,
            app: self.app.clone(),
            target: self.subject.clone(),
            node: None,
            message,
            fact: Some(fact),
        }
    }
}

/// Stops notifications for the alerts that match all of its non-empty fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Silence {
    /// Limits a silence without `app` to the apps of one tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantName>,
    pub app: Option<AppKey>,
    pub rule: String,
    /// Without `app`, this names a subject of the cluster, such as a node.
    pub subject: String,
    pub created_ms: u64,
    pub ends_ms: u64,
    pub created_by: String,
    pub reason: String,
}

impl Silence {
    pub fn matches(&self, alert: &Alert) -> bool {
        let is_subject = match self.subject.as_str() {
            "" => self.app.is_none() || self.app == alert.app,
            subject => subject == alert.subject && self.app == alert.app,
        };
        let is_tenant = self.tenant.as_ref().is_none_or(|tenant| alert.tenant() == Some(tenant.as_str()));
        is_tenant && is_subject && (self.rule.is_empty() || self.rule == alert.rule)
    }

    /// The event "silence ID for oom of shop `description`".
    pub fn notice(&self, id: &str, description: &str) -> Notice {
        let app = self.app.as_ref().map(ToString::to_string).unwrap_or_default();
        let target = if self.subject.is_empty() { app } else { self.subject.clone() };
        let rule = if self.rule.is_empty() { "all alerts" } else { &self.rule };
        let of = if target.is_empty() { "" } else { " of " };
        let tenant = self.tenant.as_ref().map(|tenant| format!(" in tenant {tenant}")).unwrap_or_default();
        let message = format!("silence {id} for {rule}{of}{target}{tenant} {description}");
        Notice { kind: EventKind::Alert, app: self.app.clone(), target, node: None, message, fact: None }
    }
}

/// The parsed alert settings of one state.
#[derive(Clone, Default)]
pub struct Records {
    pub alerts: BTreeMap<String, Arc<Alert>>,
    pub silences: BTreeMap<String, Silence>,
    pub receivers: BTreeMap<String, Receiver>,
    source: imbl::OrdMap<String, Arc<Setting>>,
}

impl Records {
    pub fn of(state: &ClusterState) -> Self {
        let mut records = Self::default();
        records.refresh(state);
        records
    }

    /// Parses only the alerts that changed.
    pub(super) fn refresh(&mut self, state: &ClusterState) {
        if self.source.ptr_eq(&state.settings) {
            return;
        }
        self.source = state.settings.clone();

        let mut known = std::mem::take(&mut self.alerts);
        let alert = |(id, setting): (&str, &Setting)| {
            let unchanged = known.remove_entry(id).filter(|(_, alert)| alert.version == setting.version);
            unchanged.or_else(|| {
                let alert: Alert = setting.readable(&ALERT)?;
                Some((id.to_owned(), Arc::new(Alert { version: setting.version, ..alert })))
            })
        };
        self.alerts = state.settings_under(ALERTS).filter_map(alert).collect();

        let silence = |(id, setting): (&str, &Setting)| Some((id.to_owned(), setting.readable(&SILENCE)?));
        self.silences = state.settings_under(SILENCES).filter_map(silence).collect();
        let receiver = |(name, setting): (&str, &Setting)| {
            let receiver: Receiver = setting.readable(&RECEIVER)?;
            Some((name.to_owned(), Receiver { version: setting.version, ..receiver }))
        };
        self.receivers = state.settings_under(RECEIVERS).filter_map(receiver).collect();
        self.receivers.extend(
            state.settings_under(ALERT_RECEIVERS).filter_map(|(name, setting)| {
                Some((name.to_owned(), tenant_receiver(state, name, setting)?))
            }),
        );
    }

    pub fn firing(&self, id: &str) -> Option<&Alert> {
        self.alerts.get(id).map(Arc::as_ref).filter(|alert| alert.is_firing())
    }

    /// The active silences that match `alert`.
    pub fn silences_of<'a>(&'a self, alert: &'a Alert, now_ms: u64) -> impl Iterator<Item = &'a Silence> {
        self.silences.values().filter(move |silence| silence.ends_ms > now_ms && silence.matches(alert))
    }

    pub fn is_silenced(&self, alert: &Alert, now_ms: u64) -> bool {
        self.silences_of(alert, now_ms).next().is_some()
    }

    /// The firing alerts that the alert `id` covers.
    pub fn covered_by<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a Alert> {
        let all = self.alerts.values().map(Arc::as_ref);
        all.filter(move |alert| alert.is_firing() && alert.covered_by.as_deref() == Some(id))
    }
}

/// `None` also for one that was written while its tenant was being removed.
fn tenant_receiver(state: &ClusterState, name: &str, setting: &Setting) -> Option<Receiver> {
    let tenant = TenantName::new(name.split_once('/')?.0).ok().filter(|tenant| state.has_tenant(tenant))?;
    let created_ms = state.tenant_created_at(&tenant).map_or(0, |at| at.unix_ms);
    let owner = Some(Owner { tenant, created_ms });
    Some(Receiver { version: setting.version, owner, ..setting.readable(&TENANT_RECEIVER)? })
}

/// Removes terminal colours and control characters other than newlines, and cuts the text to size.
pub(crate) fn plain_text(text: &str, bytes_max: usize) -> String {
    let mut plain = String::new();
    // Line by line, so that a sequence without an end hides no other.
    let lines: Vec<String> = text.trim().split('\n').map(|line| strip_str(line).to_string()).collect();
    for c in lines.join("\n").chars() {
        if plain.len() + c.len_utf8() + '…'.len_utf8() > bytes_max {
            plain.push('…');
            break;
        }

        match c {
            '\n' => plain.push(c),
            '\t' | '\u{2028}' | '\u{2029}' => plain.push(' '),
            // Bidirectional overrides could disguise the text that follows.
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {}
            c if c.is_control() => {}
            c => plain.push(c),
        }
    }

    plain
}
