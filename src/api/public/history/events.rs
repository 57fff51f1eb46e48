//! The events since a time: those in memory, and older ones from the stored history.

use crate::{Api, Fault, View, auth};
use nodectl_controller::history::{Query, RETENTION_MS, Subject};
use nodectl_model::event::Event;
use nodectl_model::ids::{AppName, TenantName};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bounds the memory for a tenant with many apps. The newest are kept.
const EVENTS_MAX: usize = 100_000;

impl Api {
    /// Returns the events, oldest first, and whether some have expired. The caller must still check who may see each.
    pub(crate) async fn events_since(
        &self,
        view: &View,
        tenant: &TenantName,
        only: Option<&AppName>,
        since_ms: u64,
    ) -> Result<(Vec<Arc<Event>>, bool), Fault> {
        let state = &view.state;
        let from_ms = since_ms.max(self.store.now().unix_ms.saturating_sub(RETENTION_MS));
        let mut subjects: Vec<_> = state
            .apps_of(tenant)
            .filter(|app| only.is_none_or(|only| *only == app.key.app) && auth::sees_app(&app.key))
            .map(|app| (Subject::of(app), Some(app.key.clone())))
            .collect();
        subjects.extend(only.is_none().then_some((Subject::Cluster, None)));

        let order = |event: &Event| (event.at, event.index, event.sub);
        let is_of_namesake = |event: &Event| {
            event.app.as_ref().and_then(|key| state.app(key)).is_some_and(|app| event.at < app.created_at)
        };
        let mut events: BTreeMap<_, _> = view
            .events
            .iter()
            .filter(|event| event.at.unix_ms >= since_ms && !is_of_namesake(event))
            .map(|event| (order(event), event.clone()))
            .collect();

        let mut has_gap = since_ms.saturating_add(60_000) < from_ms;
        for (subject, app) in subjects {
            let query = Query { subject, from_ms, until_ms: u64::MAX, resolution: None, has_entries: true };
            let excerpt = match only {
                Some(_) => self.read_history(state, query).await?,
                None => self.read_own_history(query).await?,
            };
            has_gap |= excerpt.truncated_ms.is_some();

            // A stored event replaces the one in memory, because it has the app's current name.
            let stored = excerpt.entries.into_iter().filter_map(|entry| entry.into_event(app.clone()));
            let applied = stored.filter(|event| event.index <= state.index);
            events.extend(applied.map(|event| (order(&event), Arc::new(event))));
            while events.len() > EVENTS_MAX {
                events.pop_first();
                has_gap = true;
            }
        }

        let is_in_memory = !view.events.forgot_after(0, 0)
            || view.events.iter().next().is_some_and(|oldest| oldest.at.unix_ms < since_ms);
        Ok((events.into_values().collect(), has_gap && !is_in_memory))
    }
}
