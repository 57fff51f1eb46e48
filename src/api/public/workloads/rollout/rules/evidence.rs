//! Gathers the facts that need I/O, before any rule runs.

use super::routes::anonymous_access::untried_routes;
use super::{Candidate, Occasion};
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::refusals::capacity;
use crate::public::workloads::rollout::refusals::site_files::ServedFiles;
use crate::public::workloads::rollout::reports::anonymous_access::OpenRoute;
use crate::public::workloads::rollout::reports::{kills, socket_io};
use crate::public::workloads::rollout::route_change::RejectedHost;
use crate::public::workloads::rollout::viewer_plan;
use crate::{Api, Fault};
use nodectl_model::app::volume::layer_files::LayerFiles;
use nodectl_model::app::{App, ProcessSpec};
use nodectl_model::command::Rejection;
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::Instance;

#[derive(Default)]
pub(crate) struct Evidence<'a> {
    /// The data that the replaced instances have outside their volumes.
    pub layers: Vec<(&'a Instance, LayerFiles)>,
    /// The scheduler's reason that some instances would not be placed, if the change must not wait for them.
    pub no_capacity: Option<Rejection>,
    /// The store's answer to the command, on a copy of the state.
    pub store_rejection: Option<Rejection>,
    /// The private files of the serving site, if the new image leaves any out.
    pub served_files: Option<ServedFiles>,
    /// The ignored env files of the new image that the app already runs.
    pub running_env_files: nodectl_build::env_files::EnvFiles,
    pub stored_files_problem: Option<Rejection>,
    pub secret_variable_problem: Option<Rejection>,
    /// The hosts and ports that this node could not serve.
    pub ingress_problems: Vec<String>,
    pub certificate_limits: Vec<String>,
    pub rejected_hosts: Vec<RejectedHost>,
    pub open_routes: Vec<OpenRoute>,
    pub sticky_warning: Option<String>,
    /// An instance that had to be killed after the previous deploy had returned.
    pub kill: Option<String>,
}

/// # Errors
/// A fault that says nothing about the change, such as a node that is stopping.
pub(super) async fn gather<'a>(api: &Api, candidate: &Candidate<'a>) -> Result<Evidence<'a>, Fault> {
    let is_replaced = |instance: &Instance| candidate.replaced.iter().any(|it| it.id == instance.id);
    let mut evidence = Evidence {
        layers: api.scan_layers(candidate.state, candidate.key, &is_replaced).await,
        no_capacity: rejection_of(Box::pin(check_capacity(candidate)).await)?,
        ..Evidence::default()
    };

    if let Some(input) = candidate.input {
        Box::pin(gather_for_source(api, candidate, input, &mut evidence)).await?;
    }
    Ok(evidence)
}

/// Separates the faults that are about the request from those that may pass, or that reveal nothing.
pub(crate) fn as_rejection(fault: Fault) -> Result<Rejection, Fault> {
    match fault {
        Fault::Conflict(text) => Ok(Rejection::Conflict(text)),
        Fault::Invalid(text) => Ok(Rejection::Invalid(text)),
        Fault::NotFound(text) => Ok(Rejection::NotFound(text)),
        other => Err(other),
    }
}

async fn gather_for_source(
    api: &Api,
    candidate: &Candidate<'_>,
    input: &Input,
    evidence: &mut Evidence<'_>,
) -> Result<(), Fault> {
    let Candidate { state, key, spec, image, .. } = *candidate;

    if !input.is_edit() {
        evidence.served_files = Box::pin(api.served_site_files(state, key, image, &input.image)).await;
    }
    evidence.running_env_files =
        Box::pin(super::safety::env_files::find_running(api, candidate, input)).await;
    if !viewer_plan::is_active() {
        let stored_files = Box::pin(api.check_stored_files(state, key, &input.declared)).await;
        evidence.stored_files_problem = rejection_of(stored_files)?;
    }
    if input.missing.is_empty() {
        evidence.secret_variable_problem =
            rejection_of(api.check_secret_variables(state, &key.tenant, spec))?;
    }

    let ingress = api.ingress_report(state);
    evidence.ingress_problems = ingress.problems(key, spec);
    evidence.certificate_limits = ingress.limit_warnings_for(key, spec);
    if candidate.occasion != Occasion::Comparison
        && !viewer_plan::is_active()
        && let Some(old) = candidate.rerouted()
    {
        evidence.rejected_hosts = Box::pin(api.rejected_hosts(state, old, spec)).await;
    }

    if candidate.occasion != Occasion::Comparison {
        let routes = untried_routes(candidate, input);
        evidence.open_routes = Box::pin(api.find_open_routes(state, key, &routes)).await;
    }

    let scaled: Option<&App> = if input.resets_scale { None } else { candidate.app() };
    let count = |name: &ProcessName, process: &ProcessSpec| {
        scaled.map_or(process.count, |app| app.count(name, process))
    };
    evidence.sticky_warning = socket_io::warning(&*api.host, image, spec, count).await;
    if !candidate.replaced.is_empty() {
        evidence.kill = kills::since_last_deploy(&api.store.view(), key);
    }

    if candidate.occasion == Occasion::Deploy && !candidate.joins_deployment() {
        let reply = api.apply_to_copy(&mut state.clone(), candidate.action.clone());
        evidence.store_rejection = rejection_of(reply.map(drop))?;
    }
    Ok(())
}

/// A deploy may wait for capacity, unless a migration would run first. An edit never waits.
async fn check_capacity(candidate: &Candidate<'_>) -> Result<(), Fault> {
    let Candidate { state, key, action, .. } = *candidate;
    match candidate.occasion {
        Occasion::Deploy | Occasion::Rollback if candidate.runs_release_command => {
            capacity::check_before_release_command(state, key, action).await
        }
        Occasion::Edit
            if candidate.rerouted().is_none() && candidate.app().is_some_and(|app| !app.stopped) =>
        {
            capacity::check_capacity(state, key, action, "`nodectl node ls` shows the free capacity").await
        }
        _ => Ok(()),
    }
}

fn rejection_of(result: Result<(), Fault>) -> Result<Option<Rejection>, Fault> {
    result.err().map(as_rejection).transpose()
}
