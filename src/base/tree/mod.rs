//! The shared part of every copy of a volume's files.
//!
//! [`Walk`] decides which entries a copy has, and [`Entry`] which metadata. Backups, tar archives, a new volume's
//! first content and synced mounts all read through them, and differ only in what they write.

mod extents;
pub mod settle;
mod space;
mod walk;

pub use extents::data_extents;
pub use nodectl_model::app::volume::is_copied_attribute;
pub use space::Reserve;
pub use walk::{Attributes, DEPTH_MAX, Entry, Error, Found, Stamp, Walk, open_at};
