//! HTTP/1.1 to an app on this node, or to an outside service. A [`Connection`] is driven by the task of the request that uses it.
//!
//! ```text
//! request.rs ──► socket ──► response.rs (head) ──► decoder.rs (body) ──► the backend's pool
//! ```
//! hyper's client needs a task for each connection, three channels for each request and its own copy of the
//! headers. Only an upload that outlasts the response head gets a task here, because it must go on while a
//! slow client holds up the response.

mod decoder;
pub mod fuzz;
mod request;
mod response;
mod reuse;

use super::exchange::{UpstreamRequest, in_time};
use super::socket::Socket;
use crate::http::body::{Cut, Upload};
use crate::tick;
use bytes::{Bytes, BytesMut};
use decoder::Decoder;
use futures_util::future::{self, Either, FutureExt, LocalBoxFuture};
use http::header::CONTENT_LENGTH;
use http::response::Parts;
use http::{Method, StatusCode};
use http_body::{Frame, SizeHint};
use request::UploadError;
use response::HeadParser;
use reuse::{Leftovers, Screening};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::task::AbortOnDropHandle;

/// Reads start small, which suits most responses, and double while the app fills them.
const MIN_READ_BYTES: usize = 8 * 1024;
const MAX_READ_BYTES: usize = 256 * 1024;
/// A body of known length starts with reads of that length, up to this.
const FIRST_BODY_READ_BYTES_MAX: u64 = 64 * 1024;
/// After a complete response, the rest of its request is sent until it stalls for this long.
const UPLOAD_STALL: Duration = Duration::from_secs(60);
/// An error page follows its head at once. The limit only bounds the delay if its end cannot be seen.
const ERROR_PAGE_WAIT: Duration = Duration::from_millis(250);

/// The reason that an exchange with an app failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("connection error")]
    Io(#[from] io::Error),
    #[error("connection closed before message completed")]
    Closed,
    #[error("the response is not HTTP/1 (an HTTP/2 app needs protocol = \"h2c\" on its route)")]
    NotHttp1,
    #[error("invalid response: {0}")]
    Invalid(&'static str),
    #[error(
        "the app seems to have left the body of an earlier request unread (set reuse_connections = false on its route)"
    )]
    Leftovers,
    #[error("could not read the request body")]
    Upload(#[source] Box<Cut>),
}

/// A connection to an app, used for one request at a time. Once [`Self::send`] has returned, it is the body
/// of the response.
#[derive(Debug)]
pub struct Connection {
    socket: Socket,
    output: Vec<u8>,
    input: BytesMut,
    read_bytes: usize,
    decoder: Decoder,
    /// The app allows another request after the current one.
    is_kept_alive: bool,
    /// Nothing in the current exchange rules out another request.
    is_reusable: bool,
    leftovers: Leftovers,
    late_upload: Option<LateUpload>,
}

/// The part of a request body that was unsent when the response began.
#[derive(Debug)]
struct LateUpload {
    task: AbortOnDropHandle<Result<(), UploadError>>,
    upload: Rc<Upload>,
}

impl Connection {
    /// Boxed, because it moves with each request and response.
    pub fn new(socket: Socket) -> Box<Self> {
        Box::new(Self {
            socket,
            output: Vec::new(),
            input: BytesMut::new(),
            read_bytes: MIN_READ_BYTES,
            decoder: Decoder::Done,
            is_kept_alive: false,
            is_reusable: false,
            leftovers: Leftovers::None,
            late_upload: None,
        })
    }

    /// Whether an idle connection is still usable: the app has neither closed it nor sent anything.
    pub fn is_open(&self) -> bool {
        self.socket.is_silent()
    }

    /// Whether the app may still send a body for its last response, which would spoil the next one.
    pub fn may_receive_late_body(&self) -> bool {
        self.leftovers == Leftovers::ResponseBody
    }

