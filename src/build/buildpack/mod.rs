//! Builds with Heroku buildpacks (`compile.sh`) or a Cloud Native Buildpacks builder. Either build is
//! a generated Dockerfile, so it has the same isolation, limits and cache as any other.
//! Both follow a [`BuildPlan`], and `web.rs` checks their image against it.

mod cloud_native;
pub mod exposure;
mod fetch;
mod launcher;
mod pins;
mod programs;
pub mod rails_key;
mod release;
mod static_output;
mod web;

pub use fetch::Downloads;
pub use pins::MIRROR_VARIABLE;
pub use static_output::{CurrentSite, SITE_DIRECTORY_LABEL};

use super::dockerfile::{self, Image, Options, Workspace};
use super::executor::{Failure, Result, fail};
use super::layer::{Attributes, Tree, Writer};
use nodectl_model::app::secret::SecretRef;
use nodectl_model::manifest::built::PROCESSES_LABEL;
use nodectl_project::build_plan::{BuildPlan, CHOICES_LABEL, HEROKU_VERSION, Inputs, Summary, go};
use nodectl_project::languages::php;
use nodectl_project::listing::{self, Listing};
use nodectl_project::procfile;
use serde_json::json;
use static_output::Built;
use std::collections::BTreeMap;
use std::path::Path;

/// The Node.js version that a build took from `.nvmrc` or `.node-version`.
pub const NODE_VERSION_LABEL: &str = "nodectl.node-version";
/// Names the server whose workers `launch.sh` counts.
const WORKERS_VARIABLE: &str = "NODECTL_WORKERS_FOR";

/// A buildpack build. Empty values select the defaults.
#[derive(Clone, Default)]
pub struct Request {
    pub inputs: Inputs,
    pub run_image: String,
    pub downloads: Downloads,
    /// The app's secret variables. Their values are among the build's secrets.
    pub secrets: BTreeMap<String, SecretRef>,
    /// Stand for those values in the cache key, because a bundler may compile one into its output.
    pub secret_versions: Vec<String>,
    /// The app's variables, as far as a change of them makes the image outdated.
    pub compared_variables: Vec<String>,
    /// Set if the release that serves is a static site.
    pub current_site: Option<CurrentSite>,
    /// `[build] downloads`.
    pub site_downloads: Vec<String>,
}

/// Builds the image. The context directory is consumed.
pub fn build(
    workspace: Workspace<'_>,
    request: &Request,
    revision: &str,
    options: &Options,
) -> Result<Image> {
    let source = Tree::open(vec![workspace.context.to_owned()])?;
    let mut request = request.clone();
    request.inputs.env.extend(options.args.clone());

    let plan = BuildPlan::of(&request.inputs, &list(&source)?, std::env::consts::ARCH)
        .map_err(|error| Failure::of(&error))?;
    log_plan(workspace, &request.inputs, &plan, options);
    write_files(workspace, &plan, options)?;
    request.inputs.env = plan.env.clone().into_iter().chain(request.inputs.env).collect();

    let context = workspace.cache.temporary()?;
    std::fs::rename(workspace.context, context.data().join("app"))?;
    write_platform(&context.data(), &request, options)?;

    let workspace = Workspace { context: &context.data(), ..workspace };
    let mut image = if plan.builder.is_empty() {
        build_heroku(workspace, &request, &plan, revision, options)?
    } else {
        cloud_native::build(workspace, &request, &plan, options)?
    };
    image.config.insert("Labels", CHOICES_LABEL, json!(plan.choices).to_string());
    if let Some(host) = plan.listen_host {
        image.config.set_env("HOST", host);
    }
    if let Some(version) = plan.node_version {
        image.config.insert("Labels", NODE_VERSION_LABEL, version);
    }
    Ok(image)
}

