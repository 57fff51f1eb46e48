//! Derives an app's status from the state: counts, URLs and problems with suggested fixes. Pure.

use super::checks::{self, Case, Reader};
use crate::public::workloads::target;
use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, AppSpec, Deployment, ProcessSpec, Release};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::finding::{Finding, Level};
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::Instance;
use nodectl_model::internal::tcp_services;
use nodectl_model::project::main_process;
use nodectl_model::routes::internal;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use nodectl_scheduler::explain;
use std::sync::Arc;

/// An app as `status` and `app ls` show it. `findings` are those about its requests and alerts.
pub(super) fn app_status(case: &Case<'_>, reader: Reader, findings: Vec<v1::AppFinding>) -> v1::AppStatus {
    let Case { state, app, ingress, .. } = *case;
    let release = target::release_of(state, app);
    let deployment = deployment_of(state, app);
    let checked = checks::run(case, reader);
    let sentences = |level: Level| -> Vec<String> {
        checked.iter().filter(|finding| finding.level == level).map(Finding::sentence).collect()
    };

    let edits = state.base_release(app).map(|base| state.edits_of(base)).unwrap_or_default();
    let last = state.deployments_of(&app.key).last().and_then(|it| state.release(&app.key, it.release));
    // A redeploy fetches the last repository again, but takes an image from the release whose settings it keeps.
    let is_fetched =
        last.and_then(|it| it.spec.metadata.source.as_ref()).is_some_and(|it| !it.url.is_empty());
    let last = if is_fetched { last } else { state.base_release(app) };
    let mut status = v1::AppStatus {
        state: String::new(),
        health: String::new(),
        findings,
        omitted_fields: Vec::new(),
        edits: edits.iter().filter(|edit| !edit.is_adopted()).map(ToString::to_string).collect(),
        source: last.and_then(|release| release.spec.metadata.source.as_ref()).map(Into::into),
        maintenance: state.maintenance_of(&app.key).map(|it| v1::AppMaintenance {
            allow: it.allow.iter().map(ToString::to_string).collect(),
            message: it.message,
        }),
        is_database: state.database(&app.key).is_some(),
        app: Some(v1::App::from(app)),
        release: release.map(|release| crate::public::workloads::redact::release(state, release)),
        deployment: deployment.map(|deployment| v1::Deployment::from(&**deployment)),
        internal: release.filter(|_| !state.is_trial()).and_then(|release| internal(app, &release.spec)),
        urls: release.map(|release| ingress.urls(&app.key, &release.spec)).unwrap_or_default(),
        processes: release.map(|release| processes(case, release)).unwrap_or_default(),
        warnings: sentences(Level::Warning),
        project: state.membership_of(app).map(v1::ProjectSpec::from),
        has_hidden_project_apps: has_hidden_project_apps(state, app),
        problems: sentences(Level::Problem),
        instances: case.instances.iter().map(|it| instance(state, it)).collect(),
    };
    status.update_state();
    status
}

fn has_hidden_project_apps(state: &ClusterState, app: &App) -> bool {
    let tenant = &app.key.tenant;
    let Some(own) = state.membership_of(app).filter(|_| !auth::has_role(tenant, None, Role::Viewer)) else {
        return false;
    };
    let mut others = state.apps_of(tenant).filter(|other| other.key != app.key);
    others.any(|other| state.membership_of(other).is_some_and(|it| it.name == own.name))
}

/// An instance as clients see it. On a node that is down it is not ready, whatever its last report said.
pub(crate) fn instance(state: &ClusterState, instance: &Instance) -> v1::Instance {
    let mut shown = v1::Instance::from(instance);
    let is_up = state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up);
    if let Some(observed) = &mut shown.observed {
        observed.ready &= is_up;
    }
    shown
}

