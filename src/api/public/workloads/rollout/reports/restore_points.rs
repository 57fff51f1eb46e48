//! Restore points in replies: the list of releases, a deploy and its plan, and the notes of a plain rollback.

use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::copies::program;
use nodectl_model::app::{Deployment, Release};
use nodectl_model::backup::restore_point::{Missing, Occasion};
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_proto::v1;

/// The point before the latest run of the release's command.
pub(crate) fn view(state: &ClusterState, release: &Release) -> Option<v1::RestorePointView> {
    let runs =
        state.deployments_of(&release.app).filter(|it| it.release == release.number && it.command.is_some());
    let point = state.point_before_command(runs.last()?)?;
    let problem = match point.content {
        Ok(_) => String::new(),
        Err(Missing::NoData) => return None,
        Err(_) if point.release.is_none() => return None,
        Err(missing) => missing.to_string(),
    };
    Some(v1::RestorePointView { id: point.id, at_ms: point.at_ms, release: point.release, problem })
}

/// Says that a release command has no point, as soon as that is known. A first deploy has no release to return to.
pub(in crate::public::workloads) fn warning(state: &ClusterState, deployment: &Deployment) -> Option<String> {
    deployment.previous?;
    let missing = state.missing_restore_point(deployment).filter(|missing| *missing != Missing::NoData)?;
    Some(format!(
        "there is no restore point before {}: {missing}",
        Occasion::ReleaseCommand(deployment.release.0)
    ))
}

/// As [`warning`], for a plan. `after` is the state just after its deploy's command.
pub(in crate::public::workloads) fn forecast(after: &ClusterState, app: &AppKey) -> Option<String> {
    let deployment = after.deployments.get(&(app.clone(), after.app(app)?.deployment?))?;
    Some(Finding::warning(app, warning(after, deployment)?).to_note())
}

/// For a rollback to `release` that leaves the data as it is.
pub(crate) fn rollback_warning(
    state: &ClusterState,
    app: &AppKey,
    release: ReleaseNumber,
) -> Option<Finding> {
    let point = state.point_after(app, release)?;
    let risk = match point.occasion {
        Occasion::ReleaseCommand(_) => "newer",
        Occasion::DataRollback => "older",
    };
    let command = format!("{} rollback {} v{release} --with-data", program(app), app.app);
    let advice = match point.content {
        Ok(_) => format!("to return the data to {} too: {command}", format_time(point.at_ms, "UTC")),
        Err(missing) => format!("`{command}` has no restore point to return to: {missing}"),
    };
    let text = format!(
        "the schema may be {risk} than v{release} expects, since {} followed it; {advice}",
        point.occasion
    );
    Some(Finding::warning(app, text).with_code(code::ROLLBACK))
}
