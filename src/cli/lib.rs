//! The command-line client: one file per command, using only gRPC. Commands that run a node, such
//! as `dev`, are parsed here and returned to `main` for dispatch.
//!
//! Start reading at `args.rs` (the arguments), then `run` below. `output/mod.rs` formats text output,
//! `views/mod.rs` defines JSON output, and `failure.rs` reports errors.

mod advice;
mod args;
pub mod child;
mod client;
mod commands;
mod confirm;
mod environment;
mod failure;
mod former;
mod guesses;
mod help;
mod input;
mod interrupt;
mod json_failure;
mod output;
mod platform;
mod signals;
mod target;
mod terminal;
mod time;
mod views;
mod words;

use args::{Arguments, Verb};
use clap::FromArgMatches;
use commands::apps::app::AppVerb;
use commands::apps::lifecycle::RolloutVerb;
use commands::apps::volume::VolumeVerb;
use commands::images::image::ImageVerb;
pub use commands::nodes::addresses::{AddressOptions, AddressesHeld, held as addresses_held};
pub use commands::nodes::backup::{RecoverOptions, RecoveryReport, held};
use commands::nodes::cluster::ClusterVerb;
pub use commands::nodes::dev::data_dir::relocation_target as dev_relocation_target;
pub use commands::nodes::dev::{announce_https as dev_announce_https, serve as dev_serve};
use commands::nodes::devcluster::DevArguments;
pub use commands::nodes::devcluster::{DevMode, StageOptions, StageUp, serve as stage_serve};
pub use commands::nodes::doctor::{DoctorCheck, DoctorOptions};
pub use commands::nodes::enrol::{How, MemberOptions, MemberUp, Role, is_up as member_is_up};
pub use commands::nodes::keys::{KeysOptions, KeysRequest};
use commands::nodes::node::NodeVerb;
pub use commands::nodes::restore::{RestoreSource, StoreSource};
use commands::nodes::service::ServiceVerb;
pub use commands::nodes::service::enable::start as start_service;
use nodectl_model::edge::HttpsListen;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

/// The options of `nodectl dev`, with defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevOptions {
    /// A directory with an index.html or a nodectl.toml, to be deployed once the node is up.
    pub site: Option<PathBuf>,
    pub data_dir: PathBuf,
    pub http: SocketAddr,
    pub https: HttpsListen,
    /// SIGTERM stops the node but leaves its instances running.
    pub leave_running: bool,
    pub mode: DevMode,
}

/// The parsed command line, grouped by the component that executes it.
pub enum Parsed {
    /// Start a standalone node.
    Dev(DevOptions),
    /// Start a local cluster of several nodes.
    Stage(StageOptions),
    /// Start a cluster member.
    Member(Box<MemberOptions>),
    /// Inspect a stopped server's data directory, and optionally recover the cluster from it.
    Recover(PathBuf, RecoverOptions),
    /// Show or change the addresses of this machine's node.
    Addresses(AddressOptions),
    /// Show or change how this machine's node stores its keys.
    Keys(KeysOptions),
    /// Check this machine.
    Doctor(DoctorOptions),
    /// The OCI command line, handled by the runtime.
    Oci(Vec<OsString>),
    /// Send a request to a node: call [`Request::run`].
    Client(Box<Request>),
    /// Help or a usage error has been printed.
    Over(ExitCode),
}

/// A client command, ready to run.
pub struct Request {
    client: client::Client,
    verb: Verb,
}

