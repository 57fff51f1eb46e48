//! The command line as it is typed: verbs, flags, and their help. Nothing here acts; what a
//! verb does is in the file that carries its name.

mod apps;
mod cluster;
mod stages;

pub use apps::*;
pub use cluster::*;
pub use stages::*;

use super::output::Format;
use super::target::{Target, parse_app, parse_target};
use clap::{Args, Parser, Subcommand};

const FIRST_MINUTE: &str = "\
The first minute:
  nodectl dev ./public             start a node here and serve that folder; keep it running
  nodectl status                   in a second terminal: what runs, and where it answers
  nodectl image load app.tar       bring an image (docker save, or an OCI layout)
  nodectl deploy --image app       run it behind the proxy
  nodectl logs -f -a app           read what it writes

Targets: shop (an app), shop/web (a process), shop/web.3 (an instance). Without one, the app
of ./nodectl.toml. `nodectl help VERB` has an example for each verb.";

/// Run web applications on your own machines: scheduler, containers and proxy in one binary.
#[derive(Parser, Debug)]
#[command(name = "nodectl", version, max_term_width = 100, after_help = FIRST_MINUTE, after_long_help = FIRST_MINUTE)]
pub struct Arguments {
    /// Where the node's API is: unix:///PATH [default: the socket of the default data folder]
    #[arg(long, global = true, env = "NODECTL_ADDR", hide_env_values = true, value_name = "ADDR")]
    pub addr: Option<String>,
    #[command(subcommand)]
    pub verb: Option<Verb>,
}

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Start a node here, in the foreground, and serve a folder from it
    #[command(after_help = "Examples:\n  nodectl dev ./public --http 127.0.0.1:8080\n  \
        nodectl dev --nodes 5 --zones 3     five nodes on this machine; then: nodectl help chaos")]
    Dev(DevArguments),
    /// Harm the nodes of `nodectl dev --nodes`, and see what your app makes of it
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl chaos kill leader\n  nodectl chaos partition zone-a\n  \
        nodectl chaos partition node-1 from node-2 --one-way\n  nodectl chaos heal\n\n\
        Targets: a node (node-1), a zone (zone-a), or leader."
    )]
    Chaos(ChaosVerb),
    /// Make a cluster on this machine, in the foreground, and say how others join
    #[command(after_help = "Example:\n  nodectl init --zone a")]
    Init(InitArguments),
    /// Make this machine a node of a cluster, in the foreground
    #[command(after_help = "Example:\n  nodectl join 10.0.0.1 --token nodectl1-server-… --zone b")]
    Join(JoinArguments),
    /// Move everything off a node and take it out of the cluster
    #[command(after_help = "Example:\n  nodectl leave")]
    Leave(LeaveArguments),
    /// Command a cluster from this machine
    #[command(after_help = "Example:\n  nodectl login 10.0.0.1 --token nodectl1-operator-…")]
    Login(LoginArguments),
    /// The cluster's state and keys as one file, sealed to its recovery key
    #[command(after_help = "Examples:\n  nodectl backup shop-2026-11.nodectl-backup\n  \
        nodectl backup - | ssh vault 'cat > today.nodectl-backup'\n  nodectl backup --new-key")]
    Backup(super::backup::BackupArguments),
    /// Go on from a backup, on this machine and in the foreground; the former nodes are out
    #[command(
        after_help = "Example:\n  nodectl restore today.nodectl-backup --zone a --recovery-key-file key.txt"
    )]
    Restore(super::backup::RestoreArguments),
    /// Go on from one stopped server where most of them are lost; says first what it would do
    #[command(after_help = "Examples:\n  nodectl recover          what this server holds\n  \
        nodectl recover --yes    go on from it, without the others")]
    Recover(super::backup::RecoverArguments),
    /// Check whether this machine can run a node
    #[command(
        after_help = "Examples:\n  nodectl doctor\n  nodectl doctor 10.0.0.1    also check that this server is reachable"
    )]
    Doctor(super::doctor::DoctorArguments),
    /// Upgrade the nodes to a new nodectl binary, one at a time and without stopping apps
    #[command(
        after_help = "Examples:\n  nodectl upgrade ./nodectl\n  nodectl upgrade ./nodectl --node node-4"
    )]
    Upgrade(super::upgrade::UpgradeArguments),
    /// What lets nodes and people into the cluster
    #[command(subcommand)]
    Token(TokenVerb),
    /// Release an app: a folder, a manifest, or an image
    #[command(
        long_about = "Release an app and follow its rollout until it is over.\n\n\
        DIR with a nodectl.toml is deployed by it; DIR with an index.html becomes an image that serves it. \
        Without DIR, -f or --image it is the current folder. Ctrl-C leaves the rollout running.",
        after_help = "Examples:\n  nodectl deploy                          by ./nodectl.toml\n  \
        nodectl deploy ./public --name shop     a static site\n  \
        nodectl deploy --image shop:1.4 --port 8080"
    )]
    Deploy(DeployArguments),
    /// What `deploy` would change, and where the instances would be; changes nothing
    #[command(
        after_help = "Examples:\n  nodectl plan\n  nodectl plan -f shop.toml\n  nodectl plan --image shop:1.5\n  \
        nodectl plan v3 v5          what differs between two releases\n  nodectl plan v3             between what serves and v3"
    )]
    Plan(super::plan::PlanArguments),
    /// The releases of an app: what they are, who made them, what became of them
    #[command(after_help = "Example:\n  nodectl releases shop")]
    Releases(super::releases::ReleasesArguments),
    /// Go back to a release that is kept; nothing is built or fetched for it
    #[command(
        long_about = "Go back to a release that is kept, and follow the rollout until it is over. Image, manifest \
        and config are that release's own.",
        after_help = "Examples:\n  nodectl rollback            to what served before\n  nodectl rollback v3 -a shop"
    )]
    Rollback(super::releases::RollbackArguments),
    /// Stop a running rollout and go back to what served before
    #[command(after_help = "Example:\n  nodectl abort shop")]
    Abort(TargetOnly),
    /// Give a release on trial the place of what served before
    #[command(
        long_about = "Give a release on trial (strategy canary or bluegreen) the place of what served before, as soon \
        as all of it is ready. It no longer waits for a judge.",
        after_help = "Example:\n  nodectl promote shop"
    )]
    Promote(TargetOnly),
    /// Hold a running rollout as it is, its deadline too
    #[command(after_help = "Example:\n  nodectl pause shop")]
    Pause(TargetOnly),
    /// Let a paused rollout go on
    #[command(after_help = "Example:\n  nodectl resume shop")]
    Resume(TargetOnly),
    /// Divide an app's requests between its releases, or show how they are divided
    #[command(
        long_about = "Divide an app's requests between any of its releases. Each gets exactly its part, and instances for \
        it; a larger part comes once these are ready. It holds until the next deploy or rollback, or until one \
        release has it all. While a canary is on trial, it changes its weight.",
        after_help = "Examples:\n  nodectl traffic                    how they are divided\n  \
        nodectl traffic v12=90 v13=10\n  nodectl traffic v13=100 -a shop"
    )]
    Traffic(super::traffic::TrafficArguments),
    /// What runs, where, and what is wrong
    #[command(
        visible_alias = "ps",
        after_help = "Examples:\n  nodectl status            the app of ./nodectl.toml, else every app\n  \
        nodectl status shop/web --watch"
    )]
    Status(StatusArguments),
    /// What instances write to standard output and standard error
    #[command(
        after_help = "Examples:\n  nodectl logs -f shop\n  nodectl logs shop/web.1 --since 5m --timestamps\n  \
        nodectl logs --tail 50 --previous     also what crashed attempts wrote"
    )]
    Logs(LogsArguments),
    /// Run a command inside an instance
    #[command(
        long_about = "Run a command inside an instance, confined as the instance is. Its exit status \
        becomes nodectl's.\n\nWith an app or a process as target, the first ready instance is used.",
        after_help = "Examples:\n  nodectl exec -it shop/web.1 sh\n  nodectl exec shop -- ls -l /\n  \
        echo hello | nodectl exec -i shop/web -- cat"
    )]
    Exec(ExecArguments),
    /// Run a one-off command in a new container with an app's image, config and secrets
    #[command(
        after_help = "Examples:\n  nodectl run -a shop -- python manage.py migrate\n  nodectl run -it -a shop sh"
    )]
    Run(super::task::RunArguments),
    /// List, read and cancel one-off commands and builds
    #[command(subcommand, after_help = "Example:\n  nodectl task ls")]
    Task(super::task::TaskVerb),
    /// Build an image with a Dockerfile or a buildpack
    #[command(
        after_help = "Examples:\n  nodectl build . -t shop:1.4\n  nodectl build --target test --build-arg DEBUG=1"
    )]
    Build(super::build::BuildArguments),
    /// Set how many instances of a process run
    #[command(
        long_about = "Set how many instances of a process run. It holds over later deploys, until \
        `deploy --reset-scale`.",
        after_help = "Example:\n  nodectl scale web=5 worker=2 -a shop"
    )]
    Scale(ScaleArguments),
    /// Replace instances by fresh ones of the same release
    #[command(after_help = "Example:\n  nodectl restart shop/web")]
    Restart(TargetOnly),
    /// Stop every instance of an app and keep the app
    #[command(after_help = "Example:\n  nodectl stop shop")]
    Stop(TargetOnly),
    /// Start an app that was stopped
    #[command(after_help = "Example:\n  nodectl start shop")]
    Start(TargetOnly),
    /// List apps, remove one
    #[command(subcommand)]
    App(AppVerb),
    /// The variables of an app, and of sets that apps share
    #[command(subcommand)]
    Config(super::config::ConfigVerb),
    /// Values that nobody is shown: passwords, keys
    #[command(subcommand)]
    Secret(super::secret::SecretVerb),
    /// Manage HTTPS certificates
    #[command(subcommand)]
    Cert(super::cert::CertVerb),
    /// Configure the cluster domain, trusted proxies and ACME
    #[command(subcommand)]
    Ingress(super::ingress::IngressVerb),
    /// The data of instances: what lies where, and its end
    #[command(subcommand)]
    Volume(VolumeVerb),
    /// List routing rules, or explain where a URL goes
    #[command(subcommand)]
    Route(super::route::RouteVerb),
    /// What happened, oldest first
    #[command(
        after_help = "Examples:\n  nodectl events -f\n  nodectl events --after 1200 -o json     resume after index 1200"
    )]
    Events(EventsArguments),
    /// List nodes, take one out of use
    #[command(subcommand)]
    Node(NodeVerb),
    /// The cluster as a whole
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// What would move, and what would have no place, if nodes were lost or added
    #[command(
        after_help = "Examples:\n  nodectl simulate --lose node-3\n  nodectl simulate --lose zone-b\n  \
        nodectl simulate --lose node-3 --add 2x8GB"
    )]
    Simulate(SimulateArguments),
    /// Even out stateless instances over zones and nodes
    #[command(
        after_help = "Examples:\n  nodectl rebalance --dry-run\n  nodectl rebalance\n  nodectl rebalance --auto off"
    )]
    Rebalance(super::rebalance::RebalanceArguments),
    /// What a node counts, as a page for Prometheus; docs/metrics.md says what is in it
    #[command(after_help = "Examples:\n  nodectl metrics\n  nodectl metrics node-2")]
    Metrics(MetricsArguments),
    /// Bring images in, list them, free their space
    #[command(subcommand)]
    Image(ImageVerb),
    /// Log in to image registries, and set mirrors and private CAs
    #[command(subcommand)]
    Registry(super::registry::RegistryVerb),
    /// Why a thing is as it is, and what would change it
    #[command(
        after_help = "Examples:\n  nodectl why shop\n  nodectl why shop/web.3\n  nodectl why node-1     a node, by its name"
    )]
    Why(WhyArguments),
    /// Convert a Docker Compose file to manifests
    #[command(subcommand)]
    Import(super::compose::ImportVerb),
    /// Run the node as a service of this machine
    #[command(subcommand)]
    Service(ServiceVerb),
    /// Run containers from OCI bundles, as podman and others ask for it
    #[command(
        disable_help_flag = true,
        long_about = "Run containers from OCI bundles: this node's runtime with runc's verbs and flags, for tools \
        that bring their own images, networks and logs. `nodectl oci --help` lists the verbs.\n\nThis binary under \
        the name nodectl-oci does the same without the word `oci`.",
        after_help = "Examples:\n  ln -s $(command -v nodectl) /usr/local/bin/nodectl-oci\n  \
        podman --runtime /usr/local/bin/nodectl-oci run --rm -it debian\n  \
        nodectl oci run --bundle ./bundle one"
    )]
    Oci(OciArguments),
    /// Completions for a shell
    #[command(after_help = "Examples:\n  nodectl completions bash > /etc/bash_completion.d/nodectl\n  \
        source <(nodectl completions zsh)")]
    Completions(CompletionsArguments),
    /// Versions of this program and of the node
    #[command(after_help = "Example:\n  nodectl version -o json")]
    Version(OutputOnly),
}

