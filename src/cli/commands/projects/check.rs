//! Translates, builds and plans a project against the running releases. It changes none of them.

use super::step::{self, Step};
use super::{data, manage, operation, record, report, secrets, values, way};
use crate::client::Client;
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::deployments::frontend::{self, Preflight};
use crate::commands::images::build::SharedBuild;
use crate::failure::Failure;
use crate::output::Out;
use anyhow::Context;
use nodectl_driver::Answers;
use nodectl_model::finding::{Finding, code};
use nodectl_project::compose::template::{Patch, Request};
use nodectl_project::compose::{App, Deployed, Project, Source, Target};
use nodectl_proto::v1::{self, mount};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// Set if a server runs this deploy from a project's record.
    pub stored: Option<&'a Request>,
    pub what: &'a SourceArguments,
    /// The flags of every request.
    pub base: &'a v1::DeployRequest,
    pub removal: Removal,
    pub answers: &'a Answers,
}

/// The apps to remove among those that the files have no service for.
#[derive(Clone, Copy, PartialEq)]
pub enum Removal {
    Nothing,
    /// Those that an earlier version of the files had.
    DeletedServices,
    AllOrphans,
}

/// A project that has passed every check.
pub struct Checked {
    pub source: Source,
    pub project: Project,
    pub steps: Vec<Step>,
    pub secrets: secrets::Changes,
    /// The orphans that the deploy removes.
    pub removed: Vec<String>,
    /// The cluster before the builds.
    pub cluster: v1::ListAppsReply,
    pub has_volumes: bool,
}

pub async fn run(
    mut source: Source,
    input: Input<'_>,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Checked> {
    // A refusal needs no cluster.
    let offline = source.translate(Target::Cluster(&Deployed::default()))?;
    if offline.keys.iter().any(|report| report.is_refused) {
        report::show(out, &offline)?;
    }

    let cluster = manage::list_apps(client).await?;
    let apps = &cluster.apps;
    let volumes = manage::list_volumes(client).await?;
    let mut deployed = Deployed {
        is_local: !client.is_far()?,
        has_memory_quota: cluster.has_memory_quota,
        ..deployed(&source.name, apps, &volumes)
    };
    let mut recorded = v1::ProjectRecord::default();
    if input.stored.is_none() {
        recorded = record::get(&source.name, client).await?;
    }
    if recorded.can_encrypt_passwords {
        source.encrypt_passwords();
    }
    if !deployed.apps.is_empty() {
        let in_use = secrets::list(client).await?.into_iter().filter(|secret| !secret.used_by.is_empty());
        source.keep_encrypted(in_use.map(|secret| secret.name));
    }

    let mut what = input.what.clone();
    way::name_main_service(&source.name, &mut what.way, &mut deployed, apps);
    way::pair_volumes(&source, &mut what.way, &mut deployed, out)?;

    let mut project = source.translate(Target::Cluster(&deployed))?;
    let patches = limit_to_patches(&mut project, input.stored, &deployed, apps)?;
    report::show(out, &project)?;
    check_owners(&project, apps)?;
    data::keep_missing(&mut project, &deployed, apps)?;
    let mut secrets = secrets::compare(&project, input.what.build.is_plan, client).await?;

    for (path, text) in project.apps.iter().flat_map(|app| &app.placeholders) {
        std::fs::write(path, text)?;
    }

    let latest = operation::latest(&project.name, client).await?;
    let was_in_files = |app: &String| {
        recorded.services.iter().any(|service| deployed.apps.get(service) == Some(app))
            || latest.iter().flat_map(|it| &it.targets).any(|it| it.name == *app)
    };
    let mut removed = project.orphans.clone();
    removed.retain(|app| {
        input.removal == Removal::AllOrphans
            || (input.removal == Removal::DeletedServices && was_in_files(app))
    });
    if input.removal == Removal::DeletedServices {
        crate::confirm::warn(&keep_configured(&mut removed, &deployed, &recorded));
    }

    // The plan of a patch needs the outcome of its build.
    if patches.is_empty() {
        what.build.preflight = Some(preflight(&project, &secrets.new, &removed, input, client, out)?);
    }
    let prepared =
        prepare_all(&project.apps, &patches, apps, Input { what: &what, ..input }, client, out).await;
    let mut steps = prepared.map_err(|error| with_advice_on_orphans(error, &project.orphans))?;
    if let Some(unencrypted) =
        source.unencrypted().filter(|_| patches.is_empty() && !secrets.changed.is_empty())
    {
        let plain = unencrypted.translate(Target::Cluster(&deployed))?;
        for (step, app) in steps.iter_mut().zip(plain.apps) {
            Box::pin(step.keep_if_unchanged(app, &secrets, apps, client)).await?;
        }
        secrets.changed.retain(|name| steps.iter().flat_map(|it| &it.app.secrets).any(|it| it.name == *name));
    }

    let planned = step::plan_all(&mut steps, &secrets.new, &removed, input, apps, client, out).await;
    let planned = planned.map_err(|error| with_advice_on_orphans(error, &project.orphans));
    planned.context("could not plan the project, so nothing was deployed")?;

    add_replaced_volumes(&mut steps, &removed, &deployed);
    steps.iter_mut().for_each(|step| step.expect_secrets(&secrets));
    values::check_gaps(source.gaps(), &steps, apps)?;
    if let Some(latest) = &latest {
        operation::repeat_skipped(&mut steps, latest, apps);
    }
    step::repeat_one_shots(&mut steps);
    way::store_record(&what.way, &mut steps, apps);
    if input.stored.is_some_and(|stored| stored.keeps_stopped) {
        steps.iter_mut().for_each(|step| step.skip_if_stopped(&project.name));
    }

    Ok(Checked {
        source,
        project,
        steps,
        secrets,
        removed,
        cluster,
        has_volumes: !deployed.volumes.is_empty(),
    })
}

