//! Streams images to a client as an archive.

use super::blocking;
use crate::public::images::ImageScope;
use crate::stream::Reply;
use crate::{Api, Fault};
use nodectl_base::background;
use nodectl_base::chunks;
use nodectl_base::fair_queue::TRANSFERS;
use nodectl_images::name::ImageName;
use nodectl_proto::v1;
use std::io::{self, Write};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Far below gRPC's limit of 4 MiB for a message.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks read ahead of the client: enough to keep the disk busy.
const CHUNKS_AHEAD: usize = 4;

impl Api {
    pub(super) async fn save_images(&self, request: v1::SaveRequest) -> Result<Reply<v1::SaveChunk>, Fault> {
        let (scope, store) = (ImageScope::of_request(&request.tenant)?, self.image_store()?);
        let state = self.view(false).await?.state;
        let (mut images, mut pins) = (Vec::new(), Vec::new());
        for reference in &request.images {
            // A later build takes the name of an image that a release still runs.
            let release = scope.release_of_digest(&state, reference.rsplit('@').next().unwrap_or(reference));
            let (name, record) = match (self.find_own_image(&state, &scope, reference), release) {
                (Err(_), Some(release)) => self.image_of_release(release).await?,
                (named, _) => named?,
            };
            self.restore_named_image(&scope, &name, &record).await?;
            if !scope.may_read(&state, &name, &record, &self.host.image(&record.digest).await?.labels) {
                return Err(Fault::Denied(format!(
                    "saving {name} needs the role deployer for its app, because it was built from source, and may hold \
                     secrets; a push token with --role viewer can pull it"
                )));
            }

            let name = ImageName::parse(&name).map_err(|error| Fault::Internal(error.to_string()))?;
            pins.push(self.host.fetch_image(&record.digest).await?.pin);
            images.push((name, record.digest.clone()));
        }

        let slot = TRANSFERS.acquire((&scope.tenant).into()).await;
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        background::spawn(async move {
            let client = sender.clone();
            let mut writer = chunks::Writer::new(CHUNK_BYTES, move |data| {
                client.blocking_send(Ok(v1::SaveChunk { data })).map_err(|_| io::ErrorKind::BrokenPipe.into())
            });
            // The flush fails only if the client has gone.
            let export = move || store.export(&images, &mut writer).map(|()| _ = writer.flush());
            if let Err(fault) = blocking(export).await {
                _ = sender.send(Err(fault)).await;
            }
            drop((pins, slot));
        });

        Ok(self.until_stopped(ReceiverStream::new(receiver)))
    }
}
