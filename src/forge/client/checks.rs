//! Reads the results of a commit's CI. Every forge has commit statuses, and GitHub also has check runs and workflow runs.

use super::{Client, Error, Kind, PAGE_SIZE};
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Starts the name of each status that a cluster sets.
pub const OWN_PREFIX: &str = "nodectl/";
/// GitHub lists at most 1,000 runs of a commit.
const PAGES_MAX: usize = 20;
/// A name goes into a replicated record.
pub const NAME_CHARS_MAX: usize = 200;
/// The events that test a commit. Schedules and Dependabot also file their runs under the head of the branch.
const TESTING_EVENTS: [&str; 3] = ["push", "pull_request", "merge_group"];

/// The newest result of one job.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Check {
    pub name: String,
    pub state: CheckState,
    /// GitHub's check suite. A job cannot depend on one of another suite.
    pub suite: Option<u64>,
}

/// The checks of a commit.
#[derive(Debug)]
pub struct Checks {
    pub all: Vec<Check>,
    /// The token reads GitHub's workflows, but not the check runs, with which other services report.
    pub lacks_check_runs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckState {
    Pending,
    /// Also for one that may fail.
    Passed,
    /// By a condition, or because an earlier job failed.
    Skipped,
    Failed,
}

/// An item of any of the lists. Each list has only some of the fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    id: u64,
    name: Option<String>,
    context: Option<String>,
    state: Option<String>,
    status: Option<String>,
    conclusion: Option<String>,
    allow_failure: Option<bool>,
    #[serde(rename = "ref")]
    reference: Option<String>,
    event: Option<String>,
    head_branch: Option<String>,
    workflow_id: Option<u64>,
    check_suite_id: Option<u64>,
    check_suite: Option<Suite>,
}

#[derive(Clone, Deserialize)]
struct Suite {
    id: Option<u64>,
}

impl Client {
    /// The checks of a commit of `branch`, in order and without the statuses of clusters.
    pub async fn checks(&self, commit: &str, branch: &str) -> Result<Checks, Error> {
        let mut all: Vec<Check> = match self.endpoint.kind {
            Kind::GitLab => {
                let jobs = self.entries(&format!("/repository/commits/{commit}/statuses?"), None).await?;
                gitlab_checks(&jobs, branch)
            }
            Kind::GitHub | Kind::Gitea => {
                let statuses = self.entries(&format!("/commits/{commit}/status?"), Some("statuses")).await?;
                statuses.iter().filter(|status| !status.is_own()).map(Entry::status_check).collect()
            }
        };
        let mut lacks_check_runs = false;
        if self.endpoint.kind == Kind::GitHub {
            let runs = self.github_runs(commit, branch).await?;
            all.extend(runs.all);
            lacks_check_runs = runs.lacks_check_runs;
        }

        all.sort();
        all.dedup();
        Ok(Checks { all, lacks_check_runs })
    }

    /// A fine-grained token cannot read the check runs of a private repository, and a server may have no Actions, so
    /// one of the two lists is enough.
    async fn github_runs(&self, commit: &str, branch: &str) -> Result<Checks, Error> {
        let jobs = self.entries(&format!("/commits/{commit}/check-runs?"), Some("check_runs")).await;
        let workflows =
            self.entries(&format!("/actions/runs?head_sha={commit}&"), Some("workflow_runs")).await;
        let lacks_check_runs = jobs.is_err();
        let all = match (jobs, workflows) {
            (Ok(jobs), Ok(workflows)) => Ok(github_checks(&jobs, &workflows, branch)),
            (Ok(jobs), Err(error)) if is_unreadable(&error) => Ok(github_checks(&jobs, &[], branch)),
            (Err(error), Ok(workflows)) if is_unreadable(&error) => {
                Ok(github_checks(&[], &workflows, branch))
            }
            (Err(Error::Refused { status, message }), Err(_)) if status == StatusCode::FORBIDDEN => {
                Err(Error::Refused { status, message: format!("{message}; let the token read Actions") })
            }
            (Err(error), _) | (_, Err(error)) => Err(error),
        }?;
        Ok(Checks { all, lacks_check_runs })
    }

