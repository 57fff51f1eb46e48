//! Follows the tags of pulled images before a deploy is prepared. `TagPolicy` in `apps.proto` has the rules.
//!
//! A tenant's apps share an image's name, and following a tag moves that name. An app that must keep its image
//! therefore keeps the digest of its release, whatever the name stands for.

use super::deploy_source::{By, DeploySource};
use crate::public::images::ImageScope;
use crate::public::registry::PullPolicy;
use crate::{Api, Fault, Progress, auth, tenant};
use futures_util::StreamExt;
use nodectl_images::name::ImageName;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{Mount, Source};
use nodectl_model::app::{AppSpec, Release, edit::Edit};
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::{AppKey, Digest, TenantName};
use nodectl_proto::v1::{self, TagPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Enough that a silent registry delays a large `apply` only once or twice.
const CONCURRENT_TAGS: usize = 16;

/// The result for one deploy.
#[derive(Clone, Default)]
pub(crate) struct TagReport {
    /// The value for the request's field of that name.
    pub keeps_digest: bool,
    pub warning: Option<String>,
    /// The cause, if the deploy was to follow the tag and could not.
    pub failure: Option<String>,
}

/// A deploy that names a tag.
struct TagUse {
    app: AppKey,
    name: ImageName,
    spares_volumes: bool,
    runs_once: bool,
    /// It keeps its image.
    is_held: bool,
}

type Tag = (TenantName, ImageName);

/// The registry's digest for a tag, and the result of the pull if one was needed.
type Answer = Result<(Digest, Result<(), Fault>), Fault>;

impl Api {
    /// Asks the registry about the request's image, and sets `keeps_digest` if the app must not follow its tag.
    pub(crate) async fn follow_tag(&self, request: &mut v1::DeployRequest) -> Result<TagReport, Fault> {
        let mut reports = Box::pin(self.follow_tags(std::slice::from_mut(request), false)).await?;
        Ok(reports.pop().unwrap_or_default())
    }

    /// As [`Api::follow_tag`] for each request. Each tag is asked about once.
    pub(super) async fn follow_tags(
        &self,
        requests: &mut [v1::DeployRequest],
        is_batch: bool,
    ) -> Result<Vec<TagReport>, Fault> {
        let mut uses: Vec<Option<TagUse>> =
            requests.iter().map(|request| tag_use(request, is_batch)).collect();
        // A stale state could lack the release whose image must stay.
        let state = match uses.iter().any(Option::is_some) {
            true => self.view(false).await?.state,
            false => self.store.view().state,
        };

        hold_images(&state, &mut uses);

        let mut wants_pull = BTreeMap::<Tag, bool>::new();
        for used in uses.iter().flatten().filter(|used| used.pulled_image(&state).is_some()) {
            *wants_pull.entry(used.tag()).or_default() |= !used.is_held;
        }
        let mut sidecar_tags = Vec::new();
        for (request, used) in requests.iter().zip(&uses) {
            let is_held = used.as_ref().is_some_and(|used| used.is_held);
            let mut tags = if is_held { Vec::new() } else { sidecar_uses(request, is_batch) };
            tags.retain(|used| used.pulled_image(&state).is_some());
            wants_pull.extend(tags.iter().map(|used| (used.tag(), true)));
            sidecar_tags.push(tags);
        }
        let mut checks = Vec::new();
        for (tag, pulls) in wants_pull {
            checks.push(Box::pin(self.check_tag(&state, tag, pulls)));
        }
        let answers: BTreeMap<Tag, Answer> =
            futures_util::stream::iter(checks).buffer_unordered(CONCURRENT_TAGS).collect().await;

        let mut reports = Vec::new();
        for ((request, used), sidecars) in requests.iter_mut().zip(uses).zip(sidecar_tags) {
            let report_of = |used: TagUse| used.report(&state, answers.get(&used.tag()));
            let mut report = used.map(report_of).unwrap_or_default();
            for of_sidecar in sidecars.into_iter().map(report_of) {
                report.warning = report.warning.or(of_sidecar.warning);
                report.failure = report.failure.or(of_sidecar.failure);
            }
            request.keeps_digest |= report.keeps_digest;
            reports.push(report);
        }
        Ok(reports)
    }

    async fn check_tag(&self, state: &ClusterState, tag: Tag, pulls: bool) -> (Tag, Answer) {
        let (tenant, name) = &tag;
        let scope = ImageScope::of_caller(tenant.clone());
        let digest = match self.digest_in_registry(state, &scope, name).await {
            Ok(digest) => digest,
            Err(cause) => return (tag, Err(cause)),
        };

        let reference = name.to_string();
        let is_current =
            state.images.get(&(tenant.clone(), reference.clone())).is_some_and(|it| is_at(it, &digest));
        let mut pulled = Ok(());
        if pulls && !is_current {
            tracing::info!(%name, %digest, "a tag has moved in its registry");
            let progress = Progress::new().0;
            let pull = self.ensure_image(tenant, &reference, PullPolicy::Always, &progress);
            pulled = Box::pin(pull).await.map(drop);
        }
        (tag, Ok((digest, pulled)))
    }
}

/// The release whose image the app knows as `name`: the active one, or the one whose image its edit has replaced.
pub(super) fn release_named<'a>(
    state: &'a ClusterState,
    key: &'a AppKey,
    name: &str,
) -> Option<&'a Arc<Release>> {
    let active = state.active_release(state.app(key)?)?;
    if active.image_name == name {
        return Some(active);
    }
    let replaced = state.edits_of(active).into_iter().find(Edit::is_image)?.original?;
    state.releases_of(key).find(|release| release.image_name == name && release.image.as_str() == replaced)
}

