//! The archive after a power cut.

use super::{NOW_MS, Node, all, nanos};
use crate::{CopyPositions, Query};
use std::fs;

const ORIGIN: &str = "1f.node-1";

fn copy(node: &Node, server: &Node) {
    for (app, block) in node.archive.blocks_to_copy(&mut CopyPositions::new(), 1 << 20, NOW_MS).unwrap() {
        server.archive.store_copy(ORIGIN, &app, &block, NOW_MS).unwrap();
    }
}

fn refill(node: &Node, server: &Node) {
    let positions = node.archive.refill_positions(NOW_MS).unwrap();
    for (app, block) in server.archive.blocks_to_refill(ORIGIN, &positions, NOW_MS).unwrap() {
        node.archive.refill(&app, &block, NOW_MS).unwrap();
    }
    node.archive.finish_refill("second boot", ["shop".to_owned()].into(), NOW_MS).unwrap();
}

#[test]
fn lines_lost_in_a_power_cut_return_once_and_copying_continues() {
    for (keeps_archive, keeps_spool) in [(true, true), (true, false), (false, true), (false, false)] {
        let (mut node, server) = (Node::new(), Node::new());
        node.archive.finish_refill("first boot", [].into(), NOW_MS).unwrap();
        let (web, stream) = (node.start("shop", 1, 1), node.dir.path().join("log-archive/output/shop"));
        web.write(NOW_MS - 30, "synced");
        node.collect("shop");
        let synced = fs::read(stream.join("open")).unwrap();
        web.write(NOW_MS - 20, "last words");
        node.collect("shop");
        copy(&node, &server);

        if keeps_archive { fs::write(stream.join("open"), synced) } else { fs::remove_dir_all(stream) }
            .unwrap();
        if !keeps_spool {
            fs::write(web.path(), "").unwrap();
        }
        node.restart();
        assert!(node.archive.begin_refill("second boot"));
        node.start("shop", 1, 2).write(NOW_MS + 10, "back");
        assert!(node.gaps("shop")[0].reason.contains("still recovering"));
        refill(&node, &server);

        assert_eq!(node.texts(all("shop")), ["synced", "last words", "back"]);
        let gaps: Vec<_> = node.gaps("shop").iter().map(|gap| (gap.from_nanos, gap.until_nanos)).collect();
        assert_eq!(gaps, [(nanos(NOW_MS - 20), nanos(NOW_MS))]);

        copy(&node, &server);
        let copied = server.texts(Query { copy_of: Some(ORIGIN.into()), ..all("shop") });
        assert_eq!(copied, ["synced", "last words", "back"]);
    }
}

#[test]
fn restart_of_the_process_or_an_orderly_reboot_needs_no_refill() {
    let node = Node::new();
    node.archive.finish_refill("first boot", [].into(), NOW_MS).unwrap();
    assert!(!node.archive.begin_refill("first boot"));

    node.archive.close();
    assert!(!node.archive.begin_refill("second boot"));
}
