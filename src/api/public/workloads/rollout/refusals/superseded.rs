//! Refuses the deploy of a slow build once the app has been given newer code.
//!
//! Code is as old as the start of the build that it came from, or else as its deploy. Changes of config,
//! restarts and rebuilds on a newer stack bring no code, and so do not count.

use nodectl_model::ClusterState;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::command::Rejection;
use nodectl_model::ids::{AppKey, Digest};
use nodectl_model::task::Kind;

struct Build<'a> {
    image: &'a str,
    started_at_ms: u64,
    finished_at_ms: u64,
}

struct Deploy<'a> {
    image: &'a str,
    started_at_ms: u64,
    release: u64,
    has_failed: bool,
}

/// Checks that no code newer than the latest build of `image` has been deployed to `app`.
pub(in crate::public::workloads) fn check(
    state: &ClusterState,
    app: &AppKey,
    image: &Digest,
) -> Result<(), Rejection> {
    let tasks = state.tasks();
    let builds = tasks.iter().filter(|task| task.kind == Kind::Build && task.tenant == app.tenant.as_str());
    let builds = builds.filter_map(|task| {
        Some(Build {
            image: &task.image,
            started_at_ms: task.created_at_ms,
            finished_at_ms: task.finished_at_ms?,
        })
    });
    let deploys = state.deployments_of(app).filter_map(|deployment| {
        let release = state.release(app, deployment.release)?;
        let original = release.spec.provenance.as_ref().and_then(|it| it.rebuilt_from.as_ref());
        Some(Deploy {
            image: original.unwrap_or(&release.image).as_str(),
            started_at_ms: deployment.started_at.unix_ms,
            release: deployment.release.0,
            has_failed: !matches!(deployment.status, DeploymentStatus::Running | DeploymentStatus::Done),
        })
    });

    match newer_release(&builds.collect::<Vec<_>>(), &deploys.collect::<Vec<_>>(), image.as_str()) {
        None => Ok(()),
        Some(release) => Err(Rejection::Conflict(format!(
            "not deployed: {app} v{release} was deployed during this build, by a command that started \
             later; deploy again to replace it"
        ))),
    }
}

/// `deploys` are in order, oldest first.
fn newer_release(builds: &[Build<'_>], deploys: &[Deploy<'_>], image: &str) -> Option<u64> {
    let own_start_ms =
        builds.iter().filter(|build| build.image == image).map(|build| build.started_at_ms).max()?;
    let is_newer = |(index, deploy): &(usize, &Deploy<'_>)| {
        !deploy.has_failed
            && deploy.image != image
            && code_time_ms(builds, &deploys[..*index], deploy).is_some_and(|time_ms| time_ms > own_start_ms)
    };
    deploys.iter().enumerate().rfind(is_newer).map(|(_, deploy)| deploy.release)
}

/// The time at which the code of a deploy was chosen; `None` if it keeps the app's code.
fn code_time_ms(builds: &[Build<'_>], earlier: &[Deploy<'_>], deploy: &Deploy<'_>) -> Option<u64> {
    let last_use_ms =
        earlier.iter().rfind(|other| other.image == deploy.image).map(|other| other.started_at_ms);
    let is_source = |build: &&Build<'_>| {
        build.image == deploy.image
            && build.finished_at_ms <= deploy.started_at_ms
            && last_use_ms.is_none_or(|time_ms| time_ms < build.finished_at_ms)
    };

    let previous = earlier.iter().rfind(|other| !other.has_failed);
    let changes_image = previous.is_none_or(|previous| previous.image != deploy.image);
    let built_at_ms = builds.iter().filter(is_source).map(|build| build.started_at_ms).max();
    built_at_ms.or(changes_image.then_some(deploy.started_at_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_that_was_chosen_after_the_start_of_a_build_supersedes_it() {
        let build = |image, started_at_ms, finished_at_ms| Build { image, started_at_ms, finished_at_ms };
        let deploy = |image, started_at_ms| Deploy { image, started_at_ms, release: 2, has_failed: false };
        for (case, other_build, during, is_refused) in [
            ("a later build", Some(build("b", 110, 120)), deploy("b", 130), true),
            ("an earlier build", Some(build("b", 90, 120)), deploy("b", 130), false),
            ("a later build of the serving code", Some(build("v2", 110, 120)), deploy("v2", 130), true),
            ("a later build of the same code", Some(build("own", 110, 120)), deploy("own", 130), false),
            ("a failed deploy", None, Deploy { has_failed: true, ..deploy("b", 130) }, false),
            ("an image", None, deploy("b", 130), true),
            ("a rollback", Some(build("v1", 1, 2)), deploy("v1", 130), true),
            ("a config change", Some(build("v2", 11, 12)), deploy("v2", 130), false),
        ] {
            let builds: Vec<_> = other_build.into_iter().chain([build("own", 100, 200)]).collect();
            let deploys = [deploy("v1", 10), deploy("v2", 20), during];
            assert_eq!(newer_release(&builds, &deploys, "own").is_some(), is_refused, "{case}");
        }
    }
}
