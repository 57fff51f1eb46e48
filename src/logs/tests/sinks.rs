//! Outboxes, and the bytes that each protocol sends.

use super::*;
use crate::Policy;
use crate::sink::{Encoding, Outbox, Record, Sink, Status};
use serde_json::{Value, json};

fn sink() -> Sink {
    Sink { name: "main".into(), ships_access_log: true, created_ms: NOW_MS, ..Sink::default() }
}

fn take(outbox: &mut Outbox, bytes_max: usize) -> Vec<String> {
    let records = outbox.take(bytes_max).unwrap();
    records.iter().map(|record| String::from_utf8_lossy(&record.line.text).into_owned()).collect()
}

fn status(node: &Node) -> Status {
    node.archive.sink_statuses().remove("main").unwrap()
}

#[test]
fn unconfirmed_lines_are_sent_again_after_a_failure_or_a_restart() {
    let mut node = Node::new();
    let web = node.start("shop", 1, 1);
    web.write(NOW_MS - 1000, "from before the sink");
    ["one", "two", "three"].iter().for_each(|text| web.write(NOW_MS, text));
    node.collect("shop");

    let mut outbox = Outbox::open(node.archive.clone(), sink());
    assert_eq!(take(&mut outbox, 1), ["one"]);
    outbox.confirm();
    assert_eq!([take(&mut outbox, 1), take(&mut outbox, 1)], [["two"], ["three"]]);
    outbox.fail("refused".into());
    assert_eq!(
        status(&node),
        Status { is_working: Some(false), sent: 1, waiting: 2, dropped: 0, error: "refused".into() }
    );
    assert_eq!(take(&mut outbox, 1), ["two"]);

    node.restart();
    let mut outbox = Outbox::open(node.archive.clone(), sink());
    assert_eq!(take(&mut outbox, 1000), ["two", "three"]);
    outbox.reject(1, "too old");
    assert_eq!(
        status(&node),
        Status { is_working: Some(true), sent: 2, waiting: 0, dropped: 1, error: "too old".into() }
    );
}

#[test]
fn a_sink_that_rejects_a_whole_batch_is_failing_and_moves_on() {
    let node = Node::new();
    node.start("shop", 1, 1).write(NOW_MS, "invalid");
    node.collect("shop");

    let mut outbox = Outbox::open(node.archive.clone(), sink());
    take(&mut outbox, 1000);
    outbox.reject(1, "bad labels");
    assert_eq!((status(&node).is_working, status(&node).dropped), (Some(false), 1));
    assert_eq!(take(&mut outbox, 1000), [""; 0]);
}

#[test]
fn a_backlog_is_bounded_counted_and_does_not_delay_other_apps() {
    let node = Node::new();
    node.archive.set_policy(&Policy { node_bytes: 400_000, ..Policy::default() }).unwrap();
    let mut outbox = Outbox::open(node.archive.clone(), sink());
    let loud = node.start("a-loud", 1, 1);
    for round in 0..20 {
        loud.flood(NOW_MS + round, round * 2000..(round + 1) * 2000);
        node.collect("a-loud");
        node.archive.enforce(EMPTY_DISK, NOW_MS).unwrap();
    }
    node.start("quiet", 1, 2).write(NOW_MS + 100, "hello");
    node.collect("quiet");

    assert_eq!(take(&mut outbox, 1), ["hello"]);
    while !take(&mut outbox, 100_000).is_empty() {
        outbox.confirm();
    }
    let Status { sent, waiting, dropped, .. } = status(&node);
    assert!(dropped > 0 && waiting == 0 && sent + dropped == 40_001, "{:?}", status(&node));
}

#[test]
fn a_sink_gets_only_its_tenant_and_each_request_once() {
    let mut node = Node::new();
    for (instance, app) in (1..).zip(["shop", "shop.red", "shop.blue"]) {
        node.start(app, 1, instance).write(NOW_MS, app);
        node.collect(app);
    }
    let request = json!({"app": "shop", "process": "web"}).to_string();
    for tenant in ["red", "blue", "red"] {
        node.archive.add_requests(tenant, &[(nanos(NOW_MS), request.clone())], NOW_MS).unwrap();
        node.restart();
    }

    let red = Sink { tenant: Some("red".into()), ..sink() };
    assert_eq!(take(&mut Outbox::open(node.archive.clone(), red.clone()), 1000), ["shop.red", &request]);
    let without_requests = Sink { ships_access_log: false, ..red };
    assert_eq!(take(&mut Outbox::open(node.archive.clone(), without_requests), 1000), ["shop.red"]);
}

fn records(text: &[u8]) -> Vec<Record> {
    let node = Node::new();
    node.start("shop.red", 2, 7).write_entry(NOW_MS, "stderr F", text);
    node.collect("shop.red");
    Outbox::open(node.archive.clone(), sink()).take(1).unwrap()
}

#[test]
fn syslog_frames_count_octets_and_fit_a_default_receiver() {
    let message = r#"<11>1 2027-01-15T08:00:00.000000Z node-1 shop.red web.2 stderr [nodectl@32473 tenant="red" app="shop" release="7" instance="7"] é"#;
    let frame = String::from_utf8(Encoding::Syslog.encode("node-1", &records("é\r".as_bytes()))).unwrap();
    assert_eq!(frame, format!("{} {message}", message.len()));

    let frames =
        String::from_utf8(Encoding::Syslog.encode("node-1", &records("€".repeat(9000).as_bytes()))).unwrap();
    let (mut rest, mut count) = (frames.as_str(), 0);
    while let Some((length, after)) = rest.split_once(' ') {
        let (message, after) = after.split_at(length.parse().unwrap());
        assert!(message.len() < 8096);
        (rest, count) = (after, count + message.matches('€').count());
    }
    assert_eq!(count, 9000);
}

