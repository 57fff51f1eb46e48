//! The calls and warnings for volumes.

pub(crate) mod export;
pub(super) mod file_conflicts;
pub(crate) mod layer_advice;
pub(crate) mod layer_files;
pub(crate) mod volume_data;
pub(super) mod volume_lifecycle;
pub(crate) mod volume_move;
pub(crate) mod volume_warnings;
pub mod volumes;
