//! Failing, full, damaged and locked stores.

use super::*;
use crate::error::Result;
use crate::lock::{Lock, Mode};
use crate::store::{Directory, Files};
use bytes::Bytes;
use std::ops::Range;
use std::sync::atomic::{AtomicIsize, Ordering};

/// A directory that stops after some changes, as if its client were killed, or that garbles packs.
struct Faulty {
    directory: Directory,
    changes_left: AtomicIsize,
    garbles: bool,
}

impl Faulty {
    fn open(fixture: &Fixture, changes: isize, garbles: bool) -> Repository {
        let url = fixture.repository.store.url();
        let faulty = Self { directory: Directory::new(url.as_ref()), changes_left: changes.into(), garbles };
        repository(&Store::new(url.into(), Box::new(faulty)))
    }

    /// Locks are exempt, since the test's process would remain their living holder.
    fn change(&self, path: &str) -> Result<()> {
        match path.contains("/locks/") || self.changes_left.fetch_sub(1, Ordering::SeqCst) > 0 {
            true => Ok(()),
            false => Err(Error::Unreachable { store: "test".into(), cause: "stopped".into() }),
        }
    }
}

impl Files for Faulty {
    fn create(&self) -> Result<()> {
        self.directory.create()
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.directory.get(path, range)
    }

    fn put(&self, path: &str, content: &[Bytes]) -> Result<()> {
        self.change(path)?;
        self.directory
            .put(path, if self.garbles && path.contains("/data/") { &content[1..] } else { content })
    }

    fn holds(&self, path: &str, content: &[Bytes]) -> Result<bool> {
        self.directory.holds(path, content)
    }

    fn delete(&self, path: &str) -> Result<()> {
        self.change(path)?;
        self.directory.delete(path)
    }

    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        self.directory.list(directory)
    }

    fn children(&self, directory: &str) -> Result<(Vec<String>, Vec<String>)> {
        self.directory.children(directory)
    }
}

fn flip_a_byte(path: &Path) {
    let mut content = fs::read(path).unwrap();
    content[20] ^= 1;
    fs::write(path, content).unwrap();
}

fn damaged(fixture: &Fixture) -> Vec<String> {
    let snapshots = fixture.repository.verify().unwrap().snapshots;
    snapshots.into_iter().filter(|snapshot| snapshot.damage.is_some()).map(|snapshot| snapshot.id).collect()
}

#[test]
fn read_only_store_is_verified_without_a_change_and_its_damage_is_reported() {
    let fixture = Fixture::new();
    fixture.write("rows", noise(1, 100_000));
    fixture.back_up();
    fixture.repository.store.make_read_only();

    assert_eq!(fixture.repository.verify().unwrap().snapshots.len(), 1);
    assert!(fixture.back_up_with(&mut NoWriters).is_err());

    let packs = fixture.stored("data");
    flip_a_byte(&packs[0]);
    assert!(matches!(fixture.repository.verify(), Err(Error::Corrupt { .. })));
    assert_eq!(fixture.stored("data"), packs);
}

#[test]
fn backup_or_prune_that_stops_at_any_change_leaves_the_others_whole() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    for changes in 0.. {
        let fixture = Fixture::new();
        fixture.write("kept", noise(1, 100_000));
        fixture.write("replaced", noise(2, 900_000));
        let first = fixture.back_up();
        fixture.write("replaced", noise(3, 1000));
        let (second, expected) = (fixture.back_up(), describe(&fixture.volume));

        fixture.write("new", noise(4, 1000));
        let repository = Faulty::open(&fixture, changes, false);
        let source = Source { repository: repository.clone(), ..fixture.source() };
        let backup = back_up(&[source], &fixture.options(), &mut NoWriters);
        assert_eq!(fixture.repository.snapshots().unwrap().len(), 2 + usize::from(backup.is_ok()));
        let outcome = backup.and_then(|_| repository.prune(&[first.id], None));

        assert_eq!(describe(&fixture.restore(&second)), expected);
        assert_eq!(describe(&fixture.restore(&fixture.back_up())), describe(&fixture.volume));
        assert_eq!(fixture.repository.prune(&[], None).unwrap().warning, None);
        assert_eq!(damaged(&fixture), [""; 0]);
        match outcome {
            Ok(_) => return assert!(changes > 6),
            Err(error) => assert!(matches!(error, Error::Unreachable { .. }), "{error}"),
        }
    }
}

#[test]
fn backup_that_cannot_be_read_back_does_not_count() {
    let fixture = Fixture::new();
    fixture.write("file", noise(1, 30 << 20));
    let source = Source { repository: Faulty::open(&fixture, isize::MAX, true), ..fixture.source() };

    let error = back_up(&[source], &fixture.options(), &mut NoWriters).unwrap_err();
    assert!(error.to_string().contains("did not return the same content"), "{error}");
    assert_eq!(fixture.repository.snapshots().unwrap(), []);
}

