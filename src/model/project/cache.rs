//! Decides whether proxies may cache the responses of a process.

use crate::app::{App, ProcessSpec, Release};
use crate::routes::cache::SoleRelease;
use crate::state::ClusterState;

/// `None` unless `release` alone serves the app, and `process` runs its image.
pub(super) fn sole_release(
    state: &ClusterState,
    app: &App,
    release: &Release,
    process: &ProcessSpec,
) -> Option<SoleRelease> {
    let is_settled = app.deployment.is_none()
        && app.split.is_none()
        && app.serving == Some(release.number)
        && app.target == app.serving;
    if !is_settled || app.stopped || state.is_host_process(process) {
        return None;
    }

    let watched = state.watched_deployment(&app.key);
    let watched_until = watched.and_then(|it| Some(it.finished_at?.saturating_add(it.watch)));
    Some(SoleRelease {
        number: release.number,
        app_created_unix_ms: app.created_at.unix_ms,
        watched_until_unix_ms: watched_until.map_or(0, |end| end.unix_ms),
        is_self_contained: process.mounts.is_empty()
            && process.container.files.is_empty()
            && process.secret_files.is_empty()
            && process.sidecars.is_empty(),
    })
}
