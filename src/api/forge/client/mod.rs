//! The REST APIs of GitHub, GitLab and Gitea: pull requests, commit statuses and webhooks.
//!
//! Gitea follows GitHub's API, so most differences are GitLab's.

use crate::git::Destinations;
use nodectl_base::outbound::{self, tls};
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Method, StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// The most that Gitea returns by default.
const PAGE_SIZE: usize = 50;
/// Each pull request costs a record in the state.
const PULL_REQUEST_PAGES_MAX: usize = 2;
const FILE_PAGES_MAX: usize = 6;
/// GitHub refuses a longer description.
const DESCRIPTION_CHARS_MAX: usize = 140;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    GitHub,
    GitLab,
    Gitea,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Gitea, Kind::GitLab, Kind::GitHub];

    pub fn name(self) -> &'static str {
        match self {
            Kind::GitHub => "github",
            Kind::GitLab => "gitlab",
            Kind::Gitea => "gitea",
        }
    }
}

/// The API of one repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    pub kind: Kind,
    /// Such as `https://api.github.com/repos/acme/shop`.
    pub url: String,
}

impl Endpoint {
    /// `origin` and `path` are those of the repository's web page. `api_url` is empty unless the user gave one.
    pub fn new(kind: Kind, origin: &str, path: &str, api_url: &str) -> Self {
        let api_url = api_url.trim().trim_end_matches('/');
        // A forge may be installed below a path. Only GitLab's repositories have more than two names.
        let (prefix, name) = match kind {
            Kind::GitLab => {
                let prefix = api_url.strip_prefix(origin).and_then(|rest| rest.strip_suffix("api/v4"));
                ("", prefix.and_then(|it| path.strip_prefix(it.trim_start_matches('/'))).unwrap_or(path))
            }
            _ => path.split_at(path.rmatch_indices('/').nth(1).map_or(0, |(index, _)| index + 1)),
        };

        let base = match kind {
            _ if !api_url.is_empty() => api_url.to_owned(),
            Kind::GitHub if origin == "https://github.com" => "https://api.github.com".to_owned(),
            Kind::GitHub => format!("{origin}/{prefix}api/v3"),
            Kind::GitLab => format!("{origin}/api/v4"),
            Kind::Gitea => format!("{origin}/{prefix}api/v1"),
        };
        let url = match kind {
            Kind::GitLab => format!("{base}/projects/{}", name.replace('/', "%2F")),
            _ => format!("{base}/repos/{name}"),
        };
        Self { kind, url }
    }

