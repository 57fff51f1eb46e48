//! Compose's commands, numbers, sizes and durations, in the manifest's forms.

use super::yaml::{items, text};
use nodectl_model::syntax::quantity::read_foreign_duration;
use serde_json::Value;

/// Splits a command as Compose does, which never runs a shell. Also returns the operator, such as `&`,
/// at which Compose stops reading.
pub fn words(value: &Value) -> Result<(Vec<String>, Option<char>), String> {
    let Some(line) = value.as_str() else {
        let words = items(value).iter().map(|item| text(item).map(str::to_owned));
        return Ok((words.collect::<Result<_, _>>()?, None));
    };

    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            (_, Some(open)) if character == open => quote = None,
            ('\\', None | Some('"')) => word.get_or_insert_default().push(match characters.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                escaped => escaped.ok_or("it ends with a backslash")?,
            }),
            ('"' | '\'', None) => {
                word.get_or_insert_default();
                quote = Some(character);
            }
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                let is_descriptor =
                    |word: &String| character == '>' && word.starts_with(|c: char| c.is_ascii_digit());
                words.extend(word.filter(|word| !is_descriptor(word)));
                return Ok((words, Some(character)));
            }
            _ => word.get_or_insert_default().push(character),
        }
    }

    if quote.is_some() {
        return Err("a quote is never closed".into());
    }
    words.extend(word);
    Ok((words, None))
}

pub fn number(value: &Value) -> Result<u32, String> {
    text(value)?.parse().map_err(|_| format!("{value} is not a whole number"))
}

/// Thousandths of a core.
pub fn cpu_milli(value: &Value) -> Result<u64, String> {
    let cores = text(value)?.parse::<f64>().ok().filter(|cores| *cores >= 0.0);
    cores
        .map(|cores| (cores * 1000.0).round() as u64)
        .ok_or_else(|| format!("{value} is not a number of cores"))
}

/// All of Compose's units are binary, and a bare number is bytes.
pub fn bytes(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_lowercase();
    let (digits, unit) =
        lower.split_at(lower.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(lower.len()));
    let power =
        ["", "k", "m", "g", "t"].iter().position(|known| *known == unit.trim().trim_end_matches(['b', 'i']));
    let size =
        digits.parse::<f64>().ok().zip(power).map(|(number, power)| number * (1_u64 << (10 * power)) as f64);
    size.map(|size| size as u64).ok_or_else(|| format!("{text:?} is not a size such as 512m"))
}

/// In the largest unit that is exact.
pub fn size(bytes: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let (unit, size) = units.into_iter().find(|(_, size)| bytes.is_multiple_of(*size)).unwrap_or(("B", 1));
    format!("{}{unit}", bytes / size)
}

pub fn milliseconds(value: &Value) -> Result<u64, String> {
    let parsed = match text(value)? {
        "0" => Some(0),
        other => read_foreign_duration(other).and_then(|span| span.as_millis().try_into().ok()),
    };
    parsed.ok_or_else(|| format!("{value} is not a duration such as 1m30s"))
}

pub fn duration(ms: u64) -> Value {
    if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") }.into()
}

/// Permissions in octal. YAML tools write `0444` as `292`.
pub fn mode(value: &Value) -> Option<String> {
    let written = value.as_str()?;
    let is_octal = u32::from_str_radix(written, 8).is_ok();
    Some(
        written
            .parse::<u32>()
            .ok()
            .filter(|_| !is_octal)
            .map_or(written.to_owned(), |mode| format!("0{mode:o}")),
    )
}

/// The words of a name or a path, in lower case.
pub fn name_words(name: &str) -> Vec<String> {
    name.split(|c: char| !c.is_ascii_alphabetic())
        .filter(|word| !word.is_empty())
        .map(str::to_lowercase)
        .collect()
}

/// `postgres` for `docker.io/library/postgres:17`.
pub fn image_name(service: &Value) -> &str {
    let image = service["image"].as_str().unwrap_or_default();
    image.rsplit('/').next().and_then(|last| last.split([':', '@']).next()).unwrap_or_default()
}
