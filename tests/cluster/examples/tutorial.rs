//! Follows docs/tutorial.md.

use crate::containers::load;
use crate::harness::{Node, on_own_network};
use serde_json::json;

#[test]
fn the_tutorial_works_as_written() {
    on_own_network(|| {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/tutorial.md")).unwrap();

        // The harness stands in for the page's `nodectl dev`, and a local image for Docker Hub's.
        let node = Node::start();
        let base_image = page.lines().find_map(|line| line.strip_prefix("FROM ")).unwrap();
        load(&node, base_image, json!({}));

        let checks = super::page::follow(&page, &node);
        assert!(checks >= 5, "only {checks} outputs were found");
        assert!(!node.ok(&["app", "ls"]).contains("guestbook"));
    });
}
