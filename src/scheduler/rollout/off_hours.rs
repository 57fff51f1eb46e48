//! Tries a new release with one instance of each web process that its schedule has turned off. Otherwise the deploy
//! would succeed without running anything, and the release would fail when its window opens. Workers are not tried,
//! because they would do their work outside their hours.

use super::goal::{Goal, Part};
use super::process::Process;
use super::shortfall;
use crate::context::Context;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::ids::ProcessName;
use std::collections::BTreeSet;

/// The goal's processes with those instances. `None` if none is to be tried, or if there is no room.
pub(super) fn with_test_instances<'a>(ctx: &Context<'a>, goal: &Goal<'a>) -> Option<Vec<Process<'a>>> {
    let deployment = goal.deployment?;
    let release = goal.place?;
    let app = goal.app;

    let mut tried: BTreeSet<&ProcessName> = BTreeSet::new();
    for (name, spec) in &release.spec.processes {
        let is_off = !spec.schedule.is_empty() && app.limits(spec).max == 0 && !app.scale.contains_key(name);
        if is_off && release.spec.has_http_route(name) {
            tried.insert(name);
        }
    }
    if tried.is_empty() || !matches!(goal.part, Part::Whole) {
        return None;
    }

    // Nothing new may hold up a return to earlier code.
    let mut history = ctx.state.deployments_of(&app.key);
    let has_served = history.any(|it| it.release == release.number && it.status == DeploymentStatus::Done);
    if has_served || deployment.skips_command {
        return None;
    }

    let processes = Process::classify_with(ctx, goal, &tried);
    let mut tests = processes.iter().filter(|process| tried.contains(process.name));
    let has_room = tests.all(|process| shortfall::fits_eventually(ctx, goal, process));
    has_room.then_some(processes)
}
