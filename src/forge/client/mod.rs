//! The REST APIs of GitHub, GitLab and Gitea: pull requests, commit statuses, checks and webhooks.
//!
//! Gitea follows GitHub's API, so most differences are GitLab's. `transport.rs` sends each request.

mod checks;
mod limits;
mod status;
mod transport;

pub use checks::{Check, CheckState, Checks, NAME_CHARS_MAX as CHECK_NAME_CHARS_MAX, OWN_PREFIX};
pub use status::{CommitState, CommitStatus};
pub use transport::Cache;

use crate::git::Destinations;
use limits::Account;
use nodectl_base::outbound::tls;
use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Method, StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use transport::transport_error;

const TIMEOUT: Duration = Duration::from_secs(15);
/// The most that Gitea returns by default.
const PAGE_SIZE: usize = 50;
/// Each pull request costs a record in the state.
const PULL_REQUEST_PAGES_MAX: usize = 2;
const FILE_PAGES_MAX: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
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
pub struct Endpoint {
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

    /// The git URL and the endpoint of the repository at `url`, now that it is called `name`. `None` if that is its
    /// name already, or no name.
    pub fn renamed(&self, url: &str, name: &str) -> Option<(String, Self)> {
        let (base, old) = self.split();
        let old = old.replace("%2F", "/");
        let is_plain = |part: &str| {
            !matches!(part, "" | "." | "..")
                && part.chars().all(|c| c.is_ascii_alphanumeric() || "._-+".contains(c))
        };
        if old.eq_ignore_ascii_case(name) || !name.split('/').all(is_plain) {
            return None;
        }

        let url = url.trim_end_matches('/');
        let (url, suffix) = url.strip_suffix(".git").map_or((url, ""), |url| (url, ".git"));
        let origin = url.strip_suffix(&old).filter(|origin| origin.ends_with(['/', ':']))?;
        let key = if self.kind == Kind::GitLab { name.replace('/', "%2F") } else { name.to_owned() };
        Some((format!("{origin}{name}{suffix}"), Self { kind: self.kind, url: format!("{base}/{key}") }))
    }

    fn gitlab_project(&self, id: u64) -> String {
        format!("{}/{id}", self.split().0)
    }

    /// The URL of all repositories, and this one's name in it.
    fn split(&self) -> (&str, &str) {
        let slash = self.url.rmatch_indices('/').nth(usize::from(self.kind != Kind::GitLab));
        slash.map_or((&self.url, ""), |(index, _)| (&self.url[..index], &self.url[index + 1..]))
    }

    pub fn host_and_port(&self) -> Option<(String, u16)> {
        let url = Url::parse(&self.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
        let host = url.host_str().filter(|_| url.username().is_empty() && url.password().is_none())?;
        Some((host.trim_matches(['[', ']']).to_owned(), url.port_or_known_default()?))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullRequest {
    pub number: u64,
    pub commit: String,
    pub base_branch: String,
    /// Its author needed no write access to the repository.
    pub is_from_fork: bool,
    pub updated_at_ms: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not reach the forge's API: {0}")]
    Unreachable(String),
    #[error("the forge's API answered {status}: {message}")]
    Refused { status: StatusCode, message: String },
    /// By a rate limit, or `Retry-After`.
    #[error("{0}")]
    Paused(String),
    #[error("the forge's API sent an unexpected response")]
    Malformed,
    #[error("the commit has too many checks: at least {0}")]
    TooManyChecks(usize),
}

impl Error {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Refused { status: StatusCode::NOT_FOUND, .. })
    }

    /// Whether the same request may succeed later.
    pub fn may_pass(&self) -> bool {
        let Error::Refused { status, .. } = self else { return true };
        status.is_server_error() || matches!(*status, StatusCode::REQUEST_TIMEOUT | StatusCode::CONFLICT)
    }
}

pub struct Client {
    endpoint: Endpoint,
    http: reqwest::Client,
    account: Account,
    cache: Arc<Cache>,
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
        let builder =
            destinations.http_client(&host, port).await.map_err(|error| unreachable(&error.to_string()))?;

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

        let builder = builder
            .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers)
            // A redirect to another origin would bypass the check of the addresses.
            .redirect(reqwest::redirect::Policy::none())
            .timeout(TIMEOUT)
            .tls_backend_preconfigured(tls::client_config(ca_pem));
        let (http, account) =
            (builder.build().map_err(transport_error)?, Account::new(&format!("{host}:{port}"), token));
        Ok(Self { endpoint: endpoint.clone(), http, account, cache: Arc::default() })
    }

    pub fn with_cache(self, cache: Arc<Cache>) -> Self {
        Self { cache, ..self }
    }

    /// Succeeds if the endpoint is that of a repository that the token may read.
    pub async fn check(&self) -> Result<(), Error> {
        self.send(Method::GET, "", None).await?.get("id").map(drop).ok_or(Error::Malformed)
    }

    /// The repository's path on its forge, such as `acme/shop`.
    pub async fn current_name(&self) -> Result<String, Error> {
        let key = if self.endpoint.kind == Kind::GitLab { "path_with_namespace" } else { "full_name" };
        self.send(Method::GET, "", None).await?[key].as_str().map(str::to_owned).ok_or(Error::Malformed)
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

        let mut open = Vec::new();
        for number in 1..=PULL_REQUEST_PAGES_MAX {
            let page = self.poll(&self.page_path(&path, number)).await?;
            let is_last = page.len() < PAGE_SIZE;
            open.extend(page.into_iter().flatten().filter(|request| request.base_branch == branch));
            if is_last {
                break;
            }
        }
        Ok(open)
    }

    /// `None` if it is closed or does not exist.
    pub async fn pull_request(&self, number: u64) -> Result<Option<PullRequest>, Error> {
        match self.poll(&self.pull_request_path(number)).await {
            Ok(found) => Ok(found.into_iter().flatten().next()),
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
        self.send(Method::POST, "/hooks", Some(&body)).await.map(drop)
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
    fn page_path(&self, path: &str, page: usize) -> String {
        let size = if self.endpoint.kind == Kind::Gitea { "limit" } else { "per_page" };
        format!("{path}{size}={PAGE_SIZE}&page={page}")
    }

    async fn list(&self, path: &str, pages_max: usize) -> Result<Vec<Value>, Error> {
        let mut items = Vec::new();
        for page in 1..=pages_max {
            let found = self.send(Method::GET, &self.page_path(path, page), None).await?;
            let Value::Array(found) = found else { return Err(Error::Malformed) };

            let is_last = found.len() < PAGE_SIZE;
            items.extend(found.into_iter().take(PAGE_SIZE));
            if is_last {
                break;
            }
        }
        Ok(items)
    }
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
