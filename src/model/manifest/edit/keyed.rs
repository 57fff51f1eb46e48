//! A manifest in which every setting has a stable path: its lists of routes, services, jobs, volumes and sidecars are
//! tables, keyed by the names of their elements. [`Keyed::differences`] and [`Keyed::put`] are inverses.

use crate::app::AppSpec;
use crate::app::edit::Edit;
use crate::ids::AppName;
use crate::manifest::export::document::{Table, Value};
use crate::manifest::export::flat::element_name;
use crate::manifest::export::write;

/// The top-level tables whose entries are added and removed as a whole.
const COLLECTIONS: [&str; 4] = ["process", "route", "tcp", "job"];
/// Tables that only group independent keys, so that an absent one equals an empty one.
#[rustfmt::skip]
const GROUPS: [&str; 16] = [
    "env", "publish", "volumes", "deploy", "canary", "network", "alerts", "health", "stop", "where", "cluster",
    "prefer", "max_per", "request_headers", "response_headers", "sidecar",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Keyed(Table);

impl Keyed {
    /// Leaves out the keys that name images, which the caller supplies.
    pub fn new(app: &AppName, spec: &AppSpec, is_static_site: bool) -> Self {
        let mut top = write(app, "", spec, is_static_site);
        top.remove("image");
        top.remove("stored_files");

        for list in ["route", "tcp", "job"] {
            key_list(&mut top, list);
        }
        for owner in processes_and_jobs(&mut top) {
            key_list(owner, "volumes");
            key_list(owner, "sidecar");
        }
        Self(top)
    }

    /// The manifest's text.
    pub fn into_text(self) -> String {
        let mut top = self.0;
        for owner in processes_and_jobs(&mut top) {
            unkey_list(owner, "volumes");
            unkey_list(owner, "sidecar");
        }
        for list in ["route", "tcp", "job"] {
            unkey_list(&mut top, list);
        }
        top.to_string()
    }

    /// The value at `path`, as TOML.
    pub fn get(&self, path: &[String]) -> Option<String> {
        let (last, parents) = path.split_last()?;
        let table = parents.iter().try_fold(&self.0, |table, key| table.get(key)?.as_table())?;
        table.get(last).map(ToString::to_string)
    }

    /// Sets or removes a value. Returns false if the process, route or other table that has it is absent.
    pub fn put(&mut self, path: &[String], value: Option<&str>) -> bool {
        let mut top = self.0.clone();
        let is_done = put_in(&mut top, path, 0, value.and_then(Value::parse));
        if is_done {
            self.0 = top;
        }
        is_done
    }

    /// The edits that turn this manifest into `after`, in its order.
    pub fn differences(&self, after: &Keyed) -> Vec<Edit> {
        let mut edits = Vec::new();
        compare(&self.0, &after.0, &[], &mut edits);
        edits
    }

    /// Every setting, down to single keys, each as an edit that adds it.
    pub fn settings(&self) -> Vec<Edit> {
        let mut empty = Table::default();
        if let Some(processes) = self.0.get("process").and_then(Value::as_table) {
            let bare: Table = processes.0.iter().map(|(name, _)| (name, Table::default())).collect();
            empty.put("process", bare);
        }
        Keyed(empty).differences(self)
    }
}

/// The host in the key of a route.
pub(super) fn host_of(route: &str) -> &str {
    route.split('/').next().unwrap_or_default()
}

fn is_group(path: &[String]) -> bool {
    match path {
        [only] if COLLECTIONS.contains(&only.as_str()) => true,
        // A process or a variable may have any name.
        [first, _] if COLLECTIONS.contains(&first.as_str()) => false,
        [_, _, list, _] if list == "sidecar" => false,
        _ => !super::path::is_variable(path) && path.last().is_some_and(|key| GROUPS.contains(&key.as_str())),
    }
}

fn compare(before: &Table, after: &Table, parent: &[String], edits: &mut Vec<Edit>) {
    let removed = before.0.iter().filter(|(key, _)| after.get(key).is_none());
    for (key, _) in after.0.iter().chain(removed) {
        let (old, new) = (before.get(key), after.get(key));
        if old == new {
            continue;
        }

        let (path, empty) = ([parent, std::slice::from_ref(key)].concat(), Table::default());
        let absent = is_group(&path).then_some(&empty);
        match old.map_or(absent, Value::as_table).zip(new.map_or(absent, Value::as_table)) {
            Some((old, new)) if !super::path::is_variable(&path) => compare(old, new, &path, edits),
            _ => {
                let (original, value) = (old.map(ToString::to_string), new.map(ToString::to_string));
                edits.push(Edit { path, original, value });
            }
        }
    }
}

/// `table` is at `path[..depth]`.
fn put_in(table: &mut Table, path: &[String], depth: usize, value: Option<Value>) -> bool {
    let Some(key) = path.get(depth) else { return false };
    if depth + 1 == path.len() {
        match value {
            Some(value) => table.put(key, value),
            None => _ = table.remove(key),
        }
        return true;
    }

    let is_optional = is_group(&path[..=depth]);
    if table.get(key).is_none() && !is_optional {
        return false;
    }
    let Value::Table(inner) = table.entry(key, Table::default().into()) else { return false };
    let is_done = put_in(inner, path, depth + 1, value);
    if is_optional && inner.0.is_empty() {
        table.remove(key);
    }
    is_done
}

fn processes_and_jobs(top: &mut Table) -> impl Iterator<Item = &mut Table> {
    fn table(value: &mut Value) -> Option<&mut Table> {
        match value {
            Value::Table(table) => Some(table),
            _ => None,
        }
    }

    let kinds = top.0.iter_mut().filter(|(key, _)| key == "process" || key == "job");
    let owners = kinds.filter_map(|(_, value)| table(value)).flat_map(|owners| &mut owners.0);
    owners.filter_map(|(_, value)| table(value))
}

fn key_list(parent: &mut Table, list: &str) {
    let Some(Value::List(items)) = parent.get(list) else { return };
    let mut keyed = Table::default();
    for item in items {
        // Routes with conditions can share a host and a path.
        let name = element_name(list, item);
        let numbered = (2..=items.len()).map(|number| format!("{name}#{number}"));
        let free = std::iter::once(name.clone()).chain(numbered).find(|key| keyed.get(key).is_none());
        keyed.put(&free.unwrap_or_default(), item.clone());
    }
    parent.put(list, keyed);
}

fn unkey_list(parent: &mut Table, list: &str) {
    let Some(Value::Table(keyed)) = parent.get(list) else { return };
    let items = keyed.0.iter().map(|(_, item)| item.clone()).collect();
    parent.put(list, Value::List(items));
}
