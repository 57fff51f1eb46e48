//! Scripts of frames for one connection. `tests/proxy/remote/windows.rs` has real peers.

use super::flow::Flow;
use crate::http::budget::{Budget, Reservation};
use nodectl_base::http2::Role;
use nodectl_base::http2::frame::*;
use std::time::{Duration, Instant};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const KIB: u32 = 1024;

struct Script {
    flow: Flow,
    budget: &'static Budget,
    now: Instant,
    /// The bytes that hyper has read.
    delivered: Vec<u8>,
}

impl Script {
    /// A connection with a window of 1 MiB, on which stream 1 is open.
    fn new(role: Role, round_trip_ms: u64, budget_kib: usize) -> Self {
        let budget = &*Box::leak(Box::new(Budget::new(budget_kib << 10)));
        let mut script =
            Self { flow: Flow::new(role, budget), budget, now: Instant::now(), delivered: Vec::new() };
        let opening = [PREFACE, &encode(HEADERS, END_HEADERS, 1, b"head")].concat();
        match role {
            Role::Client => script.hyper_sends(&opening),
            Role::Server => script.peer_sends(&opening),
        }

        script.hyper_sends(&[encode(SETTINGS, 0, 0, b""), update(0, 1024 * KIB - 65_535)].concat());
        script.now += Duration::from_millis(round_trip_ms);
        script.peer_sends(&encode(SETTINGS, ACK, 0, b""));
        script.delivered.clear();
        script
    }

    /// Stream 1 has a window of 1 MiB, which the peer has used up: 768 KiB are queued.
    fn with_queue(role: Role) -> Self {
        let mut script = Self::new(role, 100, 1536);
        script.transfer(256);
        script.own_frames();
        script.delivered.clear();
        script.peer_sends(&[encode(SETTINGS, ACK, 0, b""), data(1, 1024)].concat());
        script.expect_delivered(&data(1, 256));
        script
    }

    fn peer_sends(&mut self, bytes: &[u8]) {
        let piece_bytes = if bytes.len() < 100 { 1 } else { 4099 };
        for piece in bytes.chunks(piece_bytes) {
            let direct = self.flow.handle_input(piece, || self.now).unwrap();
            self.delivered.extend(&piece[..direct]);
            self.delivered.extend(self.flow.to_hyper.drain(..).flatten());
        }
    }

    fn hyper_sends(&mut self, bytes: &[u8]) {
        self.flow.handle_output(bytes, || self.now);
        self.delivered.extend(self.flow.to_hyper.drain(..).flatten());
    }

    fn app_reads(&mut self, kib: u32) {
        self.hyper_sends(&[update(0, kib * KIB), update(1, kib * KIB)].concat());
    }

    fn transfer(&mut self, kib: u32) {
        self.peer_sends(&data(1, kib));
        self.app_reads(kib);
    }

    fn own_frames(&mut self) -> Vec<u8> {
        std::iter::from_fn(|| self.flow.pending_output().map(std::mem::take)).flatten().collect()
    }

    #[track_caller]
    fn expect_delivered(&mut self, expected: &[u8]) {
        let delivered = std::mem::take(&mut self.delivered);
        assert!(
            delivered == expected,
            "{} bytes differ from the expected {}",
            delivered.len(),
            expected.len()
        );
    }

    fn free_kib(&self) -> usize {
        let mut half = Reservation::empty(self.budget);
        half.resize(usize::MAX);
        half.bytes() / 512
    }
}

fn data(stream: u32, kib: u32) -> Vec<u8> {
    encode(DATA, 0, stream, &[7; 16 << 10]).repeat(kib as usize / 16)
}

