//! Decides how a Render service is built and started.
//!
//! A service in one of Render's own runtimes has a build command, which buildpacks cannot run. They build the service
//! if they would do the same. Otherwise a generated Dockerfile runs the command in the language's official image.

use super::versions::RUNTIMES;
use super::{Blueprint, DEFAULT_PORT, Kind, Resource, moved, steps};
use crate::compose::syntax::yaml::entries;
use crate::dockerfile::{ARGUMENT_PREFIX, Dockerfile};
use crate::label::label_from;
use crate::languages;
use crate::listing::{Listing, split};
use crate::platforms::deployment::App;
use crate::platforms::document::Node;
use crate::platforms::{join, relative};
use serde_json::json;

#[derive(Default)]
pub(super) struct Start {
    pub command: Option<String>,
    /// The `CMD` of the Dockerfile.
    pub image_command: Option<serde_json::Value>,
    /// The port that the command names.
    pub fixed_port: Option<u16>,
    /// The port if neither the command nor `PORT` names one.
    pub default_port: Option<u16>,
}

/// The source of one service.
pub(super) struct Service<'a> {
    pub node: &'a Node<'a>,
    kind: Kind,
    pub source: &'a Listing<'a>,
    /// Its `rootDir`, from the top of the source. It is empty, or has a final slash.
    pub directory: String,
}

pub(super) fn runtime(service: &Node<'_>) -> Option<String> {
    let older = service.get("env").string();
    service.get("runtime").string().or(older).map(|name| name.to_lowercase())
}

pub(super) fn read<'a>(app: &mut App, resource: &Resource<'a>, blueprint: &Blueprint<'a>) -> Start {
    let node = &resource.node;
    let before_deploy = node.get("preDeployCommand");
    if let Some(command) = before_deploy.string() {
        match resource.kind {
            Kind::Cron | Kind::Site => before_deploy.lose("only an app with a process has a release command"),
            _ => app.set("deploy.release_command", moved(&command), &before_deploy),
        }
    }
    let credentials = node.value["image"].is_object().then(|| node.get("image").get("creds"));
    for credential in credentials.into_iter().chain([node.get("registryCredential")]) {
        credential.change("store the login with `nodectl image registry login`");
    }

    let runtime = runtime(node);
    let image = node.get("image").short_or("url");
    if let Some(name) = image.string() {
        app.set("image", name, &image);
        return start_of_image(node, None);
    }

    check_repository(resource, blueprint);
    let root = node.get("rootDir");
    let directory = join(split(blueprint.input.path).0, &root.string().unwrap_or_default());
    let directory = directory.or_else(|| root.refused("must be inside the repository")).unwrap_or_default();
    let directory = if directory.is_empty() { directory } else { directory + "/" };
    let service = Service { node, kind: resource.kind, source: blueprint.input.source, directory };
    if resource.kind == Kind::Site {
        service.site(app);
        return Start::default();
    }

    let start = match runtime.as_deref() {
        Some("docker") => service.docker(app),
        None if node.get("dockerfilePath").is_set() || node.get("dockerCommand").is_set() => {
            service.docker(app)
        }
        Some("image") => node.get("image").refused("is required").unwrap_or_default(),
        _ => service.native(app, runtime.as_deref()),
    };
    if app.get("build.context").is_null() {
        app.push("build.unused", blueprint.input.path, node);
    }
    start
}

/// The file cannot say which repository it is in, so the usual one counts as this source.
fn check_repository(resource: &Resource<'_>, blueprint: &Blueprint<'_>) {
    let node = resource.node.get("repo");
    let Some(url) = node.string() else { return };
    let name = url.trim_end_matches('/').trim_end_matches(".git").rsplit('/').next().and_then(label_from);
    let is_built = |it: &&Resource<'_>| {
        !matches!(it.kind, Kind::Postgres | Kind::KeyValue) && it.node.value["image"].is_null()
    };
    let mut built = blueprint.resources.iter().filter(is_built);
    if name.as_deref() == Some(blueprint.input.directory_name)
        || built.all(|it| it.node.value["repo"] == *node.value)
    {
        return node.change("the source in this directory is built; check that it is this repository");
    }
    node.refuse(
        "this may be another repository; remove the key, or deploy the service with `nodectl deploy --repo`",
    );
}

