//! Chooses the way in which a directory without a manifest is deployed, and points the arguments at it. Start at
//! [`choose`]. `nodectl_project::ways` finds the ways and decides.
//!
//! A git push and the dashboard run this too. The release remembers the choice, so that the next deploy repeats it.

use super::deploy::SourceArguments;
use super::deploy_source::default_dir;
use crate::client::Client;
use crate::commands::projects::{ComposeOptions, manage};
use crate::failure::Failure;
use crate::output::{Out, Tone, plain, say};
use crate::target::{MANIFEST, label_from};
use nodectl_project::compose::Options;
use nodectl_project::listing::Listing;
use nodectl_project::source::confine;
use nodectl_project::ways::{self, Caller, Decision, Kind, Survey, Way, Ways};
use nodectl_proto::v1;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A connected repository keeps only the last lines of a failure.
const CHOICES_MAX: usize = 9;

/// The abilities of the command that runs the deploy.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Person,
    Script,
    /// It sends one request for one app, and so adds no project, database or secret.
    OneRequest,
}

/// Without a client, the app counts as new and nothing is refused.
///
/// # Errors
/// A plain build would lose declared data, or a person has chosen no way.
pub(crate) async fn choose(
    what: &mut SourceArguments,
    compose: &mut ComposeOptions,
    mode: Mode,
    client: Option<&Client>,
    out: &Out,
) -> anyhow::Result<()> {
    take_file_for_directory(what);
    let dir = what.dir.clone().unwrap_or_else(|| PathBuf::from("."));
    what.is_chosen |= names_way(what, compose, &dir);
    if what.is_chosen && what.choose.is_none() {
        return Ok(());
    }
    // The deploy reports a missing directory.
    let Some(root) = dir.canonicalize().ok().filter(|root| root.is_dir()) else { return Ok(()) };

    let caller = caller(what, &dir);
    let ways = with_survey(what, &root, &caller, |survey| match &what.choose {
        Some(file) => Ways { plain: None, others: vec![survey.read(file)] },
        None => Ways::find(survey),
    });
    if ways.others.is_empty() {
        return Ok(());
    }

    let cluster = match client {
        Some(client) => manage::list_apps(client).await?,
        None => v1::ListAppsReply::default(),
    };
    let chooser = Chooser { dir: &dir, caller: &caller, cluster: &cluster, ways: &ways };
    if what.choose.is_some() {
        return chooser.take_named(&ways.others[0], what, compose);
    }
    if let Some(way) = chooser.remembered() {
        out.note(plain(&format!("using {}, as the last deploy did", way.file)));
        return chooser.take(way, what, compose);
    }
    what.is_chosen = !what.volume.is_empty() || what.build.changes_image();
    if what.is_chosen || chooser.exists() {
        return Ok(());
    }

    let way = match ways.decide(mode == Mode::Person, |way| chooser.may_apply(way, what, mode)) {
        Decision::Apply(way) => {
            out.note(plain(&format!("using the only deployment file: {}", way.description())));
            way
        }
        Decision::Ask => chooser.ask()?,
        Decision::Refuse if client.is_some() => return Err(chooser.refusal().into()),
        Decision::Refuse | Decision::Plain => {
            chooser.list_beside_project(out);
            return Ok(());
        }
    };
    what.is_chosen = true;
    if way.is_partial && matches!(way.kind, Kind::Dockerfile { .. }) {
        what.name = way.outline.apps.first().cloned();
    }
    if ways.plain.as_ref().is_some_and(|plain| std::ptr::eq(plain, way)) {
        return Ok(());
    }
    chooser.take(way, what, compose)
}

/// Describes the deploy of `dir` for the commands that it prints.
pub(super) fn caller(what: &SourceArguments, dir: &Path) -> Caller {
    let top = what.cloned.as_ref().map_or(Path::new("."), |clone| clone.root.as_path());
    let directory =
        Path::new(what.commit_dir.as_deref().unwrap_or("")).join(dir.strip_prefix(top).unwrap_or(dir));
    let of_directory = || label_from(&dir.canonicalize().ok()?.file_name()?.to_string_lossy());
    Caller {
        app: what.name.clone().or_else(of_directory).unwrap_or_else(|| "app".to_owned()),
        is_named: what.name.is_some(),
        directory: directory.join("").display().to_string(),
        flags: what.cloned.iter().flat_map(|clone| clone.flags.clone()).collect(),
        is_server: what.commit_dir.is_some(),
    }
}

