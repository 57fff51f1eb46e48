//! Reads from a `package.json` whether a Node.js project has a build step and a server of its own.

use crate::source::read_text;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

pub const FILE: &str = "package.json";
/// The lock files that Node.js buildpacks read.
pub const LOCK_FILES: [&str; 4] = ["npm-shrinkwrap.json", "package-lock.json", "pnpm-lock.yaml", "yarn.lock"];

/// Commands that serve a project during development. They listen on a port of their own choice.
const DEVELOPMENT_SERVERS: [&str; 23] = [
    "astro dev",
    "astro preview",
    "craco start",
    "docusaurus start",
    "eleventy",
    "ember serve",
    "expo start",
    "gatsby develop",
    "live-server",
    "ng serve",
    "parcel",
    "react-app-rewired start",
    "react-scripts start",
    "rsbuild",
    "rspack serve",
    "snowpack dev",
    "stencil build",
    "vite",
    "vitepress",
    "vue-cli-service serve",
    "vuepress dev",
    "webpack",
    "webpack-dev-server",
];
/// Programs whose command `dev` is a development server that reads `PORT`, so that a deployed app may serve with it.
const FRAMEWORK_PROGRAMS: [&str; 7] = ["next", "nitro", "nuxi", "nuxt", "react-router", "remix", "vinxi"];
const SERVER_FRAMEWORKS: [&str; 7] =
    ["@hapi/hapi", "@nestjs/core", "elysia", "express", "fastify", "hono", "koa"];
const INTERPRETERS: [&str; 6] = ["node", "nodemon", "ts-node", "tsx", "bun", "deno"];
const PACKAGE_MANAGERS: [&str; 4] = ["npm", "pnpm", "yarn", "bun"];
/// Programs that run the rest of their command line.
const WRAPPERS: [&str; 4] = ["bunx", "cross-env", "env", "npx"];
/// Programs whose arguments name other scripts.
const SCRIPT_RUNNERS: [&str; 4] = ["concurrently", "npm-run-all", "run-p", "run-s"];
/// Arguments that turn a build tool into a development server.
const SERVE_ARGUMENTS: [&str; 5] = ["--serve", "dev", "develop", "serve", "server"];
/// Programs whose package is not named `PROGRAM`, `PROGRAM-cli` or `@PROGRAM/cli`.
const PACKAGES_OF_PROGRAMS: [(&str, &str); 6] = [
    ("babel-node", "@babel/node"),
    ("nest", "@nestjs/cli"),
    ("ng", "@angular/cli"),
    ("run-p", "npm-run-all"),
    ("run-s", "npm-run-all"),
    ("tsc", "typescript"),
];
/// Scripts may call each other in a circle.
const SCRIPT_DEPTH_MAX: usize = 4;

#[derive(Debug)]
pub struct Package {
    scripts: Value,
    dependencies: Value,
    development_dependencies: Value,
    /// Without a `start` script, npm runs this file.
    has_server_js: bool,
}

impl Package {
    /// Text that is not JSON has no scripts; the package manager reports the error.
    pub fn parse(text: &str, has_server_js: bool) -> Self {
        let document: Value = serde_json::from_str(text).unwrap_or_default();
        Self {
            scripts: document["scripts"].clone(),
            dependencies: document["dependencies"].clone(),
            development_dependencies: document["devDependencies"].clone(),
            has_server_js,
        }
    }

    pub fn read(directory: &Path) -> Self {
        let file = directory.join(FILE);
        let text = if file.is_file() { read_text(&file).unwrap_or_default() } else { String::new() };
        Self::parse(&text, !text.is_empty() && directory.join("server.js").is_file())
    }

    pub fn has_build(&self) -> bool {
        self.script("build").or(self.script("heroku-postbuild")).is_some()
    }

    /// Whether `npm start` runs anything but a development server.
    pub fn has_server(&self) -> bool {
        let Some(start) = self.start_words() else { return self.has_server_js };

        if start.first().is_some_and(|program| SCRIPT_RUNNERS.contains(program)) {
            let commands = self.commands_of_runner(&start[1..]);
            let mut words =
                commands.iter().flatten().chain(&start).map(|word| word.trim_matches(['"', '\'']));
            return words.any(|word| INTERPRETERS.contains(&word) || names_port(word))
                || !commands
                    .iter()
                    .any(|words| self.is_development_server(words) && has_serve_argument(words));
        }
        !self.is_development_server(&start) || start.into_iter().any(names_port)
    }

    /// Whether `npm start` runs the project's own code, as opposed to a file server.
    pub fn starts_own_code(&self) -> bool {
        self.start_words()
            .map_or(self.has_server_js, |start| start.first().is_some_and(|word| INTERPRETERS.contains(word)))
    }

    /// The program of a start script such as `next dev`.
    pub(crate) fn development_program(&self) -> Option<&str> {
        match self.start_words()?[..] {
            [program, "dev" | "vite:dev", ..] if FRAMEWORK_PROGRAMS.contains(&program) => Some(program),
            ["next", ref rest @ ..] if rest.first().is_none_or(|word| word.starts_with('-')) => Some("next"),
            _ => None,
        }
    }

