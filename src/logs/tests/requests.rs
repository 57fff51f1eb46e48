//! The history of requests: its classes, its owners and its space.

use super::{EMPTY_DISK, NOW_MS, Node};
use crate::RequestClass::{Onset, Problem, Sample};
use crate::{NANOS_PER_MS, Policy, Query, RequestClass, RequestFilter, Requests, Source, Tail, TailScope};

const START: u64 = (NOW_MS - 60_000) * NANOS_PER_MS;

fn store(node: &Node, app: &str, app_number: u32, class: RequestClass, at: u64, text: &str) {
    let lines = vec![(START + at, Source { app_number, ..Source::default() }, text.to_owned())];
    node.archive.store_requests(app, class, &Requests { lines, skipped: None }, NOW_MS).unwrap();
}

fn query(app: &str, app_number: u32, only_problems: bool) -> Query {
    Query { app: app.into(), requests: Some(RequestFilter { app_number, only_problems }), ..Query::default() }
}

/// The lines, and the reasons of the gaps.
fn search(node: &Node, query: Query) -> (Vec<String>, Vec<String>) {
    let mut search = node.archive.search(query, NOW_MS).unwrap();
    let mut lines = Vec::new();
    let mut reasons = Vec::new();
    while let Some(page) = search.step().unwrap() {
        lines.extend(page.lines.into_iter().map(|line| String::from_utf8(line.text).unwrap()));
        reasons.extend(page.summary.into_iter().flat_map(|summary| summary.gaps).map(|gap| gap.reason));
    }
    (lines, reasons)
}

#[test]
fn classes_are_merged_by_time_and_sampling_is_reported_after_a_restart() {
    let mut node = Node::new();
    for (class, at, text) in [(Sample, 2, "b"), (Onset, 1, "a"), (Problem, 3, "c"), (Sample, 4, "d")] {
        store(&node, "shop", 7, class, at, text);
    }
    let skipped = Requests { lines: Vec::new(), skipped: Some((START, START + 5)) };
    node.archive.store_requests("shop", Sample, &skipped, NOW_MS).unwrap();
    node.restart();

    let (lines, reasons) = search(&node, query("shop", 7, false));
    assert_eq!(lines, ["a", "b", "c", "d"]);
    assert!(reasons[0].contains("were sampled"), "{reasons:?}");
    assert_eq!(search(&node, query("shop", 7, true)), (vec!["a".into(), "c".into()], vec![]));

    let tail = Some(Tail { lines: 2, scope: TailScope::All });
    assert_eq!(search(&node, Query { tail, ..query("shop", 7, false) }).0, ["c", "d"]);
}

#[test]
fn requests_follow_a_rename_and_reach_no_other_app_or_tenant() {
    let mut node = Node::new();
    store(&node, "shop", 7, Onset, 1, "before the rename");
    store(&node, "store", 8, Onset, 2, "of a removed app");
    store(&node, "store.red", 7, Onset, 3, "of another tenant");
    store(&node, "store", 7, Onset, 4, "after the rename");
    store(&node, "shop", 9, Onset, 5, "of a later app");
    node.restart();

    assert_eq!(search(&node, query("store", 7, false)).0, ["before the rename", "after the rename"]);
    assert_eq!(search(&node, query("shop", 9, false)).0, ["of a later app"]);
}

#[test]
fn flood_stays_within_its_share_and_keeps_the_start_of_the_outage() {
    let node = Node::new();
    node.archive.set_policy(&Policy { node_bytes: 1_000_000, ..Policy::default() }).unwrap();
    store(&node, "shop", 7, Onset, 0, "first failure");

    for round in 1..100u64 {
        let noise =
            (0..1000).map(|index| (round * 1000 + index).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string());
        let class = if round % 2 == 0 { Sample } else { Problem };
        store(&node, "shop", 7, class, round, &noise.collect::<String>());
        node.archive.enforce(EMPTY_DISK, NOW_MS).unwrap();
    }

    let (lines, reasons) = search(&node, query("shop", 7, false));
    assert_eq!(lines[0], "first failure");
    assert!(reasons[0].contains("size limit"), "{reasons:?}");
    let bytes: u64 = node.archive.streams().iter().map(|(_, stream)| stream.lock().unwrap().bytes()).sum();
    assert!((100_000..=250_000).contains(&bytes), "{bytes}");
}

#[test]
fn time_before_an_upgrade_is_reported_as_missing() {
    let mut node = Node::new();
    std::fs::remove_file(node.dir.path().join("log-archive/requests-since")).unwrap();
    drop(crate::Archive::new(node.dir.path(), NOW_MS - 60_000));
    node.restart();

    let reasons = |since_nanos| search(&node, Query { since_nanos, ..query("shop", 7, false) }).1;
    assert_eq!(reasons(START - 1), ["the node did not keep requests before its upgrade to version 0.5"]);
    assert!(reasons(START).is_empty());
}
