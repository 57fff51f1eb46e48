//! The flow control of one connection, without I/O: bytes in, and bytes for hyper and for the peer out.

use super::stream::Stream;
use crate::http::budget::{Budget, Reservation};
use bytes::Bytes;
use nodectl_base::http2::Role;
use nodectl_base::http2::frame::{
    self, ACK, DATA, GOAWAY, HEADERS, Head, PING, RST_STREAM, SETTINGS, Scanner, WINDOW_UPDATE,
};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

/// Up to this round trip, the initial window fills a gigabit link.
const NEAR: Duration = Duration::from_millis(2);
/// RFC 9113 §6.9.2.
const INITIAL_CONNECTION_WINDOW: i64 = 65_535;
/// SETTINGS_HEADER_TABLE_SIZE = 0.
const NO_HEADER_TABLE: [u8; 6] = [0, 1, 0, 0, 0, 0];
/// Above the largest head that a hop accepts.
const HEADER_BLOCK_BYTES_MAX: usize = 640 << 10;
/// Far above the limits that hyper announces. It ignores streams after its GOAWAY, so those are never closed.
const STREAMS_MAX: usize = 4096;
/// The memory that queues may take beyond their reservation, for trailers and the overhead of frames.
const SLACK_BYTES: usize = 512 << 10;

/// The time that the peer took to acknowledge hyper's SETTINGS.
#[derive(Clone, Copy, Debug)]
enum RoundTrip {
    Unknown,
    Started(Instant),
    Measured(Duration),
}

#[derive(Debug)]
pub struct Flow {
    role: Role,
    incoming: Scanner,
    outgoing: Scanner,
    round_trip: RoundTrip,
    /// The streams on which hyper expects more frames.
    streams: BTreeMap<u32, Stream>,
    last_stream: u32,
    /// The bytes that hyper accepts now on the connection.
    room: i64,
    /// The connection's credit beyond hyper's. Credit cannot be taken back, so later streams reuse it.
    extra: usize,
    /// Credit for the connection that the peer has not been sent yet.
    owed: i64,
    /// Covers the extra credit of all streams.
    reservation: Reservation,
    is_full: bool,
    /// The incomplete frame. `None` until a window has grown: so long, input passes unchanged.
    partial: Option<Vec<u8>>,
    awaits_settings_ack: bool,
    has_goaway: bool,
    is_peer_closed: bool,
    pub to_hyper: VecDeque<Bytes>,
    to_peer: Vec<u8>,
}

impl Flow {
    pub fn new(role: Role, budget: &'static Budget) -> Self {
        Self {
            role,
            incoming: Scanner::new(role == Role::Server),
            outgoing: Scanner::new(role == Role::Client),
            round_trip: RoundTrip::Unknown,
            streams: BTreeMap::new(),
            last_stream: 0,
            room: INITIAL_CONNECTION_WINDOW,
            extra: 0,
            owed: 0,
            reservation: Reservation::empty(budget),
            is_full: false,
            partial: None,
            awaits_settings_ack: false,
            has_goaway: false,
            is_peer_closed: false,
            to_hyper: VecDeque::new(),
            to_peer: Vec::new(),
        }
    }

    /// Takes bytes from the peer. Returns how many of the first go to hyper directly, and not through `to_hyper`.
    ///
    /// # Errors
    /// The peer has broken the protocol.
    pub fn handle_input(&mut self, bytes: &[u8], now: impl Fn() -> Instant) -> io::Result<usize> {
        let mut direct = 0;
        let mut rest = bytes;
        while !rest.is_empty() {
            if self.extra > 0 && self.incoming.is_between_frames() {
                self.partial.get_or_insert_default();
            }

            let before = rest;
            let ended = self.incoming.advance(&mut rest);
            let piece = &before[..before.len() - rest.len()];
            match &mut self.partial {
                None => direct += piece.len(),
                Some(partial) if partial.len() > HEADER_BLOCK_BYTES_MAX => {
                    return Err(violation("the frame size"));
                }
                Some(partial) => {
                    partial.reserve_exact(piece.len());
                    partial.extend_from_slice(piece);
                }
            }

            let Some(head) = ended else { continue };
            self.observe_input(head, &now)?;
            match self.partial.as_mut().map(std::mem::take) {
                None => self.count_direct(head),
                Some(frame) => self.dispatch(head, frame)?,
            }
        }

        self.update_reservation();
        Ok(direct)
    }

