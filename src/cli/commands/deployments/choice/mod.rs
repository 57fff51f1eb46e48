//! Settles the way in which a source is deployed, and points the arguments at it. Start at [`choose`].
//!
//! ```text
//!   named by a flag or a path ──────────────────────────────┐
//!   else remembered by the app (`records.rs`) ──────────────┼─► arguments ─► the record of the next release
//!   else chosen for a new app (`first.rs`, `question.rs`) ──┘  (`place.rs`)      (`settle.rs`)
//! ```
//!
//! A git push, the dashboard and a preview run this too. `nodectl_project::ways` finds the ways and decides.

mod first;
mod place;
mod question;
mod records;
mod settle;

pub(super) use place::{caller, with_survey};

use super::deploy::SourceArguments;
use crate::client::Client;
use crate::commands::projects::{ComposeOptions, manage};
use crate::failure::Failure;
use crate::output::{Out, plain};
use crate::target::MANIFEST;
use nodectl_model::finding::Finding;
use nodectl_project::source::confine;
use nodectl_project::ways::{self, Kind, MountedNow, Recipe, Record, Survey, Way, Ways};
use nodectl_proto::v1;
use place::Place;
use records::{Last, Records};
use std::path::Path;

/// The abilities of the command that runs the deploy.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Person,
    Script,
    /// It sends one request for one app, and so adds no project, database or secret.
    OneRequest,
}

/// The results of [`choose`] that are no flags.
#[derive(Clone, Debug, Default)]
pub struct Chosen {
    /// For the release to remember. `None` for a plain build, and for a manifest by itself.
    pub record: Option<Record>,
    /// The tenant's volumes, which the deployment file's are paired with.
    pub volumes: Vec<MountedNow>,
    /// The service of a Compose project that runs the source's Dockerfile.
    pub main_service: Option<String>,
    /// The caller sets it for a preview: the `choice` of its original's source.
    pub original: Option<String>,
}

/// Returns a finding that needs consent if the way would make a second app of the source. Without a client, the app
/// counts as new and nothing is refused.
///
/// # Errors
/// The last way cannot be repeated, a plain build would lose declared data, or a person has chosen no way.
pub(crate) async fn choose(
    what: &mut SourceArguments,
    compose: &mut ComposeOptions,
    mode: Mode,
    client: Option<&Client>,
    out: &Out,
) -> anyhow::Result<Option<Finding>> {
    take_file_for_directory(what);
    let Some(place) = Place::find(what, compose) else {
        what.is_chosen = true;
        return Ok(None);
    };
    let ways = place.survey(|survey| match &what.choose {
        Some(file) => Ways { plain: survey.plain(), others: vec![survey.read(file)] },
        None if place.has_manifest || !what.file.is_empty() => {
            Ways { plain: survey.plain(), others: Vec::new() }
        }
        None => Ways::find(survey),
    });

    let listed = match client {
        Some(client) => manage::list_apps(client).await,
        None => Ok(v1::ListAppsReply::default()),
    };
    let apps = match listed {
        Ok(reply) => reply.apps,
        Err(_) if fails_by_itself(&place, &ways, what, compose) => return Ok(None),
        Err(error) => return Err(error),
    };

    let chooser = Chooser { place: &place, ways: &ways, apps: &apps, mode, out };
    let is_settled = place.survey(|survey| chooser.take_known(survey, what, compose))?;
    what.is_chosen = is_settled || !what.volume.is_empty() || what.build.changes_image();
    let mut is_own_file = false;
    if !what.is_chosen {
        match chooser.choose_first(what, compose, client).await? {
            first::Outcome::OwnFile => is_own_file = true,
            first::Outcome::OtherApp => {
                record_other_app(what, compose);
                return Ok(None);
            }
            first::Outcome::Other => {}
        }
    }
    Ok(place.survey(|survey| chooser.settle(survey, is_own_file, what, compose)))
}

/// Whether the source has a fault, or nothing to build. That is reported even without a cluster.
fn fails_by_itself(place: &Place, ways: &Ways, what: &SourceArguments, compose: &ComposeOptions) -> bool {
    let recipe = place.locate(&place.recipe(what, compose));
    let is_refused = |recipe: &Recipe| {
        place.survey(|survey| survey.read_recipe(recipe)).is_none_or(|outline| outline.refusal.is_some())
    };
    match &ways.plain {
        _ if recipe.has_files() => is_refused(&recipe),
        _ if !recipe.is_plain() || !ways.others.is_empty() => false,
        None => true,
        Some(way) => matches!(way.kind, Kind::Site | Kind::Unreadable(_)) || way.outline.refusal.is_some(),
    }
}

/// A person has chosen the app in a subdirectory, whose later deploys start there.
fn record_other_app(what: &mut SourceArguments, compose: &ComposeOptions) {
    what.is_chosen = false;
    if let Some(place) = Place::find(what, compose) {
        let recipe = place.recipe(what, compose);
        what.way.record = Some(Record { name: place.caller.app, recipe, ..Record::default() });
    }
    what.is_chosen = true;
}

/// The directory of `--repo` may be a file, as that of a push may.
fn take_file_for_directory(what: &mut SourceArguments) {
    let Some((clone, file)) = what.cloned.as_ref().zip(what.dir.as_ref().filter(|path| path.is_file()))
    else {
        return;
    };
    let path = file.strip_prefix(&clone.root).unwrap_or(file).to_string_lossy().into_owned();
    if file.ends_with(MANIFEST) || (file.ends_with("Dockerfile") && !ways::is_named_from_top(&path)) {
        what.dir = file.parent().map(Path::to_owned);
        what.is_chosen = true;
    } else {
        what.dir = Some(clone.root.clone());
        what.choose = Some(path);
    }
}

