//! Keeps an app's open periods up to date. They follow from the time alone, so a new leader, or a cluster
//! that was down, needs no record of what it missed.

use super::Planner;
use crate::rollout::stage::Sorted;
use nodectl_model::app::App;
use nodectl_model::command::{ChangeKind, Expect};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Planner<'_, 'a> {
    /// Returns whether the open periods change. The counts follow in the app's next plan.
    pub(super) fn update_periods(&mut self, app: &App, goals: &[Sorted<'a>]) -> bool {
        let now_ms = self.schedule_time.unwrap_or(self.ctx.now).unix_ms;
        let releases = goals.iter().flat_map(|(goal, _)| [goal.place, goal.previous, goal.held]).flatten();
        let windows =
            releases.flat_map(|release| release.spec.processes.values()).flat_map(|spec| &spec.schedule);

        let mut periods = BTreeMap::new();
        for window in windows {
            periods.entry(window.period.to_string()).or_insert_with(|| window.period.status(now_ms));
        }
        if periods.is_empty() && app.open_periods.is_empty() {
            return false;
        }

        let next_ms = periods.values().filter_map(|status| status.until_ms).min();
        if let Some(at_ms) = next_ms.filter(|_| self.schedule_time.is_none()) {
            self.wake_at(app, Timestamp::from_unix_ms(at_ms));
        }

        let open: BTreeSet<String> =
            periods.into_iter().filter(|(_, status)| status.is_open).map(|(name, _)| name).collect();
        let has_changed = app.open_periods != open;
        if has_changed {
            let expects = vec![Expect::App(app.key.clone(), app.modified)];
            self.push(expects, ChangeKind::OpenPeriods { app: app.key.clone(), open });
        }
        has_changed
    }
}
