//! A store in a bucket of an S3-compatible service.

use super::machine_role::MachineRole;
use super::retry::Retries;
use super::{Comparison, Files};
use crate::error::{Error, Result};
use bytes::Bytes;
use futures_util::TryStreamExt;
use md5::{Digest, Md5};
use nodectl_base::errors;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpClient, HttpConnector};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    ClientOptions, GetOptions, HeaderMap, HeaderValue, ListResult, ObjectStore, ObjectStoreExt, PutPayload,
    RetryConfig,
};
use std::ops::Range;
use std::time::Duration;

/// The longest wait for a response, or for the next part of one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Uploads slower than this time out.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 20_000;
/// The codes below status 500 of a request that stalled, was garbled on its way, or met another. The
/// third is Cloudflare R2's.
const PASSING_FAILURES: [&str; 5] =
    ["RequestTimeout", "IncompleteBody", "ClientDisconnect", "BadDigest", "OperationAborted"];

#[derive(Clone, Default)]
pub struct S3Settings {
    /// `s3://BUCKET/PREFIX`.
    pub url: String,
    /// Empty for AWS.
    pub endpoint: String,
    /// `us-east-1` if empty.
    pub region: String,
    /// Whether the bucket is in the path instead of the host name. By default it is if there is an endpoint.
    pub path_style: Option<bool>,
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: String,
    /// The URL of the instance metadata service, if the machine's role takes the place of keys.
    pub metadata_endpoint: Option<String>,
    /// How long a request that is throttled or fails is repeated; at least some seconds.
    pub patience: Duration,
}

pub(super) struct Bucket {
    url: String,
    prefix: Path,
    builder: AmazonS3Builder,
    client: AmazonS3,
    role: Option<MachineRole>,
    retries: Retries,
    runtime: tokio::runtime::Runtime,
}

