//! One deploy step: its cluster, its progress, and the names of its images.

use crate::cli::client::address::Address;
use crate::cli::client::{Client, request};
use crate::cli::commands::regions::{overview, promptly};
use crate::cli::failure::{Failure, from_status};
use crate::model::manifest::{self, Destination, Manifest};
use crate::pki::Role;
use crate::proto::v1;
use std::cmp::Reverse;
use std::time::Duration;
use tonic::Code;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);

pub struct Target {
    pub name: String,
    pub destination: Destination,
    pub client: Client,
    /// With the step's environment applied.
    pub manifest: Manifest,
    source: v1::ManifestSource,
}

/// The state of a step in relation to one image and manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Current,
    /// An earlier run started this deployment.
    Deploying(u64),
    Pending,
}

impl Progress {
    pub fn of(plan: &v1::PlanReply, app: Option<&v1::App>) -> Self {
        let Some(app) = app.filter(|app| plan.reused && app.target == Some(plan.release)) else {
            return Progress::Pending;
        };
        match app.deployment {
            Some(deployment) => Progress::Deploying(deployment),
            None if app.serving == app.target => Progress::Current,
            None => Progress::Pending,
        }
    }
}

impl Target {
    pub fn new(
        name: String,
        destination: Destination,
        file_name: &str,
        text: &str,
        options: &Client,
    ) -> Result<Self, Failure> {
        let manifest = manifest::parse_environment(file_name, text, destination.environment.as_deref())
            .map_err(Failure::of_manifest)?;
        let mut client = options.with_context(&destination.context);
        if let Some(tenant) = &destination.tenant {
            client = client.with_tenant(tenant);
        }
        let source = v1::ManifestSource { file_name: file_name.to_owned(), text: text.to_owned() };
        Ok(Self { name, destination, client, manifest, source })
    }

    pub fn app(&self) -> &str {
        self.manifest.app.as_str()
    }

    /// Whether both steps could change one app. False if this machine lacks a login for either.
    pub fn may_overlap(&self, other: &Target) -> bool {
        let Some(((cluster, tenant), (other_cluster, other_tenant))) =
            self.cluster_and_tenant().zip(other.cluster_and_tenant())
        else {
            return false;
        };
        self.app() == other.app()
            && cluster == other_cluster
            && tenant.zip(other_tenant).is_none_or(|(one, other)| one == other)
    }

    /// The tenant is `None` for a member's default, which only the server knows.
    fn cluster_and_tenant(&self) -> Option<(String, Option<String>)> {
        let (cluster, is_member) = match self.client.address().ok()? {
            Address::Socket { socket, .. } => (socket.display().to_string(), false),
            Address::Mesh { login, .. } => {
                (login.cluster_id(), login.credentials.identity().role == Role::User)
            }
        };
        let tenant = self.client.tenant().ok()?.or_else(|| (!is_member).then(|| "default".to_owned()));
        Some((cluster, tenant))
    }

    /// The step's manifest without comments, other environments or the pipeline.
    pub fn flat_manifest(&self) -> String {
        manifest::flatten(&self.source.text, self.destination.environment.as_deref())
    }

    pub fn deploy_request(&self, digest: &str, force: bool) -> v1::DeployRequest {
        v1::DeployRequest {
            source: Some(v1::deploy_request::Source::Manifest(self.source.clone())),
            environment: self.destination.environment.clone().unwrap_or_default(),
            image_override: Some(digest.to_owned()),
            always_revert: true,
            force,
            ..v1::DeployRequest::default()
        }
    }

    /// Plans a deploy of an image that the cluster has.
    pub async fn plan(&self, digest: &str) -> anyhow::Result<(v1::PlanReply, Progress)> {
        // Without `force`, a rollout in progress would refuse the plan.
        let message = request(self.deploy_request(digest, true));
        let plan = self.client.apps().await?.plan(message).await.map_err(from_status)?.into_inner();
        let app = self.status().await?.and_then(|status| status.app);
        let progress = Progress::of(&plan, app.as_ref());
        Ok((plan, progress))
    }