fn log_plan(workspace: Workspace<'_>, inputs: &Inputs, plan: &BuildPlan, options: &Options) {
    let log = |line: &str| workspace.executor.log(line);
    log("-----> Build plan");
    Summary::of(plan, inputs).lines().iter().for_each(|line| log(&format!("       {line}")));
    plan.notes.iter().for_each(|note| log(&format!("-----> {note}")));
    plan.warnings.iter().for_each(|warning| log(&format!(" !     {warning}")));

    let Some(framework) = plan.framework else { return };
    for &variable in framework.secrets {
        if !inputs.env.contains_key(variable) && !options.secrets.contains_key(variable) {
            let name = framework.name;
            log(&format!(" !     {name} needs {variable}: run `nodectl secret set {variable} -a APP`"));
        }
    }
}

/// Writes the plan's files into the source.
fn write_files(workspace: Workspace<'_>, plan: &BuildPlan, options: &Options) -> Result<()> {
    let mut writer = Writer::new(workspace.context.to_owned(), &[], options.disk_bytes)?;
    for (path, text) in &plan.files {
        writer.file(Path::new(path), text.as_bytes(), &Attributes::file(0o644))?;
    }
    for (path, text) in &plan.default_files {
        if writer.tree.get(path)?.is_none() {
            workspace.executor.log(&format!("-----> Adding {path}"));
            writer.file(Path::new(path), text.as_bytes(), &Attributes::file(0o644))?;
        }
    }
    Ok(())
}

fn build_heroku(
    workspace: Workspace<'_>,
    request: &Request,
    plan: &BuildPlan,
    revision: &str,
    options: &Options,
) -> Result<Image> {
    let inputs = &request.inputs;
    let stack = plan.stack.as_str();
    let heroku_version = stack.strip_prefix("heroku/heroku:").map(|tag| tag.trim_end_matches("-build"));
    let run_image = match (request.run_image.as_str(), heroku_version) {
        ("", Some(_)) => stack.trim_end_matches("-build"),
        ("", None) => stack,
        (given, _) => given,
    };
    workspace.executor.log(&format!("-----> Building on {stack}"));
    let base = Image::load(workspace.store, workspace.executor.image(stack)?)?;
    let (uid, gid) = base.owner(base.config.text("User"))?;
    let own_version = plan.choices.heroku_version.unwrap_or(HEROKU_VERSION).to_string();
    let variables = [
        ("BUILD_IMAGE", stack),
        ("RUN_IMAGE", run_image),
        ("APP_UID", &uid.to_string()),
        ("APP_GID", &gid.to_string()),
        ("DEFAULT_STACK", &format!("heroku-{}", heroku_version.unwrap_or(&own_version))),
        ("SOURCE_VERSION", revision),
    ];
    let mut arguments = vec!["bash", "/tmp/platform/compile.sh", plan.mode.argument()];
    arguments.extend(plan.buildpacks.iter().map(String::as_str));
    let fetcher = fetch::Fetcher { workspace, options, downloads: &request.downloads, stack, base: &base };
    let (mut image, fetched) = fetcher.build(plan.mode, &plan.buildpacks, || {
        build_template(workspace, include_str!("heroku.dockerfile"), &json!(arguments), &variables, options)
    })?;

    let files = image.tree()?;
    let mut listed = without_tools(workspace, inputs, plan, read_procfile(&files, "app")?)?;
    let mut default = release::defaults(&files.read_text("app/.release.yml")?)?.remove("web");
    // The PHP buildpack also writes its default into a Procfile. Only a source without `web` has a document root.
    if plan.document_root.is_some() && listed.get("web").is_some_and(|line| php::serves_top_directory(line)) {
        default = listed.remove("web");
    }

    let offer = web::Offer {
        directory: "app",
        procfile: &listed,
        command: default.as_deref().map(procfile::command),
        has_heroku_php: plan.framework.is_some() && files.get("app/.heroku/php")?.is_some(),
    };
    let web = web::default_command(workspace, inputs, plan, &mut image, offer)?;
    let commands = listed.iter().map(|(name, line)| (name.clone(), procfile::command(line)));
    let mut processes = commands.chain(web.map(|command| ("web".to_owned(), command))).collect();

    let built = Built { files: &files, directory: "app", processes: &processes };
    if let Some(site) = static_output::image(workspace, request, plan, &built)? {
        return fetched.record(workspace, site);
    }
    let finished =
        web::Finished { image: &mut image, directory: "app", procfile: &listed, processes: &mut processes };
    web::check(workspace, inputs, plan, finished)?;
    if let Some(server) = plan.worker_server {
        image.config.set_env(WORKERS_VARIABLE, server);
    }
    set_processes(workspace, &mut image, &processes);
    fetched.record(workspace, image)
}

