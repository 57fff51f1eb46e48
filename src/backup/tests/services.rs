//! Buckets that throttle, lock, archive or misreport their objects. The responses are those that the services
//! document.

use super::*;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

struct Request {
    method: String,
    /// Empty for a listing.
    key: String,
    /// Of a listing.
    prefix: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

type Response = (u16, Vec<u8>);
/// May replace the response to a read, or refuse a change.
type Fault = Box<dyn Fn(&Request, &[u8]) -> Option<Response> + Send>;

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    requests: Vec<Request>,
    fault: Option<Fault>,
}

#[derive(Clone, Default)]
struct Bucket(Arc<Mutex<State>>);

impl Bucket {
    fn start() -> (Self, Fixture) {
        let (bucket, listener) = (Self::default(), TcpListener::bind("127.0.0.1:0").unwrap());
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let server = bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                std::thread::spawn(move || server.serve(&stream));
            }
        });

        let store = s3::open_at(&endpoint, "s3://bucket", "secret").unwrap();
        (bucket, Fixture { repository: repository(&store), ..Fixture::new() })
    }

    fn set_fault(&self, fault: impl Fn(&Request, &[u8]) -> Option<Response> + Send + 'static) {
        self.0.lock().unwrap().fault = Some(Box::new(fault));
    }

    fn heal(&self) {
        self.0.lock().unwrap().fault = None;
    }

    fn keys(&self, directory: &str) -> Vec<String> {
        let prefix = format!("{PATH}/{directory}/");
        self.0.lock().unwrap().objects.keys().filter(|key| key.starts_with(&prefix)).cloned().collect()
    }

    fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.0.lock().unwrap().requests)
    }

    /// Answers one request.
    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let (method, target) = head.first()?.strip_suffix(" HTTP/1.1")?.split_once(' ')?;
        let headers: BTreeMap<String, String> =
            head.iter().filter_map(|line| line.split_once(": ")).map(|(a, b)| (a.into(), b.into())).collect();
        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body).ok()?;

        let url = reqwest::Url::parse(&format!("http://host{target}")).unwrap();
        let key = url.path().trim_start_matches("/bucket").trim_start_matches('/').to_owned();
        let query: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
        let prefix = query.get("prefix").cloned().unwrap_or_default();
        let request = Request { method: method.into(), key, prefix, headers, body };
        let range =
            request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let range =
            range.map(|(first, last)| (first.parse::<usize>().unwrap(), last.parse::<usize>().unwrap()));

        let (mut status, mut content) = self.answer(request, &query);
        let mut extra = String::new();
        if let Some((first, last)) = range.filter(|_| status == 200) {
            let last = last.min(content.len() - 1);
            extra = format!("content-range: bytes {first}-{last}/{}\r\n", content.len());
            (status, content) = (206, content[first..=last].to_vec());
        }
        let length = content.len();
        let head = format!(
            "HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"1\"\r\ncontent-length: {length}\r\n{extra}\r\n"
        );
        stream.write_all(&[head.as_bytes(), &content].concat()).ok()
    }

    fn answer(&self, request: Request, query: &BTreeMap<String, String>) -> Response {
        let State { objects, requests, fault } = &mut *self.0.lock().unwrap();
        let stored = objects.get(&request.key).cloned();
        let forced = fault.as_ref().and_then(|fault| fault(&request, stored.as_deref().unwrap_or_default()));

        let response = forced.unwrap_or_else(|| match request.method.as_str() {
            "PUT" => {
                objects.insert(request.key.clone(), request.body.clone());
                (200, Vec::new())
            }
            "DELETE" => {
                objects.remove(&request.key);
                (204, Vec::new())
            }
            _ if request.key.is_empty() => (200, listing(objects, query).into()),
            _ => stored.map_or_else(not_found, |content| (200, content)),
        });
        requests.push(request);
        response
    }
}

