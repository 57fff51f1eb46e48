//! Builds an app's kept source on the current stacks, and deploys the image with the app's current settings.

use crate::public::workloads::rollout::deploy::{check_platform, content_hash};
use crate::public::workloads::rollout::refusals::{capacity, privileges};
use crate::public::workloads::status::show;
use crate::public::workloads::target;
use crate::stream::Reply;
use crate::{Api, Fault, auth, tenant};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use nodectl_base::background;
use nodectl_model::ClusterState;
use nodectl_model::app::edit::Basis;
use nodectl_model::app::memory;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::cluster::services::Service;
use nodectl_model::command::{Action, ImageRecord, Reply as Applied};
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::{AppKey, Digest, TenantName};
use nodectl_model::manifest;
use nodectl_model::stack::{Obstacle, Provenance, Standing};
use nodectl_model::task::{Kind, State, Task};
use nodectl_proto::v1::rebuild_event::Event;
use nodectl_proto::v1::{self, rolled_app::What, task_event, task_start::Work};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

const APPS_MAX: usize = 10_000;
/// As for a task: a slow client holds the build back.
const BUFFERED_EVENTS: usize = 16;
/// Each attempt fails only because another change of the app succeeded.
const DEPLOY_TRIES: u32 = 5;
/// The wait for another build of the tenant, or for a rollout that started during this one.
const WAIT_MAX: Duration = Duration::from_mins(5);
const QUOTA_POLL_INTERVAL: Duration = Duration::from_secs(1);

type Events = mpsc::Sender<v1::RebuildEvent>;

struct Rebuilt {
    rollout: v1::RollStarted,
    is_stopped: bool,
}

impl Api {
    pub(super) fn rebuild_apps(&self, request: v1::RebuildRequest) -> Result<Reply<v1::RebuildEvent>, Fault> {
        let tenant = tenant(&request.tenant)?;
        if request.apps.is_empty() || request.apps.len() > APPS_MAX {
            return Err(Fault::Invalid(format!("name 1 to {APPS_MAX} apps to rebuild")));
        }
        let mut keys = Vec::new();
        for name in &request.apps {
            let key = AppKey { tenant: tenant.clone(), app: target::app_name(name)? };
            auth::check_app(&key)?;
            keys.push(key);
        }

        let (events, received) = mpsc::channel(BUFFERED_EVENTS);
        let cancel = self.stopping.child_token();
        let work =
            cancel.clone().run_until_cancelled_owned(self.clone().rebuild_each(keys, request.detach, events));
        background::spawn(auth::inherit(work));

        let cancel_on_disconnect = (!request.detach).then(|| cancel.drop_guard());
        Ok(self.until_stopped(ReceiverStream::new(received).map(move |event| {
            let _owned_by_the_stream = &cancel_on_disconnect;
            Ok(event)
        })))
    }

