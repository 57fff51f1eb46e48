//! The top-level help: the everyday commands on one screen, and all of them for `help --all`. clap has only one
//! heading for its subcommands, so the lists are rendered here and placed in the help template.

use crate::args;
use clap::Command;

const EVERYDAY: &str = "dev init join login deploy apply status logs why dashboard run exec config secret \
    domain db scale restart rollback";

/// The headings of `help --all`, with their commands. Any other command is listed last.
const GROUPS: [(&str, &str); 3] = [
    ("Everyday commands", EVERYDAY),
    (
        "Apps",
        "app open releases rollout plan job volume template project git preview pipeline image events alert",
    ),
    ("Cluster", "node cluster operation backups ingress network tenant user audit context"),
];

const FIRST_STEPS: &str = "\
To start: `nodectl dev` in one terminal, and `nodectl deploy .` in another.
Options: --context NAME, --tenant NAME, --addr ADDR; -h, --help; -V, --version
More: `nodectl help --all` lists every command, `nodectl help COMMAND` explains.";

const TARGETS: &str = "\
Targets: shop (an app), shop/web (a process), shop/web.3 (an instance). The default is the app
in ./nodectl.toml. Run `nodectl help COMMAND` for options and examples.";

/// The commands, with a help of at most 24 lines and 80 columns.
pub(super) fn command() -> Command {
    let root = args::command();
    let list = list(&root, EVERYDAY.split(' '));
    root.help_template(format!("{{about-with-newline}}{{usage-heading}} {{usage}}\n{list}{FIRST_STEPS}"))
}

/// The commands, with a help that lists them all.
pub(super) fn full_command() -> Command {
    let root = args::command();
    let header = *root.get_styles().get_header();
    let section = |heading: &str, list: String| format!("{header}{heading}:{header:#}\n{list}\n");

    let is_grouped =
        |name: &str| GROUPS.iter().any(|(_, names)| names.split(' ').any(|grouped| grouped == name));
    let others = root.get_subcommands().map(Command::get_name).filter(|name| !is_grouped(name));
    let mut sections =
        GROUPS.map(|(heading, names)| section(heading, list(&root, names.split(' ')))).concat();
    sections += &section("Other commands", list(&root, others));

    root.after_help(TARGETS).help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {sections}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

fn list<'a>(root: &Command, names: impl Iterator<Item = &'a str>) -> String {
    let literal = root.get_styles().get_literal();
    let commands =
        names.filter_map(|name| root.find_subcommand(name)).filter(|command| !command.is_hide_set());
    let lines = commands.map(|command| {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        format!("  {literal}{:11}{literal:#}  {about}\n", command.get_name())
    });
    lines.collect()
}
