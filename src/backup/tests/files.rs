//! Restores preserve every kind of file, with nodectl and with stock restic.

use super::*;
use rustix::fs::{Mode, XattrFlags};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};

fn fill(fixture: &Fixture) {
    let at = |name: &str| fixture.volume.join(name);
    fixture.write("big", noise(1, 3 << 20));
    fixture.write("empty", "");
    fixture.write("a/b/c", "nested");
    for name in ["a.b", "a b", "line\nbreak", "quote\"back\\slash\\x41", "-rf", "größe ☃", "\u{1}\u{7f}"]
    {
        fixture.write(name, name);
    }
    fs::write(fixture.volume.join(OsStr::from_bytes(b"latin-\xe9\xff")), "not UTF-8").unwrap();
    fs::create_dir(at("no files")).unwrap();

    fs::hard_link(at("big"), at("a/same")).unwrap();
    symlink("/etc", at("absolute")).unwrap();
    symlink("../nowhere", at("a/dangling")).unwrap();
    rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), rustix::fs::FileType::Fifo, Mode::RWXU, 0).unwrap();
    let sparse = File::create(at("sparse")).unwrap();
    sparse.write_all_at(b"middle", 10_000_001).unwrap();
    sparse.set_len(20_000_000).unwrap();

    for (name, mode) in [("", 0o750), ("a", 0o3775), ("a/b/c", 0o4755), ("empty", 0)] {
        lchown(at(name), Some(999), Some(70)).unwrap();
        fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    rustix::fs::setxattr(at("a b"), "user.color", b"blue", XattrFlags::empty()).unwrap();
    lchown(at("absolute"), Some(5), Some(6)).unwrap();
    File::open(at("-rf")).unwrap().set_modified(std::time::UNIX_EPOCH - Duration::new(86_400, 5)).unwrap();
}

#[test]
fn excluded_file_is_left_out_and_an_excluded_directory_is_empty() {
    let fixture = Fixture::new();
    for name in ["cache/a/b", "cache2/a", "db/main", "db/main.lock"] {
        fixture.write(name, "x");
    }
    let excluded = vec!["cache".into(), "db/main.lock".into(), "absent".into()];
    let source = Source { excluded, ..fixture.source() };

    let snapshot = back_up(&[source], &fixture.options(), &mut NoWriters).unwrap().0.remove(0);

    let found =
        run(Command::new("find").current_dir(fixture.restore(&snapshot)).args([".", "-mindepth", "1"]));
    let mut names: Vec<&str> = found.lines().collect();
    names.sort_unstable();
    assert_eq!(names, ["./cache", "./cache2", "./cache2/a", "./db", "./db/main"]);
}

#[test]
fn restore_preserves_content_and_metadata() {
    if !is_root() {
        return;
    }
    let fixture = Fixture::new();
    fill(&fixture);
    let capability = [[1, 0, 0, 2], [0, 4, 0, 0], [0; 4], [0; 4], [0; 4]].concat();
    for (name, attribute, value) in [
        ("a", "user.note", &b"\0\xff"[..]),
        ("big", "user.empty", b""),
        ("a/b/c", "security.capability", &capability),
    ] {
        rustix::fs::setxattr(fixture.volume.join(name), attribute, value, XattrFlags::empty()).unwrap();
    }
    symlink(OsStr::from_bytes(b"\xfe"), fixture.volume.join("odd link")).unwrap();

    let snapshot = fixture.back_up();
    let restored = fixture.restore(&snapshot);
    assert_eq!(describe(&restored), describe(&fixture.volume));
    assert!(restored.join("sparse").metadata().unwrap().blocks() < 100);

    assert_eq!(snapshot.consistency, Some(Consistency::Stopped));
    assert_eq!(snapshot.labels, fixture.source().labels);
    assert_eq!(fixture.repository.snapshots().unwrap(), [Snapshot { uploaded_bytes: 0, ..snapshot }]);
}

