//! The receive window of one stream, and the frames that wait for hyper to have room.

use super::STREAM_WINDOW;
use nodectl_base::http2::frame::{self, Head};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Fills a gigabit link with a round trip of 100 ms.
const WINDOW_MAX: usize = 16 << 20;
/// A window aims at this many round trips of data, and grows by at most this factor in a step. TCP's slow start
/// doubles its rate in each round trip, and the window has to stay ahead of that.
const GROWTH: usize = 4;
/// A rate needs two of hyper's updates, each of which returns about half of the initial window.
const MEASURED_BYTES_MIN: usize = STREAM_WINDOW as usize * 3 / 4;
/// The memory that a queued frame takes beyond its bytes.
const FRAME_OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
pub struct Stream {
    /// The bytes that hyper accepts now.
    pub room: i64,
    /// The credit that the peer has received beyond hyper's.
    pub extra: usize,
    /// The peer's last frame has arrived.
    pub has_ended: bool,
    queue: VecDeque<Vec<u8>>,
    /// The part of the queue that counts against windows.
    pub queued_data: i64,
    pub queued_memory: usize,
    /// The start of the current measurement of the reader's rate, and the bytes read since.
    measured_since: Option<Instant>,
    measured_bytes: usize,
}

impl Stream {
    pub fn new() -> Self {
        Self {
            room: STREAM_WINDOW.into(),
            extra: 0,
            has_ended: false,
            queue: VecDeque::new(),
            queued_data: 0,
            queued_memory: 0,
            measured_since: None,
            measured_bytes: 0,
        }
    }

    /// Records that `bytes` of the body were read. Returns the bytes by which the window should grow.
    pub fn handle_read(&mut self, bytes: usize, round_trip: Duration, now: Instant) -> usize {
        let since = *self.measured_since.get_or_insert(now);
        let window = STREAM_WINDOW as usize + self.extra;
        self.measured_bytes += bytes;
        if self.measured_bytes < MEASURED_BYTES_MIN.max(window / 2) {
            return 0;
        }

        self.measured_since = Some(now);
        let read = std::mem::take(&mut self.measured_bytes) as u128;
        let per_round_trip = read * round_trip.as_micros() / (now - since).as_micros().max(1);
        let wanted = GROWTH * per_round_trip.min(window as u128) as usize;
        wanted.min(WINDOW_MAX).saturating_sub(window)
    }

    /// Whether the protocol allows the peer to send this frame.
    pub fn admits(&self, head: Head) -> bool {
        let credit = self.room + self.extra as i64 - self.queued_data;
        head.kind() == frame::RST_STREAM || !self.has_ended && head.data_bytes() <= credit
    }

    pub fn is_finished(&self) -> bool {
        self.has_ended && self.queue.is_empty()
    }

    pub fn push(&mut self, frame: Vec<u8>) {
        let head = Head::of(&frame);
        self.has_ended |= head.ends_stream();
        self.queued_data += head.data_bytes();
        if self.queue.back_mut().is_some_and(|last| frame::try_merge(last, &frame)) {
            self.queued_memory += head.length();
        } else {
            self.queued_memory += frame.len() + FRAME_OVERHEAD_BYTES;
            self.queue.push_back(frame);
        }
    }

    /// Takes the next frame, if hyper has room for it in the stream and in the connection.
    pub fn pop(&mut self, connection_room: &mut i64) -> Option<Vec<u8>> {
        let bytes = Head::of(self.queue.front()?).data_bytes();
        if bytes > self.room.min(*connection_room) {
            return None;
        }

        let frame = self.queue.pop_front()?;
        self.room -= bytes;
        *connection_room -= bytes;
        self.queued_data -= bytes;
        self.queued_memory -= frame.len() + FRAME_OVERHEAD_BYTES;
        Some(frame)
    }
}
