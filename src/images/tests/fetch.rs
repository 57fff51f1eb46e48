//! Fetching from honest, hostile and failing peers, concurrently, and onto a full disk.

use super::super::streams::digest_bytes;
use super::super::{Error, Fetched, Limits, Peer, Store};
use super::build::*;
use super::{in_own_mounts, is_root, open};
use nodectl_model::ids::Digest;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::sync::{Arc, Mutex};
use std::thread;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Manner {
    Honest,
    /// Every byte is corrupted.
    WrongBytes,
    /// Ends cleanly halfway through.
    Truncated,
    /// Sends one extra byte.
    Longer,
    Endless,
    /// Never gets beyond the middle.
    DiesInTheMiddle,
    /// Sends wrong bytes up to the middle, then fails.
    LiesAndDies,
    Absent,
}

struct TestPeer {
    name: &'static str,
    manner: Manner,
    /// The blob that the misbehaviour applies to; all blobs if `None`.
    with: Option<Digest>,
    blobs: BTreeMap<Digest, Vec<u8>>,
    asked: Mutex<Vec<(Digest, u64)>>,
}

impl TestPeer {
    fn new(name: &'static str, manner: Manner, layout: &Layout) -> Arc<Self> {
        Self::with(name, manner, None, layout)
    }

    fn with(name: &'static str, manner: Manner, with: Option<Digest>, layout: &Layout) -> Arc<Self> {
        let blobs = layout.files.iter().filter_map(|(name, bytes)| {
            let hex = name.strip_prefix("blobs/sha256/")?;
            Some((Digest::new(&format!("sha256:{hex}")).unwrap(), bytes.clone()))
        });
        Arc::new(TestPeer { name, manner, with, blobs: blobs.collect(), asked: Mutex::default() })
    }

    fn asked(&self) -> Vec<(Digest, u64)> {
        self.asked.lock().unwrap().clone()
    }

    fn asked_for(&self, digest: &Digest) -> Vec<u64> {
        self.asked().into_iter().filter(|(asked, _)| asked == digest).map(|(_, offset)| offset).collect()
    }
}

/// Fails like a broken connection.
struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::new(io::ErrorKind::ConnectionReset, "connection reset"))
    }
}

impl Peer for TestPeer {
    fn name(&self) -> String {
        self.name.to_owned()
    }

    fn open(&self, digest: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        self.asked.lock().unwrap().push((digest.clone(), offset));
        let blob = self.blobs.get(digest).ok_or_else(|| io::Error::other("it does not have it"))?;
        let manner =
            if self.with.as_ref().is_none_or(|with| with == digest) { self.manner } else { Manner::Honest };
        let start = usize::try_from(offset).unwrap();
        let middle = (blob.len() / 2).max(start);

        let whole = blob[start..].to_vec();
        let half = blob[start..middle].to_vec();
        let wrong = |bytes: Vec<u8>| bytes.into_iter().map(|byte| byte ^ 0x55).collect::<Vec<u8>>();

        Ok(match manner {
            Manner::Honest => Box::new(Cursor::new(whole)),
            Manner::WrongBytes => Box::new(Cursor::new(wrong(whole))),
            Manner::Truncated => Box::new(Cursor::new(half)),
            Manner::Longer => Box::new(Cursor::new([whole, vec![7]].concat())),
            Manner::Endless => Box::new(Cursor::new(whole).chain(io::repeat(7))),
            Manner::DiesInTheMiddle => Box::new(Cursor::new(half).chain(Broken)),
            Manner::LiesAndDies => Box::new(Cursor::new(wrong(half)).chain(Broken)),
            Manner::Absent => return Err(io::Error::other("it does not have it")),
        })
    }
}

