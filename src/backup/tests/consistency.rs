//! A backup of changing files is as of one moment, or says that it is not.

use super::*;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

/// Writes at the points of a backup at which it is consulted.
struct Scripted<F: FnMut(Step)> {
    act: F,
    keeps_pause: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Step {
    AfterDraft,
    BeforePause,
    AfterPause,
}

impl<F: FnMut(Step)> Writers for Scripted<F> {
    fn are_running(&mut self) -> bool {
        (self.act)(Step::AfterDraft);
        true
    }

    fn pause(&mut self, _: Duration) -> Result<Pause, String> {
        (self.act)(Step::BeforePause);
        Ok(Pause::Frozen { pids: Vec::new(), elapsed: Duration::ZERO })
    }

    fn resume(&mut self) -> bool {
        (self.act)(Step::AfterPause);
        self.keeps_pause
    }
}

/// Runs a test on a file system with reflinks and on one without.
fn on_each_file_system(test: impl Fn(&Path)) {
    if is_installed("mkfs.xfs") && is_isolated() {
        ["ext4", "xfs"].iter().for_each(|kind| test(&Mounted::new(kind, 512 << 20).path()));
    }
}

#[test]
fn volumes_are_stored_as_they_were_during_the_pause() {
    on_each_file_system(|mount| {
        let (one, two) = (Fixture::at(mount), Fixture::at(mount));
        for name in ["quiet", "late", "deleted", "moved/file", "shrunk", "grown"] {
            one.write(name, noise(name.len() as u8, 300_000));
        }

        let mut expected = Vec::new();
        let act = |step| match step {
            Step::AfterDraft => {
                ["shrunk", "grown", "hot"].iter().for_each(|name| one.write(name, noise(9, 200_000)));
                fs::hard_link(one.volume.join("hot"), one.volume.join("hot too")).unwrap();
                two.write("log", "1");
            }
            Step::BeforePause => {
                one.write("late", noise(10, 300_000));
                one.write("hot", noise(11, 200_000));
                one.write("shrunk", "short");
                one.write("grown", noise(9, 9 << 20));
                fs::remove_file(one.volume.join("deleted")).unwrap();
                fs::rename(one.volume.join("moved"), one.volume.join("renamed")).unwrap();
                two.write("log", "2");
                expected = vec![describe(&one.volume), describe(&two.volume)];
            }
            Step::AfterPause => {
                ["quiet", "late", "hot", "new"].iter().for_each(|name| one.write(name, "too late"));
                two.write("log", "3");
            }
        };
        let mut writers = Scripted { act, keeps_pause: true };
        let (snapshots, _) = back_up(&[one.source(), two.source()], &one.options(), &mut writers).unwrap();

        assert!(snapshots.iter().all(|snapshot| snapshot.consistency == Some(Consistency::Paused)));
        assert_eq!(
            [describe(&one.restore(&snapshots[0])), describe(&two.restore(&snapshots[1]))],
            expected[..]
        );
        assert_eq!(entries(&one.options().scratch.unwrap()).count(), 1, "the copies are deleted");
        assert_eq!(one.repository.snapshots().unwrap().len(), 1, "the draft is not stored");
    });
}

#[test]
fn writes_through_mmap_are_noticed() {
    const SCRIPT: &str = "import mmap, sys
file = open(sys.argv[1], 'r+b'); mapping = mmap.mmap(file.fileno(), 0)
for line in sys.stdin: mapping[0] += 1; print(mapping[0], flush=True)";
    if !is_installed("python3") {
        return;
    }

    on_each_file_system(|mount| {
        let fixture = Fixture::at(mount);
        fixture.write("mapped", [0; 4096]);
        let mut app = Command::new("python3");
        app.args(["-c", SCRIPT])
            .arg(fixture.volume.join("mapped"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut app = app.spawn().unwrap();
        let (mut input, mut output) = (app.stdin.take().unwrap(), BufReader::new(app.stdout.take().unwrap()));
        let mut increment = || {
            writeln!(input).unwrap();
            output.read_line(&mut String::new()).unwrap();
        };
        let stored = |snapshot: Snapshot| fs::read(fixture.restore(&snapshot).join("mapped")).unwrap()[0];

        // Only the first write to a dirty page sets the timestamps.
        increment();
        let mut writers = Scripted { act: |_| increment(), keeps_pause: true };
        assert_eq!(stored(fixture.back_up_with(&mut writers).unwrap()), 3);
        increment();
        assert_eq!(stored(fixture.back_up()), 5);

        drop(input);
        app.wait().unwrap();
    });
}

#[test]
fn file_with_the_same_size_and_time_is_read_again() {
    let fixture = Fixture::new();
    for content in ["one", "two"] {
        fixture.write("file", content);
        File::open(fixture.volume.join("file")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(fs::read_to_string(fixture.restore(&fixture.back_up()).join("file")).unwrap(), content);
    }
}

#[test]
fn idle_volume_needs_no_pause() {
    on_each_file_system(|mount| {
        let fixture = Fixture::at(mount);
        fixture.write("file", "x");
        let mut writers = Scripted { act: |step| assert!(step == Step::AfterDraft), keeps_pause: true };
        assert_eq!(fixture.back_up_with(&mut writers).unwrap().consistency, Some(Consistency::Idle));
    });
}

#[test]
fn copy_is_called_live_when_the_pause_is_too_short_or_forbidden() {
    let fixture = Fixture::new();
    let dump = fixture.home.path().join("output");
    fs::write(&dump, "rows").unwrap();

    for (max_pause, dump, consistency, reason) in [
        (Duration::from_secs(60), None, Consistency::Live, "raise max_pause"),
        (Duration::ZERO, Some(dump), Consistency::Dump, "max_pause is 0"),
    ] {
        let mut writers = Scripted { act: |_| fixture.write("file", reason), keeps_pause: false };
        let (source, options) =
            (Source { dump, ..fixture.source() }, Options { max_pause, ..fixture.options() });
        let snapshot = back_up(&[source], &options, &mut writers).unwrap().0.remove(0);

        assert_eq!(snapshot.consistency, Some(consistency));
        assert!(snapshot.warning.as_ref().unwrap().contains(reason), "{snapshot:?}");
        assert_eq!(fs::read_to_string(fixture.restore(&snapshot).join("file")).unwrap(), reason);
    }
}

#[test]
fn copies_do_not_fill_the_disk() {
    if !is_isolated() {
        return;
    }
    let (fixture, small) = (Fixture::new(), Mounted::new("tmpfs", 8 << 20));
    let mut writers = Scripted { act: |_| fixture.write("file", noise(1, 6 << 20)), keeps_pause: true };
    let options = Options { scratch: Some(small.path()), reserve_bytes: 4 << 20, ..fixture.options() };

    let snapshot = back_up(&[fixture.source()], &options, &mut writers).unwrap().0.remove(0);
    assert_eq!(snapshot.consistency, Some(Consistency::Live));
    assert!(snapshot.warning.unwrap().contains("too little free space"));
    assert_eq!(entries(&small.path()).count(), 1);
}

#[test]
fn volume_that_is_removed_meanwhile_gives_no_backup() {
    let fixture = Fixture::new();
    fixture.write("file", "x");
    let remove = |_| drop(fs::rename(&fixture.volume, fixture.home.path().join("trash")));

    assert!(fixture.back_up_with(&mut Scripted { act: remove, keeps_pause: true }).is_err());
    assert_eq!(fixture.repository.snapshots().unwrap(), []);
}
