//! The errors that an app's processes are logging at present, for plain `why` and the leader's alert.

use crate::public::logs::ErrorSearch;
use crate::{Api, Fault};
use nodectl_controller::history::log_errors::{LogErrors, runs};
use nodectl_controller::history::{Query, Subject};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use std::time::Duration;
use tokio::time::Instant;

/// An error without a line in this time is over.
const RECENT_MS: u64 = 15 * 60_000;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(3);

impl Api {
    pub(crate) async fn current_log_errors(
        &self,
        state: &ClusterState,
        app: &App,
    ) -> Result<Vec<LogErrors>, Fault> {
        self.current_errors_in(&ErrorSearch::new(self, state), state, app).await
    }

    pub(super) async fn current_errors_in(
        &self,
        search: &ErrorSearch<'_>,
        state: &ClusterState,
        app: &App,
    ) -> Result<Vec<LogErrors>, Fault> {
        let now_ms = self.store.now().unix_ms;
        let range_ms = now_ms.saturating_sub(RECENT_MS)..now_ms;
        let deadline = Instant::now() + SEARCH_TIME_MAX;
        if !search.may_have_errors(&app.key, &runs(state, app, &[]), range_ms.clone(), deadline).await {
            return Ok(Vec::new());
        }

        let journal = Query {
            subject: Subject::of(app),
            from_ms: 0,
            until_ms: u64::MAX,
            resolution: None,
            has_entries: true,
        };
        let entries = self.read_own_history(journal).await?.entries;
        let mut errors = search.find(&app.key, runs(state, app, &entries), range_ms, deadline).await?.errors;
        // Those that the present instances have not repeated ended with a deploy or a restart.
        errors.retain(|errors| {
            let mut instances = state.instances_of(&app.key);
            errors.is_current(now_ms)
                && instances.any(|it| {
                    it.process.as_str() == errors.process && it.created_at.unix_ms <= errors.last_ms
                })
        });
        Ok(errors)
    }
}
