//! Refuses a deploy, and its build, that would mix two environments. `app::environment` has the rules.
//!
//! Rollbacks, reverts, edits and changes of config are never refused here.

use crate::public::edits::keep::SpecFrom;
use crate::public::forge::confinement;
use crate::public::workloads::rollout::deploy::Prepared;
use crate::public::workloads::rollout::deploy_source::{By, DeploySource};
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

pub(crate) fn check_consent(prepared: &Prepared, has_consent: bool) -> Result<(), Fault> {
    refuse_replacement(&prepared.app, prepared.environment_replacement.as_deref(), has_consent)
}

/// Checks the deploy that follows a build, and returns its dependencies.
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
    refuse_replacement(&key, outcome.replacement.as_deref(), given.replace)?;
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
    state.plan_environment(key, manifest, &context).map_err(Fault::Manifest)
}

fn refuse_replacement(app: &AppKey, replacement: Option<&str>, has_consent: bool) -> Result<(), Fault> {
    let Some(replacement) = replacement.filter(|_| !has_consent) else { return Ok(()) };
    Err(Fault::Conflict(format!(
        "this would replace {replacement} in app {app}, so nothing was changed: select the app's environment with \
         --environment, give the other one an app of its own, or use --yes (-o yes for a push; replace_environment \
         in the API)"
    )))
}
