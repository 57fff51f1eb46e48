//! Lets the store's owner free disk space before the store, a build or a restore writes.

use super::Store;
use crate::document::Layer;
use crate::streams::Compression;
use std::sync::Weak;

/// Frees space on the store's file system. Both methods block, and may call the store.
pub trait Reclaim: Send + Sync {
    /// Tries to make room for about `bytes`. The write that follows reports a disk that is still full.
    fn make_room(&self, bytes: u64);

    /// An estimate of the most that [`Reclaim::make_room`] could free now.
    fn reclaimable_bytes(&self) -> u64;
}

impl Store {
    /// Only the first call has an effect.
    pub fn set_reclaimer(&self, reclaimer: Weak<dyn Reclaim>) {
        self.0.reclaimer.get_or_init(|| reclaimer);
    }

    /// See [`Reclaim::make_room`].
    pub fn make_room(&self, bytes: u64) {
        if let Some(reclaimer) = self.0.reclaimer.get().and_then(Weak::upgrade).filter(|_| bytes > 0) {
            reclaimer.make_room(bytes);
        }
    }

    /// See [`Reclaim::reclaimable_bytes`].
    pub fn reclaimable_bytes(&self) -> u64 {
        self.0.reclaimer.get().and_then(Weak::upgrade).map_or(0, |reclaimer| reclaimer.reclaimable_bytes())
    }

    /// A layer is stored as a blob and unpacked. A compressed one typically unpacks to three times its size.
    pub(crate) fn make_room_for<'a>(&self, layers: impl Iterator<Item = &'a Layer>) {
        let missing = layers.filter(|layer| !self.layer_dir(&layer.diff_id).is_dir());
        let sizes = missing.map(|layer| {
            let factor = if matches!(layer.compression, Compression::None) { 2 } else { 4 };
            layer.blob_bytes.saturating_mul(factor)
        });
        self.make_room(sizes.fold(0, u64::saturating_add));
    }
}
