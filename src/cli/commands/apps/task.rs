//! `nodectl run` and `nodectl job task`: one-off commands, and the history that they share with builds.

use super::{exec, run_flags};
use crate::client::{Channel, Client, request};
use crate::failure::{Failure, from_status, is_broken_pipe};
use crate::output::escapes::harmless_stdout;
use crate::output::{Cell, Out, OutputArguments, Table, Tone, units};
use crate::signals::Signals;
use crate::target::{Target, choose_app, parse_app, parse_process};
use crate::terminal::{self, RawMode};
use clap::{Args, Subcommand};
use nodectl_proto::v1::tasks_client::TasksClient;
use nodectl_proto::v1::{self, exec_input, task_event::Event, task_start::Work};
use serde_json::json;
use std::io;
use std::process::ExitCode;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Streaming;

/// The exit status of timeout(1).
const TIMED_OUT: u8 = 124;

#[derive(Args, Debug)]
pub struct RunArguments {
    /// The app [default: the app of ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Use the environment and limits of this process [default: web]
    #[arg(long, value_parser = parse_process)]
    process: Option<String>,
    /// Open the volumes of the stopped app, which waits for the command; without CMD, open a shell
    #[arg(long)]
    volumes: bool,
    /// Mount no volumes, and run on any node
    #[arg(long, conflicts_with = "volumes")]
    no_volumes: bool,
    /// With --volumes: the instance whose volumes to mount, as the N of PROCESS.N [default: 1]
    #[arg(long, value_name = "N", requires_all = ["volumes", "process"], value_parser = clap::value_parser!(u32).range(1..))]
    slot: Option<u32>,
    /// Pass standard input to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    tty: bool,
    /// Do not use the local terminal; by default, -i and -t apply if there is one
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Print the task's id and leave it running
    #[arg(short, long, conflicts_with_all = ["interactive", "tty"])]
    detach: bool,
    /// Run as USER[:GROUP]
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Set a variable; NAME alone copies it from this shell (repeatable)
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Replace the image's entrypoint; "" removes it
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Retry a failing command up to N times
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "interactive")]
    retries: u32,
    #[command(flatten)]
    limits: LimitArguments,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, required_unless_present_any = ["process", "entrypoint", "volumes"], value_name = "CMD")]
    command: Vec<String>,
}

#[derive(Args, Clone, Debug, Default)]
pub struct LimitArguments {
    /// CPU limit in cores, such as 2 or 500m
    #[arg(long, value_name = "CORES")]
    pub cpu: Option<String>,
    /// Memory limit, such as 2GB
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
    /// Limit on data written to disk [default: 20GB]
    #[arg(long, value_name = "SIZE")]
    pub disk: Option<String>,
    /// Time limit [default: 1h for a build, 24h for a command]
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<String>,
}

