//! Converts a manifest or an image name to a complete spec, its content hash, and the deploy command.

pub(crate) use super::deploy_source::app_of_image;
pub(crate) use nodectl_model::app::prepare::{check_not_leaving, check_platform};
pub use nodectl_proto::hash::content_hash;

use super::deploy_source::{By, DeploySource};
use super::image_volumes::{Deployed, ImageVolumes};
use super::moved_tags::{self, TagReport};
use super::patch;
use super::refusals::capacity;
use super::refusals::exposed_routes;
use super::route_change;
use crate::public::edits::keep::{self, SpecFrom};
use crate::public::workloads::configuration::references;
use crate::public::workloads::status::show;
use crate::public::workloads::target;
use crate::transaction::Transaction;
use crate::{Api, Fault, StoreError, tenant};
use nodectl_controller::store::holds;
use nodectl_forge::confine::Confinement;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::edit::{self, Metadata};
use nodectl_model::app::precedence::Condition;
use nodectl_model::app::prepare::{self, with_own_provenance, without_pending};
use nodectl_model::cluster::features::LEVEL_8;
use nodectl_model::command::{Action, ImageRecord, Rejection, Reply};
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use nodectl_model::instance::Instance;
use nodectl_model::manifest::edit::merge;
use nodectl_model::manifest::{Manifest, Overrides};
use nodectl_model::operation::Aspect;
use nodectl_proto::{UNBUILT_IMAGE, v1};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum attempts to merge a deploy with concurrently changing configs, which rarely change this often.
pub(crate) const MERGE_TRIES: u32 = 5;

impl Api {
    pub(crate) async fn deploy_app(&self, mut request: v1::DeployRequest) -> Result<v1::DeployReply, Fault> {
        let tag = self.follow_tag(&mut request).await?;
        // Until a release references an unnamed image, only this lock protects it from garbage collection.
        let _naming = self.naming.read().await;

        let request = v1::DeployRequest { deployed_first: Vec::new(), ..request };
        let build_secrets = crate::public::workloads::configuration::build_secrets::named_by(&request);
        let (mut prepared, reply) = self.propose_deploy(request, build_secrets.as_ref(), &tag).await?;
        prepared.notes.extend(tag.warning);
        prepared.notes.extend(self.confirm_routes(&prepared.state, &prepared.app).await);
        prepared.notes.extend(self.grant_build_secrets(&prepared.app, build_secrets.as_ref()).await);
        let Prepared { app, spec, notes, urls, .. } = prepared;
        match reply {
            Reply::Deployed { release, deployment, reused } => Ok(v1::DeployReply {
                app: app.app.to_string(),
                release: release.0,
                deployment: deployment.0,
                reused,
                notes,
                urls,
                inside: self
                    .store
                    .view()
                    .state
                    .app(&app)
                    .map(|app| show::tcp_names(app, &spec))
                    .unwrap_or_default(),
            }),
            Reply::Done | Reply::Unchanged | Reply::Forgotten | Reply::Joined { .. } => {
                Err(Fault::Internal("the store returned no release for the deploy".into()))
            }
        }
    }

