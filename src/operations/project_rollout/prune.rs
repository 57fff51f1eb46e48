//! Removes the services and the secrets that a deployed project no longer has.

use super::{Effect, precedence};
use crate::Error;
use crate::attempt::{Attempt, Progress, waiting};
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::operation::project_rollout::Deploy;
use std::time::Duration;

/// A removal waits for a node that is down, which must not hold up the project's next deploy.
const REMOVAL_WAIT: Duration = Duration::from_mins(2);

/// No failure blocks the operation, since the next deploy repeats this step.
pub(super) fn next(attempt: &mut Attempt, deploy: &Deploy) -> Result<Progress, Error> {
    let orphans: Vec<AppKey> = deploy.orphans.iter().map(|app| attempt.operation.app_key(app)).collect();
    let mut failure = None;
    for key in &orphans {
        if attempt.state.app(key).is_none_or(|app| app.removing) {
            continue;
        }
        if attempt.state.is_overridden(&attempt.operation, key)
            || precedence::has_changed(&attempt.state, deploy, key)
        {
            attempt.operation.note(format!(
                "warning: kept {key}, because it was deployed or stopped after this deploy began"
            ));
            continue;
        }

        let removal = Action::RemoveApp { app: key.clone(), volumes: false };
        // One orphan may depend on another, so each removal is followed by a new pass.
        match attempt.rehearse(vec![removal]).and_then(|()| attempt.perform(Effect::Remove(key.clone()))) {
            Ok(()) => return Ok(Progress::Continue),
            Err(error @ Error::Unavailable(_)) => return Err(error),
            Err(error) => {
                failure = Some(format!("the services are deployed, but {key} was not removed: {error}"))
            }
        }
    }

    let leaving = orphans.iter().find(|key| attempt.state.app(key).is_some_and(|app| app.removing));
    if let Some(key) = leaving.filter(|_| attempt.elapsed() < REMOVAL_WAIT) {
        return waiting(format!("removing {key}"));
    }
    for key in orphans.iter().filter(|key| attempt.state.app(key).is_none_or(|app| app.removing)) {
        let volumes = if attempt.state.volumes_of(key).next().is_some() { "; its volumes stay" } else { "" };
        attempt.operation.note(format!("removed {key}{volumes}"));
    }
    if let Some(cause) = failure {
        attempt.operation.fail_at_end(&cause);
    }

    if deploy.has_record
        && let Err(error) = attempt.perform(Effect::PruneSecrets)
    {
        attempt.operation.note(format!("warning: could not remove the project's unused secrets: {error}"));
    }
    Ok(Progress::Done)
}