/// An image of two layers, one of some size, and its manifest's digest.
fn shop() -> (Layout, Digest, [Digest; 2]) {
    let noise: Vec<u8> = (0..90_000u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let layers = [
        BuiltLayer::new(GZIP, &Tar::new().folder("bin").file("bin/app", b"app").end()),
        BuiltLayer::new(PLAIN, &Tar::new().file("noise", &noise).end()),
    ];
    image_of(&layers)
}

fn image_of(layers: &[BuiltLayer; 2]) -> (Layout, Digest, [Digest; 2]) {
    let mut layout = Layout::new();
    let manifest = layout.image(layers, &architecture());
    let digests = [0, 1].map(|n| digest_bytes(&layers[n].blob));
    (layout, digest_in(&manifest), digests)
}

fn digest_in(descriptor: &serde_json::Value) -> Digest {
    Digest::new(descriptor["digest"].as_str().unwrap()).unwrap()
}

fn fetch(store: &Store, manifest: &Digest, peers: &[&Arc<TestPeer>]) -> Result<Fetched, Error> {
    let peers: Vec<Arc<dyn Peer>> = peers.iter().map(|peer| Arc::clone(peer) as Arc<dyn Peer>).collect();
    store.fetch(manifest, &peers, &Limits::default(), &|_| ())
}

fn names_in(store: &Store, dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(store.root().join(dir)).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn check_whole(store: &Store, manifest: &Digest) {
    let dirs = store.unpack(manifest).unwrap();
    assert_eq!(dirs.len(), 2);
    assert_eq!(std::fs::read(dirs[1].join("bin/app")).unwrap(), b"app");
    assert!(dirs[0].join("noise").is_file());
}

#[test]
fn fetch_stores_a_complete_image_and_skips_existing_blobs() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let (layout, manifest, layers) = shop();
    let peer = TestPeer::new("node-2", Manner::Honest, &layout);
    let fetched = fetch(&store, &manifest, &[&peer]).unwrap();
    assert_eq!(fetched.image.manifest, manifest);

    check_whole(&store, &manifest);
    assert_eq!(peer.asked().len(), 4);
    assert_eq!(names_in(&store, "tmp").len(), 0);
    fetch(&store, &manifest, &[&peer]).unwrap();
    assert_eq!(peer.asked().len(), 4, "it is here already");

    // For another image that shares a layer, only the new blobs are fetched.
    let new = BuiltLayer::new(GZIP, &Tar::new().file("new", b"new").end());
    let noise = BuiltLayer {
        media_type: PLAIN,
        blob: peer.blobs[&layers[1]].clone(),
        diff_id: layers[1].to_string(),
    };
    let (other, other_manifest, [new_layer, _]) = image_of(&[new, noise]);
    let peer = TestPeer::new("node-2", Manner::Honest, &other);
    fetch(&store, &other_manifest, &[&peer]).unwrap();
    assert_eq!(
        (peer.asked().len(), peer.asked_for(&layers[1]), peer.asked_for(&new_layer)),
        (3, vec![], vec![0])
    );

    // A pin protects the whole image until it is dropped.
    assert_eq!(store.gc(Default::default).unwrap().images_removed, 1, "the other's pin is gone");
    check_whole(&store, &manifest);
    drop(fetched);
    store.gc(Default::default).unwrap();

    for dir in ["blobs/sha256", "layers", "manifests", "tmp"] {
        assert_eq!(names_in(&store, dir).len(), 0, "{dir}");
    }
}

#[test]
fn malicious_peer_cannot_corrupt_the_store_or_block_other_peers() {
    if !is_root() {
        return;
    }

    let (layout, manifest, layers) = shop();
    let config = TestPeer::new("", Manner::Honest, &layout)
        .blobs
        .keys()
        .find(|d| **d != manifest && !layers.contains(d))
        .cloned();
    let targets = [None, Some(manifest.clone()), config, Some(layers[0].clone()), Some(layers[1].clone())];
    for manner in [
        Manner::WrongBytes,
        Manner::Truncated,
        Manner::Longer,
        Manner::Endless,
        Manner::DiesInTheMiddle,
        Manner::LiesAndDies,
        Manner::Absent,
    ] {
        for target in &targets {
            let case = format!("{manner:?} {target:?}");
            let temporary = tempfile::tempdir().unwrap();
            let store = open(temporary.path());
            let bad = TestPeer::with("bad", manner, target.clone(), &layout);
            let error = fetch(&store, &manifest, &[&bad]).expect_err(&case);
            assert!(matches!(error, Error::NoSource { .. }), "{case}: {error}");
            assert!(error.to_string().contains("bad: "), "{case}: {error}");
            assert!(!store.contains(&manifest), "{case}: no half images");

            for blob in names_in(&store, "blobs/sha256") {
                let bytes = std::fs::read(store.root().join("blobs/sha256").join(&blob)).unwrap();
                assert_eq!(digest_bytes(&bytes).hex(), blob, "{case}");
            }

            let good = TestPeer::new("good", Manner::Honest, &layout);
            fetch(&store, &manifest, &[&bad, &good]).unwrap_or_else(|error| panic!("{case}: {error}"));
            check_whole(&store, &manifest);
            assert_eq!(names_in(&store, "tmp").len(), 0, "{case}");
        }
    }
}

#[test]
fn interrupted_fetch_resumes_from_another_peer() {
    if !is_root() {
        return;
    }

    let (layout, manifest, layers) = shop();
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let dying = TestPeer::with("dying", Manner::DiesInTheMiddle, Some(layers[1].clone()), &layout);
    let good = TestPeer::new("good", Manner::Honest, &layout);
    fetch(&store, &manifest, &[&dying, &good]).unwrap();

    let middle = dying.blobs[&layers[1]].len() as u64 / 2;
    assert_eq!((dying.asked_for(&layers[1]), good.asked_for(&layers[1])), (vec![0], vec![middle]));
    check_whole(&store, &manifest);
}

#[test]
fn partial_download_is_kept_for_retry_until_gc() {
    if !is_root() {
        return;
    }

    let (layout, manifest, layers) = shop();
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let dying = TestPeer::with("dying", Manner::DiesInTheMiddle, Some(layers[1].clone()), &layout);
    let good = TestPeer::new("good", Manner::Honest, &layout);
    fetch(&store, &manifest, &[&dying]).unwrap_err();
    assert_eq!(names_in(&store, "tmp").len(), 1);

    fetch(&store, &manifest, &[&good]).unwrap();
    assert_eq!(good.asked_for(&layers[1]), [dying.blobs[&layers[1]].len() as u64 / 2]);
    assert!(good.asked_for(&layers[0]).is_empty(), "the whole layer had come");

    store.gc(Default::default).unwrap();
    fetch(&store, &manifest, &[&dying]).unwrap_err();
    store.gc(Default::default).unwrap();
    assert_eq!(names_in(&store, "tmp").len(), 0);

    let again = TestPeer::new("again", Manner::Honest, &layout);
    fetch(&store, &manifest, &[&again]).unwrap();
    assert_eq!(again.asked_for(&layers[1]), [0]);
}

#[test]
fn concurrent_fetches_download_each_layer_once() {
    if !is_root() {
        return;
    }

    let (layout, manifest, layers) = shop();
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let peer = TestPeer::new("node-2", Manner::Honest, &layout);
    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                fetch(&store, &manifest, &[&peer]).unwrap();
                check_whole(&store, &manifest);
            });
        }
    });

    for layer in &layers {
        assert_eq!(peer.asked_for(layer), [0], "fetched once");
    }
}

