//! Splits a Dockerfile into logical lines with their here-documents.
//!
//! The parser library accepts only one here-document per `RUN`, and only as its first word, and it
//! leaves continuations in shell commands. It is therefore given one joined line at a time.

use super::expand::split_words;
use crate::executor::{Result, fail};

pub(super) struct Line {
    pub number: usize,
    /// Continuations joined, comments removed.
    pub text: String,
    pub heredocs: Vec<Heredoc>,
}

#[derive(Clone, Debug)]
pub(super) struct Heredoc {
    pub name: String,
    pub body: String,
    /// The delimiter is unquoted, so variables in the body are expanded.
    pub expands: bool,
    strips_tabs: bool,
}

/// Returns `text` followed by the here-documents, as a shell reads them.
pub(super) fn with_heredocs(text: &str, heredocs: &[Heredoc]) -> String {
    heredocs.iter().fold(text.to_owned(), |text, heredoc| format!("{text}\n{}{}", heredoc.body, heredoc.name))
}

/// Reads the `escape` parser directive.
pub(super) fn escape_character(text: &str) -> char {
    let mut directives = text.lines().map_while(|line| line.trim().strip_prefix('#')?.split_once('='));
    let is_backtick =
        directives.any(|(key, value)| key.trim().eq_ignore_ascii_case("escape") && value.trim() == "`");
    if is_backtick { '`' } else { '\\' }
}

pub(super) fn split(file: &str, text: &str, escape: char) -> Result<Vec<Line>> {
    let is_code = |(line, _): &(&str, usize)| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let mut physical = text.lines().zip(1..);
    let mut lines = Vec::new();
    while let Some((mut part, number)) = physical.find(is_code) {
        let mut text = String::new();
        while let Some(start) = part.trim_end().strip_suffix(escape).filter(|start| !start.ends_with(escape))
        {
            text += start;
            part = physical.find(is_code).map_or("", |(line, _)| line);
        }
        text += part;

        let mut heredocs = heredoc_markers(&text);
        for heredoc in &mut heredocs {
            loop {
                let Some((line, _)) = physical.next() else {
                    fail!("{file}:{number}: the here-document is not closed by a line with {}", heredoc.name);
                };
                let line = if heredoc.strips_tabs { line.trim_start_matches('\t') } else { line };
                if line == heredoc.name {
                    break;
                }
                heredoc.body.extend([line, "\n"]);
            }
        }
        lines.push(Line { number, text: text.trim().to_owned(), heredocs });
    }

    Ok(lines)
}

fn heredoc_markers(line: &str) -> Vec<Heredoc> {
    let mut words =
        split_words(line, '\\').into_iter().skip_while(|word| word.eq_ignore_ascii_case("ONBUILD"));
    let keyword = words.next().unwrap_or_default().to_ascii_uppercase();

    let mut heredocs = Vec::new();
    let mut in_arithmetic = false;
    while let Some(word) = words.next().filter(|_| matches!(&*keyword, "RUN" | "COPY" | "ADD")) {
        // `$(( 1 << 4 ))` is a shift.
        in_arithmetic = (in_arithmetic || word.contains("((")) && !word.contains("))");
        let marker = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<");
        let Some(marker) = marker.filter(|marker| !in_arithmetic && !marker.contains(['<', ')'])) else {
            continue;
        };

        let delimiter = match marker.strip_prefix('-').unwrap_or(marker) {
            "" => words.next().unwrap_or_default(),
            attached => attached,
        };
        let name = delimiter.replace(['"', '\'', '\\'], "");
        let (expands, strips_tabs) = (name == delimiter, marker.starts_with('-'));
        heredocs.push(Heredoc { name, body: String::new(), expands, strips_tabs });
    }

    heredocs
}
