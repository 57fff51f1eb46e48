//! Compares a project's secrets in the cluster with their files.

use crate::client::{Client, request};
use crate::failure::{from_status, is_denied};
use nodectl_project::compose::{App, Project, Secret};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Changes {
    pub new: BTreeSet<String>,
    /// Includes the new ones.
    pub changed: BTreeSet<String>,
}

/// Changes nothing. A viewer's plan finds only the new secrets.
pub async fn compare(project: &Project, is_plan: bool, client: &Client) -> anyhow::Result<Changes> {
    let (secrets, mut changes) = (by_name(&project.apps), Changes::default());
    if secrets.is_empty() {
        return Ok(changes);
    }

    let stored = list(client).await?;
    for secret in secrets.into_values() {
        if stored.iter().all(|view| view.name != secret.name) {
            changes.new.insert(secret.name.clone());
        }
        let is_changed = match set(secret, true, client).await {
            Err(error) if is_plan && is_denied(&error) => changes.new.contains(&secret.name),
            is_changed => is_changed?,
        };
        if is_changed {
            changes.changed.insert(secret.name.clone());
        }
    }

    Ok(changes)
}

fn by_name(apps: &[App]) -> BTreeMap<&str, &Secret> {
    apps.iter().flat_map(|app| &app.secrets).map(|secret| (secret.name.as_str(), secret)).collect()
}

pub async fn list(client: &Client) -> anyhow::Result<Vec<v1::SecretView>> {
    let message = request(v1::ListSecretsRequest::default());
    Ok(client.secrets().await?.list(message).await.map_err(from_status)?.into_inner().secrets)
}

/// Returns whether the value differs from the stored one.
pub async fn set(secret: &Secret, dry_run: bool, client: &Client) -> anyhow::Result<bool> {
    let message = request(v1::SetSecretRequest {
        tenant: String::new(),
        name: secret.name.clone(),
        value: secret.value.clone(),
        roll: Some(v1::RollRequest { dry_run, ..Default::default() }),
    });
    Ok(client.secrets().await?.set(message).await.map_err(from_status)?.into_inner().changed)
}
