//! One deploy step with a client for its cluster, and the API calls that it makes.

use crate::client::address::Address;
use crate::client::{Client, request};
use crate::commands::regions::{overview, promptly};
use crate::failure::{Failure, from_status};
use nodectl_pki::Role;
use nodectl_project::pipeline::{Deploy, Location, Progress, Releases, tags};
use nodectl_proto::v1;
use std::ops::Deref;
use std::time::Duration;
use tonic::Code;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);

pub struct Target {
    step: Deploy,
    pub client: Client,
}

impl Deref for Target {
    type Target = Deploy;

    fn deref(&self) -> &Deploy {
        &self.step
    }
}

impl Target {
    pub fn new(step: Deploy, options: &Client) -> Self {
        let mut client = options.with_context(&step.destination.context);
        if let Some(tenant) = &step.destination.tenant {
            client = client.with_tenant(tenant);
        }
        Self { step, client }
    }

    /// `None` if this machine lacks a login for the step.
    pub fn location(&self) -> Option<Location> {
        let (cluster, is_member) = match self.client.address().ok()? {
            Address::Socket { socket, .. } => (socket.display().to_string(), false),
            Address::Mesh { login, .. } => {
                (login.cluster_id(), login.credentials.identity().role == Role::User)
            }
        };
        let tenant = self.client.tenant().ok()?.or_else(|| (!is_member).then(|| "default".to_owned()));
        Some(Location { cluster, tenant })
    }

    pub fn deploy_request(&self, digest: &str, force: bool) -> v1::DeployRequest {
        let source = v1::ManifestSource { file_name: self.file_name.clone(), text: self.text.clone() };
        v1::DeployRequest {
            source: Some(v1::deploy_request::Source::Manifest(source)),
            environment: self.destination.environment.clone().unwrap_or_default(),
            image_override: Some(digest.to_owned()),
            always_revert: true,
            force,
            ..v1::DeployRequest::default()
        }
    }

    /// Plans a deploy of an image that the cluster has, and prints nothing.
    pub async fn plan(&self, digest: &str) -> anyhow::Result<(v1::PlanReply, Progress)> {
        // Without `force`, a rollout in progress would refuse the plan.
        let message = request(self.deploy_request(digest, true));
        let plan = self.client.apps().await?.plan(message).await.map_err(from_status)?.into_inner();
        let progress = self.progress(&plan).await?;
        Ok((plan, progress))
    }

    /// How far the app is with the release of `plan`.
    pub async fn progress(&self, plan: &v1::PlanReply) -> anyhow::Result<Progress> {
        let app = self.status().await?.and_then(|status| status.app);
        let releases =
            app.map(|app| Releases { serving: app.serving, target: app.target, deployment: app.deployment });
        Ok(Progress::of(plan.reused.then_some(plan.release), releases.unwrap_or_default()))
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
        Ok(self.inspect_image(reference).await?.map(|image| image.digest))
    }

    pub async fn is_pulled_image(&self, reference: &str) -> anyhow::Result<bool> {
        Ok(self.inspect_image(reference).await?.is_some_and(|image| image.is_pulled))
    }

    async fn inspect_image(&self, reference: &str) -> anyhow::Result<Option<v1::ImageRecord>> {
        let message = v1::ImageRequest { image: reference.to_owned(), ..v1::ImageRequest::default() };
        match self.client.images().await?.inspect(request(message)).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            reply => Ok(reply.map_err(from_status)?.into_inner().image),
        }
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
        let names = listed.into_inner().images.into_iter();
        let names = names.map(|tag| (tag.name, tag.image.map(|image| image.loaded_at_ms))).collect();
        for image in tags::obsolete(names, &prefix, &current, kept) {
            let message = v1::ImageRequest { image, ..v1::ImageRequest::default() };
            images.remove(request(message)).await.map_err(from_status)?;
        }

        Ok(())
    }
}
