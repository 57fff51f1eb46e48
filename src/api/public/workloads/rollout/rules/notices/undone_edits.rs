//! Warns of each edit that the manifest's own change of that key undoes.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::edit::Edit;
use nodectl_model::finding::Finding;

pub(crate) fn check(_: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let warn = |edit: &Edit| {
        let key = edit.key();
        Finding::warning(&key, format!("this deploy undoes an edit: it changes {key}"))
    };
    input.kept.undone.iter().map(warn).collect()
}
