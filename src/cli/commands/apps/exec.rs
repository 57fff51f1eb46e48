//! `nodectl exec`: runs a command in an instance, forwarding stdio, the terminal, signals and the
//! exit status.
//!
//! ```text
//! stdin thread ─┐                                ┌─> stdout
//! signals ──────┼─> ExecInput ──node──> ExecOutput ─> stderr
//! resizes ──────┘                                └─> exit status
//! ```

use super::run_flags;
use crate::client::Client;
use crate::failure::{Failure, from_status, is_broken_pipe};
use crate::output::{Tone, plain, say};
use crate::signals::Signals;
use crate::target::{Target, choose_app, parse_target};
use crate::terminal::{self, RawMode};
use clap::{Args, ValueHint};
use nodectl_proto::INSTANCE_KEY;
use nodectl_proto::v1::exec_input::Input;
use nodectl_proto::v1::exec_output::Output;
use nodectl_proto::v1::{ExecEof, ExecInput, ExecOutput, ExecStart};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::process::ExitCode;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

#[derive(Args, Debug)]
pub struct ExecArguments {
    /// Pass standard input to the command
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    pub tty: bool,
    /// Do not use the local terminal; by default, -i and -t apply if there is one
    // No short form: clap would take it from the command in `exec -a shop nginx -T`.
    #[arg(long, conflicts_with = "tty")]
    pub no_tty: bool,
    /// User name or UID, with optional :GROUP [default: from the image]
    #[arg(short, long, value_name = "USER")]
    pub user: Option<String>,
    /// Working directory in the instance [default: from the image]
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// Set an environment variable; K alone passes on its local value (repeatable)
    #[arg(short, long, value_name = "K=V")]
    pub env: Vec<String>,
    /// Run the command in this sidecar of the instance
    #[arg(long, value_name = "NAME")]
    pub sidecar: Option<String>,
    /// App name (alternative to TARGET)
    #[arg(short, long, value_parser = parse_target)]
    pub app: Option<Target>,
    /// APP, APP/PROCESS or APP/PROCESS.N; leave it out with --app, or before -- for the app in ./nodectl.toml
    pub target: String,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<String>,
}

/// Input chunks in flight: enough to keep a pipe busy, few enough that a slow reader applies backpressure.
pub(crate) const AHEAD: usize = 8;

pub async fn run(mut args: ExecArguments, client: Client) -> anyhow::Result<ExitCode> {
    if !(args.interactive || args.tty || args.no_tty) && terminal::is_attended() {
        (args.interactive, args.tty) = (true, true);
    }

    if starts_with_command(&args, &client).await? {
        args.app = Some(choose_app(None)?.target);
    }
    let (target, command) = target_and_command(&args)?;
    let env = environment(&args.env)?;
    let _ignored = (!args.interactive).then(IgnoredInput::watch);
    let mut instances = client.instances().await?;
    // Do this before entering raw mode, so that errors print on a normal terminal.
    let mut signals = Signals::listen(args.tty && args.interactive)?;
    let raw = if args.tty && args.interactive { Some(RawMode::enter()?) } else { None };

    let (sender, receiver) = mpsc::channel(AHEAD);
    let start = ExecStart {
        tenant: String::new(),
        target: target.to_string(),
        command,
        terminal: args.tty,
        size: if args.tty { terminal::size() } else { None },
        env,
        user: args.user.unwrap_or_default(),
        working_dir: args.workdir.unwrap_or_default(),
        sidecar: args.sidecar.unwrap_or_default(),
    };
    send(&sender, Input::Start(start)).await;
    if args.interactive {
        spawn_stdin(sender.clone());
    } else {
        send(&sender, Input::Eof(ExecEof {})).await;
    }
    let call = instances.exec(ReceiverStream::new(receiver));
    let status = async {
        let response = call.await.map_err(from_status)?;
        if let Some(instance) = response.metadata().get(INSTANCE_KEY).and_then(|name| name.to_str().ok()) {
            // In raw mode, a newline needs an explicit carriage return.
            let end = if raw.is_some() { "\r" } else { "" };
            say(Tone::Dim, &format!("in {}{end}", plain(instance)));
        }
        copy_output(response.into_inner()).await
    };
    let status = tokio::select! {
        status = status => status,
        code = signals.forward(&sender, raw.as_ref()) => Ok(code),
    };
    // Restore the terminal before printing anything else.
    drop(raw);
    // `nodectl exec shop -- yes | head`: the real exit status is unknown, so exit as if the command itself
    // had received SIGPIPE.
    if status.as_ref().is_err_and(is_broken_pipe) {
        return Ok(ExitCode::from(128 + libc::SIGPIPE as u8));
    }
    // Exit statuses have eight bits, here as in the kernel.
    Ok(ExitCode::from((status? & 0xff) as u8))
}

/// Warns once if standard input has data that the command does not get: at its start, or else when dropped.
/// The data stays unread, because it may belong to a loop around this process.
pub(crate) struct IgnoredInput {
    has_warned: bool,
}

impl IgnoredInput {
    pub(crate) fn watch() -> Self {
        let mut input = Self { has_warned: false };
        input.check();
        input
    }

