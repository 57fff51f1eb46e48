//! Applies a change to an app's exported manifest, and deploys the result.

use super::domains::{self, NewDomains};
use super::{base_release, keep};
use crate::public::workloads::rollout::deploy::content_hash;
use crate::public::workloads::rollout::plan::{foresee, image_difference, to_plan_differences};
use crate::public::workloads::rollout::prepare::Prepared;
use crate::public::workloads::rollout::route_change;
use crate::public::workloads::rollout::rules::{self, Occasion};
use crate::public::workloads::status::show;
use crate::transaction::Transaction;
use crate::{Api, Fault, StoreError};
use futures_util::future::BoxFuture;
use nodectl_model::ClusterState;
use nodectl_model::app::describe::differences;
use nodectl_model::app::edit::{Basis, Edit, Metadata};
use nodectl_model::app::{App, AppSpec, Release};
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::finding::{self, Finding};
use nodectl_model::ids::AppKey;
use nodectl_model::manifest::edit::Draft;
use nodectl_proto::v1::{self, rolled_app::What};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const WAIT_MAX: Duration = Duration::from_secs(600);
/// Each attempt fails only because another change succeeded.
const ATTEMPTS_MAX: u32 = 50;

pub(super) enum Change {
    Keys {
        set: Vec<String>,
        unset: Vec<String>,
    },
    AddDomains(NewDomains),
    RemoveDomains(Vec<String>),
    /// With a change to the app's config for the same command, if there is one.
    UnsetVariables(Vec<String>, Option<Box<Action>>),
    /// Changes nothing but the image, if its name has moved on.
    Redeploy,
}

pub(super) struct Edited {
    pub reply: v1::EditReply,
    /// The app's spec with the change.
    pub spec: Arc<AppSpec>,
}

/// An edit that is ready to be proposed.
struct Plan {
    prepared: Prepared,
    findings: Vec<Finding>,
    /// Everything but the rollout.
    reply: v1::EditReply,
    base: Arc<Release>,
    is_stopped: bool,
}

impl Api {
    /// Deploys the app's image again, and follows its tag as `deploy --image` does.
    pub(super) async fn redeploy_app(
        &self,
        key: &AppKey,
        options: v1::EditOptions,
    ) -> Result<v1::EditReply, Fault> {
        let state = self.view(false).await?.state;
        let base = base_release(&state, key)?;
        let mut warning = None;
        if let Some(image) = deployed_name(&state, &base) {
            let source = v1::ImageSource { image: image.to_owned(), app: key.app.to_string(), port: None };
            let source = Some(v1::deploy_request::Source::Image(source));
            let mut request =
                v1::DeployRequest { tenant: key.tenant.to_string(), source, ..Default::default() };
            warning = self.follow_tag(&mut request).await?.warning;
        }

        let mut reply = self.edit_app(key, &Change::Redeploy, options).await?.reply;
        reply.notes.extend(warning.map(|text| Finding::warning(key, text).to_note()));
        if let Some(v1::RolledApp { what: Some(What::Started(started)), .. }) = &reply.rollout {
            reply.notes.extend(self.restart_exited(key, started.deployment).await);
        }
        Ok(reply)
    }

