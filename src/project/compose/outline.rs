//! Summarizes a translated project for the choice of a way to deploy. Start at [`Options::outline`].

use super::development::is_supporting;
use super::storage::directory::is_database_file;
use super::values::image_name;
use super::yaml::{is_true, items};
use super::{App, Deployed, Error, Options, Outcome, Source, Target};
use crate::source::find_dockerfile;
use crate::ways::{Build, Outline, Service, Step, StepKind};
use nodectl_model::manifest::image_volumes::holds_data;
use serde_json::Value;
use std::path::Path;

/// Each round of reading finds at least one required variable.
const REQUIRED_VARIABLES_MAX: usize = 40;
/// Directories whose content a build or a start makes again.
const GENERATED: [&str; 7] = [".next", ".venv", "bundle", "node_modules", "static", "staticfiles", "vendor"];

impl Options {
    /// Reads and translates the project, even if a fresh clone lacks its variables and env files.
    ///
    /// `app` is the name of the source's app. With `may_be_published`, a project that builds nothing may run the
    /// source's image under any name.
    pub(crate) fn outline(&self, app: &str, may_be_published: bool) -> Result<Outline, Error> {
        let translate = |source: Source| {
            let project = source.translate(Target::Cluster(&Deployed::default()))?;
            Ok::<_, Error>((source, project))
        };
        let mut outline = Outline::default();
        let (source, project) = self.load().and_then(translate).or_else(|error| {
            outline.missing_values = Some(error.to_string());
            self.load_with_placeholders().and_then(translate).map_err(|_| error)
        })?;

        outline.refusal = project.keys.iter().find_map(|report| match &report.outcome {
            Outcome::Refused(reason) => Some(format!("{}: {reason}", report.key)),
            _ => None,
        });

        let builds_nothing = source.services().all(|(_, service)| service["build"].is_null());
        outline.is_for_development = source.runs_working_copy();
        outline.project = Some(project.name.clone());

        let own_name = app;
        for app in &project.apps {
            let name = app.service.as_str();
            let service = source.service(name);
            let is_tool = is_supporting(image_name(service));
            let is_certain = image_name(service) == own_name
                || (!is_tool && ["app", "web"].contains(&name))
                || (service["build"].is_object() && !is_supporting(name) && name != "db");
            let is_own = is_certain || (!is_tool && builds_nothing && may_be_published);

            let process = &app.manifest["process"][app.process_name];
            outline.needs_review |= items(&process["volumes"]).iter().any(|mount| !mount["host"].is_null());
            outline.runs_source |= is_certain;
            outline.apps.push(app.name.clone());
            outline.steps.extend(step(app, service, is_own));
            outline.services.push(Service {
                name: name.to_owned(),
                is_own,
                is_public: is_public(app),
                paths: data_paths(app, service).map(str::to_owned).collect(),
                build: build(&service["build"]),
                is_plain: false,
            });
        }
        Ok(outline)
    }

    fn load_with_placeholders(&self) -> Result<Source, Error> {
        let mut options = Self { has_config_set: true, ..self.clone() };
        for _ in 0..REQUIRED_VARIABLES_MAX {
            let mut loader = options.loader();
            let result = options.read(&mut loader);

            let mut required = loader.interpolator.absent;
            required.retain(|name, has_default| !*has_default && !options.shell.contains_key(name));
            if required.is_empty() {
                return result.map_err(|error| Error::from(&error));
            }
            options.shell.extend(required.into_keys().map(|name| (name, "1".to_owned())));
        }
        options.load()
    }
}

/// The targets of the mounts that keep data, and not code or settings.
fn data_paths<'a>(app: &'a App, service: &'a Value) -> impl Iterator<Item = &'a str> {
    let process = &app.manifest["process"][app.process_name];
    let is_data = move |target: &&str| {
        let at_target = |key: &str| items(&process[key]).iter().find(|it| it["path"] == *target);
        let name = target.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let is_volume = at_target("files").is_none()
            && at_target("volumes")
                .is_some_and(|volume| volume["tmpfs"].is_null() && !is_host_setting(volume));
        let is_database = name == "db" || is_database_file(name);
        (is_volume || is_database) && holds_data(target) && !GENERATED.contains(&name)
    };
    let written = items(&service["volumes"]).iter().filter(|mount| !is_true(&mount["read_only"]));
    written.filter_map(|mount| mount["target"].as_str()).filter(is_data)
}

fn is_host_setting(mount: &Value) -> bool {
    mount["host"].as_str().is_some_and(|path| Path::new(path).starts_with("/etc"))
}

fn is_public(app: &App) -> bool {
    app.is_web()
        || !app.manifest["route"].is_null()
        || !app.manifest["process"][app.process_name]["public_udp"].is_null()
        || items(&app.manifest["tcp"]).iter().any(|tcp| !tcp["public_port"].is_null())
}

fn build(table: &Value) -> Option<Build> {
    let context = Path::new(table["context"].as_str()?);
    let name = table["dockerfile"].as_str().or(find_dockerfile(context)).unwrap_or("Dockerfile");
    Some(Build {
        context: context.to_owned(),
        dockerfile: table["dockerfile_inline"].is_null().then(|| context.join(name)),
        target: table["target"].as_str().map(str::to_owned),
    })
}

/// `None` for the service that a plain build would replace.
fn step(app: &App, service: &Value, is_own: bool) -> Option<Step> {
    let kind = if !is_own {
        StepKind::Service
    } else if app.is_one_shot {
        StepKind::Release
    } else if app.process_name == "worker" && !service["command"].is_null() {
        StepKind::Process
    } else {
        return None;
    };
    Some(Step::new(kind, &app.service))
}
