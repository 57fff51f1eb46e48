//! Rules for the results of jobs, uptests and restore drills.

use super::cluster::{OUTAGE_WINDOW, Outages};
use super::{Inputs, Observation};
use crate::alert::records::Alert;
use nodectl_model::app::alert::{DRILL_FAILED, JOB_FAILED, JOB_LATE, UPTEST_FAILED};
use std::collections::BTreeMap;

/// A job that keeps failing is one alert, so its notifications back off.
pub(super) fn jobs(inputs: &Inputs<'_>, outages: &Outages, found: &mut Vec<Observation>) {
    for problem in inputs.state.job_problems(inputs.now) {
        if inputs.state.app(&problem.app).is_none_or(|app| app.stopped || app.removing) {
            continue;
        }
        let subject = format!("{}/{}", problem.app, problem.job);
        let (rule, state) = if problem.is_late { (JOB_LATE, "is late") } else { (JOB_FAILED, "failed") };
        let alert = Alert::new(rule, Some(&problem.app), &subject, &format!("job {subject} {state}"));
        let covered_by =
            outages.covering(inputs, &alert.id).or_else(|| outages.recent(inputs.now, OUTAGE_WINDOW));
        found.push(Alert { covered_by, ..alert.with_details(&problem.message) }.into());
    }
}

/// One alert for each process.
pub(super) fn uptests(inputs: &Inputs<'_>, found: &mut Vec<Observation>) {
    let mut by_process = BTreeMap::new();
    for failure in inputs.state.uptest_failures() {
        let process = failure.target.rsplit_once('.').map_or(failure.target.as_str(), |(process, _)| process);
        let reports: &mut Vec<String> =
            by_process.entry((failure.app.clone(), process.to_owned())).or_default();
        reports.push(format!("{} on {}: {}", failure.test, failure.target, failure.output));
    }

    for ((app, subject), reports) in by_process {
        let alert = Alert::new(UPTEST_FAILED, Some(&app), &subject, &format!("{subject} fails its uptests"));
        found.push(alert.critical(true).with_details(&reports.join("\n")).into());
    }
}

/// One alert for each instance whose backups did not come back to life.
pub(super) fn drills(inputs: &Inputs<'_>, found: &mut Vec<Observation>) {
    for (target, problem) in inputs.state.drill_problems() {
        let (app, subject) = (&target.release.app, target.name());
        let alert =
            Alert::new(DRILL_FAILED, Some(app), &subject, &format!("the restore drill of {subject} failed"));
        found.push(alert.with_details(&problem).into());
    }
}
