//! Reads a directory, checks it as a whole, and shows its differences from the cluster. It builds and pulls images,
//! and changes nothing else.

use super::ApplyArguments;
use super::cluster::compare::{self, Change};
use super::cluster::file::{ClusterFile, FILE_NAME};
use super::cluster::leftovers::{self, Leftover};
use super::cluster::losses::{self, Removal};
use super::cluster::observe::Observed;
use super::cluster::{guard, perform, references};
use super::directory::{Directory, Misplaced};
use super::environment::leave_out_production;
use super::order::{self, ManifestFile};
use super::selection;
use super::step::{self, Earlier, Step};
use crate::client::Client;
use crate::commands::deployments::consent;
use crate::commands::deployments::deploy::DeployArguments;
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::frontend::Driver;
use crate::commands::projects::planned::Planned;
use crate::commands::projects::{manage, secrets};
use crate::confirm;
use crate::failure::Failure;
use crate::output::{Out, plain};
use anyhow::Context;
use nodectl_driver::{Action, Answers, removed_parts};
use nodectl_model::finding::code;
use nodectl_model::manifest::ManifestError;
use nodectl_proto::v1::PlanReply;
use std::collections::BTreeSet;
use std::path::PathBuf;

#[derive(Default)]
pub(super) struct Plan {
    pub tenant: String,
    pub file: ClusterFile,
    /// The manifests' apps in all their environments.
    known_apps: BTreeSet<String>,
    pub changes: Vec<Change>,
    pub projects: Vec<Project>,
    pub steps: Vec<Step>,
    pub leftovers: Vec<Leftover>,
    /// The apps and tables that are not compared.
    pub skipped: Vec<String>,
    /// Only some apps and projects are compared.
    is_selection: bool,
}

pub(super) struct Project {
    pub name: String,
    pub planned: Planned,
    /// One of its services is stopped, and a deploy would start it.
    pub is_stopped: bool,
}

impl Plan {
    pub async fn make(args: &ApplyArguments, client: &Client, out: &Out) -> anyhow::Result<Self> {
        let tenant = client.tenant()?.unwrap_or_else(|| "default".to_owned());
        let Contents { mut manifests, file, misplaced } = load(args, &tenant, out)?;
        let client = &client.connected().await?;

        let mut earlier = Earlier { start: manage::list_apps(client).await?, ..Earlier::default() };

        let compares_cluster = file.is_some() || args.check;
        let mut plan = Self { tenant, file: file.unwrap_or_default(), ..Self::default() };
        plan.known_apps = manifests.iter().flat_map(ManifestFile::all_apps).collect();
        if let Some(name) = &args.environment {
            let apps = &earlier.start.apps;
            plan.skipped =
                Box::pin(leave_out_production(name, &mut manifests, &mut plan.file, apps, client)).await?;
        }
        if !plan.skipped.is_empty() {
            confirm::warn(&[format!(
                "production shares this cluster, so this skips {}; if this is production, name it with the key \
                 `production` in {FILE_NAME}",
                plan.skipped.join(", ")
            )]);
        }

        let mut selected = args.app.clone();
        if selected.is_empty() && compares_cluster && args.is_preview() {
            selected = selection::granted_apps(&manifests, client).await?;
        }
        plan.select(&selected, &mut manifests, out)?;
        let apps: Vec<&str> = manifests.iter().map(ManifestFile::app).collect();
        earlier.images = selection::images(&args.image, &apps)?;

        if compares_cluster {
            Box::pin(plan.add_cluster(&manifests, earlier, args, client, out)).await?;
        } else {
            plan.steps = Box::pin(step::plan_all(&manifests, &earlier, args, client, out)).await?;
        }
        let services = plan.projects.iter().flat_map(|project| &project.planned.all);
        let mut findings =
            services.chain(plan.steps.iter().map(|step| &step.plan)).flat_map(|it| &it.findings);
        if findings.any(|finding| finding.code == code::VIEWER_PLAN) {
            check_viewer(args)?;
        }
        if !plan.is_selection {
            let unknown = misplaced.iter().filter(|manifest| !plan.known_apps.contains(&manifest.app));
            plan.leftovers.extend(unknown.map(|manifest| manifest.to_leftover(&args.dir)));
        }
        Ok(plan)
    }

