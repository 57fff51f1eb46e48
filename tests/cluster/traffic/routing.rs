//! A route from its manifest to every node's proxy, and back through `route` and `logs --access`.

use super::https::{curl, has_tools, wait_for_text};
use crate::stage::with_nodes;
use crate::workers;

#[test]
fn route_options_reach_every_node_and_its_requests_reach_the_access_log() {
    if !has_tools(&["curl"]) {
        return;
    }

    with_nodes(2, |stage| {
        let route =
            "[[route]]\nhost = 'a.test'\npath = '/v1'\nstrip_prefix = true\ntls = 'manual'\nhsts = '1d'";
        workers::everywhere(stage, "node-1", "shop", route);
        stage.inside().enter();

        let dir = tempfile::tempdir().unwrap();
        for (node, address) in stage.addresses() {
            let get = |scheme: &str| {
                curl(dir.path(), &format!("-ik --connect-to ::{address}: {scheme}://a.test/v1/?x"))
            };
            wait_for_text("HTTP/2 200", || get("https"));
            assert!(get("https").unwrap().contains("strict-transport-security: max-age=86400"));

            let plain = get("http").unwrap();
            assert!(
                plain.contains("location: https://a.test") && !plain.contains("strict-transport"),
                "{plain}"
            );

            let log = stage.ok_at("node-1", &["logs", "shop", "--access", "-o", "json"]);
            let is_redirect = |line: &str| line.contains(node.as_str()) && line.contains("\"status\":308");
            assert!(log.lines().any(is_redirect), "{log}");
        }
        assert!(stage.ok_at("node-1", &["ingress", "route", "ls"]).contains("strip_prefix"));

        for (url, expected) in [
            ("a.test/%761/x", "forward to shop/web as /x"),
            ("a.test/v1", "of release 1 on node-"),
            ("http://a.test/v1", "redirect (308) to HTTPS"),
            ("a.test/v2", "the path is not under /v1"),
        ] {
            let explained = stage.ok_at("node-1", &["ingress", "route", "explain", url]);
            assert!(explained.contains(expected), "{url}: {explained}");
        }
    });
}
