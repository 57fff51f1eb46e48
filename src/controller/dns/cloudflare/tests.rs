//! Tests against a mock that follows Cloudflare's API documentation (List Zones, and the DNS Records endpoints).

use super::*;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

const TOKEN: &str = "the-token";
const RECORDS: &str = "/client/v4/zones/023e105f/dns_records";

/// The records of the zone example.com.
type Records = Arc<Mutex<Vec<serde_json::Value>>>;

fn start_mock(initial: serde_json::Value) -> (String, Records) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/client/v4", listener.local_addr().unwrap());
    let records: Records = Arc::new(Mutex::new(initial.as_array().unwrap().clone()));

    let shared = Arc::clone(&records);
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| serve(stream, &shared)));
    (url, records)
}

fn serve(mut stream: TcpStream, records: &Records) {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let mut body = vec![0; header("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();

    let words: Vec<&str> = head[0].split(' ').collect();
    let (status, reply) = match header("authorization") == Some(format!("Bearer {TOKEN}").as_str()) {
        true => answer(words[0], words[1], &body, &mut records.lock().unwrap()),
        false => failure(403, 9109, "Invalid access token"),
    };
    let reply = reply.to_string();
    write!(
        stream,
        "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{reply}",
        reply.len()
    )
    .unwrap();
}

fn answer(
    method: &str,
    target: &str,
    body: &[u8],
    records: &mut Vec<serde_json::Value>,
) -> (u16, serde_json::Value) {
    let url = Url::parse(&format!("http://mock{target}")).unwrap();
    let name = url
        .query_pairs()
        .find(|(key, _)| key == "name")
        .map(|(_, name)| name.into_owned())
        .unwrap_or_default();
    let id = url.path().strip_prefix(RECORDS).map(|rest| rest.trim_start_matches('/'));
    let at = records.iter().position(|record| record["id"].as_str() == id);
    let mut body: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();

    let result = match (method, id, at) {
        ("GET", None, _) if name == "example.com" => json!([{ "id": "023e105f", "name": "example.com" }]),
        ("GET", None, _) if name.is_empty() => {
            json!([{ "id": "9a7806061", "name": "other.example" }, { "id": "023e105f", "name": "bücher.example" }])
        }
        ("GET", None, _) => json!([]),
        ("GET", Some(""), _) if name.is_empty() => {
            let (_, suffix) = url.query_pairs().find(|(key, _)| key == "name.endswith").unwrap();
            records.iter().filter(|it| it["name"].as_str().unwrap().ends_with(&*suffix)).cloned().collect()
        }
        ("GET", Some(""), _) => records.iter().filter(|record| record["name"] == name).cloned().collect(),
        ("POST", Some(""), _) => {
            if body["ttl"].as_u64().is_some_and(|ttl| (2..60).contains(&ttl)) {
                return failure(400, 9021, "TTL must be between 60 and 86400 seconds, or 1 for Automatic.");
            }
            if records.iter().any(|it| it["name"] == body["name"] && it["content"] == body["content"]) {
                return failure(400, 81058, "An identical record already exists.");
            }
            body["id"] = format!("{:x}", nodectl_base::clock::random_u64()).into();
            records.push(body.clone());
            body
        }
        ("PATCH", _, Some(at)) => {
            records[at]["ttl"] = body["ttl"].take();
            records[at].clone()
        }
        ("DELETE", _, Some(at)) => return (200, json!({ "result": { "id": records.remove(at)["id"] } })),
        _ => return failure(404, 81044, "Record does not exist."),
    };
    (200, json!({ "success": true, "errors": [], "messages": [], "result": result }))
}

fn failure(status: u16, code: u32, message: &str) -> (u16, serde_json::Value) {
    let errors = json!([{ "code": code, "message": message }]);
    (status, json!({ "success": false, "errors": errors, "messages": [], "result": null }))
}

fn summary(records: &Records) -> Vec<String> {
    let line =
        |it: &serde_json::Value| format!("{} {} {} {}", it["name"], it["content"], it["ttl"], it["proxied"]);
    records.lock().unwrap().iter().map(|record| line(record).replace(['"', '\\'], "")).collect()
}

fn address(text: &str) -> Value {
    Value::Address(text.parse().unwrap())
}

#[tokio::test]
async fn a_repeated_change_touches_only_the_named_records() {
    let record = |id: &str, name: &str, content: &str| json!({ "id": id, "type": "A", "name": name, "content": content, "ttl": 3600, "proxied": false });
    let (url, records) = start_mock(json!([
        record("a", "*.apps.example.com", "192.0.2.1"),
        record("b", "*.apps.example.com", "192.0.2.2"),
        record("c", "www.example.com", "192.0.2.2"),
    ]));
    let api = Cloudflare::new(&url, "", TOKEN).unwrap();

    let add = vec![address("192.0.2.1"), address("2001:db8::1")];
    let change = Change { add, remove: vec![address("192.0.2.2")], result: Vec::new() };
    for _ in 0..2 {
        api.apply("apps.example.com", "*.apps.example.com", 60, &change).await.unwrap();
    }

    assert_eq!(
        summary(&records),
        [
            "*.apps.example.com 192.0.2.1 60 false",
            "www.example.com 192.0.2.2 3600 false",
            "*.apps.example.com 2001:db8::1 60 false"
        ]
    );
    let existing = api.look_up("apps.example.com", "*.apps.example.com").await.unwrap();
    assert_eq!((existing.addresses.len(), existing.ttl_s), (2, Some(60)));
}

#[tokio::test]
async fn a_new_address_is_proxied_like_its_neighbours_and_a_challenge_is_removed_again() {
    let (url, records) = start_mock(json!([
        { "id": "a", "type": "A", "name": "example.com", "content": "192.0.2.1", "ttl": 1, "proxied": true },
    ]));
    let api = Cloudflare::new(&url, "", TOKEN).unwrap();
    let add = |value| Change { add: vec![value], ..Change::default() };

    api.apply("example.com", "example.com", 60, &add(address("192.0.2.2"))).await.unwrap();
    api.apply("example.com", "_acme-challenge.example.com", 60, &add(Value::Text("abc".into())))
        .await
        .unwrap();
    assert_eq!(
        summary(&records)[1..],
        ["example.com 192.0.2.2 60 true", "_acme-challenge.example.com abc 60 false"]
    );

    let remove = Change { remove: vec![Value::Text("abc".into())], ..Change::default() };
    api.apply("example.com", "_acme-challenge.example.com", 60, &remove).await.unwrap();
    assert_eq!(summary(&records).len(), 2);
}

#[tokio::test]
async fn a_refusal_is_reported_in_cloudflares_words() {
    let (url, _) = start_mock(json!([]));
    let change = Change { add: vec![address("192.0.2.1")], ..Change::default() };
    for (token, zone, expected) in [
        ("wrong", "example.com", "Cloudflare answered 403 Forbidden: Invalid access token (code 9109)"),
        (TOKEN, "example.com", "TTL must be between 60 and 86400 seconds"),
        (TOKEN, "example.org", "no zone for example.org"),
    ] {
        let error =
            Cloudflare::new(&url, "", token).unwrap().apply(zone, zone, 30, &change).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn international_zone_is_found_by_its_ascii_name() {
    let (url, records) = start_mock(json!([]));
    let change = Change { add: vec![address("192.0.2.1")], ..Change::default() };

    let api = Cloudflare::new(&url, "", TOKEN).unwrap();
    api.apply("apps.xn--bcher-kva.example", "*.apps.xn--bcher-kva.example", 60, &change).await.unwrap();
    assert_eq!(summary(&records), ["*.apps.xn--bcher-kva.example 192.0.2.1 60 false"]);
}

#[tokio::test]
async fn records_at_below_or_above_a_host_hide_it_from_the_wildcard() {
    let names = ["*", "mx", "key._domainkey.dkim", "eu", "*.red"];
    let (url, _) = start_mock(
        names.map(|name| json!({ "id": name, "name": format!("{name}.example.com") })).to_vec().into(),
    );
    let hosts = [
        ("plain.example.com", "example.com"),
        ("mx.example.com", "example.com"),
        ("dkim.example.com", "example.com"),
        ("shop.eu.example.com", "example.com"),
        ("shop.red.example.com", "red.example.com"),
    ];

    let hidden = Cloudflare::new(&url, "", TOKEN).unwrap().hidden_hosts("example.com", &hosts).await.unwrap();
    assert_eq!(hidden, ["mx.example.com", "dkim.example.com", "shop.eu.example.com"]);
}
