//! Copies volumes and images out of and into this node's data directory, for `nodectl volume` and for backups
//! that include them.

use crate::setup::restore::{keep_one_valkey_member, start_on_base_backup};
use anyhow::Context;
use nodectl_api::HostError;
use nodectl_base::fair_queue::TRANSFERS;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::layer_files::is_trash_name;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord, missing_message};
use nodectl_model::ids::{Digest, NodeId};
use nodectl_proto::backup::pipe::{self, Chunks};
use nodectl_proto::backup::{archive, sections};
use nodectl_runtime::layers::LayerTrash;
use nodectl_runtime::volumes::{Presence, Volumes};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

const READ_BYTES: usize = 256 << 10;

/// The directory with a volume's files; `None` if it never held data, and [`HostError::NotFound`] if it has
/// lost them.
pub(crate) fn locate_volume(
    volumes: &Volumes,
    record: &VolumeRecord,
) -> Result<Option<std::path::PathBuf>, HostError> {
    if is_trash_name(&record.key.name) {
        let files = LayerTrash::files(volumes.data_dir(), record.created_at);
        let gone =
            || HostError::NotFound(format!("{} was deleted, because its node ran low on space", record.key));
        return files.exists().then_some(Some(files)).ok_or_else(gone);
    }

    match volumes.presence(record) {
        Ok(Presence::Present(content)) => Ok(Some(content)),
        Ok(Presence::New) => Ok(None),
        Ok(Presence::Missing | Presence::Unrecorded) => {
            Err(HostError::NotFound(missing_message(&record.key)))
        }
        Err(error) => Err(HostError::Failed(format!("could not read volume {}: {error}", record.key))),
    }
}

pub(crate) fn open_volume(volumes: &Volumes, record: &VolumeRecord) -> Result<File, HostError> {
    let key = &record.key;
    let opened = match locate_volume(volumes, record)? {
        Some(files) if is_trash_name(&key.name) => File::open(files).map(Some),
        _ => volumes.open_content(record),
    };
    let content =
        opened.map_err(|error| HostError::Failed(format!("could not open volume {key}: {error}")))?;
    content.ok_or_else(|| {
        HostError::NotFound(format!(
            "volume {key} has no data: it is missing from its node's disk, or was never mounted"
        ))
    })
}

pub(crate) fn export_volume(volumes: &Volumes, record: &VolumeRecord) -> Result<Chunks, HostError> {
    let content = open_volume(volumes, record)?;
    let owner = (&record.key.app.tenant).into();
    let start = async move {
        let slot = TRANSFERS.acquire(owner).await;
        pipe::produce(move |out| {
            let _slot = slot;
            archive::pack(&content, out).map(drop)
        })
    };
    Ok(Box::pin(futures_util::FutureExt::flatten_stream(start)))
}

pub(crate) async fn stage_volume(
    volumes: Volumes,
    record: VolumeRecord,
    tar: Chunks,
) -> Result<(), HostError> {
    let key = record.key.clone();
    let _receiving = volumes.begin_receiving();
    let _slot = TRANSFERS.acquire((&key.app.tenant).into()).await;
    let stage = move || {
        let reserve = volumes.transfer_reserve()?;
        volumes.stage(&record, |dir| {
            nodectl_images::tree::unpack_within(pipe::Reader::new(tar), dir, &reserve)
        })?;
        volumes.expect_data(&record)
    };
    let staged = tokio::task::spawn_blocking(stage).await.unwrap_or_else(|panic| Err(panic.into()));
    staged.map_err(|error| {
        HostError::Unable(format!("could not copy volume {key}, so it is unchanged: {error}"))
    })
}

pub(crate) fn check_space(volumes: &Volumes, bytes: u64, files: u64) -> Result<(), HostError> {
    let checked = volumes.transfer_reserve().and_then(|reserve| reserve.check(bytes, files));
    checked.map_err(|error| match error.kind() {
        io::ErrorKind::StorageFull => HostError::Exhausted(error.to_string()),
        _ => HostError::Failed(format!("could not measure the free disk space: {error}")),
    })
}