    fn rebuild_each(self, keys: Vec<AppKey>, is_detached: bool, events: Events) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            for key in keys {
                let before = self.store.view().state;
                let rebuilt = Box::pin(self.rebuild_app(&key, &events)).await;
                if let Some(fault) = rebuilt.as_ref().err().filter(|_| is_detached) {
                    self.report_service(&before, Service::Build(key.clone()), Some(fault.to_string())).await;
                }

                let (what, is_stopped) = match rebuilt {
                    Ok(Some(Rebuilt { rollout, is_stopped })) => (What::Started(rollout), is_stopped),
                    Ok(None) => (What::Skipped("is up to date".into()), false),
                    Err(fault) => {
                        let reason = format!("was not rebuilt: {fault}");
                        self.note_rebuild(&key, reason.clone()).await;
                        (What::Refused(reason), false)
                    }
                };

                let result = v1::RolledApp { app: key.app.to_string(), what: Some(what) };
                let _ =
                    events.send(v1::RebuildEvent { event: Some(Event::Result(result)), is_stopped }).await;
            }
        })
    }

    /// `None` if the app is up to date.
    async fn rebuild_app(&self, key: &AppKey, events: &Events) -> Result<Option<Rebuilt>, Fault> {
        let state = self.view(false).await?.state;
        let app = target::app(&state, &key.tenant, &key.app)?;
        let standings = state.stack_standings(app);
        let is_current = |standing: &Standing| standing.latest().is_some() && !standing.is_outdated();
        if !standings.is_empty() && standings.iter().all(is_current) {
            return Ok(None);
        }
        let (release, source) = state.plan_rebuild(app).map_err(refusal)?;

        // The name keeps the image until a release has it. The usual one may belong to a deploy in progress.
        let name = format!("{}:nodectl-rebuild", key.app);
        let image = Box::pin(self.build_source(key, &source, &name, events)).await?;

        // Spawned, so that a client that leaves now cannot strand the name.
        let finished =
            background::spawn(auth::inherit(self.clone().finish_rebuild(release, name, image))).await;
        finished.map_err(|error| Fault::Internal(error.to_string()))?.map(Some)
    }

    fn finish_rebuild(
        self,
        release: Arc<Release>,
        name: String,
        image: String,
    ) -> BoxFuture<'static, Result<Rebuilt, Fault>> {
        Box::pin(async move {
            let result = self.deploy_rebuilt(&release, &name, &image).await;

            let (key, state) = (&release.app, self.store.view().state);
            let named = state.images.get(&(key.tenant.clone(), name.clone()));
            if named.is_some_and(|record| record.digest.as_str() == image) {
                let action = Action::RemoveImage { tenant: key.tenant.clone(), name };
                if let Err(error) = self.store.propose(&self.by(), action).await {
                    tracing::warn!(%error, app = %key, "could not remove the image name of a rebuild");
                }
            }
            result
        })
    }

    /// Waits while the tenant's own builds fill its quota. The build reports a quota that stays full.
    async fn await_build_quota(&self, tenant: &TenantName) {
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        while tokio::time::Instant::now() < deadline && is_at_build_quota(&self.store.view().state, tenant) {
            tokio::time::sleep(QUOTA_POLL_INTERVAL).await;
        }
    }

    /// Returns the digest of the image.
    async fn build_source(
        &self,
        key: &AppKey,
        source: &Digest,
        name: &str,
        events: &Events,
    ) -> Result<String, Fault> {
        self.await_build_quota(&key.tenant).await;
        let (mut start, context) = self.open_source(source).await?;
        start.tenant = key.tenant.to_string();
        if let Some(Work::Build(spec)) = &mut start.work {
            spec.tags = vec![name.to_owned()];
        }

        let mut output = self.submit_task(start, context).await.map_err(build_fault)?;
        while let Some(message) = output.try_next().await.map_err(build_fault)? {
            let event = match message.event {
                Some(task_event::Event::Started(task)) => Event::Started(task),
                Some(task_event::Event::Stdout(data) | task_event::Event::Stderr(data)) => {
                    Event::Output(data)
                }
                Some(task_event::Event::Finished(task)) if task.state == "succeeded" => return Ok(task.image),
                Some(task_event::Event::Finished(task)) => {
                    return Err(Fault::Conflict(format!(
                        "its build failed: {}; see `nodectl image build logs {}`",
                        task.message, task.id
                    )));
                }
                None => continue,
            };
            let _ = events.send(v1::RebuildEvent { event: Some(event), is_stopped: false }).await;
        }

        Err(Fault::Unavailable("the connection to its build was lost".into()))
    }

    async fn deploy_rebuilt(&self, built: &Release, name: &str, image: &str) -> Result<Rebuilt, Fault> {
        let key = &built.app;
        let mut tries = 1;
        loop {
            // The plan below reports a rollout that outlasts this.
            let _ = self.await_deployment(key, tokio::time::Instant::now() + WAIT_MAX).await;
            let state = self.view(false).await?.state;
            let record = state.images.get(&(key.tenant.clone(), name.to_owned())).cloned();
            let record = record
                .filter(|record| record.digest.as_str() == image)
                .ok_or_else(|| Fault::Conflict("another rebuild of it has replaced the image".into()))?;

            // Its settings may have changed during the build, but its code must not have.
            let app = target::app(&state, &key.tenant, &key.app)?;
            let (base, _) = state.plan_rebuild(app).map_err(refusal)?;
            if base.image != built.image {
                return Err(Fault::Conflict(format!("v{} was deployed during its build", base.number)));
            }

            let spec = self.rebuilt_spec(&state, &base, &record).await?;
            let (urls, inside) = (self.ingress_report(&state).urls(key, &spec), show::tcp_names(app, &spec));
            let action = deploy_action(&state, &base, &record.digest, &spec);
            if !app.stopped {
                let hint = "`nodectl node ls` shows the free capacity";
                Box::pin(capacity::check_capacity(&state, key, &action, hint)).await?;
                Box::pin(self.prefetch_for_rollout(&state, key, &record.digest, &spec)).await?;
            }

            let warnings = self.replacement_notes(&state, key, &|_| true).await;
            match self.propose_with_baselines(action.clone()).await {
                Ok(Applied::Deployed { release, deployment, reused }) => {
                    self.move_build_names(&state, &base, &record).await;
                    let rollout = v1::RollStarted {
                        release: release.0,
                        deployment: deployment.0,
                        urls,
                        inside,
                        reused,
                        warnings,
                    };
                    return Ok(Rebuilt { rollout, is_stopped: app.stopped });
                }
                Ok(_) => return Err(Fault::Internal("the store returned no release for the rebuild".into())),
                Err(error) if tries < DEPLOY_TRIES && self.has_moved(&action, &error) => tries += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// The spec of `base`, with the parts that come from the image replaced. Config is not merged again, so a
    /// change that waits for the next deploy keeps waiting.
    async fn rebuilt_spec(
        &self,
        state: &ClusterState,
        base: &Release,
        record: &ImageRecord,
    ) -> Result<AppSpec, Fault> {
        check_platform(state, &base.image_name, record)?;
        let image = self.host.image(&record.digest).await?;
        let resolved = manifest::with_new_image(&base.spec, &image.facts(), None).map_err(Fault::Invalid)?;
        let mut spec = resolved.with_labels(&image.labels).map_err(Fault::Invalid)?.spec;

        let provenance = record.provenance.as_deref().ok_or_else(|| refusal(Obstacle::NoStack))?;
        let original = base.spec.provenance.as_ref().and_then(|it| it.rebuilt_from.clone());
        let rebuilt_from = Some(original.unwrap_or_else(|| base.image.clone()));
        spec.provenance = Some(Arc::new(Provenance { rebuilt_from, ..provenance.clone() }));
        spec.images = record.by_platform();
        memory::apply_defaults(&mut spec);
        memory::keep_old_reservations(&mut spec, &base.spec);

        privileges::check_confinement(state, &base.app, &spec)?;
        Ok(spec)
    }

    /// Points the names that deploys gave the old image at the new one. `apply` and Compose recognize an
    /// image from before version 0.7 by such a name, and would otherwise build it again.
    async fn move_build_names(&self, state: &ClusterState, base: &Release, record: &ImageRecord) {
        let (tenant, app) = (&base.app.tenant, &base.app.app);
        let (latest, by_source) = (format!("{app}:nodectl-build"), format!("{app}:source-"));
        let mut names = Vec::new();
        for ((owner, name), named) in &state.images {
            if owner == tenant
                && named.digest == base.image
                && (*name == latest || name.starts_with(&by_source))
            {
                names.push(name.clone());
            }
        }

        for name in names {
            // A deploy may have built another image under the name since.
            let named = self.store.view().state.images.get(&(tenant.clone(), name.clone())).cloned();
            if named.is_none_or(|named| named.digest != base.image) {
                continue;
            }
            let action = Action::SetImage { tenant: tenant.clone(), name, image: record.clone() };
            if let Err(error) = self.store.propose(&self.by(), action).await {
                tracing::warn!(%error, %app, "could not move an image name to the rebuilt image");
            }
        }
    }

    /// Puts a failure into the app's events, because the client may have left.
    async fn note_rebuild(&self, key: &AppKey, message: String) {
        if self.store.view().state.app(key).is_none() {
            return;
        }
        let (kind, target) = (EventKind::ImageChanged, key.to_string());
        let notice = Notice { kind, app: Some(key.clone()), target, node: None, message, fact: None };
        let action = Action::Record { changes: Vec::new(), notices: vec![notice] };
        if let Err(error) = self.store.propose(&self.by(), action).await {
            tracing::warn!(%error, app = %key, "could not record a failed rebuild");
        }
    }
}

/// Keeps the app's edits and counts, and leaves a stopped app stopped.
fn deploy_action(state: &ClusterState, base: &Release, image: &Digest, spec: &AppSpec) -> Action {
    let basis = Some(Basis { keeps_stopped: true, ..state.basis_of(base) });
    Action::Deploy {
        app: base.app.clone(),
        image: image.clone(),
        image_name: base.image_name.clone(),
        hash: content_hash(image, spec),
        spec: Arc::new(AppSpec { basis, metadata: Arc::new(state.metadata_for_copy(base)), ..spec.clone() }),
        force: false,
        reset_scale: false,
        reads: Default::default(),
    }
}

/// A quota of no builds is not worth waiting for.
fn is_at_build_quota(state: &ClusterState, tenant: &TenantName) -> bool {
    let Some(limit) = state.tenant(tenant).quota.builds.filter(|limit| *limit > 0) else { return false };
    let is_running = |task: &&Task| {
        task.kind == Kind::Build
            && task.tenant == tenant.as_str()
            && task.observed_state(state) == State::Running
    };
    state.tasks().iter().filter(is_running).count() >= limit as usize
}

fn refusal(obstacle: Obstacle) -> Fault {
    Fault::Conflict(obstacle.to_string())
}

fn build_fault(status: Status) -> Fault {
    Fault::Conflict(status.message().to_owned())
}
