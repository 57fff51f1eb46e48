//! The built-in rules. [`evaluate`] lists the problems of one state in a single pass. Pure.

mod apps;
mod backups;
mod certificates;
mod checks;
mod cluster;
mod databases;
mod evidence;
mod operations;
mod services;
mod standbys;

pub(super) use certificates::Certificates;

use super::records::{Alert, Records};
use crate::evidence::Findings;
use crate::usage::RecentRequests;
use cluster::Outages;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{
    APP_RULES, AUTHENTICATOR_MISSING, AUTOSCALE_FAILING, AlertSpec, BACKUP_FAILED, BACKUP_LATE,
    CERTIFICATE_MISSING, CRASH_LOOP, DEPLOY_FAILED, ERROR_RATIO, JOB_FAILED, JOB_LATE, OOM, TOO_FEW_REPLICAS,
    UPTEST_FAILED, WORKER_ERRORS,
};
use nodectl_model::app::autoscale::{AutoscaledProcess, CommandReading};
use nodectl_model::cluster::condition::Kind;
use nodectl_model::ids::AppKey;
use nodectl_model::instance::Instance;
use nodectl_model::time::Timestamp;
use std::time::Duration;

pub(super) const RECEIVER_FAILING: &str = Kind::ReceiverFailing.as_str();
pub const DATABASE_DOWN: &str = "database-down";
const DATABASE_DEGRADED: &str = "database-degraded";
const DATABASE_CONNECTIONS: &str = "database-connections";
pub const DATABASE_LOCKED: &str = "database-locked";
pub const DATABASE_MEMORY: &str = "database-memory";
const DATABASE_DISK: &str = "database-disk";
const DATABASE_WRAPAROUND: &str = "database-wraparound";
const OPERATION_BLOCKED: &str = "operation-blocked";
const ZONE_DOWN: &str = "zone-down";
pub(crate) const CERTIFICATE_EXPIRY: &str = "certificate-expiry";

pub(super) struct Inputs<'a> {
    pub state: &'a ClusterState,
    /// On cgroup v1, the kernel kills one process, such as a worker, and the instance goes on.
    pub time_since_oom_kill: &'a dyn Fn(&Instance) -> Option<Duration>,
    pub command_reading: &'a dyn Fn(&AutoscaledProcess<'_>) -> Option<CommandReading>,
    /// Some rules take more to fire than to keep firing.
    pub records: &'a Records,
    pub certificates: &'a Certificates,
    pub requests: &'a dyn Fn(&AppKey) -> RecentRequests,
    pub findings: &'a Findings,
    /// A new leader may have few request samples.
    pub led_for: Duration,
    pub now: Timestamp,
}

/// A current problem.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub alert: Alert,
    /// How long it must last before it fires.
    pub delay: Duration,
}

impl From<Alert> for Observation {
    fn from(alert: Alert) -> Self {
        Self { alert, delay: Duration::ZERO }
    }
}

/// Lists the cluster's problems before those of apps, so that they are recorded first.
pub(super) fn evaluate(inputs: &Inputs<'_>) -> Vec<Observation> {
    let mut found = Vec::new();
    let outages = Outages::find(inputs, &mut found);
    cluster::conditions(inputs, &outages, &mut found);
    services::evaluate(inputs, &mut found);
    found.extend(inputs.certificates.expiring(inputs.state, inputs.now).into_iter().map(Observation::from));
    found.extend(inputs.certificates.missing(inputs.state));
    apps::evaluate(inputs, &outages, &mut found);
    backups::evaluate(inputs, &outages, &mut found);
    databases::evaluate(inputs, &outages, &mut found);
    evidence::evaluate(inputs, &mut found);
    operations::evaluate(inputs, &mut found);
    standbys::evaluate(inputs, &mut found);
    checks::jobs(inputs, &outages, &mut found);
    checks::uptests(inputs, &mut found);
    checks::drills(inputs, &mut found);

    found.retain_mut(|Observation { alert, .. }| {
        let Some(spec) = alert.app.as_ref().and_then(|app| spec_of(inputs.state, app)) else { return true };
        alert.team.clone_from(&spec.team);
        alert.runbook.clone_from(&spec.runbook);
        !spec.disabled.contains(&alert.rule)
    });

    found
}

/// The `[alerts]` of the app's target release. After a failed deployment, that release may have none
/// or not exist, and the manifest that failed applies.
fn spec_of<'a>(state: &'a ClusterState, key: &AppKey) -> Option<&'a AlertSpec> {
    let app = state.app(key)?;
    let target = state.current_releases(app).next();
    target.and_then(|release| release.spec.alerts.as_ref()).or_else(|| {
        let latest = state.deployments_of(&app.key).last()?;
        state.release(key, latest.release)?.spec.alerts.as_ref()
    })
}

