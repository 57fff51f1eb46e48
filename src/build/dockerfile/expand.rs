//! Quote removal and variable expansion in the arguments of instructions.

use crate::executor::{Failure, Result, fail};
use crate::glob;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// Stops `ENV A=$A$A`, repeated, from exhausting the node's memory.
const EXPANDED_BYTES_MAX: usize = 1 << 20;
const NESTING_MAX: usize = 32;

/// The variables that an instruction sees.
pub(super) struct Scope {
    pub variables: BTreeMap<String, String>,
    pub escape: char,
}

impl Scope {
    /// Expands variables and removes quotes.
    pub fn expand(&self, text: &str) -> Result<String> {
        self.lexer(text).read(Quoting::None, &[])
    }

    /// Expands variables in a here-document, where quotes are ordinary characters.
    pub fn expand_heredoc(&self, text: &str) -> Result<String> {
        self.lexer(text).read(Quoting::Heredoc, &[])
    }

    fn lexer<'a>(&'a self, text: &'a str) -> Lexer<'a> {
        Lexer { scope: self, chars: text.chars().peekable(), depth: 0 }
    }
}

/// Splits at whitespace that is neither quoted nor escaped. The words keep their quotes.
pub(super) fn split_words(text: &str, escape: char) -> Vec<&str> {
    let (mut quote, mut is_escaped) = (None, false);
    let is_separator = |c: char| {
        match quote {
            _ if is_escaped => is_escaped = false,
            _ if c == escape && quote != Some('\'') => is_escaped = true,
            Some(open) if c == open => quote = None,
            Some(_) => {}
            None if c == '"' || c == '\'' => quote = Some(c),
            None => return c.is_whitespace(),
        }
        false
    };

    text.split(is_separator).filter(|word| !word.is_empty()).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Quoting {
    None,
    Double,
    Heredoc,
}

struct Lexer<'a> {
    scope: &'a Scope,
    chars: Peekable<Chars<'a>>,
    depth: usize,
}

impl Lexer<'_> {
    /// Reads up to, but not including, one of the `stop` characters.
    fn read(&mut self, quoting: Quoting, stop: &[char]) -> Result<String> {
        let escape = self.scope.escape;
        let is_escapable = |c: &char| {
            quoting == Quoting::None || [escape, '$'].contains(c) || (quoting == Quoting::Double && *c == '"')
        };

        let mut text = String::new();
        while let Some(c) = self.chars.next_if(|c| !stop.contains(c)) {
            match c {
                '$' => text += &self.variable()?,
                '\'' if quoting == Quoting::None => {
                    text.extend(std::iter::from_fn(|| self.chars.next_if(|c| *c != '\'')));
                    self.close('\'')?;
                }
                '"' if quoting == Quoting::None => {
                    text += &self.read(Quoting::Double, &['"'])?;
                    self.close('"')?;
                }
                _ if c == escape => text.push(self.chars.next_if(is_escapable).unwrap_or(c)),
                _ => text.push(c),
            }
            check_length(text.len())?;
        }

        Ok(text)
    }

    fn skip(&mut self, expected: char) -> bool {
        self.chars.next_if_eq(&expected).is_some()
    }

    fn close(&mut self, expected: char) -> Result<()> {
        if !self.skip(expected) {
            fail!("missing closing {expected}");
        }
        Ok(())
    }

    /// Expands the reference after a `$`.
    fn variable(&mut self) -> Result<String> {
        let is_braced = self.skip('{');
        let name: String =
            std::iter::from_fn(|| self.chars.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
        match (name.is_empty(), is_braced) {
            (true, false) => return Ok("$".into()),
            (true, true) => fail!("missing variable name after ${{"),
            _ => {}
        }

        let value = self.scope.variables.get(&name).cloned();
        if !is_braced || self.skip('}') {
            return Ok(value.unwrap_or_default());
        }

        self.depth += 1;
        if self.depth > NESTING_MAX {
            fail!("variables are nested more than {NESTING_MAX} levels deep");
        }

        let text = self.modify(&name, value)?;
        self.depth -= 1;
        self.close('}')?;
        Ok(text)
    }

    /// Applies the modifier in `${name:-word}` and its relatives.
    fn modify(&mut self, name: &str, value: Option<String>) -> Result<String> {
        let has_colon = self.skip(':');
        let value = value.filter(|value| !(has_colon && value.is_empty()));
        let Some(operator) = self.chars.next() else { fail!("missing closing }}") };

        let is_doubled = "#%/".contains(operator) && self.skip(operator);
        let word = self.read(Quoting::None, if operator == '/' { &['/', '}'] } else { &['}'] })?;
        match operator {
            '-' => Ok(value.unwrap_or(word)),
            '+' => Ok(value.map(|_| word).unwrap_or_default()),
            '?' if word.is_empty() => value.ok_or_else(|| Failure(format!("{name} is not set"))),
            '?' => value.ok_or_else(|| Failure(word).at(name)),
            '#' | '%' if !has_colon => trim(&value.unwrap_or_default(), &word, operator == '#', is_doubled),
            '/' if !has_colon => {
                self.skip('/');
                let (value, replacement) = (value.unwrap_or_default(), self.read(Quoting::None, &['}'])?);
                let regex = glob::text_pattern(&word, false).map_err(Failure)?;
                check_length(regex.find_iter(&value).count() * replacement.len())?;
                Ok(regex
                    .replacen(&value, usize::from(!is_doubled), regex::NoExpand(&replacement))
                    .into_owned())
            }
            _ => fail!("unsupported modifier {operator:?} in ${{{name}...}}"),
        }
    }
}

fn check_length(bytes: usize) -> Result<()> {
    if bytes > EXPANDED_BYTES_MAX {
        fail!("the expanded text is longer than 1 MiB");
    }
    Ok(())
}

/// Removes the shortest or longest prefix or suffix that matches.
fn trim(value: &str, pattern: &str, is_prefix: bool, is_longest: bool) -> Result<String> {
    let regex = glob::text_pattern(pattern, true).map_err(Failure)?;
    let mut remainders = (0..=value.len()).filter_map(|at| {
        let (head, tail) = value.split_at_checked(at)?;
        let (removed, kept) = if is_prefix { (head, tail) } else { (tail, head) };
        regex.is_match(removed).then_some(kept)
    });
    let kept = if is_prefix == is_longest { remainders.next_back() } else { remainders.next() };
    Ok(kept.unwrap_or(value).to_owned())
}
