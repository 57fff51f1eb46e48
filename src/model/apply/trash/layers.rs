//! Enters the writable layers that nodes keep in the trash. See `app/volume/layer_files.rs`.

use crate::app::volume::layer_files::{KeptLayer, is_within, superseded, trash_name};
use crate::app::volume::trash::DeletedVolume;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::apply::Effects;
use crate::cluster::features::LEVEL_8;
use crate::cluster::node::Node;
use crate::event::EventKind;
use crate::ids::AppKey;
use crate::instance::{Instance, Phase};
use crate::state::ClusterState;

impl ClusterState {
    /// Applies the layers in a report. `instance` still has the previous report, so a purged layer does not return.
    pub(crate) fn record_kept_layers(
        &mut self,
        fx: &mut Effects<'_>,
        instance: &Instance,
        layers: &[KeptLayer],
    ) {
        for layer in layers.iter().filter(|layer| !instance.observed.kept_layers.contains(layer)) {
            let is_same = |(deleted, known): &(&DeletedVolume, &KeptLayer)| {
                deleted.record.node == instance.node && known.kept_at == layer.kept_at
            };
            let listed = self.kept_layers(&instance.app).find(is_same).map(|(deleted, _)| deleted.clone());
            match listed {
                // A volume has taken all of its data.
                Some(deleted) if layer.files.is_empty() => self.remove_from_trash(fx, &deleted),
                Some(deleted) => {
                    self.insert_into_trash(fx, DeletedVolume { layer: Some(layer.clone()), ..deleted });
                }
                None if layer.files.is_empty() => {}
                None => self.add_layer(fx, instance, layer),
            }
        }
    }

    /// Call when the app is deleted. Unless it is purged, its layers stay, but only for an export.
    pub(crate) fn orphan_layers(&mut self, fx: &mut Effects<'_>, app: &AppKey) {
        let own = self.trash_of(app).filter(|deleted| deleted.layer.is_some() && !deleted.is_orphaned);
        let stays = self.feature_level >= LEVEL_8 && !self.is_being_purged(app);
        for deleted in own.cloned().collect::<Vec<_>>() {
            self.remove_from_trash(fx, &deleted);
            if stays {
                self.insert_into_trash(fx, DeletedVolume { is_orphaned: true, ..deleted });
            }
        }
    }

    /// Call before the node is deleted. The entries of its layers stay for a week, to report the loss.
    pub(crate) fn lose_layers(&mut self, fx: &mut Effects<'_>, node: &Node) {
        if self.feature_level < LEVEL_8 {
            return;
        }

        // Their node never reported their end, so nobody knows what they wrote.
        for instance in self.instances_on(node.id).filter(|instance| self.may_have_own_files(instance)) {
            let name = instance.name();
            let text =
                format!("{name} was lost with node {}, and so were any files outside its volumes", node.name);
            fx.event(EventKind::VolumeChanged, Some(&instance.app), name, text).node = Some(node.id);
        }

        for deleted in self.named_layers_on(node.id).cloned().collect::<Vec<_>>() {
            let key = &deleted.record.key;
            let text = format!(
                "files outside a volume were lost with node {}: {}",
                node.name,
                deleted.listed_paths()
            );
            fx.event(EventKind::VolumeChanged, Some(&key.app), key.to_string(), text).node = Some(node.id);
            fx.touch(&key.app);
            self.insert_into_trash(
                fx,
                DeletedVolume { deleted_at: self.now, is_protected: false, ..deleted },
            );
        }
    }

    /// Whether it was last known to run, with a writable layer that its manifest does not call disposable.
    fn may_have_own_files(&self, instance: &Instance) -> bool {
        let release = self.release(&instance.app, instance.release);
        let process = release.and_then(|release| release.spec.processes.get(&instance.process));
        instance.observed.phase == Phase::Running
            && process.is_some_and(|process| {
                !process.read_only_root
                    && !process.is_database_server()
                    && !is_within("/", &process.container.disposable)
            })
    }

    fn add_layer(&mut self, fx: &mut Effects<'_>, instance: &Instance, layer: &KeptLayer) {
        let app = &instance.app;
        let key = VolumeKey { app: app.clone(), name: trash_name(&instance.process), slot: instance.slot };
        let of_slot = self.kept_layers(app).filter(|(deleted, _)| deleted.record.key == key);
        let mut entries: Vec<DeletedVolume> = of_slot.map(|(deleted, _)| deleted.clone()).collect();

        // One report can bring several layers of a slot.
        let id = entries.last().map_or(fx.index, |last| fx.index.max(last.id + 1));
        let record = VolumeRecord {
            key: key.clone(),
            process: instance.process.clone(),
            node: instance.node,
            created_at: layer.kept_at,
            modified: fx.index,
            former_apps: Vec::new(),
        };
        let deleted = DeletedVolume {
            layer: Some(layer.clone()),
            is_protected: layer.files.was_paused,
            ..DeletedVolume::new(record, id, self.now)
        };
        let paths = deleted.listed_paths();
        entries.push(deleted.clone());
        self.insert_into_trash(fx, deleted);

        let files: Vec<_> = entries.iter().flat_map(|deleted| &deleted.layer).map(|it| &it.files).collect();
        for index in superseded(&files) {
            self.remove_from_trash(fx, &entries[index]);
        }

        if layer.files.paths.is_empty() {
            return;
        }
        let text = format!("files outside a volume went to the trash as {key}: {paths}");
        fx.event(EventKind::VolumeChanged, Some(app), instance.name(), text).node = Some(instance.node);
    }
}
