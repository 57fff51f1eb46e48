//! Converts a manifest or an image name to a complete spec, its content hash, and the deploy command.
//!
//! This fails only if there is no spec to judge, or if the caller lacks a right. It records every other problem in
//! [`Input`] and goes on, so that `rules` can report them all at once.

use super::deploy_source::{By, DeploySource};
use super::image_volumes::{Deployed, ImageVolumes};
use super::moved_tags::{self, TagReport};
use super::refusals::{capacity, environments, privileges};
use super::{file_values, patch, route_change, rules, viewer_plan};
use crate::host::Image;
use crate::public::edits::keep::{self, Kept, SpecFrom};
use crate::public::workloads::configuration::passwords::FlagPasswords;
use crate::public::workloads::target;
use crate::transaction::Transaction;
use crate::{Api, Fault, tenant};
use nodectl_controller::store::holds;
use nodectl_forge::confine::Confinement;
use nodectl_model::app::edit::{self, Basis, Metadata};
use nodectl_model::app::environment::Outcome;
use nodectl_model::app::precedence::Condition;
use nodectl_model::app::prepare::{check_not_leaving, with_own_provenance, without_pending};
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::command::{Action, ImageRecord, Rejection};
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use nodectl_model::manifest::edit::merge;
use nodectl_model::manifest::{Manifest, ManifestError, Overrides};
use nodectl_model::operation::Aspect;
use nodectl_model::tenant::rights::Role;
use nodectl_model::{ClusterState, Configured, Missing};
use nodectl_proto::{UNBUILT_IMAGE, v1};
use std::fmt::Display;
use std::sync::Arc;

/// A deploy that is about to be judged and proposed.
pub(crate) struct Prepared {
    pub app: AppKey,
    /// Stores the passwords of `--env`, before `action`. `state` has them already.
    pub passwords: Transaction,
    pub action: Action,
    pub spec: Arc<AppSpec>,
    pub hash: String,
    pub image: Digest,
    pub urls: Vec<String>,
    /// The state that the deploy was prepared against.
    pub state: ClusterState,
    pub input: Box<Input>,
}

/// The source of a release, and the things that its preparation found.
pub(crate) struct Input {
    pub source: DeploySource,
    /// The spec before the values of configs, secrets and dependencies are merged into it.
    pub declared: AppSpec,
    pub image_name: String,
    pub record: Arc<ImageRecord>,
    pub image: Image,
    pub tag: TagReport,
    pub environment: Outcome,
    /// The defaults and overrides that were applied.
    pub notes: Vec<String>,
    /// The notes on the image's `VOLUME`, or the reason that it can have no volume.
    pub image_volumes: Result<Vec<String>, Rejection>,
    /// The things that a preview does not get.
    pub omitted: Vec<String>,
    pub kept: Kept,
    /// If there is any, the spec has no merged values.
    pub missing: Vec<Missing>,
    /// The apps that a plan assumes to be deployed first.
    pub pending: Vec<String>,
    pub condition: Option<Condition>,
    pub refuses_if_superseded: bool,
    pub resets_scale: bool,
    /// It is an edit, or a change of a project's values.
    pub changes_only_settings: bool,
    /// Only its routes differ, so that it takes over the running instances.
    pub keeps_instances: bool,
}

impl Prepared {
    pub(super) fn remember_warnings(&mut self, sentences: Vec<String>) {
        if let Action::Deploy { spec, .. } = &mut self.action {
            Arc::make_mut(&mut Arc::make_mut(spec).metadata).warnings = keep::warnings(&sentences);
        }
    }
}

impl Input {
    pub fn is_edit(&self) -> bool {
        self.source.from == SpecFrom::Edit
    }

    /// A refusal at a line of the manifest. The author of an edit has not seen that text, and so gets no line.
    pub fn refusal_at(&self, subject: impl Display, error: ManifestError) -> Finding {
        let finding = Finding::of_manifest(subject, error);
        if self.is_edit() { Finding { place: None, ..finding } } else { finding }
    }
}

