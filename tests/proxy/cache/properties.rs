//! Two proxies get the same tables and requests, and only one may cache. No client can tell them apart.

use super::origin::{Kind, Origin};
use super::{Received, send};
use crate::routing::rules;
use crate::support::{Proxy, key};
use nodectl_model::ids::{InstanceId, ReleaseNumber, ViewVersion};
use nodectl_model::routes::cache::SoleRelease;
use nodectl_model::routes::{Backend, BackendLocation, RoutingTable, Service};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const ROUTES: &str = "{host='a', header={x-beta='1'}, request_headers={x-side='beta'}}, {host='a'}, {host='b'}, \
                      {host='staff', allow=['127.0.0.0/8']}";
const CLOSED_ROUTES: &str =
    "{host='a', allow=['192.0.2.0/24']}, {host='b', maintenance=true}, {host='staff', allow=['127.0.0.0/8']}";
const WORDS: [&str; 7] = ["public", "chunked", "packed", "private", "session", "varied", "fallback"];
const CHANGES: usize = 14;
const REQUESTS_PER_CHANGE: usize = 24;

/// The app's state, as the cluster would project it.
struct World {
    kind: Kind,
    version: ViewVersion,
    app_created_unix_ms: u64,
    serving: Backend,
    /// It takes all requests, so that both proxies choose the same release.
    canary: Option<Backend>,
    is_stopped: bool,
    is_closed: bool,
}

impl World {
    async fn new(kind: Kind) -> Self {
        Self {
            kind,
            version: ViewVersion { incarnation: 1, index: 1, own: 0 },
            app_created_unix_ms: 1,
            serving: start_instance(kind, 1, 1).await,
            canary: None,
            is_stopped: false,
            is_closed: false,
        }
    }

    /// Makes one random change, and returns its name.
    async fn change(&mut self, random: &mut StdRng) -> &'static str {
        self.version.index += 1;
        self.is_stopped = false;
        self.is_closed = false;
        if let Some(canary) = self.canary.take() {
            if random.random_bool(0.5) {
                return "revert";
            }
            self.serving = canary;
            return "promote";
        }

        let id = self.version.index;
        let number = self.serving.release.0;
        let change =
            *["deploy", "canary", "stop", "close", "remove and add", "restore"].choose(random).unwrap();
        match change {
            "deploy" => self.serving = start_instance(self.kind, id, id).await,
            "canary" => self.canary = Some(start_instance(self.kind, id, id).await),
            "stop" => self.is_stopped = true,
            "close" => self.is_closed = true,
            // Either can give a release's number to other code.
            "restore" => {
                self.version.incarnation += 1;
                self.serving = start_instance(self.kind, id, number).await;
            }
            _ => {
                self.app_created_unix_ms += 1;
                self.serving = start_instance(self.kind, id, number).await;
            }
        }
        change
    }

    /// A table that still allows the cache during a canary must do no harm either.
    fn table(&self, may_cache: bool) -> RoutingTable {
        let mut service = Service::default();
        if !self.is_stopped {
            service.backends = [&self.serving].into_iter().chain(&self.canary).cloned().collect();
            service.shares = self.canary.iter().map(|canary| (canary.release, 1)).collect();
            service.cached_release = may_cache.then_some(SoleRelease {
                number: self.serving.release,
                app_created_unix_ms: self.app_created_unix_ms,
                watched_until_unix_ms: 0,
                is_self_contained: true,
            });
        }
        RoutingTable {
            version: self.version,
            rules: rules(if self.is_closed { CLOSED_ROUTES } else { ROUTES }),
            services: [(key("shop"), service)].into(),
            ..RoutingTable::default()
        }
    }
}

async fn start_instance(kind: Kind, id: u64, release: u64) -> Backend {
    let origin = Origin::start(kind, &format!("code-{id}")).await;
    Backend {
        instance: InstanceId(id),
        attempt: 0,
        place: BackendLocation::Here(origin.address),
        release: ReleaseNumber(release),
    }
}

/// A request line and its headers. `words` are few, so that requests repeat.
fn random_request(random: &mut StdRng, words: &[&str], tag: &str) -> (String, Vec<(&'static str, String)>) {
    let mut pick = |choices: &[&str]| (*choices.choose(random).unwrap()).to_owned();
    let line = format!(
        "{} {}/assets/{}-4f9c2e71.js{}",
        pick(&["GET", "GET", "GET", "GET", "HEAD"]),
        pick(&["a", "a", "a", "b", "staff"]),
        pick(words),
        pick(&["", "", "", "", "?v=2"]),
    );

    let mut headers = vec![
        ("cookie", pick(&["", "user=ann", "user=bob"])),
        ("accept", pick(&["*/*", "text/html"])),
        ("x-beta", pick(&["", "", "", "1"])),
        ("authorization", pick(&["", "", "", "", "", "Bearer ann"])),
        ("if-none-match", pick(&["", "", "", "", tag, "\"code-1\""])),
        ("x-request-id", pick(&["one", "two", "three"])),
    ];
    // A range of an app's own encoding has other bytes, which is as right, and cannot be decoded.
    headers.push(match pick(&["", "range", "gzip", "gzip, br"]) {
        choice if choice == "range" => ("range", "bytes=2-21".to_owned()),
        codings => ("accept-encoding", codings),
    });
    headers.retain(|(_, value)| !value.is_empty());
    (line, headers)
}

fn as_clients_see_it(response: &Received) -> (u16, &str, [&str; 5]) {
    let tag = response.header("etag").trim_start_matches("W/");
    let [cookie, id, range, control] =
        ["set-cookie", "x-request-id", "content-range", "cache-control"].map(|name| response.header(name));
    (response.status, response.body.as_str(), [tag, cookie, id, range, control])
}

/// Returns the number of hits.
async fn compare(seed: u64, kind: Kind) -> usize {
    let mut random = StdRng::seed_from_u64(seed);
    let mut world = World::new(kind).await;
    let cached = Proxy::start().await;
    let plain = Proxy::start().await;
    let mut history = Vec::new();
    let mut hits = 0;

    for round in 0..CHANGES {
        cached.serve(world.table(true)).await;
        plain.serve(world.table(false)).await;
        let tag = format!("\"code-{}\"", world.serving.instance.0);

        for _ in 0..REQUESTS_PER_CHANGE {
            let (line, headers) = random_request(&mut random, &["public", WORDS[round % WORDS.len()]], &tag);
            let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            let (actual, expected) =
                tokio::join!(send(cached.address, &line, &headers), send(plain.address, &line, &headers));

            let context = format!("seed {seed}, after {history:?}: {line} {headers:?}");
            assert_eq!(as_clients_see_it(&actual), as_clients_see_it(&expected), "{context}");
            let accepted = headers.iter().find(|(name, _)| *name == "accept-encoding").map_or("", |it| it.1);
            assert!(accepted.contains(actual.header("content-encoding")), "{context}");
            assert!(!expected.is_hit() && (world.canary.is_none() || !actual.is_hit()), "{context}");
            hits += usize::from(actual.is_hit());
        }
        history.push(world.change(&mut random).await);
    }

    cached.end().await;
    plain.end().await;
    hits
}

#[tokio::test]
async fn app_looks_the_same_with_and_without_the_cache() {
    for seed in 0..2 {
        assert!(compare(seed, Kind::App).await >= 20, "seed {seed} has too few hits to show anything");
    }
}

#[tokio::test]
async fn site_looks_the_same_with_and_without_the_cache() {
    for seed in 2..4 {
        assert!(compare(seed, Kind::Site).await >= 20, "seed {seed} has too few hits to show anything");
    }
}
