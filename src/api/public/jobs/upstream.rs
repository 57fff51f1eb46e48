//! Checks a deploy's `after` entries against the tenant's other apps.

use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::job::upstream::{JobGraph, Problem};
use nodectl_model::ids::{AppKey, AppName};

/// Returns warnings about the jobs of other apps that the deploy leaves without their upstream job. `pending` are
/// the apps that a plan assumes to be deployed first.
///
/// # Errors
/// An entry names a job that is unknown or hidden from the caller, forms a cycle, or cannot share due times.
pub(crate) fn check_deploy(
    state: &ClusterState,
    app: &AppKey,
    spec: &AppSpec,
    pending: &[String],
) -> Result<Vec<String>, Fault> {
    let current = state.newest_jobs(&app.tenant, &app.app);
    let graph = JobGraph(|name: &AppName| {
        if *name == app.app {
            return Some(&spec.jobs[..]);
        }
        (!pending.iter().any(|other| other == name.as_str())).then(|| state.newest_jobs(&app.tenant, name))
    });

    let mut warnings = orphaned_jobs(state, app, spec);
    for job in spec.jobs.iter().filter(|job| !job.after.is_empty()) {
        // A job's messages tell of its upstream jobs. Entries that were accepted before stay, so that the app's own
        // token can deploy it again.
        let before = current.iter().find(|old| old.name == job.name).map_or(&[][..], |old| &old.after[..]);
        for entry in job.after.iter().filter(|entry| !before.contains(entry)) {
            let owner = AppKey { tenant: app.tenant.clone(), app: entry.app_or(&app.app).clone() };
            if !auth::sees_app(&owner) {
                let name = &job.name;
                return Err(Fault::Denied(format!(
                    "job {name} cannot run after {entry}: you have no role for app {owner}"
                )));
            }
        }

        let Err(problem) = graph.check(&app.app, job) else { continue };
        let message = format!("\"after\" of job {} {problem}", job.name);
        match &problem {
            Problem::Cycle(_) => return Err(Fault::Conflict(message)),
            // Another app has changed, which must not block a fix to this one.
            _ if before == job.after && is_about_other_app(&problem, &app.app) => {
                warnings.push(format!("warning: {message}"));
            }
            // As a conflict, so that `apply` tries again after its other apps.
            _ => return Err(Fault::Conflict(message)),
        }
    }

    Ok(warnings)
}

fn is_about_other_app(problem: &Problem, own: &AppName) -> bool {
    !matches!(problem, Problem::Unknown { upstream, .. } if upstream.app_or(own) == own)
}

fn orphaned_jobs(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Vec<String> {
    let current = state.newest_jobs(&app.tenant, &app.app).iter().map(|job| &job.name);
    let removed: Vec<_> = current.filter(|name| spec.jobs.iter().all(|job| job.name != **name)).collect();
    if removed.is_empty() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for other in state.apps_of(&app.tenant).filter(|other| other.key != *app) {
        for job in state.newest_jobs(&app.tenant, &other.key.app) {
            let lost =
                job.after.iter().filter(|it| it.app.as_ref() == Some(&app.app) && removed.contains(&&it.job));
            warnings.extend(lost.map(|entry| {
                let subject = if auth::sees_app(&other.key) {
                    format!("job {}/{}", other.key, job.name)
                } else {
                    "a job of another app".into()
                };
                format!("warning: this removes job {}, but {subject} runs after it", entry.job)
            }));
        }
    }

    warnings
}
