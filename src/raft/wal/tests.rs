//! Tests of the log alone: recovery from a crash at any byte, telling corruption from a crash, and removing
//! old segments without losing a named record.

use super::super::storage::disk::{Name, Op};
use super::segment::{self, START};
use super::{RecordLocation, Wal, group};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SEGMENT_BYTES: u64 = 16 << 10;

fn create(dir: &Path) -> Wal {
    Wal::create(dir, SEGMENT_BYTES, Bytes::from_static(b"whose")).expect("a new log")
}

fn reopen(dir: &Path) -> Result<Wal, String> {
    Wal::open(dir, SEGMENT_BYTES).map_err(|e| e.to_string())
}

fn entry(index: u64, length: usize) -> Op {
    Op::PutEntry { index, record: vec![index as u8; length].into() }
}

fn vote(n: u8) -> Op {
    Op::Put { name: Name::Vote, record: vec![n; 20].into() }
}

fn write(wal: &Wal, ops: &[Op]) {
    wal.write(ops).expect("written");
    wal.sync().expect("synced");
}

fn all(wal: &Wal) -> Vec<(u64, Bytes)> {
    let mut found = Vec::new();
    let mut next = 0;
    loop {
        let some = wal.entries(next..u64::MAX, 1000).expect("read");
        let Some((last, _)) = some.last() else { return found };
        next = last + 1;
        found.extend(some);
    }
}

/// Fails only on a kernel and a file system with large folios, such as ext4 from Linux 6.16.
#[test]
fn small_group_dirties_a_few_pages_anywhere_in_the_segment() {
    let dirtied_bytes = || -> Option<u64> {
        let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        counters.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
    };
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::create(dir.path(), 1 << 20, Bytes::from_static(b"whose")).unwrap();
    write(&wal, &[entry(0, 100)]);
    write(&wal, &[entry(1, 300 << 10)]);

    let Some(before) = dirtied_bytes() else { return };
    for index in 2..22 {
        write(&wal, &[entry(index, 100)]);
    }
    let each = (dirtied_bytes().unwrap() - before) / 20;
    assert!(each < 128 << 10, "{each} bytes");
}

#[test]
fn torn_write_keeps_earlier_groups_and_the_log_stays_writable() {
    let source = tempfile::tempdir().expect("a folder");
    let wal = create(source.path());
    write(&wal, &[entry(0, 100), vote(1)]);
    write(&wal, &[entry(1, 300), entry(2, 1), vote(2)]);

    let whole = all(&wal);
    let number = wal.tail().segment.number;
    let end = wal.tail().offset;
    drop(wal);

    let bytes = std::fs::read(segment::path(source.path(), number)).expect("read");
    let mut start = START as usize;
    start += group::claimed(&bytes[start..]).expect("the first group").1;

    for cut in (start..end as usize).rev() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut torn = bytes.clone();
        // The unwritten part may hold zeros or unrelated data.
        torn[cut..end as usize].fill(if cut % 2 == 0 { 0 } else { 0xa5 });
        std::fs::write(segment::path(dir.path(), number), torn).expect("written");
        let wal = reopen(dir.path()).expect("a crash leaves this");
        assert_eq!(all(&wal), whole[..1], "cut at {cut}");
        assert_eq!(wal.get(Name::Vote), Some(vec![1; 20].into()));
        write(&wal, &[entry(1, 7)]);
        drop(wal);
        assert_eq!(all(&reopen(dir.path()).expect("sound")).len(), 2);
    }
}

#[test]
fn corrupt_group_before_a_valid_one_is_reported() {
    for (spoilt, what) in [(1, "can't be read, and group"), (40, "can't be read past its group")] {
        let dir = tempfile::tempdir().expect("a folder");
        let wal = create(dir.path());
        for index in 0..60 {
            write(&wal, &[entry(index, 300)]);
        }
        assert_eq!(wal.tail().segment.number, 2);

        // The first segment's last group has no intact group after it in the same file.
        let location = |n: u64| wal.held().entries.get(n).expect("there");
        let last = (0..60).rev().map(location).find(|location| location.segment == 1).expect("some");
        let RecordLocation { segment, offset, .. } = if spoilt == 1 { location(1) } else { last };
        drop(wal);

        let file = File::options().write(true).open(segment::path(dir.path(), segment)).expect("opened");
        file.write_all_at(&[0xff], u64::from(offset) + 5).expect("spoilt");
        let error = reopen(dir.path()).map(drop).expect_err("damage");
        assert!(error.contains(what), "{error}");
    }
}