pub(crate) async fn discard_staged(volumes: Volumes, record: &VolumeRecord) -> Result<(), HostError> {
    let copy = record.clone();
    let swept = tokio::task::spawn_blocking(move || volumes.discard_staged(&copy)).await;
    swept.unwrap_or_else(|panic| Err(panic.into())).map_err(|error| {
        HostError::Failed(format!("could not delete the copy of volume {}: {error}", record.key))
    })
}

/// The blobs of an image in `store`, which stays pinned until all are read or dropped.
pub(crate) fn export_image(
    store: &nodectl_images::Store,
    fetched: &nodectl_images::Fetched,
) -> Vec<(Digest, Chunks)> {
    let image = &fetched.image;
    let content = |digest: Digest| {
        let (store, pin) = (store.clone(), fetched.pin.clone());
        pipe::produce(move |out| {
            let _pin = pin;
            let mut blob = store.read_blob_from(&digest, 0).map_err(io::Error::other)?;
            loop {
                match blob.next(READ_BYTES).map_err(io::Error::other)? {
                    bytes if bytes.is_empty() => return Ok(()),
                    bytes => out.write_all(&bytes)?,
                }
            }
        })
    };

    let digests = [&image.manifest, &image.config_digest]
        .into_iter()
        .chain(image.layers.iter().map(|layer| &layer.blob));
    digests.map(|digest| (digest.clone(), content(digest.clone()))).collect()
}

/// Reads the sections that follow a backup's state into the data directory of `node`, and assigns the
/// restored volumes to it. The others are stranded, so that no app starts on an empty one.
pub(crate) fn restore_sections(
    mut from: sections::Reader<impl Read>,
    state: &mut ClusterState,
    data_dir: &Path,
    node: NodeId,
) -> anyhow::Result<()> {
    let volumes = Volumes::new(data_dir, node);
    let blobs = tempfile::tempdir_in(data_dir)?;
    while let Some(name) = from.next_section()? {
        if let Ok(digest) = Digest::new(&name) {
            io::copy(&mut from, &mut File::create(blobs.path().join(digest.hex()))?)?;
            continue;
        }

        let find = |section_of: fn(&str, VolumeKey) -> String| {
            let mut records = state.volumes.values();
            records.find(|it| section_of(it.key.app.tenant.as_str(), it.key.clone()) == name).cloned()
        };
        let restored = match (find(sections::volume_name), find(sections::base_backup_name)) {
            (Some(record), _) => VolumeRecord { node, ..VolumeRecord::clone(&record) },
            (None, Some(primary)) => start_on_base_backup(state, &primary, node)?,
            (None, None) => anyhow::bail!("the backup has the unknown section {name:?}"),
        };
        volumes
            .stage(&restored, |dir| nodectl_images::tree::unpack(&mut from, dir))
            .with_context(|| format!("could not unpack volume {}", restored.key))?;
        state.volumes.insert(restored.key.clone(), Arc::new(restored));
    }
    let warnings = keep_one_valkey_member(state, |state, database| {
        let restored = state.volumes_of(&database.key).filter(|record| record.node == node);
        let primary = database.roles.primary.map(|primary| primary.slot);
        restored.map(|record| record.key.slot).max_by_key(|slot| Some(*slot) == primary)
    })?;
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    state.volumes_on(node).try_for_each(|record| volumes.expect_data(record))?;

    let store = nodectl_images::Store::open(&data_dir.join("images"))?;
    for image in state.needed_images() {
        import_image(&store, &image, blobs.path())?;
    }

    Ok(())
}

/// Imports an image from a backup's blobs, each named by its hex digest. Skips one that has no manifest there.
pub(crate) fn import_image(
    store: &nodectl_images::Store,
    image: &Digest,
    blobs: &Path,
) -> Result<(), nodectl_images::Error> {
    if blobs.join(image.hex()).exists() {
        store.fetch_from_directory(image, blobs)?;
    }
    Ok(())
}