#[derive(Debug)]
pub(super) struct Connector(pub reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

impl Bucket {
    pub fn new(settings: &S3Settings, client: reqwest::Client) -> Result<Self> {
        let url = settings.url.clone();
        let invalid = |problem: &str| Error::Invalid(format!("invalid backup store {url}: {problem}"));
        let rest = url.strip_prefix("s3://").ok_or_else(|| invalid("use s3://BUCKET/PREFIX"))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).map_err(|_| invalid("its prefix has an empty or relative part"))?;
        if !is_name(bucket) {
            return Err(invalid("a bucket's name has only letters, digits, dots, hyphens and underscores"));
        }

        // Without credentials, object_store would use the machine's role although nobody asked for that.
        let role = settings.metadata_endpoint.as_deref().map(MachineRole::new).transpose()?;
        if role.is_none() && (settings.access_key_id.is_empty() || settings.secret_access_key.is_empty()) {
            return Err(invalid("it needs an access key id and a secret access key"));
        }
        if !settings.access_key_id.bytes().chain(settings.session_token.bytes()).all(|b| b.is_ascii_graphic())
        {
            return Err(invalid("its credentials contain spaces or special characters"));
        }
        let region = if settings.region.is_empty() { "us-east-1" } else { &settings.region };
        if !is_name(region) {
            return Err(invalid("its region is not a name such as eu-central-1"));
        }

        let endpoint =
            bucket_endpoint(settings, bucket, region, nodectl_base::outbound::routes::is_ipv6_only())
                .map_err(invalid)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(&settings.access_key_id)
            .with_secret_access_key(&settings.secret_access_key)
            // TLS protects the body, and signing it would hash every byte once more.
            .with_unsigned_payload(endpoint.starts_with("https:"))
            // This makes object_store use the endpoint as it is.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(endpoint)
            // Not every service has it.
            .with_disable_bulk_delete(true)
            // Its own retries cannot be observed, and leave out some failures.
            .with_retry(RetryConfig { max_retries: 0, ..Default::default() })
            .with_http_connector(Connector(client));
        if !settings.session_token.is_empty() {
            builder = builder.with_token(&settings.session_token);
        }
        if let Some(role) = &role {
            builder = builder.with_credentials(role.provider());
        }

        let client = builder.clone().build().map_err(|error| invalid(&error.to_string()))?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let retries = Retries::new(settings.patience);
        Ok(Self { url, prefix, builder, client, role, retries, runtime: runtime.map_err(Error::failed)? })
    }

    fn locate(&self, path: &str) -> Path {
        self.prefix.parts().chain(path.split('/').filter(|part| !part.is_empty()).map(Into::into)).collect()
    }

    /// `None` if the object does not exist.
    fn wait<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> Result<Option<T>> {
        let store = self.url.clone();
        let outcome = self.runtime.block_on(async { tokio::time::timeout(limit, call).await });
        let outcome = outcome.map(|response| response.map_err(|error| errors::messages(&error)));
        if let (Some(role), Ok(Err(causes))) = (&self.role, &outcome)
            && let Some(failure) = role.failure(&store, causes)
        {
            return Err(failure);
        }
        if !matches!(&outcome, Ok(Err(causes)) if status(&causes.join(": ")).is_none()) {
            self.retries.note_connection();
        }

        match outcome {
            Ok(Ok(value)) => Ok(Some(value)),
            Ok(Err(causes)) => classify(store, &causes).map_or(Ok(None), Err),
            Err(_) => {
                Err(Error::Unreachable { store, cause: format!("no response for {} s", limit.as_secs()) })
            }
        }
    }

    /// For calls that name no existing object, so that "not found" means the bucket.
    fn require<T>(&self, limit: Duration, call: impl Future<Output = object_store::Result<T>>) -> Result<T> {
        self.wait(limit, call)?.ok_or_else(|| no_bucket(self.url.clone()))
    }

    /// Passes an object to `take` in pieces, with its length. Returns false if it does not exist.
    fn read(&self, path: &str, range: Option<Range<u64>>, mut take: impl FnMut(&[u8], u64)) -> Result<bool> {
        let (path, options) =
            (self.locate(path), GetOptions { range: range.map(Into::into), ..Default::default() });
        let Some(response) = self.wait(RESPONSE_TIMEOUT, self.client.get_opts(&path, options))? else {
            return Ok(false);
        };

        let length = response.range.end - response.range.start;
        let mut pieces = response.into_stream();
        while let Some(piece) = self.require(RESPONSE_TIMEOUT, pieces.try_next())? {
            take(&piece, length);
        }
        Ok(true)
    }

    /// The objects whose names begin with `prefix`. Each page is retried by itself.
    fn list_prefix(&self, prefix: &str, is_shallow: bool) -> Result<Vec<ListResult>> {
        let (mut pages, mut page_token) = (Vec::new(), None);
        loop {
            let delimiter = is_shallow.then(|| "/".into());
            let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
            let prefix = Some(prefix).filter(|prefix| *prefix != "/");
            let page = self.retries.run(Duration::ZERO, || {
                self.require(RESPONSE_TIMEOUT, self.client.list_paginated(prefix, options.clone()))
            })?;

            pages.push(page.result);
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(pages);
            }
        }
    }

    /// A client whose requests carry the checksum that Object Lock demands. Some services refuse the
    /// `x-amz-checksum-*` headers, and object_store signs `Content-MD5` only as a header of a whole client.
    fn client_for_upload(&self, content: &[Bytes]) -> Result<AmazonS3> {
        let digest = content.iter().fold(Md5::new(), |digest, piece| digest.chain_update(piece)).finalize();
        let value = HeaderValue::try_from(data_encoding::BASE64.encode(&digest)).map_err(Error::failed)?;
        let mut headers = HeaderMap::new();
        headers.insert("content-md5", value);

        let options = ClientOptions::new().with_default_headers(headers);
        self.builder.clone().with_client_options(options).build().map_err(Error::failed)
    }
}

impl Files for Bucket {
    /// Lists first, because some services create a bucket of any misspelt name at the first write.
    fn create(&self) -> Result<()> {
        self.children("").map(drop)
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let content = self.retries.run(Duration::ZERO, || {
            let mut content = Vec::new();
            let exists = self.read(path, range.clone(), |piece, length| {
                if content.is_empty() {
                    let _ = content.try_reserve_exact(usize::try_from(length).unwrap_or(0));
                }
                content.extend_from_slice(piece);
            });
            Ok(exists?.then(|| content.into()))
        });

        match content {
            // The range starts at or beyond the end.
            Err(Error::Corrupt { .. }) if range.is_some() => Ok(Some(Bytes::new())),
            content => content,
        }
    }

    fn put(&self, path: &str, content: &[Bytes]) -> Result<()> {
        let (client, path) = (self.client_for_upload(content)?, self.locate(path));
        let payload: PutPayload = content.iter().cloned().collect();
        let upload = Duration::from_secs(payload.content_length() as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        let attempt = || self.require(RESPONSE_TIMEOUT + upload, client.put(&path, payload.clone()));
        self.retries.run(upload, attempt).map(drop)
    }

    fn holds(&self, path: &str, content: &[Bytes]) -> Result<bool> {
        self.retries.run(Duration::ZERO, || {
            let (mut comparison, mut is_equal) = (Comparison::new(content), true);
            let exists =
                self.read(path, None, |piece, _| is_equal = is_equal && comparison.accepts(piece))?;
            Ok(exists && is_equal && comparison.is_complete())
        })
    }

    fn delete(&self, path: &str) -> Result<()> {
        let path = self.locate(path);
        self.retries.run(Duration::ZERO, || self.wait(RESPONSE_TIMEOUT, self.client.delete(&path))).map(drop)
    }

    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let pages = self.list_prefix(&format!("{}/", self.locate(directory)), false)?;
        let objects = pages.iter().flat_map(|page| &page.objects);
        Ok(objects.filter_map(|object| Some((object.location.filename()?.to_owned(), object.size))).collect())
    }

