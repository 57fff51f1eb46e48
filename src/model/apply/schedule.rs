//! Records which periods of an app's scaling schedules are open.

use super::Effects;
use crate::app::App;
use crate::app::autoscale::Autoscaled;
use crate::event::EventKind;
use crate::ids::AppKey;
use crate::state::ClusterState;
use std::collections::BTreeSet;

impl ClusterState {
    pub(super) fn set_open_periods(&mut self, fx: &mut Effects<'_>, key: &AppKey, open: &BTreeSet<String>) {
        let Some(old) = self.app(key).cloned() else {
            fx.refused += 1;
            return;
        };
        let mut app = App { open_periods: open.clone(), ..App::clone(&old) };

        let release = old.serving.or(old.target).and_then(|number| self.release(key, number)).cloned();
        for (name, spec) in release.iter().flat_map(|release| &release.spec.processes) {
            if old.limits(spec) == app.limits(spec) || old.scale.contains_key(name) {
                continue;
            }

            let mut reason = match (app.open_window(spec), old.open_window(spec)) {
                (Some(window), _) => format!("the window {} applies", window.period),
                (None, Some(window)) => format!("the window {} has ended", window.period),
                (None, None) => continue,
            };
            let from = old.count(name, spec);
            if spec.autoscale.is_some() {
                // The autoscaler continues from the present count, so that a lower minimum removes no
                // instance that the load needs.
                let limits = app.limits(spec);
                reason += &format!(", for {limits}");
                let count = from.min(limits.max).max(limits.min);
                app.autoscaled
                    .insert(name.clone(), Autoscaled { count, at: fx.command.at, reason: reason.clone() });
            }

            let message = match app.count(name, spec) {
                to if to == from => format!("stays at {from}: {reason}"),
                to => format!("scaled from {from} to {to}: {reason}"),
            };
            if !app.stopped {
                fx.event(EventKind::Scaled, Some(key), format!("{key}/{name}"), message);
            }
        }

        self.put_app(fx, app);
    }
}
