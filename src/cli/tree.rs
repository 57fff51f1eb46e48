//! The commands as users see them. `args.rs` declares each command once, in its released spelling; [`SPELLINGS`]
//! moves it under a noun or gives it the usual verb. Both spellings run the same code. The CLI's own texts use the
//! visible spelling.

use crate::args::Arguments;
use clap::{Command, CommandFactory};
use nodectl_base::spellings::SPELLINGS;

/// The tree that parses, in the declared spellings.
pub fn declared() -> Command {
    crate::platform::available(Arguments::command())
}

/// The tree that is shown.
pub fn visible() -> Command {
    let rollout = Command::new("rollout")
        .about("Promote, pause or abort a rollout, and split traffic")
        .subcommand_required(true)
        .arg_required_else_help(true);
    let mut all = declared().subcommand(rollout);

    let mut moved = Vec::new();
    for (order, &(from, to)) in SPELLINGS.iter().enumerate() {
        let path: Vec<&str> = from.split(' ').collect();
        let (parent, name) = to.rsplit_once(' ').expect("a noun and a verb");
        if parent.split(' ').next() == Some(path[0]) {
            all = rename(all, &path, name);
            continue;
        }

        let command = path.iter().try_fold(&all, |parent, name| parent.find_subcommand(name));
        // After the noun's own commands, and before `help`.
        let command = command.expect("a declared command").clone().name(name).display_order(100 + order);
        all = all.mut_subcommand(parent, |parent| parent.subcommand(command));
        moved.push(path[0]);
    }

    // clap cannot remove a command, and its completions would offer a hidden one.
    let kept = all.get_subcommands().filter(|command| !moved.contains(&command.get_name()));
    Command::new("nodectl")
        .about(all.get_about().cloned().unwrap_or_default())
        .version(env!("CARGO_PKG_VERSION"))
        .max_term_width(100)
        .args(all.get_arguments().cloned())
        .subcommands(kept.cloned())
}

fn rename(command: Command, path: &[&str], name: &'static str) -> Command {
    match path.split_first() {
        Some((first, rest)) => command.mut_subcommand(first, |inner| rename(inner, rest, name)),
        None => command.name(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_base::spellings::respell;

    #[test]
    fn both_trees_are_valid() {
        declared().debug_assert();
        visible().debug_assert();
    }

    #[test]
    fn help_is_written_in_the_visible_spelling() {
        let root = visible();
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            let own = [command.get_about(), command.get_long_about(), command.get_after_help()];
            let of_arguments = command.get_arguments().flat_map(|arg| [arg.get_help(), arg.get_long_help()]);
            for text in own.into_iter().chain(of_arguments).flatten().map(ToString::to_string) {
                assert_eq!(text, respell(&text));
            }
            commands.extend(command.get_subcommands());
        }
    }
}