    fn children(&self, directory: &str) -> Result<(Vec<String>, Vec<String>)> {
        let directory = self.locate(directory);
        let pages = self.list_prefix(&format!("{directory}/"), true)?;

        let name = |path: &Path| path.filename().filter(|_| *path != directory).map(str::to_owned);
        let files = pages.iter().flat_map(|page| &page.objects).filter_map(|object| name(&object.location));
        Ok((files.collect(), pages.iter().flat_map(|page| &page.common_prefixes).filter_map(name).collect()))
    }

    fn is_listed(&self, path: &str) -> Result<bool> {
        let path = self.locate(path);
        let pages = self.list_prefix(path.as_ref(), true)?;
        Ok(pages.iter().flat_map(|page| &page.objects).any(|object| object.location == path))
    }

    fn delay(&self) -> Option<String> {
        self.retries.delay()
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// The URL below which the bucket's objects are.
fn bucket_endpoint(
    settings: &S3Settings,
    bucket: &str,
    region: &str,
    is_ipv6_only: bool,
) -> Result<String, &'static str> {
    // Only the dual-stack name has IPv6 addresses, but VPC endpoints and allowlists may know only the other.
    let service = if is_ipv6_only { "s3.dualstack" } else { "s3" };
    let endpoint = match settings.endpoint.as_str() {
        "" if region.starts_with("cn-") => format!("https://{service}.{region}.amazonaws.com.cn"),
        "" => format!("https://{service}.{region}.amazonaws.com"),
        endpoint if endpoint.contains("://") => endpoint.to_owned(),
        host => format!("https://{host}"),
    };
    let is_plain = |url: &reqwest::Url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && url.query().or(url.fragment()).or(url.password()).is_none()
    };
    let mut url = reqwest::Url::parse(&endpoint)
        .ok()
        .filter(is_plain)
        .ok_or("its endpoint is not a URL such as https://s3.example.com")?;

    // A wildcard certificate does not cover a bucket with dots.
    if settings.path_style.unwrap_or(!settings.endpoint.is_empty() || bucket.contains('.')) {
        return Ok(format!("{}/{bucket}", url.as_str().trim_end_matches('/')));
    }
    let host = url.domain().map(|domain| format!("{bucket}.{domain}"));
    host.and_then(|host| url.set_host(Some(&host)).ok())
        .ok_or("an endpoint at an IP address needs path style")?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn no_bucket(store: String) -> Error {
    Error::NoStore {
        store,
        cause: "the bucket does not exist; create it, or check its name and endpoint".into(),
    }
}

/// The failure that an error and its causes describe; `None` for an absent object.
///
/// object_store keeps the response private, so this reads its text. Only the code and the message are passed
/// on, because services echo the request's headers, with the session token, in the rest.
fn classify(store: String, causes: &[String]) -> Option<Error> {
    let text = causes.join(": ");
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split('<').next()?.trim().trim_end_matches('.').chars().take(200).collect::<String>())
    };
    let code = element("Code").unwrap_or_default();

    let Some(status) = status(&text) else {
        return Some(Error::Unreachable { store, cause: transport_cause(&text, causes) });
    };
    let cause = match element("Message") {
        Some(message) if !message.is_empty() => format!("{code}: {message}"),
        _ => format!("HTTP status {status} {code}").trim_end().to_owned(),
    };
    let is_about = |words: &[&str]| words.iter().any(|word| cause.to_ascii_lowercase().contains(word));

    Some(match status {
        _ if code == "NoSuchBucket" => no_bucket(store),
        404 => return None,
        _ if code == "InvalidObjectState" => Error::Unavailable {
            store,
            cause:
                "it is in cold storage; have the service restore the repository's objects, and exempt the \
                    store from lifecycle rules that archive them"
                    .into(),
        },
        // Before the test for a full store, since some services speak of a quota of requests.
        _ if status == 429 || code.starts_with("SlowDown") => {
            Error::Unreachable { store, cause: format!("it limits the rate of requests ({cause})") }
        }
        400 | 403 | 409 if is_about(&["objectlocked", "object lock", "worm protected", "legal hold"]) => {
            Error::Protected { store, cause }
        }
        _ if status == 507 || is_about(&["quota", "storagefull", "cap exceeded", "no space"]) => {
            Error::Full { store, cause, exceeded_share_bytes: None }
        }
        _ if is_about(&["timetooskewed"]) => {
            Error::Failed(format!("the backup store {store} refused a request: this node's clock is wrong"))
        }
        _ if status == 301 || is_about(&["region"]) => Error::Invalid(format!(
            "the backup store {store} is in another region or at another endpoint ({cause})"
        )),
        401 | 403 => Error::Credentials { store, cause },
        400 if is_about(&["token", "accesskey", "credential"]) => Error::Credentials { store, cause },
        416 => Error::Corrupt { repository: store, cause: "a file is shorter than it was".into() },
        _ if status == 408 || PASSING_FAILURES.contains(&code.as_str()) => {
            Error::Unreachable { store, cause }
        }
        500 | 502.. => Error::Unreachable { store, cause: format!("it fails or is full ({cause})") },
        _ => Error::Failed(format!("the backup store {store} refused a request ({cause})")),
    })
}

