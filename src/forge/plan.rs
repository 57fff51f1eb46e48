//! Compares the forge's state with the recorded attempts, and decides the next step for each target. Pure.

use super::ci::Verdict;
use super::client::PullRequest;
use super::records::{Approval, Attempt, Status, Target};
use std::collections::{BTreeMap, BTreeSet};

/// The forge's state, as far as this leader has seen it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observation {
    pub head: Option<String>,
    /// The commit whose checks were read last, and their result.
    pub ci: Option<(String, Verdict)>,
    /// All open ones that have or may get a preview.
    pub pull_requests: Option<Vec<PullRequest>>,
}

/// The cluster's state for one connection.
#[derive(Default)]
pub(crate) struct Recorded {
    pub connection_version: u64,
    pub waits_for_ci: bool,
    /// That of the app's variables while no deploy has created the app; otherwise 0.
    pub config_version: u64,
    pub attempts: BTreeMap<Target, Attempt>,
    /// The targets whose attempts count as deployed, although the watch has reverted them.
    pub reverted: BTreeSet<Target>,
    pub approvals: BTreeMap<u64, Approval>,
    /// The pull requests whose previews have not ended.
    pub previews: BTreeSet<u64>,
    /// The pull requests whose previews lack something that the connection grants now.
    pub lacking_grants: BTreeSet<u64>,
    /// A pull request that was last updated before this time gets no first preview.
    pub stale_before_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// See [`Attempt::request`].
    Deploy {
        commit: String,
        request: u64,
    },
    AwaitApproval {
        commit: String,
    },
    /// Records the reason that the branch's commit is not deployed yet.
    AwaitCi {
        commit: String,
        request: u64,
        status: Status,
        message: String,
    },
    /// Turns a deployed attempt into a failed one.
    RecordRevert,
    /// Sends the attempt's status to the forge.
    Report,
    /// Ends the preview, and forgets the pull request.
    Close,
}

pub(crate) fn plan(observed: &Observation, recorded: &Recorded) -> BTreeMap<Target, Step> {
    // Any other step for the target comes first.
    let mut steps: BTreeMap<_, _> = recorded.reverted.iter().map(|it| (*it, Step::RecordRevert)).collect();
    if let Some(head) = &observed.head {
        let step = if needs_checks(head, recorded) {
            let judged = observed.ci.as_ref().filter(|(commit, _)| commit == head);
            judged.and_then(|(_, verdict)| plan_checked_deploy(head, verdict, recorded))
        } else {
            plan_deploy(recorded.attempts.get(&Target::Branch), head, branch_request(head, recorded))
        };
        steps.extend(step.map(|step| (Target::Branch, step)));
    }
    let Some(open) = &observed.pull_requests else { return steps };

    for request in open {
        steps.extend(
            plan_pull_request(request, recorded).map(|step| (Target::PullRequest(request.number), step)),
        );
    }

    // An approval alone is not closed: it may be newer than the observation.
    let previews = recorded.previews.iter().copied().map(Target::PullRequest);
    for target in recorded.attempts.keys().copied().chain(previews) {
        if target != Target::Branch
            && open.iter().all(|request| Target::PullRequest(request.number) != target)
        {
            steps.insert(target, Step::Close);
        }
    }
    steps
}

/// Whether the next step for the head of the branch depends on its checks. A deploy that has started is finished.
pub(crate) fn needs_checks(head: &str, recorded: &Recorded) -> bool {
    let has_started = |attempt: &Attempt| {
        attempt.commit == head
            && attempt.request >= branch_request(head, recorded)
            && !matches!(attempt.status, Status::WaitingForCi | Status::CiFailed | Status::Waiting)
    };
    recorded.waits_for_ci && !recorded.attempts.get(&Target::Branch).is_some_and(has_started)
}

/// A first build may have failed for lack of a variable. Its repeat stays the same step while it runs.
fn branch_request(head: &str, recorded: &Recorded) -> u64 {
    let attempt = recorded.attempts.get(&Target::Branch);
    let unfailed = attempt.filter(|it| it.commit == head && it.status != Status::Failed);
    let repeat = unfailed.map_or(recorded.config_version, |it| it.request);
    recorded.connection_version.max(repeat)
}

fn plan_checked_deploy(head: &str, verdict: &Verdict, recorded: &Recorded) -> Option<Step> {
    let request = branch_request(head, recorded);
    let status = match verdict {
        Verdict::Passed => return Some(Step::Deploy { commit: head.to_owned(), request }),
        Verdict::Failed(_) => Status::CiFailed,
        Verdict::Unreported | Verdict::Pending { .. } => Status::WaitingForCi,
    };

    let message = verdict.message();
    match recorded.attempts.get(&Target::Branch) {
        Some(it) if it.commit == head && it.request == request && it.message == message => plan_report(it),
        _ => Some(Step::AwaitCi { commit: head.to_owned(), request, status, message }),
    }
}