fn update(stream: u32, bytes: u32) -> Vec<u8> {
    encode(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

#[test]
fn a_window_grows_with_the_round_trip_and_the_reader_within_the_budget() {
    // (round trip in ms, pause between reads in ms, budget in KiB, extra credit in KiB)
    for (round_trip_ms, pause_ms, budget_kib, extra_kib) in [
        (100, 0, 65_536, 16_128),
        (100, 0, 1024, 512),
        (100, 0, 0, 0),
        (100, 1000, 65_536, 0),
        (1, 0, 65_536, 0),
    ] {
        let mut script = Script::new(Role::Server, round_trip_ms, budget_kib);
        for _ in 0..64 {
            script.now += Duration::from_millis(pause_ms);
            script.transfer(64);
        }
        assert_eq!(budget_kib - script.free_kib(), extra_kib);
        assert_eq!(script.own_frames().is_empty(), extra_kib == 0);

        script.peer_sends(&encode(DATA, END_STREAM, 1, b""));
        assert_eq!(script.free_kib(), budget_kib);
    }
}

#[test]
fn extra_credit_follows_the_setting_and_never_splits_a_header_block() {
    let mut script = Script::new(Role::Server, 100, 65_536);
    script.transfer(256);
    script.hyper_sends(&encode(HEADERS, 0, 1, b"he"));
    assert_eq!(script.own_frames(), b"");

    script.hyper_sends(&encode(CONTINUATION, END_HEADERS, 1, b"ad"));
    let setting = b"\0\0\x06\x04\0\0\0\0\0\0\x01\0\0\0\0".to_vec();
    assert_eq!(script.own_frames(), [setting, update(1, 768 * KIB), update(0, 768 * KIB)].concat());
}

#[test]
fn trailers_wait_for_their_data_while_other_streams_pass() {
    let mut script = Script::with_queue(Role::Server);
    let trailers =
        [encode(HEADERS, END_STREAM, 1, b"a"), encode(CONTINUATION, END_HEADERS, 1, b"b")].concat();
    let other = [encode(HEADERS, END_HEADERS, 3, b"head"), data(3, 16)].concat();
    script.peer_sends(&trailers);
    script.peer_sends(&other);
    script.expect_delivered(&other);

    script.app_reads(768);
    script.expect_delivered(&[data(1, 768), trailers].concat());
    assert_eq!(script.free_kib(), 1536);
}

#[test]
fn a_reset_from_either_side_returns_the_credit_and_the_budget() {
    for reset in [Script::peer_sends, Script::hyper_sends] {
        let mut script = Script::with_queue(Role::Server);
        reset(&mut script, &encode(RST_STREAM, 0, 1, &[0, 0, 0, 8]));
        script.peer_sends(&data(1, 16));
        assert_eq!(script.own_frames(), update(0, 784 * KIB));
        assert_eq!(script.free_kib(), 1536);
    }
}

#[test]
fn data_beyond_the_credit_ends_the_connection() {
    let mut script = Script::with_queue(Role::Server);
    let error = script.flow.handle_input(&encode(DATA, 0, 1, b"x"), Instant::now).unwrap_err();
    assert_eq!(error.to_string(), "the HTTP/2 peer exceeded a stream's window");
}

#[test]
fn reading_pauses_while_the_queues_exceed_the_budget() {
    let mut script = Script::with_queue(Role::Server);
    for stream in [3, 5, 7, 9, 11] {
        assert!(!script.flow.is_full());
        script.peer_sends(&[encode(HEADERS, END_HEADERS, stream, b"head"), data(stream, 256)].concat());
    }
    assert!(script.flow.is_full());

    script.app_reads(256);
    assert!(!script.flow.is_full());
}

#[test]
fn a_queued_response_outlasts_a_graceful_close_but_does_not_hide_a_crash() {
    let mut script = Script::with_queue(Role::Client);
    let end = [encode(DATA, END_STREAM, 1, b""), encode(RST_STREAM, 0, 1, &[0; 4])].concat();
    script.peer_sends(&end);
    assert!(!script.flow.handle_end_of_input());

    let goaway = encode(GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]);
    script.peer_sends(&goaway);
    assert!(script.flow.handle_end_of_input());
    script.hyper_sends(&encode(PING, 0, 0, b"12345678"));
    script.app_reads(768);
    script.expect_delivered(&[goaway, encode(PING, ACK, 0, b"12345678"), data(1, 768), end].concat());
    assert!(!script.flow.handle_end_of_input());
}

#[test]
fn only_plain_data_frames_are_merged() {
    let mut frame = encode(DATA, 0, 1, b"ab");
    assert!(try_merge(&mut frame, &encode(DATA, 0, 1, b"c")));
    assert!(!try_merge(&mut frame, &encode(DATA, END_STREAM, 1, b"d")));
    assert_eq!(frame, b"\0\0\x03\0\0\0\0\0\x01abc");
}
