//! A project's deploy beside rollbacks, failures, renames and hotfixes.

use crate::containers::load;
use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::templates::turn_on_backups;
use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};

/// A service that answers with `page` on the ports 8080 and 2525.
fn service(page: &str, mut keys: Value) -> Value {
    let script = format!(
        "trap exit TERM; echo {page} >/tmp/index.html; httpd -p 2525 -h /tmp; httpd -f -p 8080 -h /tmp & wait"
    );
    for (key, value) in
        [("image", json!("box:1")), ("command", json!(["sh", "-c", script])), ("expose", json!([8080]))]
    {
        keys.as_object_mut().unwrap().entry(key).or_insert(value);
    }
    keys
}

fn write(node: &Node, services: &Value) -> String {
    let path = node.data.with_file_name("shop").join("compose.yaml");
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, json!({ "services": services, "volumes": { "data": null } }).to_string()).unwrap();
    path.to_str().unwrap().to_owned()
}

fn echo(node: &Node, words: &str) -> String {
    node.ok(&["exec", "-a", "shop-web", "--", "sh", "-c", &format!("echo {words}")]).trim().to_owned()
}

fn start() -> Node {
    let node = Node::start();
    load(&node, "box:1", json!({}));
    node
}

#[test]
fn setting_a_value_keeps_a_rollback() {
    on_own_network(|| {
        let node = start();
        for mode in ["good", "bad"] {
            let variables =
                json!({ "MODE": mode, "PASSWORD": format!("{mode}-word"), "TITLE": "${TITLE:-a}" });
            node.ok(&[
                "deploy",
                "-f",
                &write(&node, &json!({ "web": service(mode, json!({ "environment": variables })) })),
            ]);
        }
        node.ok(&["rollback", "-a", "shop-web", "--with-secrets"]);

        node.ok(&["project", "set", "shop", "TITLE=b"]);

        assert_eq!(echo(&node, "$TITLE $MODE $PASSWORD $(cat /tmp/index.html)"), "b good good-word good");
        assert!(!node.ok(&["app", "export", "shop-web"]).contains("good-word"));
        let audit = node.ok(&["audit", "--app", "shop-web", "-o", "json"]);
        assert_eq!(audit.matches("ProjectRollouts/Start").count(), 3, "{audit}");

        let whole = node.ok(&["project", "set", "shop", "--dry-run", "-o", "json"]);
        let summary: Value = serde_json::from_str(whole.lines().next().unwrap()).unwrap();
        assert_eq!(
            summary["changes"],
            json!(["web: variable MODE changes", "web: variable PASSWORD changes", "web: command changes"])
        );
    });
}

#[test]
fn renamed_service_takes_over_its_route_and_its_public_port() {
    on_own_network(|| {
        let node = start();
        let keys =
            json!({ "ports": ["80:8080", "2525:2525"], "x-nodectl": { "route": [{ "host": "shop.test" }] } });
        node.ok(&["deploy", "-f", &write(&node, &json!({ "web": service("old", keys.clone()) }))]);

        let file = write(&node, &json!({ "site": service("new", keys) }));
        let refusal = node.run(&["deploy", "-f", &file]);
        assert!(text(&refusal.stderr).contains("with --remove-orphans"), "{refusal:?}");
        node.ok(&["deploy", "-f", &file, "--remove-orphans"]);

        assert!(!node.ok(&["app", "ls"]).contains("shop-web"));
        assert_eq!(get("shop.test", "/").unwrap().body_text(), "new\n");
        let mut stream = std::net::TcpStream::connect("127.0.0.1:2525").unwrap();
        let mut reply = String::new();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut reply).unwrap();
        assert!(reply.ends_with("new\n"), "{reply}");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn failed_deploy_leaves_a_backup_but_neither_its_text_nor_its_secrets() {
    on_own_network(|| {
        let node = start();
        load(&node, "box:2", json!({ "Env": ["PATH=/bin", "BUILD=2"] }));
        turn_on_backups(&node);
        let mut web =
            service("page", json!({ "environment": ["PASSWORD=good-word"], "volumes": ["data:/data"] }));
        node.ok(&["deploy", "-f", &write(&node, &json!({ "web": web }))]);

        web["image"] = json!("box:2");
        web["environment"] = json!(["PASSWORD=bad-word"]);
        web["depends_on"] = json!({ "migrate": { "condition": "service_completed_successfully" } });
        let migrate = json!({ "image": "box:2", "command": ["sh", "-c", "exit 1"] });
        let failed = node.run(&["deploy", "-f", &write(&node, &json!({ "web": web, "migrate": migrate }))]);
        assert!(
            !failed.status.success() && text(&failed.stderr).contains("project restore shop --id"),
            "{failed:?}"
        );

        node.ok(&["config", "set", "OTHER=1", "-a", "shop-web"]);
        assert_eq!(echo(&node, "$PASSWORD $OTHER"), "good-word 1");
        node.ok(&["project", "set", "shop"]);
        assert_eq!(echo(&node, "$PASSWORD $BUILD"), "good-word");

        node.ok(&["project", "restore", "shop"]);
        assert!(node.ok(&["audit", "--app", "shop-web", "-o", "json"]).contains("ProjectBackups/Restore"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn hotfix_during_the_build_lasts_and_a_new_variable_skips_nothing() {
    on_own_network(|| {
        let node = start();
        load(&node, "box:2", json!({ "Env": ["PATH=/bin", "BUILD=hotfix"] }));
        let services =
            |page: &str| json!({ "web": service(page, json!({})), "api": service(page, json!({})) });
        node.ok(&["deploy", "-f", &write(&node, &services("one"))]);

        let mut next = services("two");
        next["slow"] = service(
            "slow",
            json!({ "image": "slow", "build": { "dockerfile_inline": "FROM box:1\nRUN sleep 5" } }),
        );
        let log = node.data.with_file_name("log");
        let output = fs::File::create(&log).unwrap();
        let mut deploy = node
            .command(&["deploy", "-f", &write(&node, &next)])
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn()
            .unwrap();
        wait_for("the build", 120, || {
            let lines = fs::read_to_string(&log).unwrap();
            if lines.contains("FROM box:1") { Ok(()) } else { Err(lines) }
        });
        crate::harness::signal(deploy.id() as i32, libc::SIGSTOP);
        node.ok(&["deploy", "--image", "box:2", "--name", "shop-web"]);
        node.ok(&["config", "set", "OTHER=1", "-a", "shop-api"]);
        crate::harness::signal(deploy.id() as i32, libc::SIGCONT);

        let status = deploy.wait().unwrap();
        let lines = fs::read_to_string(&log).unwrap();
        assert!(status.success() && lines.contains("skipped shop-web"), "{lines}");
        assert_eq!(echo(&node, "$BUILD $(wget -qO- api:8080)"), "hotfix two");
    });
}
