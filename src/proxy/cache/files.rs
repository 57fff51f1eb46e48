//! Keeps the most requested large bodies in memory files too, from which `sendfile` sends them without a copy.
//!
//! That helps only without TLS, as behind a load balancer. hyper passes a body's bytes to the socket by reference, so
//! the socket recognizes them by their address.

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use rustix::fs::MemfdFlags;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::sync::{Arc, LazyLock};

/// Copying less than this is cheaper than a second system call.
pub const FILE_BYTES_MIN: usize = 64 << 10;
const FILE_BYTES_MAX: usize = 2 << 20;
/// At most 128 descriptors.
const ALL_BYTES_MAX: u64 = 8 << 20;
/// Making a file costs as much as several responses, and is in vain for a body that is rarely requested.
const MISSES_PER_FILE: u32 = 32;

/// By the address of the body, which no other body can have while the file holds it.
static FILES: LazyLock<Cache<usize, Arc<BodyFile>, ByLength>> = LazyLock::new(|| {
    let options = OptionsBuilder::new().shards(1).weight_capacity(ALL_BYTES_MAX).build();
    let options = options.expect("the capacity is set");
    Cache::with_options(options, ByLength, DefaultHashBuilder::default(), DefaultLifecycle::default())
});

thread_local! {
    static MISSES: Cell<u32> = const { Cell::new(0) };
}

/// A body, and a file with the same content.
#[derive(Debug)]
pub struct BodyFile {
    body: Bytes,
    file: File,
}

impl BodyFile {
    /// `body` is the whole of a stored body or of an encoding.
    pub(super) fn of(body: &Bytes) -> Option<Arc<Self>> {
        if !(FILE_BYTES_MIN..=FILE_BYTES_MAX).contains(&body.len()) {
            return None;
        }
        let address = body.as_ptr().addr();
        if let Some(file) = FILES.get(&address) {
            return Some(file);
        }

        MISSES.set((MISSES.get() + 1) % MISSES_PER_FILE);
        if MISSES.get() != 0 {
            return None;
        }
        let created =
            Self::create(body).inspect_err(|error| tracing::debug!(%error, "could not make a memory file"));
        let file = Arc::new(created.ok()?);
        FILES.insert(address, Arc::clone(&file));
        Some(file)
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// The position of `part` in the file, if it is a slice of this very body.
    pub fn offset_of(&self, part: &[u8]) -> Option<u64> {
        let offset = part.as_ptr().addr().checked_sub(self.body.as_ptr().addr())?;
        (offset + part.len() <= self.body.len()).then_some(offset as u64)
    }

    fn create(body: &Bytes) -> io::Result<Self> {
        let mut file = File::from(rustix::fs::memfd_create("cached body", MemfdFlags::CLOEXEC)?);
        file.write_all(body)?;
        Ok(Self { body: body.clone(), file })
    }
}

#[derive(Clone)]
struct ByLength;

impl Weighter<usize, Arc<BodyFile>> for ByLength {
    fn weight(&self, _: &usize, file: &Arc<BodyFile>) -> u64 {
        file.body.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_stands_only_for_slices_of_its_own_body() {
        let body = Bytes::from(vec![7; 100_000]);
        let file = (0..MISSES_PER_FILE).find_map(|_| BodyFile::of(&body)).unwrap();

        assert_eq!(file.offset_of(&body), Some(0));
        assert_eq!(file.offset_of(&body[70_000..]), Some(70_000));
        assert_eq!(file.offset_of(&Bytes::copy_from_slice(&body)), None);
    }
}
