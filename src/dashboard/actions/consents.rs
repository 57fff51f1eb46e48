//! The boxes above a dialog's button. Each appears only while a finding or a refusal asks for it, or it is ticked.
//!
//! A finding's box is named `accept.ID`. Actions pass those ids on, and know none of them.

use super::form::Form;
use super::remedies;
use maud::{Html, html};
use nodectl_model::finding::{Finding, Level, code};
use std::collections::BTreeMap;

const PREFIX: &str = "accept.";
/// The value of a box, unless its consent is for one commit.
const TICKED: &str = "on";

/// A box that stands for a flag, such as `--force`.
pub(super) struct FlagBox {
    pub name: String,
    pub label: String,
    pub is_on: bool,
}

struct FindingBox {
    label: String,
    value: String,
    /// The plan has its finding, so the button cannot work without it.
    is_required: bool,
}

/// The ids of the findings whose boxes are ticked. The command accepts each with `--accept`.
pub(super) fn accepted(form: &mut Form) -> Vec<String> {
    let ids = Vec::from_iter(ticked(form).into_keys());
    for id in &ids {
        form.option("--accept", id);
    }
    ids
}

/// As [`accepted`], for a command that has one `flag` for all findings.
pub(super) fn accepted_with(form: &mut Form, flag: &str) -> Vec<String> {
    let ids = Vec::from_iter(ticked(form).into_keys());
    form.flag(flag, !ids.is_empty());
    ids
}

/// As [`accepted`], for a connected repository. Also returns the commit whose refusal has brought the boxes.
pub(super) fn accepted_for_commit(form: &mut Form) -> (Vec<String>, String) {
    let Some(commit) = ticked(form).into_values().find(|value| value != TICKED) else {
        return (Vec::new(), String::new());
    };
    form.option("--commit", &commit);
    (accepted(form), commit)
}

/// The boxes that `findings` and the `refusal` ask for, and those that are ticked. `refusal` may be empty.
pub(super) fn render(form: &Form, findings: &[Finding], refusal: &str) -> Html {
    let messages = findings.iter().map(Finding::sentence).chain([refusal.to_owned()]);
    let advice = String::from_iter(messages.map(|message| remedies::name_controls(form, &message)));
    let is_asked_for = |it: &&FlagBox| {
        it.is_on || form.offered.contains(&it.name) || advice.contains(&format!("“{}”", it.label))
    };

    let ticked = ticked(form);
    let mut boxes = BTreeMap::new();
    for (id, value) in
        named_in(&form.earlier_refusal).into_iter().chain(named_in(refusal)).chain(ticked.clone())
    {
        let subject = id.split_once(':').map(|(_, subject)| format!(" for {subject}")).unwrap_or_default();
        let label =
            format!("Yes, accept {}{subject}", nodectl_proto::consent::code_of(&id).replace('-', " "));
        boxes.insert(id, FindingBox { label, value, is_required: false });
    }
    for finding in findings.iter().filter(|finding| finding.level == Level::NeedsConsent) {
        // A refusal may have asked for all findings of the code.
        if !ticked.contains_key(&finding.code) {
            let label = format!("Yes, {}", finding.consent_purpose().unwrap_or("go ahead"));
            let value = ticked.get(&finding.id()).map_or(TICKED, String::as_str).to_owned();
            boxes.insert(finding.id(), FindingBox { label, value, is_required: true });
        }
    }

    html! {
        @for (id, it) in &boxes {
            @let name = format!("{PREFIX}{id}");
            label class="check consent" data-key=(name) {
                input type="checkbox" name=(name) value=(it.value) checked[ticked.contains_key(id)] required[it.is_required];
                (it.label)
            }
        }
        @for it in form.flag_boxes.iter().filter(is_asked_for) {
            label class="check consent" data-key=(it.name) {
                input type="checkbox" name=(it.name) checked[it.is_on];
                (it.label)
            }
        }
    }
}

/// The value of each ticked box, by its finding's id.
fn ticked(form: &Form) -> BTreeMap<String, String> {
    let context = form.context();
    let fields = context.fields.0.iter().filter(|(_, value)| form.is_posted && !value.is_empty());
    fields.filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?.to_owned(), value.clone()))).collect()
}

/// The ids that a refusal advises to accept, each with the value of its box. The findings of a build, and those of a
/// server's child process, arrive only in this way.
fn named_in(refusal: &str) -> Vec<(String, String)> {
    let words: Vec<&str> = refusal.split([' ', '\n', '`']).collect();
    let values_of = |flag: &str| -> Vec<String> {
        words.windows(2).filter(|pair| pair[0] == flag).map(|pair| pair[1].to_owned()).collect()
    };
    let is_commit = |word: &String| word.len() >= 7 && word.chars().all(|c| c.is_ascii_hexdigit());

    let mut ids = values_of("--accept");
    if words.contains(&"--leave-volumes") {
        ids.push(code::LEFT_VOLUME.to_owned());
    }
    let commit = [values_of("--commit"), values_of("--leave-volumes")].concat().into_iter().find(is_commit);
    let value = commit.unwrap_or_else(|| TICKED.to_owned());
    ids.into_iter().map(|id| (id, value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_brings_a_box_for_each_finding_that_it_names() {
        let boxes = |refusal: &str| {
            Vec::from_iter(named_in(refusal).iter().map(|(id, value)| format!("{id}={value}")))
        };
        assert_eq!(boxes("to consent, use --accept left-volume:shop/data.1"), ["left-volume:shop/data.1=on"]);
        assert_eq!(
            boxes("run: nodectl git repo set --leave-volumes 0123456789ab -a shop"),
            ["left-volume=0123456789ab"]
        );
        assert_eq!(
            boxes("nodectl git repo set --accept a --accept b:c --commit 0123456"),
            ["a=0123456", "b:c=0123456"]
        );
        assert!(boxes("line 2 of the variables: expected KEY=value").is_empty());
    }
}
