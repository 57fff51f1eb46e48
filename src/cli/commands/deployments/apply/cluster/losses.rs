//! Finds what a run takes away only because the directory lacks something. Pure.
//!
//! A removed value is shown apart from the other changes. A loss of data has to be written in the file.

use super::compare::Change;
use super::description::Database;
use super::file::{ClusterFile, Errors};
use super::observe::Observed;
use crate::commands::deployments::apply::order::ManifestFile;
use nodectl_model::finding::{Finding, code};
use nodectl_model::manifest::ManifestError;
use serde::Serialize;

/// A value that is removed, or that returns to its default.
#[derive(Serialize)]
pub struct Removal {
    /// Such as `ingress.dashboard_host`.
    pub name: String,
    /// Empty for a part of an app.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub before: String,
    /// Its key in the cluster file; empty for a part of an app.
    #[serde(skip)]
    pub path: Vec<String>,
}

pub fn removals(file: &ClusterFile, changes: &[Change]) -> Vec<Removal> {
    let mut found = Vec::new();
    for change in changes {
        for difference in &change.differences {
            let Some(before) = difference.before.clone() else { continue };
            let key = difference.key.as_str();
            let path: Vec<&str> = change.path.iter().map(String::as_str).chain([key]).collect();
            let has_default = matches!(path[..], ["backups", _] | ["receiver", _, "interval"]);
            if difference.after.is_none() || (has_default && !file.has(&path)) {
                let path: Vec<String> = path.into_iter().map(str::to_owned).collect();
                found.push(Removal { name: path.join("."), before, path });
            }
        }
    }
    found
}

/// A finding for each setting that would return to its default only because the file lacks its key. The variables of a
/// config set are no settings: deleting a line is the way to remove one.
pub fn resets(file: &ClusterFile, changes: &[Change]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Removal { name, before, path } in removals(file, changes) {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        if matches!(path[0], "config" | "app") || file.has(&path) {
            continue;
        }
        let text = format!("{name} is {before}, and would return to its default, because the file lacks it");
        findings.push(
            Finding::warning(&name, text)
                .needing_consent(format!("reset {name}"))
                .with_code(code::RESET_SETTING),
        );
    }
    findings
}

/// An error for each change that would give up data although the file does not say so.
pub fn check(file: &ClusterFile, manifests: &[ManifestFile], observed: &Observed) -> Vec<ManifestError> {
    let mut errors = Errors::of(file);
    let (wanted, actual) = (&file.wanted, &observed.actual);

    let retentions = [actual, wanted].map(|tables| tables.backups.as_ref().and_then(|it| it.retention));
    if let [Some(old), Some(new)] = retentions
        && new.0 < old.0
        && !file.has(&["backups", "retention"])
    {
        let (old, new) = (String::from(old), String::from(new));
        let problem = format!(
            "backups are kept for {old}, and the default would delete new ones after {new}: write retention = \"{old}\" \
             or retention = \"{new}\""
        );
        errors.add(&["backups", "retention"], problem);
    }

    let is_dropped = |name: &str| file.variants().all(|tables| !tables.database.contains_key(name));
    for new in wanted.database.iter().filter(|(name, _)| !actual.database.contains_key(*name)) {
        let former =
            actual.database.iter().filter(|(name, old)| is_dropped(name) && old.engine == new.1.engine);
        for old in former {
            if let Some(app) = moved_app(old, new, manifests, observed) {
                let (old, new) = (old.0, new.0);
                let problem = format!(
                    "this would move app {app} from database {old} to an empty one: keep the name {old}, or first copy \
                     its data to {new}, as with `nodectl db fork {old} {new}`; to start empty, keep [database.{old}] too"
                );
                errors.add(&["database", new], problem);
            }
        }
    }
    errors.found
}

