//! `nodectl image stack`: creates and builds stacks. `list.rs` shows them, and `rebuild.rs` updates their apps.

mod list;
mod rebuild;

use crate::client::{Channel, Client, request};
use crate::commands::apps::task::{self, LimitArguments, TaskVerb};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, Tone, print_warnings, say};
use anyhow::Context as _;
use clap::{Args, Subcommand, ValueHint};
use nodectl_model::stack::script;
use nodectl_proto::v1::{self, stacks_client::StacksClient};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum StackVerb {
    /// Create a stack and build its first version
    #[command(after_help = "Example:\n  nodectl image stack add base --base debian:12 --script provision.sh")]
    Add {
        /// The name for `FROM` and `[build] stack`
        name: String,
        /// The image or stack to start from
        #[arg(long, value_name = "IMAGE")]
        base: String,
        /// Offer it to all tenants; for administrators
        #[arg(long)]
        cluster: bool,
        #[command(flatten)]
        build: BuildFlags,
    },
    /// Build the next version: refresh the base and run the script again
    #[command(
        after_help = "Examples:\n  nodectl image stack build base\n  nodectl image stack build base --base debian:13"
    )]
    Build {
        #[command(flatten)]
        stack: Named,
        /// Change the image or stack to start from
        #[arg(long, value_name = "IMAGE")]
        base: Option<String>,
        #[command(flatten)]
        build: BuildFlags,
    },
    /// List stacks, with the number of their outdated apps
    Ls(list::ListArguments),
    /// List the apps that are built on stacks, and which are outdated
    Apps(list::AppsArguments),
    /// Rebuild the apps on outdated stacks from their kept sources, and roll them out
    #[command(
        after_help = "Examples:\n  nodectl image stack rebuild\n  nodectl image stack rebuild base --all-tenants\n  \
        nodectl image stack rebuild -a shop"
    )]
    Rebuild(rebuild::RebuildArguments),
    /// Show a stack's definition and version
    Show {
        #[command(flatten)]
        stack: Named,
        /// Print only the script
        #[arg(long)]
        script: bool,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Print the output of a stack's last build
    Logs {
        #[command(flatten)]
        stack: Named,
        /// Keep printing until it ends
        #[arg(short, long)]
        follow: bool,
    },
    /// Remove a stack
    Rm {
        #[command(flatten)]
        stack: Named,
        /// Remove it even if apps are built on it; they keep running
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputArguments,
    },
}

#[derive(Args, Debug)]
pub struct Named {
    /// The stack
    name: String,
    /// The cluster's stack, even if the tenant has one of this name
    #[arg(long)]
    cluster: bool,
}

#[derive(Args, Debug)]
pub struct BuildFlags {
    /// The provisioning script, which runs as root; - reads standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    script: Option<PathBuf>,
    /// Use the cluster's copy of the base image, without asking its registry
    #[arg(long)]
    no_pull: bool,
    /// Return once the build has started
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    limits: LimitArguments,
    #[command(flatten)]
    output: OutputArguments,
}

impl Named {
    fn request(&self) -> v1::StackRequest {
        v1::StackRequest { tenant: String::new(), name: self.name.clone(), cluster: self.cluster }
    }
}