#[test]
fn attributes_acls_and_capabilities_are_added_to_a_backup_of_unchanged_files() {
    if !is_root() || !["setfattr", "setfacl", "setcap"].into_iter().all(is_installed) {
        return;
    }
    let fixture = Fixture::new();
    let shell =
        |directory: &Path, script: &str| run(Command::new("sh").args(["-ec", script]).current_dir(directory));
    shell(
        &fixture.volume,
        r#"umask 022; mkdir dir; echo x >dir/plain; echo y >file; mkfifo pipe
           setfattr -n user.origin -v scanner file; setfattr -n "$(printf 'user.\377')" -v "$(seq 200)" dir
           setcap cap_net_bind_service=ep file; setfacl -m u:70:r file pipe; setfacl -dm g:71:rx dir"#,
    );

    // A backup as version 0.3 made it.
    let (session, _) = fixture.repository.prepare_backup().unwrap();
    let items = entries(&fixture.volume).map(|mut found| {
        let file = if found.entry.stamp.is_file() { found.open().unwrap() } else { None };
        found.entry.attributes.clear();
        Ok(archive::Item {
            entry: found.entry,
            content: file.map_or(archive::Content::None, archive::Content::Settled),
        })
    });
    let mut old = archive::upload(&session, Box::new(items), None, None).unwrap();
    snapshot::tag(&mut old, &BTreeMap::new(), Consistency::Stopped, Duration::ZERO);
    let sealed = fixture.repository.key.encrypt_json(&old);
    session.0.write(rustic_core::FileType::Snapshot, &key::hash(&sealed), &[sealed.into()]).unwrap();
    drop(session);

    let restored = fixture.restore(&fixture.back_up());
    assert_eq!(shell(&restored, "getfattr --only-values -n user.origin file"), "scanner");
    assert_eq!(shell(&restored, "getcap file"), "file cap_net_bind_service=ep\n");
    assert_eq!(
        shell(&restored, "getfacl -cn file pipe dir dir/plain | grep ':7'"),
        "user:70:r--\nuser:70:r--\ndefault:group:71:r-x\n"
    );
    assert_eq!(describe(&restored), describe(&fixture.volume));
}

#[test]
fn resumed_restore_corrects_what_an_interrupted_one_left() {
    if !is_root() {
        return;
    }
    let fixture = Fixture::new();
    fill(&fixture);
    let snapshot = fixture.back_up();
    let target = fixture.restore(&snapshot);
    File::options().write(true).open(target.join("sparse")).unwrap().write_all_at(b"junk", 5000).unwrap();
    fs::write(target.join("a.b"), "").unwrap();
    fs::remove_dir_all(target.join("a/b")).unwrap();

    let downloaded = || fixture.repository.store.progress().downloaded_bytes;
    let before = downloaded();
    fixture.repository.resume_restore(&snapshot.id, &target).unwrap();
    assert_eq!(describe(&target), describe(&fixture.volume));
    assert!(downloaded() - before < 1 << 20, "the file of 3 MiB was fetched again");
}

#[test]
fn stock_restic_checks_restores_and_prunes() {
    if !is_root() || !is_installed("restic") {
        return;
    }
    let fixture = Fixture::new();
    fixture.write("old", noise(2, 1 << 20));
    fixture.back_up();
    fs::remove_file(fixture.volume.join("old")).unwrap();
    fill(&fixture);
    let (snapshot, url, target) = (fixture.back_up(), fixture.repository.url(), fixture.new_directory());

    fixture.check_with_restic();
    run(restic(&url).args(["restore", "latest", "--tag", "release=7", "--target"]).arg(&target));
    assert_eq!(describe(&target.join("data")), describe(&fixture.volume));

    run(restic(&url).args(["forget", "--keep-last", "1", "--prune"]));
    assert_eq!(describe(&fixture.restore(&snapshot)), describe(&fixture.volume));
    assert!(fixture.back_up().uploaded_bytes < 10_000);
}

