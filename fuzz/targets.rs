//! What is done with bytes of strangers: images, configurations, manifests, frames. Each function must
//! come back whatever it is given; it panics where something that has to hold does not.
//!
//! libFuzzer calls them (fuzz_targets/), and `cargo test` with mutations of the corpora (tests/fuzz.rs).

use nodectl_images::{Limits, Store};
use nodectl_model::manifest::{self, ImageFacts};
use nodectl_runtime::oci;
use nodectl_runtime::shim::protocol;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// An archive without entries, and the configuration of an image of it: corpora name their digests.
const LAYER: [u8; 1024] = [0; 1024];
const CONFIG: &str = r#"{"architecture":"amd64","os":"linux","config":{"Cmd":["/x"]},"rootfs":{"type":"layers","diff_ids":["sha256:5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef"]}}"#;

/// Small enough that an honest answer takes milliseconds.
fn limits() -> Limits {
    Limits {
        max_layer_entries: 1_000,
        max_layer_unpacked_bytes: 1 << 20,
        max_file_bytes: 1 << 20,
        expansion_free_bytes: 1 << 20,
        max_archive_bytes: 1 << 20,
        ..Limits::default()
    }
}

/// A store of images with a file beside it that nothing may touch.
struct Scene {
    folder: tempfile::TempDir,
    store: Store,
}

impl Scene {
    /// In memory where there is such a place: nothing here outlives a run.
    fn new() -> Self {
        let memory = Path::new("/dev/shm");
        let place = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let folder = tempfile::tempdir_in(place).expect("a folder");
        fs::write(folder.path().join("secret"), "secret").expect("a file");
        let store = Store::open(&folder.path().join("store")).expect("a store");
        Self { folder, store }
    }

    /// Whatever became of an import: the host is as it was, and a store without images is empty.
    fn is_unharmed(&self) {
        self.store.gc(BTreeSet::new).expect("it frees what nobody wants");
        assert!(self.store.list().expect("a list").is_empty(), "an image is left");
        assert_eq!(fs::read(self.folder.path().join("secret")).expect("there"), b"secret");
    }

    fn import(&self, manifest: &[u8], config: &[u8]) {
        let layout = Layout(self.folder.path().join("layout"));
        layout.write(manifest, config);
        let _ = self.store.import(&layout.0, &limits(), &mut |_| ());
        drop(layout);
        self.is_unharmed();
    }
}

thread_local! {
    static SCENE: Scene = Scene::new();
}

/// A folder as image-layout.md of the OCI image specification has it; gone when dropped.
struct Layout(PathBuf);

impl Layout {
    fn write(&self, manifest: &[u8], config: &[u8]) {
        let blobs = self.0.join("blobs/sha256");
        fs::create_dir_all(&blobs).expect("a folder");
        for blob in [manifest, config, &LAYER] {
            fs::write(blobs.join(digest(blob)), blob).expect("a blob");
        }
        let index = json!({"schemaVersion": 2, "manifests": [pointer(
            "application/vnd.oci.image.manifest.v1+json", manifest)]});
        fs::write(self.0.join("index.json"), index.to_string()).expect("the index");
        fs::write(self.0.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).expect("the version");
    }
}

impl Drop for Layout {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn pointer(media_type: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": format!("sha256:{}", digest(bytes)), "size": bytes.len()})
}

/// A layer's archive, unpacked.
pub fn layer(bytes: &[u8]) {
    SCENE.with(|scene| {
        let write = |to: &mut dyn std::io::Write| to.write_all(bytes);
        let _ = scene.store.assemble("fuzz", &[&write], &json!({}), &limits());
        scene.is_unharmed();
    });
}

/// An image's manifest, of an image that is there but for it.
pub fn image_manifest(bytes: &[u8]) {
    SCENE.with(|scene| scene.import(bytes, CONFIG.as_bytes()));
}

/// An image's configuration.
pub fn image_config(bytes: &[u8]) {
    let layer = pointer("application/vnd.oci.image.layer.v1.tar", &LAYER);
    let config = pointer("application/vnd.oci.image.config.v1+json", bytes);
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string();
    SCENE.with(|scene| scene.import(manifest.as_bytes(), bytes));
}

/// The config.json of a bundle, system call profile and all.
pub fn oci_config(bytes: &[u8]) {
    if let Err(why) = oci::judge(bytes) {
        assert!(!why.is_empty(), "refused without a reason");
    }
}

/// nodectl.toml.
pub fn manifest(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    match manifest::parse("nodectl.toml", text) {
        Ok(manifest) => {
            for has_command in [false, true] {
                let _ = manifest.resolve(&ImageFacts {
                    tcp_ports: vec![80],
                    has_command,
                    ..ImageFacts::default()
                });
            }
        }
        Err(errors) => assert!(!errors.is_empty(), "refused without a reason"),
    }
}

/// What comes over a shim's socket, on either end.
pub fn frames(bytes: &[u8]) {
    both_ways::<protocol::Request>(bytes);
    both_ways::<protocol::Reply>(bytes);
}

/// What is understood is understood the same when it is said again.
fn both_ways<M: prost::Message + Default + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
    let mut buffer = bytes.to_vec();
    while let Ok(Some(message)) = protocol::take::<M>(&mut buffer) {
        let mut again = protocol::frame(&message);
        let second = protocol::take::<M>(&mut again).expect("valid").expect("whole");
        assert!(second == message && again.is_empty(), "{message:?} became {second:?}");
    }
}

