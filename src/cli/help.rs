//! Groups the commands in the top-level help by subject. clap has only one heading for all
//! subcommands, so the list is rendered here and placed in the help template.

use crate::args::Arguments;
use clap::{Command, CommandFactory};

/// Headings and their commands, in display order. Any other command is listed under [`OTHER`].
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Deploy",
        &[
            "deploy", "plan", "releases", "rollback", "promote", "pause", "resume", "abort", "traffic",
            "apply", "validate", "pipeline", "import", "project", "repo", "preview", "git", "key",
        ],
    ),
    (
        "Manage apps",
        &[
            "app", "scale", "restart", "stop", "start", "run", "task", "job", "config", "secret", "volume",
            "db",
        ],
    ),
    (
        "Inspect and debug",
        &[
            "status",
            "open",
            "dashboard",
            "top",
            "logs",
            "log-sink",
            "log-retention",
            "events",
            "alert",
            "why",
            "exec",
            "port-forward",
            "cp",
            "uptest",
            "metrics",
            "doctor",
        ],
    ),
    ("Networking", &["domain", "route", "address", "dns", "cert", "ingress", "network"]),
    ("Images", &["build", "stack", "image", "registry"]),
    (
        "Manage the cluster",
        &[
            "init",
            "join",
            "leave",
            "login",
            "token",
            "node",
            "cluster",
            "simulate",
            "rebalance",
            "service",
            "upgrade",
        ],
    ),
    ("Teams and regions", &["tenant", "user", "dependency", "oidc", "audit", "context"]),
    ("Backup and recovery", &["backups", "backup", "restore", "recover"]),
    ("Local development", &["dev", "chaos"]),
];

const OTHER: &str = "Other commands";

/// Returns the command-line definition with grouped top-level help.
pub(super) fn command() -> Command {
    let command = crate::platform::available(Arguments::command());
    let header = *command.get_styles().get_header();
    let list = command_list(&command);
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {list}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

fn command_list(root: &Command) -> String {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let visible: Vec<&str> =
        root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
    let width = visible.iter().map(|name| name.len()).max().unwrap_or(0);
    let ungrouped: Vec<&str> =
        visible.into_iter().filter(|name| !GROUPS.iter().any(|(_, names)| names.contains(name))).collect();

    let section = |heading: &str, names: &[&str]| {
        let mut lines = vec![format!("{header}{heading}:{header:#}")];
        for command in
            names.iter().filter_map(|name| root.find_subcommand(*name)).filter(|it| !it.is_hide_set())
        {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            lines.push(format!("  {literal}{:width$}{literal:#}  {about}", command.get_name()));
        }
        if lines.len() == 1 { String::new() } else { lines.join("\n") + "\n\n" }
    };
    let grouped: String = GROUPS.iter().map(|&(heading, names)| section(heading, names)).collect();
    grouped + section(OTHER, &ungrouped).as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_listed_once() {
        let help = command().render_help().to_string();
        for command in Arguments::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            assert_eq!(help.matches(&format!("\n  {name}  ")).count(), 1, "{name} in {help}");
        }
    }
}
