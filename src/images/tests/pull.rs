//! Pulls from a mock registry, for behaviour that a plain local registry never shows: token
//! authentication, redirects, rate limits, broken connections and corrupt content.

use super::super::pull::{Credentials, Endpoint, Error, Login, Options, verify_login};
use super::super::{Imported, Reuse, Store, Usage, name::ImageName};
use super::build::*;
use super::{import, is_root, open};
use nodectl_model::app::secret::SecretValue;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

type Headers = BTreeMap<String, String>;

/// Serves HTTP on loopback, one request per connection, and returns `HOST:PORT`.
fn serve(mut respond: impl FnMut(&str, &Headers) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = listener.local_addr().unwrap().to_string();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let headers = head.iter().filter_map(|line| line.split_once(": "));
            let headers = headers.chain(head[0].split(' ').next().map(|method| (":method", method)));
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            let _ = stream.write_all(&respond(path, &headers));
        }
    });

    host
}

fn response(status: u16, header: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n{header}", body.len());
    [head.trim_end().as_bytes(), b"\r\n\r\n", body].concat()
}

fn content() -> Vec<u8> {
    (0..50_000u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect()
}

fn layer() -> BuiltLayer {
    BuiltLayer::new(GZIP, &Tar::new().file("content", &content()).end())
}

/// A repository whose tag `1` is an index of one image for each architecture.
fn repository(architectures: &[&str]) -> Layout {
    let mut layout = Layout::new();
    let images: Vec<_> =
        architectures.iter().map(|name| with_platform(layout.image(&[layer()], name), name)).collect();
    layout.index(&images);
    layout
}

fn answer(layout: &Layout, path: &str) -> Vec<u8> {
    let file = match path.rsplit('/').next().unwrap() {
        "" | "1" => "index.json".to_owned(),
        digest => format!("blobs/{}", digest.replace(':', "/")),
    };
    layout.files.get(&file).map_or_else(|| response(404, "", b""), |body| response(200, "", body))
}

fn endpoint(host: &str, password: Option<&str>) -> Endpoint {
    let login =
        password.map(|text| Login { username: "ann".into(), password: SecretValue::new(text.into()) });
    let credentials = login.map(Credentials::Password);
    Endpoint { host: host.to_owned(), plain_http: true, credentials, ..Endpoint::default() }
}

fn with_store(test: impl FnOnce(&Store)) {
    if is_root() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _context = runtime.enter();
        test(&open(tempfile::tempdir().unwrap().path()));
    }
}

fn pull(store: &Store, endpoint: Endpoint, reference: &str) -> Result<Imported, Error> {
    pull_with(store, endpoint, reference, &options())
}

fn options() -> Options {
    Options { reuse: Reuse::Any, current: None, other_registries: None }
}

fn pull_with(
    store: &Store,
    endpoint: Endpoint,
    reference: &str,
    options: &Options,
) -> Result<Imported, Error> {
    let name = ImageName::parse(&format!("{}/{reference}", endpoint.host)).unwrap();
    store.pull(&name, endpoint, options, &CancellationToken::new(), &mut |_| ())
}

fn assert_pulled(store: &Store, image: &Imported) {
    assert!(std::fs::read(store.unpack(&image.manifest).unwrap()[0].join("content")).unwrap() == content());
}

fn assert_fails(store: &Store, result: Result<Imported, Error>, expected: &str) {
    let message = result.expect_err(expected).to_string();
    assert!(message.contains(expected), "{expected}: {message}");
    assert_eq!(store.usage().unwrap(), Usage::default(), "{expected}");
    assert_eq!(std::fs::read_dir(store.root().join("tmp")).unwrap().count(), 0, "{expected}");
}

