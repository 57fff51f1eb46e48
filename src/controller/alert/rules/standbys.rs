//! Rules for standbys that are late, and for the writes that a failover has lost.

use super::{Inputs, Observation};
use crate::alert::records::Alert;
use nodectl_model::app::volume::standby::Phase;
use nodectl_scheduler::standby::{explain, groups};
use std::time::Duration;

pub(super) const LATE: &str = "standby-late";
pub(super) const PROMOTED: &str = "standby-promoted";
/// The time allowed for the first copy.
const FIRST_ROUND: Duration = Duration::from_mins(10);

pub(super) fn evaluate(inputs: &Inputs<'_>, found: &mut Vec<Observation>) {
    let state = inputs.state;
    for standby in state.volume_standbys().filter(|it| matches!(it.phase, Phase::Promoted { .. })) {
        // Each failover has an alert of its own.
        let subject = format!("{}-{:08x}", standby.name(), standby.id >> 32);
        let alert = Alert::new(PROMOTED, Some(&standby.app_key()), &subject, &standby.describe(state));
        found.push(alert.critical(true).into());
    }

    for group in state.apps.keys().flat_map(|app| groups(state, app)) {
        let first = &group.volumes[0];
        let age_max = (group.spec.every * 3)
            .max(Duration::from_mins(1))
            .min(group.spec.max_loss.unwrap_or(Duration::MAX));
        let delay = match state.standby_of(first).and_then(|standby| standby.sealed) {
            Some(sealed) if inputs.now.since(sealed.at) <= age_max => continue,
            Some(_) => Duration::ZERO,
            None => FIRST_ROUND,
        };

        let summary = format!("the standby of {} is late", first.key);
        let alert = Alert::new(LATE, Some(&first.key.app), &first.key.to_string(), &summary);
        found.push(Observation { alert: alert.with_details(&explain(state, &group).join("\n")), delay });
    }
}