/// The plan of all services that precedes the first build.
fn preflight(
    project: &Project,
    new_secrets: &BTreeSet<String>,
    removed: &[String],
    input: Input<'_>,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Arc<Preflight>> {
    let mut batch = Vec::new();
    for app in &project.apps {
        let source = step::source_of(&app.without_secrets(new_secrets))?;
        batch.push(v1::DeployRequest {
            source: Some(v1::deploy_request::Source::Manifest(source)),
            takes_routes_from: removed.to_vec(),
            reset_scale: input.what.reset_scale,
            discard_edits: input.what.discard_edits,
            starts_stopped: input.base.starts_stopped,
            environment: step::selected_environment(app, input.what),
            environment_context: input.what.build.deploy_environment.context.clone(),
            ..Default::default()
        });
    }

    Ok(frontend::driver(client, out, input.answers.clone()).preflight_all(batch, &input.base.assumed))
}

/// For `project set`: returns the patch of each service that has a release, and drops the rest from the project.
fn limit_to_patches(
    project: &mut Project,
    stored: Option<&Request>,
    deployed: &Deployed,
    apps: &[v1::AppStatus],
) -> anyhow::Result<BTreeMap<String, Patch>> {
    let Some(stored) = stored else { return Ok(BTreeMap::new()) };
    let mut patches = stored.patches(Target::Cluster(deployed), tempfile::tempdir()?.path())?;
    let has_only_variables = stored.record.environment.is_some();
    if has_only_variables {
        project.keys.retain(|key| key.is_refused);
        project.orphans.clear();
    }

    for app in &mut project.apps {
        if has_only_variables {
            app.is_one_shot = deployed.one_shots.contains_key(&app.name);
        } else if !step::has_served(&app.name, apps) {
            patches.remove(&app.service);
        }
        if let Some(patch) = patches.get(&app.service) {
            app.secrets.retain(|secret| patch.secrets.contains(&secret.name));
            app.data.retain(|_| patch.keys.contains("volumes"));
        }
    }
    Ok(patches)
}

