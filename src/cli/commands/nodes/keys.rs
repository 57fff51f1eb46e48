//! `nodectl node keys`, and the flags that name a key service: their arguments and report. `node` does the work.

use crate::failure::Failure;
use crate::output::{Out, OutputArguments, plain};
use clap::{Args, Subcommand, ValueHint};
use nodectl_pki::KeyCommands;
use std::path::PathBuf;

#[derive(Args, Debug, Default)]
pub struct KeyCommandArguments {
    /// Shell command that encrypts standard input with a key service; the node's keys are then stored wrapped
    #[arg(long, value_name = "COMMAND", requires = "unwrap_command", value_parser = parse_command)]
    pub wrap_command: Option<String>,
    /// Shell command that decrypts standard input; runs as root whenever the node starts
    #[arg(long, value_name = "COMMAND", requires = "wrap_command", value_parser = parse_command)]
    pub unwrap_command: Option<String>,
}

impl KeyCommandArguments {
    pub fn commands(&self) -> Option<KeyCommands> {
        Some(KeyCommands { wrap: self.wrap_command.clone()?, unwrap: self.unwrap_command.clone()? })
    }
}

fn parse_command(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("the command is empty".into()),
        command => Ok(command.to_owned()),
    }
}

#[derive(Subcommand, Debug)]
pub enum KeysVerb {
    /// Show whether the keys are wrapped, and check that the key service unwraps them
    #[command(after_help = "Example:\n  nodectl node keys show")]
    Show(LocalArguments),
    /// Wrap the stopped node's keys, change its key service, or without flags wrap them anew
    #[command(after_help = "Example:\n  nodectl node keys wrap \\\n    \
        --wrap-command 'age -e -i /media/token/age.key' \\\n    \
        --unwrap-command 'age -d -i /media/token/age.key'")]
    Wrap(WrapArguments),
    /// Store the stopped node's keys unencrypted again
    #[command(after_help = "Example:\n  nodectl node keys unwrap")]
    Unwrap(UnwrapArguments),
}

#[derive(Args, Debug)]
pub struct LocalArguments {
    /// Data directory [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct WrapArguments {
    #[command(flatten)]
    commands: KeyCommandArguments,
    #[command(flatten)]
    local: LocalArguments,
}

#[derive(Args, Debug)]
pub struct UnwrapArguments {
    /// Shell command to try if the stored one fails
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    unwrap_command: Option<String>,
    #[command(flatten)]
    local: LocalArguments,
}

#[derive(Clone, Debug)]
pub enum KeysRequest {
    Status,
    Wrap(Option<KeyCommands>),
    Unwrap(Option<String>),
}

/// The arguments of `node keys`, resolved.
#[derive(Debug)]
pub struct KeysOptions {
    pub data_dir: PathBuf,
    pub request: KeysRequest,
    output: OutputArguments,
}

pub fn options(verb: KeysVerb) -> anyhow::Result<KeysOptions> {
    let (request, local) = match verb {
        KeysVerb::Show(local) => (KeysRequest::Status, local),
        KeysVerb::Wrap(args) => (KeysRequest::Wrap(args.commands.commands()), args.local),
        KeysVerb::Unwrap(args) => (KeysRequest::Unwrap(args.unwrap_command), args.local),
    };

    let data_dir = local.data_dir.map_or_else(crate::client::address::default_data_dir, Ok)?;
    Ok(KeysOptions { data_dir: std::path::absolute(data_dir)?, request, output: local.output })
}

impl KeysOptions {
    /// Prints the state of the keys. `commands` is `None` if they are not wrapped.
    ///
    /// # Errors
    /// There is a `problem`: the node could not start now.
    pub fn report(&self, commands: Option<&KeyCommands>, problem: Option<&str>) -> anyhow::Result<()> {
        let out = Out::new(self.output);
        if out.is_json() {
            out.json(&serde_json::json!({
                "wrapped": commands.is_some(),
                "wrap_command": commands.map(|commands| &commands.wrap),
                "unwrap_command": commands.map(|commands| &commands.unwrap),
                "problem": problem,
            }))?;
        } else if let Some(commands) = commands {
            let verdict = if problem.is_none() { ", and the key service unwraps them" } else { "" };
            out.line(format!("this node's keys are wrapped{verdict}"))?;
            out.line(format!("  wrap command    {}", plain(&commands.wrap)))?;
            out.line(format!("  unwrap command  {}", plain(&commands.unwrap)))?;
        } else {
            out.line("this node's keys are not wrapped: anyone who has its disk can read them")?;
        }

        match problem {
            None => Ok(()),
            Some(problem) => Err(Failure::new(format!("this node could not start now: {problem}"))
                .hint("restore the key service; if it has moved, give the new commands to `nodectl node keys wrap`")
                .into()),
        }
    }
}