#[test]
fn json_bodies_have_the_documented_shape() {
    let records = records(b"say \"hi\" \xff");
    let body =
        |encoding: Encoding| serde_json::from_slice::<Value>(&encoding.encode("node-1", &records)).unwrap();
    let (time, text) = ("1800000000000000000", "say \"hi\" \u{fffd}");

    let labels = json!({
        "app": "shop", "tenant": "red", "process": "web", "instance": "web.2", "release": "v7",
        "node": "node-1", "stream": "stderr",
    });
    assert_eq!(body(Encoding::LokiJson), json!({"streams": [{"stream": labels, "values": [[time, text]]}]}));

    let resource = &body(Encoding::OtlpJson)["resourceLogs"][0];
    assert_eq!(
        resource["resource"]["attributes"][0],
        json!({"key": "service.name", "value": {"stringValue": "shop"}})
    );
    assert_eq!(
        resource["scopeLogs"][0]["logRecords"],
        json!([{
            "timeUnixNano": time, "observedTimeUnixNano": time, "body": {"stringValue": text},
            "attributes": [{"key": "log.iostream", "value": {"stringValue": "stderr"}}],
        }])
    );
}

/// Python's opentelemetry-proto 1.46 serialized the same requests.
#[test]
fn otlp_protobuf_has_the_bytes_of_the_reference_implementation() {
    let resource = "0a9e010a160a0c736572766963652e6e616d6512060a0473686f700a1a0a11736572766963652e6e616d657370616365\
        12050a037265640a150a09686f73742e6e616d6512080a066e6f64652d310a180a0f6e6f646563746c2e70726f6365737312050a0377\
        65620a1e0a13736572766963652e696e7374616e63652e696412070a057765622e320a170a0f736572766963652e76657273696f6e12\
        040a027637";
    let end = "32180a0c6c6f672e696f73747265616d12080a06737464657272590000b49376e2fa18";
    let encode = |text: &[u8]| {
        data_encoding::HEXLOWER.encode(&Encoding::OtlpProtobuf.encode("node-1", &records(text)))
    };

    assert_eq!(
        encode(b"say \"hi\" \xff"),
        format!(
            "0aec01{resource}12490a090a076e6f646563746c123c090000b49376e2fa182a0e0a0c736179202268692220efbfbd{end}"
        )
    );
    assert_eq!(
        encode(b""),
        format!("0ae001{resource}123d0a090a076e6f646563746c1230090000b49376e2fa182a020a00{end}")
    );
}

#[test]
fn a_collector_gets_its_own_output_only_if_the_sink_names_it() {
    let node = Node::new();
    for (instance, app) in (1..).zip(["otel", "otel.ops"]) {
        node.start(app, 1, instance).write(NOW_MS, app);
        node.collect(app);
    }

    let all = Sink { collectors: vec!["otel.ops".into()], ..sink() };
    assert_eq!(take(&mut Outbox::open(node.archive.clone(), all.clone()), 1000), ["otel"]);
    let own = Sink { tenant: Some("ops".into()), app: Some("otel".into()), ..all };
    assert_eq!(take(&mut Outbox::open(node.archive.clone(), own), 1000), ["otel.ops"]);
}

#[test]
fn only_requests_with_a_span_become_spans() {
    let node = Node::new();
    node.start("shop.red", 1, 1).write(NOW_MS, r#""span_id":"printed by the app""#);
    node.collect("shop.red");
    let plain = json!({"app": "shop", "process": "web", "user_agent": r#""span_id":"sent by a client""#});
    let traced = json!({
        "app": "shop", "process": "web", "method": "GET", "scheme": "https", "host": "shop.example.com",
        "path": "/cart?token=secret", "client": "192.0.2.1", "user_agent": null, "release": 7, "status": 502,
        "duration_ms": 1.5, "cause": "no response", "trace_id": "4bf92f3577b34da6a3ce929d0e0e4736",
        "span_id": "00f067aa0ba902b7",
    });
    let requests = [(nanos(NOW_MS), plain.to_string()), (nanos(NOW_MS + 2), traced.to_string())];
    node.archive.add_requests("red", &requests, NOW_MS + 2).unwrap();

    assert_eq!(sink().for_spans(), None);
    let spans = Sink { protocol: crate::sink::Protocol::Otlp, ..sink() }.for_spans().unwrap();
    let records = Outbox::open(node.archive.clone(), spans.clone()).take(10_000).unwrap();
    let body: Value = serde_json::from_slice(&spans.encoding().encode("node-1", &records)).unwrap();

    let text = |key: &str, value: &str| json!({"key": key, "value": {"stringValue": value}});
    let expected = json!([{
        "traceId": "4bf92f3577b34da6a3ce929d0e0e4736", "spanId": "00f067aa0ba902b7", "parentSpanId": "",
        "name": "GET shop", "kind": 2, "status": {"code": 2, "message": "no response"},
        "startTimeUnixNano": "1800000000000500000", "endTimeUnixNano": "1800000000002000000",
        "attributes": [
            text("http.request.method", "GET"), text("url.scheme", "https"), text("url.path", "/cart"),
            text("server.address", "shop.example.com"), text("client.address", "192.0.2.1"),
            text("nodectl.tenant", "red"), text("nodectl.app", "shop"), text("nodectl.process", "web"),
            text("nodectl.release", "v7"), {"key": "http.response.status_code", "value": {"intValue": "502"}},
        ],
    }]);
    assert_eq!(records.len(), 1);
    assert_eq!(body["resourceSpans"][0]["scopeSpans"][0]["spans"], expected);
}