/// Adds to the plan of a new service each volume that a `removed` app has at the same path, and that no service mounts.
/// The service and its volume were then both renamed, which the server cannot see in the deploy of one app.
fn add_replaced_volumes(steps: &mut [Step], removed: &[String], deployed: &Deployed) {
    let mounted: Vec<String> = steps.iter().flat_map(|step| step.app.volumes()).collect();
    for (app, name, path) in &deployed.mounts {
        if !removed.contains(app) || mounted.iter().any(|mount| mount.starts_with(&format!("{name}:"))) {
            continue;
        }

        let has_path = |step: &Step| step.app.volumes().iter().any(|it| it.ends_with(&format!(":{path}")));
        let successor = steps.iter_mut().find(|step| step.plan.compared_with.is_none() && has_path(step));
        if let Some(Step { plan, .. }) = successor {
            let volume = format!("{app}/{name}");
            let text = format!("this release does not mount volume {volume}: its data stays on disk, unused");
            let purpose = format!("leave the data of volume {volume} behind");
            let mut findings = plan.all_findings();
            findings
                .push(Finding::warning(&volume, text).needing_consent(purpose).with_code(code::LEFT_VOLUME));
            plan.set_findings(&findings);
        }
    }
}

/// Takes the apps with config, secrets or edits of their own out of `removed`, and returns a warning for each.
/// No commit has those, so reverting the push would not bring them back.
fn keep_configured(
    removed: &mut Vec<String>,
    deployed: &Deployed,
    recorded: &v1::ProjectRecord,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (service, app) in &deployed.apps {
        let prefix = format!("{service}: ");
        let has_overrides = recorded.overrides.iter().any(|line| line.to_lowercase().starts_with(&prefix));
        if has_overrides && removed.contains(app) {
            removed.retain(|other| other != app);
            warnings.push(format!(
                "{app} is not removed, because it has config or edits that are not in the repository; `nodectl app rm {app}` deletes it with them"
            ));
        }
    }
    warnings
}

fn with_advice_on_orphans(error: anyhow::Error, orphans: &[String]) -> anyhow::Error {
    let message = error.root_cause().to_string();
    match orphans.iter().find(|app| message.contains(&format!("belongs to app {app}:"))) {
        Some(app) => Failure::new(message)
            .hint(format!("the files have no service for {app}; with --remove-orphans, its routes and ports move to the other services"))
            .into(),
        None => error,
    }
}

/// Builds or pulls the images. One that another starts `FROM` comes first; the result is in the order of `apps`.
async fn prepare_all(
    apps: &[App],
    patches: &BTreeMap<String, Patch>,
    running: &[v1::AppStatus],
    input: Input<'_>,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Vec<Step>> {
    let mut pending: Vec<_> =
        apps.iter().enumerate().map(|(index, app)| (index, app, app.base_images())).collect();
    let mut shared_builds = shared_builds(&pending);
    let mut steps = BTreeMap::new();
    let mut built = BTreeMap::new();
    while !pending.is_empty() {
        let is_pending =
            |image: &String| pending.iter().any(|(_, app, _)| app.builds.as_ref() == Some(image));
        let next = pending.iter().position(|(.., bases)| !bases.iter().any(is_pending));
        let (index, app, _) = pending.remove(next.unwrap_or(0));

        let mut app = app.clone();
        app.use_images(&built);
        let service = app.service.clone();
        let patch = patches.get(&app.service);
        let shared = shared_builds.remove(&app.name);
        let step = Box::pin(Step::prepare(app, patch, shared, running, input, client, out)).await;
        let subject = if step.as_ref().is_err_and(frontend::is_refusal) { "the project" } else { &service };
        let step = step.with_context(|| format!("could not prepare {subject}, so nothing was deployed"))?;
        built.extend(step.app.builds.clone().zip(step.built_image()));
        steps.insert(index, step);
    }

    Ok(steps.into_values().collect())
}

/// The build that each app shares with others, by app. `apps` have their positions and base images. Those can differ
/// for one Dockerfile, since a service never starts `FROM` the image that it builds itself.
fn shared_builds(apps: &[(usize, &App, BTreeSet<String>)]) -> BTreeMap<String, Arc<SharedBuild>> {
    let mut builds = BTreeMap::new();
    for (_, app, bases) in apps {
        if builds.contains_key(&app.name) {
            continue;
        }

        let same =
            apps.iter().filter(|(_, other, other_bases)| bases == other_bases && app.has_same_build(other));
        let names: Vec<String> = same.map(|(_, other, _)| other.name.clone()).collect();
        let build = Arc::new(SharedBuild::new(names.clone()));
        builds.extend(names.into_iter().map(|name| (name, build.clone())));
    }
    builds
}