struct Chooser<'a> {
    place: &'a Place,
    ways: &'a Ways,
    apps: &'a [v1::AppStatus],
    mode: Mode,
    out: &'a Out,
}

impl<'a> Chooser<'a> {
    fn records(&self) -> Records<'a> {
        Records { apps: self.apps, place: self.place, ways: self.ways }
    }

    /// Takes the way that the arguments name or the app remembers. Returns whether there is one.
    fn take_known(
        &self,
        survey: &Survey<'_>,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<bool> {
        if what.choose.is_some() {
            self.take_path(&self.ways.others[0], what, compose)?;
            return Ok(true);
        }

        let is_named_by_server = what.commit_dir.is_some()
            && !compose.detects_project
            && what.way.original.is_none()
            && !self.place.has_manifest;
        let build = &what.build;
        if is_named_by_server
            || what.is_static
            || !what.file.is_empty()
            || build.dockerfile.is_some()
            || build.selects_buildpack()
        {
            return Ok(true);
        }

        if let Some(original) = what.way.original.clone() {
            self.follow_original(survey, &original, what, compose)?;
            return Ok(true);
        }
        let last = self.records().find(survey, compose.selects_project())?;
        match last.filter(|last| continues(&last.record.recipe, what, compose)) {
            Some(last) => self.repeat(&last, "the last deploy", what, compose).map(|()| true),
            None => Ok(self.place.has_manifest || compose.selects_project() || what.build.selects_method()),
        }
    }

    /// A preview is one app, so it gets only the main service of a project.
    fn follow_original(
        &self,
        survey: &Survey<'_>,
        original: &str,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        let Some(mut record) = survey.read_record(original) else { return Ok(()) };
        if record.has_several_apps || !self.place.admits(&record.recipe) {
            return Ok(());
        }
        if record.recipe.is_compose {
            let Some(build) = survey.main_build(&self.place.locate(&record.recipe)) else { return Ok(()) };
            record.recipe = build;
        }
        self.repeat(&Last { name: self.place.caller.app.clone(), record }, "its app", what, compose)
    }

    /// `model` names the deploy that had this way.
    fn repeat(
        &self,
        last: &Last,
        model: &str,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        let mut recipe = self.place.locate(&last.record.recipe);
        // The values of an env file that git ignores reach a commit from the last deploy.
        if what.build.is_checkout() {
            recipe.env_files.retain(|file| confine(&self.place.root, file).is_ok());
        }
        if let Some(problem) = self.obstacle(&recipe) {
            let means = match self.place.caller.is_server {
                true => "its path, in --dir of `nodectl git remote` or `nodectl git repo set`",
                false => "-f, --dockerfile or --buildpack",
            };
            let message = format!("not deployed: {} was deployed from {recipe}, but {problem}", last.name);
            let hint = format!("nothing was changed; name that way again, or another one, with {means}");
            return Err(Failure::new(plain(&message)).hint(hint).into());
        }

        recipe.name = last.name_for_files(self.place);
        recipe.target = what.build.target.clone().or(recipe.target);
        let given = self.place.recipe(what, compose);
        if !given.profiles.is_empty() {
            recipe.profiles = given.profiles;
        }
        if !given.env_files.is_empty() {
            recipe.env_files.clear();
        }
        self.out.note(plain(&format!("using {recipe}, as {model} did")));
        self.place.apply(&recipe, what, compose)
    }

    /// The reason that a recipe cannot be repeated.
    fn obstacle(&self, recipe: &Recipe) -> Option<String> {
        if recipe.lacks_credentials {
            return Some("the credentials in a buildpack's URL are not stored".to_owned());
        }
        if recipe.is_compose && self.mode == Mode::OneRequest {
            return Some("only `nodectl deploy`, or a dashboard with a token, deploys a project".to_owned());
        }
        let mut paths = recipe.paths().chain(recipe.env_files.iter().map(String::as_str));
        let missing = paths.find(|path| confine(&self.place.root, path).is_err())?;
        Some(format!("the source has no {}", missing.trim_start_matches("../")))
    }

    /// Takes the file that the path of a push names.
    fn take_path(
        &self,
        way: &Way,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        // Before 0.8, this path selected the Dockerfile's directory. An app that has no choice on record stays with that.
        let app = self.records().app(&self.place.caller.app);
        let has_no_record =
            compose.detects_project && app.is_some_and(|it| records::choice_of(it).is_empty());
        match way.file.strip_suffix("/Dockerfile") {
            Some(directory) if has_no_record => {
                what.dir = Some(confine(&self.place.dir, directory)?);
                Ok(())
            }
            _ => self.take(way, what, compose),
        }
    }

    fn take(
        &self,
        way: &Way,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        let mut recipe = way.recipe();
        match &way.kind {
            Kind::Unreadable(error) => {
                return Err(Failure::new(plain(&format!("{}: {error}", way.file))).into());
            }
            Kind::Foreign { .. } => what.volume = way.volume_flags(),
            Kind::Platform { .. } if what.choose.is_some() => recipe.name = what.name.clone().or(recipe.name),
            _ => {}
        }
        what.is_chosen = true;
        self.place.apply(&recipe, what, compose)
    }
}

/// Whether the flags leave the last way in place. `--target` and the Compose options only adjust it.
fn continues(last: &Recipe, what: &SourceArguments, compose: &ComposeOptions) -> bool {
    let has_target = what.build.target.is_some();
    if last.is_compose {
        return !has_target && std::env::var_os("COMPOSE_FILE").is_none_or(|files| files.is_empty());
    }
    !(compose.selects_project() || (has_target && (last.uses_buildpacks() || last.is_static)))
}
