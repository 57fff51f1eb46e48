//! Summarizes a converted file for the choice of a way to deploy.

use super::{App, Conversion};
use crate::compose::syntax::yaml::{entries, items};
use crate::source::find_dockerfile;
use crate::ways::{Build, Outline, Step, StepKind, Volume};

impl Conversion {
    pub(crate) fn outline(&self) -> Outline {
        let refusal = self.refusals().next().map(|(key, reason)| format!("{}: {reason}", key.report.key));
        let mut outline = Outline { refusal, ..Outline::default() };

        let apps = &self.deployment.apps;
        for app in apps {
            // Among several apps, one from an image is a database or a similar tool.
            let is_own = apps.len() == 1 || app.get("image").is_null();
            let mounts = entries(app.get("process")).flat_map(|(_, process)| items(&process["volumes"]));
            let paths = mounts.filter_map(|mount| mount["path"].as_str());

            outline.apps.push(app.name.clone());
            outline.volumes.extend(paths.map(|path| Volume::new(path, is_own)));
            outline.builds.extend(self.build(app));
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

    /// `None` unless the app is the last stage of a Dockerfile in the source.
    fn build(&self, app: &App) -> Option<Build> {
        let table = app.get("build");
        let has_other_method =
            ["buildpack", "builder", "static", "target"].iter().any(|key| !table[*key].is_null());
        if has_other_method || app.dockerfile.is_some() || !app.get("image").is_null() {
            return None;
        }

        let context = self.root.join(&app.directory).join(table["context"].as_str().unwrap_or_default());
        let dockerfile = context.join(table["dockerfile"].as_str().or(find_dockerfile(&context))?);
        Some(Build { context, dockerfile })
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
