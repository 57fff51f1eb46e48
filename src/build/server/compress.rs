//! Compresses hashed text files with gzip, and keeps the results in memory.

use super::types::content_type;
use bytes::Bytes;
use http::HeaderMap;
use http::header::{ACCEPT_ENCODING, RANGE};
use nodectl_base::conditional::Validators;
use nodectl_model::routes::assets::is_hashed;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::Path;

/// A smaller file fits one packet, and a larger one would block the only thread for too long.
const FILE_BYTES: RangeInclusive<u64> = 1024..=8 << 20;
/// Further files are sent uncompressed, so that no client can make the server compress without end.
const CACHE_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Cache {
    /// By ETag.
    files: RefCell<BTreeMap<String, Bytes>>,
    bytes: Cell<usize>,
}

impl Cache {
    /// The compressed content, or `None` if the cache is full.
    pub fn get(&self, file: &File, validators: &Validators) -> io::Result<Option<Bytes>> {
        let known = self.files.borrow().get(&validators.etag).cloned();
        if known.is_some() || self.bytes.get() >= CACHE_BYTES_MAX {
            return Ok(known);
        }

        let mut content = Vec::new();
        flate2::read::GzEncoder::new(file, flate2::Compression::default()).read_to_end(&mut content)?;
        let content = Bytes::from(content.into_boxed_slice());
        self.bytes.set(self.bytes.get() + content.len());
        self.files.borrow_mut().insert(validators.etag.clone(), content.clone());
        Ok(Some(content))
    }
}

pub(super) fn is_compressible(name: &Path, length: u64) -> bool {
    let is_text = || {
        let media_type = content_type(name);
        ["text/", "json", "xml", "wasm", "ttf", "otf"].iter().any(|word| media_type.contains(word))
    };
    FILE_BYTES.contains(&length) && name.to_str().is_some_and(is_hashed) && is_text()
}

/// Whether the client accepts gzip. Ranges always refer to the uncompressed file.
pub(super) fn is_accepted(headers: &HeaderMap) -> bool {
    let is_gzip = |item: &str| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        coding.trim().eq_ignore_ascii_case("gzip") && weight.contains(|digit| matches!(digit, '1'..='9'))
    };
    let mut values = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    !headers.contains_key(RANGE) && values.any(|value| value.split(',').any(is_gzip))
}
