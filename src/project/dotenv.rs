//! `.env` files, as the dotenv libraries of Node and Python read them, and with a shell's quoting.
//!
//! The dotenvy crate is not used: it rejects unquoted values with spaces, and replaces `$word` in
//! a password with nothing.

use nodectl_model::syntax::text;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

pub type Variables = BTreeMap<String, String>;

/// The limit for a file, and for its values after expansion.
const BYTES_MAX: usize = 1 << 20;
const BLANKS: [char; 3] = [' ', '\t', '\u{a0}'];

/// Reads a file, or standard input for `-`. A later assignment replaces an earlier one.
pub fn read(path: &Path) -> io::Result<Variables> {
    parse(&read_checked(path)?)
        .map_err(|(line, problem)| io::Error::other(format!("{}:{line}: {problem}", path.display())))
}

/// As [`read_text`], but the comments of a `.env` file may have any bytes.
pub fn read_checked(path: &Path) -> io::Result<String> {
    let text = read_any(path)?;
    // A file of another format must be text throughout.
    let values = |text: &str| Some(parse(text).map_err(|_| text.to_owned()));
    text::check_values(&text, values).map_err(|error| unreadable(path, error))?;
    Ok(text)
}

/// Reads a file that must be text throughout, and normalises line ends.
pub fn read_text(path: &Path) -> io::Result<String> {
    text::decode_strictly(read_any(path)?.as_bytes()).map_err(|error| unreadable(path, error))
}

/// As [`read_text`], but leaves bytes that are not text to [`text::check_values`].
pub(crate) fn read_any(path: &Path) -> io::Result<String> {
    let read = || {
        let input: Box<dyn Read> =
            if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
        let mut bytes = Vec::new();
        if input.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > BYTES_MAX {
            return Err(io::Error::other("it is larger than 1 MiB"));
        }
        Ok(decode(&bytes))
    };

    read().map_err(|error| unreadable(path, error))
}

fn unreadable(path: &Path, error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("could not read {}: {error}", path.display()))
}

fn decode(bytes: &[u8]) -> String {
    text::decode(bytes).replace("\r\n", "\n").replace('\r', "\n")
}

/// An error is a line number and a message. It never quotes a value, which may be a password.
pub fn parse(text: &str) -> Result<Variables, (usize, String)> {
    let (mut variables, mut total) = (Variables::new(), 0);
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let offset = text.len() - rest.len();
        let at_line = |problem: String| (text[..offset].matches('\n').count() + 1, problem);
        if rest.starts_with('#') {
            take_line(&mut rest);
        } else {
            let name = take_name(&mut rest).map_err(at_line)?;
            let value =
                take_value(&mut rest, &variables).map_err(|problem| at_line(format!("{name}: {problem}")))?;
            total += value.len();
            if total > BYTES_MAX {
                return Err(at_line("the values expand to more than 1 MiB".into()));
            }
            variables.insert(name.to_owned(), value);
        }
        rest = rest.trim_start();
    }

    Ok(variables)
}

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((*rest, ""));
    *rest = after;
    line
}

fn take_name<'a>(rest: &mut &'a str) -> Result<&'a str, String> {
    let (name, after) = rest.split_once('=').unwrap_or_default();
    let name = name
        .strip_prefix("export")
        .filter(|name| name.starts_with(BLANKS))
        .unwrap_or(name)
        .trim_matches(BLANKS);
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-:".contains(c)) {
        return Err("expected KEY=VALUE".into());
    }

    *rest = after;
    Ok(name)
}

fn take_value(rest: &mut &str, earlier: &Variables) -> Result<String, String> {
    let start = rest.trim_start_matches(BLANKS);
    if !start.starts_with(['"', '\'', '`']) {
        let line = take_line(rest);
        let comment = line.match_indices('#').map(|(at, _)| at).find(|at| line[..*at].ends_with(BLANKS));
        return expand(line[..comment.unwrap_or(line.len())].trim(), false, earlier);
    }

    // As in a shell, adjacent parts form one value: 'it'\''s'.
    *rest = start;
    let mut value = if start.starts_with('`') { take_quoted(rest, '`', earlier)? } else { String::new() };
    while value.len() <= BYTES_MAX {
        let mut characters = rest.chars();
        match (characters.next(), characters.next()) {
            (Some(quote @ ('"' | '\'')), _) => value += &take_quoted(rest, quote, earlier)?,
            (Some('\\'), Some(escaped)) => {
                value.extend((escaped != '\n').then_some(escaped));
                *rest = characters.as_str();
            }
            _ if take_line(rest).trim().starts_with(|c| c != '#') => {
                return Err("unexpected text after the closing quote".into());
            }
            _ => break,
        }
    }
    Ok(value)
}

