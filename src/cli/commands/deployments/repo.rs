//! `nodectl git repo`: connects apps to repositories on GitHub, GitLab and Gitea.

use crate::client::{Client, request, request_within};
use crate::failure::{Failure, from_status};
use crate::input::{CREDENTIAL_BYTES_MAX, read_text};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain, units};
use crate::target::{choose_app, parse_app, parse_secret, parse_set};
use crate::terminal;
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use nodectl_proto::v1::{self, repositories_client::RepositoriesClient};
use serde_json::{Value, json};
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The server makes several requests to the forge, each of which may time out.
pub(super) const FORGE_WITHIN: Duration = Duration::from_mins(4);
/// Leaves room for the rest of a connection in its record.
const CA_BYTES_MAX: usize = 32 << 10;

#[derive(Subcommand, Debug)]
pub enum RepoVerb {
    /// Deploy each push to a branch, and give each pull request a preview
    #[command(
        long_about = "Deploy each push to a branch, and give each pull request a preview. The branch's newest \
         commit is deployed at once.\n\nIf the app is connected already, options and credentials that you leave \
         out are kept, but previews get only the config sets, secrets, dependencies and database that you name.",
        after_help = "Examples:\n  nodectl git repo add https://github.com/acme/shop -a shop --token-stdin\n  \
        nodectl git repo add git@github.com:acme/shop.git --branch main -a shop\n  \
        nodectl git repo add https://gitlab.com/acme/all -a api --dir services/api --watch lib"
    )]
    Add(Box<ConnectArguments>),
    /// Change some options of a connection, and deploy the branch again
    #[command(
        long_about = "Change some options of a connection, keep all others, and deploy the branch again. A \
         repeatable option replaces its earlier values. Without options, it only repeats the deploy.",
        after_help = "Examples:\n  nodectl git repo set --token-stdin -a shop\n  nodectl git repo set --branch stable\n  \
        nodectl git repo set --unset watch"
    )]
    Set(Box<SetArguments>),
    /// List the connected apps, with their newest commits
    #[command(after_help = "Example:\n  nodectl git repo ls")]
    Ls(ListArguments),
    /// Stop deploying an app from its repository, and remove the previews of its pull requests
    #[command(after_help = "Example:\n  nodectl git repo rm -a shop")]
    Rm {
        /// App name [default: the app in ./nodectl.toml]
        #[arg(value_name = "APP", value_parser = parse_app)]
        name: Option<String>,
        /// App name (alternative to APP)
        #[arg(short, long, value_parser = parse_app, conflicts_with = "name")]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Show only this app
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

const ACCESS: &str = "Access to the forge";
const PREVIEWS: &str = "Previews";

#[derive(Args, Debug)]
pub struct ConnectArguments {
    /// The repository's https or SSH URL
    url: String,
    #[command(flatten)]
    options: ConnectionArguments,
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// Return an option, such as dir or preview-secret, to its default (repeatable)
    #[arg(long, value_name = "OPTION")]
    unset: Vec<String>,
    #[command(flatten)]
    options: ConnectionArguments,
}

// The flags that `git repo add` and `repo set` share.
#[derive(Args, Debug)]
struct ConnectionArguments {
    /// The app to deploy [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// The branch to deploy [default: the repository's default branch]
    #[arg(short, long)]
    branch: Option<String>,
    /// The directory or Compose file to deploy; only changes in the directory and in --watch paths deploy [default: the root]
    #[arg(long, value_name = "DIR")]
    dir: Option<String>,
    /// Deploy when this path or pattern changes; !PATTERN excludes paths (repeatable)
    #[arg(long, value_name = "PATH")]
    watch: Vec<String>,
    /// Deploy the branch with the manifest's [environment.NAME] table
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    /// Deploy a commit of the branch only once all its CI checks have passed
    #[arg(long)]
    wait_for_ci: bool,
    /// Wait for this check, and ignore those that are not named (repeatable)
    #[arg(long, value_name = "NAME")]
    wait_for_check: Vec<String>,
    /// Deploy this one commit even if the app stops mounting a volume
    #[arg(long, value_name = "COMMIT")]
    leave_volumes: Option<String>,
    /// Consent to this finding in the deploy of --commit: CODE:SUBJECT, or CODE for all subjects (repeatable)
    #[arg(long, value_name = "FINDING", requires = "commit")]
    accept: Vec<String>,
    /// The one commit that --accept is for
    #[arg(long, value_name = "COMMIT", requires = "accept")]
    commit: Option<String>,
    #[command(flatten)]
    output: OutputArguments,

    /// Read an access token from standard input
    #[arg(long, conflicts_with = "token_file", help_heading = ACCESS)]
    token_stdin: bool,
    /// Read an access token from a file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = ACCESS)]
    token_file: Option<PathBuf>,
    /// The private SSH key for an SSH URL [default: a new key, which you add to the repository]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = ACCESS)]
    deploy_key: Option<PathBuf>,
    /// The fingerprint of the SSH server [default: trust the key that it shows now]
    #[arg(long, value_name = "SHA256:…", help_heading = ACCESS)]
    host_key: Option<String>,
    /// Send the token even if the URL is plain http
    #[arg(long, help_heading = ACCESS)]
    allow_http: bool,
    /// The CA of a forge with a private certificate
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = ACCESS)]
    ca_file: Option<PathBuf>,
    /// github, gitlab or gitea [default: detected]
    #[arg(long, value_name = "KIND", help_heading = ACCESS)]
    forge: Option<String>,
    /// The base of the forge's API, such as https://git.example.com/api/v1 [default: from the URL]
    #[arg(long, value_name = "URL", help_heading = ACCESS)]
    api_url: Option<String>,
    /// The address at which the forge reaches the cluster [default: the dashboard's host]
    #[arg(long, value_name = "URL", conflicts_with = "no_webhook", help_heading = ACCESS)]
    webhook_origin: Option<String>,
    /// Only poll, because the forge cannot reach the cluster
    #[arg(long, help_heading = ACCESS)]
    no_webhook: bool,
    /// The time between polls [default: 30s, and 2m once webhooks arrive]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, help_heading = ACCESS)]
    poll: Option<Duration>,

    /// Give pull requests previews [default: if there is a token]
    #[arg(long, conflicts_with = "no_previews", help_heading = PREVIEWS)]
    previews: bool,
    /// Give pull requests no previews
    #[arg(long, help_heading = PREVIEWS)]
    no_previews: bool,
    #[command(flatten)]
    preview: PreviewArguments,
}

