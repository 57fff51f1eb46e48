//! The cache: its hits, encodings and accounts. `properties.rs` compares a proxy with it to one without.

mod origin;
mod properties;

use crate::mesh::Mesh;
use crate::routing::{access_log, rules};
use crate::support::*;
use http::HeaderMap;
use http_body_util::BodyExt;
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::cache::SoleRelease;
use origin::{Kind, Origin};
use std::io::Read;
use std::net::SocketAddr;

const SCRIPT: &str = "/assets/public-4f9c2e71.js";

/// A response, with its body decoded.
#[derive(Debug)]
struct Received {
    status: u16,
    headers: HeaderMap,
    body: String,
}

impl Received {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn is_hit(&self) -> bool {
        self.header("cache-status") == "nodectl; hit"
    }
}

/// Sends `METHOD host/path` on a connection of its own, so that all workers get requests.
async fn send(proxy: SocketAddr, line: &str, headers: &[(&'static str, &str)]) -> Received {
    let (method, url) = line.split_once(' ').unwrap();
    let (host, path) = url.split_at(url.find('/').unwrap());
    let mut request = request(method, host, path, empty());
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }

    let exchange = async {
        let mut sender = client(proxy).await;
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        (head, body.collect().await.unwrap().to_bytes())
    };
    let (head, encoded) = tokio::time::timeout(DEADLINE, exchange).await.unwrap();

    let mut received = Received { status: head.status.as_u16(), headers: head.headers, body: String::new() };
    let mut decoder: Box<dyn Read + '_> = match received.header("content-encoding") {
        "br" if !encoded.is_empty() => Box::new(brotli::Decompressor::new(&encoded[..], 4096)),
        "gzip" if !encoded.is_empty() => Box::new(flate2::read::GzDecoder::new(&encoded[..])),
        _ => Box::new(&encoded[..]),
    };
    decoder.read_to_string(&mut received.body).unwrap();
    received
}

fn sole(number: u64) -> SoleRelease {
    SoleRelease { number: ReleaseNumber(number), is_self_contained: true, ..SoleRelease::default() }
}

fn allow_cache(table: &mut RoutingTable, routes: &str, release: SoleRelease) {
    table.rules = rules(routes);
    table.services.get_mut(&key("shop")).unwrap().cached_release = Some(release);
}

async fn start(kind: Kind, routes: &str, release: SoleRelease) -> (Proxy, Origin) {
    let origin = Origin::start(kind, "first").await;
    let proxy = Proxy::start().await;
    let mut table = table(1, &[("shop", &[(1, origin.address)])]);
    allow_cache(&mut table, routes, release);
    proxy.serve(table).await;
    (proxy, origin)
}

#[tokio::test]
async fn site_is_served_compressed_by_the_node_that_was_asked() {
    let origin = Origin::start(Kind::Site, "first").await;
    let mut mesh = Mesh::start(&["a", "a"]).await;
    for at in 0..2 {
        let allow = |table: &mut RoutingTable| allow_cache(table, "{host='a'}", sole(1));
        mesh.serve_changed(at, &[("shop", &[(1, 0, origin.address)])], allow).await;
    }
    let get = async |accepted: &str| send(mesh.address(1), "GET a/", &[("accept-encoding", accepted)]).await;

    let first = get("br, gzip").await;
    assert_eq!(first.header("cache-status"), "nodectl; fwd=miss; stored");
    assert_eq!([first.header("content-encoding"), first.header("nodectl-site")], ["gzip", ""]);

    until("Brotli is ready", async || get("br").await.header("content-encoding") == "br").await;
    for (accepted, coding, tag) in [
        ("gzip, br", "br", "W/\"first\""),
        ("br;q=0, gzip", "gzip", "W/\"first\""),
        ("identity", "", "\"first\""),
    ] {
        let hit = get(accepted).await;
        assert!(hit.is_hit() && hit.body == first.body, "{hit:?}");
        assert_eq!([hit.header("content-encoding"), hit.header("etag")], [coding, tag]);
        assert_eq!(hit.header("vary"), "accept-encoding");
    }
    assert_eq!(origin.seen(), 1);
    mesh.end().await;
}

