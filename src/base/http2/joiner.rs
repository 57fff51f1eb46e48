//! Pads and joins the small frames of one connection, without I/O. Validation is left to hyper.

use super::Role;
use super::frame::{
    self, ACK, DATA, HEADER_BYTES, HEADERS, Head, PADDED, PAYLOAD_BYTES_MAX, RST_STREAM, SETTINGS, Scanner,
    WINDOW_UPDATE,
};
use super::window::{self, Window};
use bytes::BytesMut;
use std::collections::BTreeMap;
use std::io::IoSlice;

/// h2 limits the frames with less data than this. It is also the most padding that a frame can have.
const SMALL_BYTES: usize = 256;
/// RFC 9113 §3.4.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// RFC 9113 §6.9.2.
const INITIAL_CONNECTION_WINDOW: u32 = 65_535;
/// The identifier of SETTINGS_INITIAL_WINDOW_SIZE.
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// Far above the limits that hyper announces. It ignores streams after its GOAWAY, so those are never closed.
const STREAMS_MAX: usize = 4096;

#[derive(Debug)]
pub struct Joiner {
    role: Role,
    /// The part of the client's preface that has not arrived yet.
    preface: &'static [u8],
    is_http1: bool,
    incoming: Scanner,
    outgoing: Scanner,
    /// The first bytes of a frame whose header is incomplete.
    split_header: Vec<u8>,
    /// The incomplete frame, if its data is to be joined.
    collected: Option<Vec<u8>>,
    /// The headroom in hyper's SETTINGS. It applies once the peer has acknowledged them.
    announced_headroom: usize,
    stream_headroom: usize,
    /// `None` until hyper's first WINDOW_UPDATE, which gives the connection's window its size.
    connection_headroom: Option<usize>,
    connection: Window,
    /// The streams on which hyper expects more data.
    streams: BTreeMap<u32, Window>,
    last_stream: u32,
    /// Each stream's joined data, which fits into one frame.
    held: BTreeMap<u32, Vec<u8>>,
    /// The streams whose held data or window has changed since `release_changed`.
    changed: Vec<u32>,
    pub to_hyper: BytesMut,
}

impl Joiner {
    pub fn new(role: Role) -> Self {
        Self {
            role,
            preface: if role == Role::Server { PREFACE } else { b"" },
            is_http1: false,
            incoming: Scanner::new(role == Role::Server),
            outgoing: Scanner::new(role == Role::Client),
            split_header: Vec::new(),
            collected: None,
            announced_headroom: 0,
            stream_headroom: 0,
            connection_headroom: None,
            connection: Window::default(),
            streams: BTreeMap::new(),
            last_stream: 0,
            held: BTreeMap::new(),
            changed: Vec::new(),
            to_hyper: BytesMut::new(),
        }
    }

    /// Takes bytes from the peer. Returns how many of the first go to hyper directly, before `to_hyper`.
    pub fn handle_input(&mut self, bytes: &[u8]) -> usize {
        let (expected, rest) = self.preface.split_at(self.preface.len().min(bytes.len()));
        self.is_http1 |= !bytes.starts_with(expected);
        self.preface = rest;
        if self.is_http1 {
            return bytes.len();
        }

        if self.split_header.is_empty() {
            return self.scan_input(bytes, true);
        }
        let mut input = std::mem::take(&mut self.split_header);
        input.extend_from_slice(bytes);
        self.scan_input(&input, false)
    }

    /// Passes on all held data, so that readers get it before the error.
    pub fn handle_end_of_input(&mut self) {
        self.streams.clear();
        self.changed = self.held.keys().copied().collect();
        self.release_changed();
    }