// The flags that `git repo add` and `preview add` share.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct PreviewArguments {
    /// Remove a preview this long after its last deploy [default: 7d]
    #[arg(long, alias = "ttl", value_name = "DURATION", value_parser = positive_duration, help_heading = PREVIEWS)]
    preview_ttl: Option<Duration>,
    /// A preview sleeps after this long without a request [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, help_heading = PREVIEWS)]
    preview_idle: Option<Duration>,
    /// Give previews the variables of this config set (repeatable)
    #[arg(long, value_name = "SET", value_parser = parse_set, help_heading = PREVIEWS)]
    preview_config: Vec<String>,
    /// Let a preview's manifest use this secret (repeatable)
    #[arg(long, value_name = "NAME", value_parser = parse_secret, help_heading = PREVIEWS)]
    preview_secret: Vec<String>,
    /// Let a preview's manifest depend on this app, and get its published secrets (repeatable)
    #[arg(long, value_name = "APP", help_heading = PREVIEWS)]
    preview_dependency: Vec<String>,
    /// Give each preview its own fork of this Postgres database, with its mask or else all its data
    #[arg(long, value_name = "NAME", value_parser = parse_app, help_heading = PREVIEWS)]
    preview_database: Option<String>,
}

impl From<PreviewArguments> for v1::PreviewOptions {
    fn from(args: PreviewArguments) -> Self {
        Self {
            ttl_ms: milliseconds(args.preview_ttl),
            idle_after_ms: milliseconds(args.preview_idle),
            config_sets: args.preview_config,
            secrets: args.preview_secret,
            dependencies: args.preview_dependency,
            database: args.preview_database.unwrap_or_default(),
        }
    }
}

/// The API reads zero as the default.
fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(units::read_duration(text)?)
        .filter(|it| !it.is_zero())
        .ok_or_else(|| "it must be above zero".to_owned())
}