    /// The commands that `npm start` runs before its server, also through the script `dev`.
    pub(crate) fn steps_before_start(&self) -> Vec<&str> {
        let called = self.script("start").and_then(|script| called_script(&last_command(script)));
        let mut steps = Vec::new();
        for name in std::iter::once("start").chain(called) {
            steps.extend(self.script(&format!("pre{name}")));
            steps.extend(
                self.script(name).and_then(|it| it.rsplit_once("&&")).map(|(before, _)| before.trim()),
            );
        }
        steps
    }

    /// The built file in a start script such as `react-router-serve build/server/index.js`.
    pub(crate) fn served_output(&self) -> Option<&str> {
        let [_, file] = self.start_words()?[..] else { return None };
        let file = file.trim_start_matches("./");
        let is_output = ["build/", "dist/"].iter().any(|it| file.starts_with(it)) && file.ends_with(".js");
        // Another command of the script may write it.
        let runs_alone = self.programs("start").iter().filter(|it| !WRAPPERS.contains(*it)).count() == 1;
        let is_plain = crate::procfile::is_plain_word(file);
        (is_output && is_plain && runs_alone && self.has_build() && !self.starts_own_code()).then_some(file)
    }

    /// Whether it has a build script and starts no server, so that the build's output is all there is to serve.
    pub fn builds_site(&self) -> bool {
        self.has_build() && !self.has_server()
    }

    pub fn depends_on(&self, name: &str) -> bool {
        self.dependencies.get(name).or(self.development_dependencies.get(name)).is_some()
    }

    pub fn uses_server_framework(&self) -> bool {
        SERVER_FRAMEWORKS.iter().any(|name| self.dependencies.get(*name).is_some())
    }

    /// The programs of `npm run NAME` that buildpacks remove after the build, with the development dependencies.
    pub fn pruned_programs(&self, name: &str) -> Vec<&str> {
        self.programs(name).into_iter().filter(|program| self.is_pruned(program)).collect()
    }

    /// The programs of `npm run NAME`, including those of the scripts that it calls.
    pub fn programs(&self, name: &str) -> BTreeSet<&str> {
        let mut programs = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut pending = vec![name.to_owned(), format!("pre{name}")];
        while let Some(name) = pending.pop() {
            let Some(script) = self.script(&name).filter(|_| seen.insert(name)) else { continue };
            // A command with a fallback may be missing.
            for command in script.split("&&").filter(|command| !command.contains("||")) {
                programs
                    .extend(command.split_whitespace().find(|word| !word.contains('=')).map(program_name));
                let words = last_command(command);
                // npx downloads a missing program.
                programs.extend(words.first().filter(|_| !command.contains("npx ")));
                pending.extend(called_script(&words).map(str::to_owned));
            }
        }
        programs
    }

    /// A script that starts the app without development dependencies, if `start` needs them.
    pub fn production_script(&self) -> Option<&'static str> {
        let is_usable = |name: &&str| self.script(name).is_some() && self.pruned_programs(name).is_empty();
        ["start:prod", "start:production"]
            .into_iter()
            .find(is_usable)
            .filter(|_| !self.pruned_programs("start").is_empty())
    }

    /// Whether a program comes only from a development dependency.
    pub fn is_pruned(&self, program: &str) -> bool {
        let mut packages = vec![program.to_owned(), format!("{program}-cli"), format!("@{program}/cli")];
        packages.extend(
            PACKAGES_OF_PROGRAMS
                .iter()
                .filter(|(name, _)| *name == program)
                .map(|(_, package)| (*package).to_owned()),
        );
        let is_in = |dependencies: &Value| packages.iter().any(|package| dependencies.get(package).is_some());
        is_in(&self.development_dependencies) && !is_in(&self.dependencies)
    }

    fn is_development_server(&self, words: &[&str]) -> bool {
        let Some(program) = words.first() else { return false };
        let is_listed = DEVELOPMENT_SERVERS
            .iter()
            .any(|server| words.starts_with(&server.split(' ').collect::<Vec<_>>()));
        let is_build_tool = self.is_pruned(program)
            && !INTERPRETERS.contains(program)
            && self.programs("build").contains(program);
        is_listed || (is_build_tool && has_serve_argument(words) && !self.uses_server_framework())
    }

    /// The last commands of the scripts that a runner's arguments name, as in `run-p css dev:*`.
    fn commands_of_runner(&self, arguments: &[&str]) -> Vec<Vec<&str>> {
        let is_named = |name: &&String| {
            let mut patterns =
                arguments.iter().map(|word| word.trim_matches(['"', '\'']).trim_start_matches("npm:"));
            patterns.any(|pattern| {
                pattern == *name
                    || (pattern.ends_with('*') && name.starts_with(pattern.trim_end_matches('*')))
            })
        };
        let names = self.scripts.as_object().into_iter().flat_map(|scripts| scripts.keys());
        names.filter(is_named).filter_map(|name| self.script(name)).map(last_command).collect()
    }

    pub fn script(&self, name: &str) -> Option<&str> {
        self.scripts[name].as_str().filter(|script| !script.trim().is_empty())
    }

    /// The last command of the `start` script, followed through calls of other scripts.
    pub(crate) fn start_words(&self) -> Option<Vec<&str>> {
        let mut words = last_command(self.script("start")?);
        for _ in 0..SCRIPT_DEPTH_MAX {
            let Some(script) = called_script(&words).and_then(|name| self.script(name)) else { break };
            words = last_command(script);
        }
        Some(words)
    }
}

