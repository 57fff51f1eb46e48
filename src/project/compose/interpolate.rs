//! Compose's variable syntax: `$NAME`, `${NAME}`, the operators `-`, `?` and `+`, and `$$`.

use crate::dotenv::Variables;
use std::collections::BTreeSet;

const NESTING_MAX: usize = 16;

pub struct Interpolator<'a> {
    variables: &'a Variables,
    /// Variables that were used without a value or a default.
    pub unset: BTreeSet<String>,
}

impl<'a> Interpolator<'a> {
    pub fn new(variables: &'a Variables) -> Self {
        Self { variables, unset: BTreeSet::new() }
    }

    pub fn expand(&mut self, mut text: &str) -> Result<String, String> {
        let mut expanded = String::new();
        while let Some((before, after)) = text.split_once('$') {
            expanded.push_str(before);
            let (reference, rest) = match after.chars().next() {
                Some('{') => split_braces(after)?,
                Some('a'..='z' | 'A'..='Z' | '_') => split_name(after),
                _ => {
                    expanded.push('$');
                    text = after.strip_prefix('$').unwrap_or(after);
                    continue;
                }
            };
            expanded.push_str(&self.resolve(reference)?);
            text = rest;
        }

        Ok(expanded + text)
    }

    fn resolve(&mut self, reference: &str) -> Result<String, String> {
        let (name, modifier) = split_name(reference);
        // With a colon, an empty variable counts as unset.
        let value = self.variables.get(name).filter(|value| !(value.is_empty() && modifier.starts_with(':')));

        let mut operand = modifier.strip_prefix(':').unwrap_or(modifier).chars();
        match (operand.next(), value) {
            (None | Some('-' | '?'), Some(value)) => Ok(value.clone()),
            (Some('-'), None) | (Some('+'), Some(_)) => self.expand(operand.as_str()),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => Err(format!("the variable {name} is required: {}", operand.as_str())),
            (None, None) => {
                self.unset.insert(name.to_owned());
                Ok(String::new())
            }
            _ => Err(format!("invalid variable reference ${{{reference}}}")),
        }
    }
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// Splits `{inside}rest` at the matching brace.
fn split_braces(text: &str) -> Result<(&str, &str), String> {
    let mut depth = 0;
    for (at, character) in text.char_indices() {
        match character {
            '{' if depth == NESTING_MAX => return Err("variables are nested too deeply".into()),
            '{' => depth += 1,
            '}' if depth == 1 => return Ok((&text[1..at], &text[at + 1..])),
            '}' => depth -= 1,
            _ => {}
        }
    }

    Err("${ is never closed; write $$ for a dollar sign".into())
}
