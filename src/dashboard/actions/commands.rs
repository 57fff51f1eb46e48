//! Finds the dialog or the page that does the same as a `nodectl` command in one of the server's messages.

use super::form::field_name;
use std::collections::BTreeMap;

/// A command's usage, the label of its control, and the path of that below `/ui/`.
///
/// In a usage, `{NAME}` is a value and `[NAME]` an optional argument. A dialog gets the values and the switches as
/// parameters, and a page has them in its path. A label may have a value too, or the key of an assignment.
/// A command with any other flag has no control, because that would do something else.
const COMMANDS: &[(&str, &str, &str)] = &[
    ("app start {app}", "Start", "do/start"),
    ("app stop {app}", "Stop", "do/stop"),
    ("app rm {app} --volumes", "Remove", "do/remove"),
    ("app set {set} -a {app} --force", "Set {set}", "do/settings"),
    ("app unset {unset} -a {app} --force", "Reset {unset}", "do/settings-unset"),
    ("app maintenance off -a {app}", "End maintenance", "do/maintenance-off"),
    ("restart {target}", "Restart", "do/restart"),
    (
        "rollback {app} [release] --point {point} --with-data --with-secrets --discard-edits --force",
        "Roll back",
        "do/rollback",
    ),
    ("rollout abort {app}", "Abort", "do/abort"),
    ("rollout promote {app}", "Promote", "do/promote"),
    ("rollout resume {app}", "Resume", "do/resume"),
    ("config unset {name} -a {app}", "Unset", "do/config-unset"),
    ("secret set {name} -a {app}", "Set the secret", "do/app-secret"),
    ("secret set {name}", "Set the secret", "do/secret-set"),
    ("ingress block add {networks} --for {period} -a {app}", "Block", "do/block-add"),
    ("job task cancel {id}", "Stop the task", "do/task-cancel"),
    ("project restore {project} --id {id} --to {to} --in-place --partial", "Restore", "do/project-restore"),
    ("project update {project}", "Update", "do/project-update"),
    ("project set {project} --host {host}", "Change the project", "do/project-set"),
    ("git repo rm {app}", "Disconnect", "do/repo-disconnect"),
    ("image stack rebuild -a {app}", "Rebuild", "do/stack-rebuild"),
    ("volume rm {volume}", "Delete", "do/volume-remove"),
    ("volume reset {volume}", "Reset", "do/volume-reset"),
    ("volume undelete {volume} --id {id} --replace", "Undelete", "do/undelete"),
    ("backups run [volume]", "Back up", "do/backup-run"),
    ("backups verify [volume]", "Verify", "do/backup-verify"),
    ("backups restore {volume} --id {id} --to {to}", "Restore", "do/restore"),
    ("backups restore --lost {node}", "Restore", "do/restore-lost"),
    ("backups set --store {url} --take-over --accept-data-loss", "Set the store", "do/backup-store"),
    ("db restore {name} --name {new} --keep-name", "Restore", "do/db-restore"),
    ("db detach {name} -a {app}", "Detach", "do/db-detach"),
    ("db password {name}", "Change the password", "do/db-password"),
    ("db rm {name}", "Remove", "do/db-remove"),
    ("node drain {node}", "Drain", "do/drain"),
    ("node leave --node {node}", "Remove", "do/node-leave"),
    ("node rm {node}", "Remove", "do/node-remove"),
    ("operation cancel {id}", "Undo", "do/operation-cancel"),
    ("operation resume {id}", "Resume", "do/operation-resume"),
    ("status {app} --watch", "its page", "apps/{app}"),
    ("why {app}", "its page", "apps/{app}"),
    ("why {app} --since {period}", "its incidents", "apps/{app}?tab=incidents"),
    ("logs {app} --previous", "its logs", "apps/{app}?tab=logs"),
    ("events {app}", "its events", "apps/{app}?tab=events"),
    ("releases {app}", "its deploys", "apps/{app}?tab=releases"),
    ("config show -a {app}", "its variables", "apps/{app}?tab=config"),
    ("config history -a {app}", "its variables", "apps/{app}?tab=config"),
    ("ingress block ls -a {app}", "its blocked clients", "apps/{app}?tab=requests"),
    ("app ls", "Apps", "apps"),
    ("project backups {project}", "its backups", "projects/{project}"),
    ("project show {project}", "its page", "projects/{project}"),
    ("db ls", "Databases", "databases"),
    ("db show {name}", "its page", "databases/{name}"),
    ("db backups {name}", "its backups", "databases/{name}"),
    ("volume ls [owner] --deleted", "Volumes", "volumes"),
    ("backups show [owner]", "Backups", "backups"),
    ("node ls", "Nodes", "nodes"),
    ("operation ls", "Operations", "operations"),
    ("operation show {id}", "Operations", "operations"),
    ("operation watch {id}", "Operations", "operations"),
    ("network dependency ls", "Dependencies", "dependencies"),
];

/// The dialog asks for the confirmation itself.
const IGNORED_FLAG: &str = "--yes";

#[derive(Debug, PartialEq)]
pub(super) struct Link {
    pub label: String,
    /// Empty unless the command names one.
    pub tenant: String,
    /// Such as `do/start` or `apps/shop`.
    pub path: String,
    pub parameters: BTreeMap<String, String>,
}

