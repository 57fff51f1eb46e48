//! Reports the files of a source that a deploy does not use. `nodectl_project::unused` finds them.

use super::choice::{caller, with_survey};
use super::deploy::SourceArguments;
use super::deploy_method::Method;
use super::deploy_source::Source;
use crate::client::{Client, request};
use crate::commands::projects::manage;
use crate::failure::from_status;
use crate::output::{Out, plain};
use crate::target::MANIFEST;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::ids::ProcessName;
use nodectl_model::manifest::Overrides;
use nodectl_project::label::some_of;
use nodectl_project::listing::Listing;
use nodectl_project::source::find_dockerfile;
use nodectl_project::unused::{self, Deploy, Unused};
use nodectl_project::ways::{self, Way, Ways};
use nodectl_proto::v1;
use std::path::Path;

/// Of the warnings, and of the other notices. Further files are only named, so that the result stays on the screen.
const DETAILED_FILES_MAX: usize = 4;

#[derive(Default)]
pub(crate) struct Report {
    pub files: Vec<Unused>,
    /// A manifest could dismiss the files.
    can_dismiss: bool,
}

impl Report {
    /// Without a client, the app counts as new.
    pub(super) async fn of(
        args: &SourceArguments,
        source: &Source,
        method: &Method,
        client: Option<&Client>,
    ) -> anyhow::Result<Self> {
        let (app, project) = match (method, source) {
            (Method::Build { app, project, .. }, _) if !project.builds_site() => (app, project),
            (Method::Site { app, .. }, Source::Site { dir }) => {
                let deploy = Deploy { is_chosen: args.is_chosen, ..without_build(args, dir) };
                return Ok(Self::compare(args, dir, deploy, app, client).await);
            }
            // An image has no source, and the manifest of a static site settles everything.
            _ => return Ok(Self::default()),
        };
        let (root, mut deploy) = project.outline(&args.build)?;
        deploy.caller = caller(args, &root);
        deploy.caller.is_named |= deploy.has_manifest;
        deploy.is_chosen = args.is_chosen;
        add_flags(&mut deploy, args)?;
        Ok(Self::compare(args, &root, deploy, args.name.as_ref().unwrap_or(app), client).await)
    }

    /// The report for arguments that were refused before a method was chosen.
    pub fn of_refused(args: &SourceArguments) -> Self {
        let dir = args.dir.as_deref().unwrap_or(Path::new("."));
        if !args.file.is_empty() || dir.join(MANIFEST).exists() || find_dockerfile(dir).is_some() {
            return Self::default();
        }
        let deploy = without_build(args, dir);
        Self { files: find(dir, &other_ways(args, dir, &deploy), &deploy), can_dismiss: false }
    }

    async fn compare(
        args: &SourceArguments,
        root: &Path,
        mut deploy: Deploy,
        app: &str,
        client: Option<&Client>,
    ) -> Self {
        app.clone_into(&mut deploy.caller.app);
        let ways = other_ways(args, root, &deploy);
        let mut files = find(root, &ways, &deploy);

        let has_arguments =
            matches!(&deploy.method, unused::Method::Dockerfile(it) if !it.arguments().is_empty());
        if let Some(client) = client.filter(|_| has_arguments || !files.is_empty()) {
            // A new app has no settings, and the deploy reports any other failure.
            let _ = add_current_settings(&mut deploy, client).await;
            files = find(root, &ways, &deploy);
        }
        // A new manifest would end the app's choice of a file or a context.
        let can_dismiss = (deploy.is_existing || deploy.has_manifest)
            && args.converted.is_none()
            && args.way.record.is_none();
        Self { files, can_dismiss }
    }

