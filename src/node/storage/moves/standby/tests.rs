//! Stops a standby at every write, and judges the volumes that it then yields with `find` and `sha256sum`.

use super::{Mirror, Replica, is_promoted, replica_of};
use crate::storage::moves::Sender;
use nodectl_base::tree::Reserve;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1::{VolumeCopyRead, VolumeStandby};
use nodectl_runtime::volumes::Volumes;
use prost::Message;
use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

const NAMES: [&str; 2] = ["data", "wal"];
const FIRST: &str =
    "mkdir -p data/dir wal; echo 1 >wal/log; cd data; seq 25000 >db; cp db a; ln a b; echo 1 >dir/file";
/// Patches a file and links it, separates two links, and changes the type of an entry.
const SECOND: &str = "echo 2 >>wal/log; cd data; echo row | dd of=db bs=1 seek=70000 conv=notrunc; ln db z
    cp a new; echo 2 >>new; mv new a; rm -r dir; ln -s db dir";

thread_local! {
    static WRITES_LEFT: Cell<usize> = const { Cell::new(usize::MAX) };
}

pub(super) fn count_write() -> io::Result<()> {
    WRITES_LEFT.set(WRITES_LEFT.get().checked_sub(1).ok_or_else(|| io::Error::other("cut"))?);
    Ok(())
}

/// Returns whether the work finished.
fn cut_after(writes: usize, work: impl FnOnce() -> io::Result<()>) -> bool {
    WRITES_LEFT.set(writes);
    let result = work();
    WRITES_LEFT.set(usize::MAX);
    result.inspect_err(|error| assert_eq!(error.to_string(), "cut")).is_ok()
}

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn list(directory: &Path) -> String {
    shell(
        directory,
        "{ find . -printf '%p %y %m %n %T@ %l\\n'; find . -type f -exec sha256sum {} +; } | sort",
    )
}

fn record(name: &str) -> VolumeRecord {
    VolumeRecord {
        key: VolumeKey { app: nodectl_scheduler::testing::key("shop"), name: name.into(), slot: 1 },
        process: ProcessName::new("web").unwrap(),
        node: NodeId(1),
        created_at: Timestamp::from_unix_ms(7),
        modified: 1,
        former_apps: Vec::new(),
    }
}

struct Fixture {
    directory: tempfile::TempDir,
    volumes: Volumes,
    replica: Replica,
    senders: [Option<Sender>; 2],
    /// The listings of rounds 1 and 2.
    moments: Vec<[String; 2]>,
}

impl Fixture {
    /// The standby has round 1, and the source is ready for round 2.
    fn new() -> Self {
        // In memory, because each round syncs its whole file system.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let volumes = Volumes::new(directory.path(), NodeId(1));
        let replica = replica_of(&volumes, 1);
        let mut fixture = Self { directory, volumes, replica, senders: [None, None], moments: Vec::new() };
        fixture.change(FIRST);
        fixture.round(1).unwrap();
        fixture.change(SECOND);
        fixture
    }

    fn change(&mut self, script: &str) {
        shell(self.directory.path(), script);
        let moment = NAMES.map(|name| list(&self.directory.path().join(name)));
        self.moments.push(moment);
    }

    /// Each batch has one change, so that a cut can follow each.
    fn round(&mut self, index: u64) -> io::Result<()> {
        let header = VolumeStandby { index, volumes: vec![Default::default(); 2], ..Default::default() };
        let mut log = self.replica.begin(&header, Reserve::of(File::open(self.directory.path())?)?)?;
        for (name, previous) in NAMES.iter().zip(&mut self.senders) {
            let mut sender =
                Sender::start(File::open(self.directory.path().join(name))?, previous.take(), true)?;
            let mut wanted_offsets = Vec::new();
            let mut is_complete = false;
            while !is_complete {
                let batch = sender.read(wanted_offsets, 1)?;
                is_complete = batch.is_last;
                wanted_offsets = log.write(batch)?;
            }
            *previous = Some(sender);
        }
        log.seal()
    }

