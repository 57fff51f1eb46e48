//! Commit statuses. GitLab files them under a project, a ref and a pipeline; the others only under the commit.

use super::{Client, Error, Kind};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use std::time::Duration;

/// GitHub refuses a longer description.
const DESCRIPTION_CHARS_MAX: usize = 140;
/// GitLab answers 409 while another status of the commit is written, as those of a monorepo's apps are.
const CONFLICT_DELAYS_MS: [u64; 3] = [250, 500, 1000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitState {
    Waiting,
    Running,
    Success,
    Failure,
    Canceled,
}

#[derive(Debug)]
pub struct CommitStatus {
    pub state: CommitState,
    /// Tells this status from the others of the commit.
    pub context: String,
    pub description: String,
    /// May be empty.
    pub url: String,
    pub pull_request: Option<u64>,
}

impl Client {
    pub async fn set_status(&self, commit: &str, status: &CommitStatus) -> Result<(), Error> {
        let is_gitlab = self.endpoint.kind == Kind::GitLab;
        let state = match status.state {
            CommitState::Running if is_gitlab => "running",
            CommitState::Waiting | CommitState::Running => "pending",
            CommitState::Success => "success",
            CommitState::Failure if is_gitlab => "failed",
            CommitState::Failure => "failure",
            CommitState::Canceled if is_gitlab => "canceled",
            CommitState::Canceled => "error",
        };

        let description: String = status.description.chars().take(DESCRIPTION_CHARS_MAX).collect();
        let mut body = json!({ "state": state, "description": description });
        body[if is_gitlab { "name" } else { "context" }] = json!(status.context);
        if !status.url.is_empty() {
            body["target_url"] = json!(status.url);
        }

        match status.pull_request {
            Some(number) if is_gitlab => self.set_merge_request_status(number, commit, body).await,
            _ => self.post_status(None, commit, &body).await,
        }
    }

    async fn set_merge_request_status(
        &self,
        number: u64,
        commit: &str,
        mut body: Value,
    ) -> Result<(), Error> {
        // A merge request shows the statuses of its source project, where the token may have no rights.
        let request = unless_final(self.send(Method::GET, &self.pull_request_path(number), None).await)?;
        let request = request.unwrap_or_default();
        let fork = request["source_project_id"].as_u64().filter(|id| request["target_project_id"] != *id);
        if let Some((fork, branch)) = fork.zip(request["source_branch"].as_str()) {
            let mut body = body.clone();
            body["ref"] = json!(branch);
            if unless_final(self.post_status(Some(fork), commit, &body).await)?.is_some() {
                return Ok(());
            }
        }

        // After a merge, the commit's newest pipeline may be that of the target branch.
        if body["state"] == "canceled" {
            let path = format!("/repository/commits/{commit}/statuses?per_page=100");
            let listed = unless_final(self.send(Method::GET, &path, None).await)?.unwrap_or_default();
            if let Some(own) = listed.as_array().into_iter().flatten().find(|it| it["name"] == body["name"]) {
                body["ref"] = own["ref"].clone();
            }
        }

        // Without a ref, GitLab needs a pipeline or a branch that has the commit.
        match self.post_status(None, commit, &body).await {
            Err(Error::Refused { status: StatusCode::NOT_FOUND, .. }) => {
                body["ref"] = json!(format!("refs/merge-requests/{number}/head"));
                self.post_status(None, commit, &body).await
            }
            result => result,
        }
    }

    /// `fork` is the id of another project in GitLab.
    async fn post_status(&self, fork: Option<u64>, commit: &str, body: &Value) -> Result<(), Error> {
        let (path, mut delays) = (format!("/statuses/{commit}"), CONFLICT_DELAYS_MS.into_iter());
        loop {
            let result = match fork.map(|id| self.endpoint.gitlab_project(id)) {
                Some(url) => self.send_to(Method::POST, &format!("{url}{path}"), Some(body)).await,
                None => self.send(Method::POST, &path, Some(body)).await,
            };
            match (result, delays.next()) {
                // GitLab refuses the state that a status has already.
                (Err(Error::Refused { message, .. }), _) if message.contains("Cannot transition") => {
                    return Ok(());
                }
                (Err(Error::Refused { status: StatusCode::CONFLICT, .. }), Some(delay_ms)) => {
                    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                }
                (result, _) => return result.map(drop),
            }
        }
    }
}

/// `None` for a refusal that another try would not change.
fn unless_final<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.may_pass() => Err(error),
        result => Ok(result.ok()),
    }
}
