//! Streams images to a client as an archive.

use super::blocking;
use crate::api::public::images::ImageScope;
use crate::api::stream::Reply;
use crate::api::{Api, Fault};
use crate::images::name::ImageName;
use crate::proto::v1;
use std::io::{self, Write};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Chunks read ahead of the client: enough to keep the disk busy.
const CHUNKS_AHEAD: usize = 4;

impl Api {
    pub(super) async fn save_images(&self, request: v1::SaveRequest) -> Result<Reply<v1::SaveChunk>, Fault> {
        let (scope, store) = (ImageScope::of_request(&request.tenant)?, self.image_store()?);
        let state = self.view(false).await?.state;
        let (mut images, mut pins) = (Vec::new(), Vec::new());
        for reference in &request.images {
            let (name, record) = self.find_own_image(&state, &scope, reference)?;
            let name = ImageName::parse(&name).map_err(|error| Fault::Internal(error.to_string()))?;
            pins.push(self.host.fetch_image(&record.digest).await?.pin);
            images.push((name, record.digest.clone()));
        }
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        tokio::spawn(async move {
            let mut writer = ChunkWriter(sender.clone());
            if let Err(fault) = blocking(move || store.export(&images, &mut writer)).await {
                _ = sender.send(Err(fault)).await;
            }
            drop(pins);
        });
        Ok(self.until_stopped(ReceiverStream::new(chunks)))
    }
}

struct ChunkWriter(mpsc::Sender<Result<v1::SaveChunk, Fault>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = v1::SaveChunk { data: bytes::Bytes::copy_from_slice(bytes) };
        self.0.blocking_send(Ok(chunk)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