    /// Without `names`, everything is selected.
    fn select(
        &mut self,
        names: &[String],
        manifests: &mut Vec<ManifestFile>,
        out: &Out,
    ) -> Result<(), Failure> {
        if names.is_empty() {
            return Ok(());
        }

        let skipped = selection::keep_only(names, manifests, &mut self.file.wanted)?;
        if !skipped.is_empty() {
            out.note(format!("this run is for {}, so it skips {}", names.join(", "), skipped.join(", ")));
        }
        self.skipped.extend(skipped);
        self.is_selection = true;
        Ok(())
    }

    /// A preview compares what the caller may read, and names the rest.
    fn skip_unreadable(&mut self, observed: &Observed, out: &Out) {
        let mut skipped = self.file.wanted.retain(|path| observed.may_read(path));
        // Such a file is an administrator's, so its receivers are the cluster's. An owner sees only the tenant's.
        if !skipped.is_empty() && observed.tenant == "default" {
            skipped.extend(self.file.wanted.retain(|path| path[0] != "receiver"));
        }
        // The cluster may have such settings although the file has none.
        for table in observed.denied.keys().filter(|_| !self.is_selection) {
            let is_own = *table == "receiver" || observed.tenant == "default";
            if is_own && !skipped.iter().any(|header| header.starts_with(&format!("[{table}"))) {
                skipped.push(format!("[{table}]"));
            }
        }
        if !skipped.is_empty() {
            out.note(format!("skipped, because your role may not read them: {}", skipped.join(", ")));
        }
        self.skipped.extend(skipped);

        let shell = guard::shell_variables();
        for (name, receiver) in &self.file.wanted.receiver {
            let mut variables = std::iter::once(&receiver.url_env).chain(&receiver.password_env);
            let Some(unset) = variables.find(|variable| !shell.contains_key(*variable)) else { continue };
            out.note(format!(
                "skipped the URL and password of [receiver.{name}], because {unset} is not set"
            ));
            self.skipped.push(format!("receiver.{name}.url_env"));
        }
    }

    /// An error for each new count of a manifest that the file's `scale` would override.
    fn overridden_counts(&self) -> Vec<ManifestError> {
        let mut errors = Vec::new();
        for step in &self.steps {
            let app = step.file.app();
            for (process, count) in self.file.wanted.app.get(app).into_iter().flat_map(|it| &it.scale) {
                let Some(key) = step.changed_count_key(process, *count) else { continue };
                let problem = format!(
                    "this overrides the new {key} of {}: remove it and apply with --reset-scale, or change it instead",
                    step.file.path.display()
                );
                errors.push(self.file.error(&["app", app, "scale", process], problem));
            }
        }
        errors
    }

