//! A short run of the fuzz targets in `fuzz/`, without libFuzzer: each corpus, then mutations of it, the
//! same in every run. `NODECTL_FUZZ_SECONDS=600 cargo test --test fuzz` makes others, and more.
//!
//! An input that fails is kept in `target/fuzz`; once mended it belongs into the corpus.

#[path = "../fuzz/targets.rs"]
mod targets;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Beyond any answer on a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);
const MOST_BYTES: usize = 64 << 10;

/// xorshift64*: what is drawn depends on the seed alone.
struct Dice(u64);

impl Dice {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    fn below(&mut self, limit: usize) -> usize {
        (self.next() >> 33) as usize % limit.max(1)
    }
}

/// One to eight changes of an input, with parts of others.
fn mutate(dice: &mut Dice, corpus: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = corpus[dice.below(corpus.len())].clone();
    for _ in 0..=dice.below(8) {
        let at = dice.below(bytes.len() + 1);
        let end = (at + 1 + dice.below(32)).min(bytes.len());
        match dice.below(7) {
            0 if at < bytes.len() => bytes[at] ^= 1 << dice.below(8),
            1 if at < bytes.len() => bytes[at] = dice.next() as u8,
            2 if at < end => drop(bytes.drain(at..end)),
            3 if at < end => {
                let again = bytes[at..end].to_vec();
                bytes.splice(at..at, again);
            }
            4 => {
                // A number where there is one, of the kind that is overlooked.
                let numbers =
                    ["0", "-1", "1e999", "4294967296", "18446744073709551615", "\"\"", "null", "[]"];
                let digits = bytes.iter().skip(at).position(u8::is_ascii_digit).map(|first| first + at);
                if let Some(from) = digits {
                    let length = bytes[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                    bytes.splice(from..from + length, numbers[dice.below(numbers.len())].bytes());
                }
            }
            5 => {
                let other = &corpus[dice.below(corpus.len())];
                let from = dice.below(other.len());
                let to = (from + dice.below(64)).min(other.len());
                bytes.splice(at..at, other[from..to].iter().copied());
            }
            _ => bytes.truncate(bytes.len().max(1) - dice.below(8).min(bytes.len())),
        }
    }

    bytes.truncate(MOST_BYTES);
    bytes
}

fn fuzz(name: &str, target: fn(&[u8])) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = fs::read_dir(root.join("fuzz/corpus").join(name)).expect("a corpus");
    let mut files: Vec<PathBuf> = files.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();

    let corpus: Vec<Vec<u8>> = files.iter().map(|path| fs::read(path).expect("readable")).collect();
    let requested = std::env::var("NODECTL_FUZZ_SECONDS").ok().and_then(|text| text.parse().ok());
    let seed = match requested {
        Some(_) => std::process::id().into(),
        None => 1,
    };
    let deadline = Instant::now() + Duration::from_secs(requested.unwrap_or(3));

    let mut dice = Dice(seed);
    let mut count = 0_u64;
    let mut inputs = corpus.clone().into_iter();
    while count < corpus.len() as u64 || Instant::now() < deadline {
        let bytes = inputs.next().unwrap_or_else(|| mutate(&mut dice, &corpus));
        let begun = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| target(&bytes)));
        if result.is_err() || begun.elapsed() > PATIENCE {
            let dir = root.join("target/fuzz");
            fs::create_dir_all(&dir).expect("a folder");
            let path = dir.join(format!("{name}-{}", blake3::hash(&bytes).to_hex()));
            fs::write(&path, &bytes).expect("the input is kept");
            panic!("{name} does not stand {} (after {count} inputs, {:?})", path.display(), begun.elapsed());
        }
        count += 1;
    }
    eprintln!("{name}: {count} inputs");
}

#[test]
fn layers() {
    fuzz("layer", targets::layer);
}

#[test]
fn image_manifests() {
    fuzz("image_manifest", targets::image_manifest);
}

#[test]
fn image_configurations() {
    fuzz("image_config", targets::image_config);
}

#[test]
fn bundle_configurations() {
    fuzz("oci_config", targets::oci_config);
}

#[test]
fn manifests() {
    fuzz("manifest", targets::manifest);
}

#[test]
fn shim_frames() {
    fuzz("frames", targets::frames);
}

#[test]
fn http_framing() {
    fuzz("http_framing", targets::http_framing);
}

#[test]
fn http_responses() {
    fuzz("http_response", targets::http_response);
}

/// The fuzz target compares only responses that both parsers accept.
#[test]
fn proxy_accepts_the_responses_that_hyper_accepts() {
    for (rest, is_valid) in [
        ("Content-Length: 2\r\n\r\nok", true),
        ("Content-Length: 2, 2\r\n\r\nok and more", true),
        ("Content-Length : 2\r\nA: b\r\n c\r\n\r\nok", true),
        ("Content-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", true),
        ("\r\nok", true),
        ("Content-Length: 3\r\n\r\nok", false),
        ("Content-Length: 2\r\nContent-Length: 1\r\n\r\nok", false),
        ("Content-Length: +2\r\n\r\nok", false),
        ("No colon\r\n\r\nok", false),
        ("Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n", false),
        ("Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n\r\n\r\n", false),
        ("Transfer-Encoding: chunked\r\n\r\n1\r\nok\r\n0\r\n\r\n", false),
        ("Transfer-Encoding: chunked\r\n\r\n2\nok\n0\n\n", false),
    ] {
        let (method, wire) = (http::Method::GET, format!("HTTP/1.1 200 OK\r\n{rest}"));
        let ours = nodectl_proxy::parse_response(&method, wire.as_bytes(), usize::MAX).map(targets::summary);

        assert_eq!(
            ours.as_ref().map(|(_, _, body)| body.as_slice()),
            is_valid.then_some(&b"ok"[..]),
            "{rest:?}"
        );
        assert_eq!(
            ours,
            targets::parse_with_hyper(&method, wire.as_bytes()).map(targets::summary),
            "{rest:?}"
        );
    }
}

#[test]
fn proxy_protocol_headers() {
    fuzz("proxy_header", targets::proxy_header);
}