    /// `None` if the app does not exist.
    pub async fn status(&self) -> anyhow::Result<Option<v1::AppStatus>> {
        let message = v1::StatusRequest { target: self.app().to_owned(), ..v1::StatusRequest::default() };
        Ok(overview::query(&self.client, message).await?.apps.into_iter().next())
    }

    /// Runs `work`, unless the cluster stops answering for `timeout`. Builds and rollouts may take
    /// any time, so a deadline on the work itself would not do.
    pub async fn while_reachable<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            result = Box::pin(work) => result,
            () = Box::pin(self.until_lost(timeout)) => Err(Failure::new(format!(
                "the cluster of context {} has not answered for {} s",
                self.destination.context,
                timeout.as_secs()
            ))
            .hint("a rollout that has started continues when the cluster returns, and reverts if it fails")
            .into()),
        }
    }

    async fn until_lost(&self, timeout: Duration) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let answered = async {
                while promptly(self.status()).await.is_err() {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                }
            };
            if tokio::time::timeout(timeout, answered).await.is_err() {
                return;
            }
        }
    }

    /// The digest of an image by name or digest; `None` if the tenant lacks it.
    pub async fn find_image(&self, reference: &str) -> anyhow::Result<Option<String>> {
        let message = v1::ImageRequest { image: reference.to_owned(), ..v1::ImageRequest::default() };
        match self.client.images().await?.inspect(request(message)).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            reply => Ok(reply.map_err(from_status)?.into_inner().image.map(|image| image.digest)),
        }
    }

    pub fn image_name(&self, tag: &str) -> String {
        format!("{}:{tag}", self.app())
    }

    /// Names an image `APP:tag`.
    pub async fn tag(&self, digest: &str, tag: &str) -> anyhow::Result<()> {
        let message = v1::TagImageRequest {
            tenant: String::new(),
            image: digest.to_owned(),
            name: self.image_name(tag),
        };
        self.client.images().await?.tag(request(message)).await.map_err(from_status)?;
        Ok(())
    }

    /// Removes the app's tags that start with `prefix`, except `current` and the newest `kept` others.
    /// Releases keep their images regardless.
    pub async fn prune_tags(&self, prefix: &str, current: &str, kept: usize) -> anyhow::Result<()> {
        let mut images = self.client.images().await?;
        let listed = images.list(request(v1::ListImagesRequest::default())).await.map_err(from_status)?;
        let (prefix, current) = (self.image_name(prefix), self.image_name(current));
        let mut tags = listed.into_inner().images;
        tags.retain(|tag| tag.name.starts_with(&prefix) && tag.name != current);
        tags.sort_by_key(|tag| Reverse(tag.image.as_ref().map(|image| image.loaded_at_ms)));
        for tag in tags.into_iter().skip(kept) {
            let message = v1::ImageRequest { image: tag.name, ..v1::ImageRequest::default() };
            images.remove(request(message)).await.map_err(from_status)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_current_only_while_its_release_serves_alone() {
        let plan = v1::PlanReply { release: 2, reused: true, ..Default::default() };
        for (serving, target, deployment, expected) in [
            (Some(2), Some(2), None, Progress::Current),
            (Some(1), Some(2), Some(7), Progress::Deploying(7)),
            (Some(1), Some(1), None, Progress::Pending),
            (Some(1), Some(2), None, Progress::Pending),
            (Some(2), Some(3), Some(8), Progress::Pending),
            (None, None, None, Progress::Pending),
        ] {
            let app = v1::App { serving, target, deployment, ..Default::default() };
            assert_eq!(Progress::of(&plan, Some(&app)), expected, "{app:?}");
        }
        assert_eq!(Progress::of(&plan, None), Progress::Pending);
    }
}