    /// Takes the bytes that hyper has written.
    pub fn handle_output(&mut self, mut bytes: &[u8], now: impl Fn() -> Instant) {
        while !bytes.is_empty() {
            let Some(head) = self.outgoing.advance(&mut bytes) else { continue };
            match head.kind() {
                SETTINGS if matches!(self.round_trip, RoundTrip::Unknown) => {
                    self.round_trip = RoundTrip::Started(now())
                }
                HEADERS if self.role == Role::Client => self.open(head),
                RST_STREAM => {
                    self.discard(head.stream());
                    self.update_reservation();
                }
                WINDOW_UPDATE => self.handle_window_update(head, now()),
                // Otherwise hyper's keep-alive would end the connection before a slow reader has the rest.
                PING if self.is_peer_closed && !head.has(ACK) => {
                    self.to_hyper.push_back(frame::encode(PING, ACK, 0, head.ping_payload()).into());
                }
                _ => {}
            }
        }
    }

    /// Takes the end of the input. Returns whether hyper must not see it yet: the peer has finished all its
    /// streams and closed gracefully, but their last frames are still queued.
    pub fn handle_end_of_input(&mut self) -> bool {
        let is_deferred = self.has_goaway
            && !self.streams.is_empty()
            && self.streams.values().all(|stream| stream.has_ended);
        self.is_peer_closed |= is_deferred;
        is_deferred
    }

    /// Whether the end of the input was deferred. The socket must not be used after that.
    pub fn is_peer_closed(&self) -> bool {
        self.is_peer_closed
    }

    /// Whether reading must pause, because the queues hold more than the budget covers. That takes many unread
    /// streams on a connection that has credit left from an earlier one.
    pub fn is_full(&mut self) -> bool {
        if self.is_full {
            // Another connection may have returned some of the budget.
            self.update_reservation();
        }
        self.is_full
    }

    /// Whether the last read may have waited for something other than the socket.
    pub fn is_paused(&self) -> bool {
        self.is_full || self.is_peer_closed
    }