fn plan_pull_request(request: &PullRequest, recorded: &Recorded) -> Option<Step> {
    let attempt = recorded.attempts.get(&Target::PullRequest(request.number));
    let approval = recorded.approvals.get(&request.number).filter(|it| it.commit == request.commit);

    // The deploy records the new grants when it starts, and must then stay the same step.
    let same_commit = attempt.filter(|attempt| attempt.commit == request.commit);
    let mut version = same_commit.map_or(0, |attempt| attempt.request);
    if recorded.lacking_grants.contains(&request.number) {
        version = version.max(recorded.connection_version);
    }
    if let Some(approval) = approval {
        return plan_deploy(attempt, &request.commit, approval.version.max(version));
    }

    if attempt.is_none() && request.updated_at_ms.is_some_and(|time| time < recorded.stale_before_ms) {
        return None;
    }
    // Deleting the branch of a pull request can make it look like one from a fork.
    match same_commit {
        _ if !request.is_from_fork => plan_deploy(attempt, &request.commit, version),
        Some(attempt) if !matches!(attempt.status, Status::Waiting | Status::Deploying) => {
            plan_report(attempt)
        }
        _ => Some(Step::AwaitApproval { commit: request.commit.clone() }),
    }
}

fn plan_deploy(attempt: Option<&Attempt>, commit: &str, request: u64) -> Option<Step> {
    let is_final = |status: Status| matches!(status, Status::Deployed | Status::Failed | Status::Skipped);
    match attempt.filter(|it| it.commit == commit && it.request >= request && is_final(it.status)) {
        Some(attempt) => plan_report(attempt),
        None => Some(Step::Deploy { commit: commit.to_owned(), request }),
    }
}

