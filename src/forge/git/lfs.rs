//! Downloads files from a repository's Git LFS server, with its Batch API and basic transfers.
//!
//! The server chooses the address of each file. The program `git-lfs` is not used, because its requests to loopback
//! addresses would bypass the relay.

use super::tree::{Entry, Tree};
use super::{Error, Source};
use nodectl_base::outbound::{self, tls};
use nodectl_model::backoff::Backoff;
use nodectl_project::ignore::Ignore;
use nodectl_project::lfs::Pointer;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION};
use reqwest::{Client, Response, Url};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// In the app's repository, so that it outlasts a deploy. Each file is named by its checksum.
pub(super) const DIRECTORY: &str = "lfs";
const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";
/// The sizes of pointers without extensions.
const POINTER_BYTES: Range<u64> = 120..160;
/// The default of `git-lfs`, which every server accepts.
const BATCH_SIZE: usize = 100;
const REPLY_BYTES_MAX: u64 = 4 << 20;
const REDIRECTS_MAX: usize = 5;
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// These three are the defaults of `git-lfs`.
pub(super) const RETRIES_MAX: u32 = 8;
const RETRY: Backoff = Backoff::from_millis(250, 10_000);
const RETRY_AFTER_MAX: Duration = Duration::from_mins(5);

/// A failed transfer.
enum Failure {
    /// Another try may succeed. The server may have said when.
    Transient(Error, Option<Duration>),
    Lasting(Error),
}

impl<T: Into<Error>> From<T> for Failure {
    fn from(error: T) -> Self {
        Self::Lasting(error.into())
    }
}

/// The files that `lfs.fetchexclude` in the tree's `.lfsconfig` leaves as pointers.
pub(super) async fn exclusions(tree: &Tree) -> Result<Ignore, Error> {
    let blob = format!("--blob={}:.lfsconfig", tree.commit);
    // Git fails if the file or the key is absent.
    let list =
        tree.read(&["config", &blob, "--no-includes", "lfs.fetchexclude"], "").await.unwrap_or_default();
    let list = String::from_utf8_lossy(&list);
    let patterns: Vec<&str> = list.split(',').map(str::trim).collect();
    Ignore::parse_unanchored(&patterns.join("\n"))
        .map_err(|problem| Error::Refused(format!("invalid lfs.fetchexclude in .lfsconfig: {problem}")))
}

/// Deletes the stored files other than `wanted`.
pub(super) async fn prune(directory: &Path, wanted: &BTreeSet<String>) -> io::Result<()> {
    tokio::fs::create_dir_all(directory).await?;
    let mut files = tokio::fs::read_dir(directory).await?;
    while let Some(file) = files.next_entry().await? {
        if !wanted.contains(file.file_name().to_string_lossy().as_ref()) {
            tokio::fs::remove_file(file.path()).await?;
        }
    }
    Ok(())
}

/// The distinct pointers among these files.
pub(super) async fn pointers(tree: &Tree, mut small: Vec<&Entry>) -> Result<Vec<Pointer>, Error> {
    small.retain(|it| it.size_bytes.is_some_and(|size| POINTER_BYTES.contains(&size)));
    let input: String = small.iter().flat_map(|entry| [entry.object.as_str(), "\n"]).collect();
    // Each content is between an empty header line and a line break.
    let output = tree.read(&["cat-file", "--batch="], &input).await?;

    let mut pointers = BTreeSet::new();
    let mut start = 1;
    for size in small.iter().filter_map(|entry| entry.size_bytes) {
        let end = start + size as usize;
        pointers.extend(output.get(start..end).and_then(Pointer::parse));
        start = end + 2;
    }
    Ok(Vec::from_iter(pointers))
}

/// Stores the content of each pointer that `directory` lacks. A file that the server lacks does not stop the others.
pub(super) async fn download(
    source: &Source,
    pointers: &[Pointer],
    directory: &Path,
    retries: u32,
) -> Result<(), Error> {
    tokio::fs::create_dir_all(directory).await?;
    let mut session = Session { source, clients: BTreeMap::new(), absent: None };
    let is_stored = |pointer: &&Pointer| directory.join(&pointer.oid).exists();
    let mut pending: VecDeque<&Pointer> = pointers.iter().filter(|it| !is_stored(it)).collect();

    let mut failures = 0;
    while !pending.is_empty() {
        let count = pending.len();
        let result = session.fetch_batch(&mut pending, directory).await;
        if pending.len() < count {
            failures = 0;
        }
        match result {
            Ok(()) => {}
            Err(Failure::Transient(error, wait)) if failures < retries && wait <= Some(RETRY_AFTER_MAX) => {
                tracing::info!(%error, failures, "trying a Git LFS download again");
                tokio::time::sleep(wait.unwrap_or_default().max(RETRY.delay(failures))).await;
                failures += 1;
            }
            Err(Failure::Transient(error, _) | Failure::Lasting(error)) => return Err(error),
        }
    }
    session.absent.map_or(Ok(()), |oid| Err(server_error(&format!("lacks the object {oid:.12}"))))
}

