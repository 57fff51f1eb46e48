//! `nodectl completions SHELL`: made from the same tree as the help.

use clap::Args;
use std::io::{self, Write};

#[derive(Args, Debug)]
pub struct CompletionsArguments {
    pub shell: clap_complete::Shell,
}

pub fn run(args: CompletionsArguments) -> anyhow::Result<()> {
    // Generate into memory first, because the generator panics on a broken pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut crate::args::command(), "nodectl", &mut script);
    let mut stdout = io::stdout().lock();
    stdout.write_all(&script)?;
    Ok(stdout.flush()?)
}
