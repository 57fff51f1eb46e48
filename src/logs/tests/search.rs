//! Searches, compared with a plain filter over the lines that were written.

use super::*;
use crate::{Pattern, Tail, TailScope};

/// Three containers, of which one is collected late, so that blocks overlap. Returns (time, slot, text).
fn overlapping(node: &Node) -> Vec<(u64, u32, String)> {
    let containers = [1, 2, 3].map(|slot| node.start("shop", slot, slot.into()));
    let mut written = Vec::new();
    for round in 0..30u64 {
        for (slot, container) in (1u32..).zip(&containers) {
            let round = if slot == 3 { round / 3 } else { round };
            for line in 0..3 {
                let index = written.len() as u64;
                let at_ms = NOW_MS + round * 10_000 + index * 2;
                let text = format!("{index} slot {slot} {}", ["ok", "Error", "ok"][line]);
                container.write(at_ms, &text);
                written.push((at_ms, slot, text));
            }
        }
        node.collect("shop");
        if round % 7 == 6 {
            crate::lock(&node.archive.streams()[0].1).finish_segment().unwrap();
        }
    }

    written.sort();
    written
}

#[test]
fn filters_select_the_same_lines_as_a_scan() {
    let node = Node::new();
    let written = overlapping(&node);
    let scan = |keep: &dyn Fn(u64, u32, &str) -> bool| -> Vec<String> {
        written.iter().filter(|(at, slot, text)| keep(*at, *slot, text)).map(|line| line.2.clone()).collect()
    };

    assert_eq!(node.texts(all("shop")), scan(&|_, _, _| true));
    assert_eq!(node.texts(Query { slot: Some(3), ..all("shop") }), scan(&|_, slot, _| slot == 3));
    assert_eq!(node.texts(Query { created_ms: 2, ..all("shop") }), scan(&|_, slot, _| slot >= 2));
    assert_eq!(node.texts(Query { process: Some("worker".into()), ..all("shop") }), [""; 0]);

    let (since, until) = (written[40].0, written[200].0);
    let pattern = Pattern { text: "error$".into(), ignores_case: true, is_fixed: false };
    let query = Query { since_nanos: nanos(since), until_nanos: Some(nanos(until)), pattern, ..all("shop") };
    let expected = scan(&|at, _, text| (since..=until).contains(&at) && text.ends_with("Error"));
    assert_eq!(node.texts(query.clone()), expected);

    for lines in [0, 1, 17, 1000] {
        let tail = Some(Tail { lines, scope: TailScope::All });
        let skipped = expected.len().saturating_sub(lines as usize);
        assert_eq!(node.texts(Query { tail, ..query.clone() }), expected[skipped..], "{lines}");
    }
}

#[test]
fn a_tail_by_slot_reaches_back_to_a_quiet_one() {
    let node = Node::new();
    overlapping(&node);

    let (lines, summary) =
        node.run(Query { tail: Some(Tail { lines: 2, scope: TailScope::Slot }), ..all("shop") });
    assert_eq!(lines.iter().map(|line| line.source.slot).collect::<Vec<_>>(), [3, 3, 1, 1, 2, 2]);
    assert_eq!(summary.counts.into_values().collect::<Vec<_>>(), [2, 2, 2]);
}

#[test]
fn a_search_continues_where_the_last_ended() {
    let node = Node::new();
    let from = node.run(all("shop")).1.end;
    let web = node.start("shop", 1, 1);
    web.write(NOW_MS, "one");
    let (first, summary) = node.run(Query { from, ..all("shop") });

    web.write(NOW_MS - 5000, "after the clock was set back");
    assert_eq!(first.len(), 1);
    assert_eq!(node.texts(Query { from: summary.end, ..all("shop") }), ["after the clock was set back"]);
}

#[test]
fn damage_costs_only_its_block_and_is_reported() {
    let node = Node::new();
    let web = node.start("shop", 1, 1);
    web.flood(NOW_MS, 0..20_000);
    node.collect("shop");

    let path = node.dir.path().join("log-archive/output/shop/open");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[5000] ^= 1;
    std::fs::write(path, bytes).unwrap();

    let (lines, summary) = node.run(all("shop"));
    assert!((10_000..20_000).contains(&lines.len()), "{}", lines.len());
    assert!(summary.gaps[0].reason.starts_with("they cannot be read"));
}

#[test]
fn hurried_search_reports_a_backlog_instead_of_archiving_it() {
    let node = Node::new();
    node.start("shop", 1, 1).flood(NOW_MS, 0..60_000);
    let hurried = || Query { is_hurried: true, ..all("shop") };

    let (lines, summary) = node.run(hurried());
    assert!((1..60_000).contains(&lines.len()), "{}", lines.len());
    assert_eq!(summary.gaps[0].reason, "they are not archived yet");

    node.collect("shop");
    let (lines, summary) = node.run(hurried());
    assert_eq!(lines.len(), 60_000);
    assert_eq!(summary.gaps, []);
}
