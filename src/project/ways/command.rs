//! The text of a choice: its result, and the command that takes it.

use super::{Kind, Way, is_named_from_top};
use crate::label::{label_from, some_of};
use crate::listing::split;
use nodectl_model::finding::code;

/// The deploy that the choices are shown to.
#[derive(Clone, Default)]
pub struct Caller {
    /// The name that a plain deploy gives to the app.
    pub app: String,
    /// The user gave that name.
    pub is_named: bool,
    /// The source's directory in commands: empty, or with a final slash.
    pub directory: String,
    /// The flags that every command repeats, such as `--repo`.
    pub flags: Vec<String>,
    /// A server deploys a commit, so the user can give only a path in the repository.
    pub is_server: bool,
}

impl Way {
    /// Such as `fly.toml keeps /data, and has a release command`.
    pub fn description(&self) -> String {
        let subject = match &self.kind {
            Kind::Buildpacks(_) => "a buildpack".to_owned(),
            Kind::Site => "a static site".to_owned(),
            Kind::Foreign { dockerfile } => {
                format!(
                    "{} with the volumes of {}",
                    dockerfile.as_deref().unwrap_or("a buildpack"),
                    self.file
                )
            }
            _ => self.file.clone(),
        };
        let paths: Vec<&str> = self.outline.volumes.iter().map(|volume| volume.path.as_str()).collect();
        let mut text = match paths.is_empty() {
            true => format!("{subject} declares no volume"),
            false => format!("{subject} keeps {}", paths.join(", ")),
        };

        let steps: Vec<String> = self.outline.steps.iter().map(ToString::to_string).collect();
        if !steps.is_empty() && !matches!(self.kind, Kind::Foreign { .. }) {
            text += &format!(", and has {}", some_of(&steps));
        }
        if let Some(error) = &self.outline.missing_values {
            text += &format!("; it needs values first ({error})");
        }
        text
    }
}

impl Caller {
    /// The command that takes a way or, for a commit, the path or the manifest that selects it.
    pub fn instruction(&self, way: &Way) -> String {
        if self.is_server {
            return self.selection(way);
        }

        let mut words = Vec::new();
        match &way.kind {
            Kind::Dockerfile { context } => {
                words.push(self.argument(context));
                words.push(format!("--dockerfile {}", self.argument(&way.file)));
                words.extend(way.outline.apps.iter().map(|app| format!("-a {app}")));
            }
            Kind::Foreign { dockerfile } => {
                let flags = way.volume_flags().into_iter().map(|flag| format!(" -v {}", quote(&flag)));
                return self.deploy("", dockerfile.as_deref()) + &flags.collect::<String>();
            }
            Kind::Site => return self.deploy("", None) + " --static",
            Kind::Buildpacks(names) => {
                return format!("{} {}", self.deploy("", None), buildpack_flags(names));
            }
            Kind::Compose { base, project } => {
                words
                    .extend(base.iter().chain([&way.file]).map(|file| format!("-f {}", self.argument(file))));
                words.extend(project.iter().map(|name| format!("-p {name}")));
            }
            Kind::Platform { name, .. } => {
                words.push(format!("-f {}", self.argument(&way.file)));
                words.extend(name.iter().map(|name| format!("-a {name}")));
            }
            Kind::Unreadable(_) => words.push(format!("-f {}", self.argument(&way.file))),
        }
        self.command(&words)
    }

    /// The advice on a way that a deploy leaves unused, in one sentence.
    pub fn advice(&self, way: &Way) -> String {
        if let Some(reason) = &way.outline.refusal {
            return format!("it cannot be deployed as it is: {reason}");
        }
        let runs_own_code = !way.is_partial && way.outline.services.iter().any(|service| service.is_own);
        let has_other_apps = runs_own_code && way.outline.apps != [self.app.as_str()];
        let mut advice = format!("to deploy it: {}", self.instruction(way));
        if has_other_apps && !self.is_server {
            advice += &format!(" --accept {}", code::SECOND_APP);
        }
        if let Some(error) = &way.outline.missing_values {
            advice.insert_str(0, &format!("it needs values first ({error}); "));
        }
        advice
    }

    /// The name of the app in a directory of the source. A subdirectory is an app of its own.
    pub fn app_in(&self, directory: &str) -> String {
        label_from(directory).map_or_else(|| self.app.clone(), |part| format!("{:.22}-{part}", self.app))
    }

    /// The command that builds a directory of the source.
    pub(crate) fn deploy(&self, directory: &str, dockerfile: Option<&str>) -> String {
        let mut words = vec![self.argument(directory)];
        words.extend(dockerfile.map(|file| format!("--dockerfile {}", self.argument(file))));
        words.push(format!("-a {}", self.app_in(directory)));
        self.command(&words)
    }

    fn command(&self, words: &[String]) -> String {
        let flags: String = self.flags.iter().map(|flag| format!(" {}", quote(flag))).collect();
        format!("nodectl deploy {}{flags}", words.join(" "))
    }

    fn selection(&self, way: &Way) -> String {
        let path = format!("{}{}", self.directory, way.file);
        let dockerfile = |file: &str| format!("build.dockerfile = {file:?}");
        let settings: Vec<String> = match &way.kind {
            Kind::Dockerfile { context } if context != split(&way.file).0 && !is_named_from_top(&path) => {
                vec![
                    format!("build.context = {:?}", format!("./{context}")),
                    dockerfile(&way.file[context.len()..]),
                ]
            }
            Kind::Foreign { dockerfile: file } => {
                let volumes = format!("process.web.volumes = {:?}", way.volume_flags());
                file.as_deref().map(dockerfile).into_iter().chain([volumes]).collect()
            }
            Kind::Buildpacks(_) => vec!["build.buildpack = []".to_owned()],
            Kind::Site => vec![format!("app = {:?}", self.app)],
            _ => return format!("--dir {}", quote(&path)),
        };
        format!("commit a {}nodectl.toml with {}", self.directory, settings.join(" and "))
    }

    /// A path of the source as an argument of a command.
    fn argument(&self, path: &str) -> String {
        match format!("{}{path}", self.directory).trim_end_matches('/') {
            "" => ".".to_owned(),
            joined if joined.starts_with('-') => quote(&format!("./{joined}")),
            joined => quote(joined),
        }
    }
}

/// The flags that select these buildpacks or, without any, the detected ones.
pub fn buildpack_flags(names: &[String]) -> String {
    if names.is_empty() {
        return format!("--stack heroku/heroku:{}-build", crate::build_plan::HEROKU_VERSION);
    }
    names.iter().map(|name| format!("--buildpack {}", quote(name))).collect::<Vec<_>>().join(" ")
}

/// One word for a shell.
fn quote(text: &str) -> String {
    if text.chars().all(|c| c.is_alphanumeric() || "_./@+-=:".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