struct Session<'a> {
    source: &'a Source,
    /// By host and port. Each connects only to addresses that were checked.
    clients: BTreeMap<(String, u16), Client>,
    /// An object that the server does not have.
    absent: Option<String>,
}

impl Session<'_> {
    /// Removes the pointers that it has dealt with. Each try asks for their addresses again, because those expire.
    async fn fetch_batch(
        &mut self,
        pending: &mut VecDeque<&Pointer>,
        directory: &Path,
    ) -> Result<(), Failure> {
        let batch: Vec<&Pointer> = pending.iter().copied().take(BATCH_SIZE).collect();
        let reply = self.locate(&batch).await?;
        let objects = reply["objects"].as_array().map_or(&[][..], Vec::as_slice);

        for pointer in batch {
            let object = objects.iter().find(|it| it["oid"] == pointer.oid.as_str()).unwrap_or(&Value::Null);
            match (object["actions"].get("download"), object["error"]["code"].as_u64()) {
                (Some(action), _) => self.store(pointer, action, directory).await?,
                (None, Some(code)) if is_transient(code) => {
                    return Err(Failure::Transient(server_error(&format!("answered {code}")), None));
                }
                (None, _) => self.absent = Some(pointer.oid.clone()),
            }
            pending.pop_front();
        }
        Ok(())
    }

    /// A repository with an SSH URL is asked over HTTPS, which works if it is public.
    fn endpoint(&self) -> Result<Url, Error> {
        let remote = &self.source.remote;
        parse_url(&format!("{}/{}.git/info/lfs/objects/batch", remote.web_origin(), remote.path()))
    }

    async fn locate(&mut self, pointers: &[&Pointer]) -> Result<Value, Failure> {
        let objects: Vec<Value> =
            pointers.iter().map(|it| json!({ "oid": it.oid, "size": it.size_bytes })).collect();
        let body = json!({ "operation": "download", "transfers": ["basic"], "objects": objects });
        let media_type = HeaderValue::from_static(MEDIA_TYPE);
        let headers = HeaderMap::from_iter([(ACCEPT, media_type.clone()), (CONTENT_TYPE, media_type)]);

        let response = self.send(self.endpoint()?, headers, Some(&body)).await?;
        let mut reply = Vec::new();
        copy(response, &mut reply, REPLY_BYTES_MAX).await?;
        Ok(serde_json::from_slice(&reply).map_err(|_| server_error("sent no JSON"))?)
    }

    async fn store(&mut self, pointer: &Pointer, action: &Value, directory: &Path) -> Result<(), Failure> {
        let mut headers = HeaderMap::new();
        for (name, value) in action["header"].as_object().into_iter().flatten() {
            let value = value.as_str().and_then(|text| HeaderValue::from_bytes(text.as_bytes()).ok());
            headers.extend(HeaderName::from_bytes(name.as_bytes()).ok().zip(value));
        }
        let response =
            self.send(parse_url(action["href"].as_str().unwrap_or_default())?, headers, None).await?;

        let partial = directory.join("partial");
        let mut file = tokio::fs::File::create(&partial).await?;
        copy(response, &mut file, pointer.size_bytes).await?;
        // Later deploys trust the file by its name.
        file.sync_all().await?;

        let pointer = pointer.clone();
        let verify = move || -> Result<(), Failure> {
            if !pointer.matches(&partial)? {
                let error = server_error(&format!("sent other content for the object {:.12}", pointer.oid));
                return Err(Failure::Transient(error, None));
            }
            Ok(std::fs::rename(&partial, partial.with_file_name(&pointer.oid))?)
        };
        tokio::task::spawn_blocking(verify).await.map_err(io::Error::other)?
    }

    /// Follows redirects. The token goes only to the repository's own LFS server, and `headers` only to their origin.
    async fn send(
        &mut self,
        mut url: Url,
        mut headers: HeaderMap,
        body: Option<&Value>,
    ) -> Result<Response, Failure> {
        for _ in 0..=REDIRECTS_MAX {
            let client = self.client(&url).await?;
            let mut request = match body {
                Some(body) => client.post(url.clone()).body(body.to_string()),
                None => client.get(url.clone()),
            };
            let needs_token =
                url.origin() == self.endpoint()?.origin() && !headers.contains_key(AUTHORIZATION);
            if let Some((user, password)) = self.source.remote.login().filter(|_| needs_token) {
                request = request.basic_auth(user, Some(password));
            }

            let response = request.headers(headers.clone()).send().await.map_err(transport_error)?;
            if response.status().is_success() {
                return Ok(response);
            }
            let refusal = server_error(&format!("answered {}", response.status()));
            if is_transient(response.status().as_u16().into()) {
                return Err(Failure::Transient(refusal, outbound::retry_after(response.headers())));
            }

            let location = response.headers().get(LOCATION).and_then(|it| url.join(it.to_str().ok()?).ok());
            let next = location.ok_or(refusal)?;
            if next.origin() != url.origin() {
                headers.clear();
            }
            url = next;
        }
        Err(server_error("redirects too often").into())
    }

    async fn client(&mut self, url: &Url) -> Result<Client, Failure> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_or_known_default().unwrap_or_default();
        if let Some(client) = self.clients.get(&(host.to_owned(), port)) {
            return Ok(client.clone());
        }

        let builder = self
            .source
            .destinations
            .http_client(host, port)
            .await?
            .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(IDLE_TIMEOUT)
            .read_timeout(IDLE_TIMEOUT)
            .tls_backend_preconfigured(tls::client_config(&self.source.ca_pem()?));
        let client = builder.build().map_err(transport_error)?;
        // The server may name any number of hosts.
        if self.clients.len() > REDIRECTS_MAX {
            self.clients.clear();
        }
        self.clients.insert((host.to_owned(), port), client.clone());
        Ok(client)
    }
}