    fn stop_after_seal(&mut self) {
        for writes in 0..1000 {
            self.senders = [None, None];
            assert!(!cut_after(writes, || self.round(2)));
            if self.sealed_log().exists() {
                return;
            }
        }
        panic!("the round was never sealed");
    }

    fn sealed_log(&self) -> PathBuf {
        self.volumes.directory().join(".standby/0000000000000001/sealed")
    }

    fn promote(&self, index_min: u64) -> io::Result<()> {
        self.replica.promote(&self.volumes, &NAMES.map(record), index_min)
    }

    fn staged(&self) -> [String; 2] {
        NAMES.map(|name| list(&self.volumes.staged(&record(name))))
    }
}

#[test]
fn round_that_is_cut_at_any_write_yields_the_old_moment_until_its_seal_and_then_the_new() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    for lists_everything in [false, true] {
        let mut is_finished = false;
        let mut writes = 0;
        while !is_finished {
            let mut fixture = Fixture::new();
            if lists_everything {
                fixture.senders = [None, None];
            }
            is_finished = cut_after(writes, || fixture.round(2));
            let is_sealed = is_finished || fixture.sealed_log().exists();

            fixture.promote(1).unwrap();
            assert_eq!(fixture.staged(), fixture.moments[usize::from(is_sealed)], "after {writes} writes");
            writes += 1;
        }
        assert!(writes > 40);
    }
}

#[test]
fn replay_and_promotion_can_be_cut_again_and_again() {
    let mut fixture = Fixture::new();
    fixture.stop_after_seal();
    assert!((0..1000).any(|writes| cut_after(writes, || fixture.promote(2))));
    assert_eq!(fixture.staged(), fixture.moments[1]);

    for writes in 0..6 {
        let fixture = Fixture::new();
        assert!(!cut_after(writes, || fixture.promote(1)));
        fixture.promote(1).unwrap();
        assert_eq!(fixture.staged(), fixture.moments[0]);
    }
}

#[test]
fn damaged_log_is_never_promoted_and_the_next_round_repairs_the_copy() {
    for is_truncated in [false, true] {
        let mut fixture = Fixture::new();
        fixture.stop_after_seal();
        let mut log = fs::read(fixture.sealed_log()).unwrap();
        let middle = log.len() / 2;
        log[middle] ^= 1;
        fs::write(fixture.sealed_log(), if is_truncated { &log[..middle] } else { &log[..] }).unwrap();

        assert!(fixture.promote(1).unwrap_err().to_string().contains("damaged"));
        assert!(fixture.promote(1).unwrap_err().to_string().contains("missing"));

        fixture.senders = [None, None];
        fixture.round(3).unwrap();
        fixture.promote(3).unwrap();
        assert_eq!(fixture.staged(), fixture.moments[1]);
    }
}

#[test]
fn promotion_needs_the_recorded_round_and_refuses_later_ones() {
    let mut fixture = Fixture::new();
    assert!(fixture.promote(2).is_err());
    fixture.promote(1).unwrap();
    assert_eq!(fixture.round(2).unwrap_err().to_string(), "the standby was promoted");

    let staged = fixture.volumes.staged(&record("data"));
    assert!(is_promoted(&fixture.volumes, &staged).unwrap());
    fixture.replica.discard().unwrap();
    assert!(!is_promoted(&fixture.volumes, &staged).unwrap());
    assert_eq!(fixture.staged(), fixture.moments[0]);
}

