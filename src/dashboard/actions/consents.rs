//! The fields with which a form consents to findings. Actions pass on the codes, and know none of them.
//!
//! A form without a plan of its own has one standing box, for volumes, because a build may leave a volume that no
//! plan has shown.

use super::Form;
use crate::pages::Context;
use maud::{Html, html};
use nodectl_model::finding::{Finding, code};
use nodectl_proto::v1;

const FIELD: &str = "leave_volumes";
const LABEL: &str = "Leave behind the volumes that are no longer mounted";
/// For the commands that have no `--yes` with this meaning.
const FLAG: &str = "--leave-volumes";

/// The standing box of a page's form. `class` is that of its label, and `remark` follows the label's text.
pub(crate) fn checkbox(class: &str, remark: &str) -> Html {
    html! { label class=(class) { input type="checkbox" name=(FIELD); (LABEL) (remark) } }
}

/// The codes that a posted form accepts.
pub(super) fn posted(context: &Context) -> &'static [&'static str] {
    codes(context.is_checked(FIELD))
}

/// Adds the standing box to a dialog whose command consents with `--yes`, and returns the accepted codes.
pub(super) fn declare(form: &mut Form) -> &'static [&'static str] {
    codes(form.consent_named(FIELD, "--yes", LABEL))
}

/// Adds the box that stands for the `--yes` of an edit, and returns whether it is ticked.
pub(super) fn declare_for_edit(form: &mut Form) -> bool {
    form.consent_named(FIELD, "--yes", &format!("{LABEL}, and accept an authenticator that admits everyone"))
}

/// As [`declare`], for `project update`.
pub(super) fn declare_for_update(form: &mut Form) -> &'static [&'static str] {
    codes(form.consent_named(FIELD, FLAG, LABEL))
}

/// As [`declare`], for a connected repository, whose consent names one commit.
pub(super) fn declare_for_commit(form: &mut Form, request: &mut v1::ConnectRepositoryRequest) {
    let field = form.input("commit", "A commit that may leave volumes behind").hint("none");
    request.leave_volumes_commit = field.option(FLAG);
}

/// Adds a box for each of a plan's `findings` that the standing box does not cover, and then that one. Returns the
/// accepted ids and codes.
pub(super) fn declare_for_plan(form: &mut Form, findings: &[Finding]) -> Vec<String> {
    let mut accepted = Vec::new();
    for (index, finding) in findings.iter().filter(|it| it.code != code::LEFT_VOLUME).enumerate() {
        let label = format!("Yes, {}", finding.consent_purpose().unwrap_or_default());
        if form.consent_named(&format!("accept.{index}"), "--yes", &label) {
            accepted.push(finding.id());
        }
    }

    accepted.extend(declare(form).iter().map(ToString::to_string));
    accepted
}

fn codes(is_ticked: bool) -> &'static [&'static str] {
    if is_ticked { &[code::LEFT_VOLUME] } else { &[] }
}
