//! The exporter against receivers that answer as the OTLP specification (`docs/specification.md` in
//! opentelemetry-proto), Vector (`src/sources/opentelemetry/http.rs`) and Loki (`pkg/ingester/stream.go`) do.

use super::*;
use crate::sink::{Endpoint, Exporter, Outbox, Protocol, Response, Sink, Status};
use regex::bytes::Regex;
use std::collections::BTreeSet;

const PROTOBUF: &str = "application/x-protobuf";
const JSON: &str = "application/json";

/// An app whose lines are `line-N`, and its sink.
struct Setup {
    node: Node,
    container: Container,
    sink: Sink,
    outbox: Outbox,
    exporter: Option<Exporter>,
    written: u32,
    stored: Vec<u32>,
    requests: Vec<&'static str>,
}

impl Setup {
    fn new(stored_sink: &str) -> Self {
        let sink =
            Sink { name: "main".into(), created_ms: NOW_MS, ..serde_json::from_str(stored_sink).unwrap() };
        let node = Node::new();
        let (container, outbox) =
            (node.start("shop", 1, 1), Outbox::open(node.archive.clone(), sink.clone()));
        Self { node, container, sink, outbox, exporter: None, written: 0, stored: vec![], requests: vec![] }
    }

    fn otlp() -> Self {
        Self::new(r#"{"protocol": "otlp", "prefers_protobuf": true}"#)
    }

    fn write(&mut self, lines: u32) {
        for number in self.written..self.written + lines {
            self.container.write(NOW_MS + u64::from(number), &format!("line-{number}."));
        }
        self.written += lines;
        self.node.collect("shop");
    }

    /// Sends until nothing waits or the run fails. `receiver` gets the content type and the numbers of the lines.
    fn run(&mut self, receiver: impl Fn(&str, &[u32]) -> (u16, &'static str)) -> Status {
        let new = || Exporter::new("node-1".into(), Endpoint::default(), self.sink.encoding(), 20_000);
        let mut exporter = self.exporter.take().unwrap_or_else(new);
        let pattern = Regex::new(r"line-(\d+)\.").unwrap();

        let mut send = || -> Result<(), String> {
            while let Some(request) = exporter.next_request(&mut self.outbox)? {
                let numbers = pattern.captures_iter(&request.body);
                let numbers: Vec<u32> =
                    numbers.map(|it| str::from_utf8(&it[1]).unwrap().parse().unwrap()).collect();
                let (status, body) = receiver(request.content_type, &numbers);
                self.stored.extend(numbers.into_iter().filter(|_| status == 200));
                self.requests.push(request.content_type);
                assert!(self.requests.len() < 2000, "the exporter makes no progress");

                let status = status.try_into().unwrap();
                let response = Response { status, content_type: String::new(), body: body.into() };
                exporter.handle_response(&mut self.outbox, &response)?;
            }
            Ok(())
        };
        match send() {
            Ok(()) => self.exporter = Some(exporter),
            Err(reason) => self.outbox.fail(reason),
        }
        self.node.archive.sink_statuses().remove("main").unwrap()
    }
}

fn counts(status: &Status) -> [u64; 3] {
    [status.sent, status.waiting, status.dropped]
}

fn takes_all(_: &str, _: &[u32]) -> (u16, &'static str) {
    (200, "")
}

fn refuses(status: u16, is_invalid: impl Fn(u32) -> bool) -> impl Fn(&str, &[u32]) -> (u16, &'static str) {
    move |_, lines| if lines.iter().any(|line| is_invalid(*line)) { (status, "invalid") } else { (200, "") }
}

#[test]
fn a_receiver_that_takes_nothing_costs_no_line() {
    let takes_only_empty = |_: &str, lines: &[u32]| (if lines.is_empty() { 200 } else { 400 }, "");
    for lines in [1, 3, 500] {
        let mut setup = Setup::otlp();
        setup.write(lines);

        let status = setup.run(|_, _| (400, "unknown path"));
        assert_eq!(status.error, "the server answered 400 Bad Request: unknown path");
        assert!(setup.requests.len() <= 12, "{}", setup.requests.len());
        assert_eq!(counts(&setup.run(takes_only_empty)), [0, lines.into(), 0]);
        assert_eq!(counts(&setup.run(|_, _| (200, "<html>Welcome</html>"))), [0, lines.into(), 0]);

        assert_eq!(counts(&setup.run(takes_all)), [lines.into(), 0, 0]);
    }
}

#[test]
fn a_receiver_that_stops_taking_requests_costs_no_line() {
    for lines in [1, 500] {
        let mut setup = Setup::otlp();
        setup.write(10);
        setup.run(takes_all);

        setup.write(lines);
        let status = setup.run(|_, _| (400, "unknown tenant"));
        assert_eq!((status.is_working, counts(&status)), (Some(false), [10, lines.into(), 0]));
    }
}

#[test]
fn only_the_invalid_lines_of_a_refused_batch_are_dropped() {
    for status in [400, 413] {
        let invalid = [0, 77, 78, 150, 299];
        let mut setup = Setup::otlp();
        setup.write(300);

        assert_eq!(counts(&setup.run(refuses(status, |line| invalid.contains(&line)))), [295, 0, 5]);
        assert_eq!(setup.stored, (0..300).filter(|line| !invalid.contains(line)).collect::<Vec<_>>());
    }
}

#[test]
fn a_long_run_of_invalid_lines_does_not_block_the_later_ones() {
    let mut setup = Setup::otlp();
    setup.write(400);

    assert_eq!(counts(&setup.run(refuses(400, |line| line < 300))), [100, 0, 300]);
    assert_eq!(BTreeSet::from_iter(setup.stored), BTreeSet::from_iter(300..400));
}

#[test]
fn lines_that_loki_has_stored_are_neither_dropped_nor_repeated() {
    let mut setup = Setup::new(r#"{"protocol": "loki"}"#);
    assert_eq!(setup.sink.protocol, Protocol::Loki);
    setup.write(50);

    let status =
        setup.run(|_, _| (400, "user 'fake', total ignored: 2 out of 50 for stream: {app=\"shop\"}"));
    assert_eq!((status.is_working, counts(&status), setup.requests.len()), (Some(true), [48, 0, 2], 1));
}

#[test]
fn otlp_uses_the_encoding_that_the_receiver_takes() {
    let as_stored_by_0_3 = || Setup::new(r#"{"protocol": "otlp"}"#);
    for (mut setup, accepted, refusal, expected) in [
        (Setup::otlp(), PROTOBUF, 400, &[PROTOBUF; 2][..]),
        (Setup::otlp(), JSON, 415, &[PROTOBUF, JSON, JSON]),
        (Setup::otlp(), JSON, 400, &[PROTOBUF, JSON, JSON]),
        (as_stored_by_0_3(), JSON, 400, &[JSON; 2]),
        (as_stored_by_0_3(), PROTOBUF, 500, &[JSON, PROTOBUF, PROTOBUF]),
    ] {
        for _ in 0..2 {
            setup.write(5);
            setup.run(|content_type, _| (if content_type == accepted { 200 } else { refusal }, ""));
        }
        assert_eq!((setup.requests.as_slice(), setup.stored), (expected, Vec::from_iter(0..10)));
    }
}
