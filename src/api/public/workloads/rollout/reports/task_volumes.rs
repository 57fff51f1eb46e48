//! Tells a deploy that its tasks run without the image's entrypoint. `model::task::access` has the rules.

use nodectl_model::app::AppSpec;
use nodectl_model::manifest::PROCESS_OF_RELEASE;
use nodectl_project::launcher;

/// `None` unless a job or the release command may skip `entrypoint`, the image's.
pub(crate) fn entrypoint_note(spec: &AppSpec, entrypoint: &[String]) -> Option<String> {
    let command =
        spec.release_command().filter(|(name, _)| name.as_str() == PROCESS_OF_RELEASE).map(|(_, it)| it);
    let mut tasks = spec.jobs.iter().map(|job| &job.process).chain(command);
    let is_skipped = spec.metadata.tasks_mount_volumes
        && !entrypoint.is_empty()
        && launcher::of_entrypoint(entrypoint).is_none()
        && tasks.any(|task| task.container.entrypoint.is_none() && !task.container.skips_volumes);
    is_skipped.then(|| {
        format!("tasks that mount a volume skip the image's entrypoint; a task's entrypoint = {entrypoint:?} runs it")
    })
}