#[test]
fn expired_tokens_are_renewed_and_blob_storage_sees_no_credentials() {
    with_store(|store| {
        let layout = repository(&["s390x", &architecture()]);
        let blobs = layout.clone();
        let storage = serve(move |path, headers| match headers.get("authorization") {
            None => answer(&blobs, path),
            Some(_) => response(400, "", b""),
        });

        // Every token is good for one request.
        let mut token = 0;
        let (token_requests, requested) = mpsc::channel();
        let host = serve(move |path, headers| {
            let authorization = headers.get("authorization").map_or("", String::as_str);
            if path.starts_with("/token") {
                token_requests.send(path.to_owned()).unwrap();
                return match authorization {
                    "Basic YW5uOnJpZ2h0" => {
                        response(200, "", json!({"access_token": token.to_string()}).to_string().as_bytes())
                    }
                    "" => response(200, "", br#"{"token": "anonymous"}"#),
                    _ => response(401, "", b""),
                };
            }

            if authorization != format!("Bearer {token}") {
                let challenge = format!(
                    "www-authenticate: Bearer realm=\"http://{}/token\",service=\"mock\"",
                    headers["host"]
                );
                return response(401, &challenge, b"");
            }

            token += 1;
            match path.contains("/blobs/") {
                true => response(307, &format!("location: http://{storage}{path}"), b""),
                false => answer(&layout, path),
            }
        });
        assert_fails(
            store,
            pull(store, endpoint(&host, None), "shop:1"),
            "needs `nodectl image registry login",
        );
        assert_eq!(requested.recv().unwrap(), "/token?service=mock&scope=repository%3Ashop%3Apull");
        assert_fails(
            store,
            pull(store, endpoint(&host, Some("wrong")), "shop:1"),
            "wrong username or password",
        );

        verify_login(endpoint(&host, Some("right")), CancellationToken::new()).unwrap();
        assert_pulled(store, &pull(store, endpoint(&host, Some("right")), "shop:1").unwrap());
    });
}

#[test]
fn a_pull_waits_out_a_rate_limit_and_resumes_a_broken_download() {
    with_store(|store| {
        let (layout, blob) = (repository(&[&architecture()]), layer().blob);
        let digest = super::super::streams::digest_bytes(&blob);
        let (ranges, requested) = mpsc::channel();
        let (mut limited_at, mut downloads) = (None, 0);
        let host = serve(move |path, headers| {
            let Some(since) = limited_at else {
                limited_at = Some(Instant::now());
                return response(429, "retry-after: 1", b"");
            };
            assert!(since.elapsed() >= Duration::from_secs(1), "Retry-After was ignored");

            if !path.ends_with(digest.as_str()) {
                return answer(&layout, path);
            }

            ranges.send(headers.get("range").cloned().unwrap_or_default()).unwrap();
            downloads += 1;
            let mut whole = response(200, "", &blob);

            // The first two break off after 1,000 and 2,000 bytes; the second ignores the range.
            whole.truncate(whole.len() - blob.len() + downloads * 1_000);
            if downloads < 3 { whole } else { response(206, "", &blob[2_000..]) }
        });
        assert_pulled(store, &pull(store, endpoint(&host, None), "shop:1").unwrap());

        pull(store, endpoint(&host, None), "shop:1").expect("a second pull downloads no layer");
        assert_eq!(requested.try_iter().collect::<Vec<_>>(), ["", "bytes=1000-", "bytes=2000-"]);
    });
}

#[test]
fn each_failure_has_its_own_message_and_leaves_nothing() {
    with_store(|store| {
        let good = repository(&[&architecture()]);
        let (mut corrupt, mut incomplete, mut forged) = (good.clone(), good.clone(), good.clone());
        corrupt.files.get_mut(&Layout::blob_name(&layer().blob)).unwrap()[20] ^= 0xff;
        incomplete.files.remove(&Layout::blob_name(&layer().blob));

        let zeros = "0".repeat(64);
        forged.files.insert(format!("blobs/sha256/{zeros}"), good.files["index.json"].clone());
        for (layout, reference, expected) in [
            (good, "shop:2", "tag 2 of shop was not found"),
            (repository(&["s390x"]), "shop:1", "it has linux/s390x"),
            (corrupt, "shop:1", "bad digest"),
            (incomplete, "shop:1", "does not have it"),
            (forged, &format!("shop@sha256:{zeros}"), "bad digest"),
        ] {
            let host = serve(move |path, _| answer(&layout, path));
            assert_fails(store, pull(store, endpoint(&host, None), reference), expected);
        }

        for (reply, expected) in [
            (response(429, "retry-after: 3600", b""), "rate limit reached; try again in 3600 s"),
            (response(302, "location: /again", b""), "redirected more than"),
            (response(200, "", b"<html>"), "the manifest is not valid"),
            (response(200, "", br#"{"schemaVersion": 1, "fsLayers": []}"#), "schema 1"),
        ] {
            let host = serve(move |_, _| reply.clone());
            assert_fails(store, pull(store, endpoint(&host, None), "shop:1"), expected);
        }
    });
}

#[test]
fn errors_quote_the_registry_without_the_password() {
    with_store(|store| {
        let message = format!("{}: password hunter2 has expired", "arn ".repeat(50));
        let body = json!({"errors": [{"code": "DENIED", "message": message}]}).to_string();
        for (status, header) in [
            (401, "www-authenticate: Basic"),
            (401, "www-authenticate: Bearer realm=/token"),
            (403, ""),
            (404, ""),
            (412, ""),
        ] {
            let reply = response(status, header, body.as_bytes());
            let host = serve(move |_, _| reply.clone());
            let result = pull(store, endpoint(&host, Some("hunter2")), "shop:1");
            assert_fails(store, result, "password [redacted] has expired");
        }
    });
}

#[test]
fn an_unchanged_tag_is_checked_with_head_and_a_moved_one_is_pulled() {
    with_store(|store| {
        let layout = Arc::new(Mutex::new(repository(&["s390x", &architecture()])));
        let (served, (downloads, downloaded)) = (layout.clone(), mpsc::channel());
        let host = serve(move |path, headers| {
            let layout = served.lock().unwrap();
            if headers[":method"] == "HEAD" {
                let digest = super::super::streams::digest_bytes(&layout.files["index.json"]);
                return response(200, &format!("docker-content-digest: {digest}"), b"");
            }
            downloads.send(path.contains("/manifests/")).unwrap();
            answer(&layout, path)
        });
        let manifest_downloads = || downloaded.try_iter().filter(|is_manifest| *is_manifest).count();

        let first = pull(store, endpoint(&host, None), "shop:1").unwrap().manifest;
        assert_eq!(manifest_downloads(), 2);
        store.gc(|| [first.clone()].into()).unwrap();

        let options = Options { current: Some(first.clone()), ..options() };
        let pull_again = || pull_with(store, endpoint(&host, None), "shop:1", &options).unwrap().manifest;
        assert_eq!((pull_again(), manifest_downloads()), (first.clone(), 0));

        *layout.lock().unwrap() = Layout::of(&[layer(), layer()]);
        assert_ne!(pull_again(), first);
    });
}

#[test]
fn a_registry_behind_a_redirect_is_answered_with_its_own_login() {
    with_store(|store| {
        let layout = repository(&[&architecture()]);
        let target = serve(move |path, headers| match headers.get("authorization").map(String::as_str) {
            Some("Basic YW5uOnJpZ2h0") if path.starts_with("/token") => {
                response(200, "", br#"{"token": "t"}"#)
            }
            Some("Bearer t") => answer(&layout, path),
            None => response(401, "www-authenticate: Bearer realm=/token", b""),
            Some(_) => response(400, "", br#"{"message": "these are the credentials of another host"}"#),
        });
        let location = format!("location: http://{target}");
        let front = serve(move |path, headers| match headers.get("authorization").map(String::as_str) {
            Some("Basic YW5uOmZyb250") => response(307, &format!("{location}{path}"), b""),
            _ => response(401, "www-authenticate: Basic", b""),
        });

        let anonymous = pull(store, endpoint(&front, Some("front")), "shop:1");
        assert_fails(store, anonymous, &format!("needs `nodectl image registry login {target}`"));

        let look_up =
            |host: &str, repository: &str| Ok(endpoint(host, (repository == "shop").then_some("right")));
        let options = Options { other_registries: Some(Arc::new(look_up)), ..options() };
        assert_pulled(store, &pull_with(store, endpoint(&front, Some("front")), "shop:1", &options).unwrap());
    });
}

#[test]
fn a_pull_onto_a_full_disk_leaves_nothing() {
    let temporary = tempfile::tempdir().unwrap();
    let disk = temporary.path().to_owned();
    super::in_own_mounts(move || {
        with_store(|_| {
            super::mount("tmpfs", &disk, "tmpfs", "size=128k");
            let (store, layout) = (open(&disk), repository(&[&architecture()]));
            let host = serve(move |path, _| answer(&layout, path));
            assert_fails(&store, pull(&store, endpoint(&host, None), "shop:1"), "no space left");
        });
    });
}

#[test]
fn an_exported_image_loads_with_the_same_name_and_digest() {
    with_store(|store| {
        let temporary = tempfile::tempdir().unwrap();
        let at = temporary.path();
        let original = import(store, &write(at, "in.tar", &Layout::of(&[layer()]).tar())).unwrap().remove(0);
        let mut archive = Vec::new();
        store.export(&[("shop:1".parse().unwrap(), original.manifest.clone())], &mut archive).unwrap();
        let loaded = import(&open(at), &write(at, "out.tar", &archive)).unwrap().remove(0);
        assert_eq!((loaded.names, loaded.manifest), (original.names, original.manifest));
    });
}