    pub(super) fn edit_app<'a>(
        &'a self,
        key: &'a AppKey,
        change: &'a Change,
        options: v1::EditOptions,
    ) -> BoxFuture<'a, Result<Edited, Fault>> {
        Box::pin(async move {
            let deadline = Instant::now() + Duration::from_millis(options.wait_ms).min(WAIT_MAX);
            for _ in 0..ATTEMPTS_MAX {
                if let Some(edited) = self.try_edit(key, change, options).await? {
                    return Ok(edited);
                }
                if !options.force {
                    self.await_deployment(key, deadline).await?;
                }
            }
            Err(Fault::Conflict(format!("app {key} keeps being changed, so nothing was changed: try again")))
        })
    }

    /// `None` if another deployment is in the way, or came first.
    async fn try_edit(
        &self,
        key: &AppKey,
        change: &Change,
        options: v1::EditOptions,
    ) -> Result<Option<Edited>, Fault> {
        // As in a deploy, this keeps a newly pulled image from being collected.
        let _naming = self.naming.read().await;
        let state = self.view(false).await?.state;
        let version = state.app(key).map(|app| app.modified);
        let is_busy = state.app(key).is_some_and(|app| app.deployment.is_some());

        let mut transaction = self.transaction(&state);
        if let Change::UnsetVariables(_, Some(config_change)) = change {
            transaction.add(Action::clone(config_change))?;
        }

        // A mistake is reported before any waiting.
        let plan = self.plan_edit(&mut transaction, key, change, options.force || options.dry_run).await?;
        let Plan { prepared, mut findings, mut reply, base, is_stopped } = plan;
        // A dry run shows the findings that need consent.
        findings.retain(|finding| finding.is_refusal() || !options.dry_run);
        rules::admit(&findings, &options.accepted())?;

        let amendment = route_change::plan_amendment(&prepared);
        let is_amendment = amendment.is_some();
        let Prepared { action, spec, image, urls, state, .. } = prepared;
        let action = amendment.unwrap_or(action);
        if is_busy && !is_amendment && !options.force && !options.dry_run {
            // A caller that waits plans again afterwards, in case the rollout fails.
            reply.rollout =
                self.rollout_to_join(&state, key).filter(|_| !reply.changed && options.wait_ms == 0);
            return Ok(reply.rollout.is_some().then_some(Edited { reply, spec }));
        }

        let what = if !reply.changed {
            What::Skipped(format!("is unchanged: v{} has these settings", base.number))
        } else if options.dry_run {
            if !is_amendment {
                foresee(&state, key, action).await?;
            }
            What::Pending(true)
        } else {
            self.create_own_databases(key, &spec).await?;
            if image != base.image {
                reply.notes.extend(self.prefetch_for_rollout(&state, key, &image, &spec).await?);
            }
            match self.propose_with_baselines(transaction.into_action(action.clone())).await {
                Ok(_) if is_amendment => What::Skipped("has the new routes, which needed no rollout".into()),
                Ok(Reply::Deployed { release, .. }) if is_stopped => {
                    What::Skipped(format!("is stopped: it runs v{release} after `nodectl app start {key}`"))
                }
                Ok(Reply::Deployed { release, deployment, reused }) => {
                    let inside = state.app(key).map(|app| show::tcp_names(app, &spec)).unwrap_or_default();
                    What::Started(v1::RollStarted {
                        release: release.0,
                        deployment: deployment.0,
                        urls,
                        inside,
                        reused,
                        warnings: Vec::new(),
                    })
                }
                Ok(_) => return Err(Fault::Internal("the store returned no release for the edit".into())),
                Err(error @ StoreError::Rejected(Rejection::Conflict(_))) => {
                    let current = self.view(false).await?.state.app(key).map(|app| app.modified);
                    let has_lost_race = current != version || self.has_moved(&action, &error);
                    return if has_lost_race { Ok(None) } else { Err(error.into()) };
                }
                Err(error) => return Err(error.into()),
            }
        };

        reply.notes.extend(self.confirm_routes(&state, key).await);
        reply.rollout = Some(v1::RolledApp { app: key.app.to_string(), what: Some(what) });
        Ok(Some(Edited { reply, spec }))
    }

    /// Adds the edit's passwords to `transaction`.
    async fn plan_edit(
        &self,
        transaction: &mut Transaction,
        key: &AppKey,
        change: &Change,
        force: bool,
    ) -> Result<Plan, Fault> {
        let state = transaction.state().clone();
        let base = base_release(&state, key)?;
        let is_static_site = self.host.image(&base.image).await?.facts().is_static_site;
        let draft = self.draft(&state, &base, change, is_static_site)?;

        let mut manifest = draft.parse()?;
        self.take_edited_passwords(transaction, &base, &mut manifest.spec)?;
        let state = transaction.state().clone();

        let is_redeploy = matches!(change, Change::Redeploy);
        let source = base.spec.metadata.source.clone();
        let named = deployed_name(&state, &base).filter(|_| is_redeploy);
        let image = match named.or(manifest.image.as_deref().filter(|_| draft.has_new_image())) {
            Some(reference) => self.image_to_deploy(&key.tenant, reference).await?,
            None => self.image_of_release(&base).await?,
        };
        let image_name = image.0.clone();
        let prepared = self.prepare_edited(state, key.tenant.clone(), manifest, image, force).await;
        let mut prepared = prepared.map_err(|fault| match fault {
            Fault::Manifest(errors) => Fault::from(nodectl_model::manifest::edit::Error::from(errors)),
            other => other,
        })?;

        // Config changes that wait for a deploy are rolled out too, but they are not edits.
        let state = &prepared.state;
        let configured =
            state.configure(key, &base.spec).map_or_else(|_| base.spec.clone(), |it| Arc::new(it.spec));
        let app = state.app(key).ok_or_else(|| Fault::Internal("the app vanished from a view".into()))?;
        let unscaled: Vec<_> =
            draft.recounted().iter().filter(|it| app.scale.contains_key(*it)).cloned().collect();
        let changed = (is_redeploy && has_work_for_redeploy(state, app, &base, &prepared))
            || !unscaled.is_empty()
            || prepared.hash != content_hash(&base.image, &configured);
        if changed && app.stopped {
            check_stopped(app, &base, &prepared)?;
        }

        let edits = match is_redeploy {
            true => state.edits_of(&base),
            false => state.edits_after(&base, (&image_name, &prepared.image), &prepared.spec),
        };
        let rebased_edits = keep::rebased_edits(&base, &prepared.spec);
        let scale_notes: Vec<String> = unscaled
            .iter()
            .map(|process| format!("{process}: this replaces the count from `nodectl scale`"))
            .collect();
        let is_stopped = app.stopped;
        let keeps_instances = state.is_route_change(&base, &prepared.image, &prepared.spec);
        if let Action::Deploy { spec, .. } = &mut prepared.action {
            let spec = Arc::make_mut(spec);
            spec.basis =
                Some(Basis { release: base.number, unscaled, keeps_stopped: true, ..Basis::default() });
            spec.metadata = Arc::new(Metadata {
                edits,
                rebased_edits,
                source,
                warnings: Vec::new(),
                restore_point_timeout: None,
                tasks_mount_volumes: spec.metadata.tasks_mount_volumes,
                requires_task_volumes: spec.metadata.requires_task_volumes,
                isolates_rehearsal: spec.metadata.isolates_rehearsal,
                file_variables: spec.metadata.file_variables.clone(),
                protects_pages: spec.metadata.protects_pages,
                guarded_udp: spec.metadata.guarded_udp.clone(),
                job_processes: spec.metadata.job_processes.clone(),
                environment: spec.metadata.environment.clone(),
                variables_of: keeps_instances.then(|| base.variables_of()),
                is_port_assumed: keeps_instances && base.spec.metadata.is_port_assumed,
            });
        }

        let occasion = if changed { Occasion::Edit } else { Occasion::Comparison };
        let findings = self.review(&mut prepared, occasion).await?;
        let mut reply = v1::EditReply::default();
        if changed {
            reply = describe_change(&base, &prepared, &findings);
            reply.notes.extend(scale_notes);
        } else if is_redeploy {
            reply.notes.push(format!(
                "{key} already runs this image with these settings; to replace its instances, run `nodectl restart {key}`"
            ));
        }
        Ok(Plan { prepared, findings, reply, base, is_stopped })
    }

    /// The manifest of `base` with the change.
    fn draft(
        &self,
        state: &ClusterState,
        base: &Release,
        change: &Change,
        is_static_site: bool,
    ) -> Result<Draft, Fault> {
        let mut spec = AppSpec::clone(&base.spec);
        match change {
            Change::AddDomains(new) => new.add_to(&self.ingress_report(state), &base.app, &mut spec)?,
            Change::RemoveDomains(hosts) => domains::remove_from(state, &base.app, &mut spec, hosts)?,
            Change::Keys { .. } | Change::UnsetVariables(..) | Change::Redeploy => {}
        }

        let mut draft = Draft::new(&base.app.app, &base.image_name, &spec, is_static_site);
        match change {
            Change::Keys { set, unset } => {
                unset.iter().try_for_each(|key| draft.unset(key))?;
                set.iter().try_for_each(|assignment| draft.set(assignment))?;
            }
            Change::UnsetVariables(names, _) => {
                for name in names {
                    draft.unset_variable(name);
                }
            }
            Change::AddDomains(_) | Change::RemoveDomains(_) | Change::Redeploy => {}
        }
        Ok(draft)
    }

    /// Returns once the app is not being deployed.
    pub(crate) async fn await_deployment(&self, key: &AppKey, deadline: Instant) -> Result<(), Fault> {
        let (mut watch, mut state) = (self.store.watch(), self.store.view().state);
        loop {
            let running = state.app(key).and_then(|app| app.deployment);
            let Some(deployment) = running.and_then(|id| state.deployments.get(&(key.clone(), id))) else {
                return Ok(());
            };
            let busy = Fault::Conflict(format!(
                "app {key} is being deployed (v{}), so nothing was changed: wait for it (`nodectl status {key} \
                 --watch`), or supersede the rollout with --force",
                deployment.release
            ));

            // Only a person ends these.
            let is_promoted_by_hand =
                state.release(key, deployment.release).is_some_and(|it| !it.spec.deploy.auto_promote);
            let is_held = deployment.paused_at.is_some() || (is_promoted_by_hand && !deployment.promoted);
            if is_held || self.is_dry_run {
                return Err(busy);
            }
            let view = tokio::select! {
                view = tokio::time::timeout_at(deadline, watch.changed()) => view.map_err(|_| busy)?,
                () = self.stopping.cancelled() => None,
            };
            state = view.ok_or_else(crate::stream::stopped)?.state;
        }
    }
}

