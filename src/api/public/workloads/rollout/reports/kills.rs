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

/// A rolling deploy returns before its old instances have stopped, so the next deploy reports their kill.
pub(in crate::public::workloads) fn note_for_next_deploy(view: &View, app: &AppKey) -> Option<String> {
    let finished_at = view.state.deployments_of(app).last()?.finished_at?;
    warning(view, app, finished_at).map(|text| format!("warning: {text}"))
}
