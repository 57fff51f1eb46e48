//! Seeded random connections. A peer and a model of hyper talk through a [`Flow`], and parse what they receive
//! without the code under test. `NODECTL_WINDOW_SEEDS` sets the number of seeds.

use super::STREAM_WINDOW;
use super::flow::Flow;
use crate::http::budget::{Budget, Reservation};
use nodectl_base::http2::Role;
use nodectl_base::http2::frame::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PADDED, PING, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, encode,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const CONNECTION_WINDOW: i64 = 1 << 20;
const STEPS: usize = 300;

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

/// One stream, as both ends see it.
#[derive(Default)]
struct Stream {
    /// The bytes that the peer may still send, and those that hyper still accepts.
    credit: i64,
    room: i64,
    sent: usize,
    delivered: usize,
    /// The delivered bytes for which hyper has not returned the credit yet.
    unread: i64,
    is_end_sent: bool,
    is_end_delivered: bool,
    /// By either end. The peer may go on sending until it learns of hyper's reset.
    is_reset: bool,
    /// Until hyper knows of the peer's reset, it goes on returning the stream's credit.
    is_reset_at_hyper: bool,
}

struct Connection {
    seed: u64,
    random: StdRng,
    role: Role,
    flow: Flow,
    budget: &'static Budget,
    budget_bytes: usize,
    now: Instant,
    streams: BTreeMap<u32, Stream>,
    credit: i64,
    room: i64,
    /// The bytes on their way from the peer, and the incomplete frames at both ends.
    in_transit: Vec<u8>,
    at_hyper: Vec<u8>,
    at_peer: Vec<u8>,
    /// The stream whose header block hyper is receiving.
    open_block: Option<u32>,
    has_grown: bool,
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("NODECTL_WINDOW_SEEDS").map_or(100, |count| count.parse().unwrap())
}

/// The body of `stream` from `offset` on. 251 is prime, so no frame size hides a lost or repeated piece.
fn body(stream: u32, offset: usize, length: usize) -> &'static [u8] {
    static PATTERN: [u8; 17 << 10] = {
        let mut pattern = [0; 17 << 10];
        let mut at = 0;
        while at < pattern.len() {
            pattern[at] = (at % 251) as u8;
            at += 1;
        }
        pattern
    };
    &PATTERN[(offset + stream as usize) % 251..][..length]
}

fn update(stream: u32, bytes: i64) -> Vec<u8> {
    encode(WINDOW_UPDATE, 0, stream, &(bytes as u32).to_be_bytes())
}

fn take_frame(bytes: &mut Vec<u8>) -> Option<Frame> {
    let [a, b, c, kind, flags, id @ ..] = *bytes.first_chunk::<9>()?;
    let end = 9 + u32::from_be_bytes([0, a, b, c]) as usize;
    let payload = bytes.get(9..end)?.to_vec();
    bytes.drain(..end);
    Some(Frame { kind, flags, stream: u32::from_be_bytes(id), payload })
}

impl Connection {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let role = if random.random() { Role::Server } else { Role::Client };
        let budget_bytes = [0, 600 << 10, 4 << 20, 64 << 20][random.random_range(0..4)];
        let budget = &*Box::leak(Box::new(Budget::new(budget_bytes)));
        let mut flow = Flow::new(role, budget);

        let start = Instant::now();
        let now = start + Duration::from_millis(100);
        match role {
            Role::Server => assert_eq!(flow.handle_input(PREFACE, || start).unwrap(), PREFACE.len()),
            Role::Client => flow.handle_output(PREFACE, || start),
        }
        let opening = [encode(SETTINGS, 0, 0, b""), update(0, CONNECTION_WINDOW - 65_535)].concat();
        flow.handle_output(&opening, || start);
        flow.handle_input(&encode(SETTINGS, ACK, 0, b""), || now).unwrap();

