//! The start commands of a plan, and those for Python, Ruby, Go and the JVM.

use super::{BuildPlan, Error, Inputs, go};
use crate::languages::python;
use crate::languages::{GO, PYTHON};
use crate::listing::Listing;
use crate::procfile;

/// Rack servers by gem. The buildpack's `rackup` is no part of Rack 3, and cannot start all of them.
const RACK_SERVERS: [(&str, &str); 5] = [
    ("puma", "bundle exec puma -p $PORT"),
    ("unicorn", "bundle exec unicorn -p $PORT"),
    ("thin", "bundle exec thin start -p $PORT"),
    ("passenger", "bundle exec passenger start -p $PORT"),
    ("falcon", "bundle exec falcon serve -b http://0.0.0.0:$PORT"),
];
const INTERPRETERS: [&str; 8] = ["bun", "node", "nodemon", "python", "python3", "ruby", "ts-node", "tsx"];

/// A command for `web`.
#[derive(Debug)]
pub struct Start {
    /// The framework or language.
    pub name: &'static str,
    /// Shell text.
    pub line: String,
    pub condition: Condition,
}

/// A fact that only the build shows, since it depends on code that the build runs.
#[derive(Debug, PartialEq, Eq)]
pub enum Condition {
    Always,
    /// The build wrote this file.
    File(String),
    /// Heroku's PHP buildpack ran. Others have servers of their own.
    HerokuPhp,
    /// The buildpack's default command runs this program.
    Replaces(&'static str),
    /// The buildpack has no default command.
    NoDefault,
}

impl BuildPlan {
    /// Adds a command that runs in the app's directory.
    pub(super) fn start(&mut self, name: &'static str, line: &str, condition: Condition) {
        self.starts.push(self.in_app_directory(name, line, condition));
    }

    pub(super) fn in_app_directory(&self, name: &'static str, line: &str, condition: Condition) -> Start {
        let line = match &self.choices.workspace {
            Some(member) => format!("cd {member} && {line}"),
            None => line.to_owned(),
        };
        Start { name, line, condition }
    }

    /// Records the file of a command such as `node dist/main`.
    pub(super) fn set_entry_file(&mut self, line: &str) {
        let Some((program, arguments)) = procfile::first_command(line) else { return };
        let file = arguments.into_iter().find(|word| !["run", "--hot", "--watch"].contains(word));
        let is_path = |file: &&str| {
            procfile::is_plain_word(file) && file.contains(['.', '/']) && !file.starts_with('/')
        };
        if let Some(file) =
            file.filter(is_path).filter(|_| INTERPRETERS.contains(&program) && !line.contains("&&"))
        {
            self.entry_file = Some(format!("{}{}", self.directory(), file.trim_start_matches("./")));
        }
    }

    /// Keeps in the image what the Procfile's `web` command needs.
    pub(super) fn follow_procfile(&mut self, source: &Listing<'_>, line: &str) {
        let Some((program, arguments)) = procfile::first_command(line) else { return };
        if line.contains("cd ") || self.choices.workspace.is_some() {
            return;
        }
        self.set_entry_file(line);

        let package = source.package("");
        match (program, &arguments[..]) {
            ("go", _) => _ = self.env.insert("GO_INSTALL_TOOLS_IN_IMAGE".into(), "true".into()),
            ("npm" | "pnpm" | "yarn", ["run", script] | [script]) => {
                self.keep_development_dependencies(source, &package.pruned_programs(script));
            }
            _ if package.is_pruned(program) => self.keep_development_dependencies(source, &[program]),
            _ => {}
        }
    }

    pub(super) fn choose_other_start(&mut self, inputs: &Inputs, source: &Listing<'_>) -> Result<(), Error> {
        if inputs.has_no_web() {
            return Ok(());
        }
        self.choose_python_start(inputs, source);
        self.choose_rack_start(inputs, source);
        self.choose_jvm_start(source);
        self.choose_go_program(inputs, source)
    }

    fn choose_python_start(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        let problem = match python::start(source) {
            Ok(Some(start)) => {
                if start.is_development_server {
                    self.warn("The start command is a development server; add gunicorn to the dependencies for production");
                }
                if start.framework == "Django"
                    && !inputs.has_commands
                    && !self.procfile.contains_key("release")
                {
                    self.say("No release command applies Django's migrations; put a line such as `release: python manage.py migrate` into a Procfile");
                }
                return self.start(start.framework, &start.command, Condition::NoDefault);
            }
            Ok(None) if self.buildpacks.last().is_none_or(|name| name != PYTHON) => return,
            Ok(None) => {
                let scripts = ["app.py", "main.py", "server.py"];
                let listens = |file: &&str| source.read(file).replace('\'', "\"").contains("\"PORT\"");
                if let [file] = scripts.into_iter().filter(listens).collect::<Vec<_>>()[..] {
                    return self.start("Python", &format!("python {file}"), Condition::NoDefault);
                }
                "no web app was found".to_owned()
            }
            Err(problem) => problem.to_string(),
        };
        self.warn(&format!(
            "No default start command, because {problem}; put `web: COMMAND` into a Procfile"
        ));
    }

    fn choose_rack_start(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        let lock = source.read("Gemfile.lock");
        let has_gem = |name: &str| lock.contains(&format!("\n    {name} ("));
        if !source.has("config.ru") || has_gem("railties") || inputs.serves_with(|web| web.contains("rackup"))
        {
            return;
        }
        if let Some((_, line)) = RACK_SERVERS.iter().find(|(gem, _)| has_gem(gem)) {
            self.start("Rack", line, Condition::Replaces("rackup"));
        }
    }

    /// The buildpacks look only for a JAR directly in `target`.
    fn choose_jvm_start(&mut self, source: &Listing<'_>) {
        let pom = source.read("pom.xml");
        if pom.contains("<packaging>war<") && pom.contains("spring-boot-maven-plugin") {
            self.start(
                "Spring Boot",
                "java -Dserver.port=$PORT $JAVA_OPTS -jar target/*.war",
                Condition::NoDefault,
            );
        }

        let project = source.read("project.clj");
        let jar = project.split_once(":uberjar-name").and_then(|(_, rest)| rest.split('"').nth(1));
        if let Some(jar) = jar.filter(|jar| procfile::is_plain_word(jar) && project.contains("\"target/%s")) {
            self.start(
                "Clojure",
                &format!("java $JAVA_OPTS -jar target/uberjar/{jar}"),
                Condition::NoDefault,
            );
        }
    }

    fn choose_go_program(&mut self, inputs: &Inputs, source: &Listing<'_>) -> Result<(), Error> {
        if self.buildpacks.last().is_none_or(|name| name != GO) || !self.has_heroku_method() {
            return Ok(());
        }
        let programs = go::programs(source);
        if programs.len() < 2 {
            return Ok(());
        }
        let selected = match go::select(inputs, source, &programs) {
            // The program that serves may be deeper than the listing.
            Err(_) if inputs.is_serving => return Ok(()),
            selected => selected?,
        };
        self.go_program =
            programs.into_iter().find(|(_, line)| selected.get("web") == Some(line)).map(|(name, _)| name);
        Ok(())
    }
}
