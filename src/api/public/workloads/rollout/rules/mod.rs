//! The rules of every change of a release: deploys, edits, rollbacks, and the plans and batches of those.
//!
//! ```text
//!   request ─► `prepare` ─► Candidate ─► `evidence` (I/O) ─► RULES (pure) ─► findings ─► reply, or `admit`
//! ```
//!
//! To add a rule, write its function in a file of its own, and give it a row in [`RULES`].

mod candidate;
mod evidence;

pub(crate) mod data {
    pub mod former_name;
    pub mod image_volumes;
    pub mod left_volumes;
    pub mod lost_files;
    pub mod lost_standbys;
    pub mod new_volumes;
    pub mod opened_volumes;
    pub mod split_volumes;
    pub mod task_volumes;
}
pub(crate) mod notices {
    pub mod consequences;
    pub mod defaults;
    pub mod failed_secrets;
    pub mod hidden_variables;
    pub mod kept_edits;
    pub mod killed;
    pub mod rehearsal_reach;
    pub mod removed_processes;
    pub mod reverted;
    pub mod task_entrypoint;
    pub mod undone_edits;
    pub mod unexpanded_variables;
}
mod references {
    pub mod dependencies;
    pub mod missing_config;
    pub mod secret_variables;
    pub mod stored_files;
    pub mod upstream_jobs;
}
pub(crate) mod routes {
    pub mod anonymous_access;
    pub mod authenticators;
    pub mod certificates;
    pub mod exposed;
    pub mod health_hosts;
    pub mod opened;
    pub mod removed;
    pub mod site_access;
    pub mod site_files;
    pub mod sticky;
    pub mod taken_names;
    pub mod udp_ports;
}
pub(crate) mod safety {
    pub mod capacity;
    pub mod confined_environment;
    pub mod env_files;
    pub mod instance_counts;
    pub mod platform;
    pub mod preview_limits;
    pub mod rejected;
    pub mod replaced_environment;
    pub mod shared_resources;
    pub mod superseded;
    pub mod tag;
    pub mod trial;
}

pub(crate) use candidate::{Candidate, Occasion};
pub(crate) use evidence::as_rejection;

use super::prepare::{Input, Prepared};
use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use Occasion::{Comparison, Deploy, Edit, Rollback};
use nodectl_model::finding::{Finding, Level, code};

/// The code of the store's own refusal.
pub(crate) const REJECTED: &str = "rejected";

const ALWAYS: &[Occasion] = &[Deploy, Edit, Comparison, Rollback];
/// A rollback has no source, and a restriction that is new since its release must not hold it up.
const WITH_SOURCE: &[Occasion] = &[Deploy, Edit, Comparison];

