//! JSON output for images and volumes.

use crate::output::units;
use nodectl_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
pub struct VolumeList {
    pub volumes: Vec<Volume>,
}

#[derive(Serialize)]
pub struct Volume {
    /// `shop/data.1`.
    pub volume: String,
    pub app: String,
    pub name: String,
    pub slot: u32,
    pub process: String,
    /// The mount path; null if the app no longer mounts the volume.
    pub path: Option<String>,
    pub node: String,
    pub node_id: String,
    pub zone: String,
    pub node_is_up: bool,
    /// The instance that is using the volume.
    pub used_by: Option<String>,
    pub reserved_bytes: Option<u64>,
    /// Set only by `inspect`; null if the volume's node could not be queried.
    pub used_bytes: Option<u64>,
    pub files: Option<u64>,
    pub usage_unknown: Option<String>,
    pub created_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_at_ms: Option<u64>,
}

impl Volume {
    pub fn new(view: &v1::VolumeView) -> Self {
        let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let record = view.record.clone().unwrap_or_default();
        let app = record.app.clone().unwrap_or_default().app;
        Volume {
            volume: format!("{app}/{}.{}", record.name, record.slot),
            app,
            name: record.name,
            slot: record.slot,
            process: record.process,
            path: some(&view.path),
            node: view.node.clone(),
            node_id: record.node_id,
            zone: view.zone.clone(),
            node_is_up: view.node_is_up,
            used_by: some(&view.used_by),
            reserved_bytes: view.reserved_bytes,
            used_bytes: view.usage.as_ref().map(|usage| usage.bytes),
            files: view.usage.as_ref().map(|usage| usage.files),
            usage_unknown: some(&view.usage_unknown),
            standby_node: some(&view.standby_node),
            standby_at_ms: view.standby_at_ms,
            created_at: units::rfc3339(record.created_at_ms),
        }
    }
}

#[derive(Serialize)]
pub struct LoadedImages {
    pub images: Vec<LoadedImage>,
    pub notes: Vec<String>,
}

#[derive(Serialize)]
pub struct LoadedImage {
    pub names: Vec<String>,
    pub digest: String,
    pub size_bytes: u64,
    pub platform: String,
    /// The nodes that hold the image.
    pub holders: Vec<String>,
}

impl LoadedImage {
    pub fn new(image: &v1::LoadedImage) -> Self {
        Self {
            names: image.names.clone(),
            digest: image.digest.clone(),
            size_bytes: image.size_bytes,
            platform: image.platform.clone(),
            holders: image.holders.clone(),
        }
    }
}

#[derive(Serialize)]
pub struct ImageList {
    pub images: Vec<Image>,
}

#[derive(Serialize)]
pub struct Image {
    /// `null` if the name now refers to another image, while apps still run this one.
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_name: Option<String>,
    pub digest: String,
    /// Size, platform and load time are `null` for an image without a name.
    pub size_bytes: Option<u64>,
    pub platform: Option<String>,
    pub loaded_at: Option<String>,
    pub used_by: Vec<String>,
    /// The nodes that hold the image.
    pub holders: Vec<String>,
}

impl Image {
    pub fn new(image: &v1::NamedImage) -> Self {
        let record = image.image.clone().unwrap_or_default();
        let is_named = image.former_name.is_empty();
        Self {
            name: is_named.then(|| image.name.clone()),
            former_name: (!is_named).then(|| image.former_name.clone()),
            digest: record.digest,
            size_bytes: is_named.then_some(record.size_bytes),
            platform: is_named.then_some(record.platform),
            loaded_at: is_named.then(|| units::rfc3339(record.loaded_at_ms)),
            used_by: image.used_by.clone(),
            holders: image.holders.clone(),
        }
    }
}

#[derive(Serialize)]
pub struct ImageDetails {
    pub name: String,
    pub digest: String,
    pub size_bytes: u64,
    pub platform: String,
    pub loaded_at: String,
    /// The nodes that hold the image.
    pub holders: Vec<String>,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub user: String,
    pub working_dir: String,
    pub env: Vec<String>,
    pub exposed_ports: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub layers: Vec<Layer>,
    /// The image's own configuration, as it is stored.
    pub config: serde_json::Value,
}

#[derive(Serialize)]
pub struct Layer {
    pub digest: String,
    pub diff_id: String,
    pub size_bytes: u64,
    pub media_type: String,
}

impl ImageDetails {
    pub fn new(reply: &v1::InspectReply) -> Self {
        let record = reply.image.clone().unwrap_or_default();
        let layer = |layer: &v1::LayerInfo| Layer {
            digest: layer.digest.clone(),
            diff_id: layer.diff_id.clone(),
            size_bytes: layer.size_bytes,
            media_type: layer.media_type.clone(),
        };
        Self {
            name: reply.name.clone(),
            digest: record.digest,
            size_bytes: record.size_bytes,
            platform: record.platform,
            loaded_at: units::rfc3339(record.loaded_at_ms),
            holders: reply.holders.clone(),
            entrypoint: reply.entrypoint.clone(),
            command: reply.command.clone(),
            user: reply.user.clone(),
            working_dir: reply.working_dir.clone(),
            env: reply.env.clone(),
            exposed_ports: reply.exposed_ports.clone(),
            labels: reply.labels.clone(),
            layers: reply.layers.iter().map(layer).collect(),
            config: serde_json::from_slice(&reply.config_json).unwrap_or(serde_json::Value::Null),
        }
    }
}

#[derive(Serialize)]
pub struct ImageRemoved {
    pub image: String,
    pub removed: bool,
}

#[derive(Serialize)]
pub struct Freed {
    pub dry_run: bool,
    pub blobs: u64,
    pub layers: u64,
    pub freed_bytes: u64,
    /// Nodes that could not be asked, with the reason.
    pub missed: Vec<String>,
}
