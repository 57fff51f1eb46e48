//! Finds the app or the project that a source was deployed as, and the way that it remembers.

use super::place::Place;
use crate::commands::projects::manage::{app_of, project_of};
use crate::failure::Failure;
use crate::output::plain;
use crate::target::label_from;
use nodectl_project::ways::{self, Mounted, MountedNow, Outline, Recipe, Record, Survey, Ways};
use nodectl_proto::v1::{self, mount};

#[derive(Clone, Copy)]
pub(super) struct Records<'a> {
    pub apps: &'a [v1::AppStatus],
    pub place: &'a Place,
    pub ways: &'a Ways,
}

/// The way of an earlier deploy.
pub(super) struct Last {
    /// Of the app or the project that has the record.
    pub name: String,
    pub record: Record,
}

impl Last {
    /// The name that makes the files update the same apps. They may have been renamed or copied since.
    pub fn name_for_files(&self, place: &Place) -> Option<String> {
        let Record { recipe, has_several_apps, .. } = &self.record;
        if !recipe.is_compose {
            let is_named_by_file = *has_several_apps || self.name != place.caller.app;
            return if is_named_by_file { recipe.name.clone() } else { Some(self.name.clone()) };
        }
        match &recipe.name {
            _ if place.caller.is_named => Some(self.name.clone()),
            _ if place.project_of_shell().is_some() => None,
            Some(name) if label_from(name).as_ref() != Some(&self.name) => Some(self.name.clone()),
            name => name.clone(),
        }
    }
}

impl<'a> Records<'a> {
    /// The way that a deploy repeats if it names none. With `wants_project`, it has a flag for a Compose project.
    ///
    /// # Errors
    /// The app's record is unreadable, or several apps come from this source.
    pub fn find(&self, survey: &Survey<'_>, wants_project: bool) -> Result<Option<Last>, Failure> {
        let name = &self.place.caller.app;
        let app = if wants_project { None } else { self.app(name) };
        if app.map(choice_of).is_some_and(|text| !text.is_empty() && survey.read_record(text).is_none()) {
            return Err(Failure::new(format!("the way in which {name} was deployed is unreadable"))
                .hint("name it again, with -f, --dockerfile or --buildpack"));
        }

        let mut own = app.and_then(|status| self.of_app(survey, app_of(status)));
        // The other apps of a file are updated by themselves, as before.
        own.take_if(|record| {
            (record.has_several_apps && record.name != *name) || !self.place.admits(&record.recipe)
        });
        let own = own.map(|record| Last { name: name.clone(), record });
        if self.place.has_manifest {
            return Ok(own);
        }

        let is_main_service = app.is_some_and(|app| project_of(app) == Some(name.as_str()));
        let project = if is_main_service { name.clone() } else { self.project_name() };
        let mut of_project = self.of_project(survey, &project);
        of_project.take_if(|record| {
            !wants_project && self.read(survey, &record.recipe).is_some_and(|it| !it.runs_source)
        });
        let is_project_next = of_project.as_ref().is_some_and(|record| match (app, &own) {
            (None, _) => true,
            (Some(_), Some(own)) => record.is_preferred && !own.record.is_preferred,
            (Some(_), None) => record.is_preferred || is_main_service,
        });
        if is_project_next {
            return Ok(of_project.map(|record| Last { name: project, record }));
        }

        let is_found = app.is_some() || self.has_project(&project) || self.plain_project().is_some();
        if is_found || self.place.project_of_shell().is_some() {
            return Ok(own);
        }
        self.named_by_files(survey)
    }