#[derive(Args, Debug, Clone, Copy, Default)]
pub struct OutputArguments {
    /// Tables for people, or JSON with stable field names
    #[arg(short = 'o', long = "output", value_enum, default_value_t = Format::Human, value_name = "FORMAT", hide_default_value = true)]
    pub format: Format,
}

/// An app, process or instance: named, or taken from `-a` or ./nodectl.toml.
#[derive(Args, Debug, Clone)]
pub struct TargetArguments {
    /// APP, APP/PROCESS or APP/PROCESS.N [default: the app of ./nodectl.toml]
    #[arg(value_parser = parse_target)]
    pub target: Option<Target>,
    /// The app, in place of a target
    #[arg(short, long, value_parser = parse_app, conflicts_with = "target")]
    pub app: Option<String>,
}

#[derive(Args, Debug)]
pub struct TargetOnly {
    #[command(flatten)]
    pub target: TargetArguments,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct OutputOnly {
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ReadArguments {
    /// Answer from the node's own state without asking the leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// What follows is the OCI command line's own to read.
#[derive(Args, Debug)]
pub struct OciArguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub args: Vec<std::ffi::OsString>,
}

#[derive(Args, Debug)]
pub struct CompletionsArguments {
    pub shell: clap_complete::Shell,
}
