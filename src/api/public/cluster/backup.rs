//! Streams an encrypted backup of the latest quorum-confirmed state and this server's keys.

use super::backup_volumes;
use crate::stream::Reply as Pieces;
use crate::{Api, Fault, View};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use nodectl_controller::keys::to_wire;
use nodectl_images::registry::catalog;
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::time::Timestamp;
use nodectl_pki::ServerKeys;
use nodectl_proto::backup::{self, Recipient, pipe, sections};
use nodectl_proto::v1;
use nodectl_raft::write_view;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use tonic::Status;

/// Writes a backup of `view`, sealed to `to`.
///
/// # Errors
/// Writing to `out` failed.
pub fn write_backup<W: Write>(
    out: W,
    view: &View,
    keys: &ServerKeys,
    to: [u8; 32],
    node: &str,
    at: Timestamp,
) -> io::Result<W> {
    backup::write(out, Recipient(to), header(&view.state, node, at), &to_wire(keys), |mut body| {
        write_view(&mut body, view)
    })
}

pub(super) fn header(state: &ClusterState, node: &str, at: Timestamp) -> v1::BackupHeader {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    v1::BackupHeader {
        cluster_id: format!("{:032x}", state.cluster_id),
        made_at_ms: at.unix_ms,
        version: env!("CARGO_PKG_VERSION").into(),
        made_by_node: node.into(),
        index: state.index,
        incarnation: state.incarnation,
        nodes: count(state.nodes.len()),
        apps: count(state.apps.len()),
        ..Default::default()
    }
}

/// For an export and for the store's backup of the cluster alike.
pub(crate) fn describe_omitted_artifact(name: &str) -> String {
    format!("the backup lacks {name}, which is no image: push it again after a restore")
}

impl Api {
    pub(crate) async fn make_backup(
        &self,
        request: v1::BackupRequest,
    ) -> Result<Pieces<v1::BackupPiece>, Fault> {
        let view = self.view(false).await?;
        let keys = self.server_keys().ok_or_else(alone)?;
        let to = view.state.recovery_key.ok_or_else(|| {
            Fault::Conflict(
                "this cluster has no recovery key to encrypt a backup with: create one \
                 with `nodectl backups export --new-key`"
                    .into(),
            )
        })?;

        let (node, at) = (self.own_name(&view.state), self.store.now());
        let with_images = !request.without_images;
        let with_volumes = !request.without_volumes;
        if with_volumes && !request.skip_missing {
            backup_volumes::check_reachable(&view.state)?;
        }

        let api = self.clone();
        let (report_sender, report) = tokio::sync::oneshot::channel();
        let pieces = pipe::produce(move |out| {
            if !with_images && !with_volumes {
                return write_backup(out, &view, &keys, to, &node, at).map(drop);
            }

            let header = v1::BackupHeader { with_images, with_volumes, ..header(&view.state, &node, at) };
            let body = |body: &mut dyn Write| {
                sections::write(body, sections::STATE, |mut section| write_view(&mut section, &view))?;
                let mut report = None;
                if with_volumes {
                    report = Some(api.write_volumes(body, &view.state, request.skip_missing)?);
                }
                if with_images {
                    api.write_images(body, &view.state)?;
                    for name in catalog::artifacts(&view.state) {
                        let report = report.get_or_insert_default();
                        report.warnings.push(describe_omitted_artifact(&name));
                        report.missing.push(name);
                    }
                }
                if let Some(report) = report {
                    let _ = report_sender.send(report);
                }
                Ok(())
            };

            backup::write(out, Recipient(to), header, &to_wire(&keys), body).map(drop)
        });

        let pieces =
            pieces.map_err(|error| Status::failed_precondition(format!("the backup failed: {error}")));
        let last = stream::once(report).filter_map(|report| {
            std::future::ready(
                report.ok().map(|report| Ok(v1::BackupPiece { data: Bytes::new(), report: Some(report) })),
            )
        });
        Ok(pieces.map_ok(|data| v1::BackupPiece { data, report: None }).chain(last).boxed())
    }

    /// Writes the named images and those of stacks, current releases and running instances. Blocks the
    /// calling thread.
    fn write_images(&self, body: &mut dyn Write, state: &ClusterState) -> io::Result<()> {
        let current = state.apps.values().flat_map(|app| state.current_releases(app));
        let running = state.instances().filter_map(|instance| state.release(&instance.app, instance.release));
        let stacks = Vec::from_iter(state.stack_images().map(|(stack, image)| (image, stack.to_string())));
        let mut images: BTreeMap<&_, &String> = stacks.iter().map(|(image, name)| (image, name)).collect();
        for release in current.chain(running) {
            images.extend(release.all_images().map(|image| (image, &release.image_name)));
        }
        for ((_, name), record) in &state.images {
            images.extend(record.all_images().map(|image| (image, name)));
        }

        let mut written = BTreeSet::new();
        for (image, name) in images {
            let blobs = tokio::runtime::Handle::current().block_on(self.host.image_blobs(image));
            for (digest, content) in blobs.map_err(|error| {
                io::Error::other(format!("image {name}: {error}; --with-images=false leaves out all images"))
            })? {
                if written.insert(digest.clone()) {
                    let mut content = pipe::Reader::new(content);
                    sections::write(body, digest.as_str(), |section| {
                        io::copy(&mut content, section).map(drop)
                    })?;
                }
            }
        }

        Ok(())
    }

    pub(crate) async fn change_recovery_key(
        &self,
        request: v1::SetRecoveryKeyRequest,
    ) -> Result<v1::SetRecoveryKeyReply, Fault> {
        if self.gatekeeper.is_none() {
            return Err(alone());
        }
        let key = <[u8; 32]>::try_from(&request.key[..]);
        let key = key.map_err(|_| Fault::Invalid("the public recovery key must be 32 bytes".into()))?;
        let before = self.view(false).await?.state.recovery_key;
        self.store.propose(&self.by(), Action::SetRecoveryKey { key }).await?;
        Ok(v1::SetRecoveryKeyReply { replaced: before.is_some_and(|before| before != key) })
    }
}

fn alone() -> Fault {
    Fault::Conflict(
        "a standalone node (`nodectl dev`) does not support backups: stop it and copy its \
         data directory, or create a cluster with `nodectl init`"
            .into(),
    )
}