        Self {
            seed,
            random,
            role,
            flow,
            budget,
            budget_bytes,
            now,
            streams: BTreeMap::new(),
            credit: CONNECTION_WINDOW,
            room: CONNECTION_WINDOW,
            in_transit: Vec::new(),
            at_hyper: Vec::new(),
            at_peer: Vec::new(),
            open_block: None,
            has_grown: false,
        }
    }

    /// One action that the protocol allows.
    fn step(&mut self) {
        self.now += Duration::from_micros(self.random.random_range(0..2000));
        let is_open = |stream: &Stream| !stream.is_end_delivered && !stream.is_reset;
        let open: Vec<u32> = self.streams.iter().filter(|(_, it)| is_open(it)).map(|(id, _)| *id).collect();
        if open.is_empty() || self.random.random_ratio(1, 40) {
            return self.open_stream();
        }

        let id = open[self.random.random_range(0..open.len())];
        match self.random.random_range(0..100) {
            0..35 => (0..self.random.random_range(1..24)).for_each(|_| self.send_data(id)),
            35..65 => {
                let bytes = self.random.random_range(0..=self.in_transit.len());
                self.transmit(bytes);
            }
            65..92 => self.read(id),
            92..95 => self.in_transit.extend(encode(PING, 0, 0, b"12345678")),
            95..98 => self.send_end(id),
            98 => self.send_reset(id),
            _ => {
                self.stream(id).is_reset = true;
                self.stream(id).is_reset_at_hyper = true;
                self.hyper_writes(&encode(RST_STREAM, 0, id, &[0, 0, 0, 8]));
                self.read(id);
            }
        }
    }

    fn stream(&mut self, id: u32) -> &mut Stream {
        self.streams.get_mut(&id).unwrap()
    }

    fn open_stream(&mut self) {
        let id = 2 * self.streams.len() as u32 + 1;
        let window = STREAM_WINDOW.into();
        self.streams.insert(id, Stream { credit: window, room: window, ..Stream::default() });
        if self.role == Role::Client {
            self.hyper_writes(&encode(HEADERS, END_HEADERS | END_STREAM, id, b"request"));
        }

        // hyper can act on a stream only once it knows of it.
        self.send_headers(id, 0);
        self.transmit(self.in_transit.len());
    }

    fn send_headers(&mut self, id: u32, flags: u8) {
        if self.random.random() {
            self.in_transit.extend(encode(HEADERS, flags | END_HEADERS, id, b"fields"));
        } else {
            self.in_transit.extend(encode(HEADERS, flags, id, b"fie"));
            self.in_transit.extend(encode(CONTINUATION, END_HEADERS, id, b"lds"));
        }
    }

    fn send_data(&mut self, id: u32) {
        let wanted = [0, 1, 1000, 16 << 10, 16 << 10, 16 << 10][self.random.random_range(0..6)];
        let is_padded = self.random.random_ratio(1, 10);
        let stream = self.streams.get_mut(&id).unwrap();
        if stream.is_end_sent {
            return;
        }

        let length = stream.credit.min(self.credit).min(wanted) as usize;
        let frame = if is_padded && length >= 4 {
            let payload = [&[3][..], body(id, stream.sent, length - 4), &[0; 3]].concat();
            stream.sent += length - 4;
            encode(DATA, PADDED, id, &payload)
        } else {
            stream.sent += length;
            encode(DATA, 0, id, body(id, stream.sent - length, length))
        };
        stream.credit -= length as i64;
        self.credit -= length as i64;
        self.in_transit.extend(frame);
    }

    fn send_end(&mut self, id: u32) {
        if std::mem::replace(&mut self.stream(id).is_end_sent, true) {
            return;
        }
        match self.random.random() {
            true => self.send_headers(id, END_STREAM),
            false => self.in_transit.extend(encode(DATA, END_STREAM, id, b"")),
        }
    }

    fn send_reset(&mut self, id: u32) {
        self.stream(id).is_end_sent = true;
        self.stream(id).is_reset = true;
        self.in_transit.extend(encode(RST_STREAM, 0, id, &[0, 0, 0, 8]));
    }

    /// Passes the next `bytes` from the peer to the flow, in pieces of any size.
    fn transmit(&mut self, bytes: usize) {
        let input: Vec<u8> = self.in_transit.drain(..bytes).collect();
        if let Err(error) = self.feed(&input) {
            panic!("seed {}: a correct peer was refused: {error}", self.seed);
        }
        self.hyper_writes(b"");
    }

    fn feed(&mut self, mut input: &[u8]) -> io::Result<()> {
        while !input.is_empty() {
            let most = [1, 9, 5000, 70_000][self.random.random_range(0..4)];
            let (piece, rest) = input.split_at(self.random.random_range(1..=most).min(input.len()));
            let now = self.now;
            let direct = self.flow.handle_input(piece, || now)?;
            self.at_hyper.extend_from_slice(&piece[..direct]);
            self.collect_queued();
            input = rest;
        }
        Ok(())
    }

    fn collect_queued(&mut self) {
        self.flow.to_hyper.drain(..).for_each(|frame| self.at_hyper.extend_from_slice(&frame));
    }

    /// The app reads what has arrived on a stream, or hyper drops it after a reset.
    fn read(&mut self, id: u32) {
        let stream = self.stream(id);
        let bytes = std::mem::take(&mut stream.unread);
        if bytes == 0 {
            return;
        }

        let mut updates = update(0, bytes);
        if !stream.is_reset_at_hyper && !stream.is_end_delivered {
            stream.room += bytes;
            updates.extend(update(id, bytes));
        }
        self.room += bytes;
        self.hyper_writes(&updates);
    }

    /// Writes in two pieces, between which the flow may want to send frames of its own. Then both ends read.
    fn hyper_writes(&mut self, bytes: &[u8]) {
        let (first, second) = bytes.split_at(self.random.random_range(0..=bytes.len()));
        for piece in [first, second] {
            let now = self.now;
            self.flow.handle_output(piece, || now);
            self.at_peer.extend_from_slice(piece);
            while let Some(own) = self.flow.pending_output() {
                self.at_peer.append(own);
            }
        }

        self.collect_queued();
        while let Some(frame) = take_frame(&mut self.at_peer) {
            self.peer_receives(frame);
        }
        while let Some(frame) = take_frame(&mut self.at_hyper) {
            self.hyper_receives(frame);
        }
    }

    fn peer_receives(&mut self, frame: Frame) {
        let seed = self.seed;
        match frame.kind {
            SETTINGS => {
                assert!(!self.has_grown, "seed {seed}: a second SETTINGS");
                self.has_grown = true;
                self.in_transit.extend(encode(SETTINGS, ACK, 0, b""));
            }
            WINDOW_UPDATE => {
                let increment = i64::from(u32::from_be_bytes(frame.payload.try_into().unwrap()));
                let credit =
                    if frame.stream == 0 { &mut self.credit } else { &mut self.stream(frame.stream).credit };
                *credit += increment;
                assert!(increment > 0 && *credit <= i32::MAX.into(), "seed {seed}: a window of {credit}");
            }
            HEADERS | RST_STREAM => {}
            other => panic!("seed {seed}: the peer got a frame of type {other}"),
        }
    }

    fn hyper_receives(&mut self, frame: Frame) {
        let seed = self.seed;
        let continued = (frame.kind == CONTINUATION).then_some(frame.stream);
        assert_eq!(self.open_block, continued, "seed {seed}: a header block was split");
        let is_block = matches!(frame.kind, HEADERS | CONTINUATION);
        self.open_block = (is_block && frame.flags & END_HEADERS == 0).then_some(frame.stream);
        assert_ne!(frame.kind, SETTINGS, "seed {seed}: hyper got the ACK of the layer's own SETTINGS");
        if frame.kind == RST_STREAM {
            self.stream(frame.stream).is_reset_at_hyper = true;
        }
        if !matches!(frame.kind, DATA | HEADERS) {
            return;
        }

        let stream = self.streams.get_mut(&frame.stream).unwrap();
        assert!(!stream.is_end_delivered, "seed {seed}: a frame after the end of its stream");
        if frame.kind == DATA {
            let length = frame.payload.len();
            stream.room -= length as i64;
            stream.unread += length as i64;
            self.room -= length as i64;
            assert!(length <= 16 << 10 && stream.room >= 0 && self.room >= 0, "seed {seed}: too much data");

            let data =
                if frame.flags & PADDED == 0 { &frame.payload[..] } else { &frame.payload[1..length - 3] };
            let is_next = data == body(frame.stream, stream.delivered, data.len());
            assert!(is_next || stream.is_reset, "seed {seed}: wrong data at {}", stream.delivered);
            stream.delivered += data.len();
        }
        if frame.flags & END_STREAM != 0 {
            let is_whole = stream.delivered == stream.sent;
            assert!(is_whole || stream.is_reset, "seed {seed}: the end overtook the data");
            stream.is_end_delivered = true;
        }
    }

    /// The peer ends all streams, and the app reads until nothing more arrives.
    fn finish(&mut self) {
        let ids: Vec<u32> = self.streams.keys().copied().collect();
        ids.iter().for_each(|id| self.send_end(*id));
        while !self.in_transit.is_empty() || self.streams.values().any(|stream| stream.unread > 0) {
            self.transmit(self.in_transit.len());
            ids.iter().for_each(|id| self.read(*id));
        }
    }

    /// A frame of any type with any flags, often for a known stream, and sometimes with a damaged byte.
    fn random_frame(&mut self) -> Vec<u8> {
        let kind = [DATA, DATA, HEADERS, self.random.random_range(0..12)][self.random.random_range(0..4)];
        let flags = [0, END_HEADERS, self.random.random()][self.random.random_range(0..3)];
        let stream = self.random.random_range(0..2 * self.streams.len() as u32 + 8);
        let length = [0, 3, 4, 8, 16 << 10][self.random.random_range(0..5)];

        let mut frame = encode(kind, flags, stream, body(stream, 0, length));
        if self.random.random_ratio(1, 30) {
            frame[self.random.random_range(0..9)] = self.random.random();
        }
        frame
    }
}

