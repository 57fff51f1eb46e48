//! A server deploys a repository from the dashboard's form. BusyBox and `git http-backend` stand in for a forge.

use crate::containers::load;
use crate::harness::{Node, get, on_own_network, wait_for};
use crate::json_api::Curl;
use crate::operations::lab::{assert_contains, wait_for_text};
use crate::stage::SOON;
use serde_json::json;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};

const ADDRESS: &str = "127.0.0.1:3000";
pub const TOKEN: &str = "t0ken-for-the-forge";

/// `git` serves the repository to those with the token, and `moved` redirects to another port.
/// The build of `gated` waits until the server has the file `open`. That of `broken` fails, and `deaf` never becomes ready.
const SETUP: &str = r#"
git init -q -b main shop && cd shop && mkdir api broken gated deaf
printf 'FROM base:1\nRUN exit 3\n' > broken/Dockerfile
printf 'FROM base:1\nCMD sleep 900\nSTOPSIGNAL SIGKILL\n' > deaf/Dockerfile
printf 'FROM base:1\nCOPY page /www/index.html\nCMD httpd -f -p $PORT -h /www\nSTOPSIGNAL SIGKILL\n' > api/Dockerfile
printf 'FROM base:1\nRUN until busybox wget -qO- http://%s/open; do busybox sleep 1; done\n' "$ADDRESS" > gated/Dockerfile
printf 'CMD httpd -f -p $PORT -h /www\nSTOPSIGNAL SIGKILL\n' >> gated/Dockerfile
echo one > api/page && git add . && git -c user.name=Ada -c user.email=ada@git.test commit -qm one && git tag v1
echo two > api/page && git -c user.name=Ada -c user.email=ada@git.test commit -qam two
cd .. && mkdir cgi-bin
printf '#!/bin/sh\nGIT_PROJECT_ROOT=%s GIT_HTTP_EXPORT_ALL=1 exec %s http-backend\n' "$PWD" "$(command -v git)" > cgi-bin/git
printf '#!/bin/sh\nprintf "Status: 302\\r\\nLocation: http://127.0.0.1:8080/a/info/refs\\r\\n\\r\\n"\n' > cgi-bin/moved
chmod +x cgi-bin/*
echo "/cgi-bin/git:x-token-auth:$TOKEN" > httpd.conf
"#;

pub struct Forge(Child);

impl Forge {
    pub fn start(directory: &Path, address: &str) -> Self {
        let mut setup = Command::new("sh");
        setup.args(["-ec", SETUP]).current_dir(directory).env("HOME", directory).env("TOKEN", TOKEN);
        setup.env("ADDRESS", address);
        assert!(setup.status().unwrap().success());

        let mut httpd = Command::new(crate::busybox::busybox().unwrap());
        httpd.args(["httpd", "-f", "-p", address, "-c", "httpd.conf"]).current_dir(directory);
        let forge = Self(httpd.spawn().unwrap());
        wait_for("the forge", SOON, || TcpStream::connect(address).map_err(|error| error.to_string()));
        forge
    }
}

impl Drop for Forge {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_server_deploys_a_directory_of_a_private_repository() {
    on_own_network(|| {
        let (node, directory) = (Node::start(), tempfile::tempdir().unwrap());
        let _forge = Forge::start(directory.path(), ADDRESS);
        load(&node, "base:1", json!({}));

        let socket = node.data.join("api.sock");
        let curl = Curl::new("http://localhost").with(&["--unix-socket", socket.to_str().unwrap()]);
        let curl = curl.header("Origin: https://localhost");
        let deploy = |program: &str, fields: &str| {
            let form =
                format!("url=http://{ADDRESS}/cgi-bin/{program}/shop&directory=api&allow_http=on&{fields}");
            let reply = curl.post("/ui/do/deploy-repository?from=repository", &form);
            assert!(!reply.body.contains(TOKEN), "{reply:?}");
            assert_ne!(reply.body.contains("\"error\":"), reply.body.contains("Deployed api"), "{reply:?}");
            reply
        };
        let page = || get("api.localhost", "/").unwrap().body_text();

        let exposing = format!("url=http://{ADDRESS}/cgi-bin/git/shop&token={TOKEN}");
        curl.post("/ui/do/deploy-repository?from=repository", &exposing).expect(400, "unencrypted");
        deploy("git", "").expect(200, "needs a token");
        deploy("git", &format!("token={TOKEN}&ref=absent")).expect(200, "no branch, tag or commit");
        deploy("git", "directory=../..").expect(400, "not a directory inside");
        deploy("moved", "").expect(200, "apps cannot reach");

        // The page's button only opens the dialog, even for a new app.
        let first = format!("{exposing}&directory=api&allow_http=on");
        curl.post("/ui/do/plan?from=repository", &first).expect(200, "do/deploy-repository");
        curl.post("/ui/do/try/deploy-repository", &first).expect(200, "Creates the app api from “two”.");
        assert!(!node.ok(&["app", "ls"]).contains("api"));

        deploy("git", &format!("token={TOKEN}&ref=v1&env=A%3Db")).expect(200, "v1 serves");
        assert_eq!(page(), "one\n");
        assert_eq!(node.ok(&["config", "get", "A", "-a", "api"]), "b\n");

        let form = format!("{exposing}&directory=api&allow_http=on");
        let dialog = curl.post("/ui/do/plan?from=repository", &form).expect(200, "do/deploy-repository");
        assert!(!dialog.body.contains(TOKEN), "{dialog:?}");
        let plan =
            curl.post("/ui/do/try/deploy-repository", &form).expect(200, "Deploys “two” to api, as v2.");
        let plan = plan.expect(200, "already exists").expect(200, "(not built)").json();
        let fingerprint = plan["fingerprint"].as_str().unwrap();
        let confirm = |plan: &str| deploy("git", &format!("token={TOKEN}&plan={plan}"));
        confirm("of-another-commit").expect(409, "the plan has changed");
        assert_eq!(page(), "one\n");
        confirm(fingerprint).expect(200, "v2 serves");
        assert_eq!(page(), "two\n");

        let audit = node.ok(&["audit"]);
        assert!(audit.contains("GitDeploys/Deploy") && !audit.contains(TOKEN), "{audit}");
    });
}

#[test]
fn cancelling_a_deploy_aborts_its_rollout() {
    on_own_network(|| {
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        let _forge = Forge::start(directory.path(), ADDRESS);
        load(&node, "base:1", json!({}));

        let curl = dashboard(&node);
        let form = format!("url=http://{ADDRESS}/cgi-bin/git/shop&directory=deaf&port=80&token={TOKEN}");

        std::thread::scope(|scope| {
            let deploy =
                scope.spawn(|| curl.post("/ui/do/deploy-repository?from=repository&allow_http=on", &form));
            wait_for_text("starting", || node.ok(&["events", "-A"]));
            let page = wait_for_text("/ui/builds/", || curl.get("/ui/apps/deaf").body);
            let id = &page.split_once("/ui/builds/").unwrap().1[..12];
            curl.post("/ui/do/build-cancel", &format!("id={id}")).expect(200, "");
            deploy.join().unwrap().expect(200, "was cancelled");
        });
        assert_contains(&node.ok(&["events", "-A"]), "deployment of v1 cancelled");

        assert!(!curl.get("/ui/apps/deaf").body.contains("Placement"));
        curl.post("/ui/do/repo-connect", &format!("{form}&app=other"))
            .expect(400, "tick “Send the token over plain http”");
    });
}

#[test]
fn later_deploy_supersedes_a_failed_commit_and_releases_show_their_messages() {
    on_own_network(|| {
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        let _forge = Forge::start(directory.path(), ADDRESS);
        load(&node, "base:1", json!({}));
        let curl = dashboard(&node);
        let repository = directory.path().join("shop").display().to_string();
        let form = format!("url=http://{ADDRESS}/cgi-bin/git/shop&token={TOKEN}&allow_http=on&app=api");

        node.ok(&["deploy", &format!("{repository}/api"), "--port", "80"]);
        curl.post("/ui/do/repo-connect", &format!("{form}&directory=absent")).expect(200, "Connected");
        let badge = || {
            let page = curl.get("/ui/apps/api?tab=builds").body;
            let connection = page.split_once("connection-api").unwrap_or_default().1;
            connection.split_once("<div").unwrap_or_default().0.to_owned()
        };
        wait_for_text("failed", badge);

        let fields = format!("{form}&directory=api&ref=v1");
        curl.post("/ui/do/deploy-repository?from=repository", &fields).expect(200, "Deployed api");
        assert!(!wait_for_text("superseded", badge).contains("failed"));

        let listed: serde_json::Value =
            serde_json::from_str(&node.ok(&["releases", "api", "-o", "json"])).unwrap();
        assert_eq!(listed["releases"][0]["commit_subject"], "one");
        assert_eq!(listed["releases"][1]["commit_subject"], "two");
        curl.get("/ui/apps/api?tab=releases").expect(200, "</code> two");
    });
}

#[test]
fn a_redeploy_of_a_connected_repository_waits_for_the_rollout_in_progress() {
    on_own_network(|| {
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        let _forge = Forge::start(directory.path(), ADDRESS);
        load(&node, "base:1", json!({}));
        let curl = dashboard(&node);
        let form = format!("url=http://{ADDRESS}/cgi-bin/git/shop&token={TOKEN}&allow_http=on&app=api");
        // Without a manifest, the commit would take over the canary's settings.
        let script = "echo 'process.web.port = 80' >api/nodectl.toml && git add . && \
                      git -c user.name=Ada -c user.email=ada@git.test commit -qm manifest";
        let mut commit = Command::new("sh");
        commit.args(["-ec", script]).current_dir(directory.path().join("shop"));
        assert!(commit.status().unwrap().success());
        curl.post("/ui/do/repo-connect", &format!("{form}&directory=api")).expect(200, "Connected");
        wait_for_text("deployed", || node.ok(&["git", "repo", "ls"]));

        let canary = directory.path().join("canary.toml");
        let process = "command = 'httpd -f -p 8080'\nport = 8080\nstop.signal = 'KILL'";
        let manifest =
            format!("app = 'api'\nimage = 'base:1'\ndeploy.strategy = 'canary'\n[process.web]\n{process}");
        std::fs::write(&canary, manifest).unwrap();
        node.ok(&["deploy", "-f", canary.to_str().unwrap(), "--yes", "--detach"]);

        let plan =
            curl.post("/ui/do/try/redeploy", "app=api").expect(200, "Waits for the rollout in progress");
        let plan = plan.expect(200, "of api replaces v2").json();
        assert!(!plan["details"].as_str().unwrap().contains("cancelled"), "{plan}");
        let confirmed = format!("app=api&plan={}", plan["fingerprint"].as_str().unwrap());
        curl.post("/ui/do/redeploy", &confirmed).expect(200, "Deploying api");
        wait_for_text("another rollout", || node.ok(&["git", "repo", "ls"]));

        node.ok(&["rollout", "promote", "api"]);
        wait_for_text("deployed", || node.ok(&["git", "repo", "ls"]));
        assert_eq!(get("api.localhost", "/").unwrap().body_text(), "two\n");
    });
}

#[test]
fn cancelling_a_build_spares_another_deploy_of_the_app() {
    on_own_network(|| {
        let node = Node::start();
        let directory = tempfile::tempdir().unwrap();
        let _forge = Forge::start(directory.path(), ADDRESS);
        load(&node, "base:1", json!({"Cmd": ["sleep", "900"], "StopSignal": "SIGKILL"}));
        let curl = dashboard(&node);
        let repository = directory.path().join("shop").display().to_string();
        let form = format!("url=http://{ADDRESS}/cgi-bin/git/shop&directory=gated&app=deaf&token={TOKEN}");
        let refusals = |id: &str| curl.get(&format!("/ui/builds/{id}")).body.matches("wget: ").count();

        std::thread::scope(|scope| {
            let build =
                scope.spawn(|| curl.post("/ui/do/deploy-repository?from=repository&allow_http=on", &form));
            let page = wait_for_text("/ui/builds/", || curl.get("/ui/apps").body);
            let id = &page.split_once("/ui/builds/").unwrap().1[..12];
            let image = json!({"image": "base:1", "app": "deaf", "port": 80});
            let other = json!({"image": image, "checkout": {"url": repository}});
            api(&node).post("/api/v1/Apps/Deploy", &other.to_string()).expect(200, "deaf");

            // The same user started both, so the other deploy must not be one of the last moment.
            let enough = refusals(id) + 3;
            wait_for("the build to go on", SOON, || {
                (refusals(id) >= enough).then_some(()).ok_or(String::new())
            });
            curl.post("/ui/do/build-cancel", &format!("id={id}")).expect(200, "");
            build.join().unwrap().expect(200, "was cancelled");
        });
        assert_contains(&node.ok(&["releases", "deaf"]), "deploying");
    });
}

pub fn dashboard(node: &Node) -> Curl {
    api(node).header("Origin: https://localhost")
}

fn api(node: &Node) -> Curl {
    let socket = node.data.join("api.sock");
    Curl::new("http://localhost").with(&["--unix-socket", socket.to_str().unwrap()])
}
