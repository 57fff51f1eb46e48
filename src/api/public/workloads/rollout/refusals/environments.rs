//! Selects the environment of a deploy, and refuses a build that would mix two. `app::environment` decides.

use crate::public::edits::keep::SpecFrom;
use crate::public::forge::confinement;
use crate::public::workloads::rollout::deploy_source::{By, DeploySource};
use crate::public::workloads::rollout::rules::{self, safety::replaced_environment};
use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::environment::{Context, Outcome};
use nodectl_model::app::network::Dependency;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::manifest::{self, Manifest};
use nodectl_proto::v1;

/// Points the source's dependencies at its environment, and decides what the release records.
pub(in crate::public::workloads) fn select(
    state: &ClusterState,
    key: &AppKey,
    source: &mut DeploySource,
    request: &v1::DeployRequest,
) -> Result<Outcome, Fault> {
    match &mut source.by {
        By::Manifest(manifest) if source.from != SpecFrom::Edit && request.patch.is_none() => {
            plan(state, key, manifest, context_of(request))
        }
        By::Manifest(_) | By::Image { .. } => Ok(state.keep_environment(key)),
    }
}

/// Checks the deploy that follows a build, and returns its dependencies. A build may migrate, so this does not rely
/// on its client to have planned.
pub(crate) fn check_build(
    state: &ClusterState,
    tenant: &TenantName,
    given: &v1::BuildEnvironment,
) -> Result<Vec<Dependency>, Fault> {
    let source = given.manifest.clone().unwrap_or_default();
    let name = Some(given.name.as_str()).filter(|name| !name.is_empty());
    let mut manifest =
        manifest::parse_environment(&source.file_name, &source.text, name).map_err(Fault::Manifest)?;
    let key = AppKey { tenant: tenant.clone(), app: manifest.app.clone() };
    auth::check_app(&key)?;

    let outcome = plan(state, &key, &mut manifest, context(given.context.clone(), given.variables.clone()))?;
    if !outcome.shared.is_empty() {
        return Err(Fault::Manifest(outcome.shared));
    }
    if !given.replace {
        rules::admit(replaced_environment::find(&key, &outcome).as_slice(), &[])?;
    }
    Ok(manifest.spec.network.depends_on)
}

pub(crate) fn context_of(request: &v1::DeployRequest) -> Context {
    context(request.environment_context.clone(), request.env.keys().cloned().collect())
}

fn context(given: Option<v1::EnvironmentContext>, variables: Vec<String>) -> Context {
    let v1::EnvironmentContext { name, renamed_apps } = given.unwrap_or_default();
    Context { name, renamed_apps, variables }
}

fn plan(
    state: &ClusterState,
    key: &AppKey,
    manifest: &mut Manifest,
    context: Context,
) -> Result<Outcome, Fault> {
    // A preview gets only what its original allows it, whatever its manifest inherits.
    if confinement(state, key)?.is_some() {
        return Ok(Outcome::default());
    }

    let mut names = context.renamed_apps.keys().chain([&context.name]).filter(|name| !name.is_empty());
    names.try_for_each(|name| crate::public::workloads::target::app_name(name).map(drop))?;
    Ok(state.plan_environment(key, manifest, &context))
}