#[test]
fn damage_is_reported_for_the_snapshots_that_it_affects() {
    let fixture = Fixture::new();
    fixture.write("a", noise(1, 100_000));
    fixture.write("b", noise(2, 100_000));
    let first = fixture.back_up();
    let pack = fixture.stored("data").remove(0);
    flip_a_byte(&pack);

    let target = fixture.new_directory();
    assert!(matches!(fixture.repository.restore("latest", &target), Err(Error::Corrupt { .. })));
    let is_intact =
        |name: &&str| fs::read(target.join(name)).ok() == fs::read(fixture.volume.join(name)).ok();
    let (intact, lost): (Vec<_>, Vec<_>) = ["a", "b"].into_iter().partition(is_intact);
    assert_eq!(intact.len(), 1);

    fs::remove_file(fixture.volume.join(lost[0])).unwrap();
    let second = fixture.back_up();
    assert!(second.uploaded_bytes < 150_000);
    assert_eq!(damaged(&fixture), [first.id.as_str()]);
    assert_eq!(describe(&fixture.restore(&second)), describe(&fixture.volume));

    assert!(fixture.repository.prune(&[], None).unwrap().warning.is_some());
    assert_eq!(fixture.repository.prune(&[first.id], None).unwrap().warning, None);
    fixture.check_with_restic();
}

#[test]
fn next_backup_heals_any_damaged_file() {
    let remove = |path: &Path| fs::remove_file(path).unwrap();
    let shorten = |path: &Path| File::options().write(true).open(path).unwrap().set_len(50).unwrap();
    let faults: [&dyn Fn(&Path); 3] = [&flip_a_byte, &remove, &shorten];
    let fixture = Fixture::new();
    fixture.write("directory/file", noise(1, 600_000));
    let first = fixture.back_up();

    for fault in faults {
        // The largest pack has data, and the smallest has directories.
        for (directory, is_largest) in
            [("data", true), ("data", false), ("index", true), ("keys", true), ("", true)]
        {
            let mut files = fixture.stored(directory);
            files.retain(|file| !directory.is_empty() || file.ends_with("config"));
            fault(if is_largest { &files[0] } else { &files[files.len() - 1] });

            let next = fixture.back_up();
            assert_eq!(damaged(&fixture), [""; 0], "{directory}");
            assert_eq!(describe(&fixture.restore(&first)), describe(&fixture.restore(&next)));
            // It deletes the damaged pack, which the next fault must not hit instead of a whole one.
            assert_eq!(fixture.repository.prune(&[next.id], None).unwrap().warning, None);
        }
    }
    fixture.check_with_restic();
}

#[test]
fn restore_works_without_the_index_and_the_config() {
    let fixture = Fixture::new();
    fixture.write("file", noise(1, 600_000));
    let snapshot = fixture.back_up();

    let index = fixture.stored("index").remove(0);
    flip_a_byte(&index);
    flip_a_byte(&Path::new(&fixture.repository.url()).join("config"));
    assert_eq!(describe(&fixture.restore(&snapshot)), describe(&fixture.volume));
    fs::remove_file(index).unwrap();
    assert_eq!(describe(&fixture.restore(&snapshot)), describe(&fixture.volume));
    assert_eq!(damaged(&fixture), [""; 0]);
}

#[test]
fn emptied_pack_is_damage_with_or_without_its_index() {
    let fixture = Fixture::new();
    fixture.write("file", noise(1, 100_000));
    let first = fixture.back_up();
    let restore = || fixture.repository.restore(&first.id, &fixture.new_directory());

    File::create(&fixture.stored("data")[0]).unwrap();
    assert!(matches!(restore(), Err(Error::Corrupt { .. })));
    fs::remove_file(&fixture.stored("index")[0]).unwrap();
    assert!(matches!(restore(), Err(Error::Corrupt { .. })));

    assert_eq!(damaged(&fixture), [first.id.as_str()]);
    fixture.back_up();
    restore().unwrap();
}

#[test]
fn damaged_snapshot_file_is_reported_and_can_be_removed() {
    let fixture = Fixture::new();
    let first = fixture.back_up();
    flip_a_byte(&fixture.stored("snapshots")[0]);
    let second = fixture.back_up();

    assert_eq!(damaged(&fixture), [first.id.as_str()]);
    assert!(matches!(
        fixture.repository.restore(&first.id, &fixture.new_directory()),
        Err(Error::Corrupt { .. })
    ));
    assert!(fixture.repository.list().unwrap().1[0].contains(&first.id[..8]));
    assert_eq!(fixture.repository.prune(&[first.id], None).unwrap().remaining[0].id, second.id);
    assert_eq!(fixture.stored("snapshots").len(), 1);
}

