//! An importer that knows a stored layer's digests must still supply its content.

use super::super::{Error, Imported, Limits, Reuse, Store, digest_bytes};
use super::build::*;
use super::{is_root, open};

fn layer(content: &str) -> BuiltLayer {
    BuiltLayer::new(GZIP, &Tar::new().file("file", content.as_bytes()).end())
}

fn load(store: &Store, layout: &Layout, reuse: &Reuse) -> Result<Imported, Error> {
    let source = tempfile::tempdir().unwrap();
    let dir = layout.write_folder(source.path());
    Ok(store.import_reusing("the archive", &dir, &Limits::default(), reuse, &mut |_| ())?.remove(0))
}

#[test]
fn a_stored_layer_is_reused_only_from_the_importers_own_images() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (store, nothing) = (open(dir.path()), Reuse::LayersOf([].into()));
    let complete = Layout::of(&[layer("private")]);
    let stored = load(&store, &complete, &nothing).unwrap();
    let mut partial = complete.clone();
    partial.files.remove(&Layout::blob_name(&layer("private").blob));

    let refusal = load(&store, &partial, &nothing).unwrap_err().to_string();
    assert!(refusal.contains("listed but missing"), "{refusal}");
    load(&store, &partial, &Reuse::LayersOf([stored.manifest].into())).unwrap();
    load(&store, &partial, &Reuse::Any).unwrap();
    load(&store, &complete, &nothing).unwrap();
}

#[test]
fn an_own_blob_cannot_claim_the_diff_id_of_a_stored_layer() {
    if !is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let private = load(&store, &Layout::of(&[layer("private")]), &Reuse::Any).unwrap().manifest;
    let own = load(&store, &Layout::of(&[layer("own")]), &Reuse::Any).unwrap().manifest;
    let reuse = Reuse::LayersOf([own.clone()].into());

    let mislabelled = BuiltLayer { diff_id: layer("private").diff_id, ..layer("own") };
    let refusal = load(&store, &Layout::of(&[mislabelled]), &reuse).unwrap_err().to_string();
    assert!(refusal.contains("wrong diff id"), "{refusal}");

    let mut pushed = store.image(&own).unwrap();
    store.verify_layers(&pushed, &Reuse::LayersOf([].into()), &[]).unwrap();
    let unpacked = store.image(&private).unwrap().layers[0].diff_id.clone();
    for claimed in [unpacked, digest_bytes(b"another layer")] {
        pushed.layers[0].diff_id = claimed;
        let refusal = store.verify_layers(&pushed, &reuse, &[]).unwrap_err().to_string();
        assert!(refusal.contains("wrong diff id"), "{refusal}");
    }
}

#[test]
fn the_text_of_a_chain_id_is_not_a_layer() {
    if !is_root() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let text = format!("{} {}", layer("lower").diff_id, layer("upper").diff_id);
    std::fs::create_dir(store.root().join("layers").join(digest_bytes(text.as_bytes()).hex())).unwrap();

    let layout = Layout::of(&[BuiltLayer::new(PLAIN, text.as_bytes())]);
    let refusal = load(&store, &layout, &Reuse::LayersOf([].into())).unwrap_err().to_string();
    assert!(refusal.contains("too short"), "{refusal}");
}
