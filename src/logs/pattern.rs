//! The pattern of a search, and its application to a block's text.

use crate::Error;
use crate::block::split_lines;
use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

const PATTERN_BYTES_MAX: usize = 4096;
/// Bounds the memory that a viewer's pattern takes on each node.
const COMPILED_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pattern {
    /// Empty matches every line.
    pub text: String,
    pub ignores_case: bool,
    /// `text` is not a regular expression.
    pub is_fixed: bool,
}

#[derive(Clone, Debug)]
pub struct Matcher {
    regex: Option<Regex>,
    /// The pattern tells the ends of the text from the ends of a line.
    needs_single_lines: bool,
}

impl Pattern {
    pub fn compile(&self) -> Result<Matcher, Error> {
        if self.text.is_empty() {
            return Ok(Matcher { regex: None, needs_single_lines: false });
        }
        if self.text.len() > PATTERN_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "the pattern is too long: the limit is {PATTERN_BYTES_MAX} bytes"
            )));
        }

        let expression = if self.is_fixed { regex::escape(&self.text) } else { self.text.clone() };
        let regex = RegexBuilder::new(&expression)
            .case_insensitive(self.ignores_case)
            .multi_line(true)
            .crlf(true)
            .size_limit(COMPILED_BYTES_MAX)
            .build();

        let regex = regex.map_err(|error| {
            let error = error.to_string();
            let cause = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
            Error::Invalid(format!(
                "invalid pattern {:?}: {cause}; to search for plain text, add -F",
                self.text
            ))
        })?;
        let needs_single_lines = [r"\A", r"\z", "(?-"].iter().any(|syntax| expression.contains(syntax));
        Ok(Matcher { regex: Some(regex), needs_single_lines })
    }
}

impl Matcher {
    pub fn matches_all(&self) -> bool {
        self.regex.is_none()
    }

    pub fn is_match(&self, line: &[u8]) -> bool {
        self.regex.as_ref().is_none_or(|regex| regex.is_match(line.strip_suffix(b"\r").unwrap_or(line)))
    }

    /// The indexes of the matching lines. Every line of `text` ends in a newline.
    pub(crate) fn find_lines(&self, text: &[u8]) -> Vec<usize> {
        let (mut found, mut start, mut index) = (Vec::new(), 0, 0);
        while let Some(regex) = self.regex.as_ref().filter(|_| !self.needs_single_lines) {
            let Some(hit) = regex.find_at(text, start) else { return found };
            let Some(length) = memchr::memchr(b'\n', &text[hit.start()..]) else { return found };
            let end = hit.start() + length;
            // A match across lines may scan the whole rest, so repeating that for each line would be quadratic.
            if hit.end() > end {
                break;
            }

            index += memchr::memchr_iter(b'\n', &text[start..hit.start()]).count();
            found.push(index);
            (start, index) = (end + 1, index + 1);
        }

        let rest = split_lines(&text[start..]).zip(index..);
        found.extend(rest.filter(|(line, _)| self.is_match(line)).map(|(_, index)| index));
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matching_a_block_equals_matching_each_line() {
        let text = b"GET /a 200\n\nerror: x\r\n\xff\xfe error\nfoo\nbar foo bar\n500\n";
        for pattern in [
            "",
            "error",
            "^error",
            "x$",
            "^$",
            r"foo\sbar",
            r"[^q]*500",
            r"\Afoo\z",
            "o*",
            r"\d+$",
            "a\nb",
            "zzz",
        ] {
            let matcher = Pattern { text: pattern.into(), ..Pattern::default() }.compile().unwrap();
            let each = split_lines(text).enumerate().filter(|(_, line)| matcher.is_match(line));
            assert_eq!(
                matcher.find_lines(text),
                each.map(|(index, _)| index).collect::<Vec<_>>(),
                "{pattern}"
            );
        }
    }

    #[test]
    fn an_invalid_pattern_names_its_fault_and_works_as_plain_text() {
        let pattern = Pattern { text: "Main(".into(), ignores_case: true, is_fixed: false };
        assert_eq!(
            pattern.compile().unwrap_err().to_string(),
            "invalid pattern \"Main(\": unclosed group; to search for plain text, add -F"
        );
        assert!(Pattern { is_fixed: true, ..pattern }.compile().unwrap().is_match(b"in main()"));
    }
}
