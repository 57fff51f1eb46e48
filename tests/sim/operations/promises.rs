//! The results of accepted commands, as their users would check them. They are independent of the holds' subjects.

use super::apps::image_of;
use super::disks::{Data, Disks};
use super::effects::attached_database;
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, Digest, NodeId, ProcessName};
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub enum Promise {
    /// `None` for a removed app.
    Image(AppKey, Option<Digest>),
    Stopped(AppKey),
    Config(ConfigKey, BTreeMap<String, Option<String>>),
    Counts(AppKey, BTreeMap<ProcessName, u32>),
    Files(VolumeKey, Data),
    /// In the shop's database.
    Rows(Data),
    NoVolume(AppKey, String),
    Cordoned(NodeId),
    Draining(NodeId),
}

impl Promise {
    pub fn of(action: &Action, after: &ClusterState) -> Option<Self> {
        Some(match action.clone() {
            // It only passes on new config.
            Action::Deploy { spec, .. } if spec.basis.is_some() => return None,
            Action::Deploy { app, .. }
            | Action::Rollback { app, .. }
            | Action::RemoveApp { app, .. }
            | Action::RenameApp { app, .. } => Promise::Image(app.clone(), image_of(after, &app)),
            Action::SetStopped { app, stopped: true } => Promise::Stopped(app),
            Action::SetConfig { key, values } => Promise::Config(key, values),
            Action::Scale { app, counts } => Promise::Counts(app, counts),
            Action::RemoveVolume { app, name, .. } => Promise::NoVolume(app, name),
            Action::SetNodeMode { node, draining: Some(true), .. } => Promise::Draining(node),
            Action::SetNodeMode { node, cordoned: Some(true), .. } => Promise::Cordoned(node),
            _ => return None,
        })
    }

    pub fn is_kept(&self, state: &ClusterState, disks: &Disks) -> bool {
        match self {
            Promise::Image(app, image) => image_of(state, app) == *image,
            Promise::Stopped(app) => state.app(app).is_none_or(|app| app.stopped),
            Promise::Config(key, values) => state.config(key).is_some_and(|config| {
                values.iter().all(|(name, value)| config.values.get(name) == value.as_ref())
            }),
            Promise::Counts(app, counts) => state.app(app).is_some_and(|app| {
                counts.iter().all(|(process, count)| app.scale.get(process) == Some(count))
            }),
            Promise::Files(key, data) => {
                state.volumes.get(key).is_some_and(|record| disks.includes(disks.read(record), *data))
            }
            Promise::Rows(data) => rows(state, disks).is_none_or(|rows| disks.includes(rows, *data)),
            Promise::NoVolume(app, name) => state.volumes_of(app).all(|record| record.key.name != *name),
            Promise::Cordoned(node) => state.nodes.get(node).is_none_or(|node| node.cordoned),
            Promise::Draining(node) => state.nodes.get(node).is_none_or(|node| node.draining),
        }
    }
}

/// The data of the shop's database; `None` between a detach and an attach.
pub fn rows(state: &ClusterState, disks: &Disks) -> Option<Data> {
    let record = state.volumes_of(&attached_database(state)?.key).next()?;
    Some(disks.read(record))
}
