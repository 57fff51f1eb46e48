//! Derives the inputs of a buildpack build from the app that it is for.

use super::app_secrets;
use crate::host::Host;
use crate::public::workloads::rollout::refusals::privileges;
use crate::public::workloads::target;
use crate::{Fault, auth};
use nodectl_build::buildpack::{CurrentSite, NODE_VERSION_LABEL, Request, SITE_DIRECTORY_LABEL};
use nodectl_model::ClusterState;
use nodectl_model::app::network::Dependency;
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use nodectl_model::manifest::built::PROCESSES_LABEL;
use nodectl_model::manifest::{self, Overrides};
use nodectl_project::build_plan::{CHOICES_LABEL, Choices, Inputs, LAUNCHER};
use nodectl_proto::v1;
use std::time::Duration;

/// `owner` is the name of the image, which without a manifest is that of the app. `depends_on` replaces the
/// manifest's.
pub(super) async fn request(
    host: &dyn Host,
    state: &ClusterState,
    tenant: &TenantName,
    owner: &str,
    wanted: v1::BuildpackBuild,
    depends_on: Option<Vec<Dependency>>,
) -> Result<Request, Fault> {
    let v1::BuildpackBuild {
        buildpacks,
        stack,
        run_image,
        manifest: source,
        builder,
        env,
        settings,
        is_site,
    } = wanted;
    let inputs = Inputs { buildpacks, stack, builder, is_site, ..Inputs::default() };
    let mut request = Request { inputs, run_image, ..Request::default() };
    let manifest = source.as_ref().map(|source| manifest::parse(&source.file_name, &source.text));
    let manifest = manifest.transpose().map_err(Fault::Manifest)?;
    let Some(app) =
        manifest.as_ref().map(|manifest| manifest.app.clone()).or_else(|| AppName::new(owner).ok())
    else {
        request.inputs.env = env;
        return Ok(request);
    };
    let app = AppKey { tenant: tenant.clone(), app };
    auth::check_app(&app)?;

    let current = state.app(&app).and_then(|app| target::base_of(state, app)).map(|release| &*release.spec);
    let serving = state.app(&app).and_then(|it| state.release(&app, it.serving?));
    request.inputs.is_serving = serving.is_some();
    if let Some(release) = serving {
        add_earlier_choices(&mut request, host, &release.image).await;
    }
    request.inputs.current_processes =
        serving.iter().flat_map(|release| release.spec.processes.keys()).map(ToString::to_string).collect();
    let web = current.and_then(|spec| spec.processes.iter().find(|(name, _)| name.as_str() == "web"));
    request.inputs.current_web = web.and_then(|(_, process)| process.command.clone());
    request.inputs.current_port = web.and_then(|(_, process)| process.port);

    // A deploy without a manifest keeps the settings of the current release.
    let mut spec = match manifest {
        Some(manifest) => {
            request.inputs.site_directory = manifest.build.map(|site| site.folder);
            request.inputs.workspace = manifest.source_build.and_then(|build| build.workspace);
            request.site_downloads = manifest.downloads;
            manifest.spec
        }
        None => current.cloned().unwrap_or_default(),
    };
    if let Some(depends_on) = depends_on {
        spec.network.depends_on = depends_on;
    }
    request.inputs.set_processes(&spec, source.as_ref().map_or("", |source| source.text.as_str()));
    if let Some(first_build) = settings {
        request.inputs.declared = first_build.declared.into_iter().collect();
        request.inputs.has_commands = first_build.has_commands;
        request.inputs.site_directory = first_build.site_directory;
        request.inputs.workspace = first_build.workspace;
        request.site_downloads = first_build.downloads;
    }

    Overrides { env, ..Overrides::default() }.apply(&mut spec).map_err(Fault::Invalid)?;
    let preview = crate::public::forge::confinement(state, &app)?;
    if let Some(preview) = &preview {
        preview.apply(&mut spec);
        request.inputs.is_preview = true;

        let key = preview.original_key();
        if let Some(release) = state.app(&key).and_then(|it| state.release(&key, it.serving?)) {
            let mut original = Box::<Request>::default();
            add_earlier_choices(&mut original, host, &release.image).await;
            request.inputs.original_heroku_version = original.inputs.served_heroku_version();
        }
    }
    let configured = state.configure(&app, &spec);
    let configured =
        configured.map_err(|missing| Fault::NotFound(format!("the {missing} does not exist")))?;
    request.compared_variables = super::inputs::variables(state, tenant, &configured.spec);
    request.inputs.env = configured.spec.env;

    // A manifest can name any secret or database, so it counts only if the caller could also deploy it.
    let image_app = AppName::new(owner).ok().map(|app| AppKey { tenant: tenant.clone(), app });
    request.secrets = match image_app.filter(|other| *other != app) {
        Some(other) if crate::public::forge::confinement(state, &other)?.is_some() => {
            app_secrets::current(state, &other)?
        }
        _ if preview.is_some() || privileges::check(state, &app, &spec).is_ok() => configured.spec.secrets,
        _ => app_secrets::current(state, &app)?,
    };
    Ok(request)
}

/// Adds the choices of the build that made the serving image. If that is unavailable, the build must still work, and
/// chooses again with a warning.
async fn add_earlier_choices(request: &mut Request, host: &dyn Host, image: &Digest) {
    // Allows for a busy disk or a slow peer.
    const TIMEOUT: Duration = Duration::from_secs(10);
    let image = match tokio::time::timeout(TIMEOUT, host.image(image)).await {
        Ok(Ok(image)) => image,
        Ok(Err(error)) => {
            request.inputs.image_failure = Some(error.to_string());
            return;
        }
        Err(_) => {
            request.inputs.image_failure = Some(format!("no response in {TIMEOUT:?}"));
            return;
        }
    };

    let directory = image.labels.get(SITE_DIRECTORY_LABEL).map(Into::into);
    request.current_site = image.facts().is_static_site.then_some(CurrentSite { directory });
    request.inputs.ignored_node_file = !image.labels.contains_key(NODE_VERSION_LABEL);

    let is_from_source = image.labels.contains_key(PROCESSES_LABEL) || request.current_site.is_some();
    request.inputs.current_choices = match image.labels.get(CHOICES_LABEL) {
        // Any image can have any label, and an invalid one is not that of a build.
        Some(json) => serde_json::from_str(json).ok(),
        None => is_from_source
            .then(|| Choices { expands_lists: image.entrypoint == [LAUNCHER], ..Choices::default() }),
    };
}