    /// Prepares and proposes a deploy, and retries if a config or secret changes concurrently.
    async fn propose_deploy(
        &self,
        request: v1::DeployRequest,
        build_secrets: Option<&BTreeSet<String>>,
        tag: &TagReport,
    ) -> Result<(Prepared, Reply), Fault> {
        let mut tries = 1;
        loop {
            let mut prepared = self.prepare_deploy(request.clone()).await?;
            if prepared.image.as_str() == UNBUILT_IMAGE && !self.is_dry_run {
                return Err(Fault::Invalid("only a plan can do without an image: build it first".into()));
            }
            super::refusals::left_volumes::check(&prepared, request.leave_volumes)?;
            super::refusals::former_name::check(&prepared, request.leave_volumes)?;
            exposed_routes::check(&prepared, exposed_routes::occasion(&request))?;
            Box::pin(self.check_health_hosts(&prepared)).await?;
            super::refusals::environments::check_consent(&prepared, request.replace_environment)?;
            if let Some(refusal) = tag.refusal(&prepared, request.reset_scale) {
                return Err(Fault::Conflict(refusal));
            }
            // An old image stays evictable until the deploy is committed.
            let _pin = self.pin_if_local(&prepared.image).await;
            Box::pin(capacity::check_before_release_command(
                &prepared.state,
                &prepared.app,
                &prepared.spec,
                &prepared.action,
            ))
            .await?;
            let Prepared { state, app, image, spec, .. } = &prepared;
            if route_change::changed_release(state, app, image, spec).is_none() {
                let notes = self.prefetch_for_rollout(state, app, image, spec).await?;
                prepared.notes.extend(notes);
            }
            if request.refuse_if_superseded {
                // Copying the image may have taken minutes.
                super::refusals::superseded::check(&self.store.view().state, &prepared.app, &prepared.image)?;
            }

            let grant = crate::public::workloads::configuration::build_secrets::plan_grant(
                &prepared.state,
                &prepared.app,
                build_secrets,
            );
            let began = condition_of(&request).map(|it| it.record(&prepared.state, &prepared.app));
            let records: Vec<_> = grant.into_iter().chain(began).collect();
            let next = (!records.is_empty()).then_some(Action::ChangeSettings(records));
            let action = prepared.passwords.clone().into_action(prepared.action.clone());
            // The running deployment gets the new routes, and the call then joins it.
            if route_change::joins_deployment(&prepared)
                && let Some(amendment) = route_change::plan_amendment(&prepared)
            {
                self.propose_with_baselines(amendment).await?;
                prepared
                    .notes
                    .push("only the routes differ from the running deployment's: they are in effect".into());
            }
            match self.propose_or_join(&action, next).await {
                Ok(reply) => return Ok((prepared, reply)),
                Err(error) if tries < MERGE_TRIES && self.has_moved(&prepared.action, &error) => tries += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Whether a deploy was rejected because a config, secret or release that it read has changed.
    pub(crate) fn has_moved(&self, action: &Action, error: &StoreError) -> bool {
        let Action::Deploy { app, spec, reads, .. } = action else { return false };
        let state = self.store.view().state;
        let base = state.app(app).and_then(|app| state.base_release(app)).map(|release| release.number);
        let is_outdated = spec.basis.as_ref().is_some_and(|basis| Some(basis.release) != base);
        matches!(error, StoreError::Rejected(Rejection::Conflict(_)))
            && (is_outdated
                || state.has_config_moved(reads)
                || state.missing_secret(&app.tenant, spec).is_some())
    }

    /// Prepares a deploy without proposing it: finds the image, and parses and resolves the manifest.
    pub(crate) async fn prepare_deploy(&self, request: v1::DeployRequest) -> Result<Prepared, Fault> {
        self.prepare_deploy_in(request, None).await
    }

    /// As [`Api::prepare_deploy`], in a simulated state if one is given.
    pub(in crate::public::workloads) async fn prepare_deploy_in(
        &self,
        mut request: v1::DeployRequest,
        simulated: Option<&ClusterState>,
    ) -> Result<Prepared, Fault> {
        let tenant = tenant(&request.tenant)?;
        let source = request
            .source
            .take()
            .ok_or_else(|| Fault::Invalid("nothing to deploy: give a manifest or an image".into()))?;
        let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
        let mut deploy_source = DeploySource::read(source, request.image_override.clone(), environment)?;
        let key = AppKey { tenant: tenant.clone(), app: deploy_source.app.clone() };
        crate::auth::check_app(&key)?;
        let named_image = if deploy_source.image == UNBUILT_IMAGE {
            Some(super::unbuilt::record(&self.view(false).await?.state, &key))
        } else if request.patch.as_ref().is_none_or(|patch| patch.takes_image) {
            Some(self.image_to_deploy(&tenant, &deploy_source.image).await?)
        } else {
            self.view(false).await?;
            None
        };

        // Every branch made a linearizable read, so the local view is current.
        let state = simulated.cloned().unwrap_or_else(|| self.store.view().state);
        // A project's deploy stores its secrets after the plan, so the plan must fail too.
        holds::check(&state, &key, Aspect::Code)?;
        if let Some(given) = &request.patch {
            let base = patch::apply(&state, &key, given, &mut deploy_source)?;
            if !given.takes_files {
                request.stored_files = base.spec.stored_files.iter().map(ToString::to_string).collect();
            }
            if named_image.is_none() {
                let image = self.image_of_release(&base).await?;
                return Box::pin(self.prepare_source(state, tenant, deploy_source, image, request)).await;
            }
        }

        let mut image = named_image.expect("only a patch names no image");
        let kept = moved_tags::release_named(&state, &key, &image.0).filter(|_| request.keeps_digest);
        let digest = kept.map_or(&image.1.digest, |release| &release.image).clone();
        if matches!(deploy_source.by, By::Image { .. }) {
            let has_release = state.app(&key).and_then(|app| target::base_of(&state, app)).is_some();
            deploy_source.from = if has_release { SpecFrom::Release } else { deploy_source.from };
        } else if request.image_override.is_none()
            && !request.discard_edits
            && let Some(edited) = keep::release_replacing(self, &state, &key, &digest)
        {
            image = self.image_of_release(&edited).await?;
            deploy_source.from = SpecFrom::Manifest { keeps_image: true };
        } else if let Some(kept) = kept.filter(|release| release.image != image.1.digest) {
            image = self.image_of_release(kept).await?;
        }
        let image = (image.0, with_own_provenance(&state, &tenant, &deploy_source.app, image.1));
        Box::pin(self.prepare_source(state, tenant, deploy_source, image, request)).await
    }

    /// Prepares the deploy of an edited manifest. The caller sets the basis.
    pub(crate) async fn prepare_edited(
        &self,
        state: ClusterState,
        tenant: TenantName,
        manifest: Manifest,
        image: (String, Arc<ImageRecord>),
        force: bool,
    ) -> Result<Prepared, Fault> {
        let (app, by) = (manifest.app.clone(), By::Manifest(Box::new(manifest)));
        let source =
            DeploySource { app, image: image.0.clone(), by, from: SpecFrom::Edit, notes: Vec::new() };
        let key = AppKey { tenant: tenant.clone(), app: source.app.clone() };
        let current = state.app(&key).and_then(|app| target::base_of(&state, app));
        let environment =
            current.and_then(|release| release.spec.network.environment.clone()).unwrap_or_default();
        let request = v1::DeployRequest { force, environment, ..v1::DeployRequest::default() };
        Box::pin(self.prepare_source(state, tenant, source, image, request)).await
    }

    /// `request` supplies only the options.
    async fn prepare_source(
        &self,
        state: ClusterState,
        tenant: TenantName,
        mut deploy_source: DeploySource,
        (image_name, record): (String, Arc<ImageRecord>),
        mut request: v1::DeployRequest,
    ) -> Result<Prepared, Fault> {
        check_platform(&state, &image_name, &record)?;
        let app = AppKey { tenant, app: deploy_source.app.clone() };
        let image = self.image_or_stand_in(&state, &app, &deploy_source, &record.digest).await?;
        let facts = image.facts();

        state.check_not_database(&app)?;
        check_not_leaving(&state, &app)?;
        if request.refuse_if_superseded {
            super::refusals::superseded::check(&state, &app, &record.digest)?;
        }
        let environment = super::refusals::environments::select(&state, &app, &mut deploy_source, &request)?;
        let passwords = self.take_flag_passwords(&state, &app, &record.digest, &mut request.env)?;
        let state = passwords.transaction.state().clone();
        let current = state.app(&app).and_then(|app| target::base_of(&state, app));
        let preview = crate::public::forge::confinement(&state, &app)?;
        let template = preview.as_ref().and_then(Confinement::template);
        let mut resolved = deploy_source
            .resolve(&facts, current.map(|release| &*release.spec).or(template.as_ref()))?
            .with_labels(&image.labels)
            .map_err(Fault::Invalid)?;
        let (from, source) = (deploy_source.from, deploy_source.to_record(&request));
        let declared = (&record.digest, &facts.volumes[..]);
        let image_volumes =
            ImageVolumes::keep(&state, &app, &mut resolved.spec, declared, template.as_ref(), from, &request);
        let described = merge::Image { facts: &facts, labels: &image.labels };
        let mut kept =
            keep::in_deploy(self, &state, &app, &mut resolved.spec, described, from, request.discard_edits)?;
        let condition = condition_of(&request);
        let overrides = Overrides { env: request.env, volumes: request.volumes };
        // A redeploy of the remembered repository has no flags, so their settings must last.
        let has_flags = !overrides.env.is_empty() || !overrides.volumes.is_empty() || !passwords.is_empty();
        let without_flags = (has_flags && !source.url.is_empty()).then(|| resolved.spec.clone());
        overrides.apply(&mut resolved.spec).map_err(Fault::Invalid)?;
        passwords.add_to(&mut resolved.spec);
        if let Some(before) = without_flags {
            let edits = merge::edits_after(&app.app, &before, &kept.edits, &resolved.spec);
            kept.edits.retain(edit::Edit::is_image);
            kept.edits.extend(edits);
        }
        kept.settle(&app, &resolved.spec, from);
        if from == SpecFrom::Release {
            kept.add_image(self, &state, &app, (&image_name, &record.digest));
        }
        // A preview has the volumes of its original.
        if preview.is_none() {
            let is_built = source.image.is_empty();
            let deployed = Deployed { name: &image_name, digest: &record.digest, image: &image, is_built };
            resolved.notes.extend(image_volumes.complete(self, &mut resolved.spec, deployed).await?);
        }
        state.check_trial_deploy(&resolved.spec, facts.is_static_site)?;
        resolved.spec.images = record.by_platform();
        resolved.spec.provenance.clone_from(&record.provenance);
        resolved.spec.deploy.auto_revert |= request.always_revert;
        use_stored_files(&mut resolved.spec, &request.stored_files)?;
        match preview {
            Some(preview) => resolved.notes.extend(preview.apply(&mut resolved.spec)),
            None => super::refusals::privileges::check(&state, &app, &resolved.spec)?,
        }
        if from != SpecFrom::Edit {
            let check = self.check_site_files(&state, &app, (&record.digest, &image), &resolved.spec.routes);
            let note = Box::pin(check).await?;
            resolved.notes.extend(note);
        }
        nodectl_project::staticfile::check_access(&image.labels, &resolved.spec)
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        if !request.environment.is_empty() && state.has_requested_dependency(&app, &resolved.spec) {
            resolved.spec.network.environment = Some(request.environment.clone());
        }
        resolved.notes.extend(crate::public::jobs::check_deploy(
            &state,
            &app,
            &resolved.spec,
            &request.deployed_first,
        )?);
        state.check_split_in_deploy(&app, &mut resolved.spec, &image_name, request.reset_scale)?;
        state.resolve_shared_volumes(&app, &mut resolved.spec)?;
        let changes_settings =
            from == SpecFrom::Edit || request.patch.as_ref().is_some_and(|it| !it.takes_image);
        state.settle_task_volumes(&mut resolved.spec, current.filter(|_| changes_settings).map(|it| &**it));
        resolved
            .notes
            .extend(super::reports::task_volumes::entrypoint_note(&resolved.spec, &image.entrypoint));
        Box::pin(self.check_stored_files(&state, &app, &resolved.spec)).await?;
        deploy_source.check_network(
            &state,
            &app,
            &without_pending(&resolved.spec, &app, &request.deployed_first),
        )?;
        let mut configured = state
            .configure(&app, &resolved.spec)
            .map_err(|missing| deploy_source.missing(&state, &app, &missing))?;
        let patched = request.patch.as_ref().zip(state.app(&app).and_then(|app| state.base_release(app)));
        if let Some((given, base)) = patched {
            patch::keep_secret_versions(given, base, &mut configured.spec);
        }
        capacity::apply_defaults(&state, &app, &mut configured.spec, &record.digest, from);
        if from == SpecFrom::Edit
            && let Some(spec) =
                route_change::without_pending_config(&state, &app, &record.digest, &configured.spec)
        {
            configured.spec = spec;
        }
        self.check_secret_variables(&state, &app.tenant, &configured.spec)?;
        let scaled = state.app(&app).filter(|_| !request.reset_scale).map(|app| &**app);
        capacity::check(&state, &app, &configured.spec, scaled)?;
        let hash = super::identical::release_hash(&state, &app, &record.digest, &configured.spec);
        // The basis below makes the store reject the deploy if the app changes after this check.
        if let Some(condition) = condition {
            condition.check(&state, &app, &hash)?;
        }
        let ingress = self.ingress_report(&state);
        let urls = ingress.urls(&app, &configured.spec);
        let spec = Arc::new(configured.spec);
        let takes_routes_from = route_givers(&app, &request.takes_routes_from)?;

        let is_new = state.app(&app).is_none_or(|app| app.serving.is_none());
        let is_port_assumed =
            is_new && state.feature_level >= LEVEL_8 && !deploy_source.declares_port(&facts, &spec);

        let mut notes = deploy_source.notes;
        notes.extend(resolved.notes.into_iter().filter(|note| !kept.contradicts(note)));
        notes.extend(configured.overrides.iter().map(ToString::to_string));
        notes.extend(configured.warnings);
        notes.extend(ingress.problems(&app, &spec));
        let authenticators = state.authenticator_problems(&app, &spec, &request.deployed_first);
        notes.extend(authenticators.iter().map(|text| format!("warning: {text}")));
        notes.extend(ingress.limit_warnings_for(&app, &spec).iter().map(|text| format!("warning: {text}")));
        notes.extend(
            exposed_routes::describe(&state, &app, &spec).iter().map(|text| format!("warning: {text}")),
        );
        notes.extend(spec_notes(&state, &app, &spec, request.reset_scale));
        notes.extend(state.sharing_warnings(&app, &spec));
        let sticky =
            super::reports::socket_io::warning(&*self.host, &record.digest, &spec, |name, process| {
                scaled.map_or(process.count, |app| app.count(name, process))
            });
        notes.extend(sticky.await.map(|text| format!("warning: {text}")));
        notes.extend(kept.notes);

        let keeps_stopped = patched.is_some_and(|(given, _)| given.keeps_stopped);
        let skips_command = request.may_roll_back
            && super::rollback_target::skips_command_in_deploy(
                &state,
                &app,
                &record.digest,
                &spec,
                &mut notes,
            );
        let basis = keep::basis(&state, &app, from).map(|basis| edit::Basis {
            keeps_stopped,
            skips_command,
            ..basis
        });
        let mut proposed =
            AppSpec { takes_routes_from, basis, ..without_pending(&spec, &app, &request.deployed_first) };
        let base = state.app(&app).and_then(|app| state.base_release(app));
        let base = base.filter(|_| from == SpecFrom::Release && !request.discard_edits);
        let metadata = Metadata {
            edits: kept.edits,
            rebased_edits: base.map(|base| keep::rebased_edits(base, &spec)).unwrap_or_default(),
            source: match patched {
                Some((given, base)) if !given.takes_image => base.spec.metadata.source.clone(),
                _ => Some(source),
            },
            warnings: keep::warnings(&notes),
            environment: environment.environment,
            is_port_assumed,
            tasks_mount_volumes: resolved.spec.metadata.tasks_mount_volumes,
            job_processes: resolved.spec.metadata.job_processes.clone(),
            ..Metadata::default()
        };
        proposed.metadata = Arc::new(metadata);
        // Only an edit leaves a traffic split, or a deployment that it may supersede, as it is.
        let ends_other =
            state.app(&app).is_some_and(|it| it.deployment.map_or(it.split.is_some(), |_| request.force));
        let keeps_instances = (from == SpecFrom::Edit || !ends_other)
            && route_change::changed_release(&state, &app, &record.digest, &spec).is_some();
        let is_replaced = |instance: &Instance| {
            !keeps_instances && state.release(&app, instance.release).is_some_and(|it| it.hash != hash)
        };
        notes.extend(super::reports::reverted::warning(&state, &app));
        notes.extend(self.replacement_notes(&state, &app, Some(&*spec), &is_replaced).await);
        if state.instances_of(&app).any(|instance| is_replaced(instance)) {
            notes.extend(super::reports::kills::note_for_next_deploy(&self.store.view(), &app));
        }
        let action = Action::Deploy {
            app: app.clone(),
            image: record.digest.clone(),
            image_name,
            spec: Arc::new(proposed),
            hash: hash.clone(),
            force: request.force,
            reset_scale: request.reset_scale,
            reads: configured.reads,
        };
        let passwords = passwords.transaction;
        Ok(Prepared {
            app,
            passwords,
            action,
            spec,
            hash,
            image: record.digest.clone(),
            notes,
            urls,
            environment_replacement: environment.replacement,
            state,
        })
    }
}

fn condition_of(request: &v1::DeployRequest) -> Option<Condition> {
    let given = request.condition.as_ref()?;
    Some(Condition { began_at_index: given.began_at_index, deployment: given.deployment })
}

fn use_stored_files(spec: &mut AppSpec, digest: &str) -> Result<(), Fault> {
    if !digest.is_empty() && spec.file_mounts().next().is_some() {
        spec.stored_files = Some(Digest::new(digest).map_err(|error| Fault::Invalid(error.to_string()))?);
    }
    Ok(())
}

/// The app that a request would deploy.
pub(crate) fn app_of_request(request: &v1::DeployRequest) -> Result<AppName, Fault> {
    let source = request.source.clone();
    let source =
        source.ok_or_else(|| Fault::Invalid("nothing to deploy: give a manifest or an image".into()))?;
    let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
    Ok(DeploySource::read(source, request.image_override.clone(), environment)?.app)
}

/// [`prepare::notes`], and those on references and volumes.
fn spec_notes(state: &ClusterState, app: &AppKey, spec: &AppSpec, resets_scale: bool) -> Vec<String> {
    let mut notes = prepare::notes(state, app, spec, resets_scale);
    let serving = state.app(app).and_then(|it| state.release(app, it.serving?));
    notes.extend(references::of_deploy(spec, serving.map(|release| &*release.spec)));
    notes.extend(crate::public::workloads::storage::volume_warnings::unmounted(state, app, spec));
    notes.extend(crate::public::workloads::storage::volume_warnings::opened_by_tasks(state, app));
    notes
}

/// A deploy that is about to be proposed.
pub(crate) struct Prepared {
    pub app: AppKey,
    /// Stores the passwords of `--env`, before `action`. `state` has them already.
    pub passwords: Transaction,
    pub action: Action,
    pub spec: Arc<AppSpec>,
    pub hash: String,
    pub image: Digest,
    pub notes: Vec<String>,
    pub urls: Vec<String>,
    /// Describes a change of the app's environment, which needs consent.
    pub environment_replacement: Option<String>,
    /// The state that the deploy was prepared against.
    pub state: ClusterState,
}

/// Taking a route changes the app that has it, so the caller must be allowed to deploy that app too.
fn route_givers(app: &AppKey, names: &[String]) -> Result<Vec<AppName>, Fault> {
    let check = |name: &String| -> Result<AppName, Fault> {
        let giver = AppKey { tenant: app.tenant.clone(), app: target::app_name(name)? };
        crate::auth::check_app(&giver)?;
        Ok(giver.app)
    };
    names.iter().map(check).collect()
}
