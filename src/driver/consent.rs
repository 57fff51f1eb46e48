//! Decides whether a planned deploy may go on: asks a person, or checks the answers that a script gave as flags.

use crate::{Driver, Error, Event, Frontend, Shown, adopt_plan};
use nodectl_model::finding::{ConsentWay, Finding, code};
use nodectl_proto::consent::code_of;
use nodectl_proto::v1::{DeployRequest, PlanReply};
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

    /// The subjects of a person's question. Empty if there is none.
    fn risks(&self, plan: &PlanReply) -> Vec<Risk> {
        if self.yes {
            return Vec::new();
        }

        let mut findings = plan.all_findings();
        findings
            .retain(|finding| finding.consent_purpose().is_none() || finding.lacks_consent(&self.accepted));

        let mut risks: Vec<Risk> = plan.unplaced.iter().cloned().map(Risk::Unplaced).collect();
        let removed = removed_parts(&findings);
        if !removed.is_empty() {
            risks.push(Risk::Removal(removed));
        }
        if findings.iter().any(|finding| finding.code == code::UNDONE_EDIT) {
            risks.push(Risk::UndoneEdits);
        }
        let others = findings.iter().filter(|finding| finding.code != code::LEFT_VOLUME);
        for purpose in others.filter_map(Finding::consent_purpose) {
            risks.push(Risk::Consent(purpose.to_owned()));
        }
        risks
    }
}

/// A reason to ask a person before a deploy.
#[derive(Debug, PartialEq, Eq)]
pub enum Risk {
    /// The reason that an instance cannot be placed.
    Unplaced(String),
    /// The [`removed_parts`].
    Removal(Vec<String>),
    UndoneEdits,
    /// The purpose of a finding's consent.
    Consent(String),
}

impl<F: Frontend> Driver<F> {
    /// Shows the plan of one app after the `notes` of its source, confirms it, and makes `request` follow it.
    pub async fn approve(
        &self,
        request: &mut DeployRequest,
        plan: &PlanReply,
        mut notes: Vec<String>,
    ) -> Result<Shown, F::Error> {
        notes.extend(plan.notes.iter().cloned());
        self.frontend.show(Event::Planned { plan, notes: &notes })?;
        adopt_plan(request, plan);

        // A person may take any time to answer.
        let mut fingerprint = String::new();
        if self.frontend.can_ask() && !self.answers.risks(plan).is_empty() {
            fingerprint = self.fingerprint(request).await?;
        }
        match self.objection(plan)? {
            Some(error) => Err(self.fail(error)),
            None => Ok(Shown { notes, fingerprint }),
        }
    }

    /// Confirms plans that have been shown. A script is refused with all their missing consents at once.
    pub fn confirm_all(&self, plans: &[&PlanReply]) -> Result<(), F::Error> {
        let open: Vec<Finding> = plans.iter().flat_map(|plan| self.answers.open_findings(plan)).collect();
        if !open.is_empty() && !self.frontend.can_ask() {
            return Err(self.fail(Error::NeedsConsent(open)));
        }

        for plan in plans {
            if let Some(error) = self.objection(plan)? {
                return Err(self.fail(Error::OfApp { app: plan.app.clone(), error: Box::new(error) }));
            }
        }
        Ok(())
    }

    /// For a script: refuses if one of these findings, which belong to no plan, lacks its consent.
    pub fn require_consent(&self, mut findings: Vec<Finding>) -> Result<(), F::Error> {
        findings.retain(|finding| !self.answers.yes && finding.lacks_consent(&self.answers.accepted));
        if findings.is_empty() { Ok(()) } else { Err(self.fail(Error::NeedsConsent(findings))) }
    }

    /// The reason not to deploy, if there is one. A person is asked about findings that need consent, and about likely
    /// mistakes. A script is refused for the former, and for unplaced instances, since that rollout would fail at its
    /// deadline. The deploy of a commit waits for capacity instead.
    fn objection(&self, plan: &PlanReply) -> Result<Option<Error>, F::Error> {
        let risks = self.answers.risks(plan);
        if risks.is_empty() {
            return Ok(None);
        }
        if self.frontend.can_ask() {
            return Ok(if self.frontend.ask(&risks)? { None } else { Some(Error::Declined) });
        }

        let open = self.answers.open_findings(plan);
        if !open.is_empty() {
            return Ok(Some(Error::NeedsConsent(open)));
        }
        if plan.unplaced.is_empty() || self.answers.way.is_some() {
            return Ok(None);
        }
        Ok(Some(Error::Unplaced(plan.unplaced.clone())))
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
