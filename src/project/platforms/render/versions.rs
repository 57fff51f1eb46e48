//! Chooses the official image for a Render runtime, in the version that the service or its source declares.

use super::build::Service;
use crate::compose::Outcome;
use crate::languages::node_version;
use crate::platforms::deployment::App;
use nodejs_semver::{Range, Version};
use regex::Regex;

/// Each runtime with its official image, the default tag, and the variable that selects a version.
pub(super) const RUNTIMES: [(&str, &str, &str, &str); 6] = [
    ("elixir", "elixir", "1", "ELIXIR_VERSION"),
    ("go", "golang", "1", "GO_VERSION"),
    ("node", "node", "22", "NODE_VERSION"),
    ("python", "python", "3.13", "PYTHON_VERSION"),
    ("ruby", "ruby", "3", "RUBY_VERSION"),
    ("rust", "rust", "1", "RUSTUP_TOOLCHAIN"),
];

/// Runtime, file and pattern, in Render's order.
const DECLARATIONS: [(&str, &str, &str); 8] = [
    ("node", ".node-version", FIRST_LINE),
    ("node", ".nvmrc", FIRST_LINE),
    ("node", "package.json", r#""engines"\s*:\s*\{[^}]*?"node"\s*:\s*"([^"]+)""#),
    ("python", ".python-version", FIRST_LINE),
    ("ruby", "Gemfile.lock", r"RUBY VERSION\s+ruby ([\d.]*\d)"),
    ("ruby", ".ruby-version", FIRST_LINE),
    ("ruby", ".tool-versions", r"(?m)^ruby\s+(\S+)"),
    ("ruby", "Gemfile", r#"(?m)^\s*ruby[ (]+["']([^"']+)"#),
];
const FIRST_LINE: &str = r"(?m)^\s*(?:ruby-)?([^#\s][^#\r\n]*)";
/// The release lines of Node.js for a range: the default, and then the long-term ones before the others.
const NODE_LINES: [u32; 13] = [22, 24, 26, 20, 18, 16, 14, 12, 25, 23, 21, 19, 17];

impl Service<'_> {
    pub fn image(&self, app: &App, runtime: &str) -> String {
        let found = RUNTIMES.iter().find(|it| it.0 == runtime);
        let &(_, image, default, variable) = found.expect("the caller has checked the runtime");
        let given = app.get("env")[variable].as_str().map(str::to_owned);
        let Some(version) = given.or_else(|| self.declared_version(runtime)) else {
            return format!("{image}:{default}");
        };

        let tag = tag(runtime, version.trim()).unwrap_or_else(|| {
            let detail =
                format!("the version {version:?} names no single image, so {image}:{default} is used");
            self.node.get("name").remark(Outcome::Changed(detail));
            default.to_owned()
        });
        format!("{image}:{tag}")
    }

    fn declared_version(&self, runtime: &str) -> Option<String> {
        let mut rows = DECLARATIONS.iter().filter(|row| row.0 == runtime);
        rows.find_map(|(_, file, pattern)| {
            let pattern = Regex::new(pattern).expect("a constant pattern");
            let read = |path: String| Some(pattern.captures(&self.source.read(&path))?[1].to_owned());
            read(format!("{}{file}", self.directory)).or_else(|| read((*file).to_owned()))
        })
    }
}

/// The tag for a version such as `3.2.2`, `20.x` or `~> 3.2.0`.
fn tag(runtime: &str, version: &str) -> Option<String> {
    let named = node_version::range(version);
    let version = named.as_deref().unwrap_or(version);
    let plain = version.trim_start_matches(['~', '>', '=', 'v', ' ']).trim_end_matches(['.', 'x', '*']);
    let numbers: Vec<&str> = plain.split('.').collect();
    let is_plain = numbers.iter().all(|number| number.parse::<u32>().is_ok()) && !version.starts_with('>');

    match numbers[..] {
        // Ruby's `~> 3.2` allows 3.3, and npm's `~20.11` does not allow 20.12.
        [major, _] if is_plain && version.starts_with("~>") => Some(major.to_owned()),
        [major, minor, _] if is_plain && version.starts_with('~') => Some(format!("{major}.{minor}")),
        _ if is_plain => Some(plain.to_owned()),
        _ if runtime == "node" => node_line(version).map(|line| line.to_string()),
        _ => None,
    }
}

/// The release line for a range of npm. An image has the newest version of its line, so a line whose newest version the
/// range allows comes before one that the range only overlaps.
fn node_line(range: &str) -> Option<u32> {
    let range = Range::parse(range).ok()?;
    let allows_newest = |line: &u32| range.satisfies(&Version::from((*line, u32::MAX, 0)));
    let overlaps = |line: &u32| Range::parse(format!("{line}.x")).is_ok_and(|line| range.allows_any(&line));
    NODE_LINES.into_iter().find(allows_newest).or_else(|| NODE_LINES.into_iter().find(overlaps))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_declared_version_becomes_a_tag_that_satisfies_it() {
        for (runtime, version, expected) in [
            ("node", "v20.11.1", Some("20.11.1")),
            ("node", "20.x", Some("20")),
            ("node", "lts/iron", Some("20")),
            ("node", "^18.17.0", Some("18")),
            ("node", "~20.11.1", Some("20.11")),
            ("node", ">=18", Some("22")),
            ("node", ">= 24.1", Some("24")),
            ("node", ">=18.0.0 <21", Some("20")),
            ("node", "16 - 20", Some("20")),
            ("node", "^16 || ^18", Some("18")),
            ("node", ">=20.1 <20.9", Some("20")),
            ("node", ">22", Some("24")),
            ("node", "<=22.3", Some("20")),
            ("node", "lts/*", None),
            ("python", "3.10", Some("3.10")),
            ("ruby", "~> 3.2.0", Some("3.2")),
            ("ruby", "~> 3.2", Some("3")),
            ("ruby", ">= 3.1", None),
        ] {
            assert_eq!(super::tag(runtime, version).as_deref(), expected, "{version}");
        }
    }
}