/// Lists the directory `root`, which is absolute and has no links.
pub(super) fn with_survey<T>(
    what: &SourceArguments,
    root: &Path,
    caller: &Caller,
    read: impl FnOnce(&Survey<'_>) -> T,
) -> T {
    // A commit may be anybody's, so it gets no file or variable of this machine.
    let compose = match what.build.is_checkout() {
        true => Options { root: Some(root.to_owned()), ..Options::default() },
        false => Options::from_shell(),
    };
    read(&Survey { root, source: &Listing::of_directory_without(root, ways::is_skipped), caller, compose })
}

/// Whether the arguments or a manifest say what is deployed.
fn names_way(what: &SourceArguments, compose: &ComposeOptions, dir: &Path) -> bool {
    let is_named_by_server = what.commit_dir.is_some() && !compose.detects_project;
    let is_in_parent_project = what.dir.is_none() && default_dir() != Path::new(".");
    !what.file.is_empty()
        || what.image.is_some()
        || what.is_static
        || what.environment.is_some()
        || what.build.selects_method()
        || compose.has_flag()
        || is_named_by_server
        || is_in_parent_project
        || dir.join(MANIFEST).exists()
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
    dir: &'a Path,
    caller: &'a Caller,
    cluster: &'a v1::ListAppsReply,
    ways: &'a Ways,
}

impl<'a> Chooser<'a> {
    fn app(&self, name: &str) -> Option<&v1::AppStatus> {
        self.cluster.apps.iter().find(|status| manage::app_of(status) == name)
    }

    fn has_project(&self) -> bool {
        self.cluster.apps.iter().any(|status| manage::project_of(status) == Some(self.caller.app.as_str()))
    }

    fn has_app_of(&self, way: &Way) -> bool {
        way.outline.apps.iter().any(|name| self.app(name).is_some())
    }

    /// Whether a plain deploy would update something. A push to the name of a project updates that.
    fn exists(&self) -> bool {
        self.app(&self.caller.app).is_some()
            || self.ways.plain.as_ref().is_some_and(|way| self.has_app_of(way))
            || (self.caller.is_server && self.has_project())
    }

    /// The value of [`v1::AppSource::choice`] for a file.
    fn record(&self, file: &str) -> String {
        format!("{}:{file}", self.caller.app)
    }

    fn remembered(&self) -> Option<&'a Way> {
        let choice_of = |status: &v1::AppStatus| status.source.as_ref().map(|source| source.choice.clone());
        let name = &self.caller.app;
        self.ways.others.iter().find(|way| match self.app(name).and_then(choice_of) {
            // It may have been renamed since.
            Some(choice) if way.outline.apps == [name.clone()] => choice.ends_with(&format!(":{}", way.file)),
            Some(choice) => choice == self.record(&way.file),
            None => self.cluster.apps.iter().filter_map(choice_of).any(|it| it == self.record(&way.file)),
        })
    }

    /// A way that nobody chose must not replace another app, drop a flag, or be forgotten by the next deploy.
    fn may_apply(&self, way: &Way, what: &SourceArguments, mode: Mode) -> bool {
        let fits = match way.kind {
            Kind::Compose { .. } => mode != Mode::OneRequest && what.env.is_empty(),
            Kind::Platform { has_resources, .. } => mode != Mode::OneRequest || !has_resources,
            _ => false,
        };
        let is_free = !self.has_app_of(way) && !self.has_project();
        fits && is_free && what.port.is_none()
    }

    /// Takes the file that the path of a push names.
    fn take_named(
        &self,
        way: &Way,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        // Before 0.8, this path selected the Dockerfile's directory. An app that has no choice on record stays with that.
        let has_no_record = self.app(&self.caller.app).is_some_and(|status| {
            status.source.as_ref().is_none_or(|source| source.choice.is_empty()) && compose.detects_project
        });
        what.is_chosen = true;
        match way.file.strip_suffix("/Dockerfile") {
            Some(directory) if has_no_record => {
                what.dir = Some(confine(self.dir, directory)?);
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
        let path = |file: &str| confine(self.dir, file);
        let mut file = Some(&way.file);
        match &way.kind {
            Kind::Buildpacks(names) => {
                what.build.buildpack.clone_from(names);
                file = None;
            }
            Kind::Site => file = None,
            Kind::Dockerfile { context } => {
                let directory = path(context)?;
                // A server has checked only the manifest of the directory that it was given.
                if self.caller.is_server
                    && !context.is_empty()
                    && directory.join(MANIFEST).symlink_metadata().is_ok()
                {
                    let message =
                        format!("{context} has a manifest: name {context}{MANIFEST} instead of {}", way.file);
                    return Err(Failure::usage(plain(&message)).into());
                }
                what.dir = Some(directory);
                what.name.get_or_insert_with(|| self.caller.app.clone());
                what.build.dockerfile = Some(path(&way.file)?);
            }
            Kind::Foreign { dockerfile } => {
                what.volume = way.volume_flags();
                what.build.dockerfile = dockerfile.as_deref().map(path).transpose()?;
                file = dockerfile.as_ref();
            }
            Kind::Compose { base, project } => {
                // The files of a commit are looked up from its top.
                let dir =
                    if what.build.is_checkout() { self.dir.canonicalize()? } else { self.dir.to_owned() };
                what.file = base.iter().chain([&way.file]).map(|file| dir.join(file)).collect();
                what.name = None;
                compose.name_project(project.clone());
            }
            Kind::Platform { name, .. } => {
                what.file = vec![self.dir.join(&way.file)];
                what.name = what.name.take().filter(|_| what.choose.is_some()).or_else(|| name.clone());
            }
            Kind::Unreadable(error) => {
                return Err(Failure::new(plain(&format!("{}: {error}", way.file))).into());
            }
        }

        what.is_chosen = true;
        // The choice of a subdirectory says nothing about the next deploy of this one.
        let is_repeatable = !way.is_partial || what.choose.is_some();
        if is_repeatable && let Some(file) = file {
            what.choice = self.record(file);
        }
        Ok(())
    }

    /// One line for each file whose data a plain build would lose, or that is no choice as it is.
    fn facts(&self) -> Vec<String> {
        let losses = self.ways.losses().into_iter();
        let mut lines: Vec<String> = losses
            .map(|(way, paths)| format!("{} declares data at {}", way.file, paths.join(", ")))
            .collect();
        for way in self.ways.all().filter(|way| !way.outline.is_for_development) {
            lines.extend(
                way.outline
                    .refusal
                    .iter()
                    .map(|it| format!("{} cannot be deployed as it is: {it}", way.file)),
            );
        }
        lines.iter().take(CHOICES_MAX).map(|line| plain(line)).collect()
    }

    /// Those for the whole source come first.
    fn choices(&self) -> Vec<&'a Way> {
        let mut choices: Vec<&Way> = self.ways.offered().collect();
        choices.sort_by_key(|way| way.is_partial);
        let is_plain = |way: &Way| self.ways.plain.as_ref().is_some_and(|plain| std::ptr::eq(plain, way));
        choices
            .into_iter()
            .enumerate()
            .filter(|(index, way)| *index < CHOICES_MAX || is_plain(way))
            .map(|it| it.1)
            .collect()
    }

    fn ask(&self) -> anyhow::Result<&'a Way> {
        let choices = self.choices();
        self.facts().iter().for_each(|line| say(Tone::Warn, line));
        let mut stderr = io::stderr();
        writeln!(stderr, "the ways to deploy {}:", self.caller.app)?;
        for (way, number) in choices.iter().zip(1..) {
            writeln!(stderr, "  {number}. {}", plain(&way.description()))?;
            say(Tone::Dim, &format!("     {}", plain(&self.caller.instruction(way))));
        }
        write!(stderr, "which one? [1-{}] ", choices.len())?;

        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        let index = answer.trim().parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        index
            .and_then(|index| choices.get(index).copied())
            .ok_or_else(|| Failure::new("nothing was changed").into())
    }

    fn refusal(&self) -> Failure {
        let mut lines = vec!["nothing was changed; choose a way to deploy:".to_owned()];
        for way in self.choices() {
            lines.push(plain(&way.description()));
            lines.push(format!("  {}", plain(&self.caller.instruction(way))));
        }
        lines.push(match self.caller.is_server {
            true => format!(
                "--dir is a flag of `nodectl git remote` and `nodectl git repo set`, the end of the remote's URL \
                 (/{}.git/PATH), and the dashboard's Directory",
                self.caller.app
            ),
            false => format!("or choose the volumes yourself, with -v NAME:PATH or in {MANIFEST}"),
        });
        Failure::new(format!(
            "not deployed: a plain build would lose data at every restart\n{}",
            self.facts().join("\n")
        ))
        .hint(lines.join("\n"))
    }

    /// The deploy of one app lists the other ways itself.
    fn list_beside_project(&self, out: &Out) {
        if !self.ways.plain.as_ref().is_some_and(|way| matches!(way.kind, Kind::Compose { .. })) {
            return;
        }
        for way in self.ways.others.iter().filter(|way| way.is_offered() && !way.is_partial).take(CHOICES_MAX)
        {
            out.note(plain(&format!(
                "{} is not used; to deploy it: {}",
                way.file,
                self.caller.instruction(way)
            )));
        }
    }
}
