//! Finds the instances that had to be killed at a stop. Their records are gone, so only the events tell.

use crate::View;
use nodectl_model::event::EventKind;
use nodectl_model::ids::AppKey;
use nodectl_model::reason::KILLED_AFTER_GRACE;
use nodectl_model::time::Timestamp;

/// Names the app's first such instance since that time.
pub(in crate::public::workloads) fn warning(view: &View, app: &AppKey, since: Timestamp) -> Option<String> {
    let mut own = view.events.iter().filter(|event| {
        event.kind == EventKind::InstancePhase && event.at >= since && event.app.as_ref() == Some(app)
    });
    own.find_map(|event| {
        let (_, rest) = event.message.split_once(KILLED_AFTER_GRACE)?;
        Some(format!("an earlier {} was {KILLED_AFTER_GRACE}{rest}", event.target))
    })
}

/// As [`warning`], since the end of the app's last deployment.
pub(in crate::public::workloads) fn since_last_deploy(view: &View, app: &AppKey) -> Option<String> {
    let finished_at = view.state.deployments_of(app).last()?.finished_at?;
    warning(view, app, finished_at)
}
