//! The effects of a call that come after its reply, such as those of an operation that it stores, and its findings.
//!
//! A handler reports them here, from the plan that it has decided on. Outside a dry run, nothing is kept.

use nodectl_model::ClusterState;
use nodectl_model::finding::{Finding, Level, code};
use nodectl_model::ids::AppKey;
use std::cell::RefCell;
use std::collections::BTreeSet;

tokio::task_local! {
    static FORECAST: RefCell<Forecast>;
}

/// A sentence of a plan. It is part of the fingerprint, so it must not have a size, the present time or a new id.
pub(crate) struct Effect {
    pub(super) text: String,
    pub(super) kind: EffectKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EffectKind {
    /// The first of these is the summary.
    Main,
    Side,
    Loss,
}

#[derive(Default)]
pub(super) struct Forecast {
    /// As in `DryRunRequest`.
    assumes_consent: bool,
    pub summary: Option<String>,
    pub effects: Vec<Effect>,
    pub warnings: Vec<String>,
    pub findings: Vec<Finding>,
    pub skipped_variables: Vec<String>,
    /// The apps that the work affects.
    pub apps: BTreeSet<AppKey>,
    /// The state at the end of the work, if the handler has rehearsed it.
    pub state: Option<ClusterState>,
}

impl Effect {
    /// Something is deleted, replaced or cut off.
    pub fn loss(text: String) -> Self {
        Self { text, kind: EffectKind::Loss }
    }

    /// It only accompanies the purpose of the call, and so is never its summary.
    pub fn side(text: String) -> Self {
        Self { text, kind: EffectKind::Side }
    }
}

impl From<String> for Effect {
    fn from(text: String) -> Self {
        Self { text, kind: EffectKind::Main }
    }
}

/// Runs a handler, and returns its reports too.
pub(super) async fn collect<T>(assumes_consent: bool, handler: impl Future<Output = T>) -> (T, Forecast) {
    let collected = async { (handler.await, FORECAST.with(RefCell::take)) };
    FORECAST.scope(RefCell::new(Forecast { assumes_consent, ..Forecast::default() }), collected).await
}

/// Whether this is a dry run that goes on without consent to its findings.
pub(crate) fn assumes_consent() -> bool {
    FORECAST.try_with(|forecast| forecast.borrow().assumes_consent).unwrap_or(false)
}

/// For a call whose purpose neither the state nor its effects show. It is no part of the fingerprint.
pub(crate) fn set_summary(sentence: String) {
    change(|forecast| forecast.summary = Some(sentence));
}

pub(crate) fn add_effects(effects: impl IntoIterator<Item = impl Into<Effect>>) {
    change(|forecast| forecast.effects.extend(effects.into_iter().map(Into::<Effect>::into)));
}

/// Adds each as an [`Effect::loss`].
pub(crate) fn add_losses(sentences: impl IntoIterator<Item = String>) {
    add_effects(sentences.into_iter().map(Effect::loss));
}

/// For warnings that the reply lacks. They are no part of the fingerprint.
pub(crate) fn add_warnings(warnings: impl IntoIterator<Item = String>) {
    let to_finding = |text: String| {
        Finding { level: Level::Warning, ..Finding::of_note("", &text) }.with_code(code::FORECAST)
    };
    add_findings(&Vec::from_iter(warnings.into_iter().map(to_finding)));
}

/// For findings that the reply lacks. Those that are more than notes also follow the effects, as warnings.
pub(crate) fn add_findings(findings: &[Finding]) {
    let warnings = findings.iter().filter(|finding| finding.level > Level::Note).map(Finding::to_note);
    change(|forecast| forecast.warnings.extend(warnings));
    record_findings(findings);
}

/// For findings that the reply has as sentences.
pub(crate) fn record_findings(findings: &[Finding]) {
    change(|forecast| {
        for finding in findings {
            if !forecast.findings.contains(finding) {
                forecast.findings.push(finding.clone());
            }
        }
    });
}

/// The summary names a variable that an import leaves out.
pub(crate) fn skip_variable(name: &str) {
    change(|forecast| forecast.skipped_variables.push(name.to_owned()));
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
