//! Built layers that share their unchanged files with earlier ones.

use super::build::Tar;
use super::{is_root, open};
use crate::{Imported, NewLayer, Store, digest_bytes};
use ::tar::EntryType;
use serde_json::json;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Returns an image of one layer, and that layer's directory.
fn build(store: &Store, archive: &[u8], earlier: &[u8]) -> (Imported, PathBuf) {
    let layer = NewLayer { known: None, write: Box::new(|to: &mut dyn Write| to.write_all(archive)) };
    let configuration = json!({ "architecture": "amd64", "os": "linux", "config": {} });
    let image = store.extend_sharing(&[], &[layer], &[digest_bytes(earlier)], configuration).unwrap();
    let directory = store.unpack(&image.manifest).unwrap().remove(0);
    (image, directory)
}

fn read_blob(store: &Store, archive: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.open_blob(&digest_bytes(archive)).unwrap().read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn only_a_file_with_the_same_content_and_attributes_is_shared() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let archive = |is_new: bool| {
        // It differs only in its last byte, which is several buffers in.
        let late = [vec![7; 700_000], vec![u8::from(is_new)]].concat();
        let tar = Tar::new()
            .file("app/same", b"same")
            .file("app/late", &late)
            .file("app/same.gz", b"same")
            .file("etc/crontab", b"same")
            .entry_with("mode", EntryType::Regular, "", b"x", |it| it.set_mode(0o600 + u32::from(is_new)))
            .entry_with("owner", EntryType::Regular, "", b"x", |it| it.set_uid(is_new.into()))
            .entry_with("time", EntryType::Regular, "", b"x", |it| it.set_mtime(is_new.into()))
            .pax(&[("SCHILY.xattr.user.tag", &[b'0' + u8::from(is_new)][..])])
            .file("attribute", b"x");
        let tar = if is_new { tar.file("link/same", b"same") } else { tar.symlink("link", "app") };
        (tar.end(), late)
    };
    let (old, _) = archive(false);
    let (new, late) = archive(true);
    let _old = build(&store, &old, b"");
    let (_new, directory) = build(&store, &new, &old);

    let links = |name: &str| fs::metadata(directory.join(name)).unwrap().nlink();
    assert_eq!(links("app/same"), 2);
    for name in ["app/late", "app/same.gz", "etc/crontab", "mode", "owner", "time", "attribute", "link/same"]
    {
        assert_eq!(links(name), 1, "{name}");
    }
    assert!(fs::read(directory.join("app/late")).unwrap() == late);
    assert!(read_blob(&store, &new) == new);
}

#[test]
fn a_split_archive_is_read_whole_for_as_long_as_its_blob_is_needed() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let archive = |page: &[u8]| Tar::new().file("a", &[1; 5000]).file("page", page).file("z", b"z").end();
    let old = archive(b"one");
    let new = archive(b"two");
    let digest = digest_bytes(&new);
    let images = [build(&store, &old, b"").0, build(&store, &new, &old).0];
    assert!(!store.root().join("blobs/sha256").join(digest.hex()).exists());

    // A registry keeps single blobs.
    drop(images);
    assert_eq!(store.gc(|| [digest.clone()].into()).unwrap().layers_removed, 1);
    assert!(store.has_blob(&digest) && read_blob(&store, &new) == new);
    let backup = temporary.path().join("backup");
    store.link_blob(&digest, &backup).unwrap();
    assert!(fs::read(backup).unwrap() == new);

    fs::remove_file(store.root().join("layers").join(digest.hex()).join("a")).unwrap();
    assert!(!store.is_sound(&digest).unwrap());

    store.gc(Default::default).unwrap();
    assert!(!store.has_blob(&digest));
    assert_eq!(fs::read_dir(store.root().join("layers")).unwrap().count(), 0);
}
