//! Remembers which entries of a routing table have changed, so that its reader compares only those.

use nodectl_model::ids::{AppKey, ProcessKey};
use nodectl_model::routes::{RoutingTable, TableDelta};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The entries in which a table may differ from its reader's copy. At first, that is all of them.
///
/// The table's writer and its one reader each have a clone. Both must hold the table's own lock while they use it.
#[derive(Clone, Debug, Default)]
pub struct ChangedEntries(Arc<Mutex<Option<Keys>>>);

#[derive(Debug, Default)]
struct Keys {
    services: BTreeSet<ProcessKey>,
    internal: BTreeSet<AppKey>,
}

impl ChangedEntries {
    /// Records a delta that is about to be applied to `table`.
    pub fn record(&self, table: &RoutingTable, delta: &TableDelta) {
        if !table.keeps_layout(delta) {
            self.record_all();
        } else if let Some(keys) = &mut *self.keys() {
            keys.services.extend(delta.changed.keys().cloned());
            keys.internal.extend(delta.internal_changed.keys().cloned());
        }
    }

    /// Records that the table was replaced.
    pub fn record_all(&self) {
        *self.keys() = None;
    }

    /// Records that the reader's copy now equals the table, except perhaps in `services`.
    pub fn reset_to(&self, services: BTreeSet<ProcessKey>) {
        *self.keys() = Some(Keys { services, internal: BTreeSet::new() });
    }

    /// Returns the same delta as `copy.difference(table)`.
    pub fn difference(&self, copy: &RoutingTable, table: &RoutingTable) -> TableDelta {
        match &*self.keys() {
            None => copy.difference(table),
            Some(keys) => TableDelta {
                base: copy.version,
                version: table.version,
                node: table.node,
                zone: table.zone.clone(),
                subnet: table.subnet,
                changed: differing(&keys.services, &copy.services, &table.services),
                internal_changed: differing(&keys.internal, &copy.internal, &table.internal),
                ..TableDelta::default()
            },
        }
    }

    fn keys(&self) -> MutexGuard<'_, Option<Keys>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn differing<K: Ord + Clone, V: PartialEq + Clone>(
    keys: &BTreeSet<K>,
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    keys.iter()
        .filter_map(|key| new.get_key_value(key))
        .filter(|(key, value)| old.get(*key) != Some(*value))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppName, ProcessName, TenantName};
    use nodectl_model::routes::Service;
    use nodectl_model::routes::internal::Internal;

    fn key(name: &str) -> ProcessKey {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).unwrap() };
        ProcessKey { app, process: ProcessName::new("web").unwrap() }
    }

    #[test]
    fn difference_equals_that_of_the_whole_tables() {
        let edits: [fn(&mut RoutingTable); 6] = [
            |table| table.services.extend([(key("a"), Service::default()), (key("b"), Service::default())]),
            |table| table.internal.extend([(key("a").app, Internal::default())]),
            |table| table.services.get_mut(&key("a")).unwrap().expected = true,
            |table| table.internal.get_mut(&key("a").app).unwrap().callers.declared_only = true,
            |table| table.services.get_mut(&key("a")).unwrap().expected = false,
            |table| table.services.retain(|other, _| *other != key("b")),
        ];

        // Each bit says whether the reader catches up after that edit.
        for reads in 0..1_u32 << edits.len() {
            let changed = ChangedEntries::default();
            let mut table = RoutingTable::default();
            let mut copy = RoutingTable::default();
            for (step, edit) in edits.iter().enumerate() {
                let mut next = table.clone();
                next.version.index += 1;
                edit(&mut next);
                changed.record(&table, &table.difference(&next));
                table = next;

                assert_eq!(changed.difference(&copy, &table), copy.difference(&table), "{reads:b} at {step}");
                if reads & (1 << step) != 0 {
                    copy.clone_from(&table);
                    changed.reset_to(BTreeSet::new());
                }
            }
        }
    }
}