async fn copy(
    mut response: Response,
    output: &mut (impl AsyncWrite + Unpin),
    mut bytes_left: u64,
) -> Result<(), Failure> {
    while let Some(chunk) = response.chunk().await.map_err(transport_error)? {
        bytes_left =
            bytes_left.checked_sub(chunk.len() as u64).ok_or_else(|| server_error("sent too much"))?;
        output.write_all(&chunk).await?;
    }
    Ok(output.flush().await?)
}

fn parse_url(text: &str) -> Result<Url, Error> {
    Url::parse(text).map_err(|_| server_error("has an invalid URL"))
}

/// Omits the URL, which may be signed.
fn transport_error(error: reqwest::Error) -> Failure {
    let problem = format!("is unreachable: {}", nodectl_base::errors::root_cause(&error.without_url()));
    Failure::Transient(server_error(&problem), None)
}

/// 501 means that the server has no Git LFS.
fn is_transient(status: u64) -> bool {
    matches!(status, 408 | 429 | 500 | 502..=504)
}

fn server_error(problem: &str) -> Error {
    Error::Refused(format!("the LFS server {problem}"))
}

#[cfg(test)]
mod tests {
    use super::super::{Destinations, Remote};
    use super::*;
    use nodectl_model::ClusterState;
    use nodectl_model::ids::TenantName;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    const OID: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    /// Downloads "abc" from a server that gives these answers in turn. An empty body is the list of the batch.
    async fn download_from(answers: &'static [(u16, &str)], directory: &Path) -> Result<(), Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let action = json!({ "download": { "href": format!("http://{address}/content") } });
        let list = json!({ "objects": [{ "oid": OID, "actions": action }] }).to_string();
        tokio::spawn(async move {
            for &(status, body) in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_u8().await.unwrap();
                let body = if body.is_empty() { &list } else { body };
                let head =
                    format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}", body.len());
                stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
                let _ = stream.read_to_end(&mut Vec::new()).await;
            }
        });

        let exempt = vec![("127.0.0.1".to_owned(), address.port())];
        let destinations = Destinations::new(&ClusterState::default(), &TenantName::default_tenant(), exempt);
        let source =
            Source::new(Remote::parse(&format!("http://{address}/a/b"), "", "").unwrap(), destinations);
        download(&source, &[Pointer { oid: OID.into(), size_bytes: 3 }], directory, 2).await
    }

    #[tokio::test]
    async fn only_a_transient_failure_is_retried_and_a_file_is_downloaded_once() {
        let directory = tempfile::tempdir().unwrap();
        let refused = download_from(&[(401, "no"), (200, ""), (200, "abc")], directory.path()).await;
        assert!(refused.unwrap_err().to_string().contains("answered 401"));

        let answers = &[(429, "wait"), (200, ""), (503, "down"), (200, ""), (200, "abc")];
        download_from(answers, directory.path()).await.unwrap();
        assert_eq!(std::fs::read(directory.path().join(OID)).unwrap(), b"abc");
        download_from(&[], directory.path()).await.unwrap();
    }
}