impl Api {
    /// Finds the image, and parses and resolves the manifest, in a simulated state if one is given.
    pub(in crate::public::workloads) async fn prepare_deploy(
        &self,
        mut request: v1::DeployRequest,
        tag: &TagReport,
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
            match self.image_to_deploy(&tenant, &deploy_source.image).await {
                Err(Fault::NotFound(_)) if viewer_plan::is_active() => {
                    Some(super::unbuilt::record(&self.store.view().state, &key))
                }
                found => Some(found?),
            }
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
                return Box::pin(self.prepare_source(state, tenant, deploy_source, image, request, tag))
                    .await;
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
        Box::pin(self.prepare_source(state, tenant, deploy_source, image, request, tag)).await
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
        let app = manifest.app.clone();
        let by = By::Manifest(Box::new(manifest));
        let source =
            DeploySource { app, image: image.0.clone(), by, from: SpecFrom::Edit, notes: Vec::new() };
        let key = AppKey { tenant: tenant.clone(), app: source.app.clone() };
        let current = state.app(&key).and_then(|app| target::base_of(&state, app));
        let environment =
            current.and_then(|release| release.spec.network.environment.clone()).unwrap_or_default();
        let request = v1::DeployRequest { force, environment, ..v1::DeployRequest::default() };
        Box::pin(self.prepare_source(state, tenant, source, image, request, &TagReport::default())).await
    }

    /// `request` supplies only the options.
    async fn prepare_source(
        &self,
        state: ClusterState,
        tenant: TenantName,
        mut source: DeploySource,
        (image_name, record): (String, Arc<ImageRecord>),
        mut request: v1::DeployRequest,
        tag: &TagReport,
    ) -> Result<Prepared, Fault> {
        let app = AppKey { tenant, app: source.app.clone() };
        let digest = record.digest.clone();
        let image = self.image_or_stand_in(&state, &app, &source, &digest).await?;
        state.check_not_database(&app)?;
        check_not_leaving(&state, &app)?;

        let environment = environments::select(&state, &app, &mut source, &request)?;
        let is_for_viewer = viewer_plan::is_active();
        if is_for_viewer {
            viewer_plan::hide_values(&mut request.env);
        }
        let passwords = self.take_flag_passwords(&state, &app, &digest, &mut request.env)?;
        let mut state = passwords.transaction.state().clone();
        let is_patch_of_settings = request.patch.as_ref().is_some_and(|patch| !patch.takes_image);
        let mut input = Box::new(Input {
            notes: std::mem::take(&mut source.notes),
            changes_only_settings: source.from == SpecFrom::Edit || is_patch_of_settings,
            source,
            declared: AppSpec::default(),
            image_name,
            record,
            image,
            tag: tag.clone(),
            environment,
            image_volumes: Ok(Vec::new()),
            omitted: Vec::new(),
            kept: Kept::default(),
            missing: Vec::new(),
            pending: request.deployed_first.clone(),
            condition: condition_of(&request),
            refuses_if_superseded: request.refuse_if_superseded,
            resets_scale: request.reset_scale,
            keeps_instances: false,
        });

        Box::pin(self.declare(&state, &app, &mut input, &request, &passwords)).await?;
        let new_databases = self.assume_own_databases(&mut state, &app, &input.declared)?;
        input.notes.extend(new_databases);
        if is_for_viewer {
            state = viewer_plan::hide_releases(&state, &app)?;
            input.declared = viewer_plan::hide(&input.declared)?;
        }
        let Configured { spec, reads, .. } = configure(&state, &app, &mut input, &request)?;
        let hash = super::identical::release_hash(&state, &app, &digest, &spec);

        // Only an edit leaves a traffic split, or a deployment that it may supersede, as it is.
        let ends_other =
            state.app(&app).is_some_and(|it| it.deployment.map_or(it.split.is_some(), |_| request.force));
        input.keeps_instances = (input.is_edit() || !ends_other)
            && route_change::changed_release(&state, &app, &digest, &spec).is_some();

        let action = Action::Deploy {
            app: app.clone(),
            image: digest.clone(),
            image_name: input.image_name.clone(),
            spec: Arc::new(proposed_spec(&state, &app, &spec, &mut input, &request)?),
            hash: hash.clone(),
            force: request.force,
            reset_scale: request.reset_scale,
            reads,
        };
        let urls = self.ingress_report(&state).urls(&app, &spec);
        let passwords = passwords.transaction;
        Ok(Prepared { app, passwords, action, spec: Arc::new(spec), hash, image: digest, urls, state, input })
    }

