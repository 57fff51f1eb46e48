//! Declares the top-level commands. Each command's subcommands and flags are defined with it, in `commands/`.

use super::commands::apps::app::AppVerb;
use super::commands::apps::events::EventsArguments;
use super::commands::apps::exec::ExecArguments;
use super::commands::apps::logs::LogsArguments;
use super::commands::apps::scale::ScaleArguments;
use super::commands::apps::status::StatusArguments;
use super::commands::apps::volume::VolumeVerb;
use super::commands::apps::why::WhyArguments;
use super::commands::completions::CompletionsArguments;
use super::commands::deployments::deploy::DeployArguments;
use super::commands::images::image::ImageVerb;
use super::commands::nodes::cluster::ClusterVerb;
use super::commands::nodes::devcluster::DevArguments;
use super::commands::nodes::enrol::{InitArguments, JoinArguments};
use super::commands::nodes::login::LoginArguments;
use super::commands::nodes::node::NodeVerb;
use super::output::OutputOnly;
use super::target::{TargetOnly, parse_context, parse_tenant};
use clap::{Args, Command, CommandFactory, Parser, Subcommand};

/// Run web applications on your own machines.
#[derive(Parser, Debug)]
#[command(name = "nodectl", version, max_term_width = 100)]
pub struct Arguments {
    /// API address: unix:///PATH or https://IP:PORT [default: your login or the local node]
    #[arg(long, global = true, env = "NODECTL_ADDR", hide_env_values = true, value_name = "ADDR")]
    pub addr: Option<String>,
    // The ids differ from the flags so that a subcommand may have a field `context` or `tenant`.
    /// The login to use, from `nodectl context ls` [default: the current context]
    #[arg(id = CONTEXT_ID, long = "context", global = true, env = "NODECTL_CONTEXT", hide_env_values = true,
        value_name = "NAME", value_parser = context_or_empty, display_order = AFTER_OWN_OPTIONS)]
    pub(super) context: Option<String>,
    /// The tenant to act in [default: the tenant of your login]
    #[arg(id = "global_tenant", long = "tenant", global = true, env = "NODECTL_TENANT", hide_env_values = true,
        value_name = "NAME", value_parser = tenant_or_empty, display_order = AFTER_OWN_OPTIONS)]
    pub(super) tenant: Option<String>,
    #[command(subcommand)]
    pub verb: Option<Verb>,
}

/// The tree of commands, as this system shows it.
pub fn command() -> Command {
    crate::platform::available(crate::environment::add_option(Arguments::command()))
}

pub(super) const CONTEXT_ID: &str = "global_context";
/// Lists a global option after a command's own, and before `--help`, which clap puts at 999.
const AFTER_OWN_OPTIONS: usize = 900;

/// An empty variable counts as unset.
fn context_or_empty(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { parse_context(text) }
}