    fn check(&mut self) {
        let stdin = io::stdin();
        if !self.has_warned
            && !stdin.is_terminal()
            && rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0)
        {
            say(
                Tone::Warn,
                "warning: the command does not get standard input; add -i to pass it, or </dev/null",
            );
            self.has_warned = true;
        }
    }
}

impl Drop for IgnoredInput {
    fn drop(&mut self) {
        self.check();
    }
}

pub(crate) async fn send(sender: &mpsc::Sender<ExecInput>, input: Input) {
    // A closed channel means that the call has ended; the call's result reports why.
    _ = sender.send(ExecInput { input: Some(input) }).await;
}

/// Reads standard input in a thread of its own: a read of a terminal cannot be cancelled, and
/// the process must end without it.
pub(crate) fn spawn_stdin(sender: mpsc::Sender<ExecInput>) {
    std::thread::spawn(move || {
        let mut stdin = io::stdin().lock();
        let mut buffer = vec![0; 32 * 1024];
        loop {
            let input = match stdin.read(&mut buffer) {
                Ok(0) => Input::Eof(ExecEof {}),
                Ok(count) => Input::Stdin(bytes::Bytes::copy_from_slice(&buffer[..count])),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // Treat a read error, such as from a closed terminal, as EOF.
                Err(_) => Input::Eof(ExecEof {}),
            };
            let is_last = matches!(input, Input::Eof(_));
            if sender.blocking_send(ExecInput { input: Some(input) }).is_err() || is_last {
                return;
            }
        }
    });
}

/// Copies the command's output to stdout and stderr, and returns its exit status.
async fn copy_output(mut stream: Streaming<ExecOutput>) -> anyhow::Result<i32> {
    // `io::stdout` would search each piece for its last newline, and write it in two parts.
    let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    while let Some(message) = stream.message().await.map_err(from_status)? {
        match message.output {
            Some(Output::Stdout(data)) => stdout.write_all(&data)?,
            Some(Output::Stderr(data)) => write(&mut io::stderr().lock(), &data)?,
            Some(Output::ExitStatus(status)) => return Ok(status),
            None => {}
        }
    }
    Err(Failure::new("the node ended the session without the command's exit status").into())
}

pub(crate) fn write(to: &mut dyn Write, data: &[u8]) -> io::Result<()> {
    to.write_all(data)?;
    to.flush()
}

/// Parses `K=V` pairs. A bare `K` takes its value from the local environment.
pub(crate) fn environment(pairs: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut env = BTreeMap::new();
    for pair in pairs {
        let (name, value) = match pair.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => match std::env::var(pair) {
                Ok(value) => (pair.as_str(), value),
                Err(_) => {
                    return Err(Failure::usage(format!(
                        "-e {pair}: variable is not set in the local environment"
                    ))
                    .hint("use -e NAME=VALUE"));
                }
            },
        };

        if name.is_empty() {
            return Err(Failure::usage(format!("-e {pair}: the variable has no name")));
        }
        env.insert(name.to_owned(), value);
    }

    Ok(env)
}

/// Whether the first operand is the command, as in `exec -- cat FILE`. `exec -- APP CMD` also names a target.
async fn starts_with_command(args: &ExecArguments, client: &Client) -> anyhow::Result<bool> {
    // clap drops a `--` before the operands, which are the last words on the command line.
    let follows_dashes =
        std::env::args_os().rev().nth(args.command.len() + 1).is_some_and(|word| word == "--");
    if args.app.is_some() || !follows_dashes {
        return Ok(false);
    }

    match parse_target(&args.target) {
        Ok(_) if args.command.is_empty() => Ok(true),
        Ok(target) => Ok(!run_flags::is_app(&target.app, client).await?),
        Err(_) => Ok(true),
    }
}

/// With `--app`, the first positional argument already belongs to the command.
fn target_and_command(args: &ExecArguments) -> Result<(Target, Vec<String>), Failure> {
    if let Some(app) = &args.app {
        return Ok((app.clone(), std::iter::once(&args.target).chain(&args.command).cloned().collect()));
    }
    if args.command.is_empty() {
        return Err(Failure::usage("no command specified").hint(format!("nodectl exec {} sh", args.target)));
    }
    if let Some(flag) = args.command.first().filter(|word| word.starts_with('-')) {
        return Err(Failure::usage(format!("unknown option {flag}")));
    }
    Ok((parse_target(&args.target).map_err(Failure::usage)?, args.command.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_flags_take_a_value_or_inherit_from_the_environment() {
        let pairs = ["A=1".to_owned(), "B=x=y".to_owned(), "PATH".to_owned()];
        let env = environment(&pairs).expect("an environment");
        assert_eq!((env["A"].as_str(), env["B"].as_str()), ("1", "x=y"));
        assert_eq!(env["PATH"], std::env::var("PATH").expect("a path"));
        assert_eq!(environment(&["=x".to_owned()]).expect_err("no name").code, 2);
        assert_eq!(environment(&["NO_SUCH_VARIABLE_HERE".to_owned()]).expect_err("unset").code, 2);
    }
}