/// The name by which the release's image was deployed. `None` if it was built, or chosen by an edit.
fn deployed_name<'a>(state: &ClusterState, release: &'a Release) -> Option<&'a str> {
    let name = release.spec.metadata.source.as_ref()?.image.as_str();
    (!name.is_empty() && !state.edits_of(release).iter().any(Edit::is_image)).then_some(name)
}

/// A stopped app gets its release without a rollout, so without a release command and a way back.
fn check_stopped(app: &App, base: &Release, prepared: &Prepared) -> Result<(), Fault> {
    let skips_command = prepared.image != base.image && prepared.spec.release_command().is_some();
    if app.serving.is_some() && !skips_command {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "app {} is stopped, and this change needs a rollout: start or deploy the app first",
        app.key
    )))
}

/// The author of an edit has written no manifest, so the notes on its defaults are left out.
fn describe_change(base: &Release, prepared: &Prepared, findings: &[Finding]) -> v1::EditReply {
    let mut listed = differences(Some(&base.spec), &prepared.spec);
    listed.splice(0..0, image_difference(Some(&base.image), &prepared.image));
    let relevant = findings.iter().filter(|finding| finding.needs_attention());

    v1::EditReply {
        changed: true,
        differences: to_plan_differences(listed, false),
        notes: finding::notes(relevant.clone()),
        findings: relevant.map(v1::Finding::from).collect(),
        ..Default::default()
    }
}

/// Whether a redeploy would start anything. If not, it must not record a deployment.
fn has_work_for_redeploy(state: &ClusterState, app: &App, base: &Release, prepared: &Prepared) -> bool {
    let is_serving = app.serving == Some(base.number) && app.target == app.serving;
    let is_settled = is_serving && app.deployment.is_none() && !app.stopped;
    let has_exited_instance = state.instances_of(&app.key).any(|instance| instance.observed.has_exited());
    let runs_once = base.spec.processes.values().any(|process| process.once);
    prepared.hash != base.hash || !is_settled || has_exited_instance || runs_once
}