/// Whether a process only runs the `start` script, which Node.js buildpacks assume to exist.
pub fn is_start_command(command: &str) -> bool {
    match command.split_whitespace().collect::<Vec<_>>()[..] {
        [.., program, "run", "start"] | [.., program, "start"] => PACKAGE_MANAGERS.contains(&program),
        _ => false,
    }
}

/// Whether a command runs Node.js or one of its package managers.
pub fn is_node_command(command: &str) -> bool {
    let words = last_command(command);
    words.first().is_some_and(|word| INTERPRETERS.contains(word) || PACKAGE_MANAGERS.contains(word))
}

/// Adds `key` to a top-level object of a `package.json`. `None` if the key exists, or the file is invalid.
///
/// Edits the text, because the order of keys in `exports` and `imports` has a meaning.
pub fn with_entry(text: &str, object: &str, key: &str, value: &str) -> Option<String> {
    let document: Value = serde_json::from_str(text).ok()?;
    let mut entry = format!("{}: {}", Value::from(key), Value::from(value));
    let starts: Vec<usize> = match document.get(object) {
        Some(existing) if existing.get(key).is_some() => return None,
        // The name may also occur in nested objects.
        Some(_) => text.match_indices(&format!("\"{object}\"")).map(|(start, _)| start).take(16).collect(),
        None => {
            entry = format!("\"{object}\": {{{entry}}}");
            vec![0]
        }
    };

    starts.into_iter().find_map(|start| {
        let (before, after) = text.split_at(start + text[start..].find('{')? + 1);
        let comma = if after.trim_start().starts_with('}') { "" } else { "," };
        let edited = format!("{before}{entry}{comma}{after}");
        (serde_json::from_str::<Value>(&edited).ok()?[object][key] == value).then_some(edited)
    })
}

/// The words of a script's last command, without variables and wrappers.
fn last_command(script: &str) -> Vec<&str> {
    let words = script.rsplit("&&").next().unwrap_or_default().split_whitespace();
    let is_prefix = |word: &&str| word.contains('=') || word.starts_with('-') || WRAPPERS.contains(word);
    let mut words = words.skip_while(is_prefix);
    words.next().map(program_name).into_iter().chain(words).collect()
}

/// Reduces `node_modules/.bin/eleventy` and `@11ty/eleventy@3` to `eleventy`.
fn program_name(word: &str) -> &str {
    let is_qualified = word.starts_with('@') || word.contains("node_modules/.bin/");
    let name = word.rsplit('/').next().filter(|_| is_qualified).unwrap_or(word);
    name.split('@').next().unwrap_or(name)
}

fn called_script<'a>(words: &[&'a str]) -> Option<&'a str> {
    match *words {
        [program, "run", name] | [program, name] if PACKAGE_MANAGERS.contains(&program) => Some(name),
        _ => None,
    }
}

fn has_serve_argument(words: &[&str]) -> bool {
    words.iter().skip(1).any(|word| SERVE_ARGUMENTS.contains(word))
}

fn names_port(word: &str) -> bool {
    word.contains("$PORT") || word.contains("${PORT")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_development_server_is_not_a_server() {
        for (start, has_server, starts_own_code) in [
            ("", false, false),
            ("expo start", false, false),
            ("vite --open", false, false),
            ("cross-env A=b react-scripts start", false, false),
            ("npm run dev", false, false),
            ("vite preview --host --port $PORT", true, false),
            ("serve -s dist", true, false),
            ("next start", true, false),
            ("vite build && NODE_ENV=production node server.js", true, true),
            ("npx -y @11ty/eleventy@3 --serve", false, false),
            ("npm-run-all --parallel watch:*", false, false),
            ("run-p watch:* api", true, false),
            ("hexo server", false, false),
            ("strapi develop", true, false),
            ("npm start", true, false),
        ] {
            let text = serde_json::json!({
                "scripts": {
                    "start": start,
                    "api": "node api.js",
                    "build": "hexo generate && strapi build",
                    "dev": "vite",
                    "watch:pages": "eleventy --serve",
                },
                "devDependencies": { "hexo-cli": "4" },
            })
            .to_string();
            let package = Package::parse(&text, false);
            assert_eq!(
                (package.has_server(), package.starts_own_code()),
                (has_server, starts_own_code),
                "{start}"
            );
        }

        assert!(Package::parse("{}", true).has_server());
        assert!(Package::parse("{\"scripts\": {\"build\": \"x\"}}", false).has_build());
        assert!(!Package::parse("[", false).has_build());
    }
}
