//! JSON output for apps, deployments and instances.

use crate::output::{states, units};
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
pub struct AppList {
    pub apps: Vec<App>,
}

#[derive(Serialize)]
pub struct Status {
    /// The log index of this state.
    pub index: u64,
    pub apps: Vec<App>,
    /// They are apart from `apps`, whose names a script passes to other commands.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub other_tenants: BTreeMap<String, Vec<App>>,
}

#[derive(Serialize)]
pub struct App {
    pub app: String,
    /// From the instances' readiness alone.
    pub state: String,
    /// The verdict, which also covers `problems` and `findings`.
    pub health: &'static str,
    pub release: Option<u64>,
    pub serving: Option<u64>,
    pub target: Option<u64>,
    pub image: Option<String>,
    pub image_digest: Option<String>,
    pub stopped: bool,
    pub created_at: String,
    pub urls: Vec<String>,
    pub internal: Option<Internal>,
    pub processes: Vec<Process>,
    pub deployment: Option<Deployment>,
    pub instances: Vec<Instance>,
    pub problems: Vec<String>,
    pub findings: Vec<Finding>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub edits: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
}

/// Failing requests, or a firing alert.
#[derive(Serialize)]
pub struct Finding {
    /// The alert's rule.
    pub alert: Option<String>,
    pub severity: &'static str,
    pub message: String,
}

/// The addresses at which containers reach an app.
#[derive(Serialize)]
pub struct Internal {
    pub name: String,
    pub address: String,
    pub tcp: Vec<InternalService>,
}

#[derive(Serialize)]
pub struct InternalService {
    pub process: String,
    pub port: u32,
    /// `db.internal:5432`
    pub address: String,
}

#[derive(Serialize)]
pub struct Process {
    pub process: String,
    pub wanted: u32,
    pub ready: u32,
    pub count_from: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub command_reading: String,
}

#[derive(Serialize)]
pub struct Deployment {
    pub id: u64,
    pub release: u64,
    pub previous: Option<u64>,
    pub status: &'static str,
    pub message: String,
    pub by: String,
    pub started_at: String,
    pub finished_at: Option<String>,
    pub deadline_at: String,
    /// The canary verdict, once there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub judgement: Option<Judgement>,
}

#[derive(Serialize)]
pub struct Judgement {
    pub passed: bool,
    pub reason: String,
    /// Counts for the previous release (`old`) and the canary (`new`) over the same period.
    pub old: Answers,
    pub new: Answers,
}

#[derive(Serialize)]
pub struct Answers {
    pub requests: u64,
    pub errors: u64,
}

impl Judgement {
    fn new(judgement: &v1::Judgement) -> Self {
        let answers = |counted: &Option<v1::Counted>| Answers {
            requests: counted.as_ref().map_or(0, |counted| counted.requests),
            errors: counted.as_ref().map_or(0, |counted| counted.errors),
        };
        Self {
            passed: judgement.passed,
            reason: judgement.reason.clone(),
            old: answers(&judgement.old),
            new: answers(&judgement.new),
        }
    }
}

#[derive(Serialize)]
pub struct Instance {
    pub target: String,
    pub id: u64,
    pub process: String,
    pub slot: u32,
    pub release: u64,
    pub node: String,
    pub node_id: String,
    pub desired: &'static str,
    pub phase: &'static str,
    pub ready: bool,
    pub attempt: u32,
    pub failures: u32,
    pub address: Option<String>,
    pub message: String,
    pub reason: String,
    pub last_exit: Option<String>,
    pub created_at: String,
    pub started_at: Option<String>,
    pub retry_at: Option<String>,
    pub log_tail: Vec<String>,
    pub sidecars: Vec<Sidecar>,
}

#[derive(Serialize)]
pub struct Sidecar {
    pub name: String,
    pub state: &'static str,
    pub ready: bool,
    pub restarts: u32,
    pub message: String,
    pub last_exit: Option<String>,
}

/// Node names by id, for instances.
pub type NodeNames = BTreeMap<String, String>;

pub fn node_names(nodes: &[v1::Node]) -> NodeNames {
    nodes.iter().map(|node| (node.id.clone(), node.name.clone())).collect()
}