/// HTTP/1 requests. The verdict and the bytes passed on must not depend on how the stream is split, and
/// the parser that hyper uses must end an accepted head at the same byte as the scanner.
pub fn http_framing(bytes: &[u8]) {
    let scan = |size: usize| {
        let mut scanner = nodectl_proxy::http::framing::Scanner::default();
        let (mut passed, mut first_head_end) = (Vec::<u8>::new(), None);
        for part in bytes.chunks(size) {
            scanner.scan(part).map_err(|violation| violation.why)?;
            passed.extend(scanner.escape_targets(part).unwrap_or_else(|| part.to_vec()));
            first_head_end = first_head_end.or((scanner.heads() > 0).then_some(passed.len()));
        }
        Ok::<_, &'static str>((passed, scanner.heads(), first_head_end))
    };

    // The scanner notices an overlong line only between reads; hyper refuses one long before that.
    if bytes.len() > 64 * 1024 {
        return;
    }

    let bytewise = scan(1);
    for size in [7, usize::MAX] {
        assert_eq!(scan(size).map(|seen| (seen.0, seen.1)), bytewise.clone().map(|seen| (seen.0, seen.1)));
    }
    if let Ok((passed, _, Some(end))) = bytewise {
        let mut fields = vec![httparse::EMPTY_HEADER; end];
        assert_eq!(httparse::Request::new(&mut fields).parse(&passed), Ok(httparse::Status::Complete(end)));
    }
}

/// An app's response. The result must not depend on how it is split, and must be that of hyper's client if both
/// accept it.
pub fn http_response(bytes: &[u8]) {
    for method in [http::Method::GET, http::Method::HEAD] {
        let parse = |size| nodectl_proxy::parse_response(&method, bytes, size).map(summary);
        let ours = parse(usize::MAX);
        assert_eq!(parse(1), ours);
        assert_eq!(parse(7), ours);

        if ours.is_some()
            && let Some(theirs) = parse_with_hyper(&method, bytes)
        {
            assert_eq!(ours, Some(summary(theirs)));
        }
    }
}

/// The status, the fields that do not frame the message, and the body.
type Summary = (u16, BTreeSet<(String, Vec<u8>)>, Vec<u8>);

pub fn summary(response: http::Response<Vec<u8>>) -> Summary {
    let is_framing = |name: &str| ["connection", "content-length", "transfer-encoding"].contains(&name);
    let fields = response.headers().iter().filter(|(name, _)| !is_framing(name.as_str()));
    // Any number of spaces may replace a fold.
    let fields = fields.map(|(name, value)| {
        (
            name.to_string(),
            value.as_bytes().iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect(),
        )
    });
    (response.status().as_u16(), fields.collect(), response.into_body())
}

/// The response that hyper's client reads from a server that sends `bytes` and closes.
pub fn parse_with_hyper(method: &http::Method, bytes: &[u8]) -> Option<http::Response<Vec<u8>>> {
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(async {
        let (near, mut far) = tokio::io::duplex(bytes.len() + 1024);
        let mut builder = hyper::client::conn::http1::Builder::new();
        builder
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true);
        let (mut sender, connection) = builder.handshake(hyper_util::rt::TokioIo::new(near)).await.ok()?;
        tokio::spawn(connection);

        let response = sender.send_request(http::Request::builder().method(method).body(String::new()).ok()?);
        far.read_u8().await.ok()?;
        far.write_all(bytes).await.ok()?;
        far.shutdown().await.ok()?;

        let (parts, body) = response.await.ok()?.into_parts();
        Some(http::Response::from_parts(parts, body.collect().await.ok()?.to_bytes().to_vec()))
    })
}

/// The first bytes from a load balancer. The verdict must not depend on how they are split into packets.
pub fn proxy_header(bytes: &[u8]) {
    use nodectl_proxy::ProxyHeader;

    let verdict = ProxyHeader::parse(bytes);
    for end in 0..bytes.len() {
        let early = ProxyHeader::parse(&bytes[..end]);
        assert!(early == ProxyHeader::Incomplete || early == verdict, "{early:?} became {verdict:?}");
    }
    if let ProxyHeader::Complete { length, .. } = verdict {
        assert_eq!(ProxyHeader::parse(&bytes[..length]), verdict);
        assert_eq!(ProxyHeader::parse(&bytes[..length - 1]), ProxyHeader::Incomplete);
    }
}
