//! Gathers the evidence for an app's verdict that its instances do not show: failing requests and firing alerts.

use crate::Api;
use crate::public::controls::maintenance;
use nodectl_controller::alert::records::Records;
use nodectl_controller::usage::History;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{AUTHENTICATOR_MISSING, AlertSpec, DEPLOY_FAILED};
use nodectl_model::app::{App, DeploymentStatus};
use nodectl_model::finding::{Finding, Level};
use nodectl_model::ids::AppKey;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::collections::BTreeMap;

pub(super) const FAILING_REQUESTS: &str = "failing-requests";
pub(super) const REJECTED_REQUESTS: &str = "rejected-requests";
const MAINTENANCE: &str = "maintenance";

/// The findings of the apps of one state.
pub(in crate::public::workloads) struct Findings<'a> {
    state: &'a ClusterState,
    usage: History,
    /// Firing and not silenced, the critical ones first.
    alerts: BTreeMap<AppKey, Vec<Finding>>,
    now: Timestamp,
}

impl<'a> Findings<'a> {
    pub fn new(api: &Api, state: &'a ClusterState) -> Self {
        let now = api.store.now();
        let records = Records::of(state);
        let mut firing: Vec<_> = records.alerts.values().collect();
        firing.retain(|alert| alert.is_firing() && !records.is_silenced(alert, now.unix_ms));
        firing.sort_by_key(|alert| (!alert.is_critical, alert.started_ms));

        let mut alerts = BTreeMap::<AppKey, Vec<_>>::new();
        for alert in firing {
            let Some(app) = alert.app.clone() else { continue };
            alerts.entry(app).or_default().push(alert.to_finding());
        }
        Self { state, usage: api.host.usage(), alerts, now }
    }

    /// The worst first.
    pub fn of(&self, app: &App) -> Vec<v1::AppFinding> {
        let (failures, warnings): (Vec<_>, Vec<_>) =
            self.of_requests(app).into_iter().partition(|finding| finding.level == Level::Problem);

        // An alert resolves a little after its cause ends. For these two, the state tells at once.
        let last = self.state.deployments_of(&app.key).last();
        let is_deployed = last.is_some_and(|deployment| deployment.status == DeploymentStatus::Done);
        let is_current = |finding: &&Finding| match finding.code.as_str() {
            AUTHENTICATOR_MISSING => false,
            DEPLOY_FAILED => !is_deployed,
            _ => !app.removing,
        };
        let alerts = self.alerts.get(&app.key).into_iter().flatten().filter(is_current);
        let alerts = alerts.map(|finding| v1::AppFinding { alert: finding.code.clone(), ..to_wire(finding) });
        failures.iter().map(to_wire).chain(alerts).chain(warnings.iter().map(to_wire)).collect()
    }

    /// The reasons for which clients do not get the app's answer.
    pub fn of_requests(&self, app: &App) -> Vec<Finding> {
        let key = &app.key;
        let mut findings = Vec::new();
        for text in maintenance::describe(self.state, app) {
            findings.push(Finding::warning(key, text).with_code(MAINTENANCE));
        }
        for text in self.failures(app) {
            findings.push(Finding::problem(key, text).with_code(FAILING_REQUESTS));
        }
        findings.extend(
            self.rejections(app).map(|text| Finding::warning(key, text).with_code(REJECTED_REQUESTS)),
        );
        findings
    }

    /// The sentence that says that most requests are rejected. It is only a warning, since one client can cause it.
    fn rejections(&self, app: &App) -> Option<String> {
        self.usage.recent_requests(&app.key).rejections.describe().filter(|_| !app.stopped && !app.removing)
    }

    /// The sentences that say that clients get errors, and why.
    fn failures(&self, app: &App) -> Vec<String> {
        let serving = app.serving.filter(|_| !app.stopped && !app.removing);
        let Some(release) = serving.and_then(|number| self.state.release(&app.key, number)) else {
            return Vec::new();
        };
        let mut failures = Vec::from_iter(self.state.authenticator_problems(&app.key, &release.spec, &[]));

        let defaults = AlertSpec::default();
        let threshold = release.spec.alerts.as_ref().unwrap_or(&defaults).error_threshold();
        let recent = self.usage.recent_requests(&app.key);
        // A quiet app may have had no request since a deploy or a restart fixed it.
        if recent.is_failing(threshold)
            && self.last_replaced(app).is_none_or(|at| recent.last_error_age <= self.now.since(at))
        {
            failures.push(recent.describe());
        }
        failures
    }

    /// The start of the oldest serving instance, or the end of the last successful deployment if that is later.
    fn last_replaced(&self, app: &App) -> Option<Timestamp> {
        let serving = self.state.instances_of(&app.key).filter(|instance| self.state.serves(instance));
        let oldest_start = serving.filter_map(|instance| instance.observed.started_at).min();
        let deployments = self.state.deployments_of(&app.key);
        let deployed =
            deployments.filter(|it| it.status == DeploymentStatus::Done).filter_map(|it| it.finished_at);
        oldest_start.max(deployed.max())
    }
}

fn to_wire(finding: &Finding) -> v1::AppFinding {
    v1::AppFinding {
        alert: String::new(),
        message: finding.sentence(),
        is_critical: finding.level == Level::Problem,
        fails_requests: [FAILING_REQUESTS, nodectl_controller::alert::DATABASE_DOWN]
            .contains(&finding.code.as_str()),
        is_maintenance: finding.code == MAINTENANCE,
    }
}
