//! Says how to consent to findings: with a flag, an option of a push, or a command for a connected repository.

use crate::failure::Failure;
use crate::output::{Out, plain};
use nodectl_driver::Answers;
use nodectl_model::finding::{ConsentWay, Finding, code};
use nodectl_proto::v1::PlanReply;

/// The error of a deploy with `open` findings that nobody can be asked about.
pub fn refusal(answers: &Answers, open: Vec<Finding>) -> Failure {
    let failure = Failure::new(format!("not deployed: this would {}", purposes(&open)))
        .hint(format!("nothing was changed.\nto consent, {}", means(answers, &open)));
    Failure { findings: open, ..failure }
}

/// Says how to consent to the `open` findings.
pub fn advice(answers: &Answers, open: &[Finding]) -> String {
    format!("to {}, {}", purposes(open), means(answers, open))
}

/// For a command that only shows a plan: says which consents its deploy will need.
pub fn show_needed(out: &Out, plan: &PlanReply, answers: &Answers) {
    let open = answers.open_findings(plan);
    if !open.is_empty() {
        out.note(format!("the deploy of {} needs consent: {}", plan.app, advice(answers, &open)));
    }
}

/// Prints a finding that precedes every plan, and returns it as a plan to confirm.
pub fn announce(finding: &Finding) -> PlanReply {
    crate::confirm::warn(&[finding.sentence()]);
    let mut plan = PlanReply { app: finding.subject.clone(), ..PlanReply::default() };
    plan.set_findings(std::slice::from_ref(finding));
    plan
}

fn purposes(findings: &[Finding]) -> String {
    plain(&Vec::from_iter(findings.iter().filter_map(Finding::consent_purpose)).join(" and "))
}

fn means(answers: &Answers, open: &[Finding]) -> String {
    let flags = |ids: Vec<String>| String::from_iter(ids.iter().map(|id| format!(" --accept {id}")));
    let ids: Vec<String> = open.iter().map(Finding::id).collect();
    let has_only_volumes = open.iter().all(|finding| finding.code == code::LEFT_VOLUME);

    let means = match &answers.way {
        None if answers.has_accept_flag => format!("add --yes, or only{}", flags(ids)),
        None => "add --yes".to_owned(),
        Some(ConsentWay::Push { commit }) => {
            format!("give the deploy --yes: git push -o yes REMOTE {commit:.12}:main")
        }
        Some(ConsentWay::Repository { program, app, commit })
            if has_only_volumes && answers.accepted.is_empty() =>
        {
            format!("run: {program} git repo set --leave-volumes {commit:.12} -a {app}")
        }
        // Each request replaces the connection's consent, so it repeats the earlier one.
        Some(ConsentWay::Repository { program, app, commit }) => {
            let flags = flags([answers.accepted.clone(), ids].concat());
            format!("run: {program} git repo set{flags} --commit {commit:.12} -a {app}")
        }
        Some(ConsentWay::Form) => format!("use{} (a consent in the API)", flags(ids)),
    };
    plain(&means)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_is_told_the_narrowest_command_that_covers_its_findings() {
        let volume =
            Finding::warning("shop/data.1", "").needing_consent("leave it").with_code(code::LEFT_VOLUME);
        let name = Finding::warning("shop", "").needing_consent("create it").with_code(code::FORMER_NAME);
        let commit = "0123456789abcdef".to_owned();
        let way = Some(ConsentWay::Repository { program: "nodectl".into(), app: "shop".into(), commit });
        let advice = |accepted: &[&str], open: &[Finding]| {
            let accepted = accepted.iter().map(ToString::to_string).collect();
            advice(&Answers { accepted, way: way.clone(), ..Answers::default() }, open)
        };

        assert_eq!(
            advice(&[], &[volume]),
            "to leave it, run: nodectl git repo set --leave-volumes 0123456789ab -a shop"
        );
        assert_eq!(
            advice(&["left-volume"], &[name]),
            "to create it, run: nodectl git repo set --accept left-volume --accept former-name:shop --commit \
             0123456789ab -a shop"
        );
    }
}
