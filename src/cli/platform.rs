//! Leaves out the commands that need a node on this machine, where none can run.

use crate::failure::Failure;
use clap::{ArgMatches, Command};

const HAS_NODE: bool = cfg!(target_os = "linux");

const NODE_COMMANDS: &[&str] = &[
    "dev",
    "init",
    "join",
    "oci",
    "cluster chaos",
    "cluster recover",
    "cluster restore",
    "node address",
    "node doctor",
    "node keys",
    "node run",
    "node service",
];

/// The commands to show on this system.
pub fn available(root: Command) -> Command {
    if HAS_NODE { root } else { hide_node_commands(root) }
}

/// # Errors
/// The command does not exist on this system.
pub fn check(matches: &ArgMatches) -> Result<(), Failure> {
    if HAS_NODE || !needs_node(matches) {
        return Ok(());
    }
    Err(Failure::usage("this command runs or inspects a node, which needs Linux")
        .hint("make a Linux machine a node with `nodectl node add USER@HOST`"))
}

fn hide_node_commands(root: Command) -> Command {
    let hide = |parent: Command, name: &str| parent.mut_subcommand(name, |command| command.hide(true));
    NODE_COMMANDS.iter().fold(root, |root, command| match command.split_once(' ') {
        Some((noun, verb)) => root.mut_subcommand(noun, |parent| hide(parent, verb)),
        None => hide(root, command),
    })
}

fn needs_node(matches: &ArgMatches) -> bool {
    let commands = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    let name: Vec<String> = commands.map(|(name, _)| name.to_owned()).collect();
    crate::words::starts_with_any(&name, NODE_COMMANDS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Arguments;
    use clap::CommandFactory;

    #[test]
    fn client_without_a_node_hides_and_recognizes_the_commands_of_one() {
        let root = hide_node_commands(Arguments::command());
        assert!(root.find_subcommand("dev").unwrap().is_hide_set());

        for (line, expected) in [
            ("dev", true),
            ("node run", true),
            ("cluster recover", true),
            ("cluster show", false),
            ("node add web1", false),
            ("status", false),
        ] {
            let matches = root.clone().get_matches_from(["nodectl"].into_iter().chain(line.split(' ')));
            assert_eq!(needs_node(&matches), expected, "{line}");
        }
    }
}