#[test]
fn malicious_image_from_a_peer_is_rejected() {
    if !is_root() {
        return;
    }

    let climbing = BuiltLayer::new(GZIP, &Tar::new().file("../../etc/passwd", b"root").end());
    let mut layout = Layout::new();
    let config = config(std::slice::from_ref(&climbing), &architecture());
    let config = layout.blob(CONFIG, config.to_string().as_bytes());
    let layer = layout.blob(GZIP, &climbing.blob);
    let manifest = |layers: &[serde_json::Value]| json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config.clone(), "layers": layers});
    let mut mistyped = layer.clone();
    mistyped["mediaType"] = json!(PLAIN);

    let mut huge = layer.clone();
    huge["size"] = json!(1u64 << 60);
    let mut foreign = layer.clone();
    foreign["urls"] = json!(["http://127.0.0.1/layer"]);

    let own = layout.manifest(&manifest(std::slice::from_ref(&layer)));
    let cases = [
        (own.clone(), "`..`"),
        (layout.manifest(&manifest(&[mistyped])), "`..`"),
        (layout.manifest(&manifest(&[huge])), "the limit is"),
        (layout.manifest(&manifest(&[foreign])), "`..`"),
        (layout.manifest(&manifest(&[layer.clone(), layer])), "rootfs.diff_ids"),
        (
            layout.manifest(&json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [own]})),
            "is an index",
        ),
        (layout.blob(MANIFEST, b"not json"), "not valid"),
    ];

    for (descriptor, expected) in cases {
        let temporary = tempfile::tempdir().unwrap();
        let store = open(temporary.path());
        let peer = TestPeer::new("node-2", Manner::Honest, &layout);
        let manifest = digest_in(&descriptor);
        let error = fetch(&store, &manifest, &[&peer]).expect_err(expected);
        assert!(matches!(error, Error::Refused { .. }), "{expected}: {error:?}");
        assert!(error.to_string().contains(expected), "{expected}: {error}");
        assert!(!store.contains(&manifest));
        for dir in ["layers", "manifests", "tmp"] {
            assert_eq!(names_in(&store, dir).len(), 0, "{expected}: {dir}");
        }
    }
}

