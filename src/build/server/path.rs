//! Maps a request path to a file under the root. Pure; the result has no `..`, empty or hidden
//! component, or NUL. The kernel also confines the open.

use super::super::site::is_left_out;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

/// The file or directory that a request names.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RequestPath {
    /// Relative to the root; empty for the root itself.
    pub path: PathBuf,
    /// The path ended in a slash: a folder is meant.
    pub has_trailing_slash: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PathError {
    /// No path at all: percent signs without digits, NUL bytes.
    Malformed,
    /// A path that no site has.
    NotFound,
}

/// Decodes the path of a request's target, which starts with a slash.
pub(super) fn wanted(raw: &str) -> Result<RequestPath, PathError> {
    let rest = raw.strip_prefix('/').ok_or(PathError::Malformed)?;
    let as_dir = rest.is_empty() || rest.ends_with('/');
    let mut path = PathBuf::new();

    // Split before decoding: an encoded slash is part of a name, and no name has one.
    for part in rest.split('/').filter(|part| !part.is_empty()) {
        let name = decode(part)?;
        let odd = name == "." || name == ".." || name.as_bytes().contains(&b'/');
        if odd || is_left_out(&name) {
            return Err(PathError::NotFound);
        }
        path.push(name);
    }

    Ok(RequestPath { path, has_trailing_slash: as_dir })
}

fn decode(part: &str) -> Result<OsString, PathError> {
    let mut bytes = Vec::with_capacity(part.len());
    let mut rest = part.as_bytes();
    while let Some((first, others)) = rest.split_first() {
        rest = others;
        if *first != b'%' {
            bytes.push(*first);
            continue;
        }
        let digits = rest.get(..2).ok_or(PathError::Malformed)?;
        let mut byte = [0];
        hex::decode_to_slice(digits, &mut byte).map_err(|_| PathError::Malformed)?;
        bytes.push(byte[0]);
        rest = &rest[2..];
    }

    if bytes.contains(&0) {
        return Err(PathError::Malformed);
    }

    Ok(OsString::from_vec(bytes))
}

/// The path as a request would name it: what is not plain is percent-encoded.
pub(super) fn encoded(path: &OsStr) -> String {
    let mut text = String::new();
    for byte in path.as_bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' => {
                text.push(*byte as char)
            }
            other => text.push_str(&format!("%{other:02X}")),
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_paths_cannot_escape_the_root() {
        let found = |path: &str, as_dir| Ok(RequestPath { path: path.into(), has_trailing_slash: as_dir });
        for (raw, expected) in [
            ("/", found("", true)),
            ("/a/b.html", found("a/b.html", false)),
            ("/a/", found("a", true)),
            ("/a%20b/%C3%BC", found("a b/ü", false)),
            ("/.well-known/x", found(".well-known/x", false)),
            ("/a%2e%2e", found("a..", false)),
            ("/..", Err(PathError::NotFound)),
            ("/%2e%2e/etc/passwd", Err(PathError::NotFound)),
            ("/a/%2E./b", Err(PathError::NotFound)),
            ("/a/./b", Err(PathError::NotFound)),
            ("/a%2fb", Err(PathError::NotFound)),
            ("/..%2fetc", Err(PathError::NotFound)),
            ("//evil.example/", found("evil.example", true)),
            ("/a//b", found("a/b", false)),
            ("//", found("", true)),
            ("/.git/config", Err(PathError::NotFound)),
            ("/%2egit/config", Err(PathError::NotFound)),
            ("/a%00.html", Err(PathError::Malformed)),
            ("/a%", Err(PathError::Malformed)),
            ("/a%2", Err(PathError::Malformed)),
            ("/a%zz", Err(PathError::Malformed)),
            ("/a%+1", Err(PathError::Malformed)),
            ("*", Err(PathError::Malformed)),
            ("", Err(PathError::Malformed)),
        ] {
            assert_eq!(wanted(raw), expected, "{raw}");
        }
    }
}