/// Each fake group declares a huge length: checksumming them all would take an hour.
#[test]
fn fake_group_headers_do_not_stall_recovery() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = Wal::create(dir.path(), 64 << 20, Bytes::from_static(b"whose")).expect("a new log");
    write(&wal, &[vote(1), entry(0, 10)]);
    let offset = wal.tail().offset;
    drop(wal);

    // These bytes are valid text, so a variable can contain them.
    let record = b"ngrp\x01\x01\x01\x01xxxxxxxx".repeat(1 << 20);
    let file = File::options().write(true).open(segment::path(dir.path(), 1)).expect("opened");
    file.write_all_at(&record, offset).expect("written");

    let started = std::time::Instant::now();
    assert_eq!(all(&Wal::open(dir.path(), 64 << 20).expect("sound")).len(), 1);
    assert!(started.elapsed().as_secs() < 60);
}

#[test]
fn missing_or_misnumbered_segment_is_reported() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    for index in 0..150 {
        write(&wal, &[entry(index, 300)]);
    }

    drop(wal);
    let second = segment::path(dir.path(), 2);
    let kept = std::fs::read(&second).expect("read");
    std::fs::remove_file(&second).expect("removed");
    let error = reopen(dir.path()).map(drop).expect_err("a gap");
    assert!(error.contains("0000000000000002.wal is missing"), "{error}");

    let third = std::fs::read(segment::path(dir.path(), 3)).expect("read");
    std::fs::write(&second, third).expect("written");
    let error = reopen(dir.path()).map(drop).expect_err("in the wrong place");
    assert!(error.contains("is really the one numbered 3"), "{error}");

    std::fs::write(&second, kept).expect("put back");
    assert_eq!(all(&reopen(dir.path()).expect("sound")).len(), 150);
}

/// Otherwise a new log would overwrite it, or the store would be reported as damaged.
#[test]
fn directory_error_is_not_mistaken_for_a_missing_log() {
    let dir = tempfile::tempdir().expect("a folder");
    assert!(!Wal::exists(&dir.path().join("log")).expect("nothing there"));
    drop(create(dir.path()));
    assert!(Wal::exists(dir.path()).expect("readable"));
    std::fs::create_dir(dir.path().join("in the way.new")).expect("made");
    Wal::exists(dir.path()).expect_err("it can't be removed");
}

#[test]
fn purge_deletes_old_segments_and_keeps_metadata_records() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[vote(9)]);

    for index in 0..1000 {
        write(&wal, &[entry(index, 300)]);
        if index % 50 == 49 {
            write(&wal, &[Op::RemoveEntries(0..index - 9)]);
        }
        assert!(wal.size_bytes() <= 4 * SEGMENT_BYTES, "{} at {index}", wal.size_bytes());
    }
    assert!(wal.tail().segment.number > 15);

    let names: Vec<_> =
        std::fs::read_dir(dir.path()).expect("read").map(|e| e.expect("one").file_name()).collect();
    assert!(names.len() <= 4 && names.iter().any(|name| name == segment::SPARE), "{names:?}");

    drop(wal);
    let wal = reopen(dir.path()).expect("sound");
    assert_eq!(wal.get(Name::Vote), Some(vec![9; 20].into()));
    assert_eq!(
        all(&wal).iter().map(|(index, _)| *index).collect::<Vec<_>>(),
        (990..1000).collect::<Vec<_>>()
    );
}

/// After a kill between write and sync, the last group is only in the page cache, and a power cut could lose
/// it while later groups survive.
#[test]
fn recovered_tail_is_rewritten_and_synced_on_open() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[vote(3), entry(0, 10)]);
    wal.write(&[entry(1, 10)]).expect("written");
    drop(wal);

    let file = File::options().write(true).open(segment::path(dir.path(), 1)).expect("opened");
    file.set_modified(std::time::UNIX_EPOCH).expect("set back");
    let before = segment::SYNCS.get();
    let wal = reopen(dir.path()).expect("sound");
    assert_eq!(all(&wal).len(), 2);
    assert!(segment::SYNCS.get() > before, "the last group may be lost, and the next one not");

    // After a failed sync, no later sync writes those pages unless they are rewritten.
    let modified = file.metadata().and_then(|meta| meta.modified()).expect("a time");
    assert!(modified > std::time::UNIX_EPOCH, "the last group was not written again");
}

