//! Compares the services of a deployment file with the app, and gives the command for each part that the app lacks.

use super::{Survey, Unused, quote};
use crate::label::{label_from, some_of};
use crate::platforms::{Build, Format, Role, Service, Volume};
use crate::procfile;
use nodectl_model::app::Check;
use std::collections::BTreeSet;
use std::path::Path;

/// The port of an image that exposes none.
const DEFAULT_PORT: u16 = 8080;

/// A part of a file that the app lacks.
struct Declaration {
    subject: String,
    advice: Option<String>,
    /// The app would seem to work without it, while it loses data or skips work. A manifest settles all others.
    is_vital: bool,
}

impl Declaration {
    fn new(subject: impl Into<String>, advice: impl Into<Option<String>>) -> Self {
        Self { subject: subject.into(), advice: advice.into(), is_vital: false }
    }

    fn vital(self) -> Self {
        Self { is_vital: true, ..self }
    }
}

impl Survey<'_> {
    /// `None` if the manifest settles the file. Without `is_detailed`, only its vital parts get advice.
    pub(super) fn deployment_file(&self, format: Format, path: &str, is_detailed: bool) -> Option<Unused> {
        let mut unused = Unused {
            file: path.to_owned(),
            summary: format!("{path} is not used"),
            advice: Vec::new(),
            is_warning: true,
        };
        let mut declarations = match format.read(path, self.source) {
            Ok(services) => self.compare(&services),
            Err(error) => {
                unused.advice.push(format!("{path} could not be read: {error}"));
                return Some(unused).filter(|_| !self.deploy.has_manifest);
            }
        };

        let mut subjects = BTreeSet::new();
        declarations
            .retain(|it| (it.is_vital || !self.deploy.has_manifest) && subjects.insert(it.subject.clone()));
        declarations.sort_by_key(|it| !it.is_vital);
        if !declarations.is_empty() {
            let subjects: Vec<&str> = declarations.iter().map(|it| it.subject.as_str()).collect();
            unused.summary += &format!("; it declares {}", subjects.join(", "));
        } else if self.deploy.has_manifest {
            return None;
        }

        declarations.retain(|it| it.is_vital || is_detailed);
        unused.is_warning = !declarations.is_empty();
        unused.advice.extend(
            declarations.into_iter().filter_map(|it| Some(format!("{}: {}", it.subject, it.advice?))),
        );
        match format {
            Format::Compose => unused.advice.push(self.compose_advice(path)),
            Format::Other => unused
                .advice
                .push("nodectl does not read this format: copy its settings to nodectl.toml".into()),
            Format::Procfile => {}
            Format::Fly | Format::Render | Format::AppJson => {
                let file = self.deploy.argument(path);
                // A conversion would not replace the manifest.
                unused.advice.extend((!self.deploy.has_manifest).then(|| {
                    format!(
                        "`nodectl deploy -f {file}` uses all of it, and `nodectl project convert {file}` writes manifests"
                    )
                }));
            }
        }
        Some(unused)
    }

    fn compose_advice(&self, path: &str) -> String {
        let base = crate::platforms::compose_base(path, self.source);
        let flags: Vec<String> =
            base.as_deref().into_iter().chain([path]).map(|it| self.deploy.argument(it)).collect();
        format!("to deploy it as a project: nodectl deploy -f {}", flags.join(" -f "))
    }

    fn compare(&self, services: &[Service]) -> Vec<Declaration> {
        let dockerfile = |service: &Service| {
            let build = service.build.as_ref().filter(|build| build.directory.is_empty())?;
            Some(build.dockerfile.clone().unwrap_or_else(|| "Dockerfile".to_owned()))
        };
        let built = self.deploy.dockerfile().map(|file| file.path.clone());
        let candidates = services.iter().filter(|it| it.role == Role::Web && dockerfile(it).is_some());
        let main = candidates
            .min_by_key(|it| (dockerfile(it) != built, !["app", "web"].contains(&it.name.as_str())));

        let mut found = Vec::new();
        let mut variables = BTreeSet::new();
        for service in services {
            let is_main = main.is_some_and(|main| std::ptr::eq(main, service));
            let shares_image =
                dockerfile(service).is_some() && main.is_none_or(|it| dockerfile(it) == dockerfile(service));
            if !shares_image {
                found.extend(self.other_service(service));
                continue;
            }

            // A volume that several services mount is offered for the main one.
            let is_shared =
                |volume: &Volume| main.is_some_and(|it| it.volumes.iter().any(|it| it.path == volume.path));
            let process =
                |volume: &Volume| if is_shared(volume) { "web".to_owned() } else { name_of(service) };
            found.extend(service.volumes.iter().filter_map(|volume| self.volume(volume, &process(volume))));
            found.extend(if is_main { self.web(service) } else { Vec::from_iter(self.process(service)) });
            variables.extend(&service.variables);
        }

        variables.retain(|name| *name != "PORT" && !self.deploy.variables.contains_key(*name));
        if !variables.is_empty() {
            let names = some_of(&Vec::from_iter(variables.into_iter().cloned()));
            let advice = format!("set {names} with `nodectl config set` or `nodectl secret set`");
            found.push(Declaration::new("variables", advice));
        }
        found
    }

    fn volume(&self, volume: &Volume, process: &str) -> Option<Declaration> {
        let path = &volume.path;
        let name = label_from(&volume.name).unwrap_or_else(|| "data".to_owned());
        let mounts: Vec<_> = self.deploy.processes().flat_map(|(_, process)| &process.mounts).collect();
        if mounts.iter().any(|mount| Path::new(path).starts_with(&mount.path)) {
            return None;
        }

        // A name that is in use would move that volume.
        let is_taken = mounts.iter().any(|mount| mount.volume_name() == Some(name.as_str()));
        let entry = format!("{}:{path}", label_from(path).filter(|_| is_taken).unwrap_or(name));
        let setting = format!("add {entry:?} to volumes in [process.{process}] of nodectl.toml");
        let remedy = if crate::platforms::is_database_file(path) {
            "a volume is a directory, so move the file into one, and deploy with -v NAME:DIRECTORY".to_owned()
        } else if process == "web" && !self.deploy.has_manifest {
            format!("deploy with -v {}, or {setting}", quote(&entry))
        } else {
            setting
        };
        Some(
            Declaration::new(
                format!("a volume at {path}"),
                format!("every restart loses this data; {remedy}"),
            )
            .vital(),
        )
    }

    fn web(&self, service: &Service) -> Vec<Declaration> {
        let mut found: Vec<Declaration> = service.build.iter().flat_map(|build| self.build(build)).collect();
        if let Some(command) = service.command.as_ref().filter(|command| !self.runs(command)) {
            // Without a command, the first deploy of such an image is refused.
            let advice = if self.deploy.uses_buildpacks() && !command.contains('\n') {
                format!("put `web: {command}` into a Procfile")
            } else {
                self.set(&[("web.command".into(), command)])
            };
            let built = self.deploy.dockerfile().map(|file| &file.path);
            let declared = service.build.as_ref().and_then(|build| build.dockerfile.as_ref());
            let fits_image = declared.is_none() || declared == built;
            found.push(Declaration::new("a start command", fits_image.then_some(advice)));
        }

        if let Some((port, file)) = service.port.zip(self.deploy.dockerfile()) {
            let is_default =
                file.ports().contains(&port) || (file.ports().is_empty() && port == DEFAULT_PORT);
            if !is_default && !self.deploy.processes().any(|(_, process)| process.port == Some(port)) {
                found.push(Declaration::new(format!("port {port}"), format!("deploy with --port {port}")));
            }
        }

        let has_check = self
            .deploy
            .processes()
            .any(|(_, process)| matches!(process.health.check, Check::Http { .. } | Check::Command { .. }));
        if let Some(path) = service.health_path.as_ref().filter(|_| !has_check) {
            found.push(Declaration::new("a health check", self.set(&[("web.health".into(), path)])));
        }
        found
    }

    fn build(&self, build: &Build) -> Vec<Declaration> {
        let mut found = Vec::new();
        let built = self.deploy.dockerfile().map(|file| &file.path);
        if let Some(file) =
            build.dockerfile.as_ref().filter(|file| built != Some(*file) && self.source.has(file))
        {
            found.push(Declaration::new(format!("a build of {file}"), self.deploy.command("", Some(file))));
        }
        if self.deploy.uses_buildpacks()
            && build.buildpacks.iter().any(|name| !self.plan.buildpacks.contains(name))
        {
            let names: Vec<String> = build.buildpacks.iter().map(|name| quote(name)).collect();
            found.push(Declaration::new(
                "buildpacks",
                format!("deploy with --buildpack {}", names.join(" --buildpack ")),
            ));
        }
        if let Some(command) = build.command.as_ref().filter(|command| !is_usual_build(command)) {
            let advice = format!(
                "`{command}` is not run; if it migrates, set release_command in [deploy] of nodectl.toml"
            );
            found.push(Declaration::new("a build command", advice));
        }

        let mut arguments = build.arguments.clone();
        arguments.retain(|name| !self.deploy.build.args.contains_key(name));
        if !arguments.is_empty() {
            found.push(Declaration::new(
                "build arguments",
                format!("pass {} with --build-arg", some_of(&arguments)),
            ));
        }
        found
    }

    /// A service other than the main one that runs in the app's image.
    fn process(&self, service: &Service) -> Option<Declaration> {
        let name = name_of(service);
        let command = service.command.as_ref();
        if command.is_some_and(|command| self.runs(command)) {
            return None;
        }

        let specs = &self.deploy.specs;
        let has_release =
            self.has_process("release") || specs.iter().any(|spec| spec.release_command().is_some());
        let set = |key: String| command.map(|command| self.set(&[(key, command)]));
        match &service.role {
            Role::Release if has_release => None,
            Role::Release => {
                Some(Declaration::new("a release command", set("deploy.release_command".into())).vital())
            }
            Role::Setup if specs.iter().flat_map(|spec| &spec.jobs).any(|job| job.name.as_str() == name) => {
                None
            }
            Role::Setup => {
                let advice = format!("nodectl run -a {} -- sh -c {}", self.deploy.app, quote(command?));
                Some(Declaration::new("a command for after the first deploy", advice))
            }
            Role::Job { schedule } => {
                let mut jobs = specs.iter().flat_map(|spec| &spec.jobs);
                let exists =
                    jobs.any(|job| job.name.as_str() == name || job.schedule.as_ref() == Some(schedule));
                let advice = command.map(|it| {
                    self.set(&[
                        (format!("job.{name}.schedule"), schedule),
                        (format!("job.{name}.command"), it),
                    ])
                });
                (!exists).then(|| Declaration::new(format!("the job {name}"), advice).vital())
            }
            _ if self.has_process(&name) => None,
            Role::Worker => Some(
                Declaration::new(format!("the process {name}"), set(format!("process.{name}.command")))
                    .vital(),
            ),
            _ => Some(Declaration::new(format!("the service {name}"), None)),
        }
    }

    /// A database, or a service with another image.
    fn other_service(&self, service: &Service) -> Option<Declaration> {
        let database = |subject: &str, engine: &str, variable: &str| {
            let app = &self.deploy.app;
            let name = format!("{app:.30}-{engine}");
            let advice = format!("nodectl db add {engine} {name} && nodectl db attach {name} -a {app}");
            (!self.deploy.variables.contains_key(variable)).then(|| Declaration::new(subject, advice))
        };
        let mut subject = match service.role {
            Role::Postgres => return database("Postgres", "postgres", "DATABASE_URL"),
            Role::Redis => return database("Redis", "valkey", "REDIS_URL"),
            Role::Release | Role::Setup => {
                return Some(Declaration::new(format!("a deploy step ({})", service.name), None));
            }
            _ => format!("the service {}", service.name),
        };

        let paths: Vec<&str> = service.volumes.iter().map(|volume| volume.path.as_str()).collect();
        if !paths.is_empty() {
            subject += &format!(" with a volume at {}", paths.join(" and "));
        }
        let build =
            service.build.as_ref().filter(|build| service.role == Role::Web && !build.directory.is_empty());
        let advice = build.map(|build| match &build.dockerfile {
            Some(file) if self.source.has(file) => self.deploy.command(&build.directory, Some(file)),
            _ => self.directory_advice(&format!("{}/", build.directory)),
        });
        Some(Declaration::new(subject, advice))
    }

    fn has_process(&self, name: &str) -> bool {
        self.procfile().contains_key(name) || self.deploy.processes().any(|(it, _)| it == name)
    }

    /// Whether a process of the app has this command.
    fn runs(&self, command: &str) -> bool {
        let words = shlex::split(command);
        let mut commands = self.deploy.processes().filter_map(|(_, process)| process.command.as_ref());
        commands.any(|it| Some(it) == words.as_ref() || it.last().is_some_and(|line| line == command))
            || self.procfile().values().chain(&self.plan.web).any(|line| line == command)
            || self.deploy.dockerfile().and_then(|file| file.command()).is_some_and(|line| line == command)
    }

    /// The Procfile's processes, if they run. The build reports an invalid file.
    fn procfile(&self) -> procfile::Lines {
        procfile::parse(&self.source.read("Procfile"))
            .ok()
            .filter(|_| self.deploy.uses_buildpacks())
            .unwrap_or_default()
    }

    /// The `app set` command for these keys and strings.
    fn set(&self, settings: &[(String, &String)]) -> String {
        let argument = |(key, value): &(String, &String)| {
            let needs_quotes = value.contains(char::is_control)
                || value.starts_with(['[', '{', '"', '\''])
                || value.parse::<toml::Value>().is_ok();
            // A JSON string is a TOML string on one line.
            let value = if needs_quotes { serde_json::json!(value).to_string() } else { (*value).clone() };
            quote(&format!("{key}={value}"))
        };
        format!(
            "nodectl app set -a {} {}",
            self.deploy.app,
            settings.iter().map(argument).collect::<Vec<_>>().join(" ")
        )
    }
}

fn name_of(service: &Service) -> String {
    label_from(&service.name).unwrap_or_else(|| "worker".to_owned())
}

/// Whether a command only installs dependencies and runs the build script, as buildpacks do.
fn is_usual_build(command: &str) -> bool {
    command.split(['&', ';', '\n']).all(|step| {
        matches!(
            step.split_whitespace().collect::<Vec<_>>()[..],
            [] | ["yarn"]
                | ["npm" | "pnpm" | "yarn" | "bundle" | "poetry", "install" | "ci" | "build"]
                | ["npm" | "pnpm" | "yarn", "run", "build"]
                | ["pip", "install", "-r", "requirements.txt"]
        )
    })
}
