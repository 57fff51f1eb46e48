//! `why`: the scheduler's own explanation of an app, a process, an instance or a node.

use super::findings::Findings;
use crate::public::cluster::nodes;
use crate::public::workloads::target;
use crate::{Api, Fault, View, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::ids::{AppKey, InstanceId, ProcessKey, TenantName};
use nodectl_model::reason::LOG_SEPARATOR;
use nodectl_model::syntax::target::Target;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::explain::{Finding, Subject, scheduling, why};

impl Api {
    pub(crate) fn explain(&self, view: &View, tenant: &TenantName, text: &str) -> Result<Vec<String>, Fault> {
        let subject = subject(&view.state, tenant, text)?;
        let explanation = why(&view.state, &subject, self.store.now().max(view.state.now));
        let mut lines = self.explain_failures(&view.state, &subject);
        lines.extend(explanation.findings.iter().map(ToString::to_string));
        lines.extend(crate::public::failover::show::explain(&view.state, &subject));
        lines.extend(crate::public::operations::show::explain(&view.state, &subject));
        lines.extend(self.explain_ingress(&view.state, &subject));
        lines.extend(crate::public::jobs::explain(&view.state, &subject, self.store.now()));
        if let Subject::App(key) = &subject {
            lines.extend(view.state.app(key).into_iter().flat_map(|app| view.state.explain_network(app)));
            lines.extend(self.explain_blocked_calls(&view.state, key));
            lines.extend(view.state.app(key).into_iter().flat_map(|app| view.state.explain_stacks(app)));
            lines.extend(nodectl_scheduler::split::warning(&view.state, key));
            lines.extend(view.state.app(key).and_then(|app| self.explain_recent_problems(app)));
        }
        lines.extend(self.explain_autoscaling(&view.state, &subject));
        let may_see = |app: &AppKey| auth::sees_app(app);
        lines.extend(scheduling(&view.state, &subject, self.store.now().max(view.state.now), &may_see));
        lines.extend(crate::public::backups::explain(&view.state, &subject, self.store.now()));
        lines.extend(explain_standbys(&view.state, &subject));
        lines.extend(crate::public::tenants::quota::explain(&view.state, &subject));
        lines.extend(crate::public::alerts::explain(&view.state, &subject, self.store.now()));

        let mut conditions = view.state.conditions(self.store.now());
        conditions.retain(|condition| {
            crate::public::cluster::conditions::concerns(&view.state, condition, &subject)
        });
        for mut condition in conditions {
            if matches!(subject, Subject::Node(_)) {
                condition = crate::public::cluster::conditions::with_down_apps(
                    &view.state,
                    condition,
                    self.store.now(),
                );
            }
            lines.push(crate::public::cluster::conditions::describe(condition));
        }

        Ok(lines.iter().flat_map(|text| split_lines(text)).collect())
    }

    fn explain_failures(&self, state: &ClusterState, subject: &Subject) -> Vec<String> {
        let key = match subject {
            Subject::App(key) => key,
            Subject::Process(process) => &process.app,
            Subject::Instance { .. } | Subject::Node(_) => return Vec::new(),
        };
        let Some(app) = state.app(key) else { return Vec::new() };
        let findings = Findings::new(self, state);
        let failures =
            findings.failures(app).into_iter().map(|failure| format!("{key} is failing: {failure}"));
        let rejections =
            findings.rejections(app).map(|text| format!("{text}; see `nodectl why {key} --since 1h`"));
        let maintenance = crate::public::controls::maintenance::describe(state, app);
        maintenance.into_iter().chain(failures).chain(rejections).collect()
    }

    /// The calls of the last hour that the network policy has denied, and still would.
    fn explain_blocked_calls(&self, state: &ClusterState, key: &AppKey) -> Vec<String> {
        let Some(app) = state.app(key) else { return Vec::new() };
        let calls = self.host.usage().blocked_calls(key, Timestamp::default());
        let callees = calls.into_iter().filter(|call| !call.is_rehearsal).filter_map(|call| call.callee);
        callees.filter_map(|callee| state.explain_blocked_call(app, &callee)).collect()
    }

    /// The app's missing certificates and closed ports.
    fn explain_ingress(&self, state: &ClusterState, subject: &Subject) -> Vec<String> {
        let key = match subject {
            Subject::App(key) => key,
            Subject::Process(process) => &process.app,
            Subject::Instance { .. } | Subject::Node(_) => return Vec::new(),
        };
        let release =
            state.app(key).filter(|app| !app.removing).and_then(|app| target::release_of(state, app));
        release.map(|release| self.ingress_report(state).problems(key, &release.spec)).unwrap_or_default()
    }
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
        Finding::Deploying { release, waits_for, refusal, .. } if release == deployment.release => {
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
