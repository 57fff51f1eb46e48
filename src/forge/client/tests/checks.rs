//! Reads the checks of a commit from mocks of GitHub and GitLab. `tests/cluster/forge` uses a real Gitea.

use super::*;

/// Reads the checks of `main` from a forge that answers requests with these parts in their paths.
async fn checks(kind: Kind, lists: Vec<(&'static str, Response)>) -> Result<Vec<String>, Error> {
    let mock = Mock::serve(kind, "acme/shop", move |head, _| {
        let found = lists.iter().find(|(part, _)| request_line(head).1.contains(part));
        found.map_or_else(|| refusal(404, "Not Found"), |(_, response)| response.clone())
    })
    .await;
    let checks = mock.client.checks(COMMIT, "main").await?;
    let names = checks.all.iter().map(|check| format!("{} {:?}", check.name, check.state));
    Ok(names.chain(checks.lacks_check_runs.then(|| "no check runs".to_owned())).collect())
}

fn workflow_runs() -> Response {
    let run = |id: u64, workflow: u64, name: &str, event: &str, branch: &str, conclusion: Option<&str>| {
        let status = if conclusion.is_some() { "completed" } else { "in_progress" };
        json!({ "id": id, "check_suite_id": id, "workflow_id": workflow, "name": name, "event": event,
                "head_branch": branch, "status": status, "conclusion": conclusion })
    };
    success(json!({ "workflow_runs": [
        run(3, 20, "Nightly", "schedule", "main", Some("failure")),
        run(2, 10, "CI", "push", "topic", Some("cancelled")),
        run(1, 10, "CI", "push", "main", None),
    ] }))
}

#[tokio::test]
async fn github_has_statuses_check_runs_and_workflow_runs() {
    let job = |suite: u64, name: &str, conclusion: &str| json!({ "name": name, "status": "completed", "conclusion": conclusion, "check_suite": { "id": suite } });
    let statuses = json!({ "state": "failure", "statuses": [
        { "context": "nodectl/other", "state": "pending" },
        { "context": "ci/jenkins", "state": "error" },
    ] });
    let jobs = json!({ "check_runs": [
        job(1, "test", "success"), job(1, "docs", "skipped"), job(2, "test", "cancelled"),
        job(3, "fuzz", "failure"), job(9, "scan", "timed_out"),
    ] });

    let lists =
        vec![("/status?", success(statuses)), ("/check-runs?", success(jobs)), ("/runs?", workflow_runs())];
    assert_eq!(
        checks(Kind::GitHub, lists).await.unwrap(),
        ["CI Pending", "ci/jenkins Failed", "docs Skipped", "scan Failed", "test Passed"]
    );
}

#[tokio::test]
async fn a_github_token_must_read_check_runs_or_workflow_runs() {
    let denied = || refusal(403, "Resource not accessible by personal access token");
    let lists = |jobs: Response, workflows: Response| {
        vec![("/status?", success(json!({ "statuses": [] }))), ("/check-runs?", jobs), ("/runs?", workflows)]
    };

    assert_eq!(
        checks(Kind::GitHub, lists(denied(), workflow_runs())).await.unwrap(),
        ["CI Pending", "no check runs"]
    );
    let error = checks(Kind::GitHub, lists(denied(), denied())).await.unwrap_err();
    assert!(error.to_string().ends_with("let the token read Actions"), "{error}");
    assert!(checks(Kind::GitHub, lists(refusal(502, "Bad Gateway"), workflow_runs())).await.is_err());
}

#[tokio::test]
async fn gitlab_counts_the_newest_job_of_each_name_on_the_branch() {
    let job = |id: u64, name: &str, status: &str, reference: &str, may_fail: bool| json!({ "id": id, "name": name, "status": status, "ref": reference, "allow_failure": may_fail });
    let first_page = vec![job(1, "test", "failed", "main", false); PAGE_SIZE];
    let second_page = json!([
        job(2, "test", "success", "main", false),
        job(3, "test", "canceled", "topic", false),
        job(4, "lint", "failed", "main", true),
        job(5, "cleanup", "manual", "main", true),
        job(6, "approve", "manual", "main", false),
        job(7, "package", "created", "main", false),
        job(8, "nodectl/shop", "pending", "main", false),
    ]);

    let lists = vec![("&page=1", success(json!(first_page))), ("&page=2", success(second_page))];
    assert_eq!(
        checks(Kind::GitLab, lists).await.unwrap(),
        ["approve Pending", "cleanup Passed", "lint Passed", "package Pending", "test Passed"]
    );
}