    /// Sends a request, and returns the head of its final response.
    ///
    /// # Errors
    /// There is no valid response head, or the client's request body failed.
    ///
    /// # Cancel safety
    /// The connection must be dropped after a cancellation or an error.
    pub async fn send(&mut self, request: &UpstreamRequest) -> Result<Parts, Error> {
        self.output.clear();
        request::encode_head(request, &mut self.output);
        if let Some(upload) = &request.upload {
            return Box::pin(self.send_with_body(request, upload)).await;
        }

        // An app may respond (431, say) and close before it has read the request, so after a failed write
        // the read decides how the exchange ends.
        self.is_reusable =
            self.socket.write_all(&self.output).await.is_ok() && self.socket.flush().await.is_ok();
        let parts = self.read_head(request).await?;
        if let Decoder::Length(body_bytes) = self.decoder {
            self.await_body(body_bytes).await;
        }
        Ok(parts)
    }

    /// Many servers write the head and the body apart. Waiting a moment for a body that is announced lets both reach
    /// the client in one packet.
    async fn await_body(&mut self, body_bytes: u64) {
        self.read_bytes =
            self.read_bytes.max(body_bytes.min(FIRST_BODY_READ_BYTES_MAX).next_power_of_two() as usize);
        if self.input.is_empty() {
            // After a failure, the next read finds the end of the stream.
            let _ = future::select(poll_fn(|cx| self.poll_read(cx)), tick::next()).await;
        }
    }

    async fn send_with_body(
        &mut self,
        request: &UpstreamRequest,
        upload: &Rc<Upload>,
    ) -> Result<Parts, Error> {
        let head = std::mem::take(&mut self.output);
        let writing = request::write_with_body(self.socket.clone(), head, request).boxed_local();

        let (parts, unfinished) = match future::select(writing, pin!(self.read_head(request))).await {
            Either::Left((Ok(()), reading)) => (reading.await?, None),
            Either::Left((Err(UploadError::Body(cut)), _)) => return Err(Error::Upload(Box::new(cut))),
            Either::Left((refused, reading)) => (reading.await?, Some(future::ready(refused).boxed_local())),
            Either::Right((parts, writing)) => (parts?, Some(writing)),
        };

        self.is_reusable = unfinished.is_none()
            && reuse::is_probably_read(&request.method, upload.bytes_read(), parts.status);
        self.leftovers = Leftovers::RequestBody;
        self.late_upload = unfinished.map(|writing| LateUpload::spawn(writing, Rc::clone(upload)));
        Ok(parts)
    }

    async fn read_head(&mut self, request: &UpstreamRequest) -> Result<Parts, Error> {
        let mut parser = HeadParser::default();
        let parts = loop {
            if poll_fn(|cx| self.poll_read(cx)).await? == 0 {
                return Err(Error::Closed);
            }
            if let Some(head) = parser.parse(&mut self.input, &request.method)? {
                (self.decoder, self.is_kept_alive) = (head.decoder, head.is_kept_alive);
                break head.parts;
            }
        };

        let status = parts.status;
        if self.leftovers == Leftovers::RequestBody
            && status >= StatusCode::BAD_REQUEST
            && Box::pin(self.is_response_to_leftovers(request, status)).await
        {
            return Err(Error::Leftovers);
        }

        let omits_body = self.is_end_stream()
            && (request.method == Method::HEAD
                || parts.headers.get(CONTENT_LENGTH).is_some_and(|it| it != "0"));
        self.leftovers = if omits_body { Leftovers::ResponseBody } else { Leftovers::None };
        self.is_kept_alive &= !request.settings.forbids_reuse;
        Ok(parts)
    }