    /// Whether hyper's next bytes must pass [`Self::rewrite_output`] instead of [`Self::handle_output`].
    pub fn must_rewrite(&self, slices: &[IoSlice<'_>]) -> bool {
        if self.is_http1 {
            return false;
        }

        let mut scanner = self.outgoing.clone();
        for slice in slices {
            let mut rest = &slice[..];
            while !rest.is_empty() {
                if scanner
                    .advance(&mut rest)
                    .is_some_and(|head| matches!(head.kind(), SETTINGS | WINDOW_UPDATE))
                {
                    return true;
                }
            }
        }
        false
    }

    /// Takes the bytes that hyper has written.
    pub fn handle_output(&mut self, mut bytes: &[u8]) {
        if self.is_http1 {
            return;
        }

        while !bytes.is_empty() {
            if let Some(head) = self.outgoing.advance(&mut bytes) {
                self.observe_output(head);
            }
        }
        self.release_changed();
    }

    /// Takes the bytes that hyper is writing, and removes the headroom and the padding from the credit in them.
    pub fn rewrite_output(&mut self, bytes: &mut [u8]) {
        let mut end = 0;
        while end < bytes.len() {
            let mut rest = &bytes[end..];
            let ended = self.outgoing.advance(&mut rest);
            end = bytes.len() - rest.len();

            let Some(head) = ended else { continue };
            // h2 splits only DATA and header blocks among its writes.
            match (head.kind(), end.checked_sub(head.length())) {
                (SETTINGS, Some(start)) => self.rewrite_settings(&mut bytes[start..end]),
                (WINDOW_UPDATE, Some(start)) => {
                    let increment = self.handle_window_update(head) as u32;
                    bytes[start..end].copy_from_slice(&increment.to_be_bytes());
                }
                _ => self.observe_output(head),
            }
        }
        self.release_changed();
    }

    fn scan_input(&mut self, bytes: &[u8], mut is_in_place: bool) -> usize {
        let mut direct = 0;
        let mut rest = bytes;
        while !rest.is_empty() {
            if self.incoming.is_between_frames() {
                if rest.len() < HEADER_BYTES {
                    self.split_header = rest.to_vec();
                    break;
                }
                self.begin_frame(Head::of(rest));
            }

            let before = rest;
            let ended = self.incoming.advance(&mut rest);
            let piece = &before[..before.len() - rest.len()];
            is_in_place &= self.collected.is_none() && self.to_hyper.is_empty();
            match &mut self.collected {
                Some(frame) => frame.extend_from_slice(piece),
                None if is_in_place => direct += piece.len(),
                None => self.to_hyper.extend_from_slice(piece),
            }

            if let Some(head) = ended
                && let Some(frame) = self.collected.take()
            {
                self.held.entry(head.stream()).or_default().extend_from_slice(&frame[HEADER_BYTES..]);
                self.changed.push(head.stream());
            }
        }

        self.release_changed();
        direct
    }

    /// Starts to collect an incoming frame, or else releases the data that has to precede it.
    fn begin_frame(&mut self, head: Head) {
        let id = head.stream();
        let is_plain_data = head.kind() == DATA && head.flags() == 0;
        if is_plain_data
            && self.held.get(&id).is_some_and(|held| held.len() + head.length() <= PAYLOAD_BYTES_MAX)
        {
            self.collected = Some(Vec::new());
            return;
        }

        if head.ends_stream() {
            self.streams.remove(&id);
        }
        if matches!(head.kind(), DATA | HEADERS | RST_STREAM) {
            self.release(id);
        }
        if is_plain_data && (1..SMALL_BYTES).contains(&head.length()) {
            self.collected = Some(Vec::new());
            return;
        }

        // Nothing can be inserted until this frame has ended.
        self.release_changed();
        match head.kind() {
            DATA => {
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.add_frame(head.length(), 0);
                }
            }
            HEADERS if self.role == Role::Server => self.open(head),
            SETTINGS if head.has(ACK) => self.stream_headroom = self.announced_headroom,
            _ => {}
        }
    }

    fn observe_output(&mut self, head: Head) {
        match head.kind() {
            HEADERS if self.role == Role::Client => self.open(head),
            RST_STREAM => {
                // hyper discards the held data, and returns its credit for the connection.
                self.streams.remove(&head.stream());
                self.changed.push(head.stream());
            }
            _ => {}
        }
    }

    /// Starts to track the stream of a request, if it is new and a body may arrive on it.
    fn open(&mut self, request: Head) {
        if request.stream() > self.last_stream {
            self.last_stream = request.stream();
            let has_body = self.role == Role::Client || !request.ends_stream();
            if has_body && self.streams.len() < STREAMS_MAX {
                self.streams.insert(request.stream(), Window::default());
            }
        }
    }

    fn rewrite_settings(&mut self, payload: &mut [u8]) {
        for [high, low, value @ ..] in payload.as_chunks_mut::<6>().0 {
            if [*high, *low] == INITIAL_WINDOW_SIZE {
                let size = u32::from_be_bytes(*value);
                self.announced_headroom = window::headroom(size);
                *value = (size - self.announced_headroom as u32).to_be_bytes();
            }
        }
    }

    /// Returns the increment for the peer.
    fn handle_window_update(&mut self, head: Head) -> usize {
        let increment = head.window_increment() as usize;
        if head.stream() != 0 {
            self.changed.push(head.stream());
            let stream = self.streams.get_mut(&head.stream());
            return stream.map_or(increment, |stream| stream.handle_update(increment));
        }

        if self.connection_headroom.is_some() {
            return self.connection.handle_update(increment);
        }
        let size = INITIAL_CONNECTION_WINDOW + head.window_increment();
        let headroom = window::headroom(size).min(increment.saturating_sub(1));
        self.connection_headroom = Some(headroom);
        increment - headroom
    }

    /// Releases the held data of all streams whose reader may be waiting for it.
    fn release_changed(&mut self) {
        let is_within_passed_frame = !self.incoming.is_between_frames() && self.collected.is_none();
        if is_within_passed_frame {
            return;
        }

        for id in std::mem::take(&mut self.changed) {
            if !self.streams.get(&id).is_some_and(|stream| stream.expects_update(self.stream_headroom)) {
                self.release(id);
            }
        }
    }

    /// Passes a stream's held data to hyper as one frame.
    fn release(&mut self, id: u32) {
        let Some(data) = self.held.remove(&id) else { return };

        let mut padding = 0;
        if let Some(stream) = self.streams.get_mut(&id) {
            padding = SMALL_BYTES
                .saturating_sub(data.len())
                .min(stream.padding_max(self.stream_headroom, data.len()))
                .min(self.connection.free_headroom(self.connection_headroom.unwrap_or(0)));
            stream.add_frame(data.len(), padding);
            self.connection.add_frame(0, padding);
        }

        // The first byte of the padding is the length of its rest (RFC 9113 §6.1).
        let frame = match padding.checked_sub(1) {
            None => frame::encode(DATA, 0, id, &data),
            Some(zeros) => frame::encode(
                DATA,
                PADDED,
                id,
                &[&[zeros as u8][..], &data, &[0; SMALL_BYTES][..zeros]].concat(),
            ),
        };
        self.to_hyper.extend_from_slice(&frame);
    }
}
