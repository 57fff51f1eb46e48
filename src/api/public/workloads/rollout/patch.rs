//! Deploys only some keys of a manifest, on top of the app's current release.

use super::deploy_source::{By, DeploySource};
use crate::Fault;
use crate::public::edits::keep::SpecFrom;
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::ids::AppKey;
use nodectl_model::manifest;
use nodectl_project::compose::is_secret_of;
use nodectl_proto::v1;
use std::sync::Arc;

const BASELINES_MAX: usize = 4;

/// Replaces the manifest of `source` with the patched one of the current release, and returns that release.
pub(in crate::public::workloads) fn apply(
    state: &ClusterState,
    key: &AppKey,
    patch: &v1::ManifestPatch,
    source: &mut DeploySource,
) -> Result<Arc<Release>, Fault> {
    let By::Manifest(new) = &mut source.by else {
        return Err(Fault::Invalid("a patch needs a manifest".into()));
    };
    if patch.baselines.len() > BASELINES_MAX {
        return Err(Fault::Invalid(format!("a patch has at most {BASELINES_MAX} baselines")));
    }
    let base = state.app(key).and_then(|app| state.base_release(app));
    let base = base.ok_or_else(|| Fault::NotFound(format!("app {key} has no release: deploy it first")))?;

    let mut baselines = Vec::new();
    for text in &patch.baselines {
        baselines.push(manifest::parse("a baseline", text).map_err(Fault::Manifest)?.spec);
    }
    let text = manifest::edit::patch::apply(state, base, &baselines, &new.spec)?;
    let mut patched = manifest::parse(&format!("the manifest of {key}"), &text).map_err(Fault::Manifest)?;
    patched.image = new.image.take();
    patched.build = new.build.take();
    patched.source_build = new.source_build.take();
    **new = patched;
    source.from = SpecFrom::Manifest { keeps_image: !patch.takes_image };
    Ok(base.clone())
}

/// The newest version of a project's secret may be from a deploy that failed or was rolled back.
pub(in crate::public::workloads) fn keep_secret_versions(
    patch: &v1::ManifestPatch,
    base: &Release,
    spec: &mut AppSpec,
) {
    let Some(project) = &base.spec.network.project else { return };
    let running = base.spec.all_secrets();
    for secret in spec.secrets_mut() {
        let name = secret.name.as_str();
        if is_secret_of(project.name.as_str(), name)
            && patch.secrets.iter().all(|changed| changed != name)
            && let Some(kept) = running.iter().find(|it| it.name == secret.name)
        {
            secret.version = kept.version;
        }
    }
}