/// A crash between creating a segment and writing its first group, followed by more writes.
#[test]
fn empty_segment_left_by_a_crash_receives_the_metadata_records() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[vote(3), entry(0, 10)]);

    let sequence = wal.tail().sequence;
    drop(wal);
    segment::create(dir.path(), 2, sequence, SEGMENT_BYTES, b"whose").expect("made");

    let wal = reopen(dir.path()).expect("a crash leaves this");
    write(&wal, &[Op::RemoveEntries(0..1), entry(1, 10)]);
    assert_eq!(wal.held().segments.len(), 1);

    drop(wal);
    let wal = reopen(dir.path()).expect("sound");
    assert_eq!(wal.get(Name::Vote), Some(vec![3; 20].into()));
    assert_eq!(all(&wal).len(), 1);
}

/// The same, when no entry keeps alive the segment that holds the named records.
#[test]
fn metadata_segment_is_kept_while_the_new_segment_is_empty() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[vote(3), entry(0, 10)]);
    write(&wal, &[Op::RemoveEntries(0..1)]);

    let sequence = wal.tail().sequence;
    drop(wal);
    segment::create(dir.path(), 2, sequence, SEGMENT_BYTES, b"whose").expect("made");

    let wal = reopen(dir.path()).expect("a crash leaves this");
    // Like a write that has nothing for the log, such as the list of snapshots.
    write(&wal, &[]);
    drop(wal);
    let wal = reopen(dir.path()).expect("sound");
    assert_eq!(wal.get(Name::Vote), Some(vec![3; 20].into()));
}

#[test]
fn group_larger_than_a_segment_is_stored_intact() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[entry(0, 10)]);
    write(&wal, &[entry(1, 1 << 20)]);
    write(&wal, &[entry(2, 10)]);
    drop(wal);
    let lengths: Vec<usize> =
        all(&reopen(dir.path()).expect("sound")).iter().map(|(_, record)| record.len()).collect();
    assert_eq!(lengths, [10, 1 << 20, 10]);
}

#[test]
fn segment_is_not_recycled_under_an_active_reader() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[entry(0, 100)]);
    let (_, segment, locations) = wal.run(0, 1, 1000).expect("there");

    for index in 1..500 {
        write(&wal, &[Op::RemoveEntries(0..index), entry(index, 300)]);
    }

    let mut bytes = [0xee; 100];
    segment.file.read_exact_at(&mut bytes, u64::from(locations[0].offset)).expect("read");
    assert_eq!(bytes, [0; 100], "the file was written again under the reader");
}