/// In the order of their findings. The first refusal decides a call's status code.
const RULES: &[Rule] = &[
    of_source("platform", WITH_SOURCE, safety::platform::check).with_image(),
    of_source("superseded", WITH_SOURCE, safety::superseded::check).with_image(),
    of_source("trial-mode", WITH_SOURCE, safety::trial::check).with_image(),
    of_source(code::DEFAULTS, WITH_SOURCE, notices::defaults::check),
    of_source("image-volume", WITH_SOURCE, data::image_volumes::check).with_image(),
    of_source("preview-limit", WITH_SOURCE, safety::preview_limits::check),
    of_source("private-site-file", WITH_SOURCE, routes::site_files::check).with_image(),
    of_source("ignored-env-file", WITH_SOURCE, safety::env_files::check).with_image(),
    of_source("unrestricted-site", WITH_SOURCE, routes::site_access::check).with_image(),
    of_source("shared-resource", WITH_SOURCE, safety::shared_resources::check),
    of_source("upstream-job", WITH_SOURCE, references::upstream_jobs::check),
    of_source("split-volume", WITH_SOURCE, data::split_volumes::check).with_image(),
    of_source("task-volume", &[Deploy, Edit], data::task_volumes::check).with_image(),
    of_source("task-entrypoint", WITH_SOURCE, notices::task_entrypoint::check).with_image(),
    of_source("stored-files", WITH_SOURCE, references::stored_files::check).with_image(),
    of_source("dependency", WITH_SOURCE, references::dependencies::check),
    of_source("missing-config", WITH_SOURCE, references::missing_config::check),
    of_source("secret-variable", WITH_SOURCE, references::secret_variables::check),
    of_source("instance-count", WITH_SOURCE, safety::instance_counts::check).with_image(),
    of_source("certificate", WITH_SOURCE, routes::certificates::check),
    of_source("authenticator", WITH_SOURCE, routes::authenticators::check),
    of_source(code::ANONYMOUS_ACCESS, &[Deploy, Edit], routes::anonymous_access::check).passing(),
    of_source(code::EXPOSED_ROUTE, WITH_SOURCE, routes::exposed::check),
    of_source("rejected-host", &[Deploy, Edit], routes::health_hosts::check).with_image(),
    of_source("taken-name", &[Deploy], routes::taken_names::check),
    of_source(code::UDP_PORT, &[Deploy, Edit], routes::udp_ports::check),
    of_source("consequence", WITH_SOURCE, notices::consequences::check),
    of_source("unexpanded-variable", WITH_SOURCE, notices::unexpanded_variables::check),
    of_release(code::REMOVED_ROUTE, &[Deploy, Rollback], routes::removed::check),
    of_release(code::REMOVED_PROCESS, &[Deploy], notices::removed_processes::check).with_image(),
    of_release(code::LEFT_VOLUME, ALWAYS, data::left_volumes::check).with_image(),
    of_release("lost-standby", ALWAYS, data::lost_standbys::check),
    of_release("opened-volume", WITH_SOURCE, data::opened_volumes::check),
    of_release(code::FORMER_NAME, &[Deploy], data::former_name::check).passing(),
    of_source(code::REPLACED_ENVIRONMENT, &[Deploy], safety::replaced_environment::check).passing(),
    of_release("confined-environment", &[Deploy], safety::confined_environment::check).passing(),
    of_release("rehearsal-reach", &[Deploy], notices::rehearsal_reach::check),
    of_source("not-sticky", WITH_SOURCE, routes::sticky::check).with_image(),
    of_source(code::UNDONE_EDIT, WITH_SOURCE, notices::undone_edits::check),
    of_source("kept-edit", WITH_SOURCE, notices::kept_edits::check),
    of_release("hidden-variable", &[Edit], notices::hidden_variables::check),
    of_release("opened-app", &[Edit], routes::opened::check),
    of_release("reverted", ALWAYS, notices::reverted::check).passing(),
    of_release("failed-secret", &[Deploy, Edit], notices::failed_secrets::check).passing(),
    of_release(code::NEW_VOLUME, ALWAYS, data::new_volumes::check).with_image().passing(),
    of_release("lost-files", ALWAYS, data::lost_files::check).with_image().passing(),
    of_source("killed", WITH_SOURCE, notices::killed::check).with_image().passing(),
    of_source(code::UNCHECKED_TAG, WITH_SOURCE, safety::tag::check).passing(),
    of_release(code::NO_CAPACITY, &[Deploy, Edit, Rollback], safety::capacity::check).with_image(),
    of_source(REJECTED, &[Deploy], safety::rejected::check).with_image(),
];

struct Rule {
    code: &'static str,
    occasions: &'static [Occasion],
    check: Check,
    /// A build can change its findings, so they are provisional until then.
    depends_on_image: bool,
    /// Its warnings are about this command, so the release does not remember them.
    is_passing: bool,
}

