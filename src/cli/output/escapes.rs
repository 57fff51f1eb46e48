//! Makes an app's output harmless to a terminal.
//!
//! Anyone who can make an app log a string could otherwise erase or forge lines, set the window's title or
//! write to the clipboard. Colours may stay. Other control sequences are dropped, and control characters are
//! shown as escapes such as `\x07`, so that they hide no text. A terminal's parser would drop the text inside them.

use std::fmt::Write;
use std::io::IsTerminal;

const ESCAPE: char = '\x1b';

/// Returns one line without a terminator. Colours that are kept end with the line.
pub fn harmless(line: &[u8], keeps_colours: bool) -> String {
    if let Some(plain) = nodectl_base::text::as_printable_ascii(line) {
        return plain.to_owned();
    }

    let line = String::from_utf8_lossy(line);
    let mut rest = line.trim_end_matches('\r');
    let (mut shown, mut is_coloured) = (String::with_capacity(rest.len()), false);

    while let Some((at, control)) = rest.char_indices().find(|(_, c)| is_control(*c)) {
        shown.push_str(&rest[..at]);
        rest = &rest[at + control.len_utf8()..];

        match control_sequence(rest).filter(|_| control == ESCAPE) {
            Some(sequence) => {
                if keeps_colours && is_colour(sequence) {
                    shown.extend([ESCAPE].into_iter().chain(sequence.chars()));
                    is_coloured = true;
                }
                rest = &rest[sequence.len()..];
            }
            None if control == '\r' => shown.push_str("\\r"),
            None if control.is_ascii() => _ = write!(shown, "\\x{:02x}", u32::from(control)),
            None => _ = write!(shown, "\\u{:04x}", u32::from(control)),
        }
    }

    shown.push_str(rest);
    if is_coloured {
        shown.push_str("\x1b[0m");
    }
    shown
}

/// As [`harmless`], for a part of a stream. Only a terminal needs it: a pipe may carry binary output.
pub fn harmless_stdout(data: &[u8]) -> Vec<u8> {
    if !std::io::stdout().is_terminal() {
        return data.to_vec();
    }
    let lines: Vec<String> = data.split(|byte| *byte == b'\n').map(|line| harmless(line, true)).collect();
    lines.join("\n").into_bytes()
}

/// Escapes the control characters that JSON allows in strings. The value stays the same.
pub fn harmless_json(json: String) -> String {
    if !json.contains(is_control) {
        return json;
    }
    let escape = |c: char| if is_control(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    json.chars().map(escape).collect()
}

/// Includes the overrides that reverse the direction of text.
fn is_control(c: char) -> bool {
    (c.is_control() && c != '\t') || matches!(c, '\u{202d}' | '\u{202e}')
}

/// The `[`, parameters and final byte that follow an escape character (ECMA-48, section 5.4).
fn control_sequence(text: &str) -> Option<&str> {
    let parameters = text.strip_prefix('[')?.bytes().take_while(|byte| matches!(byte, b'0'..=b'?')).count();
    matches!(text.as_bytes().get(parameters + 1)?, b'@'..=b'~').then(|| &text[..parameters + 2])
}

/// Whether the sequence only sets colours and styles, other than "concealed".
fn is_colour(sequence: &str) -> bool {
    let Some(parameters) = sequence[1..].strip_suffix('m') else { return false };
    let mut numbers = parameters.split(';').map(|number| number.trim_start_matches('0'));
    while let Some(number) = numbers.next() {
        match number {
            // An index or three components follow.
            "38" | "48" => _ = if numbers.next() == Some("5") { numbers.next() } else { numbers.nth(2) },
            _ if number.split(':').next() == Some("8") => return false,
            _ => {}
        }
    }
    parameters.bytes().all(|byte| matches!(byte, b'0'..=b';'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_reach_a_terminal() {
        for (written, piped, at_terminal) in [
            ("plain\té\r", "plain\té", None),
            ("\x1b[1;31mred\x1b[m", "red", Some("\x1b[1;31mred\x1b[m\x1b[0m")),
            ("\x1b[38;5;8mgrey", "grey", Some("\x1b[38;5;8mgrey\x1b[0m")),
            ("\x1b[08mhidden\x1b[>4;2m", "hidden", None),
            ("a\x1b[2J\x1b[1;1H\x1b[6nb", "ab", None),
            ("\x1b]52;c;eA==\x07", "\\x1b]52;c;eA==\\x07", None),
            ("denied\rallowed\x08\0", "denied\\rallowed\\x08\\x00", None),
            ("\u{9b}2J\u{202e}", "\\u009b2J\\u202e", None),
            ("\x1b[\x1b[m31é\x1b", "\\x1b[31é\\x1b", Some("\\x1b[\x1b[m31é\\x1b\x1b[0m")),
        ] {
            assert_eq!(harmless(written.as_bytes(), false), piped);
            assert_eq!(harmless(written.as_bytes(), true), at_terminal.unwrap_or(piped));
        }
        assert_eq!(harmless(b"\x9b2J\xff", true), "\u{fffd}2J\u{fffd}");
    }

    #[test]
    fn json_keeps_its_value() {
        let value = serde_json::json!("é\x1b\x7f\u{9b}");
        let json = harmless_json(value.to_string());
        assert_eq!(json, r#""é\u001b\u007f\u009b""#);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap(), value);
    }
}