impl Link {
    /// `None` for a page.
    pub fn action(&self) -> Option<&str> {
        self.path.strip_prefix("do/")
    }
}

pub(super) fn find(command: &str) -> Option<Link> {
    let words = shlex::split(command.strip_prefix("nodectl ")?)?;
    let mut words: Vec<&str> =
        words.iter().map(String::as_str).filter(|word| *word != IGNORED_FLAG).collect();
    let mut tenant = String::new();
    if let Some(index) = words.iter().position(|word| *word == "--tenant") {
        tenant = words.get(index + 1).filter(|name| is_name(name))?.to_string();
        words.drain(index..index + 2);
    }

    COMMANDS.iter().find_map(|&(usage, label, path)| {
        let parameters = read(usage, &words)?;
        let mut path = path.to_owned();
        for (name, value) in parameters.iter().filter(|(_, value)| is_name(value)) {
            path = path.replace(&format!("{{{name}}}"), value);
        }
        let mut label = label.to_owned();
        for (name, value) in &parameters {
            label = label.replace(&format!("{{{name}}}"), value.split('=').next().unwrap_or_default());
        }
        (!path.contains('{')).then(|| Link { label, tenant: tenant.clone(), path, parameters })
    })
}

/// The values in `words`, if they have the form of `usage`.
fn read(usage: &str, words: &[&str]) -> Option<BTreeMap<String, String>> {
    let usage: Vec<&str> = usage.split(' ').collect();
    let subcommand = usage.iter().take_while(|word| word.starts_with(char::is_alphabetic)).count();
    let arguments = usage[subcommand..].iter().take_while(|word| !word.starts_with('-'));
    let mut arguments = arguments.map(|word| (name_in(word), word.starts_with('{')));

    let mut values = BTreeMap::new();
    let mut words = words.strip_prefix(&usage[..subcommand])?.iter();
    while let Some(&word) = words.next() {
        if !word.starts_with('-') {
            if is_placeholder(word) {
                return None;
            }
            values.insert(arguments.next()?.0.to_owned(), word.to_owned());
            continue;
        }

        let position = usage.iter().position(|known| *known == word)?;
        match usage.get(position + 1).filter(|next| next.starts_with('{')) {
            None => {
                values.insert(field_name(word), "on".to_owned());
            }
            Some(name) => {
                let value = words.next().filter(|value| !is_placeholder(value));
                values.extend(value.map(|value| (name_in(name).to_owned(), (*value).to_owned())));
            }
        }
    }

    // The CLI would take the app from a manifest.
    let lacks_app = usage.contains(&"-a") && !values.contains_key("app");
    (!lacks_app && !arguments.any(|(_, is_required)| is_required)).then_some(values)
}

fn name_in(word: &str) -> &str {
    word.trim_matches(['{', '}', '[', ']'])
}

/// A word that the reader has to replace. Others in capitals are the names of variables.
fn is_placeholder(word: &str) -> bool {
    ["APP", "HOST", "NAME", "NEW", "NODE", "STORE"].contains(&word) || word.ends_with("=VALUE")
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(command: &str) -> Option<String> {
        let link = find(command)?;
        let parameters = link.parameters.iter().map(|(name, value)| format!(" {name}={value}"));
        Some(format!("{}/{}{}", link.tenant, link.path, String::from_iter(parameters)))
    }

    #[test]
    fn a_command_becomes_a_dialog_with_its_values() {
        for (command, expected) in [
            (
                "nodectl volume undelete shop/data.1 --id 7 --replace",
                "/do/undelete id=7 replace=on volume=shop/data.1",
            ),
            (
                "nodectl --tenant hr rollback shop v3 --with-data",
                "hr/do/rollback app=shop release=v3 with_data=on",
            ),
            ("nodectl backups restore shop/data.1 --id ab --yes", "/do/restore id=ab volume=shop/data.1"),
            ("nodectl db restore main --name NEW", "/do/db-restore name=main"),
            ("nodectl secret set KEY -a shop", "/do/app-secret app=shop name=KEY"),
            ("nodectl secret set key", "/do/secret-set name=key"),
            ("nodectl releases shop", "/apps/shop?tab=releases app=shop"),
        ] {
            assert_eq!(target(command).as_deref(), Some(expected));
        }
    }

    #[test]
    fn the_button_for_a_setting_names_its_key() {
        assert_eq!(find("nodectl app set -a shop web.disposable=true").unwrap().label, "Set web.disposable");
    }

    #[test]
    fn a_command_that_no_control_does_exactly_has_none() {
        for command in [
            "nodectl volume rm shop/data.1 --purge",
            "nodectl volume rm",
            "nodectl volume rm a b",
            "nodectl node rm NODE",
            "nodectl config unset KEY",
            "nodectl status ../logout",
            "nodectl --tenant ../x app ls",
            "nodectl cluster recover",
            "ufw allow 53/udp",
        ] {
            assert_eq!(target(command), None, "{command}");
        }
    }

    #[test]
    fn every_dialog_in_the_table_exists() {
        let actions = crate::actions::names();
        for name in COMMANDS.iter().filter_map(|(_, _, path)| path.strip_prefix("do/")) {
            assert!(actions.contains(&name), "{name}");
        }
    }
}