fn tenant_or_empty(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { parse_tenant(text) }
}

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Run a development node on this machine, and serve a directory
    #[command(after_help = "Examples:\n  nodectl dev ./public --http 127.0.0.1:8080\n  \
        nodectl dev --no-isolation .        your own app, without root\n  \
        nodectl dev --nodes 5 --zones 3     five nodes on this machine; then: nodectl help cluster chaos")]
    Dev(DevArguments),
    /// Create a cluster and run its first node
    #[command(after_help = "Example:\n  nodectl init --zone a")]
    Init(InitArguments),
    /// Join this machine to a cluster and run its node
    #[command(after_help = "Example:\n  nodectl join 10.0.0.1 --token nodectl1-server-… --zone b")]
    Join(JoinArguments),
    /// Log in to a cluster from this machine
    #[command(after_help = "Examples:\n  nodectl login 10.0.0.1 --token nodectl1-operator-…\n  \
        nodectl login nodectl.example.com --oidc\n  \
        nodectl login 10.0.0.1 --trust trust-…\n  \
        nodectl login eu.example.com --token nodectl1-operator-… --context eu --tenant billing")]
    Login(LoginArguments),
    /// Back up the cluster and its data, and restore volumes
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl backups set --store s3://acme-backups/prod\n  nodectl backups show"
    )]
    Backups(super::commands::backups::Verb),
    /// Manage tenants, their quotas and invitations
    #[command(subcommand)]
    Tenant(super::commands::teams::tenant::TenantVerb),
    /// Manage users, their roles, tokens and single sign-on
    #[command(subcommand)]
    User(super::commands::teams::user::UserVerb),
    /// Show who changed what, when and from where
    Audit(super::commands::teams::audit::AuditArguments),
    /// Control connections between apps, tenants and outside networks
    #[command(subcommand)]
    Network(super::commands::routing::network::NetworkVerb),
    /// Make the cluster match a directory of manifests and settings
    Apply(super::commands::deployments::apply::ApplyArguments),
    /// List and switch between the clusters that you are logged in to
    #[command(subcommand)]
    Context(super::commands::regions::context::ContextVerb),
    /// Deploy one image through several environments
    #[command(subcommand)]
    Pipeline(super::commands::regions::pipeline::PipelineVerb),
    /// Deploy a directory, a manifest, an image or a Compose file
    #[command(
        long_about = "Deploy an app and follow its rollout to the end.\n\nIf DIR has a nodectl.toml, \
         that manifest is deployed; otherwise it is built with its Dockerfile or a buildpack, or served as a static \
         site if it has only an index.html and no server code. Without DIR, \
         -f or --image, the current directory is used. A Compose file deploys all its services. Ctrl-C leaves the rollout running.",
        after_help = "Examples:\n  nodectl deploy                          use ./nodectl.toml\n  \
         nodectl deploy ./public --name shop     a static site\n  \
         nodectl deploy -f compose.yaml          a Compose project\n  \
         nodectl deploy --image shop:1.4 --port 8080"
    )]
    Deploy(DeployArguments),
    /// Preview the changes and placements of a deploy
    #[command(after_help = "Examples:\n  nodectl plan\n  nodectl plan -f shop.toml\n  \
         nodectl plan --image shop:1.5\n  nodectl plan v3 v5          compare two releases\n  \
         nodectl plan v3             compare the current release with v3")]
    Plan(super::commands::deployments::plan::PlanArguments),
    /// List an app's releases
    #[command(after_help = "Example:\n  nodectl releases shop")]
    Releases(super::commands::deployments::releases::ReleasesArguments),
    /// Roll back to an earlier release
    #[command(
        long_about = "Roll back to an earlier release and follow the rollout to the end. The release's \
         original image, manifest and config are used; nothing is rebuilt. The app's own variables are \
         rolled back too, so that the next release keeps them.",
        after_help = "Examples:\n  nodectl rollback            to the previous release\n  nodectl rollback v3 -a shop"
    )]
    Rollback(super::commands::deployments::releases::RollbackArguments),
    /// Promote, pause or abort a rollout, and split traffic
    #[command(subcommand)]
    Rollout(super::commands::apps::lifecycle::RolloutVerb),
    /// Show the status of apps and instances
    #[command(
        visible_alias = "ps",
        after_help = "Examples:\n  nodectl status            the app in ./nodectl.toml, or all apps\n  \
         nodectl status shop/web --watch\n  nodectl status --all-contexts"
    )]
    Status(StatusArguments),
    /// Open an app's URL in a browser
    #[command(after_help = "Example:\n  nodectl open shop")]
    Open(TargetOnly),
    /// Show the logs of instances
    #[command(after_help = "Examples:\n  nodectl logs -f shop\n  \
         nodectl logs shop/web.1 --since 5m --timestamps\n  \
         nodectl logs --tail 50 --previous     include crashed attempts\n  \
         nodectl logs shop --since yesterday --until 9:00 --grep 'timeout|refused'\n\n\
         A time of day is in this machine's time zone, and a bare date is midnight UTC.")]
    Logs(LogsArguments),
    /// Run a command inside an instance
    #[command(
        long_about = "Run a command inside an instance, with the same isolation as the instance. \
         nodectl exits with the command's status.\n\nIf the target is an app or a process, the first \
         ready instance is used.",
        after_help = "Examples:\n  nodectl exec shop/web.1 sh\n  nodectl exec shop -- ls -l /\n  \
        echo hello | nodectl exec -i shop/web -- cat"
    )]
    Exec(ExecArguments),
    /// Run a one-off command with an app's image, config and secrets
    #[command(
        after_help = "Examples:\n  nodectl run -a shop -- python manage.py migrate\n  nodectl run -a shop sh\n  \
        nodectl run -a db --volumes     a shell on the data of a stopped app"
    )]
    Run(super::commands::apps::task::RunArguments),
    /// Manage scheduled jobs and one-off tasks
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl job ls -a shop\n  nodectl job run nightly -a shop"
    )]
    Job(super::commands::apps::job::JobVerb),
    /// List and silence alerts, and configure their receivers
    #[command(subcommand, after_help = "Example:\n  nodectl alert ls")]
    Alert(super::commands::monitoring::alert::AlertVerb),
    /// Open the web dashboard in a browser, logged in
    #[command(after_help = "Examples:\n  nodectl dashboard\n  nodectl dashboard --no-open")]
    Dashboard(super::commands::monitoring::dashboard::DashboardArguments),
    /// Set the number of instances of a process
    #[command(
        long_about = "Set the number of instances of a process. The count persists across deploys until \
         `deploy --reset-scale`.",
        after_help = "Example:\n  nodectl scale web=5 worker=2 -a shop"
    )]
    Scale(ScaleArguments),
    /// Replace instances with new ones of the same release
    #[command(after_help = "Example:\n  nodectl restart shop/web")]
    Restart(TargetOnly),
    /// List, change, stop, start and remove apps, and reach their files and ports
    #[command(subcommand)]
    App(AppVerb),
    /// Manage environment variables and shared config sets
    #[command(subcommand)]
    Config(super::commands::apps::config::ConfigVerb),
    /// Manage secrets such as passwords and keys
    #[command(subcommand)]
    Secret(super::commands::apps::secret::SecretVerb),
    /// Add, remove and check an app's domains
    #[command(subcommand)]
    Domain(super::commands::routing::domain::DomainVerb),
    /// Manage the cluster domain, routes, certificates, DNS and floating addresses
    #[command(subcommand)]
    Ingress(super::commands::routing::ingress::IngressVerb),
    /// Deploy with git push, or from GitHub, GitLab or Gitea
    #[command(subcommand)]
    Git(super::commands::images::git::GitVerb),
    /// Create and manage Postgres and Valkey databases
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl db add postgres main\n  nodectl db attach main -a shop"
    )]
    Db(super::commands::databases::Verb),
    /// Manage temporary copies of an app, such as those of pull requests
    #[command(subcommand)]
    Preview(super::commands::deployments::preview::PreviewVerb),
    /// List, show, copy and delete volumes
    #[command(subcommand)]
    Volume(VolumeVerb),
    /// List events, oldest first
    #[command(
        after_help = "Examples:\n  nodectl events -f\n  nodectl events --after 1200 -o json     resume after index 1200"
    )]
    Events(EventsArguments),
    /// Follow or cancel upgrades, reboots and other changes of several steps
    #[command(subcommand)]
    Operation(super::commands::operations::Verb),
    /// Add, check, drain and remove nodes, or run one on this machine
    #[command(subcommand)]
    Node(NodeVerb),
    /// Show, upgrade, rebalance and restore the cluster, and ship its logs
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// Build, load and pull images; manage base images and registries
    #[command(subcommand)]
    Image(ImageVerb),
    /// Explain the state of an app, instance or node
    #[command(
        after_help = "Examples:\n  nodectl why shop\n  nodectl why shop --since 12h\n  nodectl why shop/web.3\n  nodectl why node-1     a node, by its name"
    )]
    Why(WhyArguments),
    /// List, show, convert and remove Compose projects
    #[command(subcommand, after_help = "Example:\n  nodectl project show shop")]
    Project(super::commands::projects::manage::ProjectVerb),
    /// Add and search catalogues of ready-made apps
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl template ls wiki\n  nodectl deploy --template outline"
    )]
    Template(super::commands::projects::template::TemplateVerb),
    /// Run OCI bundles with a runc-compatible command line
    #[command(
        disable_help_flag = true,
        long_about = "Run OCI bundles with runc's commands and flags, for tools such as podman that \
         manage their own images, networks and logs. `nodectl oci --help` lists the \
         commands.\n\nInvoking this binary as nodectl-oci is the same as `nodectl oci`.",
        after_help = "Examples:\n  ln -s $(command -v nodectl) /usr/local/bin/nodectl-oci\n  \
        podman --runtime /usr/local/bin/nodectl-oci run --rm -it debian\n  \
        nodectl oci run --bundle ./bundle one"
    )]
    Oci(OciArguments),
    /// Serve tools to a coding assistant over the Model Context Protocol
    #[command(after_help = "Examples:\n  nodectl mcp\n  nodectl mcp --context staging --allow-changes")]
    Mcp(super::commands::mcp::McpArguments),
    /// Generate shell completions
    #[command(after_help = "Examples:\n  nodectl completions bash > /etc/bash_completion.d/nodectl\n  \
        source <(nodectl completions zsh)")]
    Completions(CompletionsArguments),
    /// Write the man pages
    #[command(hide = true)]
    ManPages(super::commands::man_pages::ManPagesArguments),
    /// Show the client and node versions
    #[command(after_help = "Example:\n  nodectl version -o json")]
    Version(OutputOnly),
}

/// The remaining arguments, which the OCI command line parses itself.
#[derive(Args, Debug)]
pub struct OciArguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub args: Vec<std::ffi::OsString>,
}

#[cfg(test)]
mod tests {
    #[test]
    fn tree_of_commands_is_valid() {
        super::command().debug_assert();
    }
}
