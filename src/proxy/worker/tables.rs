//! Gives a worker its next table, and carries the state of backends and services over to it.

use super::Worker;
use crate::table::{Replaced, Table};
use crate::tick;
use crate::upstream::backend::{Backend, Key, Way};
use nodectl_model::ids::AppKey;
use nodectl_model::routes::{BackendLocation, RoutingTable};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

impl Worker {
    /// `changed` has the apps that differ from the previous table, unless its layout has changed too.
    pub(super) fn take_table(&self, table: &RoutingTable, changed: Option<&BTreeSet<AppKey>>) {
        let old = self.table.take();
        let is_restored = old.as_ref().is_some_and(|old| old.version.incarnation < table.version.incarnation);
        if is_restored {
            // A restored cluster reuses instance ids.
            self.closed.borrow_mut().clear();
        }

        // The entries that the new table does not take back have left it.
        let replaced = old.as_ref().map(|old| old.replaced_by(changed)).unwrap_or_default();
        let mut backends = self.backends.take();
        let mut states = self.services.take();
        let mut old_backends = HashMap::new();
        let mut old_states = HashMap::new();
        for service in &replaced.services {
            old_backends.extend(service.listed_backends().filter_map(|it| backends.remove_entry(&it.key)));
            old_states.extend(states.remove_entry(&service.key));
        }

        // Backends in a worker's first table get no slow start.
        let knows_others = old.is_some();
        let fresh = Table::build(
            table,
            old.zip(changed).map(|(old, changed)| (Rc::unwrap_or_clone(old), changed)),
            |listed, outside| {
                let key = (listed.instance, listed.attempt);
                let way = match listed.place {
                    BackendLocation::Here(address) => Way::Here(address),
                    BackendLocation::On(node) => Way::There(self.hops.peer(node)),
                };
                if old_backends.get(&key).is_some_and(|old| old.way == way && old.release == listed.release) {
                    backends.extend(old_backends.remove_entry(&key));
                }

                Rc::clone(backends.entry(key).or_insert_with(|| {
                    // Gates apply to this node's instances; other nodes have their own.
                    let is_closed = self.closed.borrow().contains(&key);
                    let backend = Backend::new(listed, way, is_closed, knows_others);
                    Rc::new(backend.with_outside(outside).with_shared_load())
                }))
            },
            |key| {
                let state = old_states.remove(key).unwrap_or_default();
                state.log.backlog.set_owner(key, table.internal.get(&key.app).map_or(0, |app| app.number));
                states.insert(key.clone(), state.clone());
                state
            },
            || self.random(),
        );

        if is_restored {
            states.values().for_each(|state| state.departed.clear());
        } else {
            record_departures(&replaced, &old_backends);
        }
        self.retire(old_backends);
        backends.values().for_each(|backend| backend.set_stale(false));
        self.backends.replace(backends);
        self.services.replace(states);
        if fresh.changes_policy_of(&replaced) {
            self.policy_changed.notify_waiters();
        }

        self.table.replace(Some(Rc::new(fresh)));
        drop(replaced);
        old_states.values().for_each(|gone| gone.queue.give_up());
        self.poll_queues();
        self.table_changed.notify_waiters();
    }

    fn retire(&self, removed: HashMap<Key, Rc<Backend>>) {
        let mut leaving = self.leaving.borrow_mut();
        leaving.retain(|backend| backend.strong_count() > 0);
        for backend in removed.into_values() {
            backend.leave();
            leaving.push(Rc::downgrade(&backend));
        }
    }
}

/// Records the removed instances in their services.
fn record_departures(replaced: &Replaced, removed: &HashMap<Key, Rc<Backend>>) {
    for service in &replaced.services {
        for backend in service.backends.iter() {
            if backend.outside.is_none() && removed.contains_key(&backend.key) {
                service.departed.add(backend, tick::now_ms());
            }
        }
    }
}
