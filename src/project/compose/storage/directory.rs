//! Tells a directory of data from one of code or configuration.
//!
//! A writable bind mount serves both purposes under Compose. Both keep what a container writes. Data is copied
//! once, whatever its size and with its owners; code is uploaded with every release. A later upload must not reach
//! into a database's files, so a directory is data unless something shows that it is not.

use crate::compose::values::name_words;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

const PLACEHOLDERS: [&str; 7] =
    [".gitkeep", ".keep", ".gitignore", ".empty", ".placeholder", ".DS_Store", "README.md"];
const DATABASE_FILES: [&str; 7] = [
    "PG_VERSION",
    "ibdata1",
    "aria_log_control",
    "WiredTiger",
    "appendonlydir",
    "node.lock",
    "meta.properties",
];
const DATABASE_EXTENSIONS: &str = "aof bolt db duckdb mdb rdb sqlite sqlite3";
const SOURCE_EXTENSIONS: &str = "cfg cnf conf config crt cs css env go htm html ini java js json jsx key lua mjs pem \
    php properties py rb rs sh sql template toml ts tsx vue xml yaml yml";
const DATA_WORDS: &str = "appdata attachments backup backups cache consume data database datadir dbdata downloads \
    export files letsencrypt library log logs media pgdata state storage uploads volumes";
/// Places from which programs only read.
const CONFIG_TARGETS: [&str; 5] =
    ["/etc/", "/docker-entrypoint", "/usr/share/nginx/", "/usr/local/etc/", "/usr/local/apache2/"];
/// Enough to recognise a directory, and quick for one with millions of files.
const SAMPLE_MAX: usize = 2000;

/// The state of a bind mount's source on this machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Content {
    Missing,
    File,
    /// A socket or a device.
    Special,
    Empty,
    /// It has the files of a database, or is closed to this user as those usually are.
    Database,
    /// It has code or configuration.
    Source,
    Other,
}

pub fn inspect(path: &Path) -> Content {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => return Content::File,
        Ok(metadata) if !metadata.is_dir() => return Content::Special,
        Err(error) if error.kind() != ErrorKind::PermissionDenied => return Content::Missing,
        _ => {}
    }

    let (mut content, mut seen) = (Content::Empty, 0);
    let mut pending = std::collections::VecDeque::from([(path.to_owned(), 0)]);
    while let Some((directory, depth)) = pending.pop_front() {
        let Ok(entries) = fs::read_dir(&directory) else { return Content::Database };
        for entry in entries.flatten().take(SAMPLE_MAX.saturating_sub(seen)) {
            seen += 1;
            let name = entry.file_name().to_string_lossy().into_owned();
            if DATABASE_FILES.contains(&name.as_str()) || is_database_file(&name) {
                return Content::Database;
            } else if is_source_file(&name) {
                content = Content::Source;
            } else if content == Content::Empty && !PLACEHOLDERS.contains(&name.as_str()) {
                content = Content::Other;
            }

            if depth < 2
                && entry.file_type().is_ok_and(|kind| kind.is_dir())
                && name != "node_modules"
                && name != ".git"
            {
                pending.push_back((entry.path(), depth + 1));
            }
        }
    }

    content
}

/// Whether a directory that a container may write holds data. `source` is relative to the project.
pub fn is_data(content: Content, source: &str, target: &str) -> bool {
    let is_data_name = |path: &str| {
        let last = name_words(path.rsplit('/').next().unwrap_or(path));
        last.iter().any(|word| has_word(DATA_WORDS, word))
    };

    match content {
        Content::Source | Content::Other if is_data_name(target) => true,
        Content::Source | Content::Other if CONFIG_TARGETS.iter().any(|start| target.starts_with(start)) => {
            false
        }
        // Many images keep all their state in /config, and WordPress keeps uploads among its code.
        Content::Source if target.ends_with("/wp-content") => true,
        Content::Source => is_data_name(source) || target.starts_with("/var/lib/") || target == "/config",
        _ => true,
    }
}

pub fn is_database_file(name: &str) -> bool {
    has_extension(name, DATABASE_EXTENSIONS) && !name.ends_with("Thumbs.db")
}

/// Whether a path that does not exist is meant to be a file.
pub fn is_file_name(path: &str) -> bool {
    is_source_file(path) || is_database_file(path)
}

fn is_source_file(name: &str) -> bool {
    has_extension(name, SOURCE_EXTENSIONS)
        || ["Caddyfile", "Dockerfile", "Gemfile", ".env"].iter().any(|end| name.ends_with(end))
}

fn has_extension(name: &str, list: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| has_word(list, &extension.to_string_lossy()))
}

fn has_word(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|known| known == word)
}