#[derive(Subcommand, Debug)]
pub enum TaskVerb {
    /// List running and recent ones, newest first
    Ls {
        /// Only those of this app or image name
        #[arg(short, long)]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Print the stored output
    Logs {
        /// An id from `ls` [default: the newest]
        id: Option<String>,
        /// Only those of this app or image name
        #[arg(short, long)]
        app: Option<String>,
        /// Keep printing until it ends
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop one that is running
    Cancel {
        /// An id from `ls`
        id: String,
        /// Only if it is of this app or image name
        #[arg(short, long)]
        app: Option<String>,
    },
}

pub async fn run(mut args: RunArguments, client: Client) -> anyhow::Result<ExitCode> {
    run_flags::check(&args.command, args.app.is_some(), &client).await?;
    let is_mode_chosen = args.interactive || args.tty || args.no_tty || args.detach || args.retries > 0;
    if !is_mode_chosen && terminal::is_attended() {
        (args.interactive, args.tty) = (true, true);
    }

    // The process's own command would start the database that was stopped for this.
    if args.volumes && args.command.is_empty() && args.entrypoint.is_none() {
        args.entrypoint = Some("sh".into());
        args.interactive |= !is_mode_chosen;
    }

    let app = choose_app(args.app.as_ref())?.target.app;
    let _ignored = (!args.interactive).then(exec::IgnoredInput::watch);
    let exec = v1::ExecStart {
        tenant: String::new(),
        target: Target { app, process: args.process, slot: args.slot }.to_string(),
        command: args.command,
        terminal: args.tty,
        size: terminal::size().filter(|_| args.tty),
        env: exec::environment(&args.env)?,
        user: args.user.unwrap_or_default(),
        working_dir: args.workdir.unwrap_or_default(),
        sidecar: String::new(),
    };

    let spec = v1::RunSpec {
        exec: Some(exec),
        entrypoint: args.entrypoint,
        retries: args.retries,
        detach: args.detach,
        volumes: args.volumes,
        skips_volumes: args.no_volumes,
    };

    let is_raw = args.tty && args.interactive;
    let mut signals = Signals::listen(is_raw)?;
    let raw = is_raw.then(RawMode::enter).transpose()?;

    let (sender, receiver) = tokio::sync::mpsc::channel(exec::AHEAD);
    if args.interactive {
        exec::spawn_stdin(sender.clone());
    } else {
        exec::send(&sender, exec_input::Input::Eof(v1::ExecEof {})).await;
    }

    let session = async {
        let (task, events) =
            start(&client, Work::Run(spec), args.limits, ReceiverStream::new(receiver)).await?;
        if args.detach {
            exec::write(&mut io::stdout(), format!("{}\n", task.id).as_bytes())?;
            return Ok(0);
        }
        exit_status(&finish(events, &mut io::stdout()).await?)
    };

    let status = tokio::select! {
        status = session => status,
        status = signals.forward(&sender, raw.as_ref()) => Ok(status as u8),
    };
    match status {
        Err(error) if is_broken_pipe(&error) => Ok(ExitCode::from(128 + libc::SIGPIPE as u8)),
        status => status.map(ExitCode::from),
    }
}

fn exit_status(task: &v1::Task) -> anyhow::Result<u8> {
    let code =
        task.exit_status.map_or(if task.state == "timed_out" { TIMED_OUT } else { 1 }, |status| status as u8);
    if task.message.is_empty() {
        Ok(code)
    } else {
        Err(Failure { code, ..Failure::new(&task.message) }.into())
    }
}

pub(crate) async fn connect(client: &Client) -> anyhow::Result<TasksClient<Channel>> {
    Ok(TasksClient::new(client.channel().await?))
}

/// Starts a task. Returns its record and its remaining events.
pub(crate) async fn start(
    client: &Client,
    work: Work,
    limits: LimitArguments,
    input: impl Stream<Item = v1::ExecInput> + Send + 'static,
) -> anyhow::Result<(v1::Task, Streaming<v1::TaskEvent>)> {
    let [cpu, memory, disk, timeout] =
        [limits.cpu, limits.memory, limits.disk, limits.timeout].map(Option::unwrap_or_default);
    let start = v1::TaskStart {
        work: Some(work),
        limits: Some(v1::TaskLimits { cpu, memory, disk, timeout }),
        ..Default::default()
    };

    let first = tokio_stream::once(v1::TaskInput { start: Some(start), input: None });
    let messages = first.chain(input.map(|input| v1::TaskInput { start: None, input: Some(input) }));
    let mut events = connect(client).await?.start(messages).await.map_err(from_status)?.into_inner();
    match events.message().await.map_err(from_status)?.and_then(|message| message.event) {
        Some(Event::Started(task)) => Ok((task, events)),
        _ => Err(Failure::new("the server did not start the task").into()),
    }
}

/// Prints a task's output and returns its final record.
pub(crate) async fn finish(
    events: Streaming<v1::TaskEvent>,
    stdout: &mut impl io::Write,
) -> anyhow::Result<v1::Task> {
    let task = copy_output(events, stdout, <[u8]>::to_vec).await?;
    task.ok_or_else(|| {
        Failure::new("the connection ended before the task did").hint("see `nodectl job task ls`").into()
    })
}

pub(crate) async fn copy_output(
    mut events: Streaming<v1::TaskEvent>,
    stdout: &mut impl io::Write,
    convert: fn(&[u8]) -> Vec<u8>,
) -> anyhow::Result<Option<v1::Task>> {
    while let Some(message) = events.message().await.map_err(from_status)? {
        match message.event {
            Some(Event::Stdout(data)) => exec::write(stdout, &convert(&data))?,
            Some(Event::Stderr(data)) => exec::write(&mut io::stderr(), &data)?,
            Some(Event::Finished(task)) => return Ok(Some(task)),
            Some(Event::Started(_)) | None => {}
        }
    }
    Ok(None)
}

/// Handles `ls`, `logs` and `cancel`. An empty `kind` covers all tasks.
pub async fn manage(verb: TaskVerb, kind: &str, client: Client) -> anyhow::Result<()> {
    let mut tasks = connect(&client).await?;
    let mut list = async |owner| {
        let filter = v1::ListTasksRequest { tenant: String::new(), kind: kind.to_owned(), owner };
        tasks.list(request(filter)).await.map(|reply| reply.into_inner().tasks).map_err(from_status)
    };
    if let TaskVerb::Logs { id: Some(id), app: Some(app), .. } | TaskVerb::Cancel { id, app: Some(app) } =
        &verb
        && !list(app.clone()).await?.iter().any(|task| task.id == *id)
    {
        return Err(Failure::new(format!("{app} has no task {id}")).hint("see `nodectl job task ls`").into());
    }

    match verb {
        TaskVerb::Ls { app, output } => show(&Out::new(output), &list(app.unwrap_or_default()).await?),
        TaskVerb::Logs { id, app, follow } => {
            let id = match id {
                Some(id) => id,
                None => list(app.unwrap_or_default())
                    .await?
                    .first()
                    .ok_or_else(|| Failure::new("nothing has run yet"))?
                    .id
                    .clone(),
            };

            let events = tasks
                .logs(v1::TaskRequest { tenant: String::new(), id, follow })
                .await
                .map_err(from_status)?;
            copy_output(events.into_inner(), &mut io::stdout(), harmless_stdout).await.map(drop)
        }
        TaskVerb::Cancel { id, .. } => {
            tasks
                .cancel(request(v1::TaskRequest { id: id.clone(), ..Default::default() }))
                .await
                .map_err(from_status)?;
            Out::new(OutputArguments::default()).line(format!("cancelling {id}"))
        }
    }
}

fn show(out: &Out, tasks: &[v1::Task]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({ "tasks": tasks.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if tasks.is_empty() {
        return out.line("nothing has run yet");
    }

    let mut table = Table::new(&["ID", "KIND", "NAME", "STATE", "NODE", "AGE", "TOOK", "REVISION", "DETAIL"]);
    for task in tasks.iter().cloned() {
        let took = duration(&task);
        let detail = if task.command.is_empty() {
            crate::advice::qualify(&task.message)
        } else {
            task.command.join(" ")
        };
        let state = match task.exit_status {
            Some(status @ 1..) => Cell::toned(format!("{} ({status})", task.state), Tone::Bad),
            _ => task.state.into(),
        };
        table.row(vec![
            Cell::toned(task.id, Tone::Bold),
            task.kind.into(),
            task.owner.into(),
            state,
            task.node.into(),
            units::age(task.created_at_ms).into(),
            took.into(),
            short_revision(&task.revision).into(),
            detail.replace('\n', " ").chars().take(60).collect::<String>().into(),
        ]);
    }

    out.verbatim().table(&table)
}

/// Abbreviates a commit id, keeping a suffix such as `-dirty`.
pub(crate) fn short_revision(revision: &str) -> String {
    let digits = revision.bytes().take_while(u8::is_ascii_hexdigit).count();
    format!("{}{}", &revision[..digits.min(12)], &revision[digits..])
}

/// The running time of a finished task; empty otherwise.
pub(crate) fn duration(task: &v1::Task) -> String {
    task.finished_at_ms.map(|end| units::duration(end.saturating_sub(task.created_at_ms))).unwrap_or_default()
}

pub(crate) fn to_json(task: &v1::Task) -> serde_json::Value {
    json!({
        "id": task.id,
        "kind": task.kind,
        "owner": task.owner,
        "state": task.state,
        "node": task.node,
        "image": task.image,
        "command": task.command,
        "revision": task.revision,
        "created_by": task.created_by,
        "created_at": units::rfc3339(task.created_at_ms),
        "finished_at": task.finished_at_ms.map(units::rfc3339),
        "exit_status": task.exit_status,
        "attempts": task.attempts,
        "message": task.message,
    })
}
