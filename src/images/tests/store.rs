//! The store over time: collection, pins, many callers, crashes, damage, a full disk.

use super::super::{Error, Imported, Limits, Store};
use super::build::*;
use super::{import, in_own_mounts, is_root, open};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

fn layer_of(text: &str) -> BuiltLayer {
    BuiltLayer::new(GZIP, &Tar::new().folder("d").file("d/which", text.as_bytes()).end())
}

fn archive(at: &Path, name: &str, layers: &[BuiltLayer]) -> PathBuf {
    write(at, name, &Layout::of(layers).tar())
}

/// Lists one of the store's directories.
fn names_in(store: &Store, dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(store.root().join(dir)).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn gc_removes_only_unreachable_content() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let kept = import(&store, &archive(at, "a", &[layer_of("shared"), layer_of("kept")])).unwrap();
    let other = import(&store, &archive(at, "b", &[layer_of("shared"), layer_of("other")])).unwrap();
    let (kept_id, other_id) = (kept[0].manifest.clone(), other[0].manifest.clone());
    drop((kept, other));
    let before = store.usage().unwrap();
    assert_eq!((before.images, before.layers, before.blobs), (2, 3, 7));

    let report = store.gc(|| [kept_id.clone()].into()).unwrap();
    assert_eq!((report.images_removed, report.layers_removed, report.blobs_removed), (1, 1, 3));
    let after = store.usage().unwrap();
    assert_eq!(
        report.bytes_freed,
        before.blob_bytes + before.unpacked_bytes - after.blob_bytes - after.unpacked_bytes
    );
    assert_eq!(store.list().unwrap(), std::slice::from_ref(&kept_id));
    assert!(matches!(store.image(&other_id), Err(Error::NotFound(_))));
    assert_eq!(store.unpack(&kept_id).unwrap().len(), 2);
    assert_eq!(names_in(&store, "tmp").len(), 0);

    // Without any root nothing stays, not even a record.
    store.gc(BTreeSet::new).unwrap();
    for dir in ["blobs/sha256", "layers", "manifests", "tmp"] {
        assert_eq!(names_in(&store, dir).len(), 0, "{dir}");
    }
}

#[test]
fn a_pin_keeps_an_image_until_it_is_dropped() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let imported = import(&store, &archive(at, "a", &[layer_of("a")])).unwrap().remove(0);
    let again = import(&store, &archive(at, "a", &[layer_of("a")])).unwrap().remove(0);
    let Imported { manifest, pin, .. } = imported;
    for holder in [pin, again.pin] {
        assert_eq!(store.gc(BTreeSet::new).unwrap().images_removed, 0);
        store.unpack(&manifest).unwrap();
        drop(holder);
    }

    let pin = store.pin(&manifest).unwrap();
    assert_eq!(store.gc(BTreeSet::new).unwrap().images_removed, 0);
    drop(pin);
    assert_eq!(store.gc(BTreeSet::new).unwrap().images_removed, 1);
    assert!(matches!(store.pin(&manifest), Err(Error::NotFound(_))));
}

#[test]
fn gc_does_not_break_concurrent_imports() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let sources: Vec<_> = (0..3)
        .map(|n| archive(at, &format!("{n}.tar"), &[layer_of("shared"), layer_of(&n.to_string())]))
        .collect();

    let done = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        let collector = scope.spawn(|| {
            let mut removed = 0;
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                removed += store.gc(BTreeSet::new).unwrap().images_removed;
            }
            removed
        });

        let importers: Vec<_> = sources
            .iter()
            .map(|source| {
                let store = &store;
                scope.spawn(move || {
                    for _ in 0..10 {
                        let imported = import(store, source).unwrap().remove(0);
                        let dirs = store.unpack(&imported.manifest).unwrap();
                        assert!(dirs.iter().all(|dir| dir.join("d/which").is_file()));
                    }
                })
            })
            .collect();

        for importer in importers {
            importer.join().unwrap();
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(collector.join().unwrap() > 0, "the collector had something to do");
    });
}

#[test]
fn concurrent_imports_and_unpacks_of_one_image_succeed() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let source = archive(at, "a", &[layer_of("a"), layer_of("b"), layer_of("c")]);
    let load = || {
        let imported = import(&store, &source).unwrap().remove(0);
        store.unpack(&imported.manifest).unwrap()
    };
    let dirs: Vec<_> = thread::scope(|scope| {
        let loading: Vec<_> = (0..6).map(|_| scope.spawn(load)).collect();
        loading.into_iter().map(|one| one.join().unwrap()).collect()
    });
    assert!(dirs.iter().all(|these| *these == dirs[0]));

    // Concurrent callers also restore a lost layer directory.
    let manifest = store.list().unwrap().remove(0);
    std::fs::remove_dir_all(&dirs[0][1]).unwrap();

    thread::scope(|scope| {
        let unpacking: Vec<_> = (0..6).map(|_| scope.spawn(|| store.unpack(&manifest).unwrap())).collect();
        for one in unpacking {
            assert_eq!(one.join().unwrap(), dirs[0]);
        }
    });
    assert!(dirs[0][1].join("d/which").is_file());
    assert_eq!(names_in(&store, "tmp").len(), 0);
}

#[test]
fn store_is_locked_exclusively_and_survives_reopen() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let manifest = import(&store, &archive(at, "a", &[layer_of("a")])).unwrap().remove(0).manifest;
    let second = Store::open(&at.join("images"));
    assert!(matches!(second, Err(Error::InUse { .. })), "{:?}", second.err());

    let half_made = store.root().join("tmp/staging-7/layers/x");
    std::fs::create_dir_all(&half_made).unwrap();
    drop(store);

    let store = open(at);
    assert_eq!(names_in(&store, "tmp").len(), 0);
    assert_eq!(store.list().unwrap(), std::slice::from_ref(&manifest));
    store.unpack(&manifest).unwrap();
}

