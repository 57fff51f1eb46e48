//! Parses the URLs and range headers of the distribution API.

use super::{Code, Error, OciDigest};
use nodectl_model::ids::Digest;
use std::ops::Range;

#[derive(Debug, PartialEq, Eq)]
pub enum Route<'a> {
    Ping,
    Catalog,
    /// Between servers only: the receiver fetches a copy of the blob.
    Replica(Digest),
    Repository(&'a str, Resource<'a>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    Blob(OciDigest),
    NewUpload,
    Upload(&'a str),
    Manifest(Reference<'a>),
    Tags,
    Referrers(OciDigest),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference<'a> {
    Tag(&'a str),
    Digest(OciDigest),
}

impl<'a> Route<'a> {
    /// Parses a percent-decoded path from the right, because a repository's name has slashes.
    pub fn parse(path: &'a str) -> Result<Self, Error> {
        let path = path.strip_prefix("/v2").unwrap_or(path).trim_matches('/');
        let unknown = || Code::NameUnknown.error("the distribution API has no such path");
        let parts: Vec<&str> = path.rsplitn(3, '/').collect();
        let (name, resource) = match parts[..] {
            [""] => return Ok(Route::Ping),
            ["_catalog"] => return Ok(Route::Catalog),
            [digest, "_replicas"] => {
                return Ok(Route::Replica(OciDigest::parse(digest)?.sha256().ok_or_else(unknown)?));
            }
            ["uploads", "blobs", name] => (name, Resource::NewUpload),
            [digest, "blobs", name] => (name, Resource::Blob(OciDigest::parse(digest)?)),
            [id, "uploads", rest] => (rest.strip_suffix("/blobs").ok_or_else(unknown)?, Resource::Upload(id)),
            [digest, "manifests", name] if digest.contains(':') => {
                (name, Resource::Manifest(Reference::Digest(OciDigest::parse(digest)?)))
            }
            [tag, "manifests", name] => (name, Resource::Manifest(Reference::Tag(tag))),
            ["list", "tags", name] => (name, Resource::Tags),
            [digest, "referrers", name] => (name, Resource::Referrers(OciDigest::parse(digest)?)),
            _ => return Err(unknown()),
        };

        Ok(Route::Repository(name, resource))
    }
}

/// The bytes that a `Range` header selects of `size`; empty if it cannot be satisfied. `None` for
/// anything but one byte range, which a server may ignore (RFC 9110, section 14.2).
pub fn download_range(header: &str, size: u64) -> Option<Range<u64>> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    })
}

/// The bytes that an upload chunk's `Content-Range` announces: `0-99`, or HTTP's `bytes 0-99/*`.
pub fn chunk_range(header: &str) -> Option<Range<u64>> {
    let (first, last) = header.trim_start_matches("bytes ").split('/').next()?.split_once('-')?;
    let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
    (range.start <= range.end).then_some(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_names_may_contain_the_words_of_the_api() {
        for (path, name, resource) in [
            ("/v2/a/blobs/blobs/uploads/", "a/blobs", Resource::NewUpload),
            ("/v2/manifests/blobs/uploads/7", "manifests", Resource::Upload("7")),
            ("/v2/a/tags/manifests/list", "a/tags", Resource::Manifest(Reference::Tag("list"))),
            ("/v2/v2/tags/list", "v2", Resource::Tags),
        ] {
            assert_eq!(Route::parse(path), Ok(Route::Repository(name, resource)));
        }
        assert_eq!(Route::parse("/v2/a/manifests/sha256:1").unwrap_err().code, Code::DigestInvalid);
    }

    #[test]
    fn ranges_are_inclusive_and_clamped() {
        let ranges = ["bytes=2-4", "bytes=2-", "bytes=-3", "bytes=0-99", "bytes=0-1,3-4"];
        assert_eq!(
            ranges.map(|text| download_range(text, 10)),
            [Some(2..5), Some(2..10), Some(7..10), Some(0..10), None]
        );
        assert_eq!(["0-9", "bytes 5-9/*", "9-1"].map(chunk_range), [Some(0..10), Some(5..10), None]);
    }
}
