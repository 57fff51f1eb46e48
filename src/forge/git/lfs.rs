//! Downloads files from a repository's Git LFS server, with its Batch API and basic transfers.
//!
//! The server chooses the address of each file. The program `git-lfs` is not used, because its requests to loopback
//! addresses would bypass the relay.

use super::tree::{Entry, Tree};
use super::{Error, Source};
use nodectl_base::outbound::{self, tls};
use nodectl_project::lfs::Pointer;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION};
use reqwest::{Client, Response, Url};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// In a deploy's scratch directory. Each file is named by its checksum.
pub(super) const DIRECTORY: &str = "lfs";
const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";
/// The sizes of pointers without extensions.
const POINTER_BYTES: Range<u64> = 120..160;
/// The default of `git-lfs`, which every server accepts.
const BATCH_SIZE: usize = 100;
const REPLY_BYTES_MAX: u64 = 4 << 20;
const REDIRECTS_MAX: usize = 5;
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The distinct pointers among these files.
pub(super) async fn pointers(tree: &Tree, entries: &[Entry]) -> Result<Vec<Pointer>, Error> {
    let small = entries.iter().filter(|it| it.size_bytes.is_some_and(|size| POINTER_BYTES.contains(&size)));
    let small: Vec<&Entry> = small.collect();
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

/// Stores the content of each pointer in `directory`. A file that the server lacks does not stop the others.
pub(super) async fn download(source: &Source, pointers: &[Pointer], directory: &Path) -> Result<(), Error> {
    tokio::fs::create_dir_all(directory).await?;
    let mut session = Session { source, clients: BTreeMap::new() };
    let mut result = Ok(());
    for batch in pointers.chunks(BATCH_SIZE) {
        let reply = session.locate(batch).await?;
        let objects = reply["objects"].as_array().map_or(&[][..], Vec::as_slice);
        for pointer in batch {
            let object = objects.iter().find(|object| object["oid"] == pointer.oid.as_str());
            match object.and_then(|object| object["actions"].get("download")) {
                Some(action) => session.store(pointer, action, directory).await?,
                None => result = Err(server_error(&format!("lacks the object {:.12}", pointer.oid))),
            }
        }
    }
    result
}

struct Session<'a> {
    source: &'a Source,
    /// By host and port. Each connects only to addresses that were checked.
    clients: BTreeMap<(String, u16), Client>,
}

impl Session<'_> {
    /// A repository with an SSH URL is asked over HTTPS, which works if it is public.
    fn endpoint(&self) -> Result<Url, Error> {
        let remote = &self.source.remote;
        parse_url(&format!("{}/{}.git/info/lfs/objects/batch", remote.web_origin(), remote.path()))
    }

    async fn locate(&mut self, pointers: &[Pointer]) -> Result<Value, Error> {
        let objects: Vec<Value> =
            pointers.iter().map(|it| json!({ "oid": it.oid, "size": it.size_bytes })).collect();
        let body = json!({ "operation": "download", "transfers": ["basic"], "objects": objects });
        let media_type = HeaderValue::from_static(MEDIA_TYPE);
        let headers = HeaderMap::from_iter([(ACCEPT, media_type.clone()), (CONTENT_TYPE, media_type)]);

        let response = self.send(self.endpoint()?, headers, Some(&body)).await?;
        let mut reply = Vec::new();
        copy(response, &mut reply, REPLY_BYTES_MAX).await?;
        serde_json::from_slice(&reply).map_err(|_| server_error("sent no JSON"))
    }

    async fn store(&mut self, pointer: &Pointer, action: &Value, directory: &Path) -> Result<(), Error> {
        let mut headers = HeaderMap::new();
        for (name, value) in action["header"].as_object().into_iter().flatten() {
            let value = value.as_str().and_then(|text| HeaderValue::from_str(text).ok());
            headers.extend(HeaderName::from_bytes(name.as_bytes()).ok().zip(value));
        }
        let response =
            self.send(parse_url(action["href"].as_str().unwrap_or_default())?, headers, None).await?;

        let partial = directory.join("partial");
        copy(response, &mut tokio::fs::File::create(&partial).await?, pointer.size_bytes).await?;

        let pointer = pointer.clone();
        let verify = move || match pointer.matches(&partial)? {
            true => Ok(std::fs::rename(&partial, partial.with_file_name(&pointer.oid))?),
            false => Err(server_error(&format!("sent other content for the object {:.12}", pointer.oid))),
        };
        tokio::task::spawn_blocking(verify).await.map_err(io::Error::other)?
    }

    /// Follows redirects. The token goes only to the repository's own LFS server, and `headers` only to their origin.
    async fn send(
        &mut self,
        mut url: Url,
        mut headers: HeaderMap,
        body: Option<&Value>,
    ) -> Result<Response, Error> {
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
            let location = response.headers().get(LOCATION).and_then(|it| url.join(it.to_str().ok()?).ok());
            let next = location.ok_or_else(|| server_error(&format!("answered {}", response.status())))?;
            if next.origin() != url.origin() {
                headers.clear();
            }
            url = next;
        }
        Err(server_error("redirects too often"))
    }

    async fn client(&mut self, url: &Url) -> Result<Client, Error> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_or_known_default().unwrap_or_default();
        if let Some(client) = self.clients.get(&(host.to_owned(), port)) {
            return Ok(client.clone());
        }

        let addresses = self.source.destinations.resolve(host, port).await?;
        let builder = outbound::http_client()
            .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .resolve_to_addrs(host, &addresses)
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
) -> Result<(), Error> {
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
fn transport_error(error: reqwest::Error) -> Error {
    server_error(&format!("is unreachable: {}", nodectl_base::errors::root_cause(&error.without_url())))
}

fn server_error(problem: &str) -> Error {
    Error::Refused(format!("the LFS server {problem}"))
}