/// `rest` starts with `quote`.
fn take_quoted(rest: &mut &str, quote: char, earlier: &Variables) -> Result<String, String> {
    let mut is_escaped = false;
    let closes = |c: char| {
        let closes = c == quote && !is_escaped;
        is_escaped = quote == '"' && c == '\\' && !is_escaped;
        closes
    };
    let (value, after) = rest[1..].split_once(closes).ok_or("the quote is never closed")?;
    *rest = after;

    if quote == '"' { expand(value, true, earlier) } else { Ok(value.to_owned()) }
}

/// Replaces `${NAME}`, `${NAME:-default}` and, if `has_escapes`, backslash escapes.
fn expand(mut text: &str, has_escapes: bool, earlier: &Variables) -> Result<String, String> {
    const ESCAPES: [(&str, &str); 9] = [
        ("\\n", "\n"),
        ("\\r", "\r"),
        ("\\t", "\t"),
        ("\\\"", "\""),
        ("\\\\", "\\"),
        ("\\$", "$"),
        ("\\`", "`"),
        ("\\!", "!"),
        ("\\\n", ""),
    ];

    let mut value = String::new();
    // The caller reports a value that has outgrown the limit.
    while let Some(first) = text.chars().next().filter(|_| value.len() <= BYTES_MAX) {
        if let Some((escape, meaning)) =
            ESCAPES.iter().find(|(escape, _)| has_escapes && text.starts_with(escape))
        {
            value.push_str(meaning);
            text = &text[escape.len()..];
        } else if let Some(reference) = text.strip_prefix("${") {
            const HINT: &str = "use single quotes to keep it as text";

            let (reference, after) =
                reference.split_once('}').ok_or_else(|| format!("${{ is never closed; {HINT}"))?;
            value.push_str(match reference.split_once(":-") {
                Some((name, default)) => {
                    earlier.get(name).filter(|value| !value.is_empty()).map_or(default, String::as_str)
                }
                None => earlier
                    .get(reference)
                    .ok_or_else(|| format!("${{{reference}}} is not set earlier in the file; {HINT}"))?,
            });
            text = after;
        } else {
            value.push(first);
            text = &text[first.len_utf8()..];
        }
    }

    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_dotenv_libraries_read_them() {
        for (text, value) in [
            ("# note\n\nexport A = two words # note", "two words"),
            ("A=\nB=1", ""),
            ("A=#fff", "#fff"),
            ("A=pa$word=1#2", "pa$word=1#2"),
            ("A={\"json\": 1}", "{\"json\": 1}"),
            ("A=C:\\new", "C:\\new"),
            ("A=\"one\\n\\\"two\\\"\nthree\" # note", "one\n\"two\"\nthree"),
            ("A='${B}\\n'", "${B}\\n"),
            ("A=1\nA=${A}${B:-2}", "12"),
            ("\u{feff}A=é\r\n", "é"),
        ] {
            assert_eq!(parse(&decode(text.as_bytes())).unwrap()["A"], value, "{text}");
        }
        assert_eq!(decode(b"\xff\xfeA\0=\0x\0"), "A=x");
    }

    #[test]
    fn bytes_that_are_not_utf8_pass_only_in_a_comment() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"# caf\xe9\nA=1 # \xe9").unwrap();
        assert_eq!(read(file.path()).unwrap()["A"], "1");

        for bytes in [&b"# caf\xe9\nA=caf\xe9"[..], b"{\n\"A\": \"caf\xe9\"}"] {
            std::fs::write(&file, bytes).unwrap();
            assert!(read_checked(file.path()).unwrap_err().to_string().contains("line 2 has bytes"));
        }
    }

    #[test]
    fn shell_quoting_is_removed() {
        for (text, value) in [
            (r#"A="Ann's shop is open\!""#, "Ann's shop is open!"),
            (r#"A="it's \`id\` \$HOME \${B} \\n \d""#, r"it's `id` $HOME ${B} \n \d"),
            (r"A='it'\''s' # note", "it's"),
            (r#"A='it'"'"'s'"#, "it's"),
            (r"A='a\\b'", r"a\\b"),
            ("A=\"one \\\ntwo\"\nB=1", "one two"),
        ] {
            assert_eq!(parse(text).unwrap()["A"], value, "{text}");
        }
    }

    #[test]
    fn errors_name_the_line_and_not_the_value() {
        for line in ["hunter2", "B=\"hunter2", "B='x'hunter2", "B='x'`hunter2`", "B=hunter2${C}"] {
            let (number, message) = parse(&format!("A=1\n\n{line}\nD=1")).unwrap_err();
            assert!(number == 3 && !message.contains("hunter2"), "{number}: {message}");
        }
        let doubling = "A=x\n".to_owned() + &"A=${A}${A}\n".repeat(64);
        assert!(parse(&doubling).unwrap_err().1.contains("1 MiB"));
    }
}