fn is_unused(budget: &'static Budget, bytes: usize) -> bool {
    let mut half = Reservation::empty(budget);
    half.resize(usize::MAX);
    half.bytes() == bytes / 2
}

#[test]
fn a_correct_peer_loses_no_data_and_no_credit() {
    let mut grown = 0;
    for seed in seeds() {
        let mut connection = Connection::new(seed);
        (0..STEPS).for_each(|_| connection.step());
        connection.finish();

        for (id, stream) in &connection.streams {
            assert!(stream.is_end_delivered || stream.is_reset, "seed {seed}: stream {id} is stuck");
        }
        assert!(connection.credit >= CONNECTION_WINDOW, "seed {seed}: {} of credit", connection.credit);
        assert!(is_unused(connection.budget, connection.budget_bytes), "seed {seed}: the budget is held");
        assert!(!connection.flow.is_full(), "seed {seed}: reading is paused");
        grown += u64::from(connection.has_grown);
    }
    assert!(grown > seeds().end / 2, "only {grown} connections had a window that grew");
}

#[test]
fn any_input_is_passed_on_in_whole_frames_or_refused() {
    let mut refused = 0;
    for seed in seeds() {
        let mut connection = Connection::new(seed);
        (0..STEPS / 3).for_each(|_| connection.step());
        connection.transmit(connection.in_transit.len());
        let has_grown = connection.has_grown;

        let input: Vec<u8> = (0..200).map(|_| connection.random_frame()).collect::<Vec<_>>().concat();
        let result = connection.feed(&input);
        refused += u64::from(result.is_err());
        if has_grown {
            assert!(connection.at_hyper.len() <= input.len(), "seed {seed}: the input has multiplied");
            while take_frame(&mut connection.at_hyper).is_some() {}
            assert!(connection.at_hyper.is_empty(), "seed {seed}: hyper got a part of a frame");
        } else {
            assert!(result.is_ok() && connection.at_hyper == input, "seed {seed}: the input was changed");
        }

        let Connection { flow, budget, budget_bytes, .. } = connection;
        drop(flow);
        assert!(is_unused(budget, budget_bytes), "seed {seed}: the budget is held");
    }
    assert!(refused > 0, "no input was refused");
}

#[test]
fn a_frame_or_header_block_without_end_is_refused_before_it_fills_the_memory() {
    let endless_block =
        [encode(HEADERS, 0, 9999, b""), encode(CONTINUATION, 0, 9999, &[0; 999]).repeat(1000)];
    let huge_frame = encode(DATA, 0, 1, &vec![0; 2 << 20]);
    for input in [&endless_block.concat()[..], &huge_frame[..1 << 20]] {
        let mut connection = Connection::new(0);
        for seed in 1.. {
            (0..STEPS).for_each(|_| connection.step());
            if connection.has_grown {
                break;
            }
            connection = Connection::new(seed);
        }

        connection.transmit(connection.in_transit.len());
        let error = connection.feed(input).unwrap_err();
        assert_eq!(error.to_string(), "the HTTP/2 peer exceeded the frame size");
    }
}
