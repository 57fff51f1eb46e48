//! The files that a static site does not publish unless its manifest lists them in `downloads`.

use crate::glob::path_pattern;
use regex::Regex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::path::Path;

/// The files that a site's image leaves out, as JSON. An image without it was built before 0.8, and may have some.
pub const LEFT_OUT_LABEL: &str = "nodectl.left-out";

/// Enough for a chain of certificates before a key.
const HEAD_BYTES: u64 = 32 << 10;
/// These are not read. Pages and scripts may quote a key, and media are too many.
const PUBLIC_EXTENSIONS: &str = "html htm css js mjs cjs map md mdx rst svg png jpg jpeg gif webp avif ico woff woff2 \
    ttf otf mp3 mp4 webm pdf wasm";
/// A copy or a compressed form of a file is as private as the file.
const COPY_EXTENSIONS: &str = "gz bz2 xz zst br zip 7z tar bak backup old orig save copy tmp";
const SSH_KEYS: [&str; 4] = ["id_rsa", "id_dsa", "id_ecdsa", "id_ed25519"];
const SAMPLE_WORDS: &str = "example sample template";
const ENV_EXTENSIONS: &str = "local prod production staging dev development";
const DATABASE_EXTENSIONS: &str = "sqlite sqlite3 db db3 mdb accdb duckdb kdbx";
const DUMP_HEADERS: [&str; 4] =
    ["-- MySQL dump", "-- MariaDB dump", "-- PostgreSQL database", "-- phpMyAdmin SQL"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    PrivateKey,
    EnvFile,
    Dump,
    Database,
    StateFile,
}

/// Private files by their paths in the site.
pub type PrivateFiles = BTreeMap<String, Kind>;

/// The patterns of `[build] downloads`.
#[derive(Debug, Default)]
pub struct Downloads(Vec<Regex>);

