//! Turns the bytes of a user's file into text. [`decode`] never fails, so that a Windows-1252 `é` in a comment does no
//! harm; the file's reader then refuses it in a value, with [`check_values`].

use encoding_rs::{DecoderResult, UTF_8};
use std::fmt::Debug;

/// Stands for bytes that are not text. Unlike U+FFFD, this noncharacter occurs in no real file, and YAML allows it.
pub const INVALID: char = '\u{fdd0}';

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} {}", Self::PROBLEM)]
pub struct InvalidBytes {
    pub line: usize,
}

impl InvalidBytes {
    /// Follows the name of a line.
    pub const PROBLEM: &str = "has bytes that are not UTF-8 text: save the file as UTF-8";
}

/// Reads UTF-8, or UTF-16 with a byte order mark, as PowerShell writes it. The mark is dropped.
pub fn decode(mut bytes: &[u8]) -> String {
    // `UTF_8.decode` would write U+FFFD, which a valid file may contain.
    let mut decoder = UTF_8.new_decoder();
    let mut text = String::new();
    loop {
        text.reserve(bytes.len() + char::MAX.len_utf8());
        let (result, read) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);
        bytes = &bytes[read..];
        match result {
            DecoderResult::InputEmpty => return without_mark(&text).to_owned(),
            DecoderResult::Malformed(..) => text.push(INVALID),
            DecoderResult::OutputFull => {}
        }
    }
}

/// As [`decode`], for a file without comments.
///
/// # Errors
/// The first line with bytes that are not text.
pub fn decode_strictly(bytes: &[u8]) -> Result<String, InvalidBytes> {
    let text = decode(bytes);
    check_values(&text, |text| Some(text.to_owned()))?;
    Ok(text)
}

/// Drops a byte order mark from text that did not pass [`decode`], such as a field of a request.
pub fn without_mark(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Refuses a decoded `text` if bytes that were not text reach the result of `parse`, and so are in no comment.
///
/// Each gets a tag with its line, so that any format's own parser decides. A syntax error is left for it to report.
///
/// A NUL is refused anywhere. Windows PowerShell's `>>` appends UTF-16 to a UTF-8 file, and a YAML parser takes the
/// first NUL in that for the end of the file.
///
/// # Errors
/// The first such line.
pub fn check_values<T: Debug>(text: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<(), InvalidBytes> {
    const TAG: &str = "not-utf-8-in-line-";
    if let Some((before, _)) = text.split_once('\0') {
        return Err(InvalidBytes { line: before.matches('\n').count() + 1 });
    }
    if !text.contains(INVALID) {
        return Ok(());
    }

    let lines = text.split_inclusive('\n').enumerate();
    let tagged: String =
        lines.map(|(at, line)| line.replace(INVALID, &format!("{TAG}{}-", at + 1))).collect();

    let values = format!("{:?}", parse(&tagged));
    let lines = values.split(TAG).skip(1).filter_map(|after| after.split('-').next()?.parse().ok());
    lines.min().map_or(Ok(()), |line| Err(InvalidBytes { line }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_dropped() {
        for bytes in
            [&b"\xff\xfew\x00\xe9\x00"[..], b"\xfe\xff\x00w\x00\xe9", b"\xef\xbb\xbfw\xc3\xa9", b"w\xc3\xa9"]
        {
            assert_eq!(decode_strictly(bytes).as_deref(), Ok("wé"));
        }
        assert_eq!(decode_strictly(b"\xff\xfew\x00\n\x00x"), Err(InvalidBytes { line: 2 }));
    }

    #[test]
    fn a_nul_is_refused_whatever_the_parser_makes_of_it() {
        assert_eq!(decode_strictly(b"a: 1\nb\0:\0 \x002\0"), Err(InvalidBytes { line: 2 }));
        assert_eq!(check_values("a: 1\n\n# \0", |_| None::<()>), Err(InvalidBytes { line: 3 }));
    }

    #[test]
    fn invalid_bytes_pass_only_in_a_comment() {
        for (bytes, line) in [
            (&b"# caf\xe9\na = 'x' # \xe9\n"[..], None),
            (b"a = '\xef\xbf\xbd'", None),
            (b"# caf\xe9\nz = 'caf\xe9' # \xe9\na = '\xe9'", Some(2)),
            (b"a = [\n\n'# \xe9']", Some(3)),
            (b"'\xe9' = 1", Some(1)),
        ] {
            let result = check_values(&decode(bytes), |text| text.parse::<toml::Table>().ok());
            assert_eq!(result.err().map(|it| it.line), line, "{}", bytes.escape_ascii());
        }
    }
}