#[tokio::test]
async fn concurrent_misses_make_one_request_and_hits_are_no_load_of_a_release() {
    let (proxy, origin) = start(Kind::App, "{host='a'}", sole(1)).await;
    let line = format!("GET a{SCRIPT}?slowly");
    let responses = futures_util::future::join_all((0..20).map(|_| send(proxy.address, &line, &[]))).await;
    assert_eq!(responses.iter().filter(|response| response.is_hit()).count(), 19);
    assert!(responses.iter().all(|response| response.headers.contains_key("age") == response.is_hit()));
    assert_eq!(origin.seen(), 1);

    until("all requests are logged", async || access_log(&proxy).await.len() == 20).await;
    let mut hits = access_log(&proxy).await;
    hits.retain(|entry| entry["cache"] == "hit" && entry["release"] == 1 && entry["instance"].is_null());
    assert_eq!(hits.len(), 19);

    let stats = proxy.supervisor().stats().await.unwrap();
    let accounts = proxy.supervisor().stats_and_accounts().await.unwrap().1;
    let service = &stats.services[&key("shop")];
    assert_eq!([service.by_class[1], service.cache_hits], [20, 19]);
    assert_eq!(stats.instances.values().map(|instance| instance.requests).sum::<u64>(), 1);
    let arrivals = [None, Some(ReleaseNumber(1))].map(|release| accounts[&(key("shop"), release)].arrivals);
    assert_eq!(arrivals, [20, 1]);
    proxy.end().await;
}

#[tokio::test]
async fn hit_needs_no_instance_but_obeys_the_rate_limit() {
    let routes = "{host='a', rate_limit='1/h', rate_burst=2}";
    let (proxy, _origin) = start(Kind::App, routes, sole(1)).await;
    let line = format!("GET a{SCRIPT}");
    send(proxy.address, &line, &[]).await;

    let mut asleep = table(2, &[("shop", &[])]);
    allow_cache(&mut asleep, routes, sole(1));
    let service = asleep.services.get_mut(&key("shop")).unwrap();
    service.on_demand = true;
    service.expected = true;
    proxy.serve(asleep).await;

    assert!(send(proxy.address, &line, &[]).await.is_hit());
    assert_eq!(send(proxy.address, &line, &[]).await.status, 429);
    assert_eq!(proxy.supervisor().stats().await.unwrap().services[&key("shop")].waited, 0);
    proxy.end().await;
}

#[tokio::test]
async fn responses_that_may_change_or_be_private_always_come_from_the_app() {
    let with_mounts = SoleRelease { is_self_contained: false, ..sole(1) };
    let watched = SoleRelease { watched_until_unix_ms: u64::MAX, ..sole(1) };
    for (kind, options, release, paths) in [
        (Kind::App, "", sole(1), "/public.js /assets/public-4f9c2e71.png /assets/large-4f9c2e71.js"),
        (Kind::App, ", cache=false", sole(1), SCRIPT),
        (Kind::App, ", allow=['127.0.0.0/8']", sole(1), SCRIPT),
        (Kind::App, "", watched, SCRIPT),
        (Kind::App, "", sole(2), SCRIPT),
        (Kind::Site, "", sole(1), "/fallback"),
        (Kind::Site, "", with_mounts, "/ /assets/public-4f9c2e71.js"),
        (Kind::RelayOfSite, "", sole(1), "/ /assets/public-4f9c2e71.js"),
    ] {
        let (proxy, origin) = start(kind, &format!("{{host='a'{options}}}"), release).await;
        for path in paths.split(' ').flat_map(|path| [path, path]) {
            let before = origin.seen();
            let response = send(proxy.address, &format!("GET a{path}"), &[]).await;
            assert!(response.status == 200 && response.body.ends_with("end"), "{kind:?} {options} {path}");
            assert_eq!(origin.seen(), before + 1, "{kind:?} {options} {path}");
        }
        proxy.end().await;
    }
}

#[tokio::test]
async fn expired_script_is_fetched_again() {
    let (proxy, _origin) = start(Kind::App, "{host='a'}", sole(1)).await;
    let get = async || send(proxy.address, "GET a/assets/brief-4f9c2e71.js", &[]).await;
    until("it has expired", async || get().await.header("cache-status") == "nodectl; fwd=stale; stored")
        .await;
    proxy.end().await;
}

#[tokio::test]
async fn large_hit_is_the_same_once_it_is_sent_from_a_file() {
    let (proxy, _origin) = start(Kind::Site, "{host='a'}", sole(1)).await;
    let expected = "first a /medium   \n".repeat(30_000) + "end";
    let large = "first a /medium?second   \n".repeat(30_000) + "end";

    // Enough for every worker to make a file. Each body has two frames.
    for round in 0..100 {
        let headers: &[(&str, &str)] = if round % 2 == 0 { &[("connection", "close")] } else { &[] };
        assert!(send(proxy.address, "GET a/medium", headers).await.body == expected, "round {round}");
    }
    for round in 0..100 {
        assert!(send(proxy.address, "GET a/medium?second", &[]).await.body == large, "round {round}");
    }

    let part = send(proxy.address, "GET a/medium", &[("range", "bytes=19-100018")]).await;
    assert!(part.is_hit() && part.body == expected[19..=100_018]);
    proxy.end().await;
}
