//! Converts a manifest or an image name to a complete spec, its content hash, and the deploy command.

pub use nodectl_proto::hash::content_hash;

use super::{capacity, show, target};
use crate::public::edits::keep::{self, SpecFrom};
use crate::{Api, Fault, StoreError, tenant};
use nodectl_forge::confine::Confinement;
use nodectl_model::ClusterState;
use nodectl_model::Missing;
use nodectl_model::app::AppSpec;
use nodectl_model::app::edit::{self, Metadata};
use nodectl_model::app::variants::{Platforms, without_cpu_variant};
use nodectl_model::cluster::features::LEVEL_3;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, ImageRecord, Rejection, Reply};
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use nodectl_model::manifest::edit::{build_table, merge};
use nodectl_model::manifest::{self, ImageFacts, Manifest, Overrides, Resolved};
use nodectl_proto::v1;
use nodectl_proto::v1::deploy_request::Source;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum attempts to merge a deploy with concurrently changing configs, which rarely change this often.
pub(crate) const MERGE_TRIES: u32 = 5;

impl Api {
    pub(crate) async fn deploy_app(&self, request: v1::DeployRequest) -> Result<v1::DeployReply, Fault> {
        // Until a release references an unnamed image, only this lock protects it from garbage collection.
        let _naming = self.naming.read().await;

        let request = v1::DeployRequest { deployed_first: Vec::new(), ..request };
        let build_secrets = super::build_secrets::named_by(&request);
        let (mut prepared, reply) = self.propose_deploy(request).await?;
        prepared.notes.extend(self.grant_build_secrets(&prepared.app, build_secrets).await);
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
    async fn propose_deploy(&self, request: v1::DeployRequest) -> Result<(Prepared, Reply), Fault> {
        let mut tries = 1;
        loop {
            let mut prepared = self.prepare_deploy(request.clone()).await?;
            prepared.notes.extend(
                self.prefetch_for_rollout(&prepared.state, &prepared.app, &prepared.image, &prepared.spec)
                    .await?,
            );
            if request.refuse_if_superseded {
                // Copying the image may have taken minutes.
                super::superseded::check(&self.store.view().state, &prepared.app, &prepared.image)?;
            }
            match self.store.propose(&self.by(), prepared.action.clone()).await {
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
    pub(super) async fn prepare_deploy_in(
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
        let mut image = self.image_to_deploy(&tenant, &deploy_source.image).await?;

        // Finding the image made a linearizable read, so the local view is current.
        let state = simulated.cloned().unwrap_or_else(|| self.store.view().state);
        if matches!(deploy_source.by, By::Image { .. }) {
            let has_release = state.app(&key).and_then(|app| target::base_of(&state, app)).is_some();
            deploy_source.from = if has_release { SpecFrom::Release } else { deploy_source.from };
        } else if request.image_override.is_none()
            && !request.discard_edits
            && let Some(edited) = keep::release_replacing(&state, &key, &image.1.digest)
        {
            image = self.image_of_release(&edited).await?;
            deploy_source.from = SpecFrom::Manifest { keeps_image: true };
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
        deploy_source: DeploySource,
        (image_name, record): (String, Arc<ImageRecord>),
        request: v1::DeployRequest,
    ) -> Result<Prepared, Fault> {
        check_platform(&state, &image_name, &record)?;
        let image = self.host.image(&record.digest).await?;
        let facts = image.facts();

        let app = AppKey { tenant, app: deploy_source.app.clone() };
        state.check_not_database(&app)?;
        check_not_leaving(&state, &app)?;
        if request.refuse_if_superseded {
            super::superseded::check(&state, &app, &record.digest)?;
        }
        let current = state.app(&app).and_then(|app| target::base_of(&state, app));
        let preview = crate::public::forge::confinement(&state, &app)?;
        let template = preview.as_ref().and_then(Confinement::template);
        let mut resolved = deploy_source
            .resolve(&facts, current.map(|release| &*release.spec).or(template.as_ref()))?
            .with_labels(&image.labels)
            .map_err(Fault::Invalid)?;
        let (from, source) = (deploy_source.from, deploy_source.to_record(&request));
        let described = merge::Image { facts: &facts, labels: &image.labels };
        let mut kept =
            keep::in_deploy(&state, &app, &mut resolved.spec, described, from, request.discard_edits)?;
        let overrides = Overrides { env: request.env, volumes: request.volumes };
        // A redeploy of the remembered repository has no flags, so their settings must last.
        let has_flags = !overrides.env.is_empty() || !overrides.volumes.is_empty();
        let without_flags = (has_flags && !source.url.is_empty()).then(|| resolved.spec.clone());
        overrides.apply(&mut resolved.spec).map_err(Fault::Invalid)?;
        if let Some(before) = without_flags {
            let edits = merge::edits_after(&app.app, &before, &kept.edits, &resolved.spec);
            kept.edits.retain(edit::Edit::is_image);
            kept.edits.extend(edits);
        }
        kept.settle(&app, &resolved.spec, from);
        resolved.spec.images =
            if state.feature_level >= LEVEL_3 { record.by_platform() } else { Default::default() };
        if state.feature_level < LEVEL_3 {
            // An older server would drop the mark from its copy of the release.
            let processes = resolved.spec.processes.values_mut();
            processes.for_each(|process| process.placement.pins_default_reschedule = false);
        }
        resolved.spec.provenance.clone_from(&record.provenance);
        resolved.spec.deploy.auto_revert |= request.always_revert;
        if resolved.spec.routes.iter().any(|route| route.options.ask.is_some()) {
            // An older server would read it as a route for every host.
            state.require_level(LEVEL_3, "tls = \"on-demand\"")?;
        }
        if resolved.spec.routes.iter().any(|route| route.options.reuse_connections.is_some()) {
            state.require_level(nodectl_model::cluster::features::LEVEL_4, "reuse_connections = false")?;
        }
        if !request.stored_files.is_empty() && resolved.spec.file_mounts().next().is_some() {
            let digest =
                Digest::new(&request.stored_files).map_err(|error| Fault::Invalid(error.to_string()))?;
            resolved.spec.stored_files = Some(digest);
        }
        match preview {
            Some(preview) => resolved.notes.extend(preview.apply(&mut resolved.spec)),
            None => super::privileges::check(&state, &app, &resolved.spec)?,
        }
        if !request.environment.is_empty() && state.has_requested_dependency(&app, &resolved.spec) {
            resolved.spec.network.environment = Some(request.environment.clone());
        }
        resolved.notes.extend(crate::public::jobs::check_deploy(
            &state,
            &app,
            &resolved.spec,
            &request.deployed_first,
        )?);
        state.resolve_shared_volumes(&app, &mut resolved.spec)?;
        Box::pin(self.check_stored_files(&state, &app, &resolved.spec)).await?;
        deploy_source.check_network(
            &state,
            &app,
            &without_pending(&resolved.spec, &app, &request.deployed_first),
        )?;
        let configured = state
            .configure(&app, &resolved.spec)
            .map_err(|missing| deploy_source.missing(&state, &app, &missing))?;
        self.check_secret_variables(&state, &app.tenant, &configured.spec)?;
        let scaled = state.app(&app).filter(|_| !request.reset_scale).map(|app| &**app);
        capacity::check(&state, &app, &configured.spec, scaled)?;
        let hash = content_hash(&record.digest, &configured.spec);
        let ingress = self.ingress_report(&state);
        let urls = ingress.urls(&app, &configured.spec);
        let spec = Arc::new(configured.spec);
        let takes_routes_from = route_givers(&state, &app, &request.takes_routes_from)?;

        let mut notes = deploy_source.notes;
        notes.extend(resolved.notes.into_iter().filter(|note| !kept.contradicts(note)));
        notes.extend(configured.overrides.iter().map(ToString::to_string));
        notes.extend(configured.warnings);
        notes.extend(ingress.problems(&app, &spec));
        notes.extend(ingress.limit_warnings_for(&app, &spec).iter().map(|text| format!("warning: {text}")));
        notes.extend(spec_notes(&state, &app, &spec, &facts, request.reset_scale));
        notes.extend(kept.notes);

        let basis = keep::basis(&state, &app, from);
        let mut proposed =
            AppSpec { takes_routes_from, basis, ..without_pending(&spec, &app, &request.deployed_first) };
        let metadata = Metadata { edits: kept.edits, source: Some(source), warnings: keep::warnings(&notes) };
        keep::record(&state, &mut proposed, metadata);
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
        Ok(Prepared { app, action, spec, hash, image: record.digest.clone(), notes, urls, state })
    }
}

/// The consequences of a complete spec that would otherwise surprise the user.
fn spec_notes(
    state: &ClusterState,
    app: &AppKey,
    spec: &AppSpec,
    facts: &ImageFacts,
    resets_scale: bool,
) -> Vec<String> {
    let mut notes = Vec::from_iter(state.note_outdated_dependents(app, spec));
    notes.extend(own_env(spec));
    notes.extend(joins_project(state, app, spec));
    notes.extend(excluded_nodes(state, spec));
    notes.extend(kept_scale(state, app, resets_scale));
    notes.extend(
        spec.processes.iter().filter_map(|(name, process)| show::separate_data(name, process, process.count)),
    );
    notes.extend(
        manifest::volume_warnings(spec, &facts.volumes).iter().map(|text| format!("warning: {text}")),
    );
    notes.extend(super::volume_warnings::unmounted(state, app, spec));
    notes.extend(super::volume_warnings::opened_by_tasks(state, app));
    notes
}

/// A deploy that is about to be proposed.
pub(crate) struct Prepared {
    pub app: AppKey,
    pub action: Action,
    pub spec: Arc<AppSpec>,
    pub hash: String,
    pub image: Digest,
    pub notes: Vec<String>,
    pub urls: Vec<String>,
    /// The state that the deploy was prepared against.
    pub state: ClusterState,
}

/// Different sources, and different versions of a stack, can give the same image. A deploy names only the digest,
/// so the app's own newest build of it decides which of them the release records.
fn with_own_provenance(
    state: &ClusterState,
    tenant: &TenantName,
    app: &AppName,
    record: Arc<ImageRecord>,
) -> Arc<ImageRecord> {
    let prefix = format!("{app}:");
    let own =
        state.images_of(tenant).filter(|(name, it)| name.starts_with(&prefix) && it.digest == record.digest);
    let newest = own.max_by_key(|(_, it)| it.loaded_at).and_then(|(_, it)| it.provenance.clone());
    match newest {
        Some(provenance) => {
            Arc::new(ImageRecord { provenance: Some(provenance), ..ImageRecord::clone(&record) })
        }
        None => record,
    }
}

/// Rejects a deploy while an app of the same name is still being removed.
pub(crate) fn check_not_leaving(state: &ClusterState, key: &AppKey) -> Result<(), Fault> {
    if state.app(key).is_none_or(|app| !app.removing) {
        return Ok(());
    }

    let left = match state.instances_of(key).count() {
        0 => String::new(),
        1 => ", and 1 instance is still stopping".to_owned(),
        count => format!(", and {count} instances are still stopping"),
    };
    Err(Fault::Conflict(format!(
        "app {key} is being removed{left}: deploy it again once it is gone (`nodectl app \
         rm {key}` waits for that)"
    )))
}

/// Taking a route changes the app that has it, so the caller must be allowed to deploy that app too.
fn route_givers(state: &ClusterState, app: &AppKey, names: &[String]) -> Result<Vec<AppName>, Fault> {
    let check = |name: &String| -> Result<AppName, Fault> {
        let giver = AppKey { tenant: app.tenant.clone(), app: target::app_name(name)? };
        crate::auth::check_app(&giver)?;
        state.require_level(LEVEL_3, "taking over a route")?;
        Ok(giver.app)
    };
    names.iter().map(check).collect()
}

/// `spec` without its dependencies on `pending`, the apps that a plan assumes to be deployed first.
fn without_pending(spec: &AppSpec, app: &AppKey, pending: &[String]) -> AppSpec {
    let mut spec = spec.clone();
    spec.network.depends_on.retain(|dependency| {
        let key = dependency.key(&app.tenant);
        key.tenant != app.tenant || !pending.iter().any(|name| name == key.app.as_str())
    });
    spec
}

/// A deploy request before its image is resolved.
struct DeploySource {
    app: AppName,
    image: String,
    by: By,
    from: SpecFrom,
    notes: Vec<String>,
}

enum By {
    Manifest(Box<Manifest>),
    Image { port: Option<u16> },
}

impl DeploySource {
    fn read(
        source: Source,
        image_override: Option<String>,
        environment: Option<&str>,
    ) -> Result<Self, Fault> {
        let from = SpecFrom::Manifest { keeps_image: false };
        match source {
            Source::Manifest(v1::ManifestSource { file_name, text }) => {
                let file = if file_name.is_empty() { "nodectl.toml" } else { &file_name };
                let manifest =
                    manifest::parse_environment(file, &text, environment).map_err(Fault::Manifest)?;

                let mut notes = Vec::new();
                let image = match (&image_override, &manifest.image, &manifest.build) {
                    (Some(given), own, _) => {
                        if let Some(own) = own.as_ref().filter(|own| *own != given) {
                            notes.push(format!("image {given} overrides the manifest's {own}"));
                        }
                        given.clone()
                    }
                    (None, Some(own), _) => own.clone(),
                    (None, None, Some(build)) => {
                        return Err(Fault::Invalid(format!(
                            "{file} builds its image from the directory {:?}: build it \
                             first and give its name; `nodectl deploy` does both",
                            build.folder
                        )));
                    }
                    (None, None, None) => {
                        return Err(Fault::Invalid(format!(
                            "{file} names no image: add image = \"NAME\", or [build] with static = \"FOLDER\""
                        )));
                    }
                };

                let app = manifest.app.clone();
                Ok(DeploySource { app, image, by: By::Manifest(Box::new(manifest)), from, notes })
            }
            Source::Image(_) if environment.is_some() => {
                Err(Fault::Invalid("an environment needs a manifest".into()))
            }
            Source::Image(v1::ImageSource { image, app, port }) => {
                let image = image_override.unwrap_or(image);
                if image.is_empty() {
                    return Err(Fault::Invalid("no image specified: see `nodectl image ls`".into()));
                }

                let port = match port {
                    Some(port) => {
                        Some(u16::try_from(port).ok().filter(|port| *port > 0).ok_or_else(|| {
                            Fault::Invalid(format!("the port must be from 1 to 65535; it is {port}"))
                        })?)
                    }
                    None => None,
                };

                let mut notes = Vec::new();
                let app = if app.is_empty() {
                    let app = app_of_image(&image)?;
                    notes.push(format!("app {app} (from the image's name)"));
                    app
                } else {
                    target::app_name(&app)?
                };
                Ok(DeploySource { app, image, by: By::Image { port }, from, notes })
            }
        }
    }

    /// The source that the release remembers.
    fn to_record(&self, request: &v1::DeployRequest) -> edit::Source {
        let build = match &self.by {
            By::Manifest(manifest) => build_table(manifest),
            By::Image { .. } => String::new(),
        };
        let mut source = keep::read_source(&request.checkout.clone().unwrap_or_default(), build);

        // Clients before version 0.4 do not say that they built the image, but name it by its digest.
        let is_built = match &self.by {
            By::Manifest(manifest) => manifest.image.is_none() && self.image.starts_with("sha256:"),
            By::Image { .. } => false,
        };
        if !request.is_built && !is_built {
            source.image.clone_from(&self.image);
        }
        source
    }

    /// Refuses unresolved dependencies and unknown egress groups, with their lines if there is a manifest.
    fn check_network(&self, state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
        let By::Manifest(manifest) = &self.by else {
            return state
                .check_dependencies(app, spec)
                .map_err(|refusal| Fault::Conflict(refusal.to_string()));
        };

        let unresolved = state.unresolved_dependencies(app, spec).into_iter();
        let mut errors: Vec<_> =
            unresolved.map(|(dependency, problem)| manifest.dependency_error(dependency, problem)).collect();
        let egress = state.check_egress(&app.tenant, &spec.network);
        errors.extend(egress.err().map(|problem| manifest.egress_error(problem)));
        errors.extend(
            state.resolve_databases(app, spec).err().map(|problem| manifest.databases_error(problem)),
        );
        errors.sort_by_key(|error| error.line);

        if errors.is_empty() { Ok(()) } else { Err(Fault::Manifest(errors)) }
    }

    fn missing(&self, state: &ClusterState, app: &AppKey, missing: &Missing) -> Fault {
        match (&self.by, missing) {
            (By::Manifest(manifest), Missing::Set(set)) => {
                Fault::Manifest(vec![manifest.unknown_set(set, state.config_sets(&app.tenant))])
            }
            (By::Manifest(manifest), Missing::Secret(secret)) => {
                let known = state.secrets_of(&app.tenant).map(|secret| &secret.id.name);
                let known = known.filter(|name| !name.is_dependency_value());
                Fault::Manifest(vec![manifest.unknown_secret(secret, known)])
            }
            (By::Image { .. }, missing) => {
                Fault::Conflict(format!("app {app} uses the {missing}, which does not exist"))
            }
        }
    }

    /// `current` is the spec of the app's release, if the app exists.
    fn resolve(&self, facts: &ImageFacts, current: Option<&AppSpec>) -> Result<Resolved, Fault> {
        let invalid = |problem: String| Fault::Invalid(format!("image {}: {problem}", self.image));
        match (&self.by, current) {
            (By::Manifest(manifest), _) => manifest.resolve(facts).map_err(Fault::Manifest),
            (By::Image { port }, Some(spec)) => manifest::with_new_image(spec, facts, *port).map_err(invalid),
            (By::Image { port }, None) => manifest::from_image(facts, *port).map_err(invalid),
        }
    }
}

/// Warns that an app without a project is replaced by a member, which may be a coincidence of names.
fn joins_project(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Option<String> {
    let project = spec.project_name()?;
    let is_outside = state.app(app).is_some() && state.project_of(app).is_none();
    is_outside.then(|| {
        format!("warning: app {app} is in no project so far; with its volumes, it joins project {project}")
    })
}

/// Notes each variable that a process's own `env` overrides, which would otherwise surprise the user.
fn own_env(spec: &AppSpec) -> Vec<String> {
    if spec.config.is_none() {
        return Vec::new();
    }

    let processes = spec.processes.iter().flat_map(|(name, process)| {
        let said_twice = process.env.keys().filter(|variable| spec.env.contains_key(*variable));
        said_twice.map(move |variable| {
            format!("{variable}: [process.{name}] env overrides {}", spec.origin(variable))
        })
    });
    processes.collect()
}

/// `ghcr.io/acme/my_shop:1.4` → `my-shop`.
pub(crate) fn app_of_image(image: &str) -> Result<AppName, Fault> {
    let name = image.split('@').next().unwrap_or_default();
    let last = name.rsplit('/').next().unwrap_or_default();
    let last = last.split(':').next().unwrap_or_default();
    let label = last.to_ascii_lowercase().replace(['_', '.'], "-");
    AppName::new(&label).map_err(|_| {
        Fault::Invalid(format!("cannot derive an app name from image {image:?}: set one with --name"))
    })
}

/// Checks that some node supports the image's platform. The scheduler chooses the node.
pub(crate) fn check_platform(state: &ClusterState, name: &str, record: &ImageRecord) -> Result<(), Fault> {
    let nodes: BTreeSet<&str> = state
        .nodes
        .values()
        .filter(|node| node.status == NodeStatus::Up)
        .map(|node| node.platform.as_str())
        .collect();

    let platform = &record.platform;
    let runs =
        |node: &str| node == without_cpu_variant(platform) || record.variants.images.contains_key(node);
    if nodes.is_empty() || nodes.iter().any(|node| runs(without_cpu_variant(node))) {
        return Ok(());
    }

    let nodes: Vec<&str> = nodes.into_iter().collect();
    Err(Fault::Conflict(format!(
        "image {name} is {platform}, this cluster's nodes are {}: build or load it for one of those",
        nodes.join(", ")
    )))
}

/// Notes the nodes of a mixed cluster that cannot run the image.
fn excluded_nodes(state: &ClusterState, spec: &AppSpec) -> Option<String> {
    let platforms = Platforms::Listed(&spec.images);
    let excluded = state.nodes.values().filter(|node| !node.witness && !platforms.include(node));
    let others: BTreeSet<&str> = excluded.map(|node| node.platform.as_str()).collect();

    let others = Vec::from_iter(others).join(" or ");
    (!spec.images.is_empty() && !others.is_empty())
        .then(|| format!("the image is for {platforms}, so it does not run on the {others} nodes"))
}

/// Notes that counts set by `scale` still override the manifest, which would otherwise surprise the user.
fn kept_scale(state: &ClusterState, app: &AppKey, reset: bool) -> Option<String> {
    let scale = &state.app(app)?.scale;
    if scale.is_empty() || reset {
        return None;
    }
    let counts: Vec<String> = scale.iter().map(|(process, count)| format!("{process}={count}")).collect();
    Some(format!(
        "count {} (from `nodectl scale`; --reset-scale goes back to the manifest)",
        counts.join(" ")
    ))
}
