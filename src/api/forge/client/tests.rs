//! Runs the client against mocks that answer as the API documentation of GitHub and GitLab describes.

use super::*;
use nodectl_model::ClusterState;
use nodectl_model::ids::TenantName;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

const COMMIT: &str = "6dcb09b5b57875f334f61aebed695e2e4193db5e";

/// The start of a request line, and the status and body of its response.
type Responses = Vec<(String, u16, Value)>;

struct Mock {
    client: Client,
    /// The method, path and body of each request that changes something.
    changes: Arc<Mutex<Vec<(String, Value)>>>,
}

impl Mock {
    /// Refuses a request that lacks the header line `credentials`.
    async fn start(kind: Kind, path: &str, credentials: &'static str, responses: Responses) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let changes = Arc::new(Mutex::new(Vec::new()));

        let seen = changes.clone();
        tokio::spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let (head, body) = read_request(&mut stream).await;
                let line = head.split(" HTTP/").next().unwrap().to_owned();
                let (status, reply) =
                    match responses.iter().find(|(start, ..)| line.starts_with(start.as_str())) {
                        _ if !head.contains(credentials) => (401, json!({ "message": "Bad credentials" })),
                        Some((_, status, reply)) => (*status, reply.clone()),
                        None => (404, json!({ "message": "Not Found" })),
                    };
                if !line.starts_with("GET") {
                    seen.lock().unwrap().push((line, body));
                }
                let response = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n\r\n{reply}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });

        let exempt = vec![("127.0.0.1".to_owned(), address.port())];
        let destinations = Destinations::new(&ClusterState::default(), &TenantName::default_tenant(), exempt);
        let endpoint = Endpoint::new(kind, &format!("http://{address}"), path, "");
        Self { client: Client::new(&endpoint, "t0ken", "", &destinations).await.unwrap(), changes }
    }

    fn changes(&self) -> Vec<(String, Value)> {
        self.changes.lock().unwrap().clone()
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> (String, Value) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).await.unwrap() > 0);
    }

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.unwrap();
    (head, serde_json::from_slice(&body).unwrap_or_default())
}

fn status(state: CommitState) -> CommitStatus {
    let (context, description) = ("nodectl/shop".to_owned(), "Text".to_owned());
    CommitStatus { state, context, description, url: "https://shop.test/".into() }
}

fn numbers_and_forks(requests: &[PullRequest]) -> Vec<(u64, bool)> {
    requests.iter().map(|request| (request.number, request.is_from_fork)).collect()
}

fn github_pull(number: u64, state: &str, head_repository: Value) -> Value {
    json!({
        "id": 9000 + number, "number": number, "state": state, "updated_at": "2011-01-26T19:01:12Z",
        "head": { "ref": "new-topic", "sha": COMMIT, "repo": head_repository },
        "base": { "ref": "main", "sha": COMMIT, "repo": { "id": 1 } },
    })
}

#[tokio::test]
async fn github_lists_pull_requests_and_takes_statuses_and_webhooks() {
    let base = "/api/v3/repos/acme/shop";
    let open = [(1, json!({ "id": 1 })), (2, json!({ "id": 2 })), (3, Value::Null)]
        .map(|(number, repository)| github_pull(number, "open", repository));
    let hooks = json!([
        { "id": 7, "url": "https://api.github.test/hooks/7", "config": { "url": "https://cluster.test/hook" } },
        { "id": 8, "url": "https://api.github.test/hooks/8", "config": { "url": "https://ci.test/" } },
    ]);
    let responses = vec![
        (
            format!("GET {base}/pulls?state=open&sort=updated&direction=desc&base=main&per_page="),
            200,
            json!(open),
        ),
        (format!("GET {base}/pulls/1/files?"), 200, json!([{ "filename": "b", "previous_filename": "a" }])),
        (format!("GET {base}/pulls/4"), 200, github_pull(4, "closed", json!({ "id": 1 }))),
        (format!("GET {base}/pulls/6"), 403, json!({ "message": "API rate limit exceeded for user ID 1." })),
        (format!("GET {base}/hooks?"), 200, hooks),
        ("POST ".to_owned(), 201, json!({ "id": 1 })),
        ("DELETE ".to_owned(), 204, Value::Null),
    ];
    let mock = Mock::start(Kind::GitHub, "acme/shop", "authorization: Bearer t0ken\r\n", responses).await;

    let requests = mock.client.pull_requests("main").await.unwrap();
    assert_eq!(numbers_and_forks(&requests), [(1, false), (2, true), (3, true)]);
    assert_eq!((requests[0].commit.as_str(), requests[0].updated_at_ms), (COMMIT, Some(1_296_068_472_000)));
    assert_eq!(mock.client.changed_paths(1).await.unwrap().unwrap(), ["b", "a"]);
    assert_eq!(mock.client.pull_request(4).await.unwrap(), None);
    assert_eq!(mock.client.pull_request(5).await.unwrap(), None);
    assert!(mock.client.pull_request(6).await.unwrap_err().may_pass());

    mock.client.set_status(COMMIT, &status(CommitState::Failure)).await.unwrap();
    mock.client.add_webhook("https://cluster.test/hook", "s3cret").await.unwrap();
    let posted = json!({ "state": "failure", "context": "nodectl/shop", "description": "Text", "target_url": "https://shop.test/" });
    let config = json!({ "url": "https://cluster.test/hook", "content_type": "json", "secret": "s3cret" });
    let hook = json!({ "name": "web", "active": true, "events": ["push", "pull_request"], "config": config });
    assert_eq!(
        mock.changes(),
        [
            (format!("POST {base}/statuses/{COMMIT}"), posted),
            (format!("DELETE {base}/hooks/7"), Value::Null),
            (format!("POST {base}/hooks"), hook),
        ]
    );
}

