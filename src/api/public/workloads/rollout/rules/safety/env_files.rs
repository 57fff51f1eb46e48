//! An image with an env file that Git ignores needs consent, unless the app already runs one with that file.

use crate::public::images::carry_over::on_disk;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use crate::{Api, Fault};
use nodectl_build::env_files::{self, EnvFiles};
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, Digest};
use std::collections::BTreeMap;
use std::time::Duration;

/// A deploy must also end when the nodes that hold the running image are down.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let key = candidate.key;
    let finding = |(name, path): (String, String)| {
        let warning = Finding::warning(format!("{key}/{name}"), describe(key, &name, &path));
        if candidate.evidence.running_env_files.contains_key(&name) {
            return warning;
        }
        warning.needing_consent(format!("deploy {name} in the image"))
    };
    env_files::of_labels(&input.image.labels).into_iter().map(finding).collect()
}

/// For `status`: the files of a running image with these labels.
pub(crate) fn warnings(key: &AppKey, labels: &BTreeMap<String, String>) -> Vec<String> {
    env_files::of_labels(labels).iter().map(|(name, path)| describe(key, name, path)).collect()
}

fn describe(key: &AppKey, name: &str, path: &str) -> String {
    format!(
        "the image has {name}, which git ignores, at {path}: whoever gets the image can read it, and the app may \
         serve it. To keep it out, run `nodectl config import {name} -a {key}` and add {name} to .dockerignore"
    )
}

/// The env files of the new image that the app's present image has too. One that cannot be read has none.
pub(crate) async fn find_running(api: &Api, candidate: &Candidate<'_>, input: &Input) -> EnvFiles {
    let files = env_files::of_labels(&input.image.labels);
    let Some(base) = candidate.base() else { return EnvFiles::new() };
    if files.is_empty() || base.image == *candidate.image || input.changes_only_settings {
        return files;
    }

    let found = tokio::time::timeout(SEARCH_TIMEOUT, Box::pin(search(api, &base.image, files))).await;
    let found = found.unwrap_or_else(|elapsed| Err(Fault::Unavailable(elapsed.to_string())));
    found.unwrap_or_else(|error| {
        tracing::warn!(app = %candidate.key, %error, "could not look for env files in the running image");
        EnvFiles::new()
    })
}

async fn search(api: &Api, image: &Digest, files: EnvFiles) -> Result<EnvFiles, Fault> {
    let labelled = env_files::of_labels(&api.host.image(image).await?.labels);
    let Some(store) = api.host.image_store() else { return Ok(labelled) };
    if !labelled.is_empty() {
        return Ok(labelled);
    }

    let fetched = api.host.fetch_image(image).await?;
    on_disk(move || env_files::present_in(&store, &fetched.image.manifest, files)).await
}
