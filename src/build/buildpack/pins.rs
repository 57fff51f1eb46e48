//! The record of the buildpacks that built an image. `fetch.rs` uses it to give the app's next build the same ones.

pub(super) use nodectl_project::build_plan::public_name;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;
use std::io::{self, Read};

/// A JSON list of [`Pin`].
pub(super) const LABEL: &str = "nodectl.buildpacks";
const REGISTRY: &str = "https://buildpack-registry.s3.amazonaws.com/buildpacks";
/// The same bucket, by the only name that has IPv6 addresses. Allowlists may know only the other.
const DUAL_STACK_REGISTRY: &str =
    "https://buildpack-registry.s3.dualstack.us-east-1.amazonaws.com/buildpacks";
/// Replaces the registry's URL, in the environment of a server.
pub const MIRROR_VARIABLE: &str = "NODECTL_BUILDPACK_MIRROR";
/// Bound the search for a version: the unpacked part of the archive, and the part of its changelog.
const SEARCHED_BYTES_MAX: u64 = 128 << 20;
const CHANGELOG_BYTES_MAX: u64 = 64 << 10;

/// The source of a buildpack that has to be downloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Registry,
    Archive,
    Git,
}

impl Origin {
    /// `None` for a path. A name such as `heroku/go` may also be a directory of the app, which the caller checks.
    pub fn of(reference: &str) -> Option<Self> {
        let path = reference.split(['#', '?']).next().unwrap_or(reference);
        if !path.contains("://") {
            return (!path.starts_with(['/', '.'])).then_some(Self::Registry);
        }
        Some(if path.ends_with(".tgz") || path.ends_with(".tar.gz") { Self::Archive } else { Self::Git })
    }
}

/// One version of one buildpack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pin {
    /// The [`public_name`] of the buildpack.
    pub name: String,
    /// The newest release in the archive's changelog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// `sha256:HEX` of an archive, or `git:COMMIT`.
    pub checksum: String,
}

impl fmt::Display for Pin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.version {
            Some(version) => write!(formatter, "{} {version} ({})", self.name, self.checksum),
            None => write!(formatter, "{} ({})", self.name, self.checksum),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server's {} must be an http:// or https:// URL without credentials or a query", MIRROR_VARIABLE)]
pub(super) struct InvalidMirror;

/// The URL of a registry name. An empty `mirror` selects Heroku's registry.
pub(super) fn registry_url(mirror: &str, name: &str, is_ipv6_only: bool) -> Result<String, InvalidMirror> {
    let registry = if is_ipv6_only { DUAL_STACK_REGISTRY } else { REGISTRY };
    let base = if mirror.is_empty() { registry } else { mirror.trim_end_matches('/') };
    // The download runs in the tenant's image, which would see any credentials.
    if !(base.starts_with("http://") || base.starts_with("https://")) || base.contains(['@', '?', '#', ' ']) {
        return Err(InvalidMirror);
    }
    Ok(format!("{base}/{name}.tgz"))
}

/// Returns `sha256:HEX`.
pub(super) fn checksum(mut archive: impl Read) -> io::Result<String> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        match archive.read(&mut buffer)? {
            0 => return Ok(format!("sha256:{}", hex::encode(hasher.finalize()))),
            count => hasher.update(&buffer[..count]),
        }
    }
}

/// Reads the version from the changelog, which is the only place where Heroku's buildpacks state it.
/// A damaged archive has none here, and fails when the build unpacks it.
pub(super) fn version(archive: impl Read) -> Option<String> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(archive).take(SEARCHED_BYTES_MAX));
    let changelog = archive.entries().ok()?.raw(true).map_while(Result::ok).find(|entry| {
        entry.path().is_ok_and(|path| path.ends_with("CHANGELOG.md") && path.components().count() <= 2)
    })?;
    let mut text = Vec::new();
    changelog.take(CHANGELOG_BYTES_MAX).read_to_end(&mut text).ok()?;
    newest_release(&String::from_utf8_lossy(&text))
}

fn newest_release(changelog: &str) -> Option<String> {
    let is_version = |word: &&str| {
        let mut numbers = word.trim_start_matches('v').split('.');
        word.len() <= 32 && numbers.all(|number| number.parse::<u32>().is_ok())
    };
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    let mut words = headings.filter_map(|heading| heading.trim_start_matches('[').split([']', ' ']).next());
    words.find(is_version).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_classified_and_recorded_without_credentials() {
        for (reference, origin, name) in [
            ("heroku/go", Some(Origin::Registry), "heroku/go"),
            ("./pack", None, "./pack"),
            ("/buildpacks/go", None, "/buildpacks/go"),
            ("https://me:p@ss@host/a@b.git#v1", Some(Origin::Git), "https://host/a@b.git#v1"),
            ("https://host/pack.tar.gz?abc", Some(Origin::Archive), "https://host/pack.tar.gz?ba7816bf"),
        ] {
            assert_eq!(Origin::of(reference), origin, "{reference}");
            assert_eq!(public_name(reference), name);
        }
    }

    #[test]
    fn a_mirror_replaces_the_registry() {
        let url = |mirror| registry_url(mirror, "heroku/go", false);
        assert_eq!(
            registry_url("", "heroku/go", true).unwrap(),
            "https://buildpack-registry.s3.dualstack.us-east-1.amazonaws.com/buildpacks/heroku/go.tgz"
        );
        assert_eq!(url("").unwrap(), "https://buildpack-registry.s3.amazonaws.com/buildpacks/heroku/go.tgz");
        assert_eq!(url("http://mirror/packs/").unwrap(), "http://mirror/packs/heroku/go.tgz");
        for mirror in ["mirror", "https://", "https://me:secret@mirror", "https://mirror?token"] {
            assert_eq!(url(mirror), Err(InvalidMirror), "{mirror}");
        }
    }

    #[test]
    fn the_version_is_the_newest_release_in_the_changelog() {
        for (changelog, expected) in [
            ("# Changelog\n## [Unreleased]\n## [v363] - 2026-08-18\n## [v362]", Some("v363")),
            ("## main\r\n## 1.10 (2024)\r\n", Some("1.10")),
            ("## 2024-01-01\n## various", None),
        ] {
            assert_eq!(newest_release(changelog).as_deref(), expected);
        }
    }
}
