//! Copies one tree into a new volume and into a synced mount. Other programs create and inspect the files.

use super::{sync, volume_content};
use crate::skipped::{has_programs, has_root};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

const TREE: &str = r#"
    umask 022; mkdir from to; cd from
    mkdir -p a/b 'no files'; seq 50000 >a/b/big; : >empty; echo run >script
    echo one >"$(printf 'line\nbreak')"; echo two >"$(printf 'latin-\351')"; echo three >./-rf
    ln a/b/big same; ln -s /etc absolute; ln -s ../nowhere a/dangling
    truncate -s 2M sparse; echo middle >>sparse; truncate -s 4M sparse
    chmod 750 script; chmod 600 empty; chmod 1777 'no files'
"#;

#[test]
fn new_volume_has_the_images_content_and_metadata() {
    if !has_root() || !has_programs(&["setfattr", "getfattr"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let to = dir.path().join("to");
    shell(dir.path(), TREE);
    shell(
        &from,
        "mkfifo -m 666 pipe; chown -h 999:70 . a script absolute pipe; chmod 4750 script; chmod 2775 a
         setfattr -n user.tag -v blue a script; touch -hd @1000000000.5 a empty absolute",
    );

    volume_content::copy(&open(&from), &open(&to), None).unwrap();

    let fields = "%M %U:%G %T@ %n %l";
    assert_eq!(describe(&to, fields), describe(&from, fields));
    assert_eq!(shell(&to, "getfattr --only-values -n user.tag a script"), "blueblue");
    let blocks: u64 = shell(&to, "stat --printf %b sparse").parse().unwrap();
    assert!(blocks < 1000, "the holes were filled: {blocks} blocks");
}

/// An upload is source code: it has no owners, times or extended attributes to keep.
#[test]
fn synced_mount_has_the_uploads_content_modes_and_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let to = dir.path().join("to");
    shell(dir.path(), TREE);

    sync::apply(&sync::Upload::open(&from).unwrap(), &open(&to), "web", None).unwrap();

    assert_eq!(describe(&to.join("files"), "%M %l"), describe(&from, "%M %l"));
}

/// Lists each entry with the `fields` of find(1), and each file with its checksum.
fn describe(root: &Path, fields: &str) -> String {
    shell(root, &format!(r"find . -printf '%p {fields}\n' -type f -exec cksum {{}} ';' | LC_ALL=C sort"))
}

fn open(directory: &Path) -> OwnedFd {
    File::open(directory).unwrap().into()
}

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
