//! Deploys to a cluster in which one node cannot start the app.

use crate::image;
use crate::stage::with_nodes_and;
use serde_json::Value;
use std::fs;

#[test]
#[ignore = "long: just test-full"]
fn deploys_go_around_a_bad_node_which_is_then_quarantined() {
    with_nodes_and(3, &["--zones", "1"], |stage| {
        let directory = tempfile::tempdir().unwrap();
        let shared = directory.path().display();
        // Node-3 does not allow the host path.
        for node in ["node-1", "node-2"] {
            fs::write(stage.socket(node).with_file_name("allowed-host-paths"), shared.to_string()).unwrap();
        }

        let archive = image::busybox(directory.path(), "web:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        let nodectl = |words: &[&str]| stage.ok_at("node-1", words);
        nodectl(&["image", "load", archive.to_str().unwrap()]);

        let deploy = |app: &str, keys: &str| {
            let manifest = directory.path().join("nodectl.toml");
            let process = format!("[process.web]\nport = 8080\ncount = 3\n{keys}");
            fs::write(&manifest, format!("app = '{app}'\nimage = 'web:1'\n{process}")).unwrap();
            nodectl(&["deploy", "-f", manifest.to_str().unwrap()]);
            let status: Value = serde_json::from_str(&nodectl(&["status", app, "-o", "json"])).unwrap();
            let instances = status["apps"][0]["instances"].as_array().unwrap();
            instances.iter().any(|instance| instance["node"] == "node-3" && instance["ready"] == true)
        };

        for app in ["blog", "shop"] {
            assert!(!deploy(app, &format!("volumes = ['{shared}:/shared:ro']")));
            assert!(nodectl(&["why", app]).contains(&format!("{app}/web avoids node-3")));
        }

        let events = nodectl(&["events", "-A"]);
        assert!(events.contains("it fails on node-3 (could not start: host path"), "{events}");
        assert!(events.contains("node node-3 is quarantined for 5m"), "{events}");
        assert!(!deploy("wiki", ""), "a quarantined node got new work");

        nodectl(&["node", "uncordon", "node-3"]);
        assert!(deploy("chat", ""), "the quarantine did not end");
    });
}
