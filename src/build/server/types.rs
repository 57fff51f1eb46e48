//! Derives the content type and cache policy from a file name.

use nodectl_model::routes::assets::is_hashed;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The media type by extension; text is UTF-8 (WHATWG says so for HTML, and nobody writes
/// anything else today).
pub(super) fn content_type(path: &Path) -> String {
    let guessed = match path.extension().and_then(OsStr::to_str).map(str::to_ascii_lowercase).as_deref() {
        // mime_guess has obsolete types for these.
        Some("js" | "mjs" | "cjs") => "text/javascript",
        Some("map") => "application/json",
        Some("m4a") => "audio/mp4",
        Some("otf") => "font/otf",
        Some("woff") => "font/woff",
        _ => mime_guess::from_path(path).first_raw().unwrap_or("application/octet-stream"),
    };

    let is_text = guessed.starts_with("text/") || guessed.ends_with("+xml");
    [guessed, if is_text { "; charset=utf-8" } else { "" }].concat()
}

/// Everything is asked for again each time, which costs one small 304 and means that a
/// deployment is seen at once; but a name that has its content's hash in it never changes.
pub(super) fn cache_control(path: &Path) -> &'static str {
    // The address of a page is typed and linked, so a hex string in it is an id, not a content hash.
    if path.to_str().is_some_and(is_hashed)
        || (is_fingerprinted(path) && !content_type(path).contains("html"))
    {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    }
}

/// `app.0123456789abcdef01.js`: a part of at least 16 hex digits, letters and figures both,
/// so that no date or number is taken for a hash.
fn is_fingerprinted(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name.split(|b| b".-_".contains(b)).any(|part| {
        part.len() >= 16
            && part.iter().all(u8::is_ascii_hexdigit)
            && part.iter().any(u8::is_ascii_digit)
            && part.iter().any(u8::is_ascii_alphabetic)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hashed_file_names_are_cached_as_immutable() {
        for (name, is_kept) in [
            ("app.3f2a9c1b77d0e4aa.js", true),
            ("app-3f2a9c1b77d0e4aa5566.css", true),
            ("index.html", false),
            ("Page-0123456789abcdef0123456789abcdef.HTML", false),
            ("report-2024010112000000.pdf", false),
            ("photo-20240101a.jpg", false),
            ("deadbeef.js", false),
        ] {
            assert_eq!(cache_control(Path::new(name)).contains("immutable"), is_kept, "{name}");
        }
    }
}
