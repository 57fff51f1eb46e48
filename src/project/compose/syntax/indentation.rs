//! Accepts lists in brackets and quoted strings whose later lines are indented too little. YAML forbids
//! that, but Compose's parser does not, so real files have it. Such indentation has no meaning.

use yaml_rust2::parser::{Event, Parser};

/// Deeper than any block that a Compose file has.
const INDENT: usize = 64;

/// The text with the first such fault corrected; `None` if it has none. Line numbers stay the same.
pub fn correct(text: &str) -> Option<String> {
    let mut parser = Parser::new_from_str(text);
    let error = loop {
        match parser.next_token() {
            Ok((Event::StreamEnd, _)) => return None,
            Ok(_) => {}
            Err(error) => break error,
        }
    };

    let lines = text.split_inclusive('\n').take(error.marker().line().checked_sub(1)?);
    let (before, rest) = text.split_at(lines.map(str::len).sum());
    let indent = " ".repeat(INDENT);
    match error.info() {
        "invalid indentation" | "invalid indentation in flow construct" if !rest.starts_with(&indent) => {
            Some(format!("{before}{indent}{rest}"))
        }
        "invalid indentation in quoted scalar" => {
            let (start, _) = rest.char_indices().nth(error.marker().col())?;
            let (string, after) = rest.split_at(start + quoted_length(&rest[start..])?);
            let is_short = string.lines().count() <= 1000;
            is_short.then(|| format!("{before}{}{after}", string.replace('\n', &format!("\n{indent}"))))
        }
        _ => None,
    }
}

/// The length of the quoted string at the start of `text`, without its closing quote.
fn quoted_length(text: &str) -> Option<usize> {
    let mut characters = text.char_indices().peekable();
    let (_, quote) = characters.next()?;
    while let Some((at, character)) = characters.next() {
        let is_escape = match quote {
            '"' => character == '\\',
            _ => character == quote && characters.peek().is_some_and(|(_, next)| *next == quote),
        };
        if is_escape {
            characters.next();
        } else if character == quote {
            return Some(at);
        }
    }

    None
}