    /// The bytes to write before hyper's next ones, if any. The caller removes those that it has written.
    pub fn pending_output(&mut self) -> Option<&mut Vec<u8>> {
        if !self.outgoing.is_between_frames() {
            return None;
        }
        if self.to_peer.is_empty() && self.owed > 0 {
            let increment = std::mem::take(&mut self.owed).min(i32::MAX.into()) as u32;
            self.to_peer = frame::encode(WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
        }
        Some(&mut self.to_peer).filter(|bytes| !bytes.is_empty())
    }

    fn observe_input(&mut self, head: Head, now: impl Fn() -> Instant) -> io::Result<()> {
        match (head.kind(), self.round_trip) {
            (SETTINGS, RoundTrip::Started(at)) if head.has(ACK) => {
                self.round_trip = RoundTrip::Measured(now() - at)
            }
            (HEADERS, _) if self.streams.len() >= STREAMS_MAX => return Err(violation("the stream limit")),
            (HEADERS, _) if self.role == Role::Server => self.open(head),
            (GOAWAY, _) => self.has_goaway = true,
            _ => {}
        }
        Ok(())
    }

    /// Starts to track the stream of a request, if it is new and a body may arrive on it.
    fn open(&mut self, request: Head) {
        if request.stream() > self.last_stream {
            self.last_stream = request.stream();
            if self.role == Role::Client || !request.ends_stream() {
                self.streams.insert(request.stream(), Stream::new());
            }
        }
    }

    fn count_direct(&mut self, head: Head) {
        self.room -= head.data_bytes();
        if head.ends_stream() {
            self.discard(head.stream());
        } else if let Some(stream) = self.streams.get_mut(&head.stream()) {
            stream.room -= head.data_bytes();
        }
    }

    /// Passes a frame to hyper, queues it or drops it.
    fn dispatch(&mut self, head: Head, frame: Vec<u8>) -> io::Result<()> {
        match (head.kind(), self.streams.get_mut(&head.stream())) {
            _ if head.length() > frame::PAYLOAD_BYTES_MAX => return Err(violation("the frame size")),
            (SETTINGS, _) if head.has(ACK) && self.awaits_settings_ack => self.awaits_settings_ack = false,
            // A client's cancellation must not wait for the app. A server's reset stays behind its response.
            (RST_STREAM, _) if self.role == Role::Server => {
                self.discard(head.stream());
                self.to_hyper.push_back(frame.into());
            }
            (DATA | HEADERS | RST_STREAM, Some(stream)) => {
                if !stream.admits(head) {
                    return Err(violation("a stream's window"));
                }
                stream.push(frame);
                self.to_hyper.extend(stream.pop(&mut self.room).map(Bytes::from));
                if stream.is_finished() {
                    self.discard(head.stream());
                }
            }
            // It was on its way when the stream was reset.
            (DATA, None) => self.owed += head.data_bytes(),
            _ => self.to_hyper.push_back(frame.into()),
        }
        Ok(())
    }

    /// Forgets a stream. hyper never sees its queued data, so the credit for that is returned here.
    fn discard(&mut self, id: u32) {
        let Some(stream) = self.streams.remove(&id) else { return };
        self.owed += stream.queued_data;
        if self.streams.is_empty() && self.role == Role::Server {
            // An emptied map keeps a node, which an idle client should not cost.
            self.streams = BTreeMap::new();
        }
    }

    fn handle_window_update(&mut self, head: Head, now: Instant) {
        let increment = head.window_increment();
        if head.stream() == 0 {
            self.room += i64::from(increment);
        } else if let Some(stream) = self.streams.get_mut(&head.stream()) {
            stream.room += i64::from(increment);
            if let RoundTrip::Measured(round_trip) = self.round_trip
                && round_trip > NEAR
                && !stream.has_ended
            {
                let wanted = stream.handle_read(increment as usize, round_trip, now);
                self.grow(head.stream(), wanted);
            }
        }

        if self.extra > 0 {
            self.release_queued();
        }
    }

    /// Gives a stream up to `wanted` bytes of extra credit, as the budget allows.
    fn grow(&mut self, id: u32, wanted: usize) {
        if wanted == 0 {
            return;
        }

        let lent: usize = self.streams.values().map(|stream| stream.extra).sum();
        self.reservation.resize(self.reservation.bytes().max(lent + wanted));
        let granted = self.reservation.bytes().saturating_sub(lent).min(wanted);
        let Some(stream) = self.streams.get_mut(&id).filter(|_| granted > 0) else { return };
        stream.extra += granted;

        if self.extra == 0 {
            // Trailers wait behind their stream's data, and the heads of other streams overtake them. That is
            // correct only without HPACK's dynamic table. The peer reads this setting before it gets the credit.
            self.to_peer.extend(frame::encode(SETTINGS, 0, 0, &NO_HEADER_TABLE));
            self.awaits_settings_ack = true;
        }
        self.to_peer.extend(frame::encode(WINDOW_UPDATE, 0, id, &(granted as u32).to_be_bytes()));

        let missing = (lent + granted).saturating_sub(self.extra);
        self.extra += missing;
        self.owed += missing as i64;
    }

    /// Passes on the queued frames that hyper has room for. Streams take turns.
    fn release_queued(&mut self) {
        loop {
            let before = self.to_hyper.len();
            for stream in self.streams.values_mut() {
                self.to_hyper.extend(stream.pop(&mut self.room).map(Bytes::from));
            }
            if self.to_hyper.len() == before {
                break;
            }
        }

        self.streams.retain(|_, stream| !stream.is_finished());
        self.update_reservation();
    }

    fn update_reservation(&mut self) {
        if self.extra == 0 {
            return;
        }

        let lent: usize = self.streams.values().map(|stream| stream.extra).sum();
        let queued: usize = self.streams.values().map(|stream| stream.queued_memory).sum();
        self.reservation.resize(lent.max(queued));
        self.is_full = queued > self.reservation.bytes() + SLACK_BYTES;
    }
}

fn violation(limit: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the HTTP/2 peer exceeded {limit}"))
}