fn milliseconds(duration: Option<Duration>) -> u64 {
    duration.map_or(0, |duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

pub async fn run(verb: RepoVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        RepoVerb::Add(args) if args.url.is_empty() => Err(Failure::usage("the URL is empty").into()),
        RepoVerb::Add(args) => connect(args.url, Vec::new(), args.options, &client).await,
        RepoVerb::Set(args) => connect(String::new(), args.unset, args.options, &client).await,
        RepoVerb::Ls(args) => list(args, &client).await,
        RepoVerb::Rm { name, app, output } => {
            let (out, app) = (Out::new(output), choose_app(name.or(app).as_ref())?.target.app);
            let message = v1::DisconnectRepositoryRequest { tenant: String::new(), app: app.clone() };
            let mut repositories = RepositoriesClient::new(client.channel().await?);
            let reply = repositories.disconnect_app(request_within(message, FORGE_WITHIN)).await;
            let reply = reply.map_err(from_status)?.into_inner();
            if out.is_json() {
                return out.json(&json!({ "app": app, "url": reply.url, "notes": reply.notes }));
            }

            reply.notes.iter().for_each(|note| out.note(plain(note)));
            out.line(format!("app {app} is disconnected from {}", reply.url))
        }
    }
}

/// An empty `url` changes the present connection.
async fn connect(
    url: String,
    unset: Vec<String>,
    args: ConnectionArguments,
    client: &Client,
) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let has_preview_options = args.preview != PreviewArguments::default();
    if args.no_previews && has_preview_options {
        return Err(Failure::usage("--no-previews cannot be combined with the --preview-… options").into());
    }

    let message = v1::ConnectRepositoryRequest {
        tenant: String::new(),
        app: choose_app(args.app.as_ref())?.target.app,
        token: read_token(args.token_stdin, args.token_file.as_deref())?,
        deploy_key: read_file(args.deploy_key.as_deref(), CREDENTIAL_BYTES_MAX / 4)?,
        ca_pem: read_file(args.ca_file.as_deref(), CA_BYTES_MAX)?,
        url,
        unset,
        branch: args.branch.unwrap_or_default(),
        directory: args.dir.unwrap_or_default(),
        watch: args.watch,
        environment: args.environment.unwrap_or_default(),
        wait_for_ci: args.wait_for_ci,
        required_checks: args.wait_for_check,
        leave_volumes_commit: args.leave_volumes.unwrap_or_default(),
        accepted_findings: args.accept,
        accepted_commit: args.commit.unwrap_or_default(),
        host_key: args.host_key.unwrap_or_default(),
        allow_http: args.allow_http,
        forge: args.forge.unwrap_or_default(),
        api_url: args.api_url.unwrap_or_default(),
        webhook_origin: args.webhook_origin.unwrap_or_default(),
        no_webhook: args.no_webhook,
        poll_interval_ms: milliseconds(args.poll),
        previews: (args.previews || args.no_previews || has_preview_options).then_some(!args.no_previews),
        preview_options: Some(args.preview.into()),
    };
    let mut repositories = RepositoriesClient::new(client.channel().await?);
    let reply = repositories.connect_app(request_within(message, FORGE_WITHIN)).await;
    show_connected(&out, reply.map_err(from_status)?.into_inner())
}

fn read_token(is_on_stdin: bool, file: Option<&Path>) -> anyhow::Result<String> {
    if is_on_stdin && io::stdin().is_terminal() {
        return Ok(String::from_utf8(terminal::EchoGuard::enter()?.read("token (not shown): ")?)?);
    }
    read_file(if is_on_stdin { Some(Path::new("-")) } else { file }, CREDENTIAL_BYTES_MAX / 32)
}

/// Empty without a path.
fn read_file(path: Option<&Path>, bytes_max: usize) -> anyhow::Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let name = if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() };

    let text = read_text(path, bytes_max).with_context(|| format!("could not read {name}"))?;
    match text.trim() {
        "" => Err(Failure::usage(format!("{name} is empty")).into()),
        text => Ok(text.replace("\r\n", "\n")),
    }
}

fn show_connected(out: &Out, reply: v1::ConnectRepositoryReply) -> anyhow::Result<()> {
    let repository = reply.repository.unwrap_or_default();
    if out.is_json() {
        let mut value = to_json(&repository);
        value["webhook_url"] = optional(&reply.webhook_url);
        value["webhook_secret"] = optional(&reply.webhook_secret);
        value["host_key"] = optional(&reply.host_key);
        value["needs_deploy_key"] = json!(reply.needs_deploy_key);
        value["notes"] = json!(reply.notes);
        return out.json(&value);
    }

    reply.notes.iter().for_each(|note| out.note(plain(note)));
    out.line(format!("app {} follows {} of {}", repository.app, plain(&repository.branch), repository.url))?;
    if repository.wait_for_ci {
        out.line(match repository.required_checks.as_slice() {
            [] => "each commit waits until all its checks have passed".to_owned(),
            names => {
                format!("each commit waits until these checks have passed: {}", plain(&names.join(", ")))
            }
        })?;
    }
    if repository.previews.is_some() {
        out.line("each pull request gets a preview, except in a Compose project")?;
    }
    if !reply.host_key.is_empty() {
        out.line(format!("the server's host key is {}", reply.host_key))?;
    }
    if reply.needs_deploy_key {
        out.line(format!("add this deploy key to the repository, read-only:\n  {}", repository.deploy_key))?;
    }

    let interval = units::short_duration(Duration::from_millis(repository.poll_interval_ms));
    out.line(match (reply.webhook_url.as_str(), reply.webhook_secret.as_str()) {
        ("", _) => format!("the repository is polled every {interval}"),
        (url, "") => format!("added the webhook {url}"),
        (url, secret) => format!(
            "the repository is polled every {interval}; for faster deploys, add this webhook for pushes and pull \
             requests:\n  URL     {url}\n  secret  {secret}"
        ),
    })?;
    out.next(format!("nodectl git repo ls -a {}", repository.app));
    Ok(())
}