fn start_of_image(node: &Node<'_>, dockerfile: Option<&Dockerfile>) -> Start {
    for key in ["buildCommand", "startCommand"] {
        match node.get(key).string() {
            Some(_) => node.get(key).change("as on Render, an image ignores it; use dockerCommand"),
            None => node.get(key).keep(),
        }
    }
    let command = node.get("dockerCommand").string();
    let effective = command.clone().or_else(|| dockerfile?.command());
    Start {
        fixed_port: effective.as_deref().and_then(fixed_port),
        default_port: dockerfile
            .map(Dockerfile::ports)
            .filter(|ports| ports.len() == 1)
            .map(|ports| ports[0]),
        image_command: dockerfile.and_then(Dockerfile::manifest_command),
        command,
    }
}

impl Service<'_> {
    fn docker(&self, app: &mut App) -> Start {
        let path = |key: &str, default: &str| {
            let node = self.node.get(key);
            let path = join(&self.directory, node.string().as_deref().unwrap_or(default));
            path.or_else(|| node.refused("must be inside the repository")).unwrap_or_default()
        };
        let context = path("dockerContext", "");
        let file = path("dockerfilePath", "Dockerfile");
        self.set_context(app, &context);
        app.set("build.dockerfile", relative(&context, &file), &self.node.get("dockerfilePath"));

        // Render passes the variables as build arguments.
        let dockerfile = Dockerfile::parse(&file, &self.source.read(&file));
        let arguments = dockerfile.arguments();
        let is_unknown = !self.source.has(&file);
        for (name, value) in plain_variables(app) {
            if name != "RENDER" && (is_unknown || arguments.contains_key(&name)) {
                app.insert("build.args", &name, value, self.node);
            }
        }
        let asked = app.required.iter().filter(|name| is_unknown && is_plain_name(name));
        let names: Vec<String> = arguments.keys().chain(asked).cloned().collect();
        for name in names {
            self.pass_secret(app, &name);
        }
        start_of_image(self.node, Some(&dockerfile))
    }

    /// Gives an `ARG` the value of the variable with its name, if the file does not have that value.
    fn pass_secret(&self, app: &mut App, name: &str) {
        let node = self.node.get("name");
        let stored = app.get("env")[name]["secret"].as_str().map(str::to_owned);
        let secret = match stored {
            Some(secret) if app.generated.contains(&secret) => secret,
            Some(_) => return node.lose(format!("ARG {name} does not get the database's password")),
            None if app.required.contains(name) => name.to_owned(),
            None => return,
        };
        app.insert("build.secrets", &format!("{ARGUMENT_PREFIX}{name}"), secret, self.node);
    }

    fn native(&self, app: &mut App, runtime: Option<&str>) -> Start {
        let node = self.node.get("buildCommand");
        let command = self.node.get("startCommand").string().map(|command| moved(&command));
        let start = Start {
            fixed_port: command.as_deref().and_then(fixed_port),
            default_port: Some(DEFAULT_PORT),
            image_command: None,
            command,
        };
        let mut steps = steps::of(&node.string().unwrap_or_default(), &self.directory, self.source);
        self.move_migrations(app, &mut steps);

        let runtime_node = self.node.get("runtime").or(self.node.get("env"));
        let Some(&(runtime, _, _, variable)) = RUNTIMES.iter().find(|it| Some(it.0) == runtime) else {
            runtime_node.refuse("must be node, python, ruby, go, rust, elixir, docker, image or static");
            self.set_context(app, &self.directory);
            return start;
        };

        let has_version = app.get("env")[variable].is_string();
        let buildpack =
            self.buildpack(app, runtime, &steps, start.command.as_deref()).filter(|_| !has_version);
        if let Some(buildpack) = buildpack {
            self.set_context(app, &self.directory);
            app.set("build.buildpack", json!([buildpack]), &runtime_node);
            runtime_node.change(format!("{buildpack} builds it, in /app, and chooses the version"));
            node.change("the buildpack performs these steps");
            return start;
        }

        if start.command.is_none() {
            self.node.get("startCommand").refuse("is required");
        }
        let image = self.image(app, runtime);
        runtime_node
            .change(format!("a generated Dockerfile builds it on {image}, in /app, without .env and the files that git ignores"));
        if !app.get("databases").is_null() {
            node.change("it runs without the URLs of the databases");
        }
        self.generate_dockerfile(app, runtime, &image, &steps, start.command.as_deref().unwrap_or_default());
        start
    }

    /// A Dockerfile's build gets no URL of the database, so its migrations become the release command.
    fn move_migrations(&self, app: &mut App, steps: &mut Vec<String>) {
        let node = self.node.get("buildCommand");
        let names_database =
            |name: &String| ["DATABASE", "DB_", "POSTGRES", "MONGO"].iter().any(|it| name.contains(it));
        let is_file = |name: &String| {
            app.get("env")[name]
                .as_str()
                .is_some_and(|it| it.starts_with("sqlite") || it.starts_with("file:") || it.starts_with('/'))
        };
        // Without a database server, a migration writes a file of the image.
        if app.get("databases").is_null()
            && !app.variables.iter().any(|name| names_database(name) && !is_file(name))
        {
            return;
        }

        let mut release = Vec::new();
        let mut setting = Vec::new();
        for step in std::mem::take(steps) {
            let script = steps::script(&step, &self.directory, self.source);
            let is_opaque = script.is_some() || step.contains('\n') || step.contains("&&");
            let follows_migration =
                !release.is_empty() && step.contains("manage.py") && !step.contains("collectstatic");
            if !is_opaque && (steps::uses_database(&step) || follows_migration) {
                release.append(&mut setting);
                release.push(step);
                continue;
            }

            let script = script.or_else(|| steps::package_script(&step, &self.directory, self.source));
            if steps::script_uses_database(script.as_deref().unwrap_or(&step)) {
                node.lose(
                    "it seems to use the database, which a build cannot; move that part to preDeployCommand",
                );
            } else if step.starts_with("cd ") || step.starts_with("export ") {
                setting.push(step.clone());
            }
            steps.push(step);
        }

        if release.is_empty() {
            return;
        }
        let migration = moved(&release.join(" && "));
        if self.kind == Kind::Cron {
            return node
                .lose(format!("`{migration}` does not run, because the build gets no URL of the database"));
        }
        node.change(format!("`{migration}` runs as the release command"));
        let command = match app.get("deploy.release_command").as_str() {
            Some(own) => format!("({migration}) && {own}"),
            None => migration,
        };
        app.set("deploy.release_command", command, &node);
    }

    /// The buildpack that gives the same result as the steps, if there is one.
    fn buildpack(
        &self,
        app: &App,
        runtime: &str,
        steps: &[String],
        start: Option<&str>,
    ) -> Option<&'static str> {
        let buildpack = match runtime {
            "node" => languages::NODE,
            "python" => languages::PYTHON,
            "ruby" => languages::RUBY,
            _ => return None,
        };

        // A buildpack adds a `web` process and those of a Procfile, and removes development dependencies.
        let procfile =
            crate::procfile::parse(&self.source.read(&format!("{}Procfile", self.directory))).ok()?;
        let is_only_web =
            matches!(self.kind, Kind::Web | Kind::Private) && procfile.keys().all(|name| name == "web");
        let package = self.source.package(&self.directory);
        let commands = start.into_iter().chain(app.get("deploy.release_command").as_str());
        let mut words = commands.flat_map(str::split_whitespace);
        let needs_tools =
            words.any(|word| package.is_pruned(word) || !package.pruned_programs(word).is_empty());
        // It runs the build script in any case, and only the top of the build is /app.
        let skips_script =
            runtime == "node" && package.has_build() && !steps.iter().any(|it| it.ends_with("build"));
        let names_path =
            !self.directory.is_empty() && self.node.value.to_string().contains(super::SOURCE_DIRECTORY);

        let is_standard = steps.iter().all(|step| steps::is_standard(step, runtime));
        let differs = needs_tools || skips_script || names_path || self.needs_top(steps);
        (is_standard && is_only_web && !differs).then_some(buildpack)
    }

    /// A site has no `context`, so its manifest lies beside its `package.json`.
    fn site(&self, app: &mut App) {
        let node = self.node.get("buildCommand");
        let published = self.node.get("staticPublishPath").or(self.node.get("publishPath"));
        let path = join(&self.directory, &published.required().unwrap_or_default());
        let Some(path) = path.or_else(|| published.refused("must be inside the repository")) else { return };

        let mut steps = steps::of(&node.string().unwrap_or_default(), &self.directory, self.source);
        let mut directory = self.directory.trim_end_matches('/').to_owned();
        if let Some(moved) = steps.first().and_then(|step| join(&directory, step.strip_prefix("cd ")?)) {
            directory = moved;
            steps.remove(0);
        }

        if steps.is_empty() {
            return app.set("build.static", relative("", &path), &published);
        }
        if steps.iter().all(|step| steps::is_standard(step, "node")) {
            node.change("the Node.js buildpack runs the build script, unless the published directory has an index.html");
        } else {
            node.lose("only the build script of package.json runs; put this command there, or run it before a deploy");
        }
        if std::path::Path::new(&path).starts_with(&directory) {
            app.directory = directory;
        }
        app.set("build.static", relative(&app.directory, &path), &published);
    }

    /// Whether a service in a subdirectory needs the rest of the repository, as the member of a workspace does.
    pub fn needs_top(&self, steps: &[String]) -> bool {
        let is_workspace = self.source.has("pnpm-workspace.yaml")
            || !self.source.json("package.json")["workspaces"].is_null();
        !self.directory.is_empty() && (is_workspace || steps.iter().any(|step| step.contains("..")))
    }

    pub fn set_context(&self, app: &mut App, directory: &str) {
        if !directory.is_empty() {
            app.set("build.context", directory.trim_end_matches('/'), &self.node.get("rootDir"));
        }
    }
}

