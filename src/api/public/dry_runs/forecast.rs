//! The effects of a call that come after its reply, such as those of an operation that it stores.
//!
//! A handler reports them here, from the plan that it has decided on. Outside a dry run, nothing is kept.

use nodectl_model::ClusterState;
use nodectl_model::finding::{Finding, Level};
use nodectl_model::ids::AppKey;
use std::cell::RefCell;
use std::collections::BTreeSet;

tokio::task_local! {
    static FORECAST: RefCell<Forecast>;
}

#[derive(Default)]
pub(super) struct Forecast {
    pub effects: Vec<String>,
    pub warnings: Vec<String>,
    /// The apps that the work affects.
    pub apps: BTreeSet<AppKey>,
    /// The state at the end of the work, if the handler has rehearsed it.
    pub state: Option<ClusterState>,
}

/// Runs a handler, and returns its reports too.
pub(super) async fn collect<T>(handler: impl Future<Output = T>) -> (T, Forecast) {
    let collected = async { (handler.await, FORECAST.with(RefCell::take)) };
    FORECAST.scope(RefCell::default(), collected).await
}

/// The sentences are part of the fingerprint, so they must not have a size, the present time or a new id.
pub(crate) fn add_effects(sentences: impl IntoIterator<Item = String>) {
    change(|forecast| forecast.effects.extend(sentences));
}

/// For warnings that the reply lacks. They are no part of the fingerprint.
pub(crate) fn add_warnings(warnings: impl IntoIterator<Item = String>) {
    let prefixed = |text: String| Finding { level: Level::Warning, ..Finding::of_note("", &text) }.to_note();
    change(|forecast| forecast.warnings.extend(warnings.into_iter().map(prefixed)));
}

/// As [`add_warnings`], for the findings that are more than notes.
pub(crate) fn add_findings(findings: &[Finding]) {
    add_warnings(findings.iter().filter(|finding| finding.level > Level::Note).map(Finding::sentence));
}

/// A deploy or a restore of one of these apps changes the fingerprint.
pub(crate) fn depend_on(apps: impl IntoIterator<Item = AppKey>) {
    change(|forecast| forecast.apps.extend(apps));
}

/// The dry run describes `state`, instead of the state at the time of the reply.
pub(crate) fn expect_state(state: &ClusterState) {
    change(|forecast| forecast.state = Some(state.clone()));
}

fn change(update: impl FnOnce(&mut Forecast)) {
    let _ = FORECAST.try_with(|forecast| update(&mut forecast.borrow_mut()));
}
