//! Plans the version, the scripts and the start command of a Node.js app.

use super::{BuildPlan, Condition, Inputs, Mode, output};
use crate::languages::{node_version, package};
use crate::listing::Listing;
use crate::procfile;

/// The usual entry files of a package that names none.
const ENTRY_FILES: [&str; 6] =
    ["index.js", "index.mjs", "app.js", "main.js", "src/index.js", "src/server.js"];

impl BuildPlan {
    pub(super) fn choose_node_version(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        let file = node_version::FILES.into_iter().find(|file| source.has(file));
        let Some(file) = file.filter(|_| source.has(package::FILE)) else { return };

        match node_version::range(&source.read(file)) {
            Some(range) if inputs.ignored_node_file && node_version::is_obsolete(&range) => self.warn(&format!(
                "{file} names the obsolete Node.js {range}, and is ignored as before; to use it, set engines.node in package.json"
            )),
            Some(range) if self.add_to_package(source, "engines", "node", &range) => {
                self.say(&format!("Using Node.js {range}, from {file}"));
                self.node_version = Some(range);
            }
            Some(_) => self.say(&format!("engines.node in package.json takes precedence over {file}")),
            None => self.warn(&format!("{file} names no version, such as 22, so the buildpack chooses one")),
        }
    }

    /// Laravel Mix names its build script `production`.
    pub(super) fn choose_asset_script(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        let package = source.package("");
        let is_needed = self.mode == Mode::Chain
            && source.has("webpack.mix.js")
            && !source.has("public/mix-manifest.json")
            && !package.has_build()
            && package.script("production").is_some()
            && !inputs.served_without(|it| it.adds_asset_script);
        if is_needed && self.add_to_package(source, "scripts", "build", "npm run production") {
            self.say("Default build script for Laravel Mix: npm run production");
            self.choices.adds_asset_script = true;
        }
    }

    pub(super) fn choose_node_start(&mut self, inputs: &Inputs, source: &Listing<'_>, app: &Listing<'_>) {
        let package = app.package("");
        if let Some(program) = package.development_program() {
            let has_production_script = package.has_server() && package.production_script().is_some();
            if inputs.serves_with_start_script() {
                self.warn(&format!(
                    "The start script runs the development server `{program} dev`, as before; change it for production"
                ));
            } else if !has_production_script {
                return self.replace_development_server(inputs, source, app, program);
            }
        }
        if !package.has_server() {
            self.expect_outputs(inputs, app);
            return self.choose_entry_file(inputs, app);
        }

        self.start_script = package.script("start").map(str::to_owned);
        let production = package.production_script().filter(|_| !inputs.serves_with_start_script());
        let manager = if source.has("yarn.lock") { "yarn" } else { "npm" };
        let script = production.unwrap_or("start");
        if production.is_some() {
            self.starts.clear();
        }
        if production.is_some() || self.choices.workspace.is_some() {
            self.start("Node.js", &format!("{manager} run {script}"), Condition::Always);
        } else if package.script("start").is_none() && !inputs.has_no_web() {
            // A builder has a default only with a start script and a lock file.
            self.start("Node.js", "node server.js", Condition::NoDefault);
        }
        if package.script(&format!("pre{script}")).is_none() {
            self.set_entry_file(package.script(script).unwrap_or("node server.js"));
        }
        if let Some(file) = package.served_output().filter(|_| production.is_none()) {
            self.served_output = Some(format!("{}{file}", self.directory()));
            self.entry_file.clone_from(&self.served_output);
        }

        let mut required = package.pruned_programs(script);
        if self.choices.workspace.is_some() {
            let top = source.package("");
            required.extend(
                package
                    .programs(script)
                    .into_iter()
                    .filter(|name| top.is_pruned(name) && !package.depends_on(name)),
            );
        }
        self.keep_development_dependencies(source, &required);

        // Other buildpacks install programs in places of their own, and so does Yarn's Plug'n'Play.
        if !inputs.is_serving && self.mode != Mode::All && !source.has(".yarnrc.yml") {
            required.extend(
                package.programs(script).into_iter().filter(|name| ["bun", "bunx", "deno"].contains(name)),
            );
            let first = package.script(script).filter(|_| package.script(&format!("pre{script}")).is_none());
            required.extend(first.and_then(procfile::first_command).map(|(program, _)| program));
            required.sort_unstable();
            required.dedup();
            required.retain(|program| *program != "node");
            self.required_programs = required.into_iter().map(str::to_owned).collect();
        }
    }

    pub(super) fn keep_development_dependencies(&mut self, source: &Listing<'_>, programs: &[&str]) {
        if !programs.is_empty() && self.builder.is_empty() {
            self.say(&format!(
                "Keeping devDependencies, because the start script runs {}",
                programs.join(" and ")
            ));
            let (variable, value) = setting_against_pruning(source);
            self.env.insert(variable.into(), value.into());
        }
    }

    /// Starts the main file of a package without a start script, if it is a server.
    fn choose_entry_file(&mut self, inputs: &Inputs, app: &Listing<'_>) {
        let package = app.package("");
        // A start script that gets here runs a development server, so the entry file is for browsers.
        let has_front_end = app.has("index.html") || package.script("start").is_some();
        let may_be_site = package.has_build() && (!package.uses_server_framework() || has_front_end);
        let has_other_default = self.mode == Mode::All || !self.has_heroku_method();
        if self.framework.is_some()
            || output::serves_output(inputs)
            || may_be_site
            || has_other_default
            || inputs.has_no_web()
            || inputs.serves_with_start_script()
        {
            return;
        }

        let document = app.json(package::FILE);
        let named = ["main", "module"].into_iter().filter_map(|key| document[key].as_str());
        let named = named.map(|file| file.trim_start_matches("./"));
        let of_bun = ["index.ts", "src/index.ts"].into_iter().filter(|_| self.choices.uses_bun);
        let is_server = |file: &&str| {
            let text = app.read(file);
            let is_output = package.has_build() && ["build/", "dist/"].iter().any(|it| file.starts_with(it));
            let listens = ["listen(", "serve(", "PORT"].iter().any(|it| text.contains(it))
                || (self.choices.uses_bun && text.contains("export default"));
            procfile::is_plain_word(file) && (is_output || listens)
        };
        let found = named.chain(ENTRY_FILES).chain(of_bun).find(is_server);
        let Some(file) = found else {
            if !package.has_build() {
                self.warn("package.json has no start script for production; add one, or put `web: COMMAND` into a Procfile");
            }
            return;
        };

        let (name, program) = if self.choices.uses_bun { ("Bun", "bun") } else { ("Node.js", "node") };
        let line = format!("{program} {file}");
        self.start(name, &line, Condition::Always);
        self.set_entry_file(&line);
    }
}

/// The variable with which the classic Node.js buildpack keeps development dependencies. Yarn 2 refuses that of Yarn 1.
fn setting_against_pruning(source: &Listing<'_>) -> (&'static str, &'static str) {
    if source.has("pnpm-lock.yaml") {
        ("PNPM_SKIP_PRUNING", "true")
    } else if !source.has("yarn.lock") {
        ("NPM_CONFIG_PRODUCTION", "false")
    } else if source.has(".yarnrc.yml") {
        ("YARN2_SKIP_PRUNING", "true")
    } else {
        ("YARN_PRODUCTION", "false")
    }
}