impl Downloads {
    /// # Errors
    /// The message for an invalid pattern.
    pub fn new(patterns: &[String]) -> Result<Self, String> {
        let compile = |pattern: &String| path_pattern(pattern.trim_start_matches("./").trim_matches('/'));
        patterns.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// Whether a pattern matches the path in the site, or one of its directories.
    pub fn lists(&self, path: &Path) -> bool {
        path.ancestors().any(|path| self.0.iter().any(|pattern| pattern.is_match(&path.to_string_lossy())))
    }
}

/// Classifies the file at `source`, whose path in the site is `path`. `None` if it may be published.
pub fn inspect(path: &Path, source: &Path) -> io::Result<Option<Kind>> {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    if is_among(&extension, PUBLIC_EXTENSIONS) {
        return Ok(None);
    }

    let mut head = Vec::new();
    std::fs::File::open(source)?.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(by_content(&head).or_else(|| by_name(path, &head)))
}

/// The files that an image with these labels leaves out. Any image can have any label, so an invalid one lists none.
pub fn left_out(labels: &BTreeMap<String, String>) -> PrivateFiles {
    labels.get(LEFT_OUT_LABEL).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

fn by_content(head: &[u8]) -> Option<Kind> {
    let text = String::from_utf8_lossy(head);
    let is_key_header = |line: &str| {
        (line.starts_with("-----BEGIN ") && line.contains("PRIVATE KEY"))
            || line.starts_with("PuTTY-User-Key-File")
            || line.starts_with("AGE-SECRET-KEY-1")
            || line.starts_with("aws_secret_access_key")
            || line.trim_start().starts_with("client-key-data:")
    };
    let is_account = text.contains("\"private_key\"") && text.contains("PRIVATE KEY-----");

    if head.starts_with(b"SQLite format 3\0") {
        Some(Kind::Database)
    } else if is_account || text.lines().any(is_key_header) {
        Some(Kind::PrivateKey)
    } else if head.starts_with(b"PGDMP")
        || text.lines().take(3).any(|line| DUMP_HEADERS.iter().any(|header| line.starts_with(header)))
    {
        Some(Kind::Dump)
    } else {
        (text.contains("\"terraform_version\"") && text.contains("\"lineage\"")).then_some(Kind::StateFile)
    }
}

/// `head` tells apart the formats that share an extension.
fn by_name(path: &Path, head: &[u8]) -> Option<Kind> {
    let name = path.file_name()?.to_string_lossy().to_lowercase();
    let mut parts: Vec<&str> = name.trim_end_matches('~').split('.').collect();
    let is_copy =
        |part: &str| is_among(part, COPY_EXTENSIONS) || part.bytes().all(|byte| byte.is_ascii_digit());
    while parts.len() > 1 && parts.last().is_some_and(|part| is_copy(part)) {
        parts.pop();
    }

    let text = String::from_utf8_lossy(head);
    // A Keynote presentation is a zip archive, and a package repository's key may be a binary OpenPGP one.
    let is_public_key = text.contains("PUBLIC KEY")
        || text.contains("BEGIN CERTIFICATE")
        || text.starts_with("ssh-")
        || matches!(head, [b'P', b'K', 3, 4, ..] | [0x98 | 0x99 | 0xc6, ..]);
    let is_sample = name.split(['.', '-', '_']).any(|word| is_among(word, SAMPLE_WORDS));
    // Babylon.js has textures with the extension of an env file.
    let is_settings = !is_sample && !head.starts_with(&[0x86, 0x16, 0x87, 0x96]);
    let is_translation =
        path.iter().any(|part| is_among(&part.to_string_lossy(), "locale locales i18n lang"));

    match parts[..] {
        [stem] if SSH_KEYS.iter().any(|key| stem.starts_with(key)) => Some(Kind::PrivateKey),
        [_, .., "p12" | "pfx" | "jks" | "keystore" | "ppk"] => Some(Kind::PrivateKey),
        [_, .., "key"] if !is_public_key => Some(Kind::PrivateKey),
        [stem, .., "pem"] if stem.contains("key") && !is_public_key => Some(Kind::PrivateKey),
        ["credentials", "json"] if !is_translation => Some(Kind::PrivateKey),
        [stem, .., "json"] if stem.starts_with("client_secret") => Some(Kind::PrivateKey),
        [_, .., "env"] if is_settings => Some(Kind::EnvFile),
        [.., "env", last] | [.., "env", last, "local"] if is_settings && is_among(last, ENV_EXTENSIONS) => {
            Some(Kind::EnvFile)
        }
        [_, .., "sql" | "dump" | "pgdump" | "bson" | "rdb"] => Some(Kind::Dump),
        // Windows leaves its thumbnails in directories of images.
        ["thumbs", "db"] => None,
        [_, .., last] if is_among(last.split('-').next()?, DATABASE_EXTENSIONS) => Some(Kind::Database),
        [_, .., "tfstate" | "tfvars" | "tfplan"] | [_, .., "tfvars", "json"] => Some(Kind::StateFile),
        _ => None,
    }
}

fn is_among(word: &str, words: &str) -> bool {
    words.split_whitespace().any(|known| known.eq_ignore_ascii_case(word))
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::PrivateKey => "private key",
            Kind::EnvFile => "env file",
            Kind::Dump => "dump",
            Kind::Database => "database",
            Kind::StateFile => "state file",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN OPENSSH PRIVATE KEY-----\nbm90IGEga2V5\n";

    fn kind(path: &str, content: &str) -> Option<Kind> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        inspect(Path::new(path), file.path()).unwrap()
    }

    #[test]
    fn private_file_is_recognized_by_its_name() {
        for (names, expected) in [
            ("id_rsa ssh/id_ed25519.bak server.key privkey.pem site.p12 credentials.json", Kind::PrivateKey),
            ("prod.env prod.env~ env.production PROD.ENV app.env.local env.production.local", Kind::EnvFile),
            ("dump.sql old/shop.sql.gz shop.dump dump.rdb shop.sql.1", Kind::Dump),
            ("db.sqlite3 shop.db shop.db-wal shop.sqlite.bak", Kind::Database),
            ("terraform.tfstate terraform.tfstate.17.backup prod.tfvars", Kind::StateFile),
        ] {
            for name in names.split(' ') {
                assert_eq!(kind(name, "x"), Some(expected), "{name}");
            }
        }
    }

    #[test]
    fn private_file_is_recognized_by_its_content() {
        let chain = format!("-----BEGIN CERTIFICATE-----\nYQ==\n-----END CERTIFICATE-----\n{KEY}");
        for (name, content, expected) in [
            ("deploy_key", KEY, Kind::PrivateKey),
            ("credentials", "[default]\naws_secret_access_key = a", Kind::PrivateKey),
            ("site.pem", chain.as_str(), Kind::PrivateKey),
            ("account.json", r#"{"private_key": "-----BEGIN PRIVATE KEY-----\nYQ=="}"#, Kind::PrivateKey),
            ("data.bin", "SQLite format 3\0", Kind::Database),
            ("monday", "--\n-- PostgreSQL database dump\n", Kind::Dump),
        ] {
            assert_eq!(kind(name, content), Some(expected), "{name}");
        }
    }

    #[test]
    fn ordinary_file_of_a_site_is_published() {
        let names = "id_rsa.pub env.js env.json example.env sql.js dump.html Thumbs.db db.json release.tar.gz \
                     locales/en/credentials.json key sql env robots.txt";
        for name in names.split_whitespace() {
            assert_eq!(kind(name, "x"), None, "{name}");
        }
        for (name, content) in [
            ("guide.html", KEY),
            ("crypto.js", KEY),
            ("repo.key", "-----BEGIN PGP PUBLIC KEY BLOCK-----"),
            ("talk.key", "PK\x03\x04"),
            ("ca.pem", "-----BEGIN CERTIFICATE-----"),
            ("search.json", r#"["a key starts with -----BEGIN PRIVATE KEY-----"]"#),
        ] {
            assert_eq!(kind(name, content), None, "{name}");
        }
    }

    #[test]
    fn download_is_a_path_a_directory_or_a_pattern() {
        let downloads = Downloads::new(&["/a.sql".into(), "samples/".into(), "data/*.db".into()]).unwrap();
        for (path, expected) in [
            ("a.sql", true),
            ("old/a.sql", false),
            ("samples/x/b.sql", true),
            ("data/c.db", true),
            ("data/c.sql", false),
        ] {
            assert_eq!(downloads.lists(Path::new(path)), expected, "{path}");
        }
        assert!(Downloads::new(&["[".into()]).is_err());
    }
}
