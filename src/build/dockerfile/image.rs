//! An image under construction: a base image, the layers added to it, and its configuration.

use super::config::Config;
use crate::cache::Entry;
use crate::executor::{Failure, Result};
use crate::layer::{self, Owner, Tree};
use nodectl_images::{Imported, NewLayer, Pin, Platform, Store};
use nodectl_model::ids::Digest;
use nodectl_runtime::rootfs::users;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Clone)]
pub struct Image {
    pub config: Config,
    /// Identifies the file system in cache keys. A step that runs again gets a new id, because its
    /// result may differ.
    pub(super) id: String,
    /// Layer directories, top first.
    pub(super) directories: Vec<PathBuf>,
    /// The build arguments in scope. Derived stages inherit them; the stored image does not.
    pub(super) args: BTreeMap<String, String>,
    history: Vec<Value>,
    base: Vec<nodectl_images::Layer>,
    added: Vec<Arc<Entry>>,
    _pin: Option<Pin>,
}

impl Image {
    pub(super) fn scratch() -> Self {
        Self {
            config: Config::inherit(Value::Null),
            id: String::new(),
            directories: Vec::new(),
            args: BTreeMap::new(),
            history: Vec::new(),
            base: Vec::new(),
            added: Vec::new(),
            _pin: None,
        }
    }

    pub fn load(store: &Store, (digest, pin): (Digest, Pin)) -> Result<Self> {
        let image = store.image(&digest)?;
        let document: Value = serde_json::from_slice(&store.read_blob(&image.config_digest)?)
            .map_err(|error| Failure::of(&error))?;

        // Other tools expect one history item for each layer.
        let history = document["history"].as_array().filter(|history| !history.is_empty()).cloned();
        Ok(Self {
            config: Config::inherit(document["config"].clone()),
            id: digest.to_string(),
            directories: store.unpack(&digest)?,
            history: history.unwrap_or_else(|| vec![json!({}); image.layers.len()]),
            base: image.layers,
            _pin: Some(pin),
            ..Self::scratch()
        })
    }

    /// Records a step and its layer. An empty layer is left out of the image.
    pub(crate) fn record(&mut self, step: &str, layer: Option<Arc<Entry>>) -> Result<()> {
        let mut is_empty = true;
        if let Some(layer) = layer {
            self.id = layer.directory().display().to_string();
            is_empty = std::fs::read_dir(layer.data())?.next().is_none();
            if !is_empty {
                self.directories.insert(0, layer.data());
                self.added.push(layer);
            }
        }

        self.history.push(json!({ "created_by": step, "empty_layer": is_empty }));
        Ok(())
    }

    /// Records a step that has any number of layers.
    pub(super) fn record_all(&mut self, step: &str, mut layers: Vec<Arc<Entry>>) -> Result<()> {
        if layers.len() < 2 {
            return self.record(step, layers.pop());
        }

        // The parts of a `COPY` follow from their keys, also when they are made again.
        let mut ids = blake3::Hasher::new();
        for layer in layers {
            ids.update(layer.key().as_bytes());
            self.record(step, Some(layer))?;
        }
        self.id = ids.finalize().to_string();
        Ok(())
    }

    pub(crate) fn tree(&self) -> Result<Tree> {
        Tree::open(self.directories.clone())
    }

    /// Makes a path absolute, relative to the working directory.
    pub(super) fn absolute(&self, path: &str) -> PathBuf {
        Path::new("/").join(layer::normalize(&Path::new(self.config.text("WorkingDir")).join(path)))
    }

    /// Resolves `user[:group]` in this image. A bare number is both the user and the group.
    pub fn owner(&self, text: &str) -> Result<Owner> {
        let read = |path| self.tree().map_or(Ok(String::new()), |tree| tree.read_text(path));
        let passwd = read("etc/passwd")? + "\nroot:x:0:0";
        let group = read("etc/group")? + "\nroot:x:0:";
        let user = users::resolve(text, &passwd, &group, true).map_err(|error| Failure::of(&error))?;
        Ok((user.uid, text.parse().unwrap_or(user.gid)))
    }

    /// Writes the image to the store. It has no creation time, so a cached build keeps its digest.
    pub fn export(&self, store: &Store) -> Result<Imported> {
        self.export_sharing(store, &[])
    }

    /// The directories of the layers above the base image.
    pub(crate) fn added_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.added.iter().map(|entry| entry.data())
    }

    /// The digests of the layers above the base image, once they are exported.
    pub(crate) fn added_layers(&self) -> Vec<Digest> {
        self.added.iter().filter_map(|entry| Some(exported(entry)?.0)).collect()
    }

    /// As [`Self::export`], with the `earlier` layers of [`Store::extend_sharing`].
    pub(crate) fn export_sharing(&self, store: &Store, earlier: &[Digest]) -> Result<Imported> {
        if self.directories.is_empty() {
            return Err(Failure("the image is empty: add a COPY or RUN instruction".into()));
        }

        let platform = Platform::of_this_machine();
        let mut document = json!({
            "architecture": platform.architecture,
            "os": platform.os,
            "config": self.config.fields,
            "history": self.history,
        });
        if let Some(author) = &self.config.author {
            document["author"] = author.as_str().into();
        }

        let layers = self.added.iter().map(|entry| NewLayer {
            known: exported(entry),
            write: Box::new(|output| layer::write_tar(&entry.data(), output)),
        });
        let imported = store.extend_sharing(&self.base, &layers.collect::<Vec<_>>(), earlier, document)?;
        for (entry, layer) in
            self.added.iter().zip(&store.image(&imported.manifest)?.layers[self.base.len()..])
        {
            entry.record().archive = Some((layer.blob.to_string(), layer.blob_bytes));
        }

        Ok(imported)
    }
}

/// The digest and size of a layer's archive.
fn exported(layer: &Entry) -> Option<(Digest, u64)> {
    let (digest, size_bytes) = layer.record().archive.clone()?;
    Some((Digest::new(&digest).ok()?, size_bytes))
}
