//! Makes the record of the way that the arguments have, and finds out whether that way would make a second app.

use super::{Chooser, records};
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::projects::ComposeOptions;
use crate::commands::projects::manage::project_of;
use crate::confirm;
use crate::output::plain;
use nodectl_model::finding::{Finding, code};
use nodectl_project::ways::{Outline, Recipe, Record, Survey, Way};

impl Chooser<'_> {
    /// `is_own_file` tells that nobody has named the way.
    pub(super) fn settle(
        &self,
        survey: &Survey<'_>,
        is_own_file: bool,
        what: &mut SourceArguments,
        compose: &ComposeOptions,
    ) -> Option<Finding> {
        let records = self.records();
        let name = &self.place.caller.app;
        let mut recipe = self.place.recipe(what, compose);
        // Without a Dockerfile, a site stays one by itself, and its deploys warn of the server code that they publish.
        recipe.is_static &= self.ways.plain.as_ref().is_some_and(Way::is_dockerfile);
        let is_project_by_default = compose.removes_orphans
            || records.plain_project().is_some()
            || (compose.detects_project && records.app(name).is_none() && records.has_project(name));
        if what.way.original.is_some() || (recipe.is_plain() && is_project_by_default) {
            return None;
        }

        let located = self.place.locate(&recipe);
        let outline = if recipe.has_files() { survey.read_recipe(&located) } else { None };
        let target = outline.clone().unwrap_or_else(|| self.assumed_outline(&recipe));
        let last = match &target.project {
            Some(project) => records.of_project(survey, project),
            None => target.apps.iter().find_map(|app| records.of_app(survey, app)),
        };

        let may_replace = !self.place.has_manifest && !records.is_deployed(&target) && target.runs_source;
        let is_meant_as_another = !self.has_own_name(&target) && records::is_for_development(&located);
        let first = if may_replace && !is_meant_as_another { self.first_app(survey, &target) } else { None };

        if records.is_deployed(&target) && (target.runs_source || last.is_some()) {
            self.report_change(survey, last.as_ref(), &located);
        }
        if !recipe.is_plain() {
            let mut record = self.next_record(recipe, last);
            record.has_several_apps = target.project.is_none() && target.apps.len() > 1;
            record.names_main_service |=
                is_own_file && self.ways.has_dockerfile() && target.project.is_some();
            record.is_preferred |= match &target.project {
                Some(_) => first.is_some(),
                None => records.of_project(survey, name).is_some_and(|it| it.is_preferred),
            };
            self.keep(record, &target, what);
        }

        let first = first?;
        let second = target.project.as_ref().or(target.apps.first()).unwrap_or(name);
        let text =
            format!("this source runs as {first}, and {located} would start beside that, without its data");
        let finding =
            Finding::warning(second, text).needing_consent(format!("deploy a second copy beside {first}"));
        Some(finding.with_code(code::SECOND_APP))
    }

    /// Says so if an existing app or project gets another way than its `last` one.
    fn report_change(&self, survey: &Survey<'_>, last: Option<&Record>, next: &Recipe) {
        let records = self.records();
        let name = &self.place.caller.app;
        // The main service of a project may be given a build of its own.
        let is_main_service = records.app(name).and_then(project_of) == Some(name.as_str());
        let of_project =
            if is_main_service && !next.has_files() { records.of_project(survey, name) } else { None };

        match last.or(of_project.as_ref()).map(|record| &record.recipe) {
            Some(last) if self.place.admits(last) && !self.place.locate(last).is_same_way(next) => {
                confirm::warn(&[format!(
                    "this deploy changes the way from {last} to {next}, also for later ones"
                )]);
            }
            None if !next.is_plain() => self.out.note(plain(&format!("later deploys will use {next} too"))),
            _ => {}
        }
    }

    /// Stands in for the outline of a build, and of files that cannot be read yet.
    fn assumed_outline(&self, recipe: &Recipe) -> Outline {
        let mut outline = Outline::default();
        if recipe.is_compose {
            outline.project = Some(self.records().project_name());
        } else {
            outline.apps.push(self.place.caller.app.clone());
        }
        outline.runs_source = !recipe.has_files();
        outline
    }

    fn has_own_name(&self, outline: &Outline) -> bool {
        let name = &self.place.caller.app;
        outline.project.as_ref() == Some(name) || outline.apps.contains(name)
    }

    /// The app or the project that the source runs as, such as `the app shop`. `target` does not exist yet.
    fn first_app(&self, survey: &Survey<'_>, target: &Outline) -> Option<String> {
        let records = self.records();
        let name = &self.place.caller.app;
        // The shell names another project on purpose, as a flag would.
        if target.project.is_some() && self.place.project_of_shell().is_some_and(|project| project != *name) {
            return None;
        }

        let is_built =
            records.app(name).and_then(|it| it.source.as_ref()).is_some_and(|it| it.image.is_empty());
        if is_built || records.of_app(survey, name).is_some() {
            return Some(format!("the app {name}"));
        }
        if let Ok(Some(last)) = records.find(survey, false)
            && (last.name == *name || self.has_own_name(target))
        {
            let kind = if last.record.recipe.is_compose { "project" } else { "app" };
            return Some(format!("the {kind} {}", last.name));
        }

        // A deploy of 0.8 has left no record.
        let mut files =
            self.ways.others.iter().filter(|way| !way.is_partial && !way.outline.is_for_development);
        let deployed =
            files.find(|way| way.outline.project.is_some() && records.is_deployed(&way.outline))?;
        Some(format!("the project {} (from {})", deployed.outline.project.as_ref()?, deployed.file))
    }

    /// An unchanged way keeps its record, so that the same deploy makes the same request from any directory.
    fn next_record(&self, recipe: Recipe, last: Option<Record>) -> Record {
        let name = self.place.caller.app.clone();
        let Some(last) = last else { return Record { name, recipe, ..Record::default() } };

        let is_same = self.place.locate(&last.recipe).is_same_way(&self.place.locate(&recipe));
        if is_same && last.name == name {
            return last;
        }
        Record { name, recipe, revision: last.revision.saturating_add(1), ..last }
    }

    fn keep(&self, record: Record, target: &Outline, what: &mut SourceArguments) {
        if record.recipe.has_files() {
            what.way.volumes = self.records().volumes();
            what.way.main_service = target.main_service().map(str::to_owned);
        }
        if let Some(url) = what.cloned.as_ref().and_then(|clone| clone.repeatable_url.clone())
            && !record.has_several_apps
        {
            what.checkout.url = url;
        }
        what.way.record = Some(record);
    }
}