#[test]
fn corruption_is_reported_and_blocks_gc() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let manifest = import(&store, &archive(at, "a", &[layer_of("a")])).unwrap().remove(0).manifest;
    let image = store.image(&manifest).unwrap();
    let blob = |digest: &nodectl_model::ids::Digest| store.root().join("blobs/sha256").join(digest.hex());

    let spoil = |path: &Path| {
        let whole = std::fs::read(path).unwrap();
        let mut spoilt = whole.clone();
        spoilt[whole.len() / 2] ^= 1;
        std::fs::write(path, spoilt).unwrap();
        whole
    };
    for digest in [&image.manifest, &image.config_digest] {
        let whole = spoil(&blob(digest));
        assert!(matches!(store.image(&manifest), Err(Error::Damaged { .. })), "{digest}");
        let collected = store.gc(|| [manifest.clone()].into());
        assert!(matches!(collected, Err(Error::Damaged { .. })), "{digest}: {collected:?}");
        std::fs::write(blob(digest), whole).unwrap();
    }

    // A layer's blob matters only when it must be unpacked again.
    let dir = store.unpack(&manifest).unwrap().remove(0);
    std::fs::remove_dir_all(&dir).unwrap();

    let whole = spoil(&blob(&image.layers[0].blob));
    assert!(matches!(store.unpack(&manifest), Err(Error::Damaged { .. })));
    assert!(!dir.exists() && names_in(&store, "tmp").is_empty());

    std::fs::write(blob(&image.layers[0].blob), whole).unwrap();
    store.unpack(&manifest).unwrap();
    assert!(dir.join("d/which").is_file());
}

#[test]
fn import_on_a_full_disk_reports_it_and_cleans_up() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path().to_owned();
    in_own_mounts(move || {
        let disk = at.join("disk");
        std::fs::create_dir(&disk).unwrap();
        super::mount("tmpfs", &disk, "tmpfs", "size=3m");

        let store = open(&disk);
        let noise: Vec<u8> =
            (0..500_000u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
        let large = BuiltLayer::new(PLAIN, &Tar::new().file("noise", &noise).end());
        let source = archive(&at, "large", &[large]);
        let outer = write(&at, "outer.tar.gz", &gzip(&std::fs::read(&source).unwrap()));
        for source in [&source, &outer] {
            let error = import(&store, source).unwrap_err();
            assert!(matches!(error, Error::DiskFull { .. }), "{error:?}");
            for dir in ["blobs/sha256", "layers", "manifests", "tmp"] {
                assert_eq!(names_in(&store, dir).len(), 0, "{dir}");
            }
        }

        // A child that another test has forked holds copies of our descriptors until it executes its program.
        let deadline = Instant::now() + Duration::from_secs(10);
        let free_bytes = || rustix::fs::statvfs(&disk).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
        while free_bytes() < 5 << 19 {
            assert!(Instant::now() < deadline, "the failed imports still take space");
            thread::sleep(Duration::from_millis(10));
        }

        let small = import(&store, &archive(&at, "small", &[layer_of("small")]));
        small.expect("what fits is loaded");
    });
}

/// Not a test: the child process that the next test kills.
#[test]
#[ignore = "run by the test below, in a process of its own"]
fn child_process_loads_and_collects() {
    let Some(at) = std::env::var_os("NODECTL_TEST_FOLDER").map(PathBuf::from) else { return };
    let store = open(&at);
    std::fs::write(at.join("started"), "").unwrap();

    // The parent kills this process much earlier. The deadline covers a parent that died.
    let until = Instant::now() + Duration::from_secs(60);
    while Instant::now() < until {
        for name in ["a", "b"] {
            drop(import(&store, &at.join(name)));
        }
        store.gc(BTreeSet::new).unwrap();
    }
}

#[test]
fn killed_import_leaves_no_partial_images() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    archive(at, "a", &[layer_of("shared"), layer_of("a")]);
    archive(at, "b", &[layer_of("shared"), layer_of("b")]);

    for round in 0..12u64 {
        let _ = std::fs::remove_file(at.join("started"));
        let name = "tests::store::child_process_loads_and_collects";
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--ignored", "--test-threads", "1"])
            .env("NODECTL_TEST_FOLDER", at)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while !at.join("started").exists() && Instant::now() < deadline {
            thread::yield_now();
        }

        // A different moment each round; which one does not matter.
        thread::sleep(Duration::from_millis(3 + round * 7));
        child.kill().unwrap();
        child.wait().unwrap();
        let store = open(at);
        assert!(names_in(&store, "tmp").is_empty());

        for manifest in store.list().unwrap() {
            for dir in store.unpack(&manifest).unwrap() {
                assert!(dir.join("d/which").is_file(), "round {round}: {}", dir.display());
            }
        }
    }
}

#[test]
fn image_limits_apply_across_all_layers() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path();
    let store = open(at);
    let source = archive(at, "a", &[layer_of("one"), layer_of("two"), layer_of("three")]);
    for limits in [
        Limits { max_image_entries: 5, ..Limits::default() },
        Limits { max_image_unpacked_bytes: 7, ..Limits::default() },
    ] {
        let error = store.import(&source, &limits, &mut |_| ()).unwrap_err();
        assert!(matches!(error, Error::Refused { .. }), "{error:?}");
        assert_eq!(store.usage().unwrap(), Default::default());
    }
}
