//! From spool files to the archive: restarts, crashes, long lines and lost files.

use super::*;

#[test]
fn every_line_is_archived_once_across_rotation_and_node_restarts() {
    let mut node = Node::new();
    let mut web = node.start("shop", 1, 7);
    for round in 0..12 {
        web.flood(NOW_MS + round, round * 6000..(round + 1) * 6000);
        node.archive.collect("shop", NOW_MS).unwrap();
        web.file += u32::from(round % 2 == 1 && round < 11);
        if round % 5 == 4 {
            node.restart();
        }
    }

    let (lines, summary) = node.run(all("shop"));
    assert_eq!(numbers(&node.texts(all("shop"))), (0..72_000).collect::<Vec<_>>());
    assert!(lines.iter().all(|line| line.source.release == 7), "the release outlives the node's memory");
    assert!(lines.is_sorted_by(|a, b| a.at_nanos < b.at_nanos), "times are distinct");
    assert_eq!((summary.gaps, std::fs::read_dir(&web.dir).unwrap().count()), (vec![], 4));
}

#[test]
fn the_first_crash_outlives_many_restarts() {
    let node = Node::new();
    for instance in 1..=20 {
        node.start("shop", 1, instance).write(NOW_MS + instance, &format!("crash {instance}"));
        node.collect("shop");
    }

    assert_eq!(node.texts(all("shop")).len(), 20);
    assert_eq!(node.texts(Query { release: Some(1), ..all("shop") }), ["crash 1"]);
    assert_eq!(std::fs::read_dir(node.dir.path().join("logs/shop/web/1")).unwrap().count(), 4);
}

#[test]
fn output_of_tasks_and_drills_is_not_collected() {
    let node = Node::new();
    node.start("_tasks", 0, 1).write(NOW_MS, "of another tenant");
    node.start("shop", 1, 2).write(NOW_MS, "hello");

    let apps: Vec<String> = node.archive.spooled_apps().unwrap().into_iter().collect();
    assert_eq!(apps, ["shop"]);
}

#[test]
fn a_torn_archive_is_completed_from_the_spool() {
    let mut node = Node::new();
    let web = node.start("shop", 1, 7);
    for text in ["one", "two", "three"] {
        web.write(NOW_MS, text);
        node.collect("shop");
    }

    let path = node.dir.path().join("log-archive/output/shop/open");
    let mut bytes = std::fs::read(&path).unwrap();
    let length = bytes.len();
    bytes[length - 10..].fill(0);
    std::fs::write(path, bytes).unwrap();

    node.restart();
    assert_eq!(node.texts(all("shop")), ["one", "two", "three"]);
}

#[test]
fn pieces_are_joined_and_bytes_are_kept() {
    let node = Node::new();
    let web = node.start("shop", 1, 7);
    web.write_entry(NOW_MS, "stdout P", b"nee");
    web.write_entry(NOW_MS, "stderr F", b"\xff\x00\x1b[2J");
    web.write_raw(b"not an entry\n");
    assert_eq!(node.texts(all("shop")), [""; 0], "the line's end may still come");

    web.write_entry(NOW_MS, "stdout F", b"dle");
    web.write_entry(NOW_MS - 5000, "stdout P", b"abandoned");
    web.write_raw(b"2027-01-15T08:00:00.0");

    let lines: Vec<_> =
        node.run(all("shop")).0.into_iter().map(|line| (line.text, line.is_partial)).collect();
    let expected = [(&b"abandoned"[..], true), (b"\xff\x00\x1b[2J", false), (b"needle", false)];
    assert_eq!(lines, expected.map(|(text, is_partial)| (text.to_vec(), is_partial)));
}

#[test]
fn an_endless_line_is_stored_in_bounded_pieces() {
    let node = Node::new();
    let web = node.start("shop", 1, 7);
    (0..200).for_each(|_| web.write_entry(NOW_MS, "stdout P", &[b'x'; 16_384]));
    web.write(NOW_MS, "end");

    let lines = node.run(all("shop")).0;
    assert_eq!(lines.iter().map(|line| line.text.len()).sum::<usize>(), 200 * 16_384 + 3);
    assert!(lines.iter().all(|line| line.text.len() <= 512 << 10));
    assert_eq!(lines.iter().position(|line| !line.is_partial), Some(lines.len() - 1));
}

#[test]
fn overwritten_files_and_failed_writes_are_reported_as_gaps() {
    let mut node = Node::new();
    let mut web = node.start("shop", 1, 7);
    web.write(NOW_MS + 10, "before");
    node.collect("shop");

    std::fs::remove_file(web.path()).unwrap();
    web.file = 3;
    web.write(NOW_MS + 50, "after");
    web.write_entry(NOW_MS + 90, "missed F", stamp(NOW_MS + 70).as_bytes());
    node.collect("shop");
    node.restart();

    let mut periods: Vec<_> = node.gaps("shop").iter().map(|gap| (gap.from_nanos, gap.until_nanos)).collect();
    periods.sort();
    assert_eq!(
        periods,
        [(10, 50), (70, 90)].map(|(from, until)| (nanos(NOW_MS + from), nanos(NOW_MS + until)))
    );
    assert_eq!(node.run(Query { since_nanos: nanos(NOW_MS + 91), ..all("shop") }).1.gaps, []);
}

#[test]
fn slowly_written_lines_end_up_compressed() {
    let node = Node::new();
    let web = node.start("shop", 1, 7);
    for number in 0..1020 {
        web.write(NOW_MS + number, &format!("{number} GET /index.html 200 from a browser with a long name"));
        node.collect("shop");
    }

    let stored = std::fs::metadata(node.dir.path().join("log-archive/output/shop/open")).unwrap().len();
    assert!(stored < 30_000, "{stored}");
    assert_eq!(numbers(&node.texts(all("shop"))), (0..1020).collect::<Vec<_>>());
}

#[test]
fn an_archive_that_cannot_be_written_says_so_and_catches_up() {
    let node = Node::new();
    let web = node.start("shop", 1, 7);
    web.write(NOW_MS, "kept");
    let obstacle = node.dir.path().join("log-archive/output/shop/state.new");
    std::fs::create_dir_all(&obstacle).unwrap();
    assert!(node.gaps("shop")[0].reason.starts_with("could not use the log archive"));

    std::fs::remove_dir(obstacle).unwrap();
    assert_eq!((node.texts(all("shop")), node.gaps("shop")), (vec!["kept".to_owned()], vec![]));
}

#[test]
fn lines_of_an_instance_that_left_just_before_a_restart_keep_their_release() {
    let mut node = Node::new();
    node.start("shop", 1, 2).write(NOW_MS, "of v2");
    node.start("shop", 1, 3).write(NOW_MS + 1, "of v3");

    node.restart();
    node.collect("shop");

    assert_eq!(node.texts(Query { release: Some(2), ..all("shop") }), ["of v2"]);
}