#[test]
fn wrong_key_changes_nothing() {
    let fixture = Fixture::new();
    fixture.back_up();
    let before = describe(fixture.repository.url().as_ref());

    for key in [Key::derive("another", PATH), Key::derive(PASSWORD, "volumes/default/other/data.1")] {
        let repository = Repository::new(&fixture.repository.store, PATH, key).unwrap();
        let source = Source { repository: repository.clone(), ..fixture.source() };
        let errors = [
            back_up(&[source], &fixture.options(), &mut NoWriters).err(),
            repository.snapshots().err(),
            repository.verify().err(),
            repository.prune(&[], None).err(),
        ];
        assert!(errors.iter().all(|error| matches!(error, Some(Error::WrongKey { .. }))), "{errors:?}");
    }
    assert_eq!(describe(fixture.repository.url().as_ref()), before);
}

#[test]
fn full_store_fails_and_gets_its_space_back() {
    if !is_isolated() {
        return;
    }
    let small = Mounted::new("tmpfs", 20 << 20);
    let fixture =
        Fixture { repository: repository(&Store::directory(&small.path()).unwrap()), ..Fixture::new() };
    fixture.write("file", "first");
    let first = fixture.back_up();

    fixture.write("large", noise(1, 60 << 20));
    assert!(matches!(fixture.back_up_with(&mut NoWriters), Err(Error::Full { .. })));
    assert!(fixture.stored("").iter().map(|file| file.metadata().unwrap().len()).sum::<u64>() < 100_000);
    assert_eq!(fs::read_to_string(fixture.restore(&first).join("file")).unwrap(), "first");
}

#[test]
fn marker_reveals_an_unmounted_or_foreign_store() {
    let fixture = Fixture::new();
    let store = &fixture.repository.store;
    assert_eq!(store.claim("another", false).unwrap(), "owner");
    assert!(matches!(store.check_marker("another"), Err(Error::ForeignStore { .. })));
    assert_eq!(store.claim("another", true).unwrap(), "another");
    store.check_marker("another").unwrap();

    fixture.back_up();
    assert_eq!(store.repositories("volumes").unwrap(), [PATH]);
    assert!(matches!(store.read_file("../volume/file"), Err(Error::Invalid(_))));

    fs::remove_dir_all(store.url()).unwrap();
    assert!(matches!(fixture.back_up_with(&mut NoWriters), Err(Error::NoStore { .. })));
    fs::create_dir(store.url()).unwrap();
    assert!(matches!(store.check_marker("another"), Err(Error::NoStore { .. })));

    fs::remove_dir(store.url()).unwrap();
    fs::write(store.url(), "").unwrap();
    assert!(matches!(store.check_marker("another"), Err(Error::NoStore { .. })));
}

#[test]
fn exclusive_lock_excludes_all_others_but_no_reader() {
    let fixture = Fixture::new();
    let snapshot = fixture.back_up();
    let lock = |mode| Lock::acquire(&fixture.repository, mode, Duration::ZERO);

    let shared = [lock(Mode::Shared).unwrap(), lock(Mode::Shared).unwrap()];
    assert!(matches!(lock(Mode::Exclusive), Err(Error::Locked { .. })));
    drop(shared);

    let exclusive = lock(Mode::Exclusive).unwrap();
    assert!(matches!(lock(Mode::Shared), Err(Error::Locked { .. })));
    fixture.restore(&snapshot);
    drop(exclusive);
    assert!(fixture.stored("locks").is_empty());
}

#[test]
fn locks_are_shared_with_stock_restic() {
    if !is_installed("restic") {
        return;
    }
    let fixture = Fixture::new();
    fixture.back_up();
    let url = fixture.repository.url();

    let shared = Lock::acquire(&fixture.repository, Mode::Shared, Duration::ZERO).unwrap();
    let refusal = restic(&url).arg("prune").output().unwrap();
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("already locked"), "{refusal:?}");
    drop(shared);

    let mut writer =
        restic(&url).args(["-q", "backup", "--stdin"]).stdin(std::process::Stdio::piped()).spawn().unwrap();
    wait_until("restic has its lock", || {
        fixture.stored("locks").iter().any(|file| file.file_name().unwrap().len() == 64)
    });
    let error = Lock::acquire(&fixture.repository, Mode::Exclusive, Duration::ZERO).err().unwrap();
    assert!(error.to_string().contains("locked by restic"), "{error}");
    std::io::Write::write_all(&mut writer.stdin.take().unwrap(), b"input").unwrap();
    assert!(writer.wait().unwrap().success());
}
