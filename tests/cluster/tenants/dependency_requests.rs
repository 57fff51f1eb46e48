//! An approved dependency between two tenants, as the consumer's containers experience it.

use crate::containers::load;
use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use crate::stage::SOON;
use serde_json::json;
use std::fs;

const API: &str = "app = 'api'\nimage = 'base:1'\n[process.web]\nport = 8080\nmemory = '32MB'\n";
const SHOP: &str = "app = 'shop'\nimage = 'base:1'\ndepends_on = ['billing/api']\n\
                    [process.web]\nport = 8080\nmemory = '32MB'\n[environment.production]\n";
const CALL: &str = "echo token=$BILLING_API_TOKEN; wget -qO- $BILLING_API_URL 2>&1";

#[test]
fn an_approval_connects_two_tenants_and_rolls_out_its_values_until_it_is_revoked() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let ok = |line: &str| node.ok(&line.split(' ').collect::<Vec<_>>());
        let file = |name: &str, content: &str| {
            fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name).display().to_string()
        };
        let wait_for_call = |parts: [&str; 2]| {
            wait_for(parts[1], SOON, || {
                let output = text(&node.run(&["exec", "shop/web", "sh", "-c", CALL]).stdout);
                if parts.iter().all(|part| output.contains(part)) { Ok(()) } else { Err(output) }
            });
        };

        load(&node, "base:1", json!({}));
        ok("tenant add billing");
        let archive = image::busybox(dir.path(), "base:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        ok(&format!("--tenant billing image load {}", archive.display()));
        ok(&format!("--tenant billing deploy -f {}", file("api.toml", API)));

        let shop = file("shop.toml", SHOP);
        let deploy = ["deploy", "-f", &shop, "--environment", "production"];
        ok("network dependency request billing/api -a shop --environment production");
        assert!(text(&node.run(&deploy).stderr).contains("is pending"));

        let answer = |verb: &str, values: &str| {
            ok(&format!(
                "--tenant billing network dependency {verb} default/shop -a api --from-file {}",
                file("env", values)
            ))
        };
        answer("approve", "TOKEN=first-token");
        node.ok(&deploy);
        wait_for_call(["token=first-token", "hello"]);

        answer("set", "TOKEN=second-token");
        wait_for_call(["token=second-token", "hello"]);
        wait_for("the end of the rollout", SOON, || {
            let list = ok("--tenant billing network dependency ls");
            if list.contains("current") { Ok(()) } else { Err(list) }
        });

        // The state machine's release is the one that a deploy would make.
        node.ok(&deploy);
        ok("app set web.memory=32MB -a shop");
        assert_eq!(node.json(&["releases", "shop"])["releases"].as_array().unwrap().len(), 2);
        assert!(!(ok("config show -a shop") + &ok("events") + &ok("audit")).contains("-token"));

        ok("--tenant billing network dependency revoke default/shop -a api");
        wait_for_call(["token=second-token", "403"]);
    });
}
