//! Reads from a `package.json` whether a Node.js project has a build step and a server of its own.

use super::source::read_text;
use serde_json::Value;
use std::path::Path;

pub const FILE: &str = "package.json";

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
const SERVER_FRAMEWORKS: [&str; 6] = ["@hapi/hapi", "@nestjs/core", "express", "fastify", "hono", "koa"];
const INTERPRETERS: [&str; 6] = ["node", "nodemon", "ts-node", "tsx", "bun", "deno"];
const PACKAGE_MANAGERS: [&str; 4] = ["npm", "pnpm", "yarn", "bun"];
/// Scripts may call each other in a circle.
const SCRIPT_DEPTH_MAX: usize = 4;

#[derive(Debug)]
pub struct Package {
    scripts: Value,
    dependencies: Value,
    /// Without a `start` script, npm runs this file.
    has_server_js: bool,
}

impl Package {
    /// Text that is not JSON has no scripts; the package manager reports the error.
    pub fn parse(text: &str, has_server_js: bool) -> Self {
        let document: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default();
        Self {
            scripts: document["scripts"].clone(),
            dependencies: document["dependencies"].clone(),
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
        let is_development_server = DEVELOPMENT_SERVERS
            .iter()
            .any(|server| start.starts_with(&server.split(' ').collect::<Vec<_>>()));
        !is_development_server || start.iter().any(|word| word.contains("$PORT") || word.contains("${PORT"))
    }

    /// Whether `npm start` runs the project's own code, as opposed to a file server.
    pub fn starts_own_code(&self) -> bool {
        self.start_words()
            .map_or(self.has_server_js, |start| start.first().is_some_and(|word| INTERPRETERS.contains(word)))
    }

    /// Whether it has a build script and starts no server, so that the build's output is all there is to serve.
    pub fn builds_site(&self) -> bool {
        self.has_build() && !self.has_server()
    }

    pub fn uses_server_framework(&self) -> bool {
        SERVER_FRAMEWORKS.iter().any(|name| self.dependencies.get(*name).is_some())
    }

    fn script(&self, name: &str) -> Option<&str> {
        self.scripts[name].as_str().filter(|script| !script.trim().is_empty())
    }

    /// The last command of the `start` script, followed through calls of other scripts.
    fn start_words(&self) -> Option<Vec<&str>> {
        let mut words = last_command(self.script("start")?);
        for _ in 0..SCRIPT_DEPTH_MAX {
            let called = match words[..] {
                [program, "run", name] | [program, name] if PACKAGE_MANAGERS.contains(&program) => name,
                _ => break,
            };
            let Some(script) = self.script(called) else { break };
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

/// The words of a script's last command, without variables and wrappers.
fn last_command(script: &str) -> Vec<&str> {
    let words = script.rsplit("&&").next().unwrap_or_default().split_whitespace();
    words.skip_while(|word| word.contains('=') || ["cross-env", "npx", "env"].contains(word)).collect()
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
            ("npm start", true, false),
        ] {
            let text = serde_json::json!({ "scripts": { "start": start, "dev": "vite" } }).to_string();
            let package = Package::parse(&text, false);
            assert_eq!(
                (package.has_server(), package.starts_own_code()),
                (has_server, starts_own_code),
                "{start}"
            );
        }

        assert!(Package::parse("{}", true).has_server());
        assert!(Package::parse("\u{feff}{\"scripts\": {\"build\": \"x\"}}", false).has_build());
        assert!(!Package::parse("[", false).has_build());
    }
}