#[test]
fn paths_may_be_longer_than_the_kernel_accepts() {
    let (fixture, name) = (Fixture::new(), "d".repeat(200));
    let mut directory = File::open(&fixture.volume).unwrap();
    for _ in 0..30 {
        rustix::fs::mkdirat(&directory, &name, Mode::RWXU).unwrap();
        directory = walk::open_at(&directory, name.as_ref(), rustix::fs::OFlags::DIRECTORY).unwrap();
    }
    fixture.write("file", "linked");
    rustix::fs::linkat(
        rustix::fs::CWD,
        fixture.volume.join("file"),
        &directory,
        "deep",
        rustix::fs::AtFlags::empty(),
    )
    .unwrap();

    assert_eq!(describe(&fixture.restore(&fixture.back_up())), describe(&fixture.volume));
}

#[test]
fn entry_that_cannot_be_read_fails_the_backup() {
    let fixture = Fixture::new();
    fixture.write(&"d/".repeat(walk::DEPTH_MAX + 1).chars().chain(['f']).collect::<String>(), "");

    let error = fixture.back_up_with(&mut NoWriters).unwrap_err();
    assert!(error.to_string().contains("nested more than"), "{error}");
    assert_eq!(fixture.repository.snapshots().unwrap(), []);
}

#[test]
fn file_whose_read_fails_is_not_skipped() {
    let fixture = Fixture::new();
    fixture.write("file", "content");
    let (session, _) = fixture.repository.prepare_backup().unwrap();
    let write_only = fixture.volume.join("file");
    let items = entries(&fixture.volume).map(move |found| {
        let content = archive::Content::Settled(File::options().write(true).open(&write_only).unwrap());
        Ok(archive::Item { entry: found.entry, content })
    });

    let error = archive::upload(&session, Box::new(items), None, None).unwrap_err();
    assert!(error.to_string().starts_with("could not read \"data/file\""), "{error}");
}

#[test]
fn links_that_replace_listed_entries_are_not_followed() {
    let fixture = Fixture::new();
    let outside = fixture.new_directory();
    fs::write(outside.join("file"), "outside").unwrap();
    for name in ["entered/file", "file", "listed/file"] {
        fixture.write(name, "inside");
    }
    let replace = |name: &str, target: &Path| {
        fs::rename(fixture.volume.join(name), fixture.home.path().join(name)).unwrap();
        symlink(target, fixture.volume.join(name)).unwrap();
    };

    let mut walk = entries(&fixture.volume).skip(1);
    assert_eq!(walk.next().unwrap().entry.path, Path::new("entered"));
    replace("entered", &outside);
    assert_eq!(std::io::read_to_string(walk.next().unwrap().open().unwrap().unwrap()).unwrap(), "inside");

    let mut file = walk.next().unwrap();
    replace("file", &outside.join("file"));
    assert!(file.open().unwrap().is_none());

    replace("listed", &outside);
    assert_eq!(walk.map(|found| found.entry.link_target).collect::<Vec<_>>(), [Some(outside.into())]);
}

#[test]
fn small_change_uploads_little_and_prune_frees_only_unused_data() {
    let fixture = Fixture::new();
    // In packs of its own, because a prune may keep a pack that is only partly unused.
    fixture.write("replaced", noise(2, 8 << 20));
    fixture.back_up();
    fixture.write("kept", noise(1, 24 << 20));
    let first = fixture.back_up();
    assert!(fixture.back_up().uploaded_bytes < 2000);

    File::options()
        .write(true)
        .open(fixture.volume.join("kept"))
        .unwrap()
        .write_all_at(b"x", 9 << 20)
        .unwrap();
    fs::remove_file(fixture.volume.join("replaced")).unwrap();
    let last = fixture.back_up();
    assert!(first.uploaded_bytes > 24 << 20 && last.uploaded_bytes < 5 << 20, "{first:?} {last:?}");

    let pruned = fixture.repository.prune(&[first.id, "unknown".into()], None).unwrap();
    assert_eq!((pruned.remaining.len(), pruned.freed_bytes), (3, 0));
    let pruned = fixture.repository.prune(&[], Some(Retention::default())).unwrap();
    assert!(pruned.remaining.len() == 1 && pruned.freed_bytes > 7 << 20, "{pruned:?}");

    assert_eq!(describe(&fixture.restore(&last)), describe(&fixture.volume));
    fixture.check_with_restic();
}