pub async fn run(verb: StackVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        StackVerb::Add { name, base, cluster, build } => {
            return define_and_build(&client, Named { name, cluster }, true, Some(base), build).await;
        }
        StackVerb::Build { stack, base, build } => {
            return define_and_build(&client, stack, false, base, build).await;
        }
        StackVerb::Rebuild(args) => return rebuild::run(args, &client).await,
        StackVerb::Ls(args) => list::stacks(args, &client).await?,
        StackVerb::Apps(args) => list::apps(args, &client).await?,
        StackVerb::Show { stack, script, output } => {
            let found = connect(&client).await?.get(request(stack.request())).await.map_err(from_status)?;
            list::show(&Out::new(output), found.into_inner(), script)?;
        }
        StackVerb::Logs { stack, follow } => logs(&client, &stack, follow).await?,
        StackVerb::Rm { stack, force, output } => remove(&client, &stack, force, &Out::new(output)).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn connect(client: &Client) -> anyhow::Result<StacksClient<Channel>> {
    Ok(StacksClient::new(client.channel().await?))
}

/// A client for the tenant in which the stack is built.
fn builder(client: &Client, stack: &v1::StackView) -> Client {
    if stack.tenant.is_empty() { client.with_tenant("default") } else { client.clone() }
}

fn read_script(path: &Path) -> anyhow::Result<String> {
    // The server applies the limit, after it has removed the carriage returns.
    let text = crate::input::read_text(path, 2 * script::BYTES_MAX);
    text.with_context(|| format!("could not read the script {}", path.display()))
}

async fn define_and_build(
    client: &Client,
    named: Named,
    create: bool,
    base: Option<String>,
    flags: BuildFlags,
) -> anyhow::Result<ExitCode> {
    let out = Out::new(flags.output);
    let script = flags.script.as_deref().map(read_script).transpose()?;
    let mut stacks = connect(client).await?;
    let message = v1::SetStackRequest { stack: Some(named.request()), create, base, script };
    let before = stacks.set(request(message)).await.map_err(from_status)?.into_inner();

    let LimitArguments { cpu, memory, disk, timeout } = flags.limits;
    let [cpu, memory, disk, timeout] = [cpu, memory, disk, timeout].map(Option::unwrap_or_default);
    let limits = Some(v1::TaskLimits { cpu, memory, disk, timeout });
    let message = v1::BuildStackRequest { stack: Some(named.request()), no_pull: flags.no_pull, limits };
    let started = stacks.build(request(message)).await.map_err(from_status)?.into_inner();
    if flags.detach {
        out.next(format!("nodectl image stack logs -f {}", named.name));
        match out.is_json() {
            true => out.json(&task::to_json(&started))?,
            false => out.line(format!("building stack {}: build {}", named.name, started.id))?,
        }
        return Ok(ExitCode::SUCCESS);
    }

    say(Tone::Dim, &format!("build {} on {}", started.id, started.node));
    let Some(ended) = follow(&builder(client, &before), &started).await? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    if ended.state != "succeeded" {
        let kept = match before.version {
            0 => format!("stack {} has no version yet", named.name),
            version => format!("stack {} stays at v{version}", named.name),
        };
        // The log has just ended with the cause.
        let message = format!("the build did not succeed ({}): {kept}", ended.state.replace('_', " "));
        let hint = format!(
            "`nodectl image stack build {}` tries again; --base and --script change the stack",
            named.name
        );
        return Err(Failure::new(message).hint(hint).into());
    }

    let after = stacks.get(request(named.request())).await.map_err(from_status)?.into_inner();
    list::report_build(&out, client, &after.stack.unwrap_or_default(), before.version).await?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a build's output and returns its final record; `None` if Ctrl-C has cancelled it.
async fn follow(client: &Client, started: &v1::Task) -> anyhow::Result<Option<v1::Task>> {
    let mut tasks = task::connect(client).await?;
    let message = v1::TaskRequest { tenant: String::new(), id: started.id.clone(), follow: true };
    let events = tasks.logs(message.clone()).await.map_err(from_status)?.into_inner();

    let mut stderr = std::io::stderr();
    let copied = tokio::select! {
        copied = task::copy_output(events, &mut stderr, <[u8]>::to_vec) => Some(copied),
        _ = tokio::signal::ctrl_c() => None,
    };
    let Some(copied) = copied else {
        tasks.cancel(request(message)).await.map_err(from_status)?;
        say(Tone::Warn, "\nthe build was cancelled");
        return Ok(None);
    };
    copied?;

    // The log ends only after the result is recorded.
    let filter =
        v1::ListTasksRequest { tenant: String::new(), kind: "build".into(), owner: started.owner.clone() };
    let listed = tasks.list(request(filter)).await.map_err(from_status)?.into_inner();
    match listed.tasks.into_iter().find(|task| task.id == started.id && task.state != "running") {
        Some(ended) => Ok(Some(ended)),
        None => Err(Failure::new("the connection ended before the build did")
            .hint("see `nodectl image stack ls`")
            .into()),
    }
}

async fn logs(client: &Client, named: &Named, follow: bool) -> anyhow::Result<()> {
    let stacks = list::fetch(client, false).await?.stacks;
    // The cluster's stacks come first.
    let found =
        stacks.into_iter().rfind(|it| it.name == named.name && (it.tenant.is_empty() || !named.cluster));
    let stack = found.ok_or_else(|| list::no_stack(&named.name))?;

    let Some(build) = &stack.last_build else {
        let hint =
            "the last 100 builds of a tenant are kept; those of cluster stacks are in the default tenant";
        return Err(Failure::new(format!("stack {} has no build that you can see", stack.name))
            .hint(hint)
            .into());
    };
    let verb = TaskVerb::Logs { id: Some(build.id.clone()), app: None, follow };
    task::manage(verb, "build", builder(client, &stack)).await
}

async fn remove(client: &Client, named: &Named, force: bool, out: &Out) -> anyhow::Result<()> {
    let message = v1::RemoveStackRequest { stack: Some(named.request()), force };
    let reply = connect(client).await?.remove(request(message)).await.map_err(from_status)?.into_inner();
    print_warnings(&reply.warnings);
    match out.is_json() {
        true => out.json(&serde_json::json!({ "removed": named.name, "warnings": reply.warnings })),
        false => out.line(format!("removed stack {}", named.name)),
    }
}
