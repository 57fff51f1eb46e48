//! Backs up the cluster itself to the backup store: its state and keys, and the images that it runs.
//! `nodectl_proto::backup::layout` shows the result, which `nodectl cluster restore --from` reads.

use super::backup::{header, write_backup};
use crate::{Api, HostError};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::ids::Digest;
use nodectl_proto::backup::{self, Recipient, layout};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

impl Api {
    /// Makes a snapshot in the store of `job`, whose operation is ignored. An image that no node can supply
    /// is named in the snapshot's `warning`, since the state is worth saving without it.
    pub(crate) async fn back_up_cluster(
        &self,
        job: v1::BackupJob,
        mut labels: BTreeMap<String, String>,
    ) -> Result<v1::StoredSnapshot, BackupJobFailure> {
        let invalid = |message: &str| BackupJobFailure::new(Kind::Invalid, message);
        let view =
            self.store.read().await.map_err(|error| BackupJobFailure::new(Kind::Other, error.to_string()))?;
        let (Some(keys), Some(images)) = (self.server_keys(), self.host.image_store()) else {
            return Err(invalid("a standalone node (`nodectl dev`) backs up only its volumes"));
        };
        let state = view.state.clone();
        let recipient = state.recovery_key.ok_or_else(|| {
            invalid("the cluster has no recovery key: create one with `nodectl backups export --new-key`")
        })?;

        // Beside the images, so that blobs can be linked instead of copied. It is emptied at startup.
        let directory = tempfile::tempdir_in(images.temporary_dir()).map_err(staging_failure)?;
        let (node, now) = (self.own_name(&state), self.store.now());
        let sealed_password = seal_password(&job.password, recipient, header(&state, &node, now));
        let sealed_password = sealed_password.map_err(staging_failure)?;

        let root = directory.path().to_owned();
        let write_state = move || {
            fs::create_dir(root.join(layout::BLOBS_DIRECTORY))?;
            let file = BufWriter::new(File::create_new(root.join(layout::STATE_FILE))?);
            write_backup(file, &view, &keys, recipient, &node, now)?.flush()
        };
        let written = tokio::task::spawn_blocking(write_state).await;
        written.unwrap_or_else(|panic| Err(panic.into())).map_err(staging_failure)?;

        let mut saved = BTreeSet::new();
        let mut gaps = Vec::new();
        let current = current_images(&state);
        let wanted = match job.store.as_ref().filter(|store| !store.holder.is_empty()) {
            // Images would crowd the volumes out of the built-in store's share.
            Some(built_in) => {
                labels.insert(layout::HOLDER_LABEL.to_owned(), built_in.holder.clone());
                BTreeSet::new()
            }
            None => images_to_back_up(&state),
        };
        for image in wanted {
            let Err(error) = self.link_image(&images, &image, directory.path()).await else {
                saved.insert(image);
                continue;
            };
            match current.get(&image) {
                Some(name) => gaps.push(format!("the backup lacks image {name}: {error}")),
                // No deploy replaces such an image, so a gap would fail every backup from now on.
                None => {
                    tracing::warn!(%image, %error, "the cluster's backup lacks an image that is not in use")
                }
            }
        }

        let with = |operation| v1::BackupJob { operation: Some(operation), ..job.clone() };
        let back_up = Operation::BackUpDirectory(v1::BackUpDirectoryJob {
            repository: layout::CLUSTER_REPOSITORY.into(),
            directory: directory.path().to_string_lossy().into_owned(),
            labels,
        });
        let snapshot = self.host.run_backup_job(None, with(back_up)).await?.snapshots.pop();
        let snapshot = snapshot.ok_or_else(|| BackupJobFailure::new(Kind::Other, "no snapshot was made"))?;

        // Written last, so that after a change of the recovery key, the key that opens it opens a state too.
        let file = v1::WriteFileJob { path: layout::PASSWORD_FILE.into(), content: sealed_password.into() };
        self.host.run_backup_job(None, with(Operation::WriteFile(file))).await?;

        let changes = self.store.view().state.stored_image_changes(&snapshot.id, &saved);
        if !changes.is_empty()
            && let Err(error) = self.store.propose("controller", Action::ChangeSettings(changes)).await
        {
            tracing::warn!(%error, "could not record the images of a backup; the nodes keep them until the next");
        }
        Ok(v1::StoredSnapshot { warning: gaps.join("; "), ..snapshot })
    }

    /// Fetches an image to this node, and links its blobs into the backup at `root`.
    async fn link_image(
        &self,
        images: &nodectl_images::Store,
        image: &Digest,
        root: &Path,
    ) -> Result<(), HostError> {
        let fetched = self.host.fetch_image(image).await?;
        let (images, blobs) = (images.clone(), root.join(layout::BLOBS_DIRECTORY));
        let link = move || {
            let _pin = fetched.pin;
            let image = fetched.image;
            let layers = image.layers.iter().map(|layer| &layer.blob);
            for digest in [&image.manifest, &image.config_digest].into_iter().chain(layers) {
                let path = blobs.join(digest.hex());
                if !path.exists() {
                    images.link_blob(digest, &path)?;
                }
            }
            Ok::<(), HostError>(())
        };

        tokio::task::spawn_blocking(link).await.map_err(|error| HostError::Failed(error.to_string()))?
    }
}

fn images_to_back_up(state: &ClusterState) -> BTreeSet<Digest> {
    let bases = state.base_images_to_back_up();
    if !bases.omitted.is_empty() {
        // Not a gap, which would fail every backup.
        tracing::warn!(images = ?bases.omitted, "the cluster's backup omits base images beyond its size limit");
    }

    let mut images = &state.images_missing_from_store() | &bases.included;
    images.extend(current_images(state).into_keys());
    images
}

/// The images of current releases, running instances and stacks, with their names.
fn current_images(state: &ClusterState) -> BTreeMap<Digest, String> {
    let current = state.apps.values().flat_map(|app| state.current_releases(app));
    let running = state.instances().filter_map(|instance| state.release(&instance.app, instance.release));

    let mut images = BTreeMap::new();
    for release in current.chain(running) {
        images.extend(release.all_images().map(|image| (image.clone(), release.image_name.clone())));
    }
    images.extend(state.stack_images().map(|(stack, image)| (image, stack.to_string())));
    images
}

fn seal_password(password: &str, recipient: [u8; 32], header: v1::BackupHeader) -> io::Result<Vec<u8>> {
    let no_keys = v1::BackupKeys::default();
    backup::write(Vec::new(), Recipient(recipient), header, &no_keys, |body| {
        body.write_all(password.as_bytes())
    })
}

fn staging_failure(error: io::Error) -> BackupJobFailure {
    BackupJobFailure::new(Kind::Other, format!("could not write the state to the leader's disk: {error}"))
}