/// Reads the process's arguments and environment.
pub fn parse() -> Parsed {
    let line: Vec<OsString> = std::env::args_os().collect();
    let matches = guesses::matches(line.clone());
    json_failure::select(&line, matches.as_ref().ok());
    if let Some(unavailable) = matches.as_ref().ok().and_then(|matches| platform::check(matches).err()) {
        return Parsed::Over(failure::report(&unavailable.into()));
    }

    let (arguments, client) = match matches.and_then(|matches| read_arguments(&matches)) {
        Ok(read) => read,
        Err(error) => {
            // Help goes to standard output and exits with 0; a usage error goes to standard error and exits
            // with 2. A closed pipe changes neither status.
            _ = error.print();
            if error.use_stderr() {
                json_failure::print_usage_error(&error);
            }
            return Parsed::Over(ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2)));
        }
    };

    advice::select(&line, &client);

    match arguments.verb {
        None => {
            _ = help::command().print_help();
            Parsed::Over(ExitCode::SUCCESS)
        }
        Some(Verb::Dev(args)) => or_failure(dev(args)),
        Some(Verb::Init(args)) => member(commands::nodes::enrol::init(args)),
        Some(Verb::Join(args)) => member(commands::nodes::enrol::join(args)),
        Some(Verb::Cluster(ClusterVerb::Restore(args))) => member(commands::nodes::restore::options(*args)),
        Some(Verb::Cluster(ClusterVerb::Recover(args))) => {
            let recovery = commands::nodes::backup::recover(args);
            or_failure(recovery.map(|(data_dir, options)| Parsed::Recover(data_dir, options)))
        }
        Some(Verb::Node(NodeVerb::Run(args))) => member(commands::nodes::enrol::run(args)),
        Some(Verb::Node(NodeVerb::Address(args))) => {
            or_failure(commands::nodes::addresses::options(args).map(Parsed::Addresses))
        }
        Some(Verb::Node(NodeVerb::Keys(verb))) => {
            or_failure(commands::nodes::keys::options(verb).map(Parsed::Keys))
        }
        Some(Verb::Node(NodeVerb::Doctor(args))) => {
            or_failure(commands::nodes::doctor::options(args, client).map(Parsed::Doctor))
        }
        Some(Verb::Oci(args)) => Parsed::Oci(args.args),
        Some(verb) => Parsed::Client(Box::new(Request { client, verb })),
    }
}

/// Whether [`parse`] may read a secret from standard input for these words after `nodectl`.
pub fn may_read_secret(words: &[OsString]) -> bool {
    words::starts_with_any(&words::command_name(words), &["join", "cluster restore"])
}

/// Returns the arguments and the client that the global options select.
fn read_arguments(matches: &clap::ArgMatches) -> Result<(Arguments, client::Client), clap::Error> {
    let arguments = Arguments::from_arg_matches(matches)?;
    let option = |id: &str, value: &Option<String>| {
        let value = value.clone().filter(|value| !value.is_empty())?;
        let is_flag = matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
        Some(client::address::Given { value, is_flag })
    };

    let context = option(args::CONTEXT_ID, &arguments.context);
    if matches.subcommand_name() == Some("pipeline") && context.as_ref().is_some_and(|given| given.is_flag) {
        let message = "--context does not apply to a pipeline, whose steps name their own contexts; \
                       to deploy to one, use `nodectl deploy --context`\n";
        return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message));
    }

    let (address, context) = client::address::choose(option("addr", &arguments.addr), context);
    let tenant = arguments.tenant.clone().filter(|tenant| !tenant.is_empty());
    let client = || client::Client::selecting(address.clone(), context.clone(), tenant.clone());
    environment::ask_at_terminal(matches, client());
    Ok((arguments, client()))
}

/// Converts the result of a command that `main` ran to an exit status, and reports any error.
pub fn ended(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failure::report(&error),
    }
}

fn member(options: anyhow::Result<MemberOptions>) -> Parsed {
    or_failure(options.map(|options| Parsed::Member(Box::new(options))))
}

fn or_failure(parsed: anyhow::Result<Parsed>) -> Parsed {
    parsed.unwrap_or_else(|error| Parsed::Over(failure::report(&error)))
}

/// Rejects an undeployable directory before a node is started for it.
fn dev(args: DevArguments) -> anyhow::Result<Parsed> {
    args.check_directory()?;

    let is_trial = args.is_trial();
    let parsed = match args.nodes {
        None => Parsed::Dev(dev_options(args)?),
        Some(nodes) => Parsed::Stage(commands::nodes::devcluster::options(args, nodes)?),
    };
    if !is_trial {
        commands::nodes::sudo::offer()?;
    }
    Ok(parsed)
}