    /// Sets `input.declared` from the source, the image, the app's edits and the request's flags.
    async fn declare(
        &self,
        state: &ClusterState,
        app: &AppKey,
        input: &mut Input,
        request: &v1::DeployRequest,
        passwords: &FlagPasswords,
    ) -> Result<(), Fault> {
        let Input { source, image, image_name, record, .. } = &*input;
        let from = source.from;
        let facts = image.facts();
        let current = state.app(app).and_then(|app| target::base_of(state, app));
        let preview = crate::public::forge::confinement(state, app)?;
        let template = preview.as_ref().and_then(Confinement::template);
        let resolved = source
            .resolve(&facts, current.map(|release| &*release.spec).or(template.as_ref()))?
            .with_labels(&image.labels)
            .map_err(Fault::Invalid)?;
        let mut spec = resolved.spec;
        let file_variables = file_values::stated(state, &spec, from, current, request);
        file_values::restore_omitted(app, &mut spec, current)?;

        let declared = (&record.digest, &facts.volumes[..]);
        let image_volumes =
            ImageVolumes::keep(state, app, &mut spec, declared, template.as_ref(), from, request);
        let described = merge::Image { facts: &facts, labels: &image.labels };
        let mut kept = keep::in_deploy(self, state, app, &mut spec, described, from, request.discard_edits)?;
        let remembered = source.to_record(request);
        apply_flags(app, &mut spec, &mut kept, request, passwords, !remembered.url.is_empty())?;
        if viewer_plan::is_active() {
            // Whether such an edit lasts depends on its value.
            kept.edits.retain(|edit| !edit.is_private());
            kept.undone.retain(|edit| !edit.is_private());
        }
        kept.settle(app, &spec, from);
        if from == SpecFrom::Release {
            kept.add_image(self, state, app, (image_name, &record.digest));
        }

        // A preview has the volumes of its original.
        let mut volume_notes = Ok(Vec::new());
        if preview.is_none() {
            let is_built = remembered.image.is_empty();
            let deployed = Deployed { name: image_name, digest: &record.digest, image, is_built };
            volume_notes = match image_volumes.complete(self, &mut spec, deployed).await {
                Ok(notes) => Ok(notes),
                Err(fault) => Err(rules::as_rejection(fault)?),
            };
        }

        spec.images = record.by_platform();
        spec.provenance.clone_from(&record.provenance);
        spec.deploy.auto_revert |= request.always_revert;
        use_stored_files(&mut spec, &request.stored_files)?;
        if viewer_plan::is_active() && spec.stored_files.is_none() {
            let present = current.and_then(|release| release.spec.stored_files.as_ref());
            use_stored_files(&mut spec, present.map_or(UNBUILT_IMAGE, Digest::as_str))?;
        }
        match preview {
            Some(preview) => input.omitted = preview.apply(&mut spec),
            // Somebody else will deploy it, and this caller may see everything that it can name.
            None if viewer_plan::is_active() && crate::auth::has_role(&app.tenant, None, Role::Viewer) => {}
            None => privileges::check(state, app, &spec)?,
        }
        privileges::check_upstream_jobs(state, app, &spec)?;

        let keeps_images = input.changes_only_settings || from == SpecFrom::Release || request.keeps_digest;
        let pinned = if keeps_images { current.map(|release| &*release.spec) } else { None };
        Box::pin(self.pin_sidecar_images(&app.tenant, &mut spec, pinned)).await?;

        if !request.environment.is_empty() && state.has_requested_dependency(app, &spec) {
            spec.network.environment = Some(request.environment.clone());
        }
        environments::confine(state, app, &mut spec, input, current.map(|release| &*release.spec));
        state.resolve_shared_volumes(app, &mut spec)?;
        let changed = if input.changes_only_settings { current } else { None };
        state.settle_task_volumes(&mut spec, changed.map(|release| &**release));
        state.settle_udp_ports(app, &mut spec);
        state.settle_page_protection(app, &mut spec, changed.map(|release| &*release.spec));

        Arc::make_mut(&mut spec.metadata).file_variables = file_variables;

        input.notes.extend(resolved.notes.into_iter().filter(|note| !kept.contradicts(note)));
        input.image_volumes = volume_notes;
        input.kept = kept;
        input.declared = spec;
        Ok(())
    }
}

pub(super) fn condition_of(request: &v1::DeployRequest) -> Option<Condition> {
    let given = request.condition.as_ref()?;
    Some(Condition { began_at_index: given.began_at_index, deployment: given.deployment })
}

/// A redeploy of a remembered repository has no flags, so with `is_remembered` their settings become edits.
fn apply_flags(
    app: &AppKey,
    spec: &mut AppSpec,
    kept: &mut Kept,
    request: &v1::DeployRequest,
    passwords: &FlagPasswords,
    is_remembered: bool,
) -> Result<(), Fault> {
    let overrides = Overrides { env: request.env.clone(), volumes: request.volumes.clone() };
    let has_flags = !overrides.env.is_empty() || !overrides.volumes.is_empty() || !passwords.is_empty();
    let without_flags = (has_flags && is_remembered).then(|| spec.clone());
    overrides.apply(spec).map_err(Fault::Invalid)?;
    passwords.add_to(spec);

    if let Some(before) = without_flags {
        let edits = merge::edits_after(&app.app, &before, &kept.edits, spec);
        kept.edits.retain(edit::Edit::is_image);
        kept.edits.extend(edits);
    }
    Ok(())
}