/// The request's source and app; `None` if it asks nobody. Preparing the deploy reports one that is invalid or denied.
fn followed_source(request: &v1::DeployRequest, is_batch: bool) -> Option<(DeploySource, AppKey)> {
    let policy = request.tag_policy();
    if policy == TagPolicy::Stored
        || request.keeps_digest
        || request.patch.is_some()
        || super::viewer_plan::is_active()
    {
        return None;
    }

    let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
    let source =
        DeploySource::read(request.source.clone()?, request.image_override.clone(), environment).ok()?;
    let is_of_project = spec_of(&source).is_some_and(|spec| spec.project_name().is_some());
    if policy == TagPolicy::Unspecified && (is_batch || request.condition.is_some() || is_of_project) {
        return None;
    }

    let app = AppKey { tenant: tenant(&request.tenant).ok()?, app: source.app.clone() };
    auth::check_app(&app).ok()?;
    Some((source, app))
}

fn spec_of(source: &DeploySource) -> Option<&AppSpec> {
    match &source.by {
        By::Manifest(manifest) => Some(&manifest.spec),
        By::Image { .. } => None,
    }
}

/// `None` for a reference with a digest.
fn tag_of(reference: &str) -> Option<ImageName> {
    if Digest::new(reference).is_ok() {
        return None;
    }
    ImageName::parse(reference).ok().filter(|name| name.digest().is_none())
}

/// The tags of the request's sidecars. They are followed whenever the app's own would be.
fn sidecar_uses(request: &v1::DeployRequest, is_batch: bool) -> Vec<TagUse> {
    let Some((source, app)) = followed_source(request, is_batch) else { return Vec::new() };
    let names = spec_of(&source).map(AppSpec::unpinned_sidecar_images).unwrap_or_default();
    let use_of =
        |name| TagUse { app: app.clone(), name, spares_volumes: false, runs_once: false, is_held: false };
    names.iter().filter_map(|name| tag_of(name)).map(use_of).collect()
}