    pub fn host_and_port(&self) -> Option<(String, u16)> {
        let url = Url::parse(&self.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
        let host = url.host_str().filter(|_| url.username().is_empty() && url.password().is_none())?;
        Some((host.trim_matches(['[', ']']).to_owned(), url.port_or_known_default()?))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PullRequest {
    pub number: u64,
    pub commit: String,
    pub base_branch: String,
    /// Its author needed no write access to the repository.
    pub is_from_fork: bool,
    pub updated_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitState {
    Waiting,
    Running,
    Success,
    Failure,
}

#[derive(Debug)]
pub(crate) struct CommitStatus {
    pub state: CommitState,
    /// Tells this status from the others of the commit.
    pub context: String,
    pub description: String,
    /// May be empty.
    pub url: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("could not reach the forge's API: {0}")]
    Unreachable(String),
    #[error("the forge's API answered {status}: {message}")]
    Refused { status: StatusCode, message: String },
    #[error("the forge's API sent an unexpected response")]
    Malformed,
}

impl Error {
    /// Whether the same request may succeed later. GitHub reports its rate limit with 403.
    pub fn may_pass(&self) -> bool {
        let Error::Refused { status, message } = self else { return true };
        status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS || message.contains("rate limit")
    }
}

pub(crate) struct Client {
    endpoint: Endpoint,
    http: reqwest::Client,
}

impl Client {
    /// The client connects only to the addresses that `destinations` allows now.
    pub async fn new(
        endpoint: &Endpoint,
        token: &str,
        ca_pem: &str,
        destinations: &Destinations,
    ) -> Result<Self, Error> {
        let unreachable = |reason: &str| Error::Unreachable(reason.to_owned());
        let (host, port) = endpoint
            .host_and_port()
            .ok_or_else(|| unreachable("its URL must be https or http, without credentials"))?;
        let addresses =
            destinations.resolve(&host, port).await.map_err(|error| unreachable(&error.to_string()))?;

        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
        let token = token.split_once(':').map_or(token, |(_, token)| token);
        if !token.is_empty() {
            let (name, value) = match endpoint.kind {
                Kind::GitHub => (AUTHORIZATION, format!("Bearer {token}")),
                Kind::GitLab => (HeaderName::from_static("private-token"), token.to_owned()),
                Kind::Gitea => (AUTHORIZATION, format!("token {token}")),
            };
            let mut value =
                HeaderValue::try_from(value).map_err(|_| unreachable("the token is not valid"))?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }

        let builder = outbound::http_client()
            .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers)
            // A redirect or a proxy would bypass the check of the addresses.
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .resolve_to_addrs(&host, &addresses)
            .timeout(TIMEOUT)
            .tls_backend_preconfigured(tls::client_config(ca_pem));
        Ok(Self { endpoint: endpoint.clone(), http: builder.build().map_err(transport_error)? })
    }

    /// Succeeds if the endpoint is that of a repository that the token may read.
    pub async fn check(&self) -> Result<(), Error> {
        self.send(Method::GET, "", None).await?.get("id").map(drop).ok_or(Error::Malformed)
    }

    /// The most recently updated open pull requests for `branch`.
    pub async fn pull_requests(&self, branch: &str) -> Result<Vec<PullRequest>, Error> {
        let encoded: String = form_urlencoded::byte_serialize(branch.as_bytes()).collect();
        let path = match self.endpoint.kind {
            Kind::GitHub => format!("/pulls?state=open&sort=updated&direction=desc&base={encoded}&"),
            Kind::GitLab => {
                format!("/merge_requests?state=opened&order_by=updated_at&target_branch={encoded}&")
            }
            Kind::Gitea => "/pulls?state=open&sort=recentupdate&".to_owned(),
        };

        let listed = self.list(&path, PULL_REQUEST_PAGES_MAX).await?;
        let open = listed.iter().filter_map(|value| read_pull_request(self.endpoint.kind, value));
        Ok(open.filter(|request| request.base_branch == branch).collect())
    }

    /// `None` if it is closed or does not exist.
    pub async fn pull_request(&self, number: u64) -> Result<Option<PullRequest>, Error> {
        match self.send(Method::GET, &self.pull_request_path(number), None).await {
            Ok(value) => Ok(read_pull_request(self.endpoint.kind, &value)),
            Err(Error::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The old and new paths of the files that a pull request changes; `None` if they are not all known.
    pub async fn changed_paths(&self, number: u64) -> Result<Option<Vec<String>>, Error> {
        let resource = if self.endpoint.kind == Kind::GitLab { "diffs" } else { "files" };
        let path = format!("{}/{resource}?", self.pull_request_path(number));
        let files = self.list(&path, FILE_PAGES_MAX).await?;

        let keys = ["filename", "previous_filename", "new_path", "old_path"];
        let paths = files.iter().flat_map(|file| keys.map(|key| file[key].as_str())).flatten();
        let paths: Vec<String> = paths.filter(|path| !path.is_empty()).map(str::to_owned).collect();
        // GitLab computes the list in the background, and returns none until then.
        Ok((!paths.is_empty() && files.len() < FILE_PAGES_MAX * PAGE_SIZE).then_some(paths))
    }

    pub async fn set_status(&self, commit: &str, status: &CommitStatus) -> Result<(), Error> {
        let is_gitlab = self.endpoint.kind == Kind::GitLab;
        let state = match status.state {
            CommitState::Running if is_gitlab => "running",
            CommitState::Waiting | CommitState::Running => "pending",
            CommitState::Success => "success",
            CommitState::Failure if is_gitlab => "failed",
            CommitState::Failure => "failure",
        };

        let description: String = status.description.chars().take(DESCRIPTION_CHARS_MAX).collect();
        let mut body = json!({ "state": state, "description": description });
        body[if is_gitlab { "name" } else { "context" }] = json!(status.context);
        if !status.url.is_empty() {
            body["target_url"] = json!(status.url);
        }

        match self.send(Method::POST, &format!("/statuses/{commit}"), Some(body)).await {
            // GitLab refuses the state that a status has already.
            Err(Error::Refused { message, .. }) if message.contains("Cannot transition") => Ok(()),
            result => result.map(drop),
        }
    }

    /// Replaces any webhook for the same URL.
    pub async fn add_webhook(&self, url: &str, secret: &str) -> Result<(), Error> {
        let config = json!({ "url": url, "content_type": "json", "secret": secret });
        let events = ["push", "pull_request"];
        let body = match self.endpoint.kind {
            Kind::GitHub => json!({ "name": "web", "active": true, "events": events, "config": config }),
            Kind::Gitea => json!({ "type": "gitea", "active": true, "events": events, "config": config }),
            Kind::GitLab => {
                json!({ "url": url, "token": secret, "push_events": true, "merge_requests_events": true })
            }
        };

        self.remove_webhook(url).await?;
        self.send(Method::POST, "/hooks", Some(body)).await.map(drop)
    }

    pub async fn remove_webhook(&self, url: &str) -> Result<(), Error> {
        for hook in self.list("/hooks?", 4).await? {
            let is_ours = hook["config"]["url"] == url || hook["url"] == url;
            if let Some(id) = hook["id"].as_u64().filter(|_| is_ours) {
                self.send(Method::DELETE, &format!("/hooks/{id}"), None).await?;
            }
        }
        Ok(())
    }

    fn pull_request_path(&self, number: u64) -> String {
        let resource = if self.endpoint.kind == Kind::GitLab { "merge_requests" } else { "pulls" };
        format!("/{resource}/{number}")
    }

    /// `path` ends where a query parameter can follow.
    async fn list(&self, path: &str, pages_max: usize) -> Result<Vec<Value>, Error> {
        let size = if self.endpoint.kind == Kind::Gitea { "limit" } else { "per_page" };
        let mut items = Vec::new();
        for page in 1..=pages_max {
            let found =
                self.send(Method::GET, &format!("{path}{size}={PAGE_SIZE}&page={page}"), None).await?;
            let Value::Array(found) = found else { return Err(Error::Malformed) };

            let is_last = found.len() < PAGE_SIZE;
            items.extend(found.into_iter().take(PAGE_SIZE));
            if is_last {
                break;
            }
        }
        Ok(items)
    }

    async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Result<Value, Error> {
        let mut request = self.http.request(method, format!("{}{path}", self.endpoint.url));
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }

        let mut response = request.send().await.map_err(transport_error)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(transport_error)? {
            if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(Error::Unreachable(format!(
                    "a response exceeds {} MiB",
                    RESPONSE_BYTES_MAX >> 20
                )));
            }
            bytes.extend_from_slice(&chunk);
        }

        let (status, value) = (response.status(), serde_json::from_slice::<Value>(&bytes));
        if status.is_success() {
            return if bytes.is_empty() { Ok(Value::Null) } else { value.map_err(|_| Error::Malformed) };
        }
        let value = value.unwrap_or_default();
        let message = value["message"].as_str().or(value["error"].as_str()).unwrap_or("no reason given");
        Err(Error::Refused { status, message: message.chars().take(200).collect() })
    }
}

fn transport_error(error: reqwest::Error) -> Error {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }

    let reason = cause.to_string();
    Error::Unreachable(if tls::is_untrusted(&reason) {
        "its certificate is not trusted; name its CA with --ca-file".to_owned()
    } else {
        reason
    })
}

/// `None` unless it is open.
fn read_pull_request(kind: Kind, value: &Value) -> Option<PullRequest> {
    let (number, commit, base, repositories) = match kind {
        Kind::GitLab => (
            &value["iid"],
            &value["sha"],
            &value["target_branch"],
            (&value["source_project_id"], &value["target_project_id"]),
        ),
        Kind::GitHub | Kind::Gitea => (
            &value["number"],
            &value["head"]["sha"],
            &value["base"]["ref"],
            (&value["head"]["repo"]["id"], &value["base"]["repo"]["id"]),
        ),
    };

    // Any reader can open a pull request in Gitea by pushing to refs/for/. It has no branch and no fork.
    let has_no_branch = value["head"]["ref"].as_str().is_some_and(|name| name.starts_with("refs/"));
    let is_open = matches!(value["state"].as_str()?, "open" | "opened" | "locked");
    let is_commit =
        |id: &&str| matches!(id.len(), 40 | 64) && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let updated_at = value["updated_at"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
    Some(PullRequest {
        number: number.as_u64().filter(|number| is_open && *number > 0)?,
        commit: commit.as_str().filter(is_commit)?.to_owned(),
        base_branch: base.as_str()?.to_owned(),
        is_from_fork: has_no_branch || repositories.0.is_null() || repositories.0 != repositories.1,
        updated_at_ms: updated_at.and_then(|time| u64::try_from(time.as_millisecond()).ok()),
    })
}

#[cfg(test)]
mod tests;
