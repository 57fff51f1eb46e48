//! `.env` and `env_file` in Compose's dialect. It differs from that of [`crate::dotenv`]: `$NAME` is
//! expanded, the shell's variables count, and a line may be a name alone.

use super::interpolate::{Interpolator, Lookup};
use crate::dotenv::Variables;

const BLANKS: [char; 5] = [' ', '\t', '\u{b}', '\u{c}', '\u{a0}'];

/// Adds the file's assignments to `variables`. A reference is looked up in `outer` first.
///
/// An error starts with the line number. It never quotes a value, which may be a password.
pub fn parse(
    text: &str,
    outer: Lookup<'_>,
    variables: &mut Variables,
    interpolator: &mut Interpolator,
) -> Result<(), String> {
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let offset = text.len() - rest.len();
        let at_line = |problem: String| format!("{}: {problem}", text[..offset].matches('\n').count() + 1);
        if rest.starts_with('#') {
            take_line(&mut rest);
        } else {
            let (name, has_value) = take_name(&mut rest).map_err(at_line)?;
            let lookup = |name: &str| outer(name).or_else(|| variables.get(name).cloned());
            let value = match has_value {
                true => take_value(name, &mut rest, &lookup, interpolator).map(Some),
                false => interpolator.value(name, outer),
            };
            let value = value.map_err(|problem| at_line(format!("{name}: {problem}")))?;
            variables.extend(value.map(|value| (name.to_owned(), value)));
        }
        rest = rest.trim_start();
    }

    Ok(())
}

/// `format: raw`, which is that of `docker run --env-file`: values are taken as they are.
pub fn parse_raw(
    text: &str,
    outer: Lookup<'_>,
    variables: &mut Variables,
    interpolator: &mut Interpolator,
) -> Result<(), String> {
    for line in text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (line, interpolator.value(line, outer)?),
        };
        variables.extend(value.map(|value| (name.to_owned(), value)));
    }

    Ok(())
}

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((*rest, ""));
    *rest = after;
    line
}

/// Also returns whether a value follows.
fn take_name<'a>(rest: &mut &'a str) -> Result<(&'a str, bool), String> {
    let start = rest.strip_prefix("export").filter(|after| after.starts_with(BLANKS)).unwrap_or(*rest);
    let (name, after) = start.split_at(start.find(['=', ':', '\n']).unwrap_or(start.len()));
    let name = name.trim_matches(BLANKS);
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
        return Err("expected KEY=VALUE".into());
    }

    let value = after.strip_prefix(['=', ':']);
    *rest = value.map_or(after, |value| value.trim_start_matches(BLANKS));
    Ok((name, value.is_some()))
}

fn take_value(
    name: &str,
    rest: &mut &str,
    lookup: Lookup<'_>,
    interpolator: &mut Interpolator,
) -> Result<String, String> {
    let start = *rest;
    let Some(quote) = start.chars().next().filter(|c| matches!(c, '"' | '\'')) else {
        let line = take_line(rest);
        let expression = line.split(" #").next().unwrap_or(line).trim_end();
        interpolator.define(name, expression);
        return interpolator.expand(expression, lookup);
    };

    let (mut value, mut characters) = (String::new(), start[1..].chars());
    let mut next = || characters.next().ok_or("the quote is never closed");
    loop {
        match next()? {
            end if end == quote => break,
            '\\' => push_escape(&mut value, next()?, quote),
            other => value.push(other),
        }
    }
    *rest = characters.as_str();

    if quote != '"' {
        return Ok(value);
    }
    interpolator.define(name, &value);
    interpolator.expand(&value, lookup)
}

fn push_escape(value: &mut String, escaped: char, quote: char) {
    const ESCAPES: [(char, &str); 9] = [
        ('n', "\n"),
        ('r', "\r"),
        ('t', "\t"),
        ('a', "\u{7}"),
        ('b', "\u{8}"),
        ('f', "\u{c}"),
        ('v', "\u{b}"),
        ('\\', "\\"),
        // Interpolation comes next, and makes one dollar sign of two.
        ('$', "$$"),
    ];

    match ESCAPES.iter().find(|(letter, _)| *letter == escaped && quote == '"') {
        Some((_, meaning)) => value.push_str(meaning),
        None if escaped == quote => value.push(quote),
        None => value.extend(['\\', escaped]),
    }
}