#[tokio::test]
async fn gitlab_lists_merge_requests_and_takes_statuses_and_webhooks() {
    let base = "/api/v4/projects/acme%2Fweb%2Fshop";
    let merge_request = |iid: u64, state: &str, source: u64| {
        json!({
            "id": 9000 + iid, "iid": iid, "state": state, "sha": COMMIT, "target_branch": "main",
            "source_project_id": source, "target_project_id": 3, "updated_at": "2017-04-29T08:46:00.054Z",
        })
    };
    let repeated = json!({ "message": "Cannot transition status via :run from :running" });
    let responses = vec![
        (
            format!(
                "GET {base}/merge_requests?state=opened&order_by=updated_at&target_branch=main&per_page="
            ),
            200,
            json!([merge_request(1, "opened", 3), merge_request(2, "opened", 4)]),
        ),
        (format!("GET {base}/merge_requests/1/diffs?"), 200, json!([{ "old_path": "a", "new_path": "b" }])),
        (format!("GET {base}/merge_requests/2/diffs?"), 200, json!([])),
        (format!("GET {base}/merge_requests/4"), 200, merge_request(4, "merged", 3)),
        (format!("GET {base}/hooks?"), 200, json!([])),
        (format!("POST {base}/statuses/"), 400, repeated),
        (format!("POST {base}/hooks"), 201, json!({ "id": 1 })),
    ];
    let mock = Mock::start(Kind::GitLab, "acme/web/shop", "private-token: t0ken\r\n", responses).await;

    assert_eq!(numbers_and_forks(&mock.client.pull_requests("main").await.unwrap()), [(1, false), (2, true)]);
    assert_eq!(mock.client.changed_paths(1).await.unwrap().unwrap(), ["b", "a"]);
    assert_eq!(mock.client.changed_paths(2).await.unwrap(), None);
    assert_eq!(mock.client.pull_request(4).await.unwrap(), None);

    mock.client.set_status(COMMIT, &status(CommitState::Running)).await.unwrap();
    mock.client.add_webhook("https://cluster.test/hook", "s3cret").await.unwrap();
    let posted = json!({ "state": "running", "name": "nodectl/shop", "description": "Text", "target_url": "https://shop.test/" });
    let hook = json!({ "url": "https://cluster.test/hook", "token": "s3cret", "push_events": true, "merge_requests_events": true });
    assert_eq!(
        mock.changes(),
        [(format!("POST {base}/statuses/{COMMIT}"), posted), (format!("POST {base}/hooks"), hook)]
    );
}

#[test]
fn a_gitea_pull_request_without_a_branch_counts_as_a_fork() {
    let mut value = github_pull(1, "open", json!({ "id": 1 }));
    assert!(!read_pull_request(Kind::Gitea, &value).unwrap().is_from_fork);

    value["head"]["ref"] = json!("refs/pull/1/head");
    assert!(read_pull_request(Kind::Gitea, &value).unwrap().is_from_fork);
}

#[test]
fn the_api_of_a_repository_follows_from_its_page() {
    for (kind, origin, path, api_url, expected) in [
        (Kind::GitHub, "https://github.com", "a/b", "", "https://api.github.com/repos/a/b"),
        (Kind::Gitea, "https://x.test", "git/a/b", "", "https://x.test/git/api/v1/repos/a/b"),
        (Kind::Gitea, "https://x.test", "a/b", "https://y.test/api/v1/", "https://y.test/api/v1/repos/a/b"),
        (
            Kind::GitLab,
            "https://x.test",
            "lab/a/b",
            "https://x.test/lab/api/v4",
            "https://x.test/lab/api/v4/projects/a%2Fb",
        ),
    ] {
        assert_eq!(Endpoint::new(kind, origin, path, api_url).url, expected);
    }
}
