//! Each role against each surface of a real node. `src/api/tests/roles` covers every RPC.

use crate::harness::text;
use crate::image;
use crate::json_api::{Curl, token};
use crate::stage::{Stage, with_nodes};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const ADMINISTRATOR: &str = "--role administrator";

/// A caller with a login, and tokens for HTTP with the same rights.
struct Caller {
    home: PathBuf,
    token_id: String,
    token: String,
    push_token: String,
}

impl Caller {
    fn new(stage: &Stage, home: PathBuf, options: &str) -> Self {
        let create = |kind: &str| {
            // A push token is never an administrator's.
            let options =
                if kind == "push" && options == ADMINISTRATOR { "--tenant billing" } else { options };
            let line = format!("--kind {kind} {options}");
            token(stage, &line.split_whitespace().collect::<Vec<_>>())
        };
        fs::create_dir(&home).unwrap();

        let ((token_id, token), (_, push_token)) = (create("operator"), create("push"));
        let caller = Self { home, token_id, token, push_token };
        caller
            .run(stage, &format!("login {} --token {}", stage.addresses()["node-1"], caller.token))
            .unwrap();

        caller
    }

    /// Runs nodectl in the caller's home directory, and returns all of its output.
    fn run(&self, stage: &Stage, line: &str) -> Result<String, String> {
        let output = stage.person(&self.home).args(line.split(' ')).current_dir(&self.home).output().unwrap();
        let all = text(&output.stdout) + &text(&output.stderr);
        if output.status.success() { Ok(all) } else { Err(all) }
    }

    fn dashboard(&self, node: &Curl) -> Curl {
        let browser = node.header(&format!("Origin: {}", node.origin()));
        let reply = browser.post("/ui/login", &format!("code={}", self.token));
        let cookie =
            reply.head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap_or_default();
        browser.header(&format!(
            "Cookie: {}",
            cookie.split(';').next().unwrap().replace("__secure-", "__Secure-")
        ))
    }

    /// For each surface, `r` if the caller can read the app `billing/shop` and `w` if it can change it.
    fn access(&self, stage: &Stage, node: &Curl) -> String {
        let node = node.header("nodectl-tenant: billing");
        let json = node.header(&format!("Authorization: Bearer {}", self.token));
        let push = node.with(&["-u", &format!("ci:{}", self.push_token)]);

        let dashboard = self.dashboard(&node);
        let cli = |line: &str| self.run(stage, &format!("--tenant billing {line}")).is_ok();
        let passes = |status: u16| match status {
            200..=299 => true,
            401 | 403 | 404 => false,
            other => panic!("unexpected status {other}"),
        };
        let surfaces = [
            (cli("status shop"), cli("app start shop")),
            (
                passes(json.get("/api/v1/Apps/Status?target=shop").status),
                passes(json.post("/api/v1/Apps/Start", r#"{"app": "shop"}"#).status),
            ),
            (
                dashboard.get("/ui/t/billing/apps").body.contains("shop"),
                passes(dashboard.post("/ui/t/billing/do/start?app=shop", "").status),
            ),
            (
                passes(push.get("/v2/shop/tags/list").status),
                passes(push.with(&["-X", "POST"]).get("/v2/shop/blobs/uploads/").status),
            ),
            (false, passes(push.get("/git/billing/shop.git/info/refs?service=git-receive-pack").status)),
        ];

        let letters =
            |(reads, writes)| format!("{}{}", if reads { 'r' } else { '-' }, if writes { 'w' } else { '-' });
        surfaces.map(letters).join(" ")
    }
}

#[test]
fn each_role_has_the_same_access_on_every_surface() {
    with_nodes(1, |stage| {
        stage.inside().enter();
        let (node, homes) = (Curl::of_node(stage, "node-1"), tempfile::tempdir().unwrap());
        let caller = |name: &str, options: &str| Caller::new(stage, homes.path().join(name), options);
        stage.ok_at("node-1", &["tenant", "add", "billing"]);
        stage.ok_at("node-1", &["tenant", "add", "search"]);
        let ci = caller("ci", "--tenant billing --role deployer --app shop");
        deploys_and_rolls_back(stage, &ci);

        let nobody = Caller {
            home: homes.path().to_owned(),
            token_id: String::new(),
            token: String::new(),
            push_token: String::new(),
        };
        // gRPC, JSON, the dashboard, the registry and git.
        for (name, caller, expected) in [
            ("viewer", &caller("viewer", "--tenant billing --role viewer"), "r- r- r- r- --"),
            ("deployer", &caller("deployer", "--tenant billing --role deployer"), "rw rw rw rw -w"),
            ("token for the app", &ci, "rw rw rw rw -w"),
            ("owner", &caller("owner", "--tenant billing --role owner"), "rw rw rw rw -w"),
            ("administrator", &caller("administrator", ADMINISTRATOR), "rw rw rw rw -w"),
            ("another app", &caller("blog", "--tenant billing --role deployer --app blog"), "-- -- -- -- --"),
            ("another tenant", &caller("search", "--tenant search --role owner"), "-- -- -- -- --"),
            ("no credentials", &nobody, "-- -- -- -- --"),
        ] {
            assert_eq!(caller.access(stage, &node), expected, "{name}");
        }
        revocation_ends_streams(stage, &node, &ci);
    });
}

/// Deploys from an image and then from source.
fn deploys_and_rolls_back(stage: &Stage, ci: &Caller) {
    let command = ["sh", "-c", "echo serving; trap exit TERM; httpd -f -p $PORT -h /www & wait"];
    let archive = image::busybox(&ci.home, "shop:1", &command);
    ci.run(stage, &format!("image load {}", archive.display())).unwrap();
    ci.run(stage, "deploy --image shop:1 --port 8080").unwrap();

    let source = ci.home.join("shop");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("Dockerfile"), "FROM shop:1\nENV BUILT=1\nEXPOSE 8080\n").unwrap();
    ci.run(stage, "deploy shop").unwrap();
    ci.run(stage, "rollback -a shop").unwrap();
    assert!(ci.run(stage, "logs shop").unwrap().contains("serving"));
    assert!(ci.run(stage, "cluster show").unwrap_err().contains("only for cluster administrators"));

    let refusal = ci.run(stage, "deploy --image shop:1 --name blog").unwrap_err();
    assert!(refusal.contains("app billing/blog"), "{refusal}");
}

fn revocation_ends_streams(stage: &Stage, node: &Curl, ci: &Caller) {
    let json = node.header(&format!("Authorization: Bearer {}", ci.token));
    let mut events = json.follow("/api/v1/Events/Watch?follow=true");
    let mut page = ci.dashboard(node).follow("/ui/apps?live=stream");
    events.find("deployed");
    page.find("event: parts");
    stage.ok_at("node-1", &["user", "token", "rm", &ci.token_id]);

    let revoked_at = Instant::now();
    events.find("revoked");
    page.find("event: logout");
    assert!(revoked_at.elapsed() < Duration::from_secs(5), "{:?}", revoked_at.elapsed());
    assert!(ci.run(stage, "status shop").is_err());
}