#[test]
fn dump_is_restored_into_the_volume() {
    let fixture = Fixture::new();
    let dump = fixture.home.path().join("output");
    fs::write(&dump, "new dump").unwrap();
    fixture.write(DUMP_FILE, "of an earlier restore");

    let source = Source { dump: Some(dump), ..fixture.source() };
    let snapshot = back_up(&[source], &fixture.options(), &mut NoWriters).unwrap().0.remove(0);
    assert!(snapshot.has_dump);
    assert_eq!(fs::read_to_string(fixture.restore(&snapshot).join(DUMP_FILE)).unwrap(), "new dump");
}

#[test]
fn restore_needs_an_empty_directory_and_a_known_snapshot() {
    let fixture = Fixture::new();
    let restore = |snapshot: &str, target: &Path| fixture.repository.restore(snapshot, target);
    assert!(matches!(restore("latest", &fixture.new_directory()), Err(Error::NotFound(_))));

    fixture.write("file", "x");
    let snapshot = fixture.back_up();
    assert!(matches!(restore("xyz", &fixture.new_directory()), Err(Error::NotFound(_))));
    assert!(restore("latest", &fixture.volume).unwrap_err().to_string().contains("not empty"));
    assert_eq!(restore(&snapshot.id[..8], &fixture.home.path().join("absent")).unwrap().id, snapshot.id);
}

#[test]
fn unchanged_volume_repeats_its_snapshot_and_any_change_ends_that() {
    let fixture = Fixture::new();
    fixture.write("dir/file", "first");
    let first = fixture.back_up();
    let packs = fixture.stored("data");

    let second = fixture.back_up();
    assert_ne!(second.id, first.id);
    assert_eq!((second.files, second.size_bytes, &second.labels), (1, 5, &first.labels));
    assert_eq!(fixture.stored("data"), packs);
    assert_eq!(fs::read_to_string(fixture.restore(&second).join("dir/file")).unwrap(), "first");

    // Only its time of change tells this file from the first.
    let path = fixture.volume.join("dir/file");
    let modified = path.metadata().unwrap().modified().unwrap();
    fs::write(&path, "other").unwrap();
    File::open(&path).unwrap().set_modified(modified).unwrap();
    assert_eq!(fs::read_to_string(fixture.restore(&fixture.back_up()).join("dir/file")).unwrap(), "other");

    let without_dir = Source { excluded: vec!["dir".into()], ..fixture.source() };
    assert_eq!(back_up(&[without_dir], &fixture.options(), &mut NoWriters).unwrap().0[0].files, 0);
    fixture.check_with_restic();
}

/// The expected values are those of the published rustic_cdc 0.3.1. Other chunks would upload every large file again.
#[test]
fn patched_rolling_hash_cuts_where_the_published_one_does() {
    use rustic_cdc::{Rabin64, RollingHash64};

    let mut rabin = Rabin64::new_with_polynom(6, &0x003D_A335_8B4D_C173);
    let mut cuts = Vec::new();
    for position in 0..2_000_000_u64 {
        rabin.slide((position.wrapping_mul(position).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8);
        if position >= 64 && rabin.hash.trailing_zeros() >= 18 {
            cuts.push(position);
        }
    }
    assert_eq!(cuts, [65_942, 181_949, 1_336_715, 1_477_803, 1_521_219, 1_587_734, 1_654_593, 1_697_774]);
    assert_eq!(rabin.hash, 0xA_465C_54C5_A53A);
}
