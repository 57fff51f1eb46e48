//! Checks a deploy's `after` entries against the tenant's other apps.

use crate::auth;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::job::upstream::{JobGraph, Problem};
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, AppName};

/// Refuses an entry that names an unknown job, forms a cycle, or cannot share due times. Warns of the jobs of other
/// apps that the deploy leaves without their upstream job.
pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key: app, .. } = *candidate;
    let spec = &input.declared;
    let current = state.newest_jobs(&app.tenant, &app.app);
    let graph = JobGraph(|name: &AppName| {
        if *name == app.app {
            return Some(&spec.jobs[..]);
        }
        (!input.pending.iter().any(|other| other == name.as_str()))
            .then(|| state.newest_jobs(&app.tenant, name))
    });

    let mut findings = orphaned_jobs(state, app, spec);
    for job in spec.jobs.iter().filter(|job| !job.after.is_empty()) {
        let Err(problem) = graph.check(&app.app, job) else { continue };
        let text = format!("\"after\" of job {} {problem}", job.name);
        let is_unchanged = current.iter().any(|old| old.name == job.name && old.after == job.after);

        // Another app has changed, which must not block a fix to this one.
        if is_unchanged && !matches!(problem, Problem::Cycle(_)) && is_about_other_app(&problem, &app.app) {
            findings.push(Finding::warning(&job.name, text));
        } else {
            findings.push(Finding::conflict(&job.name, text));
        }
    }

    findings
}

fn is_about_other_app(problem: &Problem, own: &AppName) -> bool {
    !matches!(problem, Problem::Unknown { upstream, .. } if upstream.app_or(own) == own)
}

fn orphaned_jobs(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Vec<Finding> {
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
                Finding::warning(
                    &entry.job,
                    format!("this removes job {}, but {subject} runs after it", entry.job),
                )
            }));
        }
    }

    warnings
}
