//! The checks of a running app. `status` shows their problems and warnings, and `why` adds its notes to them.
//!
//! ```text
//!   state + `Inspection` (I/O) ─► Case ─► CHECKS (pure) ─► findings ─► `status`, `why`
//! ```
//!
//! To add a check, write its function, and give it a row in [`CHECKS`].

use super::{callers, dependencies, exposure, readiness, scaling, sidecars};
use crate::public::failover::single_member;
use crate::public::ingress::report::IngressReport;
use crate::public::operations;
use crate::public::workloads::configuration::passwords;
use crate::public::workloads::rollout::redeploy::outdated_secrets_warning;
use crate::public::workloads::rollout::refusals::exposed_routes;
use crate::public::workloads::rollout::reports::anonymous_access::OpenRoute;
use crate::public::workloads::rollout::reports::kills;
use crate::public::workloads::rollout::rules::safety::env_files;
use crate::public::workloads::target;
use crate::{Api, View};
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{AUTOSCALE_FAILING, DEPLOY_FAILED, JOB_FAILED};
use nodectl_model::app::{App, AppSpec};
use nodectl_model::finding::{Finding, code};
use nodectl_model::instance::Instance;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::explain::Subject;
use nodectl_scheduler::split;
use std::time::Duration;

pub(super) const DEPENDENCY_DOWN: &str = "dependency-down";
pub(super) const INSTANCE_FAILING: &str = "instance-failing";
pub(super) const OPERATION: &str = "operation";
pub(super) const UNPLACED: &str = "unplaced";

/// The image may be on an unreachable node, and `status` has to answer in an outage.
const IMAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// In the order of their findings.
const CHECKS: &[Check] = &[
    of_every_app(DEPLOY_FAILED, readiness::failed_deployment).summarizing(),
    of_every_app(INSTANCE_FAILING, readiness::failing_instances).summarizing(),
    of_every_app(JOB_FAILED, readiness::failed_jobs).summarizing(),
    of_every_app(UNPLACED, readiness::unplaced).summarizing(),
    of_every_app("sidecar-failing", sidecars::check),
    of_every_app("ingress", ingress),
    // A list has a row for the dependency itself.
    of_one_app(DEPENDENCY_DOWN, |it| dependencies::check(it.state, it.app)),
    of_every_app("local-backups", |it| it.warn(it.state.same_machine_warning(&it.app.key))),
    of_every_app("single-member", |it| single_member::check(it.state, it.app)),
    of_one_app("single-member", |it| single_member::check_databases_of(it.state, it.app)),
    of_one_app(AUTOSCALE_FAILING, scaling::check),
    of_one_app("private-site-file", |it| it.warn(it.inspection.site_files.clone())),
    of_one_app("ignored-env-file", |it| it.warn(it.inspection.env_files.clone())),
    of_one_app("published-project", |it| it.warn(it.inspection.published_project.clone())),
    of_one_app("unencrypted-password", |it| it.warn(it.spec().and_then(passwords::warning))),
    of_one_app(code::EXPOSED_ROUTE, exposed),
    of_one_app(code::ANONYMOUS_ACCESS, |it| it.warn(it.inspection.open_routes.clone())),
    of_one_app(code::UDP_PORT, |it| {
        it.warn(it.spec().map(|spec| it.state.udp_warnings(spec)).unwrap_or_default())
    }),
    of_one_app("lost-files", |it| it.warn(it.inspection.layer_files.clone())),
    of_one_app("killed", killed),
    of_one_app("shared-resource", |it| it.warn(it.state.environment_warning(it.app))),
    of_one_app("unconfined-environment", |it| it.warn(it.state.confinement_warning(it.app))),
    of_one_app("rehearsal-reach", |it| it.warn(it.state.rehearsal_warning(it.app))),
    of_one_app("undeclared-caller", |it| it.warn(callers::warning(it.state, it.app, it.now))),
    of_one_app("outdated-secret", |it| it.warn(outdated_secrets_warning(it.state, &it.app.key))),
    of_one_app("outdated-stack", |it| it.warn(it.state.explain_stacks(it.app))),
    of_one_app("split-project", |it| it.warn(split::warning(it.state, &it.app.key))),
    of_one_app(OPERATION, active_operations),
];

/// The app to check, and the evidence.
pub(super) struct Case<'a> {
    pub view: &'a View,
    pub state: &'a ClusterState,
    pub app: &'a App,
    /// Those that the caller has asked about.
    pub instances: Vec<&'a Instance>,
    pub ingress: &'a IngressReport<'a>,
    pub inspection: &'a Inspection,
    pub now: Timestamp,
}

