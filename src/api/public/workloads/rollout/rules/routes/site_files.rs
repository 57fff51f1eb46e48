//! Names the private files that a static site leaves out, and refuses to withdraw one silently: if the running release
//! serves it, it has either leaked or is a download.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::refusals::site_files::{ServedFiles, advice, describe, listing};
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;
use nodectl_model::routes::exposure::adds_restriction;
use nodectl_project::private_files;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let key = candidate.key;
    let left_out = private_files::left_out(&input.image.labels);
    if left_out.is_empty() || input.is_edit() {
        return Vec::new();
    }

    let note = format!("left out {}; to publish such a file, {}", describe(&left_out), listing(&left_out));
    let Some(ServedFiles { release, files }) = &candidate.evidence.served_files else {
        return vec![Finding::note(key, note)];
    };
    let number = release.number;
    let mut served = match files {
        Ok(served) => served.clone(),
        Err(error) => {
            return vec![Finding::warning(key, format!("{note}. v{number} may have served it: {error}"))];
        }
    };
    served.retain(|path, _| left_out.contains_key(path));
    if served.is_empty() {
        return vec![Finding::note(key, note)];
    }

    let fact = format!("v{number} of {key} serves {}", describe(&served));
    let advice = advice(&served);
    if adds_restriction(&release.spec.routes, &input.declared.routes) {
        return vec![Finding::warning(key, format!("{fact}, which this release leaves out. {advice}"))];
    }
    vec![Finding::conflict(key, format!("nothing was deployed, because {fact}. {advice}"))]
}