#[derive(Clone, Copy)]
enum Check {
    OfRelease(fn(&Candidate<'_>) -> Vec<Finding>),
    OfSource(fn(&Candidate<'_>, &Input) -> Vec<Finding>),
}

impl Api {
    /// Runs the rules on a prepared change, and has its release remember the warnings.
    pub(crate) async fn review(
        &self,
        prepared: &mut Prepared,
        occasion: Occasion,
    ) -> Result<Vec<Finding>, Fault> {
        let findings = Box::pin(self.review_candidate(Candidate::of(prepared, occasion))).await?;

        let is_remembered = |finding: &&Finding| {
            matches!(finding.level, Level::Warning | Level::NeedsConsent)
                && RULES.iter().any(|rule| rule.code == finding.code && !rule.is_passing)
        };
        prepared.remember_warnings(findings.iter().filter(is_remembered).map(Finding::sentence).collect());
        Ok(findings)
    }

    /// Gathers the evidence, and runs the rules.
    pub(crate) async fn review_candidate(&self, mut candidate: Candidate<'_>) -> Result<Vec<Finding>, Fault> {
        candidate.evidence = Box::pin(evidence::gather(self, &candidate)).await?;
        Ok(run(&candidate))
    }
}

/// Lets a change proceed unless it has a refusal, or a finding whose consent is not among `accepted`.
///
/// # Errors
/// One line for each such finding, the refusals first.
pub(crate) fn admit(findings: &[Finding], accepted: &[String]) -> Result<(), Fault> {
    forecast::record_findings(findings);
    let needs_consent = !forecast::assumes_consent();
    let refusals = findings.iter().filter(|finding| finding.is_refusal());
    let unaccepted = findings.iter().filter(|finding| needs_consent && finding.lacks_consent(accepted));
    let obstacles: Vec<&Finding> = refusals.chain(unaccepted).collect();
    let Some(first) = obstacles.first() else { return Ok(()) };

    let describe = |finding: &&Finding| match finding.consent_purpose() {
        None => finding.sentence(),
        Some(purpose) => format!(
            "{}. Nothing was changed: to {purpose}, use --yes (nodectl 0.9 or later; a consent in the API)",
            finding.sentence()
        ),
    };
    let lines: Vec<String> = obstacles.iter().map(describe).collect();
    Err(first.to_rejection(lines.join("\n")).into())
}

/// The note of a plan whose image is not built, which names the rules that cannot be settled yet.
pub(crate) fn not_built_note(prepared: &Prepared) -> Finding {
    let open: Vec<&str> = RULES.iter().filter(|rule| rule.depends_on_image).map(|rule| rule.code).collect();
    let text = format!("these rules need the image, and are settled after the build: {}", open.join(", "));
    Finding::note(&prepared.app, text).with_code(code::NOT_BUILT)
}

fn run(candidate: &Candidate<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for rule in RULES.iter().filter(|rule| rule.occasions.contains(&candidate.occasion)) {
        let found = match (rule.check, candidate.input) {
            (Check::OfRelease(check), _) => check(candidate),
            (Check::OfSource(check), Some(input)) => check(candidate, input),
            (Check::OfSource(_), None) => Vec::new(),
        };
        for mut finding in found {
            finding.is_provisional |= rule.depends_on_image && candidate.is_unbuilt();
            findings.push(finding.with_code(rule.code));
        }
    }
    findings
}

const fn of_release(
    code: &'static str,
    occasions: &'static [Occasion],
    check: fn(&Candidate<'_>) -> Vec<Finding>,
) -> Rule {
    Rule { code, occasions, check: Check::OfRelease(check), depends_on_image: false, is_passing: false }
}

const fn of_source(
    code: &'static str,
    occasions: &'static [Occasion],
    check: fn(&Candidate<'_>, &Input) -> Vec<Finding>,
) -> Rule {
    Rule { code, occasions, check: Check::OfSource(check), depends_on_image: false, is_passing: false }
}

impl Rule {
    const fn with_image(self) -> Self {
        Self { depends_on_image: true, ..self }
    }

    const fn passing(self) -> Self {
        Self { is_passing: true, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn manual_lists_exactly_the_codes_of_the_rules() {
        let page = include_str!("../../../../../../docs/findings.md");
        let rows = page.split("## Codes").nth(1).unwrap().lines();
        let documented: BTreeSet<&str> =
            rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();

        let codes = RULES.iter().map(|rule| rule.code).chain([
            code::FORECAST,
            code::NOT_BUILT,
            code::ROLLBACK,
            code::VIEWER_PLAN,
        ]);
        assert_eq!(codes.clone().collect::<BTreeSet<_>>(), documented);
        assert_eq!(codes.count(), documented.len(), "two rules have the same code");
    }

    #[test]
    fn rules_of_a_rollback_need_no_source() {
        for rule in RULES.iter().filter(|rule| rule.occasions.contains(&Rollback)) {
            assert!(matches!(rule.check, Check::OfRelease(_)), "{}", rule.code);
        }
    }
}
