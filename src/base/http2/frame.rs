//! Finds the boundaries of HTTP/2 frames (RFC 9113 §4.1) in a byte stream. Validation is left to hyper.

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
/// An unassigned type, under which the client's preface is skipped.
const PREFACE: u8 = 0xff;

pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;
pub const PADDED: u8 = 8;

pub const HEADER_BYTES: usize = 9;
/// The protocol's default, which nodectl does not raise.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const PREFACE_BYTES: u8 = 24;
/// The header, and the whole payload of a PING or WINDOW_UPDATE.
const START_BYTES: usize = HEADER_BYTES + 8;

/// The first bytes of a frame.
#[derive(Clone, Copy, Debug, Default)]
pub struct Head([u8; START_BYTES]);

impl Head {
    pub fn of(frame: &[u8]) -> Self {
        let mut head = Self::default();
        head.fill(0, frame);
        head
    }

    pub fn length(&self) -> usize {
        (self.word(0) >> 8) as usize
    }

    pub fn kind(&self) -> u8 {
        self.0[3]
    }

    pub fn flags(&self) -> u8 {
        self.0[4]
    }

    pub fn has(&self, flag: u8) -> bool {
        self.flags() & flag != 0
    }

    pub fn stream(&self) -> u32 {
        self.word(5) & (u32::MAX >> 1)
    }

    /// The bytes that count against flow-control windows.
    pub fn data_bytes(&self) -> i64 {
        if self.kind() == DATA { self.length() as i64 } else { 0 }
    }

    /// Whether the sender has no more data for the stream.
    pub fn ends_stream(&self) -> bool {
        self.kind() == RST_STREAM || matches!(self.kind(), DATA | HEADERS) && self.has(END_STREAM)
    }

    pub fn window_increment(&self) -> u32 {
        self.word(HEADER_BYTES)
    }

    pub fn ping_payload(&self) -> &[u8] {
        &self.0[HEADER_BYTES..]
    }

    fn word(&self, at: usize) -> u32 {
        u32::from_be_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]])
    }

    fn fill(&mut self, at: usize, bytes: &[u8]) {
        if let Some(rest) = self.0.get_mut(at..) {
            let length = rest.len().min(bytes.len());
            rest[..length].copy_from_slice(&bytes[..length]);
        }
    }
}

pub fn encode(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Appends the payload of `next` to `frame`, if both are plain DATA and fit into one frame.
pub fn try_merge(frame: &mut Vec<u8>, next: &[u8]) -> bool {
    let heads = [Head::of(frame), Head::of(next)];
    let length: usize = heads.iter().map(Head::length).sum();
    if length > PAYLOAD_BYTES_MAX || heads.iter().any(|head| head.kind() != DATA || head.flags() != 0) {
        return false;
    }

    frame[..3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
    frame.reserve_exact(next.len() - HEADER_BYTES);
    frame.extend_from_slice(&next[HEADER_BYTES..]);
    true
}

/// The position in one direction of a connection. HEADERS and its CONTINUATION frames count as one frame,
/// because nothing may come between them.
#[derive(Clone, Debug, Default)]
pub struct Scanner {
    head: Head,
    /// The bytes of the current frame so far.
    seen: usize,
    /// The HEADERS frame that the current frame continues.
    continued: Option<Head>,
}

impl Scanner {
    /// `is_from_client`: the bytes start with the preface.
    pub fn new(is_from_client: bool) -> Self {
        if !is_from_client {
            return Self::default();
        }
        Self { head: Head::of(&[0, 0, PREFACE_BYTES, PREFACE]), seen: HEADER_BYTES, continued: None }
    }

    pub fn is_between_frames(&self) -> bool {
        self.seen == 0 && self.continued.is_none()
    }

    /// Advances `input`, at most to the end of the current frame. Returns the frame's head if it ended.
    pub fn advance(&mut self, input: &mut &[u8]) -> Option<Head> {
        let is_complete =
            self.advance_to(HEADER_BYTES, input) && self.advance_to(HEADER_BYTES + self.head.length(), input);
        if !is_complete {
            return None;
        }

        self.seen = 0;
        let first = self.continued.take().unwrap_or(self.head);
        if matches!(self.head.kind(), HEADERS | CONTINUATION) && !self.head.has(END_HEADERS) {
            self.continued = Some(first);
            return None;
        }
        Some(first)
    }

    fn advance_to(&mut self, position: usize, input: &mut &[u8]) -> bool {
        let (taken, rest) = input.split_at(position.saturating_sub(self.seen).min(input.len()));
        self.head.fill(self.seen, taken);
        self.seen += taken.len();
        *input = rest;
        self.seen >= position
    }
}