/// Reduces a Procfile that the Go buildpack wrote to the programs that are meant to run.
fn without_tools(
    workspace: Workspace<'_>,
    inputs: &Inputs,
    plan: &BuildPlan,
    mut listed: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>> {
    let tree = Tree::open(vec![workspace.context.join("app")])?;
    let source = list(&tree)?;
    if !go::is_program_list(&source, &listed) {
        return Ok(listed);
    }

    if let Some(line) = plan.go_program.as_ref().and_then(|name| listed.get(name)).cloned() {
        listed.entry("web".to_owned()).or_insert(line);
    }
    let selected = go::select(inputs, &source, &listed).map_err(|error| Failure::of(&error))?;
    if let Some(line) = selected.get("web") {
        web::announce(workspace, "Go", line);
    }
    Ok(selected)
}

/// The Procfile after the build, which a buildpack may have written.
fn read_procfile(files: &Tree, directory: &str) -> Result<procfile::Lines> {
    procfile::parse(&files.read_text(&format!("{directory}/Procfile"))?).map_err(|error| Failure::of(&error))
}

fn list(source: &Tree) -> Result<Listing<'_>> {
    let entries = source.root.clone().walk_pruned(listing::is_skipped)?;
    let paths = entries.into_iter().filter(|(_, node)| !node.metadata.is_dir()).map(|(path, _)| path);

    // `pip freeze` writes UTF-16 in PowerShell.
    let read = move |path: &str| {
        let file = source.get(path).ok().flatten().filter(|node| node.metadata.is_file());
        file.and_then(|node| nodectl_project::source::read_text(&node.path).ok()).unwrap_or_default()
    };
    Ok(Listing::new(paths, read))
}

/// Builds one of our Dockerfile templates. Its `RUN` step gets the secrets in its environment directory.
fn build_template(
    workspace: Workspace<'_>,
    template: &str,
    command: &serde_json::Value,
    args: &[(&str, &str)],
    options: &Options,
) -> Result<Image> {
    let mut options = Options { is_generated: true, ..options.clone() };
    options.args.extend(args.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));

    let mounts: String = options
        .secrets
        .keys()
        .map(|id| format!("--mount=type=secret,target=/tmp/platform/env/{id} "))
        .collect();
    dockerfile::build(
        workspace,
        "buildpack",
        &template.replace("{command}", &format!("{mounts}{command}")),
        &options,
    )
}

fn set_processes(workspace: Workspace<'_>, image: &mut Image, processes: &BTreeMap<String, Vec<String>>) {
    let names: Vec<_> = processes.keys().map(String::as_str).collect();
    let names = if names.is_empty() { "none".into() } else { names.join(", ") };
    workspace.executor.log(&format!("-----> Process types: {names}"));
    image.config.insert("Labels", PROCESSES_LABEL, json!(processes).to_string());
    if let Some(web) = processes.get("web") {
        image.config.fields["Cmd"] = json!(web);
    }
}

/// Whether a variable can be a file in the environment directory.
pub fn is_variable_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
}

