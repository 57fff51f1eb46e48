//! Request paths: normalisation for matching, and the targets of rewrites and redirects.

use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_decode, percent_encode};
use std::borrow::Cow;

/// Bytes that need escaping when a decoded path is put back into a URL.
pub(super) const PATH_ESCAPES: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// The same for a query value.
pub(super) const QUERY_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Returns the path that rules are matched against: percent-decoded, with repeated slashes merged and
/// `.` and `..` resolved. Borrows the input if it is already in that form.
pub fn normalize(path: &str) -> Cow<'_, [u8]> {
    let bytes = path.as_bytes();
    let needs_work = |pair: &[u8]| matches!(pair, [b'%', _] | [b'/', b'/' | b'.']);
    if !bytes.windows(2).any(needs_work) {
        return Cow::Borrowed(bytes);
    }
    Cow::Owned(clean(&Cow::from(percent_decode(bytes)), true))
}

/// Returns other readings that an app may give the path: with `..` left in place, and with `..` resolved
/// before decoding.
pub fn alternative_readings(path: &str) -> [Vec<u8>; 2] {
    let decode = |bytes: &[u8]| clean(&Cow::from(percent_decode(bytes)), false);
    [decode(path.as_bytes()), decode(&clean(path.as_bytes(), true))]
}

/// Returns a normalised path as lenient frameworks read it, if that differs: in lower case (Express, ASP.NET),
/// without `;parameters` (Tomcat), and with `\` as a separator.
pub fn lenient_reading(path: &[u8]) -> Option<Vec<u8>> {
    if !path.iter().any(|byte| matches!(byte, b'A'..=b'Z' | b';' | b'\\')) {
        return None;
    }
    let segments = path.split(|byte| matches!(byte, b'/' | b'\\'));
    let names: Vec<&[u8]> =
        segments.filter_map(|segment| segment.split(|byte| *byte == b';').next()).collect();
    Some(clean(&names.join(&b'/'), true).to_ascii_lowercase())
}

fn clean(path: &[u8], resolves_parents: bool) -> Vec<u8> {
    let mut cleaned = Vec::with_capacity(path.len());
    let mut is_directory = false;
    for segment in path.split(|byte| *byte == b'/') {
        is_directory = true;
        match segment {
            b"" | b"." => {}
            b".." if resolves_parents => {
                cleaned.truncate(cleaned.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
            }
            _ => {
                cleaned.push(b'/');
                cleaned.extend_from_slice(segment);
                is_directory = false;
            }
        }
    }

    if is_directory {
        cleaned.push(b'/');
    }
    cleaned
}

/// Returns the rest of `path` if it is `prefix` or lies below it, by whole segments.
pub fn strip_segments<'a>(prefix: &str, path: &'a [u8]) -> Option<&'a [u8]> {
    let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
    let rest = path.strip_prefix(prefix.as_bytes())?;
    (rest.is_empty() || rest[0] == b'/' || prefix.is_empty()).then_some(rest)
}

/// Returns the part of a request's path below `prefix`, ready for use in a URL. The client's own escapes
/// (`%2F`) are kept, unless its spelling could climb out of a new prefix.
pub(super) fn below<'a>(prefix: &str, raw: &'a str, normalized: &[u8]) -> Cow<'a, str> {
    let decoded = Cow::from(percent_decode(raw.as_bytes()));
    let climbs = decoded.split(|byte| matches!(byte, b'/' | b'\\')).any(|segment| segment == b"..");
    match strip_segments(prefix, raw.as_bytes()) {
        Some(rest) if !climbs => Cow::Borrowed(&raw[raw.len() - rest.len()..]),
        _ => {
            let rest = strip_segments(prefix, normalized).unwrap_or_default();
            Cow::Owned(percent_encode(rest, PATH_ESCAPES).to_string())
        }
    }
}

/// The parts of a `rewrite` or `redirect` value.
#[derive(Debug)]
pub struct Template<'a> {
    /// `https://example.com`, or empty.
    pub origin: &'a str,
    pub path: &'a str,
    pub query: &'a str,
    /// With its `#`, or empty.
    pub fragment: &'a str,
}

impl<'a> Template<'a> {
    pub fn parse(text: &'a str) -> Self {
        let (text, fragment) = text.split_at(text.find('#').unwrap_or(text.len()));
        let (text, query) = text.split_once('?').unwrap_or((text, ""));
        let path_start = match text.split_once("://").filter(|_| !text.starts_with('/')) {
            Some((_, rest)) => text.len() - rest.len() + rest.find(['/', '$']).unwrap_or(rest.len()),
            None => 0,
        };
        let (origin, path) = text.split_at(path_start);
        Self { origin, path, query, fragment }
    }
}

/// Replaces each `$1`, `$name` and `${name}` by `group(name)`, and `$$` by `$`.
pub fn expand(template: &str, mut group: impl FnMut(&str) -> String) -> String {
    let (mut expanded, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let is_number = after.starts_with(|c: char| c.is_ascii_digit());
        let continues = |c: char| c.is_ascii_digit() || (!is_number && (c.is_ascii_alphabetic() || c == '_'));
        let (name, tail) = match after.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
            Some(braced) => braced,
            None => after.split_at(after.find(|c| !continues(c)).unwrap_or(after.len())),
        };
        if name.is_empty() {
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        } else {
            expanded.push_str(&group(name));
            rest = tail;
        }
    }

    expanded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_decoded_once_and_resolved() {
        for (path, expected) in [
            ("/", "/"),
            ("*", "*"),
            ("/%61pi", "/api"),
            ("/x/../api", "/api"),
            ("/x/%2e%2E/api/", "/api/"),
            ("//api///x", "/api/x"),
            ("/api%2Fx", "/api/x"),
            ("/../../api/.", "/api/"),
            ("/a/..", "/"),
            ("/%2561pi", "/%61pi"),
            ("/100%/%zz", "/100%/%zz"),
            ("/.well-known/...", "/.well-known/..."),
        ] {
            assert_eq!(String::from_utf8_lossy(&normalize(path)), expected, "{path}");
        }
    }

    #[test]
    fn groups_are_expanded_by_number_and_name() {
        let expanded = expand("/$1_x/${id}y/$name/$$1/$", |name| format!("<{name}>"));
        assert_eq!(expanded, "/<1>_x/<id>y/<name>/$1/$");
    }
}