/// Fills in defaults. Paths become absolute, because a node may change its working directory.
fn dev_options(args: DevArguments) -> anyhow::Result<DevOptions> {
    let mode = args.mode()?;
    let data_dir = match args.data_dir {
        Some(data_dir) => data_dir,
        None => commands::nodes::dev::data_dir::choose(client::address::default_data_dir()?),
    };
    Ok(DevOptions {
        site: args.dir.map(std::path::absolute).transpose()?,
        data_dir: std::path::absolute(data_dir)?,
        http: args.http,
        https: args.https.unwrap_or_default(),
        leave_running: args.leave_running,
        mode,
    })
}

impl Request {
    /// Runs the command and returns the exit status: 0 for success, 1 for failure, 2 for a usage error, and
    /// for `exec` the remote command's status.
    pub fn run(self) -> ExitCode {
        run_to_exit(run(self.verb, self.client))
    }
}

/// Runs a command on a new runtime, reports its error, and returns its exit status.
fn run_to_exit(command: impl Future<Output = anyhow::Result<ExitCode>>) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failure::report(&anyhow::Error::new(error)),
    };
    let result = runtime.block_on(command);

    // A thread may be blocked forever reading standard input, so do not wait for it.
    runtime.shutdown_background();
    match result {
        Ok(code) => {
            json_failure::print_exit(code);
            code
        }
        Err(error) => failure::report(&error),
    }
}

