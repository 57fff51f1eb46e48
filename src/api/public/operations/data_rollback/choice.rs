//! Chooses the release and the restore point of a rollback with data. Pure.

use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::backup::restore_point::RestorePoint;
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_proto::v1;

pub(super) fn choose(
    state: &ClusterState,
    app: &App,
    request: &v1::RollbackRequest,
) -> Result<(ReleaseNumber, RestorePoint), Fault> {
    let key = &app.key;
    let named = request.release.map(ReleaseNumber);
    if let Some(number) = named.filter(|number| state.release(key, *number).is_none()) {
        return Err(Fault::NotFound(format!(
            "app {key} has no release v{number}: see `nodectl releases {key}`"
        )));
    }
    if !request.restore_point.is_empty() {
        return by_id(state, key, &request.restore_point, named);
    }

    // After a failed migration or a plain rollback, the right code serves already.
    let serving = app.serving.filter(|serving| state.point_after(key, *serving).is_some());
    let release = named.or(serving).or_else(|| state.code_served_before(key)).ok_or_else(|| {
        Fault::Conflict(format!("app {key} has no previous release: see `nodectl releases {key}`"))
    })?;
    let point = state.point_after(key, release).ok_or_else(|| no_point_after(state, key, release))?;
    Ok((release, point))
}

fn by_id(
    state: &ClusterState,
    app: &AppKey,
    id: &str,
    named: Option<ReleaseNumber>,
) -> Result<(ReleaseNumber, RestorePoint), Fault> {
    let point = state.restore_points(app).into_iter().find(|point| point.id == id).ok_or_else(|| {
        Fault::NotFound(format!("app {app} has no restore point {id:?}: see `nodectl releases {app}`"))
    })?;
    let release = named.or(point.release.map(ReleaseNumber)).ok_or_else(|| {
        Fault::Conflict(format!("no release of {app} served at restore point {id}: name one, such as v1"))
    })?;
    Ok((release, point))
}

fn no_point_after(state: &ClusterState, app: &AppKey, release: ReleaseNumber) -> Fault {
    let is_usable = |point: &RestorePoint| point.content.is_ok() && point.release.is_some();
    let newest = state.restore_points(app).into_iter().rfind(is_usable).map(|point| {
        format!(
            "; to return to before {}, run `nodectl rollback {app} --with-data --point {}`",
            point.occasion, point.id
        )
    });
    Fault::Conflict(format!(
        "nothing was changed, because no release command has followed a rollout of v{release}, so it has no \
         restore point: roll back without --with-data{}",
        newest.unwrap_or_default()
    ))
}