fn deployed(project: &str, apps: &[v1::AppStatus], volumes: &[v1::VolumeView]) -> Deployed {
    let records =
        volumes.iter().filter(|view| view.project == project).filter_map(|view| view.record.as_ref());
    let volumes = records.filter_map(|record| Some((record.app.as_ref()?.app.clone(), record.name.clone())));
    let mut deployed = Deployed { volumes: volumes.collect(), ..Deployed::default() };

    for status in apps.iter().filter(|status| manage::project_of(status) == Some(project)) {
        let app = manage::app_of(status);
        deployed.apps.insert(manage::service_of(status).to_lowercase(), app.to_owned());

        let processes =
            status.release.iter().flat_map(|release| &release.spec).flat_map(|spec| spec.processes.values());
        for process in processes {
            if process.once {
                deployed.one_shots.insert(app.to_owned(), process.command.clone().unwrap_or_default().items);
            } else if process.container.as_ref().and_then(|options| options.restart_retries) != Some(0) {
                deployed.restarted.insert(app.to_owned());
            }

            for mount in &process.mounts {
                let name = match &mount.source {
                    Some(mount::Source::Volume(volume)) => &volume.name,
                    Some(mount::Source::Shared(volume)) => &volume.name,
                    _ => continue,
                };
                deployed.mounts.insert((app.to_owned(), name.clone(), mount.path.clone()));
            }
        }

        for source in manage::mounts_of(status) {
            match source {
                mount::Source::Volume(volume) => {
                    deployed.private.insert((app.to_owned(), volume.name.clone()));
                }
                mount::Source::Shared(volume) => _ = deployed.shared.insert(volume.name.clone()),
                mount::Source::HostPath(path) => _ = deployed.host_paths.insert(path.clone()),
                _ => {}
            }
        }
    }

    deployed
}

/// The server lets a project take over an app that has none, for the sake of imported manifests.
fn check_owners(project: &Project, apps: &[v1::AppStatus]) -> Result<(), Failure> {
    let mut foreign = apps.iter().filter(|status| manage::project_of(status) != Some(project.name.as_str()));
    let Some(status) =
        foreign.find(|status| project.apps.iter().any(|app| app.name == manage::app_of(status)))
    else {
        return Ok(());
    };

    let owner = manage::project_of(status).map_or("no project".to_owned(), |name| format!("project {name}"));
    Err(Failure::new(format!("the app {} exists, and belongs to {owner}", manage::app_of(status)))
        .hint("nothing was changed; choose another name with --project-name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn push_keeps_a_deleted_service_that_has_its_own_config() {
        let apps = ["db", "db-admin", "web"].map(|service| (service.to_owned(), format!("shop-{service}")));
        let cluster = Deployed { apps: apps.into(), ..Deployed::default() };
        let overrides = vec!["db-admin: variable KEY".to_owned(), "web: variable TITLE".to_owned()];
        let recorded = v1::ProjectRecord { overrides, ..Default::default() };
        let mut removed = vec!["shop-db".to_owned(), "shop-db-admin".to_owned()];

        let warnings = keep_configured(&mut removed, &cluster, &recorded);

        assert_eq!(removed, ["shop-db"]);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].starts_with("shop-db-admin is not removed"), "{warnings:?}");
    }

    #[test]
    fn volumes_of_removed_apps_count_only_for_their_own_project() {
        let volume = |app: &str, project: &str| v1::VolumeView {
            record: Some(v1::VolumeRecord {
                app: Some(v1::AppKey { tenant: "default".into(), app: app.into() }),
                name: "data".into(),
                ..Default::default()
            }),
            project: project.into(),
            ..Default::default()
        };
        let volumes =
            [volume("shop-staging-db", "shop-staging"), volume("shop-tools", ""), volume("cache", "shop")];

        let found = deployed("shop", &[], &volumes).volumes;

        assert_eq!(Vec::from_iter(found), [("cache".to_owned(), "data".to_owned())]);
    }
}