/// The name of every rule.
pub fn rule_names() -> impl Iterator<Item = &'static str> {
    let others = [
        AUTHENTICATOR_MISSING,
        AUTOSCALE_FAILING,
        DATABASE_DOWN,
        DATABASE_DEGRADED,
        DATABASE_CONNECTIONS,
        DATABASE_DISK,
        DATABASE_LOCKED,
        DATABASE_MEMORY,
        WORKER_ERRORS,
        DATABASE_WRAPAROUND,
        OPERATION_BLOCKED,
        standbys::LATE,
        standbys::PROMOTED,
        ZONE_DOWN,
        CERTIFICATE_EXPIRY,
    ];
    let conditions = Kind::ALL.into_iter().map(Kind::as_str).filter(|name| !APP_RULES.contains(name));
    APP_RULES.into_iter().chain(others).chain(conditions)
}

/// The next step for the person who gets the alert.
pub fn fix(alert: &Alert) -> String {
    let (subject, app) = (&alert.subject, alert.app.as_ref().map_or("", |key| key.app.as_str()));
    let fix = match alert.rule.as_str() {
        TOO_FEW_REPLICAS | DATABASE_DOWN | DATABASE_DEGRADED => format!("run `nodectl why {subject}`"),
        DATABASE_CONNECTIONS => {
            format!("make its apps' pools smaller, or run `nodectl db set {subject} max_connections=N`")
        }
        DATABASE_LOCKED => {
            format!("run `nodectl why {subject}`, which prints the command that ends the session")
        }
        DATABASE_MEMORY => format!("delete keys, or run `nodectl db resize {subject} --memory SIZE`"),
        WORKER_ERRORS => {
            format!("run `nodectl why {app} --since 1h`; `nodectl rollback -a {app}` undoes a deploy")
        }
        DATABASE_DISK => format!("free space on the nodes in `nodectl db show {subject}`, or delete data"),
        DATABASE_WRAPAROUND => format!(
            "end the longest transaction in `nodectl db show {subject}`, drop unused replication slots, and run \
             VACUUM in each of its databases"
        ),
        CRASH_LOOP | ERROR_RATIO => {
            format!("read `nodectl logs {subject}`; `nodectl rollback -a {app}` undoes a deploy")
        }
        AUTHENTICATOR_MISSING => {
            "correct the route's forward_auth, or deploy or start the authenticator".into()
        }
        AUTOSCALE_FAILING => {
            format!("run the command with `nodectl exec {subject}`, and correct it or what it reads")
        }
        OOM => "raise the process's memory in the manifest, or reduce its use".into(),
        DEPLOY_FAILED => "correct the cause and deploy again".into(),
        BACKUP_FAILED | BACKUP_LATE => {
            "correct the cause that `nodectl backups show` shows, then run `nodectl backups run`".into()
        }
        nodectl_model::app::alert::VOLUME_SHRUNK => {
            format!("if that is a mistake, run `nodectl backups restore {subject} --id ID` with that backup")
        }
        JOB_FAILED | JOB_LATE => format!("see `nodectl job history {subject}`"),
        UPTEST_FAILED => format!("correct the cause, then run `nodectl app uptest {app}`"),
        nodectl_model::app::alert::DRILL_FAILED => {
            format!("read `nodectl backups drill {app} --last`, correct the cause, and run the drill again")
        }
        OPERATION_BLOCKED => {
            "correct the cause that `nodectl operation show ID` gives, then run `nodectl operation resume ID`"
                .into()
        }
        standbys::LATE => format!("correct the cause that `nodectl why {app}` shows"),
        standbys::PROMOTED => {
            "if the former node returns, `nodectl volume ls --deleted` lists its data".into()
        }
        ZONE_DOWN => {
            "restore the zone's power or network, or remove lost nodes with `nodectl node rm`".into()
        }
        CERTIFICATE_EXPIRY => "see `nodectl ingress cert ls`, then renew, replace or remove it".into(),
        CERTIFICATE_MISSING => {
            format!(
                "correct the cause that `nodectl why {app}` shows, then run `nodectl ingress cert renew HOST`"
            )
        }
        RECEIVER_FAILING => {
            format!("run `nodectl alert test {subject}`, and add it again if its settings are wrong")
        }
        rule => {
            Kind::from_name(rule).map_or_else(|| "no action is needed".into(), |kind| kind.fix_for(subject))
        }
    };

    match &alert.app {
        Some(app) => {
            fix.replace("`nodectl ", &format!("`{} ", nodectl_model::app::volume::copies::program(app)))
        }
        None => fix,
    }
}