/// Merges configs, secrets and dependencies into the declared spec, and applies the last defaults.
fn configure(
    state: &ClusterState,
    app: &AppKey,
    input: &mut Input,
    request: &v1::DeployRequest,
) -> Result<Configured, Fault> {
    let mut configured = state.configure(app, &input.declared).unwrap_or_else(|first| {
        input.missing = state.all_missing(app, &input.declared);
        if !input.missing.contains(&first) {
            input.missing.insert(0, first);
        }
        let spec = input.declared.clone();
        Configured { spec, overrides: Vec::new(), warnings: Vec::new(), reads: Default::default() }
    });
    input.notes.extend(configured.overrides.iter().map(ToString::to_string));
    input.notes.append(&mut configured.warnings);
    if viewer_plan::is_active() {
        configured.spec = viewer_plan::hide(&configured.spec)?;
    }

    let digest = &input.record.digest;
    if let Some((given, base)) = request.patch.as_ref().zip(base_of(state, app)) {
        patch::keep_secret_versions(given, base, &mut configured.spec);
    }
    capacity::apply_defaults(state, app, &mut configured.spec, digest, input.source.from);
    environments::keep_equivalent_confinement(state, app, &mut configured.spec, digest);
    if input.is_edit()
        && let Some(spec) = route_change::without_pending_config(state, app, digest, &configured.spec)
    {
        configured.spec = spec;
    }
    Ok(configured)
}

/// The spec of the command: `spec` with the fields that are no part of its hash.
fn proposed_spec(
    state: &ClusterState,
    app: &AppKey,
    spec: &AppSpec,
    input: &mut Input,
    request: &v1::DeployRequest,
) -> Result<AppSpec, Fault> {
    let from = input.source.from;
    let base = base_of(state, app);
    let patched = request.patch.as_ref().zip(base);

    let keeps_stopped = patched.is_some_and(|(given, _)| given.keeps_stopped);
    let skips_command = request.may_roll_back
        && super::rollback_target::skips_command_in_deploy(
            state,
            app,
            &input.record.digest,
            spec,
            &mut input.notes,
        );
    let basis = keep::basis(state, app, from).map(|basis| Basis { keeps_stopped, skips_command, ..basis });

    let rebased_edits = match base {
        Some(base) if from == SpecFrom::Release && !request.discard_edits => keep::rebased_edits(base, spec),
        _ => Vec::new(),
    };
    let source = match patched {
        Some((given, base)) if !given.takes_image => base.spec.metadata.source.clone(),
        _ => {
            let mut source = input.source.to_record(request);
            // An image by itself, and a change of a project's values, name no way to deploy the source.
            let names_no_way = request.patch.is_some() || (from == SpecFrom::Release && !request.is_built);
            if names_no_way && let Some(last) = base.and_then(|base| base.spec.metadata.source.as_ref()) {
                source.choice.clone_from(&last.choice);
            }
            Some(source)
        }
    };
    let is_new = state.app(app).is_none_or(|app| app.serving.is_none());
    let metadata = Metadata {
        edits: input.kept.edits.clone(),
        rebased_edits,
        source,
        environment: input.environment.environment.clone(),
        is_port_assumed: is_new && !input.source.declares_port(&input.image.facts(), spec),
        tasks_mount_volumes: input.declared.metadata.tasks_mount_volumes,
        requires_task_volumes: input.declared.metadata.requires_task_volumes,
        restore_point_timeout: request.restore_point_timeout_ms.map(std::time::Duration::from_millis),
        isolates_rehearsal: input.declared.metadata.isolates_rehearsal,
        file_variables: input.declared.metadata.file_variables.clone(),
        protects_pages: input.declared.metadata.protects_pages,
        guarded_udp: input.declared.metadata.guarded_udp.clone(),
        job_processes: input.declared.metadata.job_processes.clone(),
        ..Metadata::default()
    };

    Ok(AppSpec {
        takes_routes_from: route_givers(app, &request.takes_routes_from)?,
        basis,
        metadata: Arc::new(metadata),
        ..without_pending(spec, app, &input.pending)
    })
}

fn base_of<'a>(state: &'a ClusterState, app: &AppKey) -> Option<&'a Arc<Release>> {
    state.base_release(state.app(app)?)
}

fn use_stored_files(spec: &mut AppSpec, digest: &str) -> Result<(), Fault> {
    if !digest.is_empty() && spec.file_mounts().next().is_some() {
        spec.stored_files = Some(Digest::new(digest).map_err(|error| Fault::Invalid(error.to_string()))?);
    }
    Ok(())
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
