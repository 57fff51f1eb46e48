//! Summarizes a converted file for the choice of a way to deploy.

use super::{App, Conversion};
use crate::compose::syntax::yaml::{entries, items};
use crate::source::find_dockerfile;
use crate::ways::{Build, Outline, Service, Step, StepKind};

impl Conversion {
    pub(crate) fn outline(&self) -> Outline {
        let refusal = self.refusals().next().map(|(key, reason)| format!("{}: {reason}", key.report.key));
        let mut outline = Outline { refusal, runs_source: true, ..Outline::default() };

        let apps = &self.deployment.apps;
        for app in apps {
            // Among several apps, one from an image is a database or a similar tool.
            let is_own = apps.len() == 1 || app.get("image").is_null();
            let mounts = entries(app.get("process")).flat_map(|(_, process)| items(&process["volumes"]));
            let paths = mounts.filter_map(|mount| mount["path"].as_str());

            outline.apps.push(app.name.clone());
            outline.needs_review |= !app.required.is_empty();
            let serves = !app.get("process.web").is_null() || app.site_directory().is_some();
            outline.services.push(Service {
                name: app.name.clone(),
                is_own,
                is_public: serves && *app.get("public") != false,
                paths: paths.map(str::to_owned).collect(),
                build: self.build(app),
                is_plain: false,
            });
            outline.steps.extend(if is_own {
                steps(app)
            } else {
                vec![Step::new(StepKind::Service, &app.name)]
            });
        }

        let databases = self.deployment.databases.iter();
        outline.steps.extend(databases.map(|database| Step::new(StepKind::Service, &database.name)));
        outline
    }

    /// `None` for an image and for a static site.
    fn build(&self, app: &App) -> Option<Build> {
        if !app.get("image").is_null() || app.site_directory().is_some() {
            return None;
        }

        let table = app.get("build");
        let context = self.root.join(&app.directory).join(table["context"].as_str().unwrap_or_default());
        let has_other_method =
            app.dockerfile.is_some() || ["buildpack", "builder"].iter().any(|key| !table[*key].is_null());
        let name =
            if has_other_method { None } else { table["dockerfile"].as_str().or(find_dockerfile(&context)) };
        let dockerfile = name.map(|name| context.join(name));
        Some(Build { context, dockerfile, target: table["target"].as_str().map(str::to_owned) })
    }
}

fn steps(app: &App) -> Vec<Step> {
    let mut steps = Vec::new();
    if !app.get("deploy.release_command").is_null() {
        steps.push(Step::new(StepKind::Release, "release"));
    }
    for (name, process) in entries(app.get("process")) {
        if !["web", "app"].contains(&name) && process["count"] != 0 {
            steps.push(Step::new(StepKind::Process, name));
        }
    }

    let scheduled = items(app.get("job")).iter().filter(|job| !job["schedule"].is_null());
    steps.extend(scheduled.filter_map(|job| Some(Step::new(StepKind::Job, job["name"].as_str()?))));
    steps
}
