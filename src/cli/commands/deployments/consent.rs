//! Decides whether a planned deploy may go on: asks a person, or checks the answers that a script gave as flags.

use super::deploy_plan::prompt_yes_no;
use crate::confirm::is_interactive;
use crate::failure::Failure;
use crate::output::{Out, Tone, plain, say};
use nodectl_model::finding::{ConsentWay, Finding, code};
use nodectl_proto::consent::code_of;
use nodectl_proto::v1::PlanReply;
use std::collections::BTreeSet;

/// The answers that a command has before it is asked.
#[derive(Clone, Debug, Default)]
pub struct Answers {
    /// Yes to every question.
    pub yes: bool,
    /// The ids and codes of `--accept`.
    pub accepted: Vec<String>,
    /// Set if a server runs this deploy for someone who passes no flags.
    pub way: Option<ConsentWay>,
    /// The command has `--accept`, besides `--yes`.
    pub has_accept_flag: bool,
}

impl Answers {
    pub fn of_yes(yes: bool) -> Self {
        Self { yes, ..Self::default() }
    }

    /// Whether they accept some finding with this code.
    pub fn may_accept(&self, code: &str) -> bool {
        self.yes || self.accepted.iter().any(|id| code_of(id) == code)
    }

    /// The findings of `plan` whose consent they do not give.
    pub fn open_findings(&self, plan: &PlanReply) -> Vec<Finding> {
        let mut findings = plan.all_findings();
        findings.retain(|finding| !self.yes && finding.lacks_consent(&self.accepted));
        findings
    }

    /// Whether [`Self::confirm`] would ask a person.
    pub fn leave_question(&self, plan: &PlanReply) -> bool {
        !self.yes && !self.risks(plan).is_empty()
    }

    /// Returns if the deploy may proceed. A person is asked about findings that need consent, and about likely
    /// mistakes. A script is refused for the former, and for unplaced instances, since that rollout would fail at its
    /// deadline. The deploy of a commit waits for capacity instead.
    ///
    /// # Errors
    /// The deploy was declined or refused; nothing was changed.
    pub fn confirm(&self, out: &Out, plan: &PlanReply) -> anyhow::Result<()> {
        if !self.leave_question(plan) {
            return Ok(());
        }

        if is_interactive(out) {
            for (tone, line) in self.risks(plan) {
                say(tone, &plain(&line));
            }
            return match prompt_yes_no("deploy anyway? [y/N] ")? {
                true => Ok(()),
                false => Err(Failure::new("nothing was changed").into()),
            };
        }

        self.check(self.open_findings(plan))?;
        if plan.unplaced.is_empty() || self.way.is_some() {
            return Ok(());
        }
        Err(Failure::new(format!("not deployed: {}", plain(&plan.unplaced.join("; "))))
            .hint(unplaced_hint(plan))
            .into())
    }