/// Collects a listing. If it would exceed gRPC's default message size, release specs are left out,
/// since their environments dominate it; the status of a single app always has its spec.
pub(crate) fn listing(statuses: impl Iterator<Item = v1::AppStatus>) -> Vec<v1::AppStatus> {
    let (mut all, mut bytes, mut trimmed) = (Vec::new(), 0, 0);
    for status in statuses {
        bytes += prost::Message::encoded_len(&status);
        all.push(status);
        if bytes > DEFAULT_REPLY_BYTES {
            for status in &mut all[trimmed..] {
                if status.release.as_mut().and_then(|release| release.spec.take()).is_some() {
                    status.omitted_fields.push("release.spec".into());
                }
            }
            trimmed = all.len();
        }
    }

    all
}

/// The size that any gRPC client accepts, less a margin for framing.
const DEFAULT_REPLY_BYTES: usize = crate::MESSAGE_BYTES_MAX - 64 * 1024;

/// Fits a reply into one message by dropping the log tails, which `logs` also provides.
///
/// # Errors
/// The reply is too large even without them.
pub(crate) fn fit<M: prost::Message>(
    mut reply: M,
    instances: impl FnOnce(&mut M) -> Vec<&mut v1::Instance>,
) -> Result<M, Fault> {
    if reply.encoded_len() <= DEFAULT_REPLY_BYTES {
        return Ok(reply);
    }
    for observed in instances(&mut reply).into_iter().filter_map(|instance| instance.observed.as_mut()) {
        observed.log_tail.clear();
    }
    if reply.encoded_len() <= nodectl_proto::STATUS_BYTES_MAX {
        return Ok(reply);
    }

    Err(Fault::TooLarge("the response is too large: request one app or process at a time".into()))
}

/// The running deployment, else the last that ended.
pub(super) fn deployment_of<'a>(state: &'a ClusterState, app: &'a App) -> Option<&'a Arc<Deployment>> {
    let running = app.deployment.and_then(|id| state.deployments.get(&(app.key.clone(), id)));
    running.or_else(|| state.deployments_of(&app.key).last())
}

/// The addresses at which containers reach the app's TCP services.
pub(crate) fn tcp_names(app: &App, spec: &AppSpec) -> Vec<String> {
    if nodectl_base::trial::is_enabled() {
        return Vec::new();
    }
    let name = |port| format!("{}.{}:{port}", app.key.app, internal::DOMAIN);
    tcp_services(app, spec).into_keys().map(name).collect()
}

/// The app's internal name and address; `None` if none of its processes serves.
fn internal(app: &App, spec: &AppSpec) -> Option<v1::InternalStatus> {
    let main = main_process(spec)?;
    let services: Vec<v1::InternalService> = tcp_services(app, spec)
        .into_iter()
        .map(|(port, process)| v1::InternalService { process: process.to_string(), port: port.into() })
        .collect();
    Some(v1::InternalStatus {
        name: format!("{}.{}", app.key.app, internal::DOMAIN),
        address: internal::address_of(app.number).to_string(),
        // A process with its own TCP service is unlikely to serve HTTP too.
        http: services.iter().all(|service| service.process != main.as_str()),
        services,
    })
}

fn processes(case: &Case<'_>, release: &Release) -> Vec<v1::ProcessStatus> {
    let Case { state, app, inspection, .. } = *case;
    let status = |(name, spec): (&ProcessName, &ProcessSpec)| {
        let ready =
            state.instances_of(&app.key).filter(|i| i.process == *name && state.counts_as_ready(i)).count();
        let completed =
            state.instances_of(&app.key).filter(|i| i.process == *name && i.observed.has_completed());
        let count_from = match (app.scale.contains_key(name), &spec.autoscale) {
            (true, _) => "scale",
            (false, Some(_)) => "autoscale",
            (false, None) if app.open_window(spec).is_some() => "schedule",
            (false, None) => "manifest",
        };
        v1::ProcessStatus {
            process: name.to_string(),
            wanted: if app.stopped { 0 } else { explain::wanted(state, app, name) },
            ready: u32::try_from(ready).unwrap_or(u32::MAX),
            count_from: count_from.into(),
            command_reading: inspection.scaling.describe(name),
            completed: u32::try_from(completed.count()).unwrap_or(u32::MAX),
        }
    };

    // One-off processes have no count to report.
    release.spec.processes.iter().filter(|(_, spec)| !spec.once).map(status).collect()
}