    async fn add_cluster(
        &mut self,
        manifests: &[ManifestFile],
        mut earlier: Earlier,
        args: &ApplyArguments,
        client: &Client,
        out: &Out,
    ) -> anyhow::Result<()> {
        // The others are those of another environment.
        let is_planned = |name: &String| manifests.iter().any(|it| it.app() == name);
        self.file.wanted.app.retain(|name, _| !self.known_apps.contains(name) || is_planned(name));
        let sources = references::load_projects(&self.file, client).await.map_err(Failure::of_manifest)?;

        let observed = Observed::read_for(&self.file.wanted, args.reset_scale, client).await?;
        if observed.has_hidden_values() {
            check_viewer(args)?;
            out.note("the values of configs are not compared, because a viewer may not read them");
        }
        if args.is_preview() {
            self.skip_unreadable(&observed, out);
        }
        let file = &self.file;
        self.changes = checked_changes(file, manifests, &observed, args.is_preview(), client).await?;

        let scaled = observed.actual.app.iter().filter(|(_, app)| !app.scale.is_empty());
        earlier.keeps_scale = scaled.map(|(name, _)| name.clone()).collect();
        earlier.changes = perform::assumed(&self.changes);
        for (key, source) in file.wanted.project.keys().zip(sources) {
            let name = source.name.clone();
            let Answers { yes, accepted: accept, .. } = args.answers();
            let mut what = args.source();
            what.build.deploy_environment.context = args.environment.clone().map(|environment| {
                let renamed_apps = [(file.variant(None).project_name(key).to_owned(), name.clone())].into();
                nodectl_proto::v1::EnvironmentContext { name: environment, renamed_apps }
            });
            let flags = DeployArguments { what, force: args.force, yes, accept, ..Default::default() };
            let start = (!args.is_preview()).then_some(&earlier.start);
            let planned = Box::pin(Planned::make(source, flags, &earlier.changes, start, client, out)).await;
            let planned = planned.with_context(|| file.error(&["project", key], "invalid project"))?;
            let mut services =
                planned.all.iter().filter_map(|plan| observed.apps.get(&plan.app)?.app.as_ref());
            let is_stopped = services.any(|app| app.stopped);
            earlier.deploys.extend(planned.requests.iter().filter(|_| !is_stopped).cloned());
            self.projects.push(Project { name, planned, is_stopped });
        }

        let services = self.projects.iter().flat_map(|project| &project.planned.all);
        let names: Vec<&str> = services.clone().map(|plan| plan.app.as_str()).collect();
        references::check_apps(file, manifests, &names, &observed).map_err(Failure::of_manifest)?;
        self.steps = Box::pin(step::plan_all(manifests, &earlier, args, client, out)).await?;

        // For a check, the new count is a difference.
        let errors = self.overridden_counts();
        if args.check {
            confirm::warn(&errors.iter().map(ToString::to_string).collect::<Vec<_>>());
        } else if !errors.is_empty() {
            return Err(Failure::of_manifest(errors).into());
        }

        self.leftovers = leftovers::list(&leftovers::Inputs {
            is_selection: self.is_selection,
            wanted: &file.wanted,
            observed: &observed,
            volumes: &manage::list_volumes(client).await?,
            plans: services.chain(self.steps.iter().map(|step| &step.plan)).collect(),
            known_apps: self.known_apps.clone(),
            variants: file.variants().collect(),
        });
        Ok(())
    }

    /// Shows the changes of the cluster file and of its projects.
    pub fn show_cluster(&self, out: &Out) -> anyhow::Result<()> {
        self.changes.iter().try_for_each(|change| change.show(out))?;
        for project in &self.projects {
            project.planned.changed.iter().try_for_each(|plan| deploy_plan::show(out, plan, &[]))?;
            if project.is_stopped {
                out.note(format!(
                    "warning: project {} has a stopped service, so it is not deployed",
                    project.name
                ));
            }
        }
        Ok(())
    }

    /// The plans of the apps and services that will be deployed.
    pub fn deploys(&self) -> impl Iterator<Item = &PlanReply> {
        let projects = self.projects.iter().filter(|project| !project.is_stopped);
        let apps = self.steps.iter().filter(|step| step.action == Action::Deploy);
        projects.flat_map(|project| &project.planned.changed).chain(apps.map(|step| &step.plan))
    }

    /// The values of the cluster file's tables, and the parts of apps, that the run removes.
    pub fn removals(&self) -> Vec<Removal> {
        let mut removals = losses::removals(&self.file, &self.changes);
        for plan in self.deploys() {
            let parts = removed_parts(&plan.all_findings());
            let names = parts.into_iter().map(|part| format!("{part} of app {}", plan.app));
            removals.extend(names.map(|name| Removal { name, before: String::new(), path: Vec::new() }));
        }
        removals
    }

    /// For a dry run: says how a script consents to the settings that would be reset.
    pub fn show_needed_resets(&self, out: &Out, given: &Answers) {
        let mut open = losses::resets(&self.file, &self.changes);
        open.retain(|finding| !given.yes && finding.lacks_consent(&given.accepted));
        if !open.is_empty() {
            out.note(format!("{FILE_NAME} needs consent: {}", consent::advice(given, &open)));
        }
    }

