//! Commands that build and transfer images.

pub(crate) mod build;
pub(crate) mod git;
pub(crate) mod image;
pub(crate) mod image_transfer;
pub(crate) mod registry;
pub(crate) mod stack;