/// An app that would get the database `new` in place of `old`.
fn moved_app<'a>(
    (old_name, old): (&String, &'a Database),
    (new_name, new): (&String, &Database),
    manifests: &'a [ManifestFile],
    observed: &Observed,
) -> Option<&'a str> {
    let manifest_of = |app: &str| manifests.iter().find(|it| it.app() == app);
    let new_variable = |app: &str| {
        let mut uses = manifest_of(app).into_iter().flat_map(|it| &it.manifest().spec.network.databases);
        let named = uses.find(|it| it.database.as_str() == new_name);
        let named = named.map(|it| it.variable.as_deref().unwrap_or(new.engine.variable()));
        named.or(new.attach.get(app).map(String::as_str)).map(str::to_owned)
    };
    if let Some((app, _)) =
        old.attach.iter().find(|(app, variable)| new_variable(app).as_ref() == Some(variable))
    {
        return Some(app);
    }

    let names = |manifest: &ManifestFile, database: &str| {
        manifest.manifest().spec.network.databases.iter().any(|it| it.database.as_str() == database)
            || manifest.local_dependencies(Some(&observed.tenant)).contains(&database)
    };
    let mut users = observed.database_users.get(old_name)?.iter().filter_map(|app| manifest_of(app));
    let moves = |it: &&ManifestFile| {
        !names(it, old_name) && (names(it, new_name) || new.attach.contains_key(it.app()))
    };
    users.find(moves).map(ManifestFile::app)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::deployments::apply::cluster::compare::changes;
    use std::collections::BTreeMap;

    fn read(text: &str) -> ClusterFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        ClusterFile::read(file.path()).unwrap()
    }

    fn cluster(text: &str) -> Observed {
        let database_users = [("main".to_owned(), vec!["shop".to_owned()])].into();
        Observed { actual: read(text).wanted, database_users, ..Observed::default() }
    }

    #[test]
    fn built_in_store_has_its_own_default_retention() {
        let backups = |text: &str| read(text).wanted.backups.unwrap();

        assert_eq!(backups("backups.store = 'built-in'").retention.map(String::from).as_deref(), Some("7d"));
        assert!(backups("backups.store = 'built-in'").is_implied());
        assert!(!backups("backups = { store = 'built-in', schedule = 'hourly' }").is_implied());
        assert!(!backups("backups = { store = '/a', retention = '7d' }").is_implied());
    }

    #[test]
    fn shorter_retention_must_be_written() {
        let observed = cluster("backups = { store = '/a', retention = '365d' }");
        let errors = check(&read("backups.store = '/a'"), &[], &observed);
        assert!(errors[0].message.contains("write retention = \"365d\""), "{errors:?}");
        assert!(check(&read("backups = { store = '/a', retention = '30d' }"), &[], &observed).is_empty());
    }

    #[test]
    fn only_values_that_the_file_lacks_are_removals() {
        let observed = cluster(
            "backups = { store = '/a', schedule = 'hourly', retention = '9d' }\n\
             ingress = { domain = 'a.test', dashboard_host = 'ui.test' }",
        );
        let file = read("backups = { store = '/a', retention = '8d' }\ningress.domain = 'b.test'");
        let found = removals(&file, &changes(&file, &observed, &BTreeMap::new(), false).unwrap());
        let names: Vec<&str> = found.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(names, ["backups.schedule", "ingress.dashboard_host"]);
    }

    #[test]
    fn reset_of_a_setting_needs_consent_unless_the_file_states_it() {
        let observed = cluster(
            "ingress = { domain = 'a.test', trusted_proxies = ['10.0.0.0/8'] }\nconfig.common = { A = '1', B = '2' }",
        );
        let ids = |text: &str| -> Vec<String> {
            let file = read(text);
            resets(&file, &changes(&file, &observed, &BTreeMap::new(), false).unwrap())
                .iter()
                .map(Finding::id)
                .collect()
        };

        assert_eq!(ids("ingress.domain = 'a.test'"), ["reset-setting:ingress.trusted_proxies"]);
        assert!(ids("ingress = { domain = 'a.test', trusted_proxies = [] }").is_empty());
        assert!(ids("config.common = { A = '1' }").is_empty());
    }

    #[test]
    fn renamed_database_is_refused() {
        let observed = cluster("database.main = { engine = 'postgres', attach.blog = 'DB' }");
        for (databases, tables, is_refused) in [
            ("'new'", "", true),
            ("'new'", "database.main.engine = 'postgres'", false),
            ("'main'", "", false),
            ("'main'", "database.new.attach.blog = 'DB'", true),
            ("'main'", "database.new.attach.blog = 'SECOND_DB'", false),
        ] {
            let manifest = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&manifest, format!("app = 'shop'\nimage = 'a'\ndatabases = [{databases}]"))
                .unwrap();
            let manifests = [ManifestFile::read(manifest.path()).unwrap()];
            let errors =
                check(&read(&format!("database.new.engine = 'postgres'\n{tables}")), &manifests, &observed);
            assert_eq!(errors.len(), usize::from(is_refused), "{databases} {tables}");
        }
    }
}
