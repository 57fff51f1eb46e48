//! The one place that maps the API's fields for single consents, such as `leave_volumes`, to accepted findings.

use crate::v1;
use nodectl_model::finding::code::{ANONYMOUS_ACCESS, FORMER_NAME, LEFT_VOLUME, REPLACED_ENVIRONMENT};
use nodectl_model::finding::{Finding, Level};
use std::collections::BTreeSet;

impl v1::DeployRequest {
    /// The ids and codes of the findings that the request consents to.
    pub fn accepted(&self) -> Vec<String> {
        if !self.accepted_findings.is_empty() {
            return self.accepted_findings.clone();
        }

        let mut accepted = of_leave_volumes(self.leave_volumes);
        if self.replace_environment {
            accepted.push(REPLACED_ENVIRONMENT.to_owned());
        }
        accepted
    }

    /// Adds an id or a code. It also sets the single field, for the older servers of a cluster that is being upgraded.
    pub fn accept(&mut self, id: &str) {
        // For a server of 0.8, that field also covers a former name.
        self.leave_volumes |= [LEFT_VOLUME, FORMER_NAME].contains(&code_of(id));
        self.replace_environment |= code_of(id) == REPLACED_ENVIRONMENT;
        self.accepted_findings.push(id.to_owned());
    }

    /// Consents to the findings of a plan that was shown, and to no other.
    pub fn accept_plan(&mut self, plan: &v1::PlanReply) {
        for finding in plan.all_findings().iter().filter(|finding| finding.level == Level::NeedsConsent) {
            self.accept(&finding.id());
        }
    }
}

impl v1::EditOptions {
    /// As [`v1::DeployRequest::accepted`].
    pub fn accepted(&self) -> Vec<String> {
        let mut accepted = of_leave_volumes(self.leave_volumes);
        if self.accept_anonymous_access {
            accepted.push(ANONYMOUS_ACCESS.to_owned());
        }
        accepted
    }

    /// Consents to the findings with the code of this id. An edit has no field for a single finding.
    pub fn accept(&mut self, id: &str) {
        self.leave_volumes |= code_of(id) == LEFT_VOLUME;
        self.accept_anonymous_access |= code_of(id) == ANONYMOUS_ACCESS;
    }

    /// Consents to every finding that an edit can have.
    pub fn accept_all(&mut self) {
        self.leave_volumes = true;
        self.accept_anonymous_access = true;
    }
}

impl v1::DeployRepositoryRequest {
    /// As [`v1::DeployRequest::accepted`].
    pub fn accepted(&self) -> Vec<String> {
        [of_leave_volumes(self.leave_volumes), self.accepted_findings.clone()].concat()
    }
}

impl v1::DeployProjectRequest {
    /// As [`v1::DeployRequest::accepted`].
    pub fn accepted(&self) -> Vec<String> {
        [of_leave_volumes(self.leave_volumes), self.accepted_findings.clone()].concat()
    }
}

impl v1::ConnectRepositoryRequest {
    /// As [`v1::DeployRequest::accepted`], for the deploy of [`Self::consent_commits`].
    pub fn accepted(&self) -> Vec<String> {
        [of_leave_volumes(!self.leave_volumes_commit.is_empty()), self.accepted_findings.clone()].concat()
    }

    /// The commits that its consents name, each by its first digits. A valid request has at most one.
    pub fn consent_commits(&self) -> BTreeSet<String> {
        let named = [&self.leave_volumes_commit, &self.accepted_commit].into_iter();
        named.filter(|digits| !digits.is_empty()).map(|digits| digits.to_ascii_lowercase()).collect()
    }

    /// The request without its consent.
    pub fn without_consent(&self) -> Self {
        Self {
            leave_volumes_commit: String::new(),
            accepted_commit: String::new(),
            accepted_findings: Vec::new(),
            ..self.clone()
        }
    }
}

impl v1::PlanReply {
    /// Fills the fields for single consents from the findings.
    pub(crate) fn derive_consent_fields(&mut self, findings: &[Finding]) {
        let left = findings.iter().filter(|it| it.code == LEFT_VOLUME && it.level == Level::NeedsConsent);
        self.left_volumes = left.map(|finding| finding.subject.clone()).collect();
    }

    /// The findings that the fields for single consents stand for, in the plan of a server that has no findings.
    pub(crate) fn findings_of_consent_fields(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for volume in &self.left_volumes {
            let finding = Finding::warning(volume, format!("the app would run without volume {volume}"));
            findings.push(finding.needing_consent("leave its data behind").with_code(LEFT_VOLUME));
        }
        if !self.environment_replacement.is_empty() {
            let finding =
                Finding::warning(&self.app, format!("this replaces {}", self.environment_replacement));
            findings.push(finding.needing_consent("replace it").with_code(REPLACED_ENVIRONMENT));
        }
        findings
    }
}

/// The code in an id, or the code itself.
pub fn code_of(id: &str) -> &str {
    id.split_once(':').map_or(id, |(code, _)| code)
}

fn of_leave_volumes(is_set: bool) -> Vec<String> {
    if is_set { vec![LEFT_VOLUME.to_owned()] } else { Vec::new() }
}