    /// As a deploy does, asks a person before anything is removed.
    pub fn confirm(&self, out: &Out, driver: &Driver) -> anyhow::Result<()> {
        driver.confirm_all(&Vec::from_iter(self.deploys()))?;

        if !confirm::is_interactive(out) {
            let resets = losses::resets(&self.file, &self.changes);
            resets.iter().for_each(|finding| out.note(plain(&finding.to_note())));
            return driver.require_consent(resets);
        }

        let removals = losses::removals(&self.file, &self.changes);
        let removed: Vec<String> = removals.into_iter().map(|removal| removal.name).collect();
        if removed.is_empty() {
            return Ok(());
        }
        confirm::require(&format!("this removes {}; apply anyway?", removed.join(", ")))
    }
}

/// A viewer's plan does not compare everything, so it can neither be applied nor tell that the cluster matches.
fn check_viewer(args: &ApplyArguments) -> Result<(), Failure> {
    if args.dry_run && !args.check {
        return Ok(());
    }
    let failure = Failure::new("a viewer cannot compare values and images, so this needs the role deployer");
    Err(failure.kind(tonic::Code::PermissionDenied).hint("a viewer may use --dry-run"))
}

/// Reports all missing secrets together, before any image is built.
async fn checked_changes(
    file: &ClusterFile,
    manifests: &[ManifestFile],
    observed: &Observed,
    is_preview: bool,
    client: &Client,
) -> anyhow::Result<Vec<Change>> {
    let mut errors = Vec::new();
    // A token for one app sees neither config sets nor all secrets.
    if !observed.denied.contains_key("config") {
        errors = references::missing_secrets(file, manifests, &secrets::list(client).await?);
    }

    errors.extend(losses::check(file, manifests, observed));

    let mut changes = Vec::new();
    match compare::changes(file, observed, &guard::shell_variables(), is_preview) {
        Ok(found) => changes = found,
        Err(more) => errors.extend(more),
    }
    if !errors.is_empty() {
        return Err(Failure::of_manifest(errors).into());
    }

    perform::check(&mut changes, file, client).await?;
    Ok(changes)
}

/// The files of a directory, in the chosen environment.
struct Contents {
    /// Dependencies come first.
    manifests: Vec<ManifestFile>,
    file: Option<ClusterFile>,
    misplaced: Vec<Misplaced>,
}

fn load(args: &ApplyArguments, tenant: &str, out: &Out) -> Result<Contents, Failure> {
    if args.dir.is_file() {
        let file = args.dir.display();
        if args.dir.ends_with(FILE_NAME) {
            return Err(Failure::usage(format!("{file} is a file")).hint("name its directory instead"));
        }
        return Err(
            Failure::usage(format!("{file} is a file")).hint(format!("use `nodectl deploy -f {file}`"))
        );
    }

    let directory = Directory::scan(&args.dir)?;
    if let Some(note) = directory.note() {
        out.note(plain(&note));
    }

    let environment = args.environment.as_deref();
    let read = |path: &PathBuf| ManifestFile::read(path).map(|file| file.in_environment(environment));
    let (files, mut errors) = order::partition(directory.manifests.iter().map(read));
    let cluster_file = directory.cluster_file.as_deref().map(ClusterFile::read).transpose();
    let cluster_file = cluster_file.unwrap_or_else(|more| {
        errors.extend(more);
        None
    });
    if !errors.is_empty() {
        return Err(Failure::of_manifest(errors));
    }
    let is_defined = |name: &&str| {
        files.iter().any(|file| file.environment.is_some())
            || cluster_file.iter().flat_map(ClusterFile::environments).any(|other| other == *name)
    };
    if let Some(name) = environment.filter(|name| !is_defined(name)) {
        return Err(Failure::usage(format!(
            "no manifest in {} has [environment.{name}]",
            args.dir.display()
        )));
    }

    Ok(Contents {
        manifests: order::by_dependencies(files, Some(tenant)).map_err(Failure::of_manifest)?,
        file: cluster_file.map(|file| file.in_environment(environment)),
        misplaced: directory.misplaced,
    })
}
