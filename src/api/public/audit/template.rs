//! Fills an audit template from an encoded request. `options.proto` describes the templates.
//!
//! The request is not decoded, so no copy is made of the secrets in its other fields.

use super::subject::{first_word, without_credentials};
use nodectl_model::resources::{Bytes, Cpu};
use nodectl_proto::policy::{Filter, Kind, Piece, Template};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::collections::BTreeSet;

/// The number of the key in a map's entry.
const MAP_KEY: u32 = 1;

/// `None` for a malformed message.
pub(super) fn render(template: Template, message: &[u8]) -> Option<String> {
    let (mut text, mut has_fields, mut has_values) = (String::new(), false, false);
    for piece in template {
        match *piece {
            Piece::Text(literal) => text.push_str(literal),
            Piece::Condition { path, expected } => {
                if number(message, path)?.is_some_and(|value| value != 0) != expected {
                    return Some(String::new());
                }
            }
            Piece::Field { path, kind, filter } => {
                let values = values(message, path, kind)?;
                has_fields = true;
                has_values |= !values.is_empty();
                let shown: Vec<String> = values.iter().map(|value| apply(filter, value)).collect();
                text.push_str(&shown.join(" "));
            }
        }
    }

    Some(if has_fields && !has_values { String::new() } else { text })
}

/// Nothing for a field that is unset or empty.
fn values(message: &[u8], path: &[u32], kind: Kind) -> Option<Vec<String>> {
    let value = match kind {
        Kind::Texts => return occurrences(message, path)?.into_iter().map(text).collect(),
        Kind::Keys => {
            let key = |entry| last_text(entry, &[MAP_KEY]);
            let keys: Option<BTreeSet<String>> = occurrences(message, path)?.into_iter().map(key).collect();
            return keys.map(Vec::from_iter);
        }
        Kind::Text => Some(last_text(message, path)?).filter(|text| !text.is_empty()),
        Kind::Number => Some(number(message, path)?.unwrap_or(0).to_string()),
        Kind::OptionalNumber => number(message, path)?.map(|value| value.to_string()),
        Kind::OptionalBool => number(message, path)?.map(|value| (value != 0).to_string()),
        Kind::Enum(words) => {
            let value = number(message, path)?.unwrap_or(0) as i32;
            words.iter().find(|(known, _)| *known == value).map(|(_, word)| (*word).to_owned())
        }
    };
    Some(Vec::from_iter(value))
}

fn apply(filter: Filter, value: &str) -> String {
    match filter {
        Filter::None => value.to_owned(),
        Filter::Name => first_word(value).to_owned(),
        Filter::Url => without_credentials(value).to_owned(),
        Filter::Repository => {
            without_credentials(value).split(['?', '#']).next().unwrap_or_default().to_owned()
        }
        Filter::Bytes => value.parse().map(|bytes| Bytes(bytes).to_string()).unwrap_or_default(),
        Filter::Cpu => value.parse().map(|milli| Cpu(milli).to_string()).unwrap_or_default(),
    }
}

/// As in the handler's decoder, the last of several occurrences counts.
fn last_text(message: &[u8], path: &[u32]) -> Option<String> {
    text(occurrences(message, path)?.pop().unwrap_or_default())
}

fn number(message: &[u8], path: &[u32]) -> Option<Option<u64>> {
    occurrences(message, path)?.pop().map(|mut bytes| decode_varint(&mut bytes)).transpose().ok()
}

fn text(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).ok().map(str::to_owned)
}

/// The encoded values of the field at `path`, without their keys and lengths.
fn occurrences<'a>(mut message: &'a [u8], path: &[u32]) -> Option<Vec<&'a [u8]>> {
    let Some((wanted, inner_path)) = path.split_first() else { return Some(vec![message]) };
    let mut found = Vec::new();
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let from_value = message;
        skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;

        if number == *wanted {
            let mut value = &from_value[..from_value.len() - message.len()];
            if wire_type == WireType::LengthDelimited {
                decode_varint(&mut value).ok()?;
            }
            found.extend(occurrences(value, inner_path)?);
        }
    }

    Some(found)
}