/// The command that runs the checks.
#[derive(Clone, Copy)]
pub(super) enum Reader {
    /// `status` of all apps, and `app ls`.
    List,
    Status,
    Why,
}

/// The evidence from an app's image and its nodes. It is empty in a list of apps.
#[derive(Default)]
pub(super) struct Inspection {
    site_files: Option<String>,
    published_project: Option<String>,
    layer_files: Vec<String>,
    open_routes: Vec<String>,
    env_files: Vec<String>,
    pub scaling: scaling::Readings,
}

struct Check {
    code: &'static str,
    run: fn(&Case<'_>) -> Vec<Finding>,
    /// It is cheap enough, and matters enough, for a list of thousands of apps.
    is_listed: bool,
    /// `why` has the scheduler's longer account under the same code, and so skips it.
    is_summary: bool,
}

pub(super) fn run(case: &Case<'_>, reader: Reader) -> Vec<Finding> {
    let applies = |check: &&Check| match reader {
        Reader::List => check.is_listed,
        Reader::Status => true,
        Reader::Why => !check.is_summary,
    };

    let mut findings = Vec::new();
    for check in CHECKS.iter().filter(applies) {
        findings.extend((check.run)(case).into_iter().map(|finding| finding.with_code(check.code)));
    }
    findings
}

impl Inspection {
    pub async fn of(api: &Api, state: &ClusterState, app: &App) -> Self {
        let mut inspection = Self::default();
        if let Some(release) = target::release_of(state, app)
            && let Ok(Ok(image)) = tokio::time::timeout(IMAGE_TIMEOUT, api.host.image(&release.image)).await
        {
            inspection.site_files = api.site_files_warning(&release.image, &image).await;
            inspection.env_files = env_files::warnings(&app.key, &image.labels);
            inspection.published_project = exposure::warning(&*api.host, release, image.working_dir).await;
        }
        if let Some(release) = target::release_of(state, app) {
            let routes = Vec::from_iter(&release.spec.routes);
            let open = api.find_open_routes(state, &app.key, &routes).await;
            inspection.open_routes = open.iter().map(OpenRoute::describe).collect();
        }
        inspection.scaling = scaling::Readings::of(&api.host.usage(), state, app);
        inspection.layer_files = api.layer_warnings(state, app).await;
        inspection
    }
}

impl<'a> Case<'a> {
    /// That of the target release, or else of the serving one.
    pub fn spec(&self) -> Option<&'a AppSpec> {
        Some(&target::release_of(self.state, self.app)?.spec)
    }

    fn warn(&self, texts: impl IntoIterator<Item = String>) -> Vec<Finding> {
        texts.into_iter().map(|text| Finding::warning(&self.app.key, text)).collect()
    }
}

/// Missing certificates and closed ports.
fn ingress(case: &Case<'_>) -> Vec<Finding> {
    let key = &case.app.key;
    let Some(spec) = case.spec() else { return Vec::new() };
    if case.app.removing {
        return Vec::new();
    }
    case.ingress.problems(key, spec).into_iter().map(|text| Finding::problem(key, text)).collect()
}

fn exposed(case: &Case<'_>) -> Vec<Finding> {
    let Some(spec) = case.spec() else { return Vec::new() };
    case.warn(exposed_routes::describe_running(case.state, case.app, spec))
}

fn killed(case: &Case<'_>) -> Vec<Finding> {
    let last = case.state.deployments_of(&case.app.key).last();
    case.warn(last.and_then(|deployment| kills::warning(case.view, &case.app.key, deployment.started_at)))
}

fn active_operations(case: &Case<'_>) -> Vec<Finding> {
    case.warn(operations::show::explain(case.state, &Subject::App(case.app.key.clone())))
}

const fn of_every_app(code: &'static str, run: fn(&Case<'_>) -> Vec<Finding>) -> Check {
    Check { code, run, is_listed: true, is_summary: false }
}

const fn of_one_app(code: &'static str, run: fn(&Case<'_>) -> Vec<Finding>) -> Check {
    Check { code, run, is_listed: false, is_summary: false }
}

impl Check {
    const fn summarizing(self) -> Self {
        Self { is_summary: true, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_the_code_of_each_check() {
        let page = include_str!("../../../../../docs/diagnosis.md");
        for check in CHECKS {
            assert!(page.contains(&format!("| `{}` |", check.code)), "{}", check.code);
        }
    }
}