/// Writes the scripts, and the environment directory with one file for each variable.
fn write_platform(context: &Path, request: &Request, options: &Options) -> Result<()> {
    let is_name = |name: &&String| is_variable_name(name);
    if let Some(name) = options.args.keys().chain(options.secrets.keys()).find(|name| !is_name(name)) {
        fail!("invalid variable name {name:?}: use letters, digits and underscores");
    }

    let mut writer = Writer::new(context.to_owned(), &[], options.disk_bytes)?;
    let env = Path::new("platform/env");
    writer.directory(env)?;

    for (name, value) in request.inputs.env.iter().filter(|(name, _)| is_name(name)) {
        writer.file(&env.join(name), value.as_bytes(), &Attributes::file(0o644))?;
    }

    let versions = request.secret_versions.join("\n");
    writer.file(Path::new("platform/secret-versions"), versions.as_bytes(), &Attributes::file(0o644))?;

    for (path, script) in
        [("platform/compile.sh", include_str!("compile.sh")), ("launch.sh", include_str!("launch.sh"))]
    {
        writer.file(Path::new(path), script.as_bytes(), &Attributes::file(0o755))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn php_and_gunicorn_get_several_workers_from_a_decimal_limit() {
        if !crate::skipped::has_programs(&["bash"]) {
            return;
        }
        let script = include_str!("launch.sh").replace("/sys/fs/cgroup/", "./").replace("/app/", "./");
        for (server, limit, setup, expected) in [
            ("PHP", "256000000", "", "2"),
            ("PHP", "512000000", "", "4"),
            ("PHP", "256000000", "export WEB_CONCURRENCY=1", "1"),
            ("PHP", "256000000", "echo memory_limit=32M >.user.ini", ""),
            ("PHP", "2000000000", "", ""),
            ("gunicorn", "128000000", "", ""),
            ("gunicorn", "256000000", "", "2"),
            ("gunicorn", "512000000", "", "2"),
            ("gunicorn", "max", "", ""),
            ("", "256000000", "", ""),
        ] {
            for file in ["memory.max", "memory/memory.limit_in_bytes"] {
                let directory = tempfile::tempdir().unwrap();
                let script =
                    format!("mkdir memory; echo {limit} >{file}; unset WEB_CONCURRENCY; {setup}\n{script}");
                let output = std::process::Command::new("bash")
                    .args(["-c", &script, "launch", "printenv", "WEB_CONCURRENCY", "WEB_CONCURRENCY_SET_BY"])
                    .env(super::WORKERS_VARIABLE, server)
                    .current_dir(directory.path())
                    .output()
                    .unwrap();
                assert_eq!(
                    String::from_utf8_lossy(&output.stdout).trim(),
                    expected,
                    "{server} {limit} {setup}"
                );
            }
        }
    }

    #[test]
    fn python_workers_follow_the_memory_limit_on_cgroup_v2() {
        if !crate::skipped::has_programs(&["bash"]) {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        std::fs::create_dir(root.join(".profile.d")).unwrap();
        let script = include_str!("launch.sh").replace("/sys/fs/cgroup/", "./").replace("/app/", "./");

        for (buildpack, limit, setting, expected) in [
            ("Python", "134217728", "", "1"),
            ("Python", "1073741824", "", "4"),
            ("Python", "8589934592", "", "5"),
            ("Python", "1073741824", "export WEB_CONCURRENCY=7", "7"),
            ("Python", "max", "", ""),
            ("Node.js", "1073741824", "", ""),
        ] {
            std::fs::write(root.join("memory.max"), format!("{limit}\n")).unwrap();
            std::fs::write(root.join(".profile.d/WEB_CONCURRENCY.sh"), format!("# {buildpack} buildpack"))
                .unwrap();
            let script = format!("nproc() {{ echo 2; }}; unset WEB_CONCURRENCY; {setting}\n{script}");
            let output = std::process::Command::new("bash")
                .args(["-c", &script, "launch", "printenv", "WEB_CONCURRENCY"])
                .current_dir(root)
                .output()
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{buildpack} {limit}");
        }
    }
}
