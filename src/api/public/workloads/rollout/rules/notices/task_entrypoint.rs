//! Tells a deploy that its tasks run without the image's entrypoint. `model::task::access` has the rules.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;
use nodectl_model::manifest::PROCESS_OF_RELEASE;
use nodectl_project::launcher;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let spec = &input.declared;
    let entrypoint = &input.image.entrypoint;
    let command =
        spec.release_command().filter(|(name, _)| name.as_str() == PROCESS_OF_RELEASE).map(|(_, it)| it);
    let mut tasks = spec.jobs.iter().map(|job| &job.process).chain(command);
    let is_skipped = spec.metadata.tasks_mount_volumes
        && !entrypoint.is_empty()
        && launcher::of_entrypoint(entrypoint).is_none()
        && tasks.any(|task| task.container.entrypoint.is_none() && !task.container.skips_volumes);
    if !is_skipped {
        return Vec::new();
    }

    let text = format!(
        "tasks that mount a volume skip the image's entrypoint; a task's entrypoint = {entrypoint:?} runs it"
    );
    vec![Finding::note(candidate.key, text)]
}
