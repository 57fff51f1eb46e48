//! The rules of `cp -r`, and archives that try to leave the destination.

use super::*;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use tar::{Builder, EntryType, Header};

fn unpack(archive: &[u8], destination: &Path, expected: Option<&OsStr>) -> io::Result<u64> {
    Unpacker { destination, expected, owner: None }.unpack(archive, &mut |_| {})
}

fn copy(source: &Path, destination: &Path) -> io::Result<u64> {
    let mut archive = Vec::new();
    pack(source, &mut archive, &mut |_| {})?;
    unpack(&archive, destination, name_in_archive(source))
}

/// Entries of name, type and link target. `Builder` would refuse some of the names.
fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (name, kind, target) in entries {
        let content: &[u8] = if kind.is_file() { b"new" } else { b"" };
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        header.set_entry_type(*kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o6755);
        header.set_cksum();
        builder.append(&header, content).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
fn the_destination_is_a_directory_to_copy_into_or_the_new_name() {
    for (source, destination, copied) in [
        ("src/sub/file", "old", "old/file"),
        ("src/sub/file", "new", "new"),
        ("src/sub/file", "old/kept", "old/kept"),
        ("src/link", "new", "new"),
        ("src", "old", "old/src/sub/file"),
        ("src/", "new", "new/sub/file"),
        ("src", "new/", "new/link"),
        ("src/.", "old", "old/sub/file"),
        ("src/.", "new", "new/sub/file"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let at = |path: &str| directory.path().join(path);
        for path in ["src/sub", "old"] {
            fs::create_dir_all(at(path)).unwrap();
        }
        fs::write(at("src/sub/file"), "data").unwrap();
        fs::write(at("old/kept"), "kept").unwrap();
        symlink("sub/file", at("src/link")).unwrap();

        assert_eq!(copy(&at(source), &at(destination)).unwrap(), 4, "{source} to {destination}");
        assert_eq!(fs::read_to_string(at(copied)).unwrap(), "data", "{source} to {destination}");
        assert!(copy(&at("src/sub/file"), &at("missing/")).is_err());
        assert!(copy(&at("src"), &at("old/kept")).is_err());
    }
}

#[test]
fn no_archive_writes_outside_the_destination() {
    use EntryType::{Directory, Link, Regular, Symlink};

    let directory = tempfile::tempdir().unwrap();
    let outside = directory.path().join("outside");
    let absolute = outside.to_str().unwrap();
    fs::write(&outside, "old").unwrap();

    let cases: [&[(&str, EntryType, &str)]; 8] = [
        &[("../outside", Regular, "")],
        &[("top/../../outside", Regular, "")],
        &[(absolute, Regular, "")],
        &[("outside", Regular, "")],
        &[("top", Symlink, "."), ("top/outside", Regular, "")],
        &[("top", Directory, ""), ("top/up", Symlink, "../.."), ("top/up/outside", Regular, "")],
        &[("top", Directory, ""), ("top/file", Symlink, absolute), ("top/file", Regular, "")],
        &[("top", Directory, ""), ("top/file", Link, absolute), ("top/file", Regular, "")],
    ];
    for (number, entries) in cases.iter().enumerate() {
        for exists in [false, true] {
            let destination = directory.path().join(format!("{number}-{exists}"));
            if exists {
                fs::create_dir(&destination).unwrap();
            }
            let result = unpack(&archive(entries), &destination, Some(OsStr::new("top")));

            assert_eq!(result.is_ok(), number >= 6, "{entries:?}: {result:?}");
            assert_eq!(fs::read_to_string(&outside).unwrap(), "old", "{entries:?}");
        }
    }
}

#[test]
fn a_broken_transfer_keeps_the_old_file_and_a_whole_one_drops_set_id_bits() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, "old").unwrap();
    let whole = archive(&[("file", EntryType::Regular, "")]);

    assert!(unpack(&whole[..513], &file, None).is_err());
    assert_eq!(fs::read_to_string(&file).unwrap(), "old");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);

    unpack(&whole, &file, None).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o7777, 0o755);
}

#[test]
fn a_broken_transfer_leaves_no_partial_file_in_a_new_directory() {
    let directory = tempfile::tempdir().unwrap();
    let whole = archive(&[("top/first", EntryType::Regular, ""), ("top/second", EntryType::Regular, "")]);

    assert!(unpack(&whole[..1537], directory.path(), None).is_err());
    assert_eq!(fs::read_to_string(directory.path().join("top/first")).unwrap(), "new");
    assert_eq!(fs::read_dir(directory.path().join("top")).unwrap().count(), 1);
}
