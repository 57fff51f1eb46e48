//! The JSON API, used with curl.

use super::harness::{text, wait_for};
use super::image;
use super::stage::{SOON, Stage, with_nodes};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

/// Requests to one origin, each with the same headers.
#[derive(Clone)]
pub struct Curl {
    origin: String,
    arguments: Vec<String>,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    /// In lower case.
    pub head: String,
    pub body: String,
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    #[track_caller]
    pub fn expect(self, status: u16, content: &str) -> Self {
        assert!(
            self.status == status && self.body.contains(content),
            "expected {status} {content:?}: {self:?}"
        );
        self
    }
}

impl Curl {
    pub fn new(origin: &str) -> Self {
        Self { origin: origin.to_owned(), arguments: Vec::new() }
    }

    /// For a node's API port. The thread must be in the nodes' network.
    pub fn of_node(stage: &Stage, node: &str) -> Self {
        let authority = stage.data.join("nodes").join(node).join("keys/authority.pem");
        Self::new(&format!("https://{}:7400", stage.addresses()[node]))
            .with(&["--cacert", authority.to_str().unwrap()])
    }

    pub fn origin(&self) -> &str {
        &self.origin
    }

    pub fn with(&self, arguments: &[&str]) -> Self {
        let mut curl = self.clone();
        curl.arguments.extend(arguments.iter().map(|word| (*word).to_owned()));
        curl
    }

    pub fn header(&self, header: &str) -> Self {
        self.with(&["-H", header])
    }

    fn command(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-sSN", "--noproxy", "*", "--max-time", "90", "-H", "Expect:"]).args(&self.arguments);
        command.arg(format!("{}{path}", self.origin)).stdin(Stdio::piped()).stdout(Stdio::piped());
        command
    }

    pub fn get(&self, path: &str) -> Reply {
        self.send(path, "")
    }

    pub fn post(&self, path: &str, body: &str) -> Reply {
        self.with(&["--data-binary", "@-"]).send(path, body)
    }

    fn send(&self, path: &str, body: &str) -> Reply {
        let mut child = self.command(path).arg("-i").spawn().expect("curl is installed");
        child.stdin.take().unwrap().write_all(body.as_bytes()).unwrap();
        let output = text(&child.wait_with_output().unwrap().stdout);
        let (head, body) = output.split_once("\r\n\r\n").unwrap_or_default();
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        Reply { status, head: head.to_lowercase(), body: body.to_owned() }
    }

    pub fn follow(&self, path: &str) -> Stream {
        let mut child = self.command(path).spawn().expect("curl is installed");
        Stream { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }
}

pub struct Stream {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
}

impl Stream {
    /// The next line that contains `content`.
    pub fn find(&mut self, content: &str) -> String {
        let found = self.lines.by_ref().map(Result::unwrap).find(|line| line.contains(content));
        found.unwrap_or_else(|| panic!("the stream ended without {content:?}"))
    }

