//! Finds the SQLite file that an app's own code names as its default, such as `data/shop.db`.

use crate::listing::{Listing, split};
use crate::ways::is_for_development;
use nodectl_model::manifest::image_volumes::holds_data;
use regex::Regex;

const PROJECT_FILES: [&str; 6] =
    ["Cargo.toml", "Gemfile", "go.mod", "package.json", "pyproject.toml", "requirements.txt"];
const EXTENSIONS: [&str; 7] = ["go", "js", "mjs", "py", "rb", "rs", "ts"];
/// Words in the paths of the files that hold such a default.
const PLACES: [&str; 10] =
    ["app", "config", "database", "db", "index", "main", "server", "settings", "storage", "store"];
/// It bounds the work for a large repository.
const FILES_MAX: usize = 60;

pub(super) struct SqliteFile<'a> {
    /// The file of the source that names it.
    pub named_in: &'a str,
    /// Absolute, or from the app's working directory.
    pub path: String,
}

/// `None` also if the source has the file, which is then content and not data.
pub(super) fn find<'a>(source: &'a Listing<'_>) -> Option<SqliteFile<'a>> {
    let literal = Regex::new(
        r#"["'`](?:sqlite:///|sqlite:|file:)?(?:\./)?(/?(?:[\w-]+/)*[\w-]+\.(?:db|sqlite3?))["'`?]"#,
    )
    .expect("a constant pattern");
    let has_driver = PROJECT_FILES.iter().any(|file| source.read(file).contains("sqlite"));

    let mut files: Vec<&str> = source.paths().filter(|path| may_hold_default(path)).collect();
    files.sort_by_key(|path| path.matches('/').count());
    files.into_iter().take(FILES_MAX).find_map(|named_in| {
        let text = source.read(named_in);
        if !has_driver && !text.contains("sqlite") {
            return None;
        }

        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', '/', '*']));
        lines.find_map(|line| {
            let path = literal.captures(line)?[1].to_owned();
            // `shop.db` alone may be the name of a module.
            let is_file = path.contains('/') || line.contains("sqlite") || line.contains("Database(");
            let is_temporary = path.starts_with('/') && !holds_data(split(&path).0.trim_end_matches('/'));
            let is_data = is_file && !is_temporary && !is_for_development(&path) && !source.has(&path);
            is_data.then_some(SqliteFile { named_in, path })
        })
    })
}

fn may_hold_default(path: &str) -> bool {
    let Some((stem, extension)) = path.rsplit_once('.') else { return false };
    let has_place = stem.split(['/', '.', '-', '_']).any(|word| PLACES.contains(&word));
    EXTENSIONS.contains(&extension) && has_place && !is_for_development(path) && !stem.ends_with("spec")
}
