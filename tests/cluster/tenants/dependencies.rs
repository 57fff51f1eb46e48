//! `nodectl apply` and the variables of dependencies, on a real node.

use crate::containers::{load, set_secret};
use crate::harness::{Node, on_own_network, text};
use serde_json::{Value, json};
use std::fs;

const API: &str = "app = 'api'\nimage = 'base:1'\n[publish]\nMODE = 'one'\nKEY = { secret = 'api-key' }\n";
const WEB: &str = "app = 'web'\ndepends_on = ['api']\n[process.web]\nport = 8080\n";

/// The result of each app, in the order of the run.
fn apply(node: &Node, arguments: &[&str]) -> String {
    let output = node.run(&[&["apply", "-o", "json"], arguments].concat());
    let stdout = text(&output.stdout);
    let Some(last) = stdout.lines().last() else { panic!("{}", text(&output.stderr)) };
    let summary: Value = serde_json::from_str(last).unwrap();
    let Some(apps) = summary["apps"].as_array() else { panic!("{stdout}{}", text(&output.stderr)) };
    let results: Vec<String> = apps.iter().map(|app| format!("{}={}", app["app"], app["result"])).collect();
    let results = results.join(" ").replace('"', "");
    assert_eq!(output.status.success(), !results.contains("failed"), "{stdout}{}", text(&output.stderr));
    results
}

#[test]
fn apply_deploys_in_dependency_order_and_then_changes_nothing() {
    on_own_network(|| {
        let node = Node::start();
        load(&node, "base:1", json!({}));
        set_secret(&node, "api-key");
        let root = node.data.with_file_name("apps");
        let write = |name: &str, content: &str| fs::write(root.join(name), content).unwrap();
        fs::create_dir_all(root.join("a-web")).unwrap();
        write("a-web/nodectl.toml", WEB);
        write("a-web/Dockerfile", "FROM base:1\nCOPY Dockerfile /\n");
        write("api.toml", API);
        let dir = root.to_str().unwrap();

        assert_eq!(apply(&node, &[dir, "--dry-run"]), "api=pending web=pending");
        let refusal = text(&node.run(&["deploy", &format!("{dir}/a-web")]).stderr);
        assert!(refusal.contains("nodectl.toml:2: unresolved dependency \"api\""), "{refusal}");

        assert_eq!(apply(&node, &[dir]), "api=deployed web=deployed");
        let in_web = |script: &str| node.ok(&["exec", "-a", "web/web", "sh", "-c", script]);
        assert_eq!(
            in_web("echo $API_MODE $API_KEY; wget -qO- $API_URL"),
            "one hunter2\nhello from busybox\n"
        );

        // Neither the build cache, file times, `.git` nor a dry run decide whether the source has changed.
        write("a-web/Dockerfile", "FROM base:1\nCOPY Dockerfile /tmp/\n");
        assert_eq!(apply(&node, &[dir, "--dry-run"]), "api=unchanged web=pending");
        write("a-web/Dockerfile", "FROM base:1\nCOPY Dockerfile /\n");
        fs::create_dir(root.join("a-web/.git")).unwrap();
        write("a-web/.git/index", "fetched");
        node.ok(&["image", "build", "prune"]);
        write("a-web/nodectl.toml", WEB);
        let history = || {
            (
                node.json(&["image", "build", "ls"]).to_string(),
                node.ok(&["events"]).matches("being deployed").count(),
            )
        };
        let before = history();
        assert_eq!(apply(&node, &[dir]), "api=unchanged web=unchanged");
        assert_eq!(history(), before);

        write("api.toml", &API.replace("one", "two"));
        assert_eq!(apply(&node, &[dir, "--dry-run"]), "api=pending web=may-change");
        assert_eq!(apply(&node, &[dir]), "api=deployed web=deployed");
        let config = node.ok(&["config", "show", "-a", "web", "--origin"]);
        assert!(
            config.lines().any(|line| line.contains("two") && line.contains("dependency api")),
            "{config}"
        );
        assert!(!config.contains("hunter2"), "{config}");

        write("api.toml", &format!("{API}[deploy]\nrelease_command = 'false'\n"));
        write("a-web/nodectl.toml", &format!("{WEB}count = 2\n"));
        assert_eq!(apply(&node, &[dir]), "api=failed web=skipped");
    });
}