impl App {
    pub fn new(status: &v1::AppStatus, nodes: &NodeNames) -> Self {
        let app = status.app.clone().unwrap_or_default();
        let release = status.release.as_ref();
        Self {
            app: states::app_name(app.key.as_ref()).to_owned(),
            state: status.state_with_release(),
            health: status.verdict().health.name(),
            release: release.map(|release| release.number),
            serving: app.serving,
            target: app.target,
            image: release.map(|release| release.image_name.clone()),
            image_digest: release.map(|release| release.image_digest.clone()),
            stopped: app.stopped,
            created_at: units::rfc3339(app.created_at_ms),
            urls: status.urls.clone(),
            internal: status.internal.as_ref().map(Internal::new),
            processes: status.processes.iter().map(Process::new).collect(),
            deployment: status.deployment.as_ref().map(Deployment::new),
            instances: status.instances.iter().map(|instance| Instance::new(instance, nodes)).collect(),
            problems: status.problems.clone(),
            findings: status.findings.iter().map(Finding::new).collect(),
            warnings: status.warnings.clone(),
            edits: status.edits.clone(),
            repository: status.source.as_ref().map(|source| source.url.clone()).filter(|url| !url.is_empty()),
        }
    }
}

impl Finding {
    fn new(finding: &v1::AppFinding) -> Self {
        Self {
            alert: Some(finding.alert.clone()).filter(|rule| !rule.is_empty()),
            severity: if finding.is_critical { "critical" } else { "warning" },
            message: finding.message.clone(),
        }
    }
}

impl Internal {
    fn new(internal: &v1::InternalStatus) -> Self {
        let service = |service: &v1::InternalService| InternalService {
            process: service.process.clone(),
            port: service.port,
            address: format!("{}:{}", internal.name, service.port),
        };
        Self {
            name: internal.name.clone(),
            address: internal.address.clone(),
            tcp: internal.services.iter().map(service).collect(),
        }
    }
}

impl Process {
    fn new(process: &v1::ProcessStatus) -> Self {
        Self {
            process: process.process.clone(),
            wanted: process.wanted,
            ready: process.ready,
            count_from: process.count_from.clone(),
            command_reading: process.command_reading.clone(),
        }
    }
}

impl Deployment {
    pub fn new(deployment: &v1::Deployment) -> Self {
        Self {
            id: deployment.id,
            release: deployment.release,
            previous: deployment.previous,
            status: states::deployment_status(deployment.status),
            message: deployment.message.clone(),
            by: deployment.by.clone(),
            started_at: units::rfc3339(deployment.started_at_ms),
            finished_at: deployment.finished_at_ms.map(units::rfc3339),
            deadline_at: units::rfc3339(deployment.deadline_at_ms),
            judgement: deployment.judgement.as_ref().map(Judgement::new),
        }
    }
}

impl Instance {
    pub fn new(instance: &v1::Instance, nodes: &NodeNames) -> Self {
        let observed = instance.observed.clone().unwrap_or_default();
        let exit = observed.last_exit.as_ref().and_then(|exit| exit.exit.as_ref());
        Self {
            target: states::instance_target(instance),
            id: instance.id,
            process: instance.process.clone(),
            slot: instance.slot,
            release: instance.release,
            node: nodes.get(&instance.node_id).cloned().unwrap_or_default(),
            node_id: instance.node_id.clone(),
            desired: states::desired(instance.desired),
            phase: states::phase(observed.phase),
            ready: observed.ready,
            attempt: observed.attempt,
            failures: observed.failures,
            message: observed.message.clone(),
            reason: instance.cause.as_ref().map(|cause| cause.reason.clone()).unwrap_or_default(),
            last_exit: exit.map(states::exit_text),
            created_at: units::rfc3339(instance.created_at_ms),
            started_at: observed.started_at_ms.map(units::rfc3339),
            retry_at: observed.retry_at_ms.map(units::rfc3339),
            log_tail: observed.log_tail,
            address: observed.address,
            sidecars: instance.sidecars().iter().map(Sidecar::new).collect(),
        }
    }
}

impl Sidecar {
    fn new(status: &SidecarStatus) -> Self {
        Self {
            name: status.name.to_string(),
            state: status.state(),
            ready: status.ready,
            restarts: status.restarts,
            message: status.message.clone(),
            last_exit: status.last_exit.as_ref().map(ToString::to_string),
        }
    }
}

