//! Generates the Dockerfile of a Render service whose build command buildpacks cannot replace.

use super::build::{Service, is_plain_name, plain_variables};
use super::{moved, steps};
use crate::compose::syntax::yaml::entries;
use crate::dockerfile::SECRETS_ARGUMENT;
use crate::listing::{Listing, split};
use crate::platforms::deployment::App;
use serde_json::json;

impl Service<'_> {
    pub fn generate_dockerfile(
        &self,
        app: &mut App,
        runtime: &str,
        image: &str,
        steps: &[String],
        start: &str,
    ) {
        let script = moved(&steps.join(" && "));
        let scripts: String =
            steps.iter().filter_map(|it| steps::script(it, &self.directory, self.source)).collect();
        let uses = |programs: &[&str]| {
            let texts = [script.as_str(), scripts.as_str(), start];
            texts.into_iter().flat_map(str::split_whitespace).any(|word| programs.contains(&word))
        };

        let context = if self.needs_top(steps) { "" } else { self.directory.as_str() };
        let mut lines = vec![format!("FROM {image}")];
        // Render's runtimes have these tools too.
        let has_package = self.source.has(&format!("{}package.json", self.directory));
        let bundles_assets = has_package && uses(&["assets:precompile", "assets.deploy"]);
        if runtime != "node" && (bundles_assets || uses(&["corepack", "node", "npm", "npx", "pnpm", "yarn"]))
        {
            let node = self.image(app, "node");
            lines.push(format!("COPY --from={node} /usr/local /usr/local"));
            lines.push(format!("COPY --from={node} /opt /opt"));
        }
        let tools = [
            ("pnpm", "npm install -g pnpm"),
            ("bun", "npm install -g bun"),
            ("poetry", "pip install poetry"),
            ("uv", "pip install uv"),
        ];
        lines.extend(
            tools.iter().filter(|(name, _)| uses(&[*name])).map(|(_, command)| format!("RUN {command}")),
        );
        if uses(&["poetry", "uv"]) {
            lines.push("ENV POETRY_VIRTUALENVS_CREATE=false UV_PROJECT_ENVIRONMENT=/usr/local".into());
        }
        if uses(&["pipenv"]) {
            // It installs into the active environment, where the start command finds the packages.
            lines.push("RUN python -m venv /opt/venv && /opt/venv/bin/pip install pipenv".into());
            lines.push("ENV VIRTUAL_ENV=/opt/venv PATH=/opt/venv/bin:$PATH".into());
        }
        if runtime == "elixir" {
            lines.push("RUN mix local.hex --force && mix local.rebar --force\nENV MIX_ENV=prod".into());
        }
        lines.push(format!("WORKDIR /app/{}", self.directory));
        lines.push(format!("COPY . /app/{context}"));

        for (name, value) in plain_variables(app) {
            lines.push(format!("ARG {name}"));
            app.insert("build.args", &name, value, self.node);
        }
        let secrets = entries(app.get("env")).filter_map(|(name, it)| Some((name, it["secret"].as_str()?)));
        let secrets = secrets.filter(|(_, secret)| app.generated.contains(*secret));
        let mut secrets: Vec<(String, String)> =
            secrets.map(|(name, secret)| (name.to_owned(), secret.to_owned())).collect();
        let asked = app.required.iter().filter(|name| is_plain_name(name) && !script.is_empty());
        let asked: Vec<(String, String)> = asked.map(|name| (name.clone(), name.clone())).collect();
        if !asked.is_empty() {
            lines.push(format!("ARG {SECRETS_ARGUMENT}"));
        }
        secrets.extend(asked);
        let mut mounts = String::new();
        for (name, secret) in secrets {
            mounts += &format!("--mount=type=secret,id={secret},env={name} ");
            app.insert("build.secrets", &secret, secret.as_str(), self.node);
        }
        if !script.is_empty() {
            lines.push(format!("RUN {mounts}{}", json!(["bash", "-ec", script])));
        }
        match runtime {
            "node" => lines
                .push(format!("ENV NODE_ENV=production PATH=/app/{}node_modules/.bin:$PATH", self.directory)),
            // Without it, gunicorn and uvicorn ignore the proxy's X-Forwarded-Proto.
            "python" => lines.push("ENV FORWARDED_ALLOW_IPS=*".into()),
            "ruby" => lines.insert(
                1,
                "ENV RAILS_ENV=production RAILS_LOG_TO_STDOUT=true RAILS_SERVE_STATIC_FILES=true".into(),
            ),
            _ => {}
        }

        self.set_context(app, context);
        app.set("build.dockerfile", format!("{}.Dockerfile", app.name), self.node);
        app.dockerignore = dockerignore(self.source, context);
        app.dockerfile = Some(lines.join("\n") + "\n");
    }
}

/// Render builds from git, so the image must not get the files that git ignores, which often have passwords.
fn dockerignore(source: &Listing<'_>, context: &str) -> String {
    let mut lines =
        [".git", "**/.env", "**/.env.local", "**/.venv", "**/node_modules"].map(str::to_owned).to_vec();
    let mut files: Vec<&str> = source.paths().filter(|path| split(path).1 == ".gitignore").collect();
    files.sort_by_key(|path| path.len());

    for file in files {
        let (directory, _) = split(file);
        let text = source.read(file);
        for rule in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (sign, pattern) = rule.strip_prefix('!').map_or(("", rule), |rest| ("!", rest));
            let pattern = pattern.trim_end_matches('/');
            let pattern = match pattern.contains('/') {
                true => pattern.trim_start_matches('/').to_owned(),
                false => format!("**/{pattern}"),
            };
            let applies_from_above = context.starts_with(directory) && pattern.starts_with("**/");
            let path = format!("{directory}{pattern}");
            let inside = path.strip_prefix(context).or(applies_from_above.then_some(pattern.as_str()));
            lines.extend(inside.map(|pattern| format!("{sign}{pattern}")));
        }
    }
    lines.join("\n") + "\n"
}