fn listing(objects: &BTreeMap<String, Vec<u8>>, query: &BTreeMap<String, String>) -> String {
    let prefix = query.get("prefix").map_or("", String::as_str);
    let is_listed = |rest: &str| !query.contains_key("delimiter") || !rest.contains('/');
    let listed = objects.iter().filter(|(key, _)| key.strip_prefix(prefix).is_some_and(is_listed));
    let entries = listed.map(|(key, content)| {
        let (size, time) = (content.len(), "2026-01-01T00:00:00Z");
        format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>")
    });
    format!("<ListBucketResult>{}</ListBucketResult>", entries.collect::<Vec<_>>().concat())
}

fn refusal(status: u16, code: &str, message: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>").into())
}

fn not_found() -> Response {
    refusal(404, "NoSuchKey", "The specified key does not exist.")
}

fn garbled(content: &[u8]) -> Response {
    (200, content.iter().map(|byte| !byte).collect())
}

/// Makes a backup for each seed, of one file that stays and one that changes.
fn back_up_versions<const N: usize>(fixture: &Fixture, seeds: [u8; N]) -> [Snapshot; N] {
    fixture.write("kept", noise(0, 20_000));
    seeds.map(|seed| {
        fixture.write("page", noise(seed, 20_000));
        fixture.back_up()
    })
}

#[track_caller]
fn assert_restores(fixture: &Fixture, snapshot: &Snapshot, seed: u8) {
    let restored = fixture.restore(snapshot);
    assert!(fs::read(restored.join("kept")).unwrap() == noise(0, 20_000));
    assert!(fs::read(restored.join("page")).unwrap() == noise(seed, 20_000));
}

#[test]
fn failed_reads_cost_no_backup() {
    let faults: [fn(&[u8]) -> Response; 2] = [|_| not_found(), garbled];
    std::thread::scope(|scope| {
        for (directory, fault) in
            ["snapshots", "index", "data"].into_iter().flat_map(|it| faults.map(|f| (it, f)))
        {
            scope.spawn(move || {
                let (bucket, fixture) = Bucket::start();
                let [first, second, third] = back_up_versions(&fixture, [1, 2, 3]);
                let keys = bucket.keys(directory);
                bucket.set_fault(move |request, content| {
                    (request.method == "GET" && keys.contains(&request.key)).then(|| fault(content))
                });

                let packs = bucket.keys("data");
                let _ = fixture.repository.verify();
                assert!(packs.iter().all(|pack| bucket.keys("data").contains(pack)), "{directory}");
                let _ = fixture.repository.prune(&[first.id], None);

                bucket.heal();
                assert_restores(&fixture, &second, 2);
                assert_restores(&fixture, &third, 3);
                assert!(fixture.repository.verify().unwrap().snapshots.iter().all(|it| it.damage.is_none()));
            });
        }
    });
}

#[test]
fn empty_list_of_backups_deletes_no_data() {
    let (bucket, fixture) = Bucket::start();
    let [first, second] = back_up_versions(&fixture, [1, 2]);
    bucket.set_fault(|request, _| {
        request.prefix.contains("/snapshots/").then(|| (200, "<ListBucketResult></ListBucketResult>".into()))
    });

    let forget = [first.id];
    assert!(fixture.repository.prune(&forget, None).is_err());
    assert!(fixture.repository.expire_archive(&forget).is_err());

    bucket.heal();
    assert_restores(&fixture, &second, 2);
}

#[test]
fn unreadable_base_backup_keeps_its_wal() {
    let (bucket, fixture) = Bucket::start();
    let bases = [1 << 24, 9 << 24].map(|lsn| {
        let source = Source { labels: crate::postgres::Base::labels(1, lsn, 1), ..fixture.source() };
        back_up(&[source], &fixture.options(), &mut NoWriters).unwrap().0.remove(0)
    });
    let chunk = format!("{PATH}/wal/00000001-0000000002000000-0000000002000100-5");
    bucket.0.lock().unwrap().objects.insert(chunk.clone(), b"wal".into());

    let older = bases[0].id.clone();
    bucket.set_fault(move |request, content| request.key.ends_with(&older).then(|| garbled(content)));
    assert!(fixture.repository.expire_archive(&[]).unwrap().is_some());
    assert_eq!(bucket.keys("wal"), [chunk]);
}

