//! Warns before the deploy of a manifest undoes edits, and carries edits through a deploy that has no manifest.

use crate::public::workloads::plan::to_plan_differences;
use nodectl_model::ClusterState;
use nodectl_model::app::edit::{Basis, IMAGE_KEY};
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::ids::{AppKey, Digest};
use nodectl_proto::{UNDO_WARNING, v1};

/// One note for each edit that a deploy of `spec` undoes, and advice. `image` is the image that the manifest names,
/// unless the deploy brings another.
pub(crate) fn warnings(
    state: &ClusterState,
    key: &AppKey,
    spec: &AppSpec,
    image: Option<&Digest>,
) -> Vec<String> {
    let Some(base) = state.app(key).and_then(|app| state.base_release(app)) else { return Vec::new() };
    let undone = to_plan_differences(state.undone_edits(base, spec), false);
    let mut notes: Vec<String> = undone.into_iter().map(describe).collect();
    if image.is_some_and(|image| *image != base.image) && state.edits_of(base).contains(IMAGE_KEY) {
        notes.push(format!("{UNDO_WARNING}{IMAGE_KEY} = {} is replaced", base.image_name));
    }

    if !notes.is_empty() {
        notes.push(format!("to keep an edit, copy it from `nodectl app export -a {key}` into the manifest"));
    }
    notes
}

fn describe(difference: v1::PlanDifference) -> String {
    let key = difference.key;
    let change = match (difference.before, difference.after) {
        (Some(before), Some(after)) if before != after => format!("{key} goes from {before} to {after}"),
        (Some(_), Some(_)) => format!("{key} changes"),
        (Some(_), None) => format!("{key} is removed"),
        (None, _) => format!("{key} is set again"),
    };
    format!("{UNDO_WARNING}{change}")
}

/// A deploy without a manifest keeps every setting of `current`, except its image.
pub(crate) fn basis_with_new_image(state: &ClusterState, current: &Release) -> Option<Basis> {
    let mut basis = state.basis_of(current)?;
    basis.edited.remove(IMAGE_KEY);
    Some(basis)
}