/// The variables that a build can get as arguments.
pub(super) fn plain_variables(app: &App) -> Vec<(String, String)> {
    let is_usable = |name: &str| is_plain_name(name) && app.links.iter().all(|link| link.variable != name);
    let variables = entries(app.get("env")).filter_map(|(name, value)| Some((name, value.as_str()?)));
    let variables = variables.filter(|(name, _)| is_usable(name));
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Whether a Dockerfile can name the variable.
pub(super) fn is_plain_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// The port in a command such as `uvicorn --port 8000` or `gunicorn -b 0.0.0.0:8000`.
fn fixed_port(command: &str) -> Option<u16> {
    let words: Vec<&str> = command.split([' ', '=', '"', '\'']).filter(|word| !word.is_empty()).collect();
    let of_flag = words
        .windows(2)
        .filter(|pair| ["--port", "-p", "--server.port", "-l"].contains(&pair[0]))
        .map(|pair| pair[1]);
    let of_address = words
        .iter()
        .filter_map(|word| ["0.0.0.0:", "[::]:", ":"].iter().find_map(|host| word.strip_prefix(host)));
    of_flag
        .chain(of_address)
        .find_map(|port| port.parse().ok())
        .filter(|_| !command.contains("$PORT") && !command.contains("${PORT"))
}
