//! Decides which files of a repository concern an app.

use crate::Fault;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

const PATTERNS_MAX: usize = 50;
const PATTERN_BYTES_MAX: usize = 256;

pub struct WatchedPaths {
    directory: String,
    included: Gitignore,
    excluded: Gitignore,
}

impl WatchedPaths {
    /// The app's directory and the patterns. `None` if that is the whole repository.
    pub fn new(directory: &str, patterns: &[String]) -> Result<Option<Self>, Fault> {
        if patterns.len() > PATTERNS_MAX || patterns.iter().any(|it| it.len() > PATTERN_BYTES_MAX) {
            return Err(Fault::Invalid(format!(
                "--watch takes at most {PATTERNS_MAX} patterns of {PATTERN_BYTES_MAX} bytes each"
            )));
        }
        let directory = crate::git::Selection::of(directory).directory();
        if directory.is_empty() && patterns.is_empty() {
            return Ok(None);
        }

        let patterns = || patterns.iter().map(|pattern| pattern.trim());
        Ok(Some(Self {
            directory: if directory.is_empty() { String::new() } else { format!("{directory}/") },
            included: matcher(patterns().filter(|pattern| !pattern.starts_with('!')))?,
            excluded: matcher(patterns().filter_map(|pattern| pattern.strip_prefix('!')))?,
        }))
    }

    /// `path` is that of a file, from the repository's root.
    pub fn contains(&self, path: &str) -> bool {
        // The matcher panics for an absolute path.
        let path = path.trim_start_matches('/');
        let matches = |patterns: &Gitignore| patterns.matched_path_or_any_parents(path, false).is_ignore();

        let is_in_directory = match self.directory.as_str() {
            "" => self.included.is_empty(),
            // The directory may be a submodule, or lie in one.
            directory => path.starts_with(directory) || directory.starts_with(&format!("{path}/")),
        };
        (is_in_directory || matches(&self.included)) && !matches(&self.excluded)
    }
}

/// A warning for each pattern that matches none of a commit's `files`.
pub fn unmatched(patterns: &[String], files: &[String]) -> Result<Vec<String>, Fault> {
    let mut warnings = Vec::new();
    for pattern in patterns {
        let matcher = matcher(std::iter::once(pattern.trim().trim_start_matches('!')))?;
        let matches = |file: &String| {
            matcher.matched_path_or_any_parents(file.trim_start_matches('/'), false).is_ignore()
        };
        if !files.iter().any(matches) {
            let advice = if pattern.contains([',', ' ']) {
                "repeat --watch for each pattern"
            } else {
                "give a path from the repository's root"
            };
            warnings.push(format!("the --watch pattern {pattern:?} matches no file: {advice}"));
        }
    }
    Ok(warnings)
}

/// As in `.gitignore`, except that only a pattern that starts with `*` matches at any depth.
fn matcher<'a>(patterns: impl Iterator<Item = &'a str>) -> Result<Gitignore, Fault> {
    let mut builder = GitignoreBuilder::new(".");
    for pattern in patterns {
        let invalid =
            |problem: &str| Fault::Invalid(format!("invalid --watch pattern {pattern:?}: {problem}"));
        let path = pattern.trim_start_matches("./").trim_matches('/');
        if path.split('/').any(|name| name == "..") || path.contains(char::is_control) {
            return Err(invalid("give a path from the repository's root"));
        }

        let line = match path {
            "" | "." => "*".to_owned(),
            _ if path.starts_with('*') => path.to_owned(),
            _ => format!("/{path}"),
        };
        builder.add_line(None, &line).map_err(|error| invalid(&error.to_string()))?;
    }
    builder.build().map_err(|error| Fault::Invalid(format!("invalid --watch pattern: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_that_matches_no_file_is_named() {
        let patterns = ["site/**,lib/**", "{site,lib}/**", "!*.md", "lbi"].map(str::to_owned);
        let files = ["site/text", "lib/README.md"].map(str::to_owned);
        assert_eq!(
            unmatched(&patterns, &files).unwrap(),
            [
                "the --watch pattern \"site/**,lib/**\" matches no file: repeat --watch for each pattern",
                "the --watch pattern \"lbi\" matches no file: give a path from the repository's root",
            ]
        );
    }

    #[test]
    fn the_directory_and_the_patterns_are_watched_without_the_exclusions() {
        let files = ["api/main.go", "api/README.md", "api2/x", "lib/a/b.go", "web/lib/c.js", "go.mod"];
        for (directory, patterns, expected) in [
            ("api", "", "api/main.go api/README.md"),
            ("api", "./lib/ go.mod !*.md", "api/main.go lib/a/b.go go.mod"),
            ("", "lib/**", "lib/a/b.go"),
            ("", "*.go", "api/main.go lib/a/b.go"),
            ("", "!api !web", "api2/x lib/a/b.go go.mod"),
        ] {
            let patterns: Vec<String> = patterns.split_whitespace().map(str::to_owned).collect();
            let watched = WatchedPaths::new(directory, &patterns).unwrap().unwrap();
            let found: Vec<&str> = files.into_iter().filter(|file| watched.contains(file)).collect();
            assert_eq!(found.join(" "), expected, "{directory} {patterns:?}");
        }

        assert!(WatchedPaths::new("submodule/web", &[]).unwrap().unwrap().contains("submodule"));
        assert!(WatchedPaths::new("", &[]).unwrap().is_none());
        assert!(WatchedPaths::new("", &["../lib".to_owned()]).is_err());
    }
}