    /// One line for each file that the app may need.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.files.iter().filter(|it| it.is_warning).take(DETAILED_FILES_MAX).map(|it| plain(&it.summary))
    }

    /// The warnings as notes of a plan.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        self.warnings().map(|warning| format!("warning: {warning}"))
    }

    pub fn show_names(&self, out: &Out) {
        let names: Vec<String> = self.files.iter().map(|it| plain(&it.file)).collect();
        if !names.is_empty() {
            out.note(format!(
                "`nodectl plan --no-build` has advice on the unused parts of {}",
                some_of(&names)
            ));
        }
    }

    /// The warnings come last, where they are seen.
    pub fn show(&self, out: &Out) {
        let (warnings, notices): (Vec<&Unused>, Vec<&Unused>) =
            self.files.iter().partition(|it| it.is_warning);
        for file in notices.iter().take(DETAILED_FILES_MAX) {
            out.note(plain(&[std::slice::from_ref(&file.summary), &file.advice].concat().join("; ")));
        }
        let others = notices.iter().skip(DETAILED_FILES_MAX).chain(warnings.iter().skip(DETAILED_FILES_MAX));
        let names: Vec<&str> = others.map(|it| it.file.as_str()).collect();
        if !names.is_empty() {
            out.note(format!("also not used: {}", plain(&names.join(", "))));
        }

        for file in warnings.iter().take(DETAILED_FILES_MAX) {
            out.note(format!("warning: {}", plain(&file.summary)));
            file.advice.iter().for_each(|line| out.note(format!("  {}", plain(line))));
        }
        if let Some(first) = warnings.first().filter(|_| self.can_dismiss) {
            out.note(format!(
                "to dismiss a file, list it in [build] of {MANIFEST}: unused = [{:?}]",
                first.file
            ));
        }
    }
}

pub(crate) fn find(root: &Path, ways: &[Way], deploy: &Deploy) -> Vec<Unused> {
    unused::find(&Listing::of_directory_without(root, ways::is_skipped), ways, deploy)
}

fn without_build(args: &SourceArguments, dir: &Path) -> Deploy {
    Deploy { caller: caller(args, dir), method: unused::Method::NoBuild, ..Deploy::default() }
}

/// A deployment file is deployed as a whole, so the other ways beside it need no notice.
fn other_ways(args: &SourceArguments, dir: &Path, deploy: &Deploy) -> Vec<Way> {
    match dir.canonicalize() {
        Ok(root) if args.converted.is_none() => with_survey(args, &root, &deploy.caller, Ways::find).others,
        _ => Vec::new(),
    }
}

fn add_flags(deploy: &mut Deploy, args: &SourceArguments) -> anyhow::Result<()> {
    let mut spec = AppSpec::default();
    spec.processes
        .insert(ProcessName::new("web")?, ProcessSpec { port: args.port, ..ProcessSpec::default() });
    let env = crate::commands::apps::exec::environment(&args.env)?;
    // The server reports an invalid flag.
    let _ = Overrides { env, volumes: args.volume.clone() }.apply(&mut spec);
    deploy.add_spec(spec);
    Ok(())
}

async fn add_current_settings(deploy: &mut Deploy, client: &Client) -> anyhow::Result<()> {
    let apps = manage::list_apps(client).await?.apps;
    let status = apps.into_iter().find(|status| manage::app_of(status) == deploy.caller.app);
    deploy.is_existing =
        status.as_ref().and_then(|it| it.app.as_ref()).is_some_and(|app| app.serving.is_some());
    if let Some(spec) = status.and_then(|status| status.release?.spec) {
        deploy.specs.push(AppSpec::try_from(spec)?);
    }

    let key = v1::ConfigKey {
        tenant: String::new(),
        owner: Some(v1::config_key::Owner::App(deploy.caller.app.clone())),
    };
    let reply = client.config().await?.show(request(v1::ShowConfigRequest { key: Some(key) })).await;
    for entry in reply.map_err(from_status)?.into_inner().values {
        deploy.variables.entry(entry.variable).or_insert((!entry.is_secret).then_some(entry.value));
    }
    Ok(())
}