#[test]
fn mirror_sends_only_changed_pages_and_follows_files_that_shrink_or_are_replaced() {
    if !crate::skipped::has_programs(&["fallocate"]) {
        return;
    }
    let fixture = Fixture::new();
    fixture.promote(1).unwrap();
    let records = [record("data")];
    let source = fixture.volumes.staged(&records[0]);
    let copy = fixture.volumes.directory().join(".standby/0000000000000002/0");
    let replica = replica_of(&fixture.volumes, 2);
    let mut mirror = Mirror::create(&fixture.volumes, 1).unwrap();

    let mut index = 0;
    let mut round = |scripts: &[&str]| {
        for script in scripts {
            shell(&source, script);
            mirror.update(&fixture.volumes, &records, false).unwrap();
        }
        index += 1;
        mirror.start_sending(index, index - 1).unwrap();

        let header = VolumeStandby { index, volumes: vec![Default::default()], ..Default::default() };
        let mut log = replica.begin(&header, fixture.volumes.transfer_reserve().unwrap()).unwrap();
        let mut wanted_offsets = Vec::new();
        let mut bytes = 0;
        let mut is_complete = false;
        while !is_complete {
            let batch = mirror.read(VolumeCopyRead { bytes_max: 50_000, wanted_offsets }).unwrap();
            bytes += batch.encoded_len();
            is_complete = batch.is_last;
            wanted_offsets = log.write(batch).unwrap();
        }
        log.seal().unwrap();
        assert_eq!(list(&copy), list(&source), "after {scripts:?}");
        bytes
    };

    round(&["seq 100000 >db"]);
    let patch = "echo row | dd of=db bs=1 seek=300000 conv=notrunc";
    assert!(round(&[patch, "echo row | dd of=db conv=notrunc"]) < 3 * 4096);
    round(&["truncate -s 200001 db", "truncate -s 500000 db"]);
    round(&["fallocate -p -l 64K db", patch]);
    round(&["seq 5 9000 >db", "seq 90000 >>db"]);
    round(&["rm db", "truncate -s 400000 db", patch]);
    round(&["echo row | dd of=a conv=notrunc", "rm a", "ln -f b db"]);
}

#[test]
fn sealed_log_without_its_copy_does_not_block_later_rounds() {
    let mut fixture = Fixture::new();
    fixture.stop_after_seal();
    fs::remove_dir_all(fixture.sealed_log().with_file_name("0")).unwrap();
    assert!(fixture.promote(1).is_err());

    fixture.senders = [None, None];
    fixture.round(3).unwrap();
    fixture.promote(3).unwrap();
    assert_eq!(fixture.staged(), fixture.moments[1]);
}

#[test]
fn missing_source_yields_no_moment() {
    let fixture = Fixture::new();
    fixture.promote(1).unwrap();
    let records = NAMES.map(record);
    let mut mirror = Mirror::create(&fixture.volumes, 2).unwrap();
    assert!(mirror.update(&fixture.volumes, &records, false).unwrap());

    fs::remove_dir_all(fixture.volumes.staged(&records[1])).unwrap();
    let error = mirror.update(&fixture.volumes, &records, false).unwrap_err();
    assert!(error.to_string().contains("is missing"), "{error}");
}

#[test]
fn standby_without_a_record_is_deleted_only_if_its_volumes_have_another() {
    let directory = tempfile::tempdir().unwrap();
    let volumes = Volumes::new(directory.path(), NodeId(1));
    let header = |id: u64, records: &[VolumeRecord]| VolumeStandby {
        id,
        volumes: records.iter().map(Into::into).collect(),
        ..Default::default()
    };
    let replaced = VolumeRecord { created_at: Timestamp::from_unix_ms(6), ..record("data") };
    for stored in [
        header(1, &[record("data")]),
        header(2, &[record("data")]),
        header(3, &NAMES.map(record)),
        header(4, &[replaced]),
    ] {
        let reserve = Reserve::of(File::open(directory.path()).unwrap()).unwrap();
        replica_of(&volumes, stored.id).begin(&stored, reserve).unwrap();
    }
    let current = VolumeStandby { recorded_ids: vec![1], ..header(0, &[record("data")]) };
    let remaining = || shell(volumes.directory(), "ls .standby | tr -d 0 | xargs");

    super::discard_orphans(&volumes, &current, super::ORPHAN_AGE_MIN).unwrap();
    assert_eq!(remaining(), "1 2 3 4\n");
    super::discard_orphans(&volumes, &current, std::time::Duration::ZERO).unwrap();
    assert_eq!(remaining(), "1 3 4\n");
}
