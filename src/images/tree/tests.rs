//! Tests the unpacking of archives from GNU tar, and of invalid ones.

use super::*;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::process::Command;

fn run(script: &str, directory: &Path) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Runs a script that writes an archive to standard output, in an empty directory.
fn archive(script: &str) -> Vec<u8> {
    run(script, tempfile::tempdir().unwrap().path())
}

fn unpacked(archive: &[u8]) -> io::Result<tempfile::TempDir> {
    let copy = tempfile::tempdir().unwrap();
    unpack(archive, copy.path()).map(|()| copy)
}

#[test]
fn every_sparse_format_of_gnu_tar_keeps_content_and_holes() {
    if !crate::skipped::has_programs(&["tar"]) {
        return;
    }
    let source = tempfile::tempdir().unwrap();
    let name = "disk".repeat(40);
    let file = File::create(source.path().join(&name)).unwrap();
    for number in 1..=30 {
        file.write_all_at(b"data", number << 18).unwrap();
    }
    file.set_len(9 << 20).unwrap();
    let content = std::fs::read(source.path().join(&name)).unwrap();

    let versions = ["0.0", "0.1", "1.0"].map(|version| format!("posix --sparse-version={version}"));
    for format in ["gnu", "oldgnu", "gnu -z"].into_iter().chain(versions.iter().map(String::as_str)) {
        let copy = unpacked(&run(&format!("tar --sparse --format={format} -cf - ."), source.path())).unwrap();

        let path = copy.path().join(&name);
        assert!(std::fs::read(&path).unwrap() == content, "{format}");
        assert!(path.metadata().unwrap().blocks() * 512 < 3 << 20, "{format}");
        assert_eq!(std::fs::read_dir(copy.path()).unwrap().count(), 1, "{format}");
    }
}

#[test]
fn links_pipes_modes_times_and_extended_attributes_are_kept() {
    if !crate::skipped::has_programs(&["tar"]) {
        return;
    }
    let source = tempfile::tempdir().unwrap();
    run("mkdir dir; echo x >dir/file; ln dir/file hard; ln -s ./dir//file soft; mkfifo pipe", source.path());
    for name in ["dir", "dir/file"] {
        fs::setxattr(source.path().join(name), "user.a=%", b"\n\0", XattrFlags::empty()).unwrap();
    }
    let script = "chmod 4750 hard; chmod 1770 .; touch -d @1000.5 dir; tar --xattrs -cf - .";

    let copy = unpacked(&run(script, source.path())).unwrap();

    let metadata = |name: &str| copy.path().join(name).symlink_metadata().unwrap();
    assert_eq!(metadata("hard").ino(), metadata("dir/file").ino());
    assert_eq!([".", "hard"].map(|name| metadata(name).permissions().mode() & 0o7777), [0o1770, 0o4750]);
    assert_eq!((metadata("dir").mtime(), metadata("dir").mtime_nsec()), (1000, 500_000_000));
    assert!(metadata("pipe").file_type().is_fifo());
    assert_eq!(std::fs::read_link(copy.path().join("soft")).unwrap().as_os_str(), "./dir//file");
    for name in ["dir", "dir/file"] {
        let mut value = [0; 2];
        fs::getxattr(copy.path().join(name), "user.a=%", &mut value[..]).unwrap();
        assert_eq!(&value, b"\n\0");
    }
}

#[test]
fn later_entry_replaces_an_earlier_one() {
    if !crate::skipped::has_programs(&["tar"]) {
        return;
    }
    let bytes = archive("echo old >a; tar -cf t a; echo new >a; tar -rf t a a; cat t");

    assert_eq!(std::fs::read(unpacked(&bytes).unwrap().path().join("a")).unwrap(), b"new\n");
}

#[test]
fn truncated_archive_is_refused() {
    if !crate::skipped::has_programs(&["tar"]) {
        return;
    }
    let bytes = archive("seq 500 >a; mkdir b; tar -b1 -cf - .");

    assert!(unpacked(&bytes).is_ok());
    for length in (0..bytes.len()).step_by(256) {
        assert!(unpacked(&bytes[..length]).is_err(), "cut at {length}");
    }
}

#[test]
fn archive_that_cannot_be_reproduced_is_refused() {
    if !crate::skipped::has_programs(&["tar"]) {
        return;
    }
    let cases = [
        ("touch a b; tar -cf - a; tar -cf - b", "follows the end"),
        ("tar -cf - -C /dev null", "is a device"),
        ("touch a; tar --format=posix --pax-option=SCHILY.acl.access:=mask::r -cf - a", "ACL in text form"),
        ("touch a; tar -P --transform=s,a,../a, -cf - a", "leads out of the volume"),
    ];
    for (script, reason) in cases {
        let error = unpacked(&archive(script)).unwrap_err().to_string();
        assert!(error.contains(reason), "{script}: {error}");
    }
}

#[test]
fn archive_cannot_write_through_its_own_links() {
    if !crate::skipped::has_programs(&["tar"]) {
        return;
    }
    let outside = tempfile::tempdir().unwrap();
    let script = format!(
        "ln -s {} link; touch file; tar --transform=s,^file,link/below/file, -cf - link file",
        outside.path().display()
    );

    assert!(unpacked(&archive(&script)).is_err());
    assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 0);
}
