//! CI jobs log in through trusts on a real node. `tests/fixtures/ci_issuer.py` stands in for GitHub and GitLab.

use crate::harness::{text, wait_for};
use crate::stage::{SOON, with_nodes};
use crate::traffic::https::has_tools;
use serde_json::{Value, json};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

struct Issuer {
    url: String,
    process: Child,
}

impl Issuer {
    fn start(ip: Ipv4Addr, dir: &Path) -> Self {
        let made = rcgen::generate_simple_self_signed([ip.to_string()]).unwrap();
        std::fs::write(dir.join("issuer.pem"), made.cert.pem()).unwrap();
        std::fs::write(dir.join("issuer.key"), made.signing_key.serialize_pem()).unwrap();

        let url = format!("https://{ip}:9443");
        let mut python = Command::new("python3");
        python.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/ci_issuer.py"), &url]);
        let issuer = Self { process: python.current_dir(dir).stderr(Stdio::null()).spawn().unwrap(), url };
        wait_for("the issuer", SOON, || TcpStream::connect((ip, 9443)).map_err(|error| error.to_string()));
        issuer
    }
}

impl Drop for Issuer {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

#[track_caller]
fn printed(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout)
}

#[test]
fn jobs_of_github_and_gitlab_log_in_until_the_trusts_creator_leaves() {
    if !has_tools(&["curl", "openssl", "python3"]) {
        return;
    }

    with_nodes(1, |stage| {
        stage.inside().enter();
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        crate::traffic::https::tool(dir, "ip link set lo up").unwrap();
        let node = stage.addresses()["node-1"];
        let [a, b, c, _] = node.octets();
        let issuer = Issuer::start(Ipv4Addr::new(a, b, c, 1), dir);
        let ca = dir.join("issuer.pem").display().to_string();
        let token_url = format!("{}/token?api-version=2.0", issuer.url);

        let run = |person: &str, line: &str, variables: &[(&str, &str)]| {
            let mut command = stage.person(&dir.join(person));
            command.args(line.split_whitespace()).env("NO_PROXY", "*").env("SSL_CERT_FILE", &ca);
            command.envs(variables.iter().copied()).output().unwrap()
        };
        let set_claims = |claims: Value| std::fs::write(dir.join("claims.json"), claims.to_string()).unwrap();
        let add_trust = |options: &str| {
            let line = format!("user trust add --issuer {} --ca {ca} {options}", issuer.url);
            printed(run("ann", &line, &[])).strip_prefix("nodectl ").unwrap().to_owned()
        };

        let invitation = stage.ok_at("node-1", &["tenant", "invite", "default", "--role", "owner"]);
        printed(run("ann", &format!("{} --name ann", invitation.strip_prefix("nodectl ").unwrap()), &[]));

        let login = add_trust("--claim repository_id=74 --claim ref=refs/heads/main --app shop");
        let github = [
            ("ACTIONS_ID_TOKEN_REQUEST_URL", token_url.as_str()),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "runner"),
        ];
        let push_to = |reference: &str| {
            set_claims(json!({
                "sub": format!("repo:acme/shop:ref:{reference}"), "repository": "acme/shop", "repository_id": "74",
                "ref": reference, "event_name": "push", "run_id": "8812",
            }));
            run("github", &login, &github)
        };
        assert!(text(&push_to("refs/heads/draft").stderr).contains("its claim ref is \"refs/heads/draft\""));
        assert!(
            text(&run("github", &login, &[("GITHUB_ACTIONS", "true")]).stderr).contains("id-token: write")
        );
        printed(push_to("refs/heads/main"));
        let whoami = printed(run("github", "user whoami", &[]));
        assert!(whoami.contains("acme/shop@8812") && whoami.contains("deployer of default/shop"), "{whoami}");

        let login =
            add_trust("--claim project_id=28 --claim runner_id=1 --audience cluster.test --role viewer");
        set_claims(json!({
            "sub": "project_path:acme/blog:ref_type:branch:ref:main", "project_path": "acme/blog", "project_id": "28",
            "ref": "main", "ref_type": "branch", "runner_id": 1, "job_id": "1123",
        }));
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--cacert", &ca, "-H", "Authorization: Bearer runner"]);
        let issued = printed(curl.arg(format!("{token_url}&audience=cluster.test")).output().unwrap());
        let issued: Value = serde_json::from_str(&issued).unwrap();
        let gitlab = [("NODECTL_ID_TOKEN", issued["value"].as_str().unwrap())];
        printed(run("gitlab", &login, &gitlab));
        assert!(printed(run("gitlab", "user whoami", &[])).contains("viewer of default"));
        assert!(printed(run("ann", "user trust ls", &[])).contains(login.trim()));

        stage.ok_at("node-1", &["user", "set", "ann", "deployer"]);
        assert!(!run("github", "user whoami", &[]).status.success());
        assert!(text(&run("gitlab", &login, &gitlab).stderr).contains("has ended with its creator's role"));
    });
}
