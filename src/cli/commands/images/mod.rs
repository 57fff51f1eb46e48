//! Commands that build and transfer images.

pub(in crate::cli) mod build;
pub(in crate::cli) mod git;
pub(in crate::cli) mod image;
pub(in crate::cli) mod image_transfer;
pub(in crate::cli) mod registry;
