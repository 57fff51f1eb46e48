//! Images as builders other than Docker write them: ko, kaniko, Nix, umoci, debootstrap, cosign.

use super::build::*;
use super::good::{attribute, unpacked};
use super::{import, is_root, open};
use ::tar::{EntryType, Header};
use serde_json::json;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn owned(mode: u32, id: u64) -> impl FnOnce(&mut Header) {
    move |header| {
        header.set_mode(mode);
        header.set_uid(id);
        header.set_gid(id);
    }
}

fn mode_and_owner(path: &Path) -> (u32, u32, u32) {
    let metadata = fs::symlink_metadata(path).unwrap();
    (metadata.mode() & 0o7777, metadata.uid(), metadata.gid())
}

#[test]
fn names_resolve_under_the_root_and_unsafe_content_is_neutralised() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let tar = Tar::new()
        .folder("/")
        .file("/ko-app/tool", b"tool")
        .hard_link("/ko-app/alias", "/ko-app/tool")
        .symlink("app/site", "../../../ko-app")
        .file("app/site/relative", b"relative")
        .symlink("var/current", "/ko-app/v1")
        .file("var/current/absolute", b"absolute")
        .entry("dev/null", EntryType::Char, "", b"")
        .hard_link("dev/alias", "dev/null")
        .pax(&[("SCHILY.xattr.trusted.overlay.opaque", b"y"), ("SCHILY.xattr.user.overlay.impure", b"y")])
        .entry_with("etc", EntryType::Directory, "", b"", |header| header.set_size(4096))
        .entry_with("windows", EntryType::Regular, "", b"x", owned(0o6750, 197_609))
        .file("replaced/inner", b"")
        .file("replaced", b"file")
        .end();

    let root = unpacked(&open(temporary.path()), temporary.path(), &tar);
    let read = |name: &str| fs::read_to_string(root.join(name)).unwrap();
    assert_eq!(
        ["ko-app/alias", "ko-app/relative", "ko-app/v1/absolute", "replaced"].map(read),
        ["tool", "relative", "absolute", "file"]
    );
    assert_eq!(fs::read_link(root.join("app/site")).unwrap(), Path::new("../../../ko-app"));
    assert_eq!(fs::read_dir(root.join("dev")).unwrap().count(), 0);
    assert_eq!(attribute(&root.join("etc"), "trusted.overlay.opaque"), None);
    assert_eq!(attribute(&root.join("etc"), "user.overlay.impure"), None);
    assert_eq!(mode_and_owner(&root.join("windows")), (0o750, 0, 0));
}

#[test]
fn unlisted_parents_come_from_the_layers_below_in_each_image() {
    if !is_root() {
        return;
    }
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let upper = Tar::new().file("tmp/x", b"").file("home/app/.wh.old", b"").file("bin/tool", b"tool");
    let load = |lower: &[&Tar]| {
        let tars = lower.iter().copied().chain([&upper]);
        let layers: Vec<_> = tars.map(|tar| BuiltLayer::new(GZIP, &tar.clone().end())).collect();
        let image =
            import(&store, &write(temporary.path(), "image.tar", &Layout::of(&layers).tar())).unwrap();
        (store.unpack(&image[0].manifest).unwrap().remove(0), image[0].manifest.clone())
    };
    let base = Tar::new()
        .entry_with("tmp", EntryType::Directory, "", b"", owned(0o1777, 0))
        .entry_with("home/app", EntryType::Directory, "", b"", owned(0o700, 1000))
        .folder("usr/bin")
        .symlink("bin", "usr/bin");
    let (top, image) = load(&[&base, &Tar::new().file("tmp/between", b"")]);
    assert_eq!(mode_and_owner(&top.join("tmp")), (0o1777, 0, 0));
    assert_eq!(mode_and_owner(&top.join("home/app")), (0o700, 1000, 1000));
    assert_eq!(fs::read(top.join("usr/bin/tool")).unwrap(), b"tool");
    assert!(!top.join("bin").exists(), "the link below must stay visible");

    let deleting = Tar::new().file(".wh.tmp", b"").file("home/.wh..wh..opq", b"").file(".wh.bin", b"");
    let (plain, _) = load(&[&base, &deleting]);
    assert_eq!(plain, load(&[]).0, "a layer that inherits nothing is shared");
    assert_eq!(mode_and_owner(&plain.join("tmp")), (0o755, 0, 0));

    store.gc(|| [image].into()).unwrap();
    assert!(top.exists());
    store.gc(Default::default).unwrap();
    assert_eq!(store.usage().unwrap().layers, 0);
}

#[test]
fn artifacts_and_absent_variants_beside_an_image_are_skipped() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let mut layout = Layout::new();
    let image = layout.image(&[BuiltLayer::new(GZIP, &Tar::new().file("f", b"").end())], &architecture());
    let absent = json!({"mediaType": MANIFEST, "digest": format!("sha256:{}", "0".repeat(64)), "size": 9});
    let unknown = layout.blob("application/vnd.example.future", b"?");
    let entries = [with_platform(absent, &architecture()), unknown, image.clone()];
    let index = layout.blob(INDEX, json!({"schemaVersion": 2, "manifests": entries}).to_string().as_bytes());
    let attestation = layout.image(&[BuiltLayer::new("application/vnd.in-toto+json", b"{}")], "unknown");
    let signature =
        layout.image(&[BuiltLayer::new("application/vnd.dev.cosign.simplesigning.v1+json", b"{}")], "");
    layout.index(&[attestation, named(signature, "shop:sha256-00.sig"), named(index, "shop:1")]);

    let loaded =
        import(&open(temporary.path()), &write(temporary.path(), "image.tar", &layout.tar())).unwrap();
    assert_eq!(loaded.len(), 1);
    assert_eq!(image["digest"], loaded[0].manifest.as_str());
    assert_eq!(loaded[0].names, ["shop:1"]);
}
