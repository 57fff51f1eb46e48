//! The node's control connection to its proxy. Remembers the last table so that it can send deltas.

use super::changed_entries::ChangedEntries;
use super::{convert, descriptors, wire};
use crate::ANSWER_TIMEOUT;
use crate::edge::handle::Published;
use crate::edge::listeners::ListenerSet;
use nodectl_model::ingress::certificate_set::CertificateSet;
use nodectl_model::routes::RoutingTable;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

/// One connection to one proxy.
pub struct Link {
    writer: OwnedWriteHalf,
    pub frames: mpsc::Receiver<io::Result<Option<wire::Body>>>,
    reader: AbortHandle,
    /// The last table sent on this connection, and the base of the next delta. It is a copy, so that the published
    /// table can change in place.
    sent: Option<RoutingTable>,
    sent_listeners: ListenerSet,
    sent_certificates: Option<CertificateSet>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Link {
    /// Takes over a copy of a connected socket; tasks run on the current runtime.
    ///
    /// # Errors
    /// The socket cannot be duplicated or registered with the runtime.
    pub fn open(stream: &std::os::unix::net::UnixStream) -> io::Result<Self> {
        let stream = stream.try_clone()?;
        stream.set_nonblocking(true)?;
        let (mut reader, writer) = UnixStream::from_std(stream)?.into_split();
        // The proxy may not run ahead of the node by more than this many events.
        let (send, frames) = mpsc::channel(64);
        let reader = tokio::spawn(async move { pump(&mut reader, send).await }).abort_handle();
        Ok(Link {
            writer,
            frames,
            reader,
            sent: None,
            sent_listeners: ListenerSet::new(),
            sent_certificates: None,
        })
    }

    pub async fn send(&mut self, body: wire::Body) -> io::Result<()> {
        self.send_with(body, &[]).await
    }

    /// Sends the configuration, with the certificates that have changed since the last one.
    pub async fn send_edge(&mut self, edge: &Published) -> io::Result<()> {
        let frame = edge.to_frame(self.sent_certificates.replace(edge.certificates.clone()).as_ref());
        self.send(wire::Body::Edge(frame)).await
    }

    /// Makes the proxy's added listeners equal to `listeners`.
    pub async fn send_listeners(&mut self, listeners: ListenerSet) -> io::Result<()> {
        for (address, listener) in &listeners {
            if !self.sent_listeners.get(address).is_some_and(|sent| Arc::ptr_eq(sent, listener)) {
                let (body, sockets) = listener.to_frame();
                self.send_with(body, &sockets).await?;
            }
        }
        let addresses = listeners.keys().map(ToString::to_string).collect();
        self.sent_listeners = listeners;
        self.send(wire::Body::KeepListeners(wire::KeepListeners { addresses })).await
    }

    async fn send_with(&mut self, body: wire::Body, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
        match tokio::time::timeout(ANSWER_TIMEOUT, descriptors::write_frame(&mut self.writer, body, sockets))
            .await
        {
            Ok(result) => result,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Returns the frame that brings the proxy to `table`: a delta against the last table, or the whole table the first
    /// time. The caller must send it.
    pub fn table_frame(&mut self, table: &RoutingTable, changed: &ChangedEntries) -> Option<wire::Body> {
        let body = match &mut self.sent {
            Some(sent) if sent.version >= table.version => return None,
            Some(sent) => {
                let delta = changed.difference(sent, table);
                let body = wire::Body::Delta(convert::delta_to_wire(&delta));
                sent.apply(delta).expect("the delta is newer than this table, and was made against it");
                body
            }
            None => {
                self.sent = Some(table.clone());
                wire::Body::Table(convert::table_to_wire(table))
            }
        };
        changed.reset_to(BTreeSet::new());
        Some(body)
    }

    pub async fn send_table_whole(&mut self, table: Option<Arc<RoutingTable>>) -> io::Result<()> {
        let Some(table) = table else { return Ok(()) };
        let body = wire::Body::Table(convert::table_to_wire(&table));
        self.sent = Some(Arc::unwrap_or_clone(table));
        self.send(body).await
    }
}

async fn pump(reader: &mut OwnedReadHalf, frames: mpsc::Sender<io::Result<Option<wire::Body>>>) {
    let mut reader = tokio::io::BufReader::new(reader);
    loop {
        let frame = wire::read(&mut reader).await;
        let last = frame.is_err();
        if frames.send(frame).await.is_err() || last {
            return;
        }
    }
}