fn plan_report(attempt: &Attempt) -> Option<Step> {
    (!attempt.is_reported).then_some(Step::Report)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PULL: Target = Target::PullRequest(1);

    fn attempt(commit: &str, request: u64, status: Status) -> Attempt {
        Attempt { commit: commit.into(), request, status, is_reported: true, ..Attempt::default() }
    }

    fn deploy(commit: &str, request: u64) -> Option<Step> {
        Some(Step::Deploy { commit: commit.into(), request })
    }

    fn open(commit: &str, is_from_fork: bool) -> Observation {
        let (commit, base_branch) = (commit.to_owned(), "main".to_owned());
        let request = PullRequest { number: 1, commit, base_branch, is_from_fork, updated_at_ms: Some(100) };
        Observation { pull_requests: Some(vec![request]), ..Observation::default() }
    }

    #[test]
    fn a_revert_is_recorded_and_then_reported_without_another_deploy() {
        let observed = Observation { head: Some("b".into()), ..Observation::default() };
        let failed = Attempt { is_reported: false, ..attempt("b", 0, Status::Failed) };
        for (last, reverted, expected) in [
            (attempt("b", 0, Status::Deployed), vec![], None),
            (attempt("b", 0, Status::Deployed), vec![Target::Branch], Some(Step::RecordRevert)),
            (failed, vec![], Some(Step::Report)),
            (attempt("a", 0, Status::Deployed), vec![Target::Branch], deploy("b", 0)),
        ] {
            let attempts = [(Target::Branch, last)].into();
            let recorded =
                Recorded { attempts, reverted: reverted.into_iter().collect(), ..Recorded::default() };
            assert_eq!(plan(&observed, &recorded).remove(&Target::Branch), expected);
        }
    }

    #[test]
    fn the_head_of_the_branch_is_deployed_once() {
        let observed = Observation { head: Some("b".into()), ..Observation::default() };
        for (case, last, expected) in [
            ("a new connection", None, deploy("b", 5)),
            ("a new commit", Some(attempt("a", 5, Status::Deployed)), deploy("b", 5)),
            ("a replayed delivery", Some(attempt("b", 5, Status::Deployed)), None),
            ("a failed build", Some(attempt("b", 5, Status::Failed)), None),
            ("a lost leader", Some(attempt("b", 5, Status::Deploying)), deploy("b", 5)),
            ("connected again", Some(attempt("b", 4, Status::Failed)), deploy("b", 5)),
            (
                "a lost status",
                Some(Attempt { is_reported: false, ..attempt("b", 5, Status::Deployed) }),
                Some(Step::Report),
            ),
        ] {
            let attempts = last.map(|last| (Target::Branch, last)).into_iter().collect();
            let recorded = Recorded { connection_version: 5, attempts, ..Recorded::default() };
            assert_eq!(plan(&observed, &recorded).remove(&Target::Branch), expected, "{case}");
        }
    }

    #[test]
    fn a_new_variable_repeats_a_failed_first_build_once() {
        let observed = Observation { head: Some("b".into()), ..Observation::default() };
        for (last, config_version, expected) in [
            (attempt("b", 5, Status::Failed), 8, deploy("b", 8)),
            (attempt("b", 8, Status::Deploying), 0, deploy("b", 8)),
            (attempt("b", 8, Status::Failed), 8, None),
            (attempt("b", 8, Status::Deployed), 0, None),
        ] {
            let attempts = [(Target::Branch, last)].into();
            let recorded =
                Recorded { connection_version: 5, config_version, attempts, ..Recorded::default() };
            assert_eq!(plan(&observed, &recorded).remove(&Target::Branch), expected);
        }
    }

    #[test]
    fn a_commit_is_deployed_only_after_its_own_checks_have_passed() {
        let failed = Verdict::Failed(vec!["test".into()]);
        let message = "these checks failed: test\nthe commit is deployed if a rerun passes";
        let held = Attempt { message: message.into(), ..attempt("b", 5, Status::CiFailed) };
        let hold = Step::AwaitCi {
            commit: "b".into(),
            request: 5,
            status: Status::CiFailed,
            message: message.into(),
        };
        let old = attempt("a", 5, Status::Deployed);
        for (case, judged, verdict, last, expected) in [
            ("the pass of an older commit", "a", Verdict::Passed, old.clone(), None),
            ("a pass", "b", Verdict::Passed, old.clone(), deploy("b", 5)),
            ("a failure", "b", failed.clone(), old, Some(hold.clone())),
            ("a known failure", "b", failed.clone(), held.clone(), None),
            ("a passing rerun", "b", Verdict::Passed, held, deploy("b", 5)),
            ("a failure after the deploy", "b", failed.clone(), attempt("b", 5, Status::Deployed), None),
            ("a lost leader", "a", Verdict::Passed, attempt("b", 5, Status::Deploying), deploy("b", 5)),
            ("connected again", "b", failed, attempt("b", 4, Status::Deployed), Some(hold)),
        ] {
            let ci = Some((judged.to_owned(), verdict));
            let observed = Observation { head: Some("b".into()), ci, pull_requests: None };
            let attempts = [(Target::Branch, last)].into();
            let recorded =
                Recorded { connection_version: 5, waits_for_ci: true, attempts, ..Recorded::default() };
            assert_eq!(plan(&observed, &recorded).remove(&Target::Branch), expected, "{case}");
        }
    }

    #[test]
    fn each_commit_of_a_fork_needs_its_own_approval() {
        let mut recorded = Recorded::default();
        let step = |commit: &str, recorded: &Recorded| plan(&open(commit, true), recorded).remove(&PULL);
        assert_eq!(step("a", &recorded), Some(Step::AwaitApproval { commit: "a".into() }));

        recorded.attempts.insert(PULL, attempt("a", 0, Status::NeedsApproval));
        assert_eq!(step("a", &recorded), None);

        recorded.approvals.insert(1, Approval { commit: "a".into(), version: 9 });
        assert_eq!(step("a", &recorded), deploy("a", 9));

        recorded.attempts.insert(PULL, attempt("a", 9, Status::Deployed));
        assert_eq!(step("a", &recorded), None);
        assert_eq!(step("b", &recorded), Some(Step::AwaitApproval { commit: "b".into() }));
    }

    #[test]
    fn a_new_grant_deploys_a_pull_request_once_more() {
        let mut recorded =
            Recorded { connection_version: 7, lacking_grants: [1].into(), ..Recorded::default() };
        let step = |recorded: &Recorded| plan(&open("a", false), recorded).remove(&PULL);
        recorded.attempts.insert(PULL, attempt("a", 0, Status::Deployed));
        assert_eq!(step(&recorded), deploy("a", 7));

        recorded.attempts.insert(PULL, attempt("a", 7, Status::Failed));
        assert_eq!(step(&recorded), None);

        recorded.lacking_grants.clear();
        recorded.attempts.insert(PULL, attempt("a", 7, Status::Deploying));
        assert_eq!(step(&recorded), deploy("a", 7));
    }

    #[test]
    fn only_a_list_without_the_pull_request_closes_its_preview() {
        let recorded = Recorded { previews: [1].into(), ..Recorded::default() };
        assert!(plan(&Observation::default(), &recorded).is_empty());

        let none_open = Observation { pull_requests: Some(Vec::new()), ..Observation::default() };
        assert_eq!(plan(&none_open, &recorded).remove(&PULL), Some(Step::Close));
    }

    #[test]
    fn an_expired_preview_returns_with_the_next_commit() {
        let mut recorded = Recorded { stale_before_ms: 200, ..Recorded::default() };
        assert!(plan(&open("a", false), &recorded).is_empty());

        recorded.attempts.insert(PULL, attempt("a", 0, Status::Deployed));
        assert!(plan(&open("a", false), &recorded).is_empty());
        assert_eq!(plan(&open("b", false), &recorded).remove(&PULL), deploy("b", 0));
    }
}