    /// Waits for the server, not curl's time limit, to end the stream.
    pub fn ends(mut self) {
        self.lines.by_ref().for_each(drop);
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A new token's id and text.
pub fn token(stage: &Stage, options: &[&str]) -> (String, String) {
    let created = stage.ok_at("node-1", &[&["user", "token", "add", "-o", "json"], options].concat());
    let created: Value = serde_json::from_str(&created).unwrap();
    (created["id"].as_str().unwrap().to_owned(), created["token"].as_str().unwrap().to_owned())
}

/// Loads `shop:1`, which logs a line of HTML and serves on `$PORT`.
pub fn load_image(stage: &Stage) {
    let directory = tempfile::tempdir().unwrap();
    let command = ["sh", "-c", "echo '<img src=x id=injected>'; exec httpd -f -p $PORT -h /www"];
    stage.ok_at(
        "node-1",
        &["image", "load", image::busybox(directory.path(), "shop:1", &command).to_str().unwrap()],
    );
}

#[test]
fn curl_and_a_token_can_deploy_scale_and_follow_events() {
    with_nodes(1, |stage| {
        load_image(stage);
        stage.inside().enter();
        let anonymous = Curl::of_node(stage, "node-1");
        let (id, secret) = token(stage, &["--kind", "operator", "--role", "administrator"]);
        let api = anonymous.header(&format!("Authorization: Bearer {secret}"));
        assert_eq!(api.get("/api/v1/Apps/List").expect(200, "").json()["apps"], json!([]));

        let mut events = api.follow("/api/v1/Events/Watch?follow=true&target=shop");
        let deploy = json!({"image": {"image": "shop:1", "port": 8080}}).to_string();
        let reply = api.post("/api/v1/Apps/Deploy", &deploy).expect(200, "").json();
        let position = events.find("id: ");
        events.find("\"deployed\"");
        let watch = json!({"app": "shop", "deployment": reply["deployment"]}).to_string();
        api.post("/api/v1/Apps/WatchDeployment", &watch).expect(200, "DEPLOYMENT_STATUS_DONE");
        api.get("/api/v1/Apps/Releases?app=shop").expect(200, &format!("\"created_by\":\"token {id}\""));
        api.with(&["--http1.1"])
            .post("/api/v1/nodectl.v1.Apps/Scale", r#"{"app": "shop", "counts": {"web": 2}}"#)
            .expect(200, "true");
        wait_for("two instances", SOON, || {
            let status = api.get("/api/v1/apps/status?target=shop").json();
            (status["apps"][0]["processes"][0]["ready"] == 2).then_some(()).ok_or(status.to_string())
        });
        let resuming =
            api.header(&position.replace("id:", "Last-Event-ID:")).header("Accept: text/event-stream");
        let missed = resuming.get("/api/v1/Events/Watch?target=shop").expect(200, "\"scaled\"");
        assert!(!missed.body.contains("\"deployed\""), "{missed:?}");
        api.get("/api/v1/Upgrades/Status").expect(200, "sha256");
        api.get("/api/v1/Config/Show?key.app=shop").expect(200, "values");

        refuses_bad_requests(&api);
        refuses_other_credentials(stage, &anonymous, &secret);
        describes_itself(&anonymous);

        stage.ok_at("node-1", &["user", "token", "rm", &id]);
        events.find("UNAUTHENTICATED");
        events.ends();
        api.get("/api/v1/Apps/List").expect(401, "revoked");
    });
}

fn refuses_bad_requests(api: &Curl) {
    let (nested, oversized) = ("[".repeat(1000), format!("{{\"app\": \"{}\"}}", "a".repeat(4 << 20)));
    for (body, status, message) in [
        (r#"{"app": "shop", "count": 2}"#, 400, "unrecognized field name 'count'"),
        (r#"{"app": "shop", "counts": {"web": -1}}"#, 400, "invalid ScaleRequest"),
        (r#"{"app": "shop"} {}"#, 400, "one JSON object"),
        ("app=shop", 400, "invalid ScaleRequest"),
        (r#"{"app": "shpo", "counts": {"web": 1}}"#, 404, "NOT_FOUND"),
        (&nested, 400, "nested more than 32"),
        (&oversized, 413, "4 MiB"),
    ] {
        api.post("/api/v1/Apps/Scale", body).expect(status, message);
    }

    api.get("/api/v1/Apps/List?stael=true").expect(400, "stael");
    api.get("/api/v1/Apps/Stop?app=shop").expect(405, "POST");
    api.header("Last-Event-ID: x").get("/api/v1/Events/Watch").expect(400, "Last-Event-ID");

    for internal in ["Raft/Vote", "Agents/Ages", "Machine/Log", "Blobs/Has", "Access/Renew", "Chaos/List"] {
        api.post(&format!("/api/v1/{internal}"), "{}").expect(404, "unknown service");
    }
}

fn refuses_other_credentials(stage: &Stage, anonymous: &Curl, secret: &str) {
    let list = |curl: Curl| curl.get("/api/v1/Apps/List");
    list(anonymous.clone()).expect(401, "a token is required");
    list(anonymous.with(&["-u", &format!("x:{secret}")])).expect(401, "Bearer");

    for options in [
        &["--kind", "metrics"][..],
        &["--kind", "worker"],
        &["--kind", "operator", "--role", "administrator", "--uses", "1"],
    ] {
        list(anonymous.header(&format!("Authorization: Bearer {}", token(stage, options).1)))
            .expect(401, "token");
    }

    // A node's certificate meets the same access table as in gRPC.
    let certificate = stage.data.join("nodes/node-1/keys/node.pem");
    let node = anonymous.with(&["--cert", certificate.to_str().unwrap()]);
    list(node.clone()).expect(403, "may not call");
    list(node.header("Origin: https://example.com")).expect(403, "browser");
}

fn describes_itself(anonymous: &Curl) {
    let reply = anonymous.get("/api/v1/openapi.json").expect(200, "");
    let document = reply.json();
    let scale = &document["paths"]["/api/v1/Apps/Scale"];
    assert!(scale["post"].is_object() && scale["get"].is_null(), "{scale}");
    assert!(!reply.body.contains("/Raft/"));
    for reference in reply.body.split("\"$ref\":\"#").skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some_and(Value::is_object), "{pointer}");
    }
}
