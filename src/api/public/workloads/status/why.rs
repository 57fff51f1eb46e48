//! `why`: every finding about an app, a process, an instance or a node. Start at [`Api::explain`].

use super::checks::{self, Case, DEPENDENCY_DOWN, INSTANCE_FAILING, Inspection, OPERATION, Reader, UNPLACED};
use super::findings::{FAILING_REQUESTS, Findings, REJECTED_REQUESTS};
use super::readiness::instance_problem;
use crate::public::cluster::{conditions, nodes};
use crate::public::workloads::target;
use crate::public::{alerts, backups, failover, jobs, operations, tenants};
use crate::{Api, Fault, View, auth};
use nodectl_controller::alert::DATABASE_LOCKED;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{DEPLOY_FAILED, TOO_FEW_REPLICAS};
use nodectl_model::app::{App, Deployment, DeploymentStatus};
use nodectl_model::cluster::condition::Kind;
use nodectl_model::finding::{Finding, Level};
use nodectl_model::ids::{AppKey, InstanceId, ProcessKey, TenantName};
use nodectl_model::reason::LOG_SEPARATOR;
use nodectl_model::syntax::target::Target;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use nodectl_scheduler::explain::{Finding as Fact, Subject, scheduling, why};

/// The findings that explain bad requests better than the load of a client does.
const OTHER_CAUSES: [&str; 3] = [DEPENDENCY_DOWN, DATABASE_LOCKED, Kind::NodeDown.as_str()];

impl Api {
    /// First what fails, then the state of the subject, and last the risks that need action.
    pub(crate) async fn explain(
        &self,
        view: &View,
        tenant: &TenantName,
        text: &str,
    ) -> Result<v1::WhyReply, Fault> {
        let state = &view.state;
        let subject = subject(state, tenant, text)?;
        let (app, process) = match &subject {
            Subject::App(key) => (state.app(key), None),
            Subject::Process(key) | Subject::Instance { process: key, .. } => {
                (state.app(&key.app), Some(&key.process))
            }
            Subject::Node(_) => (None, None),
        };

        let mut findings = Vec::new();
        let mut risks = Vec::new();
        if let Some(app) = app {
            let (evidence, inspection) = tokio::join!(
                Box::pin(self.explain_evidence(state, app, process)),
                Box::pin(Inspection::of(self, state, app))
            );
            findings.extend(evidence);
            findings.extend(self.explain_failures(state, app));
            for finding in self.run_checks(view, app, &inspection) {
                if finding.level == Level::Problem {
                    findings.push(finding);
                } else {
                    risks.push(finding);
                }
            }
        }

        findings.extend(self.explain_state(state, &subject, text));
        findings.extend(conditions::explain(state, &subject, self.store.now()));
        let alerts = alerts::explain(state, &subject, self.store.now(), &findings);
        findings.extend(alerts);
        findings.extend(risks);
        if let Some(app) = app {
            let has_other_cause =
                findings.iter().any(|finding| OTHER_CAUSES.contains(&finding.code.as_str()));
            let clients = Box::pin(self.explain_clients(state, app, process, has_other_cause)).await;
            findings
                .extend(clients.into_iter().map(|text| Finding::note(&app.key, text).with_code("clients")));
        }

        Ok(v1::WhyReply {
            lines: findings.iter().flat_map(|finding| split_lines(&finding.sentence())).collect(),
            findings: findings.iter().map(v1::Finding::from).collect(),
        })
    }

    fn run_checks(&self, view: &View, app: &App, inspection: &Inspection) -> Vec<Finding> {
        let state = &view.state;
        let ingress = self.ingress_report(state);
        let now = self.store.now();
        let case = Case { view, state, app, instances: Vec::new(), ingress: &ingress, inspection, now };
        checks::run(&case, Reader::Why)
    }