async fn run(verb: Verb, client: client::Client) -> anyhow::Result<ExitCode> {
    environment::confirm(&client).await?;
    match verb {
        Verb::Dev(_)
        | Verb::Init(_)
        | Verb::Join(_)
        | Verb::Cluster(ClusterVerb::Restore(_) | ClusterVerb::Recover(_))
        | Verb::Oci(_)
        | Verb::Node(NodeVerb::Run(_) | NodeVerb::Address(_) | NodeVerb::Keys(_) | NodeVerb::Doctor(_)) => {
            unreachable!("parse hands nodes and the runtime to main")
        }
        Verb::Db(verb) => return Box::pin(commands::databases::run(verb, client)).await,
        Verb::Backups(verb) => return Box::pin(commands::backups::run(verb, client)).await,
        Verb::Cluster(ClusterVerb::Upgrade(args)) => commands::nodes::upgrade::run(args, client).await?,
        Verb::Cluster(ClusterVerb::Chaos(verb)) => commands::nodes::chaos::run(verb, client).await?,
        Verb::Node(NodeVerb::Leave(args)) => return commands::nodes::node::leave(args, client).await,
        Verb::Login(args) => commands::nodes::login::login(args, client).await?,
        Verb::Node(NodeVerb::Add(args)) => Box::pin(commands::nodes::add::run(*args, client)).await?,
        Verb::Node(NodeVerb::Reboot(args)) => Box::pin(commands::nodes::reboot::run(args, client)).await?,
        Verb::Node(NodeVerb::Label(args)) => commands::nodes::node::label(args, client).await?,
        Verb::Node(NodeVerb::Rm(args)) => commands::nodes::node::remove(args, client).await?,
        Verb::Deploy(args) => return commands::deployments::deploy::run(args, client, true).await,
        Verb::Tenant(args) => return commands::teams::tenant::run(args, client).await,
        Verb::User(args) => return commands::teams::user::run(args, client).await,
        Verb::Audit(args) => return commands::teams::audit::run(args, client).await,
        Verb::Network(args) => return commands::routing::network::run(args, client).await,
        Verb::Apply(args) => return commands::deployments::apply::run(args, client).await,
        Verb::App(AppVerb::Validate(args)) => {
            return commands::deployments::validate::run(args, client).await;
        }
        Verb::Context(args) => return commands::regions::context::run(args, client).await,
        Verb::Pipeline(args) => return commands::regions::pipeline::run(args, client).await,
        Verb::Plan(args) => commands::deployments::plan::run(args, client).await?,
        Verb::Releases(args) => commands::deployments::releases::list(args, client).await?,
        Verb::Rollback(args) => return commands::deployments::releases::rollback(args, client).await,
        Verb::Config(verb) => return commands::apps::config::run(verb, client).await,
        Verb::Secret(verb) => return commands::apps::secret::run(verb, client).await,
        Verb::Git(verb) => commands::images::git::run(verb, client).await?,
        Verb::Preview(verb) => return commands::deployments::preview::run(verb, client).await,
        Verb::Domain(verb) => return commands::routing::domain::run(verb, client).await,
        Verb::Ingress(verb) => Box::pin(commands::routing::ingress::run(verb, client)).await?,
        Verb::Exec(args) => return commands::apps::exec::run(args, client).await,
        Verb::App(AppVerb::PortForward(args)) => commands::apps::port_forward::run(args, client).await?,
        Verb::App(AppVerb::Cp(args)) => commands::apps::copy::run(args, client).await?,
        Verb::Run(args) => return commands::apps::task::run(args, client).await,
        Verb::Job(args) => return commands::apps::job::run(args, client).await,
        Verb::App(AppVerb::Uptest(args)) => return commands::apps::uptest::run(args, client).await,
        Verb::App(AppVerb::Top(args)) => return commands::monitoring::top::run(args, client).await,
        Verb::Alert(args) => return commands::monitoring::alert::run(args, client).await,
        Verb::Dashboard(args) => return commands::monitoring::dashboard::run(args, client).await,
        Verb::Image(ImageVerb::Build(args)) => commands::images::build::run(*args, client).await?,
        Verb::Image(ImageVerb::Stack(verb)) => {
            return Box::pin(commands::images::stack::run(verb, client)).await;
        }
        Verb::Rollout(RolloutVerb::Abort(args)) => commands::apps::lifecycle::abort(args, client).await?,
        Verb::Rollout(RolloutVerb::Promote(args)) => commands::apps::lifecycle::promote(args, client).await?,
        Verb::Rollout(RolloutVerb::Pause(args)) => commands::apps::lifecycle::pause(args, client).await?,
        Verb::Rollout(RolloutVerb::Resume(args)) => commands::apps::lifecycle::resume(args, client).await?,
        Verb::Rollout(RolloutVerb::Traffic(args)) => {
            commands::deployments::traffic::run(args, client).await?
        }
        Verb::Restart(args) => commands::apps::lifecycle::restart(args, client).await?,
        Verb::App(AppVerb::Stop(args)) => commands::apps::lifecycle::stop(args, client).await?,
        Verb::App(AppVerb::Start(args)) => commands::apps::lifecycle::start(args, client).await?,
        Verb::Status(args) => commands::apps::status::run(args, client).await?,
        Verb::Open(args) => commands::apps::open::run(args, client).await?,
        Verb::Logs(args) => commands::apps::logs::run(args, client).await?,
        Verb::Cluster(ClusterVerb::LogSink(verb)) => {
            commands::monitoring::log_sink::run(verb, client).await?
        }
        Verb::Cluster(ClusterVerb::LogRetention(verb)) => {
            commands::monitoring::log_retention::run(verb, client).await?
        }
        Verb::Scale(args) => commands::apps::scale::run(args, client).await?,
        Verb::App(AppVerb::Ls(args)) => commands::apps::app::list(args, client).await?,
        Verb::App(AppVerb::Set(args)) => return commands::apps::edit::set(args, client).await,
        Verb::App(AppVerb::Unset(args)) => return commands::apps::edit::unset(args, client).await,
        Verb::App(AppVerb::Export(args)) => commands::apps::edit::export(args, client).await?,
        Verb::App(AppVerb::Maintenance(verb)) => commands::apps::maintenance::run(verb, client).await?,
        Verb::App(AppVerb::Rename(args)) => commands::apps::rename::rename(args, client).await?,
        Verb::App(AppVerb::Rm(args)) => return commands::apps::app::remove(args, client).await,
        Verb::Volume(VolumeVerb::Ls(args)) => commands::apps::volume::list(args, client).await?,
        Verb::Volume(VolumeVerb::Show(args)) => commands::apps::volume::inspect(args, client).await?,
        Verb::Volume(VolumeVerb::Data(verb)) => commands::apps::volume_data::run(verb, client).await?,
        Verb::Volume(VolumeVerb::Rm(args)) => commands::apps::volume_trash::remove(args, client).await?,
        Verb::Volume(VolumeVerb::Undelete(args)) => {
            commands::apps::volume_trash::undelete(args, client).await?
        }
        Verb::Volume(VolumeVerb::Reset(args)) => commands::apps::volume_trash::reset(args, client).await?,
        Verb::Operation(verb) => Box::pin(commands::operations::run(verb, client)).await?,
        Verb::Events(args) => commands::apps::events::run(args, client).await?,
        Verb::Node(NodeVerb::Ls(args)) => commands::nodes::node::list(args, client).await?,
        Verb::Node(NodeVerb::Show(args)) => commands::nodes::show::run(args, client).await?,
        Verb::Node(NodeVerb::Cordon(args)) => {
            commands::nodes::node::set(args, commands::nodes::node::Mode::Cordon, client).await?
        }
        Verb::Node(NodeVerb::Uncordon(args)) => {
            commands::nodes::node::set(args, commands::nodes::node::Mode::Uncordon, client).await?
        }
        Verb::Node(NodeVerb::Drain(args)) => commands::nodes::node::drain(args, client).await?,
        Verb::Cluster(ClusterVerb::Metrics(args)) => commands::nodes::cluster::metrics(args, client).await?,
        Verb::Cluster(ClusterVerb::Rebalance(args)) => commands::nodes::rebalance::run(args, client).await?,
        Verb::Cluster(ClusterVerb::Simulate(args)) => {
            commands::nodes::cluster::simulate(args, client).await?
        }
        Verb::Cluster(ClusterVerb::Subnet(verb)) => commands::nodes::subnets::run(verb, client).await?,
        Verb::Cluster(ClusterVerb::Export(args)) => {
            Box::pin(commands::deployments::apply::cluster::export::run(args, client)).await?
        }
        Verb::Cluster(ClusterVerb::Record(verb)) => commands::nodes::records::run(verb, client).await?,
        Verb::Cluster(ClusterVerb::RotateKeys(args)) => {
            commands::nodes::rotate_keys::run(args, client).await?
        }
        Verb::Cluster(ClusterVerb::Show(args)) => commands::nodes::cluster::status(args, client).await?,
        Verb::Image(ImageVerb::Load(args)) => commands::images::image::load(args, client).await?,
        Verb::Image(ImageVerb::Pull(args)) => commands::images::image_transfer::pull(args, client).await?,
        Verb::Image(ImageVerb::Save(args)) => commands::images::image_transfer::save(args, client).await?,
        Verb::Image(ImageVerb::Ls(args)) => commands::images::image::list(args, client).await?,
        Verb::Image(ImageVerb::Rm(args)) => commands::images::image::remove(args, client).await?,
        Verb::Image(ImageVerb::Gc(args)) => commands::images::image::gc(args, client).await?,
        Verb::Image(ImageVerb::Show(args)) => commands::images::image::inspect(args, client).await?,
        Verb::Image(ImageVerb::Registry(verb)) => commands::images::registry::run(verb, client).await?,
        Verb::Template(verb) => Box::pin(commands::projects::template::run(verb, client)).await?,
        Verb::Project(verb) => return Box::pin(commands::projects::manage::run(verb, client)).await,
        Verb::Why(args) => commands::apps::why::run(args, client).await?,
        Verb::Node(NodeVerb::Service(ServiceVerb::Install(args))) => commands::nodes::service::install(args)?,
        Verb::Node(NodeVerb::Service(ServiceVerb::Uninstall(args))) => {
            commands::nodes::service::uninstall::run(args)?
        }
        Verb::Mcp(args) => Box::pin(commands::mcp::run(args, client)).await?,
        Verb::Completions(args) => commands::completions::run(args)?,
        Verb::ManPages(args) => commands::man_pages::run(args)?,
        Verb::Version(args) => commands::version::run(args, client).await?,
    }

    Ok(ExitCode::SUCCESS)
}
