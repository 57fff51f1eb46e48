//! The status that an app reports in its health check response, and its effects.

use crate::harness::{Node, get, on_own_network, wait_for};
use crate::image;

/// Answers its check with a `Server-Status` that is read from a file, which each start makes anew.
const COMMAND: &str = "mkdir -p /tmp/w/cgi-bin; echo OK > /tmp/status; echo hello > /tmp/w/index.html; \
    printf '#!/bin/sh\\necho Content-Type: text/plain\\necho Server-Status: $(cat /tmp/status)\\necho\\n' \
    > /tmp/w/cgi-bin/health; \
    chmod +x /tmp/w/cgi-bin/health; exec httpd -f -p 8080 -h /tmp/w";

fn web(node: &Node) -> (u64, String) {
    let status = node.json(&["status", "shop"]);
    let app = &status["apps"][0];
    let attempt = app["instances"][0]["attempt"].as_u64().unwrap_or_default();
    (attempt, app["problems"].to_string())
}

#[test]
fn app_reported_health_status_is_honored() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a folder");

        // Busybox has more programs than the image has names.
        let command = COMMAND.replace("mkdir", "busybox mkdir").replace("chmod", "busybox chmod");
        let archive = image::busybox(dir, "shop:1", &["sh", "-c", &command]);
        node.ok(&["image", "load", archive.to_str().expect("UTF-8")]);

        let manifest = dir.join("nodectl.toml");
        let health = "health = { http = \"/cgi-bin/health\", interval = \"100ms\", unhealthy = 1 }";
        std::fs::write(
            &manifest,
            format!("app = \"shop\"\nimage = \"shop:1\"\n[process.web]\nport = 8080\n{health}\n"),
        )
        .expect("written");
        node.ok(&["deploy", "-f", manifest.to_str().expect("UTF-8")]);

        let say = |description: &str| {
            node.ok(&["exec", "shop/web.1", "--", "sh", "-c", &format!("echo {description} > /tmp/status")]);
        };
        for (says, serves, expected_message) in [
            (
                "MAINTENANCE",
                false,
                "is running but not ready: GET /cgi-bin/health on port 8080 reports that it is in maintenance",
            ),
            (
                "DEGRADED",
                true,
                "is serving, but GET /cgi-bin/health on port 8080 reports that it is degraded",
            ),
            ("OK", true, "[]"),
        ] {
            say(says);
            wait_for(says, 30, || {
                let (attempt, problems) = web(&node);
                let status = get("shop.localhost", "/").map_err(|error| error.to_string())?.status;
                match (status == 200) == serves && problems.contains(expected_message) {
                    true if attempt == 1 => Ok(()),
                    _ => Err(format!("{status}, attempt {attempt}, {problems}")),
                }
            });
        }

        say("CRITICAL");
        wait_for("another attempt that serves", 30, || {
            let (attempt, problems) = web(&node);
            let serves = get("shop.localhost", "/").is_ok_and(|response| response.status == 200);
            if attempt == 2 && serves { Ok(()) } else { Err(format!("attempt {attempt}, {problems}")) }
        });
    });
}