    fn explain_failures(&self, state: &ClusterState, app: &App) -> Vec<Finding> {
        let key = &app.key;
        let mut findings = Findings::new(self, state).of_requests(app);
        for finding in &mut findings {
            match finding.code.as_str() {
                FAILING_REQUESTS => finding.text = format!("{key} is failing: {}", finding.text),
                REJECTED_REQUESTS => finding.text += &format!("; see `nodectl why {key} --since 1h`"),
                _ => {}
            }
        }
        findings
    }

    /// The account that the scheduler and the other controllers give of the subject, whose name is `name`.
    fn explain_state(&self, state: &ClusterState, subject: &Subject, name: &str) -> Vec<Finding> {
        let now = self.store.now();
        let found = |level: Level, code: &str, texts: Vec<String>| -> Vec<Finding> {
            texts.into_iter().map(|text| Finding::new(level, name, text).with_code(code)).collect()
        };

        let facts = why(state, subject, now.max(state.now)).findings;
        let mut findings: Vec<Finding> = facts.iter().map(|fact| of_scheduler(state, fact, name)).collect();
        findings.extend(found(Level::Note, "database", failover::show::explain(state, subject)));
        // For an app, these are among its checks.
        if matches!(subject, Subject::Node(_)) {
            findings.extend(found(Level::Warning, OPERATION, operations::show::explain(state, subject)));
        }
        findings.extend(jobs::explain(state, subject, now));
        if let Subject::App(key) = subject
            && let Some(app) = state.app(key)
        {
            findings.extend(found(Level::Note, "network", state.explain_network(app)));
            findings.extend(found(Level::Warning, "blocked-call", self.explain_blocked_calls(state, key)));
            findings.extend(found(
                Level::Note,
                "last-day",
                Vec::from_iter(self.explain_recent_problems(app)),
            ));
        }
        findings.extend(found(Level::Note, "autoscaling", self.explain_autoscaling(state, subject)));
        let priorities = scheduling(state, subject, now.max(state.now), &auth::sees_app);
        findings.extend(found(Level::Note, "scheduling", priorities));
        findings.extend(found(Level::Warning, "volume-copies", backups::explain(state, subject, now)));
        findings.extend(found(Level::Note, "standby", explain_standbys(state, subject)));
        findings.extend(found(Level::Warning, "over-quota", tenants::quota::explain(state, subject)));
        findings
    }

    /// The calls of the last hour that the network policy has denied, and still would.
    fn explain_blocked_calls(&self, state: &ClusterState, key: &AppKey) -> Vec<String> {
        let Some(app) = state.app(key) else { return Vec::new() };
        let calls = self.host.usage().blocked_calls(key, Timestamp::default());
        let callees = calls.into_iter().filter(|call| !call.is_rehearsal).filter_map(|call| call.callee);
        callees.filter_map(|callee| state.explain_blocked_call(app, &callee)).collect()
    }
}

/// Gives a fact the code that `status` and alerts have for the same problem.
fn of_scheduler(state: &ClusterState, fact: &Fact, subject: &str) -> Finding {
    let is_failing =
        |id| state.instance(id).is_some_and(|instance| instance_problem(state, instance).is_some());
    let (level, code) = match fact {
        Fact::LastDeployment { status: DeploymentStatus::Failed | DeploymentStatus::Reverted, .. }
        | Fact::Held { .. } => (Level::Problem, DEPLOY_FAILED),
        Fact::Counts { ready, wanted, .. } if ready < wanted => (Level::Warning, TOO_FEW_REPLICAS),
        Fact::Unplaced(_) => (Level::Problem, UNPLACED),
        Fact::Instance(standing) if is_failing(standing.id) => (Level::Problem, INSTANCE_FAILING),
        Fact::Deploying { .. } | Fact::LastDeployment { .. } => (Level::Note, "deployment"),
        Fact::Counts { .. } | Fact::NothingWanted { .. } | Fact::Unknown(_) => (Level::Note, "instances"),
        Fact::Instance(_) => (Level::Note, "instance"),
        Fact::Later { .. } | Fact::Choice(_) | Fact::History(_) => (Level::Note, "scheduling"),
        Fact::Node(_) => (Level::Note, "node"),
    };
    let subject = if let Fact::Instance(standing) = fact { standing.name.as_str() } else { subject };
    Finding::new(level, subject, fact.to_string()).with_code(code)
}

