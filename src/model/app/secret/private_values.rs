//! Tells the values that came from git from the private ones, which came from a command, a form or an env file.
//!
//! A value is private unless a record says that a file stated it: the release's metadata for a manifest's `env` tables,
//! and [`FILE_VARIABLES`] for a config. An export has [`OMITTED`] in place of a private value, and a deploy or `apply`
//! then keeps the present one.

use crate::ClusterState;
use crate::app::AppSpec;
use crate::app::config::{ConfigKey, Origin, Owner};
use crate::app::edit::Edit;
use crate::cluster::records::FILE_VARIABLES;
use crate::cluster::settings::SettingChange;
use crate::ids::ProcessName;
use std::collections::{BTreeMap, BTreeSet};

/// Stands for a value that stays as it is in the cluster.
pub const OMITTED: &str = "(secret value)";

pub(crate) const RECORDS: &str = "file-variables/";
pub(crate) const APP_RECORDS: &str = "file-variables/app/";
pub(crate) const SET_RECORDS: &str = "file-variables/set/";

type Variables = BTreeMap<String, String>;

/// An `env` table of a manifest.
#[derive(Clone, PartialEq, Eq)]
enum Table {
    App,
    Process(ProcessName),
    Job(ProcessName),
    /// Of the process or job.
    Sidecar(Box<Table>, ProcessName),
}

impl AppSpec {
    /// The names in the `env` tables, without those whose value is [`OMITTED`].
    pub fn stated_variables(&self) -> BTreeSet<String> {
        let variables = || self.env_tables().flat_map(|(_, variables)| variables);
        let mut names: BTreeSet<String> = variables().map(|(name, _)| name.clone()).collect();
        for (name, _) in variables().filter(|(_, value)| *value == OMITTED) {
            names.remove(name);
        }
        names
    }

    /// The private values that the release's containers get.
    pub fn private_values(&self) -> impl Iterator<Item = &str> {
        let shared = self.env.iter().filter(move |(name, _)| match self.origin(name) {
            Origin::App | Origin::Set(_) => true,
            Origin::Manifest => self.is_private_in_manifest(name),
            Origin::Dependency(_) => false,
        });
        let of_processes = self.all_processes().flat_map(|process| &process.env);
        let of_processes = of_processes.filter(move |(name, _)| self.is_private_in_manifest(name));
        shared.chain(of_processes).map(|(_, value)| value.as_str())
    }

    /// Replaces the private values of the `env` tables by [`OMITTED`].
    pub fn omit_private_values(&mut self) {
        let mut private = self.stated_variables();
        private.retain(|name| self.is_private_in_manifest(name));
        for (name, value) in self.env_tables_mut().flat_map(|(_, variables)| variables) {
            if private.contains(name) {
                OMITTED.clone_into(value);
            }
        }
    }

    /// Gives each [`OMITTED`] variable its value in `present`, and returns the names of those that have none there.
    pub fn restore_omitted_values(&mut self, present: Option<&AppSpec>) -> BTreeSet<String> {
        let mut missing = BTreeSet::new();
        for (table, variables) in self.env_tables_mut() {
            let same_table = present.and_then(|spec| spec.env_tables().find(|(other, _)| *other == table));
            for (name, value) in variables.iter_mut().filter(|(_, value)| **value == OMITTED) {
                match same_table.as_ref().and_then(|(_, known)| known.get(name)) {
                    Some(known) => value.clone_from(known),
                    None => _ = missing.insert(name.clone()),
                }
            }
        }
        missing
    }

    fn is_private_in_manifest(&self, name: &str) -> bool {
        // An edit that adds a process or a job has the variables within its value.
        let sets_it = |edit: &Edit| {
            edit.path.last().is_some_and(|key| key == name)
                || edit.value.as_ref().is_some_and(|value| value.starts_with('{') && value.contains(name))
        };
        let is_stated =
            self.metadata.file_variables.contains(name) && !self.metadata.edits.iter().any(sets_it);
        !is_stated && !name.starts_with("NODECTL_")
    }

    fn env_tables(&self) -> impl Iterator<Item = (Table, &Variables)> {
        let processes = self.processes.iter().map(|(name, process)| (Table::Process(name.clone()), process));
        let jobs = self.jobs.iter().map(|job| (Table::Job(job.name.clone()), &job.process));

        let mut tables = vec![(Table::App, self.manifest_env())];
        for (table, process) in processes.chain(jobs) {
            for sidecar in &process.sidecars {
                tables.push((
                    Table::Sidecar(Box::new(table.clone()), sidecar.name.clone()),
                    &sidecar.process.env,
                ));
            }
            tables.push((table, &process.env));
        }
        tables.into_iter()
    }

    fn env_tables_mut(&mut self) -> impl Iterator<Item = (Table, &mut Variables)> {
        let shared = self.config.as_mut().map_or(&mut self.env, |config| &mut config.manifest);
        let processes =
            self.processes.iter_mut().map(|(name, process)| (Table::Process(name.clone()), process));
        let jobs = self.jobs.iter_mut().map(|job| (Table::Job(job.name.clone()), &mut job.process));

        let mut tables = vec![(Table::App, shared)];
        for (table, process) in processes.chain(jobs) {
            for sidecar in &mut process.sidecars {
                let own = Table::Sidecar(Box::new(table.clone()), sidecar.name.clone());
                tables.push((own, &mut sidecar.process.env));
            }
            tables.push((table, &mut process.env));
        }
        tables.into_iter()
    }
}

impl ClusterState {
    /// The variables of a config that still have the value which a cluster file gave them.
    pub fn file_variables(&self, key: &ConfigKey) -> BTreeSet<String> {
        let recorded = self.readable(&FILE_VARIABLES, &record_key(key)).unwrap_or_default();
        let values = self.config(key).into_iter().flat_map(|record| &record.values);
        let stated = values.filter(|(name, value)| recorded.contains(&fingerprint(name, value)));
        stated.map(|(name, _)| name.clone()).collect()
    }

    /// Records that a cluster file states the present values of `names`. Any other value makes one private again.
    pub fn record_file_variables(&self, key: &ConfigKey, names: &[String]) -> SettingChange {
        let values = self.config(key).into_iter().flat_map(|record| &record.values);
        let stated = values.filter(|(name, _)| names.contains(name));
        let fingerprints: BTreeSet<String> = stated.map(|(name, value)| fingerprint(name, value)).collect();
        SettingChange::set(record_key(key), serde_json::json!(fingerprints).to_string())
    }
}

fn record_key(key: &ConfigKey) -> String {
    match &key.owner {
        Owner::App(app) => format!("{APP_RECORDS}{}/{app}", key.tenant),
        Owner::Set(set) => format!("{SET_RECORDS}{}/{set}", key.tenant),
    }
}

fn fingerprint(name: &str, value: &str) -> String {
    blake3::hash(format!("{name}={value}").as_bytes()).to_hex()[..16].to_owned()
}