pub(super) fn status(text: &str) -> Option<u16> {
    text.split_once("status code: ")?.1.get(..3)?.parse().ok()
}

fn transport_cause(text: &str, causes: &[String]) -> String {
    if text.contains("UnknownIssuer") || text.contains("CaUsedAsEndEntity") {
        "its certificate is not trusted; give the certificate of its CA".into()
    } else if text.contains("InvalidContentType") || text.contains("corrupt message") {
        "it does not speak TLS; its endpoint may need http://".into()
    } else if text.contains("redirect without LOCATION") {
        "the bucket is in another region".into()
    } else if text.contains("invalid list response") {
        "its endpoint does not answer as an S3 service".into()
    } else {
        causes.last().map(|cause| cause.chars().take(200).collect()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_is_in_the_host_name_only_where_that_works() {
        let locate = |endpoint: &str, bucket, path_style| {
            let settings = S3Settings { endpoint: endpoint.into(), path_style, ..Default::default() };
            bucket_endpoint(&settings, bucket, "eu-west-1", false)
        };
        assert_eq!(
            bucket_endpoint(&S3Settings::default(), "b", "eu-west-1", true).unwrap(),
            "https://b.s3.dualstack.eu-west-1.amazonaws.com"
        );

        assert_eq!(locate("", "b", None).unwrap(), "https://b.s3.eu-west-1.amazonaws.com");
        assert_eq!(locate("", "a.b", None).unwrap(), "https://s3.eu-west-1.amazonaws.com/a.b");
        assert_eq!(locate("http://127.0.0.1:9000/", "b", None).unwrap(), "http://127.0.0.1:9000/b");
        assert_eq!(locate("s3.example.com", "b", Some(false)).unwrap(), "https://b.s3.example.com");
        assert!(locate("http://127.0.0.1", "b", Some(false)).is_err());
        assert!(locate("https://user:secret@example.com", "b", None).is_err());
    }

    #[test]
    fn responses_are_classified_without_echoing_the_request() {
        let failure = |status: u16, code: &str| {
            let body = format!("<Code>{code}</Code><Message>No.</Message><Token-0>secret</Token-0>");
            classify("s3://b".into(), &[format!("Server returned non-2xx status code: {status} X: {body}")])
        };

        assert_eq!(failure(404, "NoSuchKey"), None);
        assert!(matches!(failure(404, "NoSuchBucket"), Some(Error::NoStore { .. })));
        assert!(matches!(failure(403, "SignatureDoesNotMatch"), Some(Error::Credentials { .. })));
        assert!(matches!(failure(403, "QuotaExceeded"), Some(Error::Full { .. })));
        assert!(matches!(failure(507, "XMinioStorageFull"), Some(Error::Full { .. })));
        assert!(matches!(failure(403, "InvalidObjectState"), Some(Error::Unavailable { .. })));
        assert!(matches!(failure(409, "ObjectLockedByBucketPolicy"), Some(Error::Protected { .. })));
        assert!(matches!(failure(501, "NotImplemented"), Some(Error::Failed(_))));
        for (status, code) in
            [(503, "SlowDown"), (429, "TooManyRequests"), (400, "RequestTimeout"), (400, "ClientDisconnect")]
        {
            assert!(matches!(failure(status, code), Some(Error::Unreachable { .. })), "{code}");
        }

        let expired = failure(400, "ExpiredToken").unwrap();
        assert!(matches!(expired, Error::Credentials { .. }) && !expired.to_string().contains("secret"));
    }
}
