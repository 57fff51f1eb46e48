//! The keys of `[[route]]` that select requests, other than host and path prefix.

use super::{either, non_empty_strings};
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::routes::options::{RouteOptions, ValueMatch};
use std::collections::BTreeMap;

const MAX_REGEX_BYTES: usize = 1024;

pub(super) fn read(section: &Section<'_>, options: &mut RouteOptions) {
    options.path_suffix = section.get("path_suffix").and_then(|field| suffixes(&field)).unwrap_or_default();
    options.path_regex = section.get("path_regex").and_then(|field| regex(&field));
    options.methods =
        either(section, "methods", "method").and_then(|field| methods(&field)).unwrap_or_default();
    if let Some(field) = either(section, "headers", "header") {
        options.headers = value_matches(&field, "{ X-Beta = \"1\" }", header_name);
    }
    if let Some(field) = section.get("query") {
        options.query = value_matches(&field, "{ version = \"2\" }", |entry| Some(entry.key.to_owned()));
    }
    options.percent = section.get("percent").and_then(|field| percent(&field));
}

/// Returns the entry's key as a lower-case header name.
pub(super) fn header_name(entry: &Field<'_>) -> Option<String> {
    let name = http::HeaderName::from_bytes(entry.key.as_bytes());
    name.map(|name| name.as_str().to_owned()).map_err(|_| entry.fail("is not a valid header name")).ok()
}

fn suffixes(field: &Field<'_>) -> Option<Vec<String>> {
    let written = non_empty_strings(field, "a suffix or a list of suffixes", "\".png\"")?;
    let suffixes: Vec<String> =
        written.iter().map(|suffix| suffix.trim_start_matches('*').to_owned()).collect();
    if suffixes.iter().any(|suffix| suffix.is_empty() || suffix.contains('*')) {
        field.fail("must be literal text, such as \".png\"; use path_regex for patterns");
    }
    Some(suffixes)
}

fn methods(field: &Field<'_>) -> Option<Vec<String>> {
    let methods = non_empty_strings(field, "a method or a list of methods", "[\"GET\", \"POST\"]")?;
    let is_valid =
        |method: &str| !method.is_empty() && method.bytes().all(|b| b.is_ascii_alphabetic() || b == b'-');
    if let Some(invalid) = methods.iter().find(|method| !is_valid(method)) {
        field.fail(format_args!(
            "has the invalid method {invalid:?}: write a list such as [\"GET\", \"POST\"]"
        ));
    }
    Some(methods.iter().map(|method| method.to_ascii_uppercase()).collect())
}

fn percent(field: &Field<'_>) -> Option<u8> {
    let number = field.number_text().and_then(|text| text.trim_end_matches('%').trim().parse().ok());
    let percent = number.filter(|percent| *percent <= 100);
    if percent.is_none() {
        field.fail("must be a whole number from 0 to 100");
    }
    percent
}

fn regex(field: &Field<'_>) -> Option<String> {
    let pattern = field.string("a regular expression", "'^/users/\\d+$'")?;
    if pattern.len() > MAX_REGEX_BYTES {
        field.fail(format_args!("is longer than {MAX_REGEX_BYTES} bytes"));
        return None;
    }

    if let Err(problem) = field.cache().regex_groups(pattern) {
        field.fail(problem);
    }

    Some(pattern.to_owned())
}

fn value_matches(
    field: &Field<'_>,
    example: &str,
    name: impl Fn(&Field<'_>) -> Option<String>,
) -> BTreeMap<String, ValueMatch> {
    let entries = field.section(field.inside(), example).map(|table| table.fields()).unwrap_or_default();
    entries.iter().filter_map(|entry| Some((name(entry)?, value_match(entry)?))).collect()
}

fn value_match(entry: &Field<'_>) -> Option<ValueMatch> {
    const EXPECTED: &str = "a value, a list of values, true, false or { regex = '...' }";

    if entry.is_table() {
        let table = entry.section(entry.inside(), "{ regex = '^v2' }")?;
        table.check_keys(&Keys { known: &["regex"], later: &[], elsewhere: &[] });
        return regex(&table.get("regex").or_else(|| entry.wrong(EXPECTED))?).map(ValueMatch::Regex);
    }
    if let Some(is_present) = super::as_boolean(entry) {
        return Some(if is_present { ValueMatch::Present } else { ValueMatch::Absent });
    }

    let values: Option<Vec<String>> = entry.elements().iter().map(Field::number_text).collect();
    values.filter(|values| !values.is_empty()).map(ValueMatch::OneOf).or_else(|| entry.wrong(EXPECTED))
}
