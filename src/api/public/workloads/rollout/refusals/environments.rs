//! Selects the environment of a deploy, and refuses a build that would mix two. `app::environment` decides.

use crate::public::edits::keep::SpecFrom;
use crate::public::forge::confinement;
use crate::public::workloads::rollout::deploy_source::{By, DeploySource};
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::{self, safety::replaced_environment};
use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::environment::{Context, Outcome};
use nodectl_model::app::network::NetworkSpec;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::ids::{AppKey, Digest, TenantName};
use nodectl_model::manifest::{self, Manifest};
use nodectl_model::routes::policy::Caller;
use nodectl_proto::hash::content_hash;
use nodectl_proto::v1;
use std::sync::Arc;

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

/// Checks the deploy that follows a build, and returns its network. A build may migrate, so this does not rely on its
/// client to have planned.
pub(crate) fn check_build(
    state: &ClusterState,
    tenant: &TenantName,
    given: &v1::BuildEnvironment,
) -> Result<NetworkSpec, Fault> {
    let source = given.manifest.clone().unwrap_or_default();
    let name = Some(given.name.as_str()).filter(|name| !name.is_empty());
    let mut manifest =
        manifest::parse_environment(&source.file_name, &source.text, name).map_err(Fault::Manifest)?;
    let key = AppKey { tenant: tenant.clone(), app: manifest.app.clone() };
    auth::check_app(&key)?;

    let outcome = plan(state, &key, &mut manifest, context(given.context.clone(), given.variables.clone()))?;
    // The app's own variables are not merged yet, so only the deploy can judge the variables.
    let mut refusals = state.check_sharing(&key, &manifest.spec, &outcome);
    refusals.retain(|finding| finding.place.is_some());
    rules::admit(&refusals, &[])?;
    if !given.replace {
        rules::admit(replaced_environment::find(&key, &outcome).as_slice(), &[])?;
    }

    let confinement = state.confinement_of(&key, &outcome);
    Ok(NetworkSpec { confinement, ..manifest.spec.network })
}

/// The identity of a build's steps. `network` is that of the manifest, if the build came with one.
pub(crate) fn caller_of_build(
    state: &ClusterState,
    tenant: &TenantName,
    app: Option<&AppKey>,
    network: Option<&NetworkSpec>,
) -> Caller {
    let mut caller = Caller::of_tenant(tenant.clone());
    let running =
        app.and_then(|app| state.base_release(state.app(app)?)).map(|release| &release.spec.network);
    let Some(network) = network.or(running).filter(|network| network.confinement.is_some()) else {
        return caller;
    };

    let attached = running.into_iter().flat_map(|running| running.attached.values());
    let databases = network.databases.iter().map(|entry| &entry.database).chain(attached);
    let named = databases.map(|name| AppKey { tenant: tenant.clone(), app: name.clone() });
    let named = named.chain(network.depends_on.iter().map(|dependency| dependency.key(tenant)));

    // No build reaches an app that accepts only declared callers.
    caller.depends_on =
        named.filter(|key| key.tenant == *tenant && !state.accepts_only_declared_callers(key)).collect();
    caller.confinement.clone_from(&network.confinement);
    caller
}

/// Limits what a new release reaches. A change of settings keeps the limits of `base`, and so is never held up by them.
pub(in crate::public::workloads) fn confine(
    state: &ClusterState,
    key: &AppKey,
    spec: &mut AppSpec,
    input: &Input,
    base: Option<&AppSpec>,
) {
    let Outcome { adds_restriction, replacement, .. } = &input.environment;
    let wanted = state.confinement_of(key, &input.environment);
    let is_postponed = *adds_restriction && wanted.is_some() && replacement.is_none();
    spec.network.confinement = if input.changes_only_settings || is_postponed {
        base.and_then(|base| base.network.confinement.clone())
    } else {
        wanted
    };

    let has_open_rehearsal = |base: &AppSpec| base.deploy.rehearse && !base.metadata.isolates_rehearsal;
    let stays_open = input.changes_only_settings && base.is_some_and(has_open_rehearsal);
    Arc::make_mut(&mut spec.metadata).isolates_rehearsal =
        spec.deploy.rehearse && state.feature_level >= LEVEL_9 && !stays_open;
}

/// Keeps the confinement of the app's release if a stricter one would be the only change, and would close nothing.
/// Otherwise the first deploy of production would leave staging out of date.
pub(in crate::public::workloads) fn keep_equivalent_confinement(
    state: &ClusterState,
    key: &AppKey,
    spec: &mut AppSpec,
    image: &Digest,
) {
    let Some(base) = state.app(key).and_then(|app| state.base_release(app)) else { return };
    let Some((old, new)) = base.spec.network.confinement.as_ref().zip(spec.network.confinement.as_ref())
    else {
        return;
    };
    if old == new
        || old.environment != new.environment
        || state.describe_lost_apps(key, &base.spec.network, &spec.network).is_some()
    {
        return;
    }

    let mut as_before = AppSpec { routes: base.spec.routes.clone(), ..spec.clone() };
    as_before.network.confinement = Some(old.clone());
    if content_hash(image, &as_before) == content_hash(&base.image, &base.spec) {
        spec.network.confinement = Some(old.clone());
    }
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