#[test]
fn blob_with_wrong_size_is_rejected() {
    if !is_root() {
        return;
    }

    for (wrong, expected_text) in [(1i64, "it ended after"), (-1, "it sent more than")] {
        let layers = [BuiltLayer::new(GZIP, &Tar::new().file("a", b"a").end())];
        let mut layout = Layout::new();
        let config = layout.blob(CONFIG, config(&layers, &architecture()).to_string().as_bytes());
        let mut layer = layout.blob(GZIP, &layers[0].blob);
        layer["size"] = json!(layer["size"].as_i64().unwrap() + wrong);

        let manifest = layout.manifest(
            &json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]}),
        );
        let temporary = tempfile::tempdir().unwrap();
        let store = open(temporary.path());
        let peer = TestPeer::new("node-2", Manner::Honest, &layout);
        let error = fetch(&store, &digest_in(&manifest), &[&peer]).unwrap_err().to_string();
        assert!(error.contains(expected_text), "{error}");
    }
}

#[test]
fn fetch_on_a_full_disk_reports_it_and_leaves_no_partial_files() {
    if !is_root() {
        return;
    }

    let temporary = tempfile::tempdir().unwrap();
    let at = temporary.path().to_owned();
    in_own_mounts(move || {
        super::mount("tmpfs", &at, "tmpfs", "size=500k");
        let store = open(&at);
        let (layout, manifest, layers) = shop();
        let peer = TestPeer::new("node-2", Manner::Honest, &layout);
        // First a layer that fits until it is unpacked, then one that does not fit at all.
        assert!(peer.blobs[&layers[1]].len() < 500_000);

        let error = fetch(&store, &manifest, &[&peer]).unwrap_err();
        assert!(matches!(error, Error::DiskFull { .. }), "{error:?}");
        let noise: Vec<u8> = (0..1_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        let large = [
            BuiltLayer::new(PLAIN, &Tar::new().file("noise", &noise).end()),
            BuiltLayer::new(GZIP, &Tar::new().file("a", b"a").end()),
        ];
        let (layout, large_manifest, _) = image_of(&large);
        let peer = TestPeer::new("node-2", Manner::Honest, &layout);
        let error = fetch(&store, &large_manifest, &[&peer]).unwrap_err();
        assert!(matches!(error, Error::DiskFull { .. }), "{error:?}");
        assert_eq!((names_in(&store, "manifests").len(), names_in(&store, "tmp").len()), (0, 0));
    });
}

#[test]
fn corrupt_local_blob_is_refetched() {
    if !is_root() {
        return;
    }

    let (layout, manifest, layers) = shop();
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let peer = TestPeer::new("node-2", Manner::Honest, &layout);
    fetch(&store, &manifest, &[&peer]).unwrap();

    let config = store.image(&manifest).unwrap().config_digest;
    let spoil = |digest: &Digest| {
        let path = store.root().join("blobs/sha256").join(digest.hex());
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[3] ^= 1;
        std::fs::write(&path, bytes).unwrap();
    };
    spoil(&config);
    assert!(matches!(store.image(&manifest), Err(Error::Damaged { .. })));

    // A layer whose directory is missing and whose blob is corrupt.
    spoil(&layers[0]);
    let dir = store.unpack(&manifest);
    assert!(dir.is_err());

    for dir in names_in(&store, "layers") {
        let path = store.root().join("layers").join(dir);
        if path.is_dir() {
            std::fs::remove_dir_all(path).unwrap();
        }
    }

    fetch(&store, &manifest, &[&peer]).unwrap();
    check_whole(&store, &manifest);
}

#[test]
fn image_lookup_stores_nothing() {
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let (layout, manifest, layers) = shop();
    let peer = TestPeer::new("node-2", Manner::Honest, &layout);
    let peers: [Arc<dyn Peer>; 1] = [peer.clone()];
    let image = store.look_up(&manifest, &peers, &Limits::default()).unwrap();
    assert_eq!((image.layers.len(), peer.asked_for(&layers[0]).len()), (2, 0));

    for dir in ["blobs/sha256", "layers", "manifests", "tmp"] {
        assert_eq!(names_in(&store, dir).len(), 0, "{dir}");
    }
    let nobody = store.look_up(&manifest, &[], &Limits::default()).unwrap_err().to_string();
    assert!(nobody.contains("no node that is up is known to hold it"), "{nobody}");
}

#[test]
fn a_blob_is_read_from_any_offset_and_verified_as_a_whole() {
    if !is_root() {
        return;
    }

    let (layout, manifest, layers) = shop();
    let temporary = tempfile::tempdir().unwrap();
    let store = open(temporary.path());
    let peer = TestPeer::new("node-2", Manner::Honest, &layout);
    fetch(&store, &manifest, &[&peer]).unwrap();

    let blob = &peer.blobs[&layers[1]];
    let read = |offset: u64| -> Result<Vec<u8>, Error> {
        let mut reader = store.read_blob_from(&layers[1], offset)?;
        assert_eq!(reader.size_bytes(), blob.len() as u64);
        let mut all = Vec::new();
        loop {
            let bytes = reader.next(10_000)?;
            assert!(bytes.len() <= 10_000);
            if bytes.is_empty() {
                return Ok(all);
            }
            all.extend(bytes);
        }
    };

    for offset in [0, 1, 300_000, blob.len()] {
        assert!(read(offset as u64).unwrap() == blob[offset..], "{offset}");
    }
    assert!(matches!(read(blob.len() as u64 + 1), Err(Error::Refused { .. })));

    // Damage before the offset is noticed too.
    let path = store.root().join("blobs/sha256").join(layers[1].hex());
    let mut bytes = blob.clone();
    bytes[7] ^= 1;
    std::fs::write(path, bytes).unwrap();

    for offset in [0, 300_000] {
        assert!(matches!(read(offset), Err(Error::Damaged { .. })), "{offset}");
    }
    assert!(matches!(store.read_blob_from(&manifest_of_nothing(), 0), Err(Error::NotFound(_))));
}

fn manifest_of_nothing() -> Digest {
    digest_bytes(b"nothing")
}
