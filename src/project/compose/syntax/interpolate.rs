//! Compose's variable syntax: `$NAME`, `${NAME}`, the operators `-`, `?` and `+`, and `$$`.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const NESTING_MAX: usize = 16;
/// For all the files of a project together, so that files which include each other cannot multiply it.
const EXPANDED_BYTES_MAX: usize = 4 << 20;

/// Finds the value of a variable.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Default)]
pub struct Interpolator {
    /// Variables that were used without a value or a default.
    pub unset: BTreeSet<String>,
    /// Variables that were used and had a value.
    pub found: BTreeSet<String>,
    /// Variables that were used and had none, each with whether every use has a default that is not empty.
    pub absent: BTreeMap<String, bool>,
    /// The lines of env files that have referred to other variables, in order.
    pub formulas: Vec<Formula>,
    expanded_bytes: usize,
}

/// A variable whose value is derived from others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Formula {
    pub name: String,
    pub expression: String,
}

impl Formula {
    pub fn inputs(&self) -> Vec<String> {
        references(&self.expression).into_iter().map(|it| it.name).collect()
    }
}

/// A use of a variable.
pub struct Reference {
    pub name: String,
    /// `-`, `?` or `+`.
    pub operator: Option<char>,
    pub operand: String,
}

/// The variables that `text` uses, also within defaults. Invalid references are left to [`Interpolator::expand`].
pub fn references(text: &str) -> Vec<Reference> {
    let (mut found, mut rest) = (Vec::new(), text);
    while let Some((_, after)) = rest.split_once('$') {
        rest = after.strip_prefix('$').unwrap_or(after);
        let inside =
            if after.starts_with('{') { split_braces(after).unwrap_or_default() } else { split_name(after) };
        let (name, modifier) = split_name(inside.0);
        let mut operand = modifier.strip_prefix(':').unwrap_or(modifier).chars();
        if name.starts_with(|c: char| !c.is_ascii_digit()) {
            found.push(Reference {
                name: name.into(),
                operator: operand.next(),
                operand: operand.as_str().into(),
            });
        }
    }
    found
}

impl Interpolator {
    /// Notes that `expression` is the value of `name`.
    pub fn define(&mut self, name: &str, expression: &str) {
        if expression.contains('$') {
            self.formulas.push(Formula { name: name.to_owned(), expression: expression.to_owned() });
        }
    }

    pub fn expand(&mut self, mut text: &str, lookup: Lookup<'_>) -> Result<String, String> {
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
            expanded.push_str(&self.resolve(reference, lookup)?);
            text = rest;
        }

        Ok(expanded + text)
    }

    /// The value of a variable, which counts towards the limit.
    pub fn value(&mut self, name: &str, lookup: Lookup<'_>) -> Result<Option<String>, String> {
        self.look_up(name, false, lookup)
    }

    fn look_up(
        &mut self,
        name: &str,
        has_default: bool,
        lookup: Lookup<'_>,
    ) -> Result<Option<String>, String> {
        let value = lookup(name);
        if value.is_some() {
            self.found.insert(name.to_owned());
        } else {
            *self.absent.entry(name.to_owned()).or_insert(true) &= has_default;
        }

        self.expanded_bytes += value.as_ref().map_or(0, String::len);
        if self.expanded_bytes > EXPANDED_BYTES_MAX {
            return Err("variables expand to more than 4 MiB".into());
        }
        Ok(value)
    }

    fn resolve(&mut self, reference: &str, lookup: Lookup<'_>) -> Result<String, String> {
        const INVALID: &str = "invalid variable reference; write $$ for a dollar sign";

        let (name, modifier) = split_name(reference);
        if !name.starts_with(|c: char| !c.is_ascii_digit()) || modifier == ":" {
            return Err(INVALID.into());
        }

        let operation = modifier.strip_prefix(':').unwrap_or(modifier);
        // A default that is another variable may be empty too.
        let has_default =
            operation.strip_prefix('-').is_some_and(|it| !it.is_empty() && !it.starts_with('$'));
        let value = self.look_up(name, has_default, lookup)?;

        // With a colon, an empty variable counts as unset.
        let value = value.filter(|value| !(value.is_empty() && modifier.starts_with(':')));
        let mut operand = operation.chars();
        match (operand.next(), value) {
            (None | Some('-' | '?'), Some(value)) => Ok(value),
            (Some('-'), None) | (Some('+'), Some(_)) => self.expand(operand.as_str(), lookup),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => match operand.as_str() {
                "" => Err(format!("the variable {name} is required; set it in the shell or in .env")),
                reason => Err(format!("the variable {name} is required: {reason}")),
            },
            (None, None) => {
                self.unset.insert(name.to_owned());
                Ok(String::new())
            }
            _ => Err(format!("${{{name}…}}: {INVALID}")),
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
