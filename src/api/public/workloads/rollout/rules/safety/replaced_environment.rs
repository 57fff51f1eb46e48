//! A deploy that gives an app another environment needs consent.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::environment::Outcome;
use nodectl_model::finding::Finding;
use nodectl_model::ids::AppKey;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    Vec::from_iter(find(candidate.key, &input.environment))
}

pub(crate) fn find(key: &AppKey, environment: &Outcome) -> Option<Finding> {
    let replacement = environment.replacement.as_ref()?;
    let text = format!(
        "this replaces {replacement} in app {key}: select the app's environment with --environment, or give the \
         other one an app of its own"
    );
    Some(Finding::warning(key, text).needing_consent(format!("replace {replacement}")))
}