    /// For a script with several deploys: refuses with all their missing consents at once.
    pub fn check_all<'a>(
        &self,
        out: &Out,
        plans: impl Iterator<Item = &'a PlanReply>,
    ) -> Result<(), Failure> {
        if is_interactive(out) {
            return Ok(());
        }
        self.check(plans.flat_map(|plan| self.open_findings(plan)).collect())
    }

    /// Refuses a deploy with `open` findings that nobody can be asked about, once their sentences have been shown.
    pub fn check(&self, open: Vec<Finding>) -> Result<(), Failure> {
        if open.is_empty() {
            return Ok(());
        }

        let failure = Failure::new(format!("not deployed: this would {}", purposes(&open)))
            .hint(format!("nothing was changed.\nto consent, {}", self.means(&open)));
        Err(Failure { findings: open, ..failure })
    }

    /// Says how to consent to the `open` findings.
    pub fn advice(&self, open: &[Finding]) -> String {
        format!("to {}, {}", purposes(open), self.means(open))
    }

    fn means(&self, open: &[Finding]) -> String {
        let flags = |ids: Vec<String>| String::from_iter(ids.iter().map(|id| format!(" --accept {id}")));
        let ids: Vec<String> = open.iter().map(Finding::id).collect();
        let has_only_volumes = open.iter().all(|finding| finding.code == code::LEFT_VOLUME);

        let means = match &self.way {
            None if self.has_accept_flag => format!("add --yes, or only{}", flags(ids)),
            None => "add --yes".to_owned(),
            Some(ConsentWay::Push { commit }) => {
                format!("give the deploy --yes: git push -o yes REMOTE {commit:.12}:main")
            }
            Some(ConsentWay::Repository { program, app, commit })
                if has_only_volumes && self.accepted.is_empty() =>
            {
                format!("run: {program} git repo set --leave-volumes {commit:.12} -a {app}")
            }
            // Each request replaces the connection's consent, so it repeats the earlier one.
            Some(ConsentWay::Repository { program, app, commit }) => {
                let flags = flags([self.accepted.clone(), ids].concat());
                format!("run: {program} git repo set{flags} --commit {commit:.12} -a {app}")
            }
            Some(ConsentWay::Form) if has_only_volumes => {
                "tick the box that leaves volumes behind (a consent in the API)".to_owned()
            }
            Some(ConsentWay::Form) => format!("run `nodectl deploy{}` once in a clone", flags(ids)),
        };
        plain(&means)
    }

    /// The lines before a person's question.
    fn risks(&self, plan: &PlanReply) -> Vec<(Tone, String)> {
        let mut findings = plan.all_findings();
        findings
            .retain(|finding| finding.consent_purpose().is_none() || finding.lacks_consent(&self.accepted));

        let mut lines = Vec::new();
        for line in &plan.unplaced {
            lines.push((Tone::Bad, format!("unschedulable: {line}")));
        }
        let removed = removed_parts(&findings);
        if !removed.is_empty() {
            lines.push((Tone::Warn, format!("this removes {}", removed.join(", "))));
        }
        if findings.iter().any(|finding| finding.code == code::UNDONE_EDIT) {
            lines.push((Tone::Warn, "this undoes changes that were made without the manifest".to_owned()));
        }
        let others = findings.iter().filter(|finding| finding.code != code::LEFT_VOLUME);
        for purpose in others.filter_map(Finding::consent_purpose) {
            lines.push((Tone::Warn, format!("this will {purpose}")));
        }
        lines
    }
}

/// The processes, routes and volume mounts that the new release does not have any more.
pub fn removed_parts(findings: &[Finding]) -> Vec<String> {
    let mut parts = BTreeSet::new();
    for Finding { code, subject, .. } in findings {
        let kind = match code.as_str() {
            code::REMOVED_ROUTE => "the route",
            code::REMOVED_PROCESS => "the process",
            code::LEFT_VOLUME => "the mount of volume",
            _ => continue,
        };
        parts.insert(format!("{kind} {subject}"));
    }
    parts.into_iter().collect()
}

/// For a command that only shows a plan: says which consents its deploy will need.
pub fn show_needed(out: &Out, plan: &PlanReply, answers: &Answers) {
    let open = answers.open_findings(plan);
    if !open.is_empty() {
        out.note(format!("the deploy of {} needs consent: {}", plan.app, answers.advice(&open)));
    }
}

fn purposes(findings: &[Finding]) -> String {
    plain(&Vec::from_iter(findings.iter().filter_map(Finding::consent_purpose)).join(" and "))
}

/// More capacity elsewhere does not help an instance that its volumes pin to a node.
fn unplaced_hint(plan: &PlanReply) -> String {
    let is_pinned = |line: &String| line.contains("its data is on") || line.contains("its volumes are on");
    let (advice, waits) = if plan.unplaced.iter().all(is_pinned) {
        (
            "an instance runs only on the node that has its volumes (`nodectl volume ls`, `nodectl volume move`)",
            "waits",
        )
    } else {
        ("request fewer resources or add capacity (`nodectl why`, `nodectl node ls`)", "waits for capacity")
    };
    format!("nothing was changed; {advice}.\n--yes deploys anyway and {waits} until the deadline")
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
            Answers { accepted, way: way.clone(), ..Answers::default() }.advice(open)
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
