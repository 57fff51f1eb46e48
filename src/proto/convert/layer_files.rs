//! The data in writable layers.

use super::{ms, timestamp};
use crate::v1;
use nodectl_model::app::volume::layer_files::{DataPath, KeptLayer, LayerFiles};

impl From<&LayerFiles> for v1::LayerFiles {
    fn from(files: &LayerFiles) -> Self {
        let path = |it: &DataPath| v1::DataPath { path: it.path.clone(), directory: it.directory.clone() };
        Self {
            paths: files.paths.iter().map(path).collect(),
            bytes: files.bytes,
            is_used: files.is_used,
            temporary_bytes: files.temporary_bytes,
            other_bytes: files.other_bytes,
            was_paused: files.was_paused,
        }
    }
}

impl From<v1::LayerFiles> for LayerFiles {
    fn from(files: v1::LayerFiles) -> Self {
        let path = |it: v1::DataPath| DataPath { path: it.path, directory: it.directory };
        Self {
            paths: files.paths.into_iter().map(path).collect(),
            bytes: files.bytes,
            is_used: files.is_used,
            temporary_bytes: files.temporary_bytes,
            other_bytes: files.other_bytes,
            was_paused: files.was_paused,
        }
    }
}

impl From<&KeptLayer> for v1::KeptLayer {
    fn from(layer: &KeptLayer) -> Self {
        Self { kept_at_ms: ms(layer.kept_at), files: Some((&layer.files).into()) }
    }
}

impl From<v1::KeptLayer> for KeptLayer {
    fn from(layer: v1::KeptLayer) -> Self {
        Self { kept_at: timestamp(layer.kept_at_ms), files: layer.files.unwrap_or_default().into() }
    }
}