async fn list(args: ListArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::ListRepositoriesRequest { tenant: String::new(), app: args.app.unwrap_or_default() };
    let reply = RepositoriesClient::new(client.channel().await?).list(request(message)).await;
    let repositories = reply.map_err(from_status)?.into_inner().repositories;
    if out.is_json() {
        return out.json(&json!({ "repositories": repositories.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if repositories.is_empty() {
        return out.line("no connected apps: connect one with `nodectl git repo add URL -a APP`");
    }

    let mut table = Table::new(&["APP", "REPOSITORY", "BRANCH", "DIRECTORY", "COMMIT", "STATUS", "UPDATES"]);
    for it in &repositories {
        let updates = match it.last_delivery_at_ms {
            0 => {
                format!("polled every {}", units::short_duration(Duration::from_millis(it.poll_interval_ms)))
            }
            at_ms => format!("webhook {} ago", units::age(at_ms)),
        };
        let mut cells: Vec<Cell> =
            [&it.app, &it.url, &it.branch, &it.directory].into_iter().map(Cell::from).collect();
        cells.extend([Cell::from(short_commit(&it.commit)), status_cell(&it.status), Cell::from(updates)]);
        table.row(cells);
    }
    out.table(&table)?;

    for it in &repositories {
        show_message(&out, &it.app, &it.problem)?;
        show_message(&out, &it.app, &it.message)?;
        if matches!(it.status.as_str(), "waiting-for-ci" | "ci-failed") {
            out.line(format!(
                "  to stop waiting for CI: nodectl git repo set --unset wait-for-ci -a {}",
                it.app
            ))?;
        }
        let warnings: Vec<String> = it.warnings.iter().map(|warning| format!("warning: {warning}")).collect();
        show_message(&out, &it.app, &warnings.join("\n"))?;
    }
    Ok(())
}

pub(super) fn short_commit(commit: &str) -> &str {
    commit.get(..12).unwrap_or(commit)
}

pub(super) fn status_cell(status: &str) -> Cell {
    let tone = match status {
        "deployed" | "running" => Tone::Good,
        "failed" | "ci-failed" => Tone::Bad,
        "needs-approval" => Tone::Warn,
        _ => Tone::Plain,
    };
    Cell::toned(status, tone)
}

/// Prints the output of a failed deploy, or another problem, below a table.
pub(super) fn show_message(out: &Out, name: &str, message: &str) -> anyhow::Result<()> {
    if message.is_empty() {
        return Ok(());
    }
    out.line(format!("\n{name}:"))?;
    let message = crate::advice::qualify(message);
    message.lines().try_for_each(|line| out.verbatim().line(format!("  {}", plain(line))))
}

pub(super) fn optional(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { json!(text) }
}

fn to_json(it: &v1::RepositoryView) -> Value {
    let previews = it.previews.as_ref().map(|options| {
        json!({
            "ttl_ms": options.ttl_ms,
            "idle_after_ms": options.idle_after_ms,
            "config_sets": options.config_sets,
            "secrets": options.secrets,
            "dependencies": options.dependencies,
            "database": optional(&options.database),
        })
    });
    let time = |at_ms: u64| (at_ms != 0).then(|| units::rfc3339(at_ms));
    json!({
        "app": it.app,
        "url": it.url,
        "branch": it.branch,
        "directory": it.directory,
        "watch": it.watch,
        "environment": optional(&it.environment),
        "wait_for_ci": it.wait_for_ci,
        "required_checks": it.required_checks,
        "forge": optional(&it.forge),
        "deploy_key": optional(&it.deploy_key),
        "previews": previews,
        "poll_interval_ms": it.poll_interval_ms,
        "last_delivery_at": time(it.last_delivery_at_ms),
        "commit": optional(&it.commit),
        "status": it.status,
        "message": optional(&it.message),
        "problem": optional(&it.problem),
        "warnings": it.warnings,
        "updated_at": time(it.updated_at_ms),
    })
}