/// `log.rs` would treat an empty result as corruption.
#[test]
fn read_racing_a_purge_returns_the_remaining_entries() {
    let dir = tempfile::tempdir().expect("a folder");
    let wal = create(dir.path());
    write(&wal, &[entry(0, 10)]);

    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    assert_ne!(wal.entries(0..u64::MAX, 1).expect("read"), [], "there always is one");
                }
            });
        }

        for index in 1..40_000 {
            // Bypass the disk, which would take most of the time.
            let mut moved_on = Vec::new();
            group::encode(&mut moved_on, &[entry(index, 10), Op::RemoveEntries(0..index)]);
            wal.held().take(1, &moved_on, 0, START as u32).expect("taken");
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

/// One operation on a log.
#[derive(Clone, Debug)]
enum Deed {
    Append(usize),
    Vote(u8),
    CutBack(u64),
    Purge(u64),
    Reopen,
}

fn deed() -> impl Strategy<Value = Deed> {
    prop_oneof![
        8 => (1..4000usize).prop_map(Deed::Append),
        2 => any::<u8>().prop_map(Deed::Vote),
        1 => (0..5u64).prop_map(Deed::CutBack),
        2 => (0..20u64).prop_map(Deed::Purge),
        1 => Just(Deed::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]
    #[test]
    fn wal_matches_a_btreemap_model(deeds in prop::collection::vec(deed(), 1..60)) {
        let dir = tempfile::tempdir().expect("a folder");
        let mut wal = create(dir.path());
        let (mut map, mut first, mut next) = (BTreeMap::new(), 0, 0);
        let mut vote_given = None;
        for deed in deeds {
            match deed {
                Deed::Append(length) => {
                    write(&wal, &[entry(next, length)]);
                    map.insert(next, Bytes::from(vec![next as u8; length]));
                    next += 1;
                }
                Deed::Vote(n) => {
                    write(&wal, &[vote(n)]);
                    vote_given = Some(Bytes::from(vec![n; 20]));
                }
                Deed::CutBack(by) => {
                    let to = next.saturating_sub(by).max(first);
                    write(&wal, &[Op::RemoveEntries(to..next)]);
                    map.split_off(&to);
                    next = to;
                }
                Deed::Purge(by) => {
                    let upto = (first + by).min(next);
                    write(&wal, &[Op::RemoveEntries(first..upto)]);
                    map = map.split_off(&upto);
                    first = upto;
                }
                Deed::Reopen => {
                    drop(wal);
                    wal = reopen(dir.path()).expect("sound");
                }
            }
            prop_assert_eq!(&all(&wal), &map.clone().into_iter().collect::<Vec<_>>());
            prop_assert_eq!(&wal.get(Name::Vote), &vote_given);
        }
    }
}

type Files = BTreeMap<std::ffi::OsString, Vec<u8>>;

fn files(dir: &Path) -> Files {
    let read = |e: std::io::Result<std::fs::DirEntry>| {
        let e = e.expect("one");
        (e.file_name(), std::fs::read(e.path()).expect("read"))
    };
    std::fs::read_dir(dir).expect("a folder").map(read).collect()
}

/// Simulates a power cut during an unsynced write: each sector keeps either its old or its new contents. A
/// new file's header block is durable before the rest of the file.
fn cut_power(dir: &Path, before: &Files, keeps: impl Fn(usize) -> bool) {
    for (name, mut now) in files(dir) {
        let was_spare = before.get(std::ffi::OsStr::new(segment::SPARE)).filter(|b| b.len() == now.len());
        let is_new = !before.contains_key(&name);
        let was = before.get(&name).or(was_spare);
        for (number, sector) in now.chunks_mut(512).enumerate() {
            let at = number * 512;
            if (is_new && at < START as usize) || keeps(number) {
                continue;
            }
            match was {
                Some(was) => sector.copy_from_slice(&was[at..at + sector.len()]),
                None => sector.fill(0),
            }
        }
        std::fs::write(dir.join(name), now).expect("written");
    }
}

/// One step of the test below: an operation, and whether a crash follows it.
fn life() -> impl Strategy<Value = (Deed, u64)> {
    (deed(), prop_oneof![3 => Just(0), 1 => Just(1), 2 => any::<u64>()])
}

type Content = (Vec<(u64, Bytes)>, Option<Bytes>);

fn content(wal: &Wal) -> Content {
    (all(wal), wal.get(Name::Vote))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]
    /// Each write is synced, killed before the sync, or hit by a power cut that keeps random sectors.
    #[test]
    fn writes_are_atomic_across_power_cuts(
        lives in prop::collection::vec(life(), 1..80)
    ) {
        let dir = tempfile::tempdir().expect("a folder");
        let mut wal = create(dir.path());
        for (step, (deed, fate)) in lives.into_iter().enumerate() {
            // A write does this first and syncs it, so the power cut can affect only the rest.
            wal.tail().forget_torn().expect("synced");
            let before = files(dir.path());
            let was = content(&wal);
            let first = was.0.first().map_or(0, |(index, _)| *index);
            let next = was.0.last().map_or(first, |(index, _)| index + 1);
            let ops = match deed {
                // Some writes have the same bytes in a sector as earlier ones, and some do not.
                Deed::Append(length) => {
                    let record = vec![if length % 2 == 0 { 0 } else { step as u8 }; length].into();
                    vec![Op::PutEntry { index: next, record }, vote(step as u8), entry(next + 1, 20)]
                }
                Deed::Vote(n) => vec![vote(n)],
                Deed::CutBack(by) => vec![Op::RemoveEntries(next.saturating_sub(by).max(first)..next)],
                Deed::Purge(by) => vec![Op::RemoveEntries(first..(first + by).min(next))],
                Deed::Reopen => vec![],
            };
            wal.write(&ops).expect("written");
            let is = content(&wal);
            match fate {
                0 => wal.sync().expect("synced"),
                1 => {
                    drop(wal);
                    wal = reopen(dir.path()).expect("killed");
                    prop_assert_eq!(content(&wal), is);
                }
                lot => {
                    drop(wal);
                    cut_power(dir.path(), &before, |sector| {
                        blake3::hash(&(lot ^ sector as u64).to_le_bytes()).as_bytes()[0] & 1 == 0
                    });
                    wal = reopen(dir.path()).expect("a crash leaves this");
                    let found = content(&wal);
                    prop_assert!(found == was || found == is, "{found:?}");
                }
            }
        }
        drop(wal);
        reopen(dir.path()).expect("sound");
    }
}
