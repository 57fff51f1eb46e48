//! Reads the findings of a plan, and carries its choices into its deploy.

use crate::v1::deploy_request::Source;
use crate::v1::{self, DeployRequest, PlanReply, TagPolicy};
use nodectl_model::command::Rejection;
use nodectl_model::finding::{self, Finding, code};

impl DeployRequest {
    /// Deploys the image of `plan`, without asking its registry again.
    pub fn use_planned_image(&mut self, plan: &PlanReply) {
        self.set_tag_policy(TagPolicy::Stored);
        self.keeps_digest |= plan.keeps_digest;
    }

    /// Whether it plans source that was not built.
    pub fn is_unbuilt(&self) -> bool {
        self.image_override.as_deref() == Some(crate::UNBUILT_IMAGE)
            || matches!(&self.source, Some(Source::Image(it)) if it.image == crate::UNBUILT_IMAGE)
    }
}

impl PlanReply {
    /// The findings of this app's plan. Those of a server that is not upgraded yet are derived from its other fields.
    pub fn all_findings(&self) -> Vec<Finding> {
        if self.reports_findings {
            return self.findings.iter().map(Finding::from).collect();
        }
        let notes = self.notes.iter().map(|note| Finding::of_note(&self.app, note).with_code("note"));
        notes.chain(self.findings_of_consent_fields()).chain(self.removals_in_differences()).collect()
    }

    /// For a server of 0.8, whose differences have one key for a route, and a command for every process.
    fn removals_in_differences(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for key in self.differences.iter().filter(|it| it.after.is_none()).map(|it| &it.key) {
            if let Some(route) = key.strip_prefix("route.") {
                let finding = Finding::note(route, format!("this removes the route {route}"));
                findings.push(finding.with_code(code::REMOVED_ROUTE));
            } else if let Some(process) =
                key.strip_prefix("process.").and_then(|it| it.strip_suffix(".command"))
            {
                let finding = Finding::note(process, format!("this removes the process {process}"));
                findings.push(finding.with_code(code::REMOVED_PROCESS));
            }
        }
        findings
    }

    /// Sets the findings, and the fields that are derived from them.
    pub fn set_findings(&mut self, findings: &[Finding]) {
        self.findings = findings.iter().map(v1::Finding::from).collect();
        self.reports_findings = true;
        self.notes = finding::notes(findings);
        self.refuses_unplaced = findings.iter().any(|finding| finding.code == code::NO_CAPACITY);
        self.derive_consent_fields(findings);
    }

    /// The plans of its batch, or else itself.
    pub fn plans(&self) -> &[PlanReply] {
        if self.batch.is_empty() { std::slice::from_ref(self) } else { &self.batch }
    }

    /// The refusals of this app's plan. A registry that does not answer holds back no other app of a batch, so
    /// `tag_refusal` reports that instead.
    pub fn refusals(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().map(Finding::from).filter(|it| it.is_refusal() && it.code != code::UNCHECKED_TAG)
    }

    /// The error for the refusals of all its plans, one on each line. `None` if it has none.
    pub fn rejection(&self) -> Option<Rejection> {
        let mut first = None;
        let mut lines = Vec::new();
        for plan in self.plans() {
            for finding in plan.refusals() {
                let needs_name = !self.batch.is_empty() && finding.place.is_none();
                let sentence = finding.sentence();
                lines.push(if needs_name { format!("{}: {sentence}", plan.app) } else { sentence });
                first.get_or_insert(finding);
            }
        }
        Some(first?.to_rejection(lines.join("\n")))
    }
}