/// The lines of a finding. Those of an app's log get a prefix, so that clients can tell them from the next finding.
fn split_lines(text: &str) -> Vec<String> {
    let end = text.find(LOG_SEPARATOR).map_or(text.len(), |start| start + LOG_SEPARATOR.len());
    let (message, log) = text.split_at(end);
    message.lines().map(str::to_owned).chain(log.lines().map(|line| format!("  | {line}"))).collect()
}

fn explain_standbys(state: &ClusterState, subject: &Subject) -> Vec<String> {
    let key = match subject {
        Subject::App(key) => key,
        Subject::Process(process) => &process.app,
        Subject::Instance { .. } | Subject::Node(_) => return Vec::new(),
    };
    let groups = nodectl_scheduler::standby::groups(state, key);
    groups.iter().flat_map(|group| nodectl_scheduler::standby::explain(state, group)).collect()
}

/// Resolves the subject. If an app and a node share the name, the app wins, as the more common query.
fn subject(state: &ClusterState, tenant: &TenantName, text: &str) -> Result<Subject, Fault> {
    // A node's explanation lists the instances of every tenant.
    let sees_nodes = auth::current().is_none() || auth::is_administrator();
    let node =
        || nodes::find(state, text).ok().filter(|_| sees_nodes).map(|node| Subject::Node(node.name.clone()));
    let Target { app, process, slot } = match target::parse(text) {
        Ok(target) => target,
        Err(fault) => return node().ok_or(fault),
    };

    let key = AppKey { tenant: tenant.clone(), app };
    auth::check_app(&key)?;
    let Some(app) = state.app(&key) else {
        let node = if process.is_none() { node() } else { None };
        return node.ok_or_else(|| {
            let name = &key.app;
            if let Some(advice) = crate::public::backups::explain_removed(state, &key, state.now) {
                return Fault::NotFound(format!("there is no app {name}, but {advice}"));
            }
            // The name could have meant an app or a node.
            if sees_nodes && process.is_none() && target::missing_app_hint(state, tenant, name).is_none() {
                return Fault::NotFound(format!(
                    "there is no app and no node {name}: see `nodectl app ls` and `nodectl node ls`"
                ));
            }
            target::no_app(state, tenant, name)
        });
    };
    let Some(process) = process else { return Ok(Subject::App(key)) };
    target::process(state, app, &process)?;

    let process = ProcessKey { app: key, process };
    Ok(match slot {
        Some(slot) => Subject::Instance { process, slot },
        None => Subject::Process(process),
    })
}

/// Describes in one sentence what a running deployment is waiting for.
pub(crate) fn waiting_for(state: &ClusterState, deployment: &Deployment) -> String {
    let explanation = why(state, &Subject::App(deployment.app.clone()), state.now);
    let waits = explanation.findings.into_iter().find_map(|finding| match finding {
        Fact::Deploying { release, waits_for, refusal, .. } if release == deployment.release => {
            Some(match refusal {
                Some(_) if awaits_victims(state, &deployment.app) => {
                    format!(
                        "preempted instances are stopping to make room; see `nodectl why {}`",
                        deployment.app
                    )
                }
                Some(refusal) => format!("{waits_for}: {refusal}; see `nodectl why {}`", deployment.app),
                None => waits_for,
            })
        }
        _ => None,
    });

    waits.unwrap_or_default()
}

fn awaits_victims(state: &ClusterState, app: &AppKey) -> bool {
    let mut records = state.preemptions(state.now).map(|(_, record)| record);
    records.any(|record| record.by_app == *app && state.instance(InstanceId(record.instance)).is_some())
}