    /// All pages of a list, which is the response itself or its field `key`.
    async fn entries(&self, path: &str, key: Option<&str>) -> Result<Vec<Entry>, Error> {
        let read = |mut value: Value| -> Result<Vec<Entry>, Error> {
            let list = match key {
                Some(key) => value.get_mut(key).ok_or(Error::Malformed)?.take(),
                None => value,
            };
            // Gitea writes an empty list as null.
            let entries: Option<Vec<Entry>> = serde_json::from_value(list).map_err(|_| Error::Malformed)?;
            Ok(entries.unwrap_or_default())
        };

        let mut entries = Vec::new();
        for number in 1..=PAGES_MAX {
            let page = self.get_page(&self.cache.checks, &self.page_path(path, number), read).await?;
            // An administrator of Gitea can lower the size of pages.
            let is_last = page.is_empty() || (page.len() < PAGE_SIZE && self.endpoint.kind != Kind::Gitea);
            entries.extend(page);
            if is_last {
                return Ok(entries);
            }
        }
        Err(Error::TooManyChecks(entries.len()))
    }
}

fn is_unreadable(error: &Error) -> bool {
    matches!(error, Error::Refused { status: StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, .. })
}

/// A commit can have pipelines for several refs, and several for one. Those of the branch take precedence.
fn gitlab_checks(jobs: &[Entry], branch: &str) -> Vec<Check> {
    let is_of_branch = |job: &Entry| job.reference.as_deref() == Some(branch);
    let mut jobs: Vec<&Entry> = jobs.iter().filter(|job| !job.is_own()).collect();
    if jobs.iter().any(|job| is_of_branch(job)) {
        jobs.retain(|job| is_of_branch(job));
    }

    jobs.sort_by_key(|job| job.id);
    let newest: BTreeMap<String, &Entry> = jobs.into_iter().map(|job| (job.name(), job)).collect();
    newest.into_values().map(Entry::status_check).collect()
}

/// One run counts for each workflow. It also stands for its jobs that wait for others, which have no check run yet.
fn github_checks(jobs: &[Entry], workflows: &[Entry], branch: &str) -> Vec<Check> {
    let is_test = |run: &&Entry| run.event.as_deref().is_some_and(|event| TESTING_EVENTS.contains(&event));
    let mut tests: Vec<&Entry> = workflows.iter().filter(is_test).collect();
    tests.sort_by_key(|run| (run.head_branch.as_deref() == Some(branch), run.id));
    let counted: BTreeMap<Option<u64>, &Entry> =
        tests.into_iter().map(|run| (run.workflow_id, run)).collect();

    let mut ignored_suites: BTreeSet<u64> = workflows.iter().filter_map(|run| run.check_suite_id).collect();
    ignored_suites.retain(|suite| counted.values().all(|run| run.check_suite_id != Some(*suite)));
    let is_ignored = |job: &Entry| {
        job.check_suite.as_ref().and_then(|it| it.id).is_some_and(|id| ignored_suites.contains(&id))
    };

    let jobs = jobs.iter().filter(|job| !is_ignored(job));
    counted.into_values().chain(jobs).map(Entry::run_check).collect()
}

impl Entry {
    fn name(&self) -> String {
        let name = self.context.as_deref().or(self.name.as_deref()).unwrap_or("default");
        name.trim().chars().filter(|c| !c.is_control()).take(NAME_CHARS_MAX).collect()
    }

    fn is_own(&self) -> bool {
        self.name().starts_with(OWN_PREFIX)
    }

    /// For a commit status, or a job of GitLab.
    fn status_check(&self) -> Check {
        let state = match self.state.as_deref().or(self.status.as_deref()).unwrap_or_default() {
            "success" | "warning" => CheckState::Passed,
            "skipped" => CheckState::Skipped,
            "failed" | "canceled" | "manual" if self.allow_failure == Some(true) => CheckState::Passed,
            "failed" | "canceled" | "failure" | "error" => CheckState::Failed,
            _ => CheckState::Pending,
        };
        Check { name: self.name(), state, suite: None }
    }

    /// For a check run or a workflow run.
    fn run_check(&self) -> Check {
        let state = match self.conclusion.as_deref() {
            _ if self.status.as_deref() != Some("completed") => CheckState::Pending,
            Some("success" | "neutral") => CheckState::Passed,
            Some("skipped") => CheckState::Skipped,
            _ => CheckState::Failed,
        };
        let suite = self.check_suite.as_ref().and_then(|it| it.id).or(self.check_suite_id);
        Check { name: self.name(), state, suite }
    }
}
