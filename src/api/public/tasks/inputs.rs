//! Identifies a build by the hash of its inputs, so that unchanged source keeps the image that the app runs.
//!
//! The hash is a label of the image. Only the app's current releases are compared with it: an earlier image of the
//! same source may lack the security updates of a later build.

use crate::{Api, Fault};
use nodectl_images::Imported;
use nodectl_model::ClusterState;
use nodectl_model::app::config::Origin;
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use nodectl_model::manifest::built::{INPUTS_LABEL, REVISION_LABEL};
use nodectl_proto::v1::{self, build_spec::Method};
use serde_json::Value;
use std::time::Duration;

/// A build must also end when the nodes that hold the running image are down.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of the label. Empty if the client gave no hash of the source.
pub(super) fn hash(spec: &v1::BuildSpec, variables: &[String]) -> String {
    if spec.source_hash.is_empty() {
        return String::new();
    }

    let mut hasher = blake3::Hasher::new();
    for part in std::iter::once(&spec.source_hash).chain(variables) {
        hasher.update(blake3::hash(part.as_bytes()).as_bytes());
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

/// The variables that buildpacks may compile into an image, with the time of its version in place of a secret.
///
/// Those of dependencies and databases are left out, because `apply` builds before it creates these.
pub(super) fn variables(state: &ClusterState, tenant: &TenantName, spec: &AppSpec) -> Vec<String> {
    let is_own = |name: &str| !matches!(spec.origin(name), Origin::Dependency(_));
    let plain = spec.env.iter().filter(|(name, _)| is_own(name));
    let mut lines: Vec<String> = plain.map(|(name, value)| format!("{name}={value}")).collect();

    for (name, secret) in spec.secrets.iter().filter(|(name, _)| is_own(name)) {
        let id = SecretId { tenant: tenant.clone(), name: secret.name.clone() };
        let version = state.secret(&id).and_then(|stored| stored.versions.get(&secret.version));
        lines.push(format!("{name} {} {}", secret.version, version.map_or(0, |it| it.at.unix_ms)));
    }
    lines
}

impl Api {
    /// The image that the app is deploying or serving, if it was built from the inputs of the request.
    pub(super) async fn find_running_build(
        &self,
        state: &ClusterState,
        key: AppKey,
        request: v1::FindBuildRequest,
    ) -> Result<Option<Digest>, Fault> {
        let spec = request.build.unwrap_or_default();
        let Some(app) = state.app(&key).filter(|app| !app.removing && !spec.source_hash.is_empty()) else {
            return Ok(None);
        };

        let mut assumed = None;
        let mut compared = Vec::new();
        if let Some(Method::Buildpack(wanted)) = spec.method.clone() {
            let state = assumed.insert(Box::new(self.with_configs(state, &spec.assumed_configs)?));
            let build =
                super::buildpack::request(&*self.host, state, &key.tenant, &request.app, wanted, None);
            compared = build.await?.compared_variables;
        }
        let inputs = hash(&spec, &compared);

        let former = state.images.get(&(key.tenant.clone(), request.former_name));
        let serving = app.serving.and_then(|number| state.release(&key, number));
        for release in [state.base_release(app), serving].into_iter().flatten() {
            // The name does not cover the app's config.
            let has_former_name = former.is_some_and(|record| record.digest == release.image)
                && assumed.as_ref().is_none_or(|state| has_current_variables(state, release))
                // A restored cluster has the names of earlier builds without their content.
                && self.host.image(&release.image).await.is_ok();
            if has_former_name || self.is_built_from(state, release, &inputs).await {
                return Ok(Some(release.image.clone()));
            }
        }
        Ok(None)
    }

    async fn is_built_from(&self, state: &ClusterState, release: &Release, inputs: &str) -> bool {
        match self.host.image(&release.image).await {
            Ok(image) if image.labels.get(INPUTS_LABEL).is_some_and(|label| label == inputs) => true,
            // After `prefer_running_image`, only the record of the build has its inputs.
            Ok(_) => state.tasks().iter().any(|task| {
                task.inputs == inputs
                    && task.tenant == release.app.tenant.as_str()
                    && task.image == release.image.as_str()
            }),
            Err(error) => {
                tracing::warn!(app = %release.app, %error, "building again, because the running image is unreadable");
                false
            }
        }
    }

    /// Returns the image that the app named `owner` runs, if `built` differs from it only in the label. A change of
    /// a file that the build does not use then restarts nothing.
    pub(super) async fn prefer_running_image(
        &self,
        tenant: &TenantName,
        owner: &str,
        built: Imported,
    ) -> Imported {
        let state = self.store.view().state;
        let key = AppName::new(owner).ok().map(|app| AppKey { tenant: tenant.clone(), app });
        let release = key.and_then(|key| state.base_release(state.app(&key)?));
        let Some(running) = release.map(|it| &it.image).filter(|image| **image != built.manifest) else {
            return built;
        };

        let fetch_if_same = async {
            let old = self.host.image(running).await?;
            let new = self.host.image(&built.manifest).await?;
            if !differ_only_in_label(&old.config_json, &new.config_json) {
                return Ok::<_, Fault>(None);
            }
            Ok(Some(self.host.fetch_image(running).await?))
        };
        let problem = match tokio::time::timeout(COMPARE_TIMEOUT, fetch_if_same).await {
            Ok(Ok(None)) => return built,
            Ok(Ok(Some(same))) => {
                let size_bytes = same.image.size_bytes;
                return Imported { manifest: same.image.manifest, size_bytes, pin: same.pin, ..built };
            }
            Ok(Err(fault)) => fault.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(app = owner, problem, "could not compare a build with the running image");
        built
    }
}

/// Whether a deploy would leave the release's variables as they are.
fn has_current_variables(state: &ClusterState, release: &Release) -> bool {
    let of = |spec: &AppSpec| variables(state, &release.app.tenant, spec);
    state.configure(&release.app, &release.spec).is_ok_and(|next| of(&next.spec) == of(&release.spec))
}

/// Compares the configurations of two images, which include the digests of their layers.
fn differ_only_in_label(running: &[u8], built: &[u8]) -> bool {
    let without_label = |json: &[u8]| {
        let mut document: Value = serde_json::from_slice(json).ok()?;
        let config = document.get_mut("config")?.as_object_mut()?;
        let mut labels = config.remove("Labels").and_then(|it| it.as_object().cloned()).unwrap_or_default();
        labels.remove(INPUTS_LABEL);
        labels.remove(nodectl_build::env_files::LABEL);
        Some((document, labels))
    };
    let (Some(running), Some(mut built)) = (without_label(running), without_label(built)) else {
        return false;
    };
    if running == built {
        return true;
    }

    // An untracked file, such as a saved plan, marks the same commit as dirty.
    if let Some(Value::String(revision)) = built.1.get_mut(REVISION_LABEL) {
        revision.truncate(revision.trim_end_matches("-dirty").len());
    }
    running == built
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_label_of_the_inputs_is_ignored() {
        let image = |labels: &str, layer: &str| {
            format!(r#"{{"config": {{"User": "a"{labels}}}, "rootfs": {{"diff_ids": ["{layer}"]}}}}"#)
        };
        let built = image(r#", "Labels": {"nodectl.inputs": "1"}"#, "a");
        for (running, expected) in [
            (image("", "a"), true),
            (image(r#", "Labels": null"#, "a"), true),
            (image(r#", "Labels": {"nodectl.inputs": "2"}"#, "a"), true),
            (image(r#", "Labels": {"nodectl.inputs": "1"}"#, "b"), false),
            (image(r#", "Labels": {"nodectl.revision": "c"}"#, "a"), false),
            (String::new(), false),
        ] {
            assert_eq!(differ_only_in_label(running.as_bytes(), built.as_bytes()), expected, "{running}");
        }
    }

    #[test]
    fn unused_untracked_file_keeps_the_image_of_its_commit() {
        let image =
            |revision: &str| format!(r#"{{"config": {{"Labels": {{"nodectl.revision": "{revision}"}}}}}}"#);
        for (running, built, expected) in [
            ("a", "a-dirty", true),
            ("a-dirty", "a-dirty", true),
            ("a-dirty", "a", false),
            ("a", "b-dirty", false),
        ] {
            let is_same = differ_only_in_label(image(running).as_bytes(), image(built).as_bytes());
            assert_eq!(is_same, expected, "{running} {built}");
        }
    }
}
