//! Removes the values from the text of an SQL statement, so that any viewer may read it.

const CHARS_MAX: usize = 300;

/// The statement on one line, with `?` for each string and number, and without comments. The text may be cut short.
pub(super) fn without_values(statement: &str) -> String {
    let mut shown = String::new();
    let mut rest = statement;
    while let Some(first) = rest.chars().next() {
        let (length, replacement) = match first {
            '\'' => (string_length(rest), Some("?")),
            '"' => (rest[1..].find('"').map_or(rest.len(), |at| at + 2), None),
            '$' if rest[1..].starts_with(|next: char| next.is_ascii_digit()) => (word_length(rest), None),
            '$' => (dollar_string_length(rest), Some("?")),
            '-' if rest.starts_with("--") => (rest.find('\n').unwrap_or(rest.len()), Some(" ")),
            '/' if rest.starts_with("/*") => (comment_length(rest), Some(" ")),
            '0'..='9' => (rest.find(|it: char| !is_number_part(it)).unwrap_or(rest.len()), Some("?")),
            _ if first.is_whitespace() || first.is_control() => (first.len_utf8(), Some(" ")),
            _ => (word_length(rest).max(first.len_utf8()), None),
        };
        shown.push_str(replacement.unwrap_or(&rest[..length]));
        rest = &rest[length..];
    }

    let words: Vec<&str> = shown.split_whitespace().collect();
    let line = words.join(" ");
    match line.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

fn is_number_part(it: char) -> bool {
    it.is_ascii_alphanumeric() || matches!(it, '.' | '_')
}

fn word_length(text: &str) -> usize {
    let is_word_part = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '$') || !it.is_ascii();
    text.find(|it: char| !is_word_part(it)).unwrap_or(text.len())
}

/// A session's settings decide whether a backslash escapes a quote, so such a string takes all the rest.
fn string_length(text: &str) -> usize {
    let mut end = 0;
    while text[end..].starts_with('\'') {
        match text[end + 1..].find('\'') {
            Some(at) if !text[..end + 1 + at].ends_with('\\') => end += at + 2,
            _ => return text.len(),
        }
    }
    end
}

/// Of `$tag$ … $tag$`.
fn dollar_string_length(text: &str) -> usize {
    let Some(tag) = text[1..].find('$').map(|at| &text[..at + 2]) else { return text.len() };
    text[tag.len()..].find(tag).map_or(text.len(), |at| at + 2 * tag.len())
}

/// Comments nest.
fn comment_length(text: &str) -> usize {
    let bytes = text.as_bytes();
    let mut depth = 0;
    let mut at = 0;
    while at < bytes.len() {
        match &bytes[at..] {
            [b'*', b'/', ..] if depth == 1 => return at + 2,
            [b'*', b'/', ..] => depth -= 1,
            [b'/', b'*', ..] => depth += 1,
            _ => {
                at += 1;
                continue;
            }
        }
        at += 2;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_kind_of_value_remains() {
        for (statement, expected) in [
            (
                "UPDATE t1 SET a = 'it''s', b = -1.5e3\n WHERE id = $1",
                "UPDATE t1 SET a = ?, b = -? WHERE id = $1",
            ),
            (
                r#"SELECT "it's" FROM "Orders2" WHERE card = 4242"#,
                r#"SELECT "it's" FROM "Orders2" WHERE card = ?"#,
            ),
            ("SELECT $$a'b$$, $x$ $$ é $x$, X'1f', 0x1F", "SELECT ?, ?, X?, ?"),
            (r"SELECT E'a\' secret', 'more'", "SELECT E?"),
            ("SELECT 1 /* a /* b */ token */ -- ann's\n, é", "SELECT ? , é"),
            ("ALTER ROLE ann PASSWORD 'cut sho", "ALTER ROLE ann PASSWORD ?"),
            ("DO $body$ cut sho", "DO ?"),
            ("SELECT /* cut é", "SELECT"),
        ] {
            assert_eq!(without_values(statement), expected);
        }
    }
}