/// One line of `deploy -o json`: progress, then the result.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum DeployLine {
    /// The changes that the deployment will make.
    Plan(Plan),
    Started {
        app: String,
        release: u64,
        deployment: u64,
        reused: bool,
        notes: Vec<String>,
        urls: Vec<String>,
        inside: Vec<String>,
    },
    Progress {
        app: String,
        release: u64,
        status: &'static str,
        /// `preparing`, `trial`, `rollout`.
        stage: &'static str,
        paused: bool,
        waiting_for: String,
        /// Instance counts of the new release.
        zones: BTreeMap<String, ZoneProgress>,
        instances: Vec<Instance>,
    },
    Result {
        app: String,
        release: u64,
        deployment: u64,
        status: &'static str,
        /// The release that is serving now.
        serving: Option<u64>,
        message: String,
        duration_ms: Option<u64>,
        urls: Vec<String>,
        inside: Vec<String>,
        /// The last lines of an instance that failed.
        log_tail: Vec<String>,
    },
}

#[derive(Serialize)]
pub struct ZoneProgress {
    pub ready: u32,
    pub instances: u32,
}

/// The result of a command that changes one object.
#[derive(Serialize)]
pub struct Change {
    pub target: String,
    /// False if it was already in the requested state.
    pub changed: bool,
    pub index: u64,
}

#[derive(Serialize)]
pub struct Scaled {
    pub app: String,
    pub counts: BTreeMap<String, u32>,
    pub changed: bool,
    pub index: u64,
}

#[derive(Serialize)]
pub struct LogLine {
    pub target: String,
    pub at: String,
    pub at_unix_nanos: u64,
    pub stream: &'static str,
    pub line: String,
    pub instance: u64,
    pub attempt: u32,
    /// This and the next are known only in a search.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

#[derive(Serialize)]
pub struct Event {
    pub index: u64,
    pub sub: u32,
    pub at: String,
    pub kind: String,
    pub app: Option<String>,
    pub target: String,
    pub instance: Option<u64>,
    pub node_id: Option<String>,
    pub message: String,
}

impl Event {
    pub fn new(event: &v1::Event) -> Self {
        Self {
            index: event.index,
            sub: event.sub,
            at: units::rfc3339(event.at_ms),
            kind: event.kind.clone(),
            app: event.app.as_ref().map(|key| key.app.clone()),
            target: event.target.clone(),
            instance: event.instance,
            node_id: event.node_id.clone(),
            message: event.message.clone(),
        }
    }
}

#[derive(Serialize)]
pub struct Why {
    pub target: String,
    pub lines: Vec<String>,
    pub findings: Vec<super::Finding>,
}

#[derive(Serialize)]
pub struct Plan {
    pub app: String,
    pub release: u64,
    pub reused: bool,
    pub compared_with: Option<u64>,
    pub differences: Vec<Difference>,
    pub places: Vec<Place>,
    pub moves: Vec<Place>,
    pub stopped: u32,
    pub unplaced: Vec<String>,
    pub notes: Vec<String>,
    pub settles: bool,
    pub findings: Vec<super::Finding>,
}

#[derive(Serialize)]
pub struct Difference {
    pub key: String,
    pub before: Option<String>,
    pub after: Option<String>,
    pub before_origin: Option<String>,
    pub after_origin: Option<String>,
}

#[derive(Serialize)]
pub struct Place {
    pub instance: String,
    pub node: String,
}

impl Difference {
    pub fn new(wire: &v1::PlanDifference) -> Self {
        let wire = wire.clone();
        Self {
            key: wire.key,
            before: wire.before,
            after: wire.after,
            before_origin: wire.before_origin,
            after_origin: wire.after_origin,
        }
    }
}

impl Plan {
    pub fn new(reply: &v1::PlanReply) -> Self {
        let places = |places: &[v1::PlannedPlace]| {
            let place = |p: &v1::PlannedPlace| Place { instance: p.instance.clone(), node: p.node.clone() };
            places.iter().map(place).collect()
        };
        Self {
            app: reply.app.clone(),
            release: reply.release,
            reused: reply.reused,
            compared_with: reply.compared_with,
            differences: reply.differences.iter().map(Difference::new).collect(),
            places: places(&reply.places),
            moves: places(&reply.moves),
            stopped: reply.stopped,
            unplaced: reply.unplaced.clone(),
            notes: reply.notes.clone(),
            settles: reply.settles,
            findings: reply.findings.iter().map(|wire| super::Finding::new(&wire.into())).collect(),
        }
    }
}