fn tag_use(request: &v1::DeployRequest, is_batch: bool) -> Option<TagUse> {
    let (source, app) = followed_source(request, is_batch)?;
    let name = tag_of(&source.image)?;
    let spec = spec_of(&source);
    Some(TagUse {
        app,
        name,
        spares_volumes: request.tag_policy() == TagPolicy::FollowWithoutVolumes && spec.is_some(),
        runs_once: spec.is_some_and(|spec| spec.processes.values().all(|process| process.once)),
        is_held: false,
    })
}

/// Holds the apps with data, and the tasks of the same tag: a migration must not get ahead of the app that it is for.
fn hold_images(state: &ClusterState, uses: &mut [Option<TagUse>]) {
    let mut held_tags = BTreeSet::new();
    for used in uses.iter_mut().flatten().filter(|used| used.has_data(state)) {
        used.is_held = true;
        held_tags.insert(used.tag());
    }
    for task in uses.iter_mut().flatten().filter(|used| used.runs_once && used.spares_volumes) {
        task.is_held |= held_tags.contains(&task.tag());
    }
}

impl TagUse {
    fn tag(&self) -> Tag {
        (self.app.tenant.clone(), self.name.clone())
    }

    fn image<'a>(&self, state: &'a ClusterState) -> Option<&'a Arc<ImageRecord>> {
        state.images.get(&(self.app.tenant.clone(), self.name.to_string()))
    }

    /// An image that was loaded or pushed must not be replaced by a public one of the same name.
    fn pulled_image<'a>(&self, state: &'a ClusterState) -> Option<&'a Arc<ImageRecord>> {
        let may_use = ImageScope::of_caller(self.app.tenant.clone()).may_use(state, &self.name.to_string());
        self.image(state).filter(|image| may_use && image.variants.is_pulled)
    }

    /// Whether the app has data that an image of this name wrote, and that the next one may migrate or refuse.
    fn has_data(&self, state: &ClusterState) -> bool {
        let is_loaded = self.image(state).is_some_and(|image| !image.variants.is_pulled);
        if !self.spares_volumes || is_loaded {
            return false;
        }
        let Some(active) = state.app(&self.app).and_then(|app| state.active_release(app)) else {
            return state.volumes_of(&self.app).next().is_some();
        };
        active.spec.processes.values().flat_map(|process| &process.mounts).any(holds_data)
            && release_named(state, &self.app, &self.name.to_string()).is_some()
    }

    /// `state` is from before the pulls.
    fn report(&self, state: &ClusterState, answer: Option<&Answer>) -> TagReport {
        let Self { app, name, .. } = self;
        let keeps_digest = self.is_held;
        let mut report = TagReport { keeps_digest, ..TagReport::default() };
        let Some((image, answer)) = self.pulled_image(state).zip(answer) else { return report };

        let failure = match answer {
            Err(cause) => format!("could not check whether the tag {name} has moved: {cause}"),
            Ok((digest, _)) if keeps_digest => {
                let kept = release_named(state, app, &name.to_string()).map_or(&image.digest, |it| &it.image);
                let is_current = kept == digest || (*kept == image.digest && is_at(image, digest));
                report.warning = (!is_current).then(|| {
                    format!("the tag {name} has moved, but {app} keeps its image, which may be a database's; --pull updates it")
                });
                return report;
            }
            Ok((_, Err(cause))) => format!("the tag {name} has moved: {cause}"),
            Ok((_, Ok(()))) => return report,
        };
        report.warning = Some(format!("{failure}; using the cluster's copy"));
        report.failure = (!keeps_digest).then_some(failure);
        report
    }
}

/// Whether the image is the manifest `digest`, or was pulled from the index `digest`.
fn is_at(image: &ImageRecord, digest: &Digest) -> bool {
    image.digest == *digest || image.variants.index.as_ref() == Some(digest)
}

fn holds_data(mount: &Mount) -> bool {
    match mount.source {
        Source::Volume { .. } | Source::Shared { .. } => true,
        Source::Host { .. } => !mount.read_only,
        Source::Tmpfs { .. } => false,
    }
}