#[test]
fn uploads_carry_a_signed_checksum() {
    let (bucket, fixture) = Bucket::start();
    fixture.repository.store.write_file("file", "abc".into()).unwrap();

    let upload = bucket.take_requests().remove(0);
    // The digest of "abc" in RFC 1321.
    assert_eq!(upload.headers["content-md5"], "kAFQmDzST7DWlj99KOF/cg==");
    assert!(upload.headers["authorization"].contains("content-md5;"));
}

#[test]
fn locked_objects_stay_until_the_lock_ends() {
    for directory in ["/", "/index/", "/data/"] {
        let (bucket, fixture) = Bucket::start();
        bucket.set_fault(move |request, _| {
            let is_locked = request.method == "DELETE" && format!("/{}", request.key).contains(directory);
            is_locked.then(|| {
                refusal(409, "ObjectLockedByBucketPolicy", "The object is locked by the bucket policy.")
            })
        });
        fixture.repository.store.claim("owner", false).unwrap();
        let [first, second] = back_up_versions(&fixture, [1, 2]);

        let forget = [first.id];
        let pruned = fixture.repository.prune(&forget, None).unwrap();
        assert_eq!(pruned.protected, if directory == "/" { &forget[..] } else { &[] });
        assert_eq!((pruned.warning, fixture.repository.verify().unwrap().warning), (None, None));

        bucket.heal();
        assert_eq!(fixture.repository.prune(&forget, None).unwrap().remaining.len(), 1);
        assert_restores(&fixture, &second, 2);
    }
}

#[test]
fn new_backup_does_not_depend_on_cold_storage() {
    let (bucket, fixture) = Bucket::start();
    let [old] = back_up_versions(&fixture, [1]);
    let cold = bucket.keys("data");
    let archived = cold.clone();
    bucket.set_fault(move |request, _| {
        (request.method == "GET" && archived.contains(&request.key)).then(|| {
            refusal(403, "InvalidObjectState", "The operation is not valid for the object's storage class")
        })
    });

    let [new] = back_up_versions(&fixture, [2]);
    assert_restores(&fixture, &new, 2);
    for message in [
        fixture.repository.restore(&old.id, &fixture.new_directory()).unwrap_err().to_string(),
        fixture.repository.verify().unwrap_err().to_string(),
        fixture.repository.prune(&[], None).unwrap().warning.unwrap(),
    ] {
        assert!(message.contains("cold storage") && !message.contains("credentials"), "{message}");
    }
    assert!(cold.iter().all(|pack| bucket.keys("data").contains(pack)));

    assert_eq!(fixture.repository.prune(&[old.id], None).unwrap().warning, None);
    assert!(cold.iter().all(|pack| !bucket.keys("data").contains(pack)));
    assert_restores(&fixture, &new, 2);
}

#[test]
fn throttled_request_is_repeated_and_shows_its_reason() {
    let (bucket, fixture) = Bucket::start();
    let (store, attempts) = (fixture.repository.store.clone(), AtomicUsize::new(0));
    let reason = Arc::new(Mutex::new(None));
    let seen = reason.clone();
    bucket.set_fault(move |_, _| match attempts.fetch_add(1, Ordering::SeqCst) {
        0 => Some(refusal(400, "RequestTimeout", "Idle connections will be closed.")),
        1 => Some(refusal(503, "SlowDown", "Please reduce your request rate.")),
        2 => {
            *seen.lock().unwrap() = store.progress().delay;
            None
        }
        _ => None,
    });

    fixture.repository.store.write_file("file", "abc".into()).unwrap();
    assert!(reason.lock().unwrap().take().unwrap().contains("SlowDown"));
    assert_eq!(fixture.repository.store.progress().delay, None);
}

#[test]
fn small_files_share_requests() {
    let (bucket, fixture) = Bucket::start();
    (0..1000).for_each(|number| fixture.write(&format!("{}/{number}", number % 10), number.to_string()));
    let snapshot = fixture.back_up();

    bucket.take_requests();
    let restored = fixture.restore(&snapshot);
    assert!(bucket.take_requests().len() < 20);
    assert_eq!(fs::read_to_string(restored.join("7/997")).unwrap(), "997");
}
