//! Names the variables that a deploy or a rollback changes, for its audit entry. Its request has only a manifest
//! or a release's number.

use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::audit::AuditEntry;
use nodectl_model::command::Action;
use std::collections::{BTreeMap, BTreeSet};

/// The requests of other methods name their variables themselves.
const METHODS: [&str; 3] = ["Apps/Deploy", "Apps/Rollback", "ProjectRollouts/Start"];
/// As for `config set`: enough for a hundred names.
const DETAIL_BYTES_MAX: usize = 2000;

#[derive(Default)]
struct Changes {
    set: BTreeSet<String>,
    unset: BTreeSet<String>,
}

/// Appends `set NAME… unset NAME…` to the entry's detail, as `config set` has it.
pub(super) fn with_variables(mut entry: AuditEntry, state: &ClusterState, action: &Action) -> AuditEntry {
    if !METHODS.contains(&entry.method.as_str()) {
        return entry;
    }

    let mut changes = Changes::default();
    changes.add_action(state, action);
    for (verb, names) in [("set", changes.set), ("unset", changes.unset)] {
        if !names.is_empty() {
            let names = Vec::from_iter(names).join(" ");
            entry.detail = format!("{} {verb} {names}", entry.detail).trim_start().to_owned();
        }
    }

    if entry.detail.len() > DETAIL_BYTES_MAX {
        entry.detail.truncate(entry.detail.floor_char_boundary(DETAIL_BYTES_MAX - '…'.len_utf8()));
        entry.detail.push('…');
    }
    entry
}

impl Changes {
    fn add_action(&mut self, state: &ClusterState, action: &Action) {
        let (key, new) = match action {
            Action::Deploy { app, spec, .. } => (app, Some(spec)),
            Action::Rollback { app, release, .. } => (app, state.release(app, *release).map(|it| &it.spec)),
            Action::Transaction { steps, .. } => {
                return steps.iter().for_each(|step| self.add_action(state, step));
            }
            _ => return,
        };
        let Some(new) = new else { return };

        match state.app(key).and_then(|app| state.release(key, app.serving?)) {
            Some(serving) => self.add_release(&serving.spec, new),
            None => self.add_release(&AppSpec::default(), new),
        }
    }

    fn add_release(&mut self, old: &AppSpec, new: &AppSpec) {
        self.add_table(Some(&old.env), Some(&new.env));
        self.add_table(Some(&old.secrets), Some(&new.secrets));
        for name in old.processes.keys().chain(new.processes.keys()) {
            let [old, new] = [old, new].map(|spec| spec.processes.get(name));
            self.add_table(old.map(|it| &it.env), new.map(|it| &it.env));
            self.add_table(old.map(|it| &it.secrets), new.map(|it| &it.secrets));
        }
        // A variable that moves to a secret or to a process is still set.
        self.unset.retain(|name| !self.set.contains(name));
    }

    fn add_table<V: PartialEq>(
        &mut self,
        old: Option<&BTreeMap<String, V>>,
        new: Option<&BTreeMap<String, V>>,
    ) {
        for (name, value) in new.into_iter().flatten() {
            if old.and_then(|old| old.get(name)) != Some(value) {
                self.set.insert(name.clone());
            }
        }
        for name in old.into_iter().flat_map(BTreeMap::keys) {
            if !new.is_some_and(|new| new.contains_key(name)) {
                self.unset.insert(name.clone());
            }
        }
    }
}
