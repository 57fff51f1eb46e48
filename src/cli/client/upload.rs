//! Streams uploads from a reader thread with backpressure. A read error cancels the call, so an
//! archive is never silently truncated.

use crate::output::{Out, shows_progress};
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use nodectl_base::chunks;
use nodectl_project::file_list::KnownFiles;
use std::future::Future;
use std::io::{self, Write};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

/// Large enough that framing costs nothing, far below gRPC's limit of 4 MiB for a message.
const CHUNK: usize = 256 * 1024;

/// Two chunks of read-ahead keep the disk busy; more would only use memory.
const AHEAD: usize = 2;

pub struct Upload {
    pub chunks: ReceiverStream<Bytes>,
    failed: oneshot::Receiver<Failed>,
}

/// The error and the channel's sender, which is kept alive so that the node does not see a clean end.
struct Failed(anyhow::Error, #[allow(dead_code, reason = "held, not read")] mpsc::Sender<Bytes>);

/// Starts a thread that runs `produce` to write the upload.
pub fn spawn_upload(produce: impl FnOnce(&mut dyn Write) -> anyhow::Result<()> + Send + 'static) -> Upload {
    let (sender, receiver) = mpsc::channel(AHEAD);
    let (fail, failed) = oneshot::channel();
    std::thread::spawn(move || {
        let send = |chunk| sender.blocking_send(chunk).map_err(|_| io::ErrorKind::ConnectionAborted.into());
        let mut writer = chunks::Writer::new(CHUNK, send);
        let result = produce(&mut writer).and_then(|()| Ok(writer.flush()?));
        // If the receiver is gone, the call has ended and its own result says why.
        if let Err(error) = result
            && !sender.is_closed()
        {
            _ = fail.send(Failed(error, sender));
        }
    });

    Upload { chunks: ReceiverStream::new(receiver), failed }
}

/// As [`spawn_upload`], for a source. If it `offers_list`, the upload waits for the node's answer, which the caller
/// passes to the returned sender: the hashes of the node's files, or `None` if the node wants a tar archive.
pub fn spawn_source_upload(
    offers_list: bool,
    produce: impl FnOnce(Option<KnownFiles>, &mut dyn Write) -> anyhow::Result<()> + Send + 'static,
) -> (Upload, oneshot::Sender<Option<Bytes>>) {
    let (sender, answer) = oneshot::channel::<Option<Bytes>>();
    let upload = spawn_upload(move |writer| {
        // Without an answer the call has failed, and its own error says why.
        let Ok(known) = (if offers_list { answer.blocking_recv() } else { Ok(None) }) else { return Ok(()) };
        produce(known.map(|hashes| KnownFiles::decode(&hashes)), writer)
    });
    (upload, sender)
}

impl Upload {
    /// Splits off the chunks, for the request; [`UploadTask::drive`] then runs the call.
    pub fn split(self) -> (ReceiverStream<Bytes>, UploadTask) {
        (self.chunks, UploadTask { failed: self.failed })
    }
}

pub struct UploadTask {
    failed: oneshot::Receiver<Failed>,
}

impl UploadTask {
    /// Runs the call that consumes the chunks.
    ///
    /// # Errors
    /// The call failed, or reading failed. A read error drops the call, which cancels it.
    pub async fn drive<T>(self, call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        tokio::select! {
            result = call => result,
            Ok(Failed(error, _open)) = self.failed => Err(error),
        }
    }
}

/// A progress bar on standard error that shows the bytes sent and the node's current stage.
#[derive(Clone)]
pub struct TransferBar(ProgressBar);

impl TransferBar {
    /// `total_bytes` is `None` if the size is unknown, as for standard input.
    pub fn new(out: &Out, total_bytes: Option<u64>) -> Self {
        if !shows_progress(out) {
            return Self(ProgressBar::hidden());
        }

        let template = match total_bytes {
            Some(_) => "{msg} {bar:30} {decimal_bytes}/{decimal_total_bytes} {decimal_bytes_per_sec}",
            None => "{msg} {spinner} {decimal_bytes} {decimal_bytes_per_sec}",
        };
        let bar = total_bytes.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
        bar.set_style(ProgressStyle::with_template(template).expect("the template is constant and good"));
        bar.set_message("sending");
        bar.enable_steady_tick(std::time::Duration::from_millis(100));

        Self(bar)
    }

    pub fn sent(&self, bytes: usize) {
        self.0.inc(bytes as u64);
    }

    pub fn set_position(&self, bytes: u64) {
        self.0.set_position(bytes);
    }

    /// Shows the node's current stage: `receiving`, `verifying`, `unpacking`.
    pub fn stage(&self, stage: &str) {
        let message = if stage == "receiving" { "sending" } else { stage };
        self.0.set_message(message.to_owned());
    }

    /// Prints a line above the bar, also if the bar is hidden.
    pub fn note(&self, text: &str) {
        self.0.suspend(|| _ = writeln!(std::io::stderr(), "{}", crate::output::plain(text)));
    }

    pub fn clear(&self) {
        self.0.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::StreamExt;

    #[tokio::test]
    async fn upload_delivers_all_bytes_then_ends() {
        let data: Vec<u8> = (0..CHUNK * 2 + 5).map(|n| n as u8).collect();
        let expected = data.clone();
        let (chunks, sending) = spawn_upload(move |writer| Ok(writer.write_all(&data)?)).split();
        let got = sending.drive(async { Ok(chunks.collect::<Vec<_>>().await) }).await.expect("no error");
        assert_eq!(got.concat(), expected);
    }

    #[tokio::test]
    async fn read_error_cancels_the_upload_before_eof() {
        let produce = |writer: &mut dyn Write| {
            writer.write_all(b"half")?;
            anyhow::bail!("the disk is gone")
        };
        let (mut chunks, sending) = spawn_upload(produce).split();
        let call = async {
            while chunks.next().await.is_some() {}
            Ok("the call saw an end")
        };
        assert_eq!(sending.drive(call).await.expect_err("an error").to_string(), "the disk is gone");
    }
}
