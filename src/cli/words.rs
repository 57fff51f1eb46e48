//! Finds the command among the words after `nodectl`, without parsing them.

use std::ffi::OsString;

/// The options that may precede a command. Each takes a value.
const GLOBAL_OPTIONS: [&str; 3] = ["--addr", "--context", "--tenant"];

/// The words from the command's noun to its first option, which may end with operands.
pub fn command_name(words: &[OsString]) -> Vec<String> {
    command_positions(words).into_iter().map(|at| words[at].to_string_lossy().into_owned()).collect()
}

/// Whether `name` is one of `commands`, or a subcommand of one.
pub fn starts_with_any(name: &[String], commands: &[&str]) -> bool {
    commands.iter().any(|command| {
        let mut words = name.iter();
        command.split(' ').all(|expected| words.next().is_some_and(|word| word == expected))
    })
}

/// The positions of the words that may name a command: those before its own options, except `help`.
pub fn command_positions(words: &[OsString]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut position = 0;
    while let Some(word) = words.get(position).and_then(|word| word.to_str()) {
        if GLOBAL_OPTIONS.contains(&word) {
            position += 1;
        } else if !word.starts_with('-') {
            positions.extend((word != "help").then_some(position));
        } else if !word.split_once('=').is_some_and(|(option, _)| GLOBAL_OPTIONS.contains(&option)) {
            break;
        }
        position += 1;
    }
    positions
}
