//! Limits by age and size, and the copies on a peer.

use super::*;
use crate::{CopyPositions, Limits, Policy};
use std::collections::BTreeMap;

fn bytes_of(node: &Node, app: &str) -> u64 {
    let files = std::fs::read_dir(node.dir.path().join("log-archive/output").join(app)).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

fn flood(node: &Node, app: &str, instance: u64, rounds: u64) {
    let web = node.start(app, 1, instance);
    for round in 0..rounds {
        web.flood(NOW_MS + round, round * 2000..(round + 1) * 2000);
        node.collect(app);
        node.archive.enforce(EMPTY_DISK, NOW_MS).unwrap();
    }
}

#[test]
fn a_flood_evicts_only_its_own_history() {
    let node = Node::new();
    node.archive.set_policy(&Policy { node_bytes: 1_000_000, ..Policy::default() }).unwrap();
    flood(&node, "quiet", 1, 3);
    flood(&node, "loud", 2, 40);

    assert_eq!((node.texts(all("quiet")).len(), node.gaps("quiet")), (6000, vec![]));
    assert!(bytes_of(&node, "quiet") + bytes_of(&node, "loud") < 1_010_000);

    let kept = numbers(&node.texts(all("loud")));
    assert_eq!(kept, (kept[0]..80_000).collect::<Vec<_>>());
    let [gap] = &node.gaps("loud")[..] else { panic!("one gap") };
    assert!(gap.from_nanos == nanos(NOW_MS) && gap.reason.contains("node's logs"), "{gap:?}");

    let tail = Some(crate::Tail { lines: 10, scope: crate::TailScope::Slot });
    assert_eq!(node.run(Query { tail, ..all("loud") }).1.gaps, [], "the last lines are complete");
}

#[test]
fn an_app_has_its_own_limits_also_after_a_restart() {
    let mut node = Node::new();
    let apps = [("shop".to_owned(), Limits { age_ms: 60 * MINUTE_MS, bytes: 500_000 })].into();
    node.archive.set_policy(&Policy { apps, ..Policy::default() }).unwrap();
    node.restart();

    flood(&node, "shop", 1, 20);
    assert!((300_000..510_000).contains(&bytes_of(&node, "shop")));
    assert!(node.gaps("shop")[0].reason.contains("app's logs"));
}

#[test]
fn expired_lines_are_hidden_at_once_and_everything_is_deleted_later() {
    const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
    let node = Node::new();
    let web = node.start("shop", 1, 1);
    web.write(NOW_MS - 8 * DAY_MS, "old");
    web.write(NOW_MS - 6 * DAY_MS, "recent");
    assert_eq!(node.texts(all("shop")), ["recent"]);

    // The spool's age is that of its files, which have the real time.
    let much_later = NOW_MS * 2;
    node.archive.collect("shop", much_later).unwrap();
    assert!(web.path().exists(), "a running container keeps its file");

    node.archive.set_instances(BTreeMap::new(), NOW_MS);
    assert!(node.archive.active_apps(much_later).is_empty());
    for _ in 0..2 {
        node.archive.collect("shop", much_later).unwrap();
        node.archive.enforce(EMPTY_DISK, much_later).unwrap();
    }
    for dir in ["logs", "log-archive/output"] {
        assert_eq!(std::fs::read_dir(node.dir.path().join(dir)).unwrap().count(), 0, "{dir}");
    }
}

fn copy(from: &Node, to: &Node, positions: &mut CopyPositions) {
    for (app, block) in from.archive.blocks_to_copy(positions, 1 << 20, NOW_MS).unwrap() {
        to.archive.store_copy("1f.node-1", &app, &block, NOW_MS).unwrap();
    }
}

#[test]
fn a_copy_has_each_line_once_despite_compaction_and_repeats() {
    let (node, mut peer, mut positions) = (Node::new(), Node::new(), CopyPositions::new());
    let web = node.start("shop", 1, 1);
    for number in 0..300 {
        web.write(NOW_MS + number, &number.to_string());
        node.collect("shop");
        if number % 50 == 49 {
            copy(&node, &peer, &mut positions);
        }
    }
    copy(&node, &peer, &mut CopyPositions::new());
    peer.restart();

    let (own, summary) = peer.run(all("shop"));
    assert_eq!((own.len(), summary.copies[0].until_nanos), (0, nanos(NOW_MS + 299)));
    let query = Query { copy_of: Some(summary.copies[0].origin.clone()), ..all("shop") };
    assert_eq!(peer.run(query.clone()).0, node.run(all("shop")).0);

    peer.archive.enforce(EMPTY_DISK, NOW_MS + 600 * MINUTE_MS).unwrap();
    assert_eq!(peer.texts(query).len(), 300, "a dead node's copy stays");
}

#[test]
fn a_copy_with_a_bad_name_or_content_is_refused() {
    let (node, peer) = (Node::new(), Node::new());
    node.start("shop", 1, 1).write(NOW_MS, "line");
    node.collect("shop");
    let (_, block) = node.archive.blocks_to_copy(&mut CopyPositions::new(), 1, NOW_MS).unwrap().remove(0);

    for app in ["../shop", "", "a/b"] {
        assert!(peer.archive.store_copy("1f.node-1", app, &block, NOW_MS).is_err(), "{app}");
    }
    for length in 0..block.len() {
        assert!(peer.archive.store_copy("1f.node-1", "shop", &block[..length], NOW_MS).is_err());
    }
}