    /// The apps that have the names in a file of the source, such as the `app` of a `fly.toml`. Any app may claim to
    /// come from this source, so a record counts only if the source's file for production leads to that app.
    fn named_by_files(&self, survey: &Survey<'_>) -> Result<Option<Last>, Failure> {
        let mut found: Vec<Last> = Vec::new();
        for status in self.all() {
            let name = project_of(status).unwrap_or(app_of(status));
            let text = choice_of(status);
            let is_ours = |owner: &str| owner == self.place.caller.app;
            let is_claimed = Record::decode(text).is_some_and(|record| is_ours(&record.name))
                || text.split_once(':').is_some_and(|(owner, _)| is_ours(owner));
            if !is_claimed {
                continue;
            }

            let record = self.of_project(survey, name).or_else(|| self.of_app(survey, name));
            let Some(record) = record.filter(|it| it.recipe.has_files()) else { continue };
            let is_own_name = record.recipe.name.as_ref().is_none_or(|name| is_ours(name));
            let is_known = found.iter().any(|other| other.record.recipe == record.recipe);
            if !is_own_name || is_known || is_for_development(&self.place.locate(&record.recipe)) {
                continue;
            }

            let leads_to_app = |outline: Outline| {
                outline.runs_source
                    && (outline.project.as_deref() == Some(name) || outline.apps.iter().any(|it| it == name))
            };
            if self.read(survey, &record.recipe).is_some_and(leads_to_app) {
                found.push(Last { name: name.to_owned(), record });
            }
        }

        if found.len() > 1 {
            let lines: Vec<String> =
                found.iter().map(|it| format!("{} from {}", it.name, it.record.recipe)).collect();
            return Err(Failure::new(plain(&format!(
                "this source is deployed as {}",
                lines.join(", and as ")
            )))
            .hint("nothing was changed; name the file with -f"));
        }
        Ok(found.pop())
    }

    /// The project that a plain deploy looks for.
    pub fn project_name(&self) -> String {
        let of_files = self.place.project_of_shell().or_else(|| self.plain_project().map(str::to_owned));
        of_files.unwrap_or_else(|| self.place.caller.app.clone())
    }

    /// The project of the source, if it has nothing to deploy but a Compose file with a default name.
    pub fn plain_project(&self) -> Option<&'a str> {
        self.ways.plain.as_ref()?.outline.project.as_deref()
    }

    pub fn app(&self, name: &str) -> Option<&'a v1::AppStatus> {
        self.all().find(|status| app_of(status) == name)
    }

    pub fn has_project(&self, name: &str) -> bool {
        self.all().any(|status| project_of(status) == Some(name))
    }

    /// Whether the project, or one of the apps, of a way exists.
    pub fn is_deployed(&self, outline: &Outline) -> bool {
        outline.project.as_ref().is_some_and(|name| self.has_project(name))
            || outline.apps.iter().any(|name| self.app(name).is_some())
    }

    /// `None` for a service of a project.
    pub fn of_app(&self, survey: &Survey<'_>, name: &str) -> Option<Record> {
        survey.read_record(choice_of(self.app(name)?)).filter(|record| !record.recipe.is_compose)
    }

    pub fn of_project(&self, survey: &Survey<'_>, name: &str) -> Option<Record> {
        let members = self.all().filter(|status| project_of(status) == Some(name));
        let records = members.filter_map(|status| survey.read_record(choice_of(status)));
        records.filter(|record| record.recipe.is_compose).max_by_key(|record| record.revision)
    }

    /// The volumes that the tenant's releases mount.
    pub fn volumes(&self) -> Vec<MountedNow> {
        let mut volumes = Vec::new();
        for status in self.all() {
            let specs = status.release.iter().flat_map(|release| &release.spec);
            for mount in specs.flat_map(|spec| spec.processes.values()).flat_map(|it| &it.mounts) {
                let name = match &mount.source {
                    Some(mount::Source::Volume(volume)) => volume.name.clone(),
                    Some(mount::Source::Shared(volume)) => volume.name.clone(),
                    _ => continue,
                };
                let volume = Mounted { app: app_of(status).to_owned(), name, path: mount.path.clone() };
                volumes.push(MountedNow { volume, record: Record::decode(choice_of(status)) });
            }
        }
        volumes
    }

    fn read(&self, survey: &Survey<'_>, recipe: &Recipe) -> Option<Outline> {
        survey.read_recipe(&self.place.locate(recipe))
    }

    fn all(&self) -> impl Iterator<Item = &'a v1::AppStatus> + use<'a> {
        self.apps.iter().filter(|status| status.app.as_ref().is_some_and(|app| !app.removing))
    }
}

pub(super) fn choice_of(status: &v1::AppStatus) -> &str {
    status.source.as_ref().map_or("", |source| source.choice.as_str())
}

/// Whether the name of its last file, which overrides the others, is that of one for staging or for developers.
pub(super) fn is_for_development(recipe: &Recipe) -> bool {
    recipe.files.last().is_some_and(|file| ways::is_for_development(file))
}
