//! `.dockerignore` and `.slugignore` rules. In both, the last match wins.

use super::glob;
use super::source::normalize;
use nodectl_model::syntax::text::check_values;
use regex::Regex;
use std::path::Path;

#[derive(Default)]
pub struct Ignore {
    rules: Vec<Rule>,
    /// In Git, an exception for a directory does not extend to the files in it.
    follows_git: bool,
}

struct Rule {
    regex: Regex,
    /// The part of the pattern before its first wildcard.
    prefix: String,
    is_exception: bool,
    /// Git only: the pattern ends with a slash.
    needs_directory: bool,
}

impl Ignore {
    /// Parses a `.dockerignore` file. An error starts with the line number.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_with(text, str::to_owned)
    }

    /// Parses a `.slugignore` file. As in Git, a name without a slash matches at any depth.
    pub fn parse_unanchored(text: &str) -> Result<Self, String> {
        let parsed = Self::parse_with(text, |pattern| match pattern.trim_end_matches('/').contains('/') {
            true => pattern.to_owned(),
            false => format!("**/{pattern}"),
        })?;
        Ok(Self { follows_git: true, ..parsed })
    }

    fn parse_with(text: &str, anchor: fn(&str) -> String) -> Result<Self, String> {
        let mut rules = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            // Such a pattern would match nothing, and its files would be published.
            if check_values(line, |line| Some(line.to_owned())).is_err() {
                let problem = "it has bytes that are not UTF-8 text: save the file as UTF-8";
                return Err(format!("{}: {problem}", index + 1));
            }

            let needs_directory = line.ends_with('/');
            let pattern = anchor(line.strip_prefix('!').unwrap_or(line).trim());
            let pattern = normalize(Path::new(&pattern)).to_string_lossy().into_owned();
            rules.push(Rule {
                regex: glob::path_pattern(&pattern).map_err(|error| format!("{}: {error}", index + 1))?,
                prefix: pattern.split(['*', '?', '[', '\\']).next().unwrap_or_default().to_owned(),
                is_exception: line.starts_with('!'),
                needs_directory,
            });
        }

        Ok(Self { rules, follows_git: false })
    }

    /// Appends rules from [`Self::parse_unanchored`], which take precedence.
    pub fn extend(&mut self, other: Self) {
        self.follows_git = true;
        self.rules.extend(other.rules);
    }

    /// Whether a relative path is excluded, by its own name or by that of a parent. The rules of a
    /// `.dockerignore` do not depend on the kind of entry.
    pub fn excludes(&self, path: &Path) -> bool {
        self.excludes_entry(path, false)
    }

    pub fn excludes_entry(&self, path: &Path, is_directory: bool) -> bool {
        if self.follows_git {
            return path.ancestors().any(|name| {
                let last = self.rules.iter().rfind(|rule| rule.matches(name, is_directory || name != path));
                last.is_some_and(|rule| !rule.is_exception)
            });
        }
        let names = || path.ancestors().map(Path::to_string_lossy).filter(|name| !name.is_empty());
        let last = self.rules.iter().rfind(|rule| names().any(|name| rule.regex.is_match(&name)));
        last.is_some_and(|rule| !rule.is_exception)
    }

    /// Whether an exception could match inside an excluded directory, which must then be searched.
    pub fn may_include_below(&self, directory: &Path) -> bool {
        if self.follows_git {
            return false;
        }
        let directory = format!("{}/", directory.display());
        let mut exceptions = self.rules.iter().filter(|rule| rule.is_exception);
        exceptions.any(|rule| rule.prefix.starts_with(&directory) || directory.starts_with(&rule.prefix))
    }
}

impl Rule {
    /// Git's matching of one path, without its parents.
    fn matches(&self, path: &Path, is_directory: bool) -> bool {
        let relative = path.to_string_lossy();
        !relative.is_empty() && (is_directory || !self.needs_directory) && self.regex.is_match(&relative)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_git_exception_for_a_directory_keeps_its_files_ignored() {
        let rules = Ignore::parse_unanchored("/tmp/*\n/tmp/pids/*\n!/tmp/pids/\n!/tmp/pids/.keep").unwrap();
        assert!(rules.excludes(Path::new("tmp/pids/server.pid")));
        assert!(!rules.excludes(Path::new("tmp/pids/.keep")));
    }

    #[test]
    fn a_pattern_in_another_encoding_is_refused_and_a_comment_is_not() {
        let parse = |bytes: &[u8]| Ignore::parse(&nodectl_model::syntax::text::decode(bytes));
        for bytes in [&b"tmp\ncl\xe9s.txt\n"[..], b"tmp\n.\0e\0n\0v\0\r\0\n\0"] {
            assert_eq!(
                parse(bytes).err().unwrap(),
                "2: it has bytes that are not UTF-8 text: save the file as UTF-8"
            );
        }
        assert!(parse(b"# cl\xe9s\n.env\n").unwrap().excludes(Path::new(".env")));
    }

    #[test]
    fn rules_are_anchored_and_the_last_match_wins() {
        for (rules, path, is_excluded) in [
            ("*.md", "a.md", true),
            ("*.md", "docs/a.md", false),
            ("**/*.md", "a.md", true),
            ("**.md", "docs/a.md", true),
            ("/target/ \r\n", "target/debug/x", true),
            ("./a/../b", "b", true),
            ("*\n!src", "src/main.rs", false),
            ("!src\n*", "src/main.rs", true),
            ("*.py[cod]", "a.pyc", true),
            ("{a,b}", "a", false),
            ("# a\n.", "a", false),
        ] {
            assert_eq!(
                Ignore::parse(rules).unwrap().excludes(Path::new(path)),
                is_excluded,
                "{rules} {path}"
            );
        }

        assert_eq!(Ignore::parse("a\n[").err().unwrap(), "2: invalid pattern \"[\"");
        assert!(Ignore::parse_unanchored("venv/").unwrap().excludes(Path::new("a/venv/x")));
    }
}