    async fn is_response_to_leftovers(&mut self, request: &UpstreamRequest, status: StatusCode) -> bool {
        let screening = reuse::screen(status, self.is_kept_alive, request.is_repeatable());
        if screening != Screening::InspectPage {
            return screening == Screening::Discard;
        }

        // The page stays in the buffer, from which it is forwarded if it is harmless.
        let page_bytes = self.decoder.bytes_left().unwrap_or(u64::MAX).min(MIN_READ_BYTES as u64);
        let read_page = async {
            while (self.input.len() as u64) < page_bytes {
                let Ok(1..) = poll_fn(|cx| self.poll_read(cx)).await else { break };
            }
        };
        let _ = tokio::time::timeout(ERROR_PAGE_WAIT, read_page).await;
        reuse::quotes_request_line(&self.input)
    }

    /// Returns the next frame of the response body.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.input)? {
                return Poll::Ready(Some(Ok(frame)));
            }
            if self.is_end_stream() {
                return Poll::Ready(None);
            }

            self.check_upload(cx)?;
            if ready!(self.poll_read(cx))? == 0 {
                self.decoder.end_of_input()?;
            }
        }
    }

    pub fn is_end_stream(&self) -> bool {
        self.decoder == Decoder::Done
    }

    pub fn size_hint(&self) -> SizeHint {
        self.decoder.bytes_left().map_or_else(SizeHint::default, SizeHint::with_exact)
    }

    /// Ends the exchange, and returns the connection if it can carry another.
    pub fn finish(mut self: Box<Self>) -> Option<Box<Self>> {
        if !self.is_end_stream() || !self.is_kept_alive {
            return None;
        }
        if let Some(late) = self.late_upload.take() {
            late.finish_in_background();
        }

        // An idle connection keeps only small buffers.
        let is_reusable = self.is_reusable && self.input.is_empty();
        if self.read_bytes > MIN_READ_BYTES {
            self.input = BytesMut::new();
        }
        if self.output.capacity() > MIN_READ_BYTES {
            self.output = Vec::new();
        }
        is_reusable.then_some(self)
    }

    /// Returns the byte stream that follows a 101 response.
    pub fn into_tunnel(self) -> impl AsyncRead + AsyncWrite + Unpin {
        let early = io::Cursor::new(self.input.to_vec());
        tokio::io::join(early.chain(self.socket.clone()), self.socket)
    }

    /// Fails if the request body has failed, since the app would wait for its end forever.
    fn check_upload(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        let Some(late) = &mut self.late_upload else { return Ok(()) };
        let Poll::Ready(result) = Pin::new(&mut late.task).poll(cx) else { return Ok(()) };

        self.late_upload = None;
        match result {
            Ok(Err(UploadError::Body(cut))) => Err(Error::Upload(Box::new(cut))),
            _ => Ok(()),
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // Frames that wait for a slow client share the buffer. Small ones must not each hold a new one.
        let spare = self.input.capacity() - self.input.len();
        if !self.input.try_reclaim(self.read_bytes) && spare < self.read_bytes / 2 {
            self.input.reserve(self.read_bytes);
        }

        let length = ready!(tokio_util::io::poll_read_buf(Pin::new(&mut self.socket), cx, &mut self.input))?;
        if length >= self.read_bytes {
            self.read_bytes = (self.read_bytes * 2).min(MAX_READ_BYTES);
        } else if length < self.read_bytes / 4 {
            self.read_bytes = (self.read_bytes / 2).max(MIN_READ_BYTES);
        }
        Poll::Ready(Ok(length))
    }
}

impl LateUpload {
    fn spawn(writing: LocalBoxFuture<'static, Result<(), UploadError>>, upload: Rc<Upload>) -> Self {
        let task = tokio::task::spawn_local(async move {
            let mut result = writing.await;
            // Many clients read the response only after they have written the whole request.
            if let Err(UploadError::Refused(rest)) = &mut result {
                request::discard(rest).await;
            }
            result
        });
        Self { task: AbortOnDropHandle::new(task), upload }
    }

    fn finish_in_background(self) {
        let Self { task, upload } = self;
        if !task.is_finished() {
            tokio::task::spawn_local(async move { in_time(pin!(task), UPLOAD_STALL, Some(&upload)).await });
        }
    }
}
