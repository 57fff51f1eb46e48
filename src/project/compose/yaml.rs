//! YAML as a JSON tree in which every scalar is a string, so that `0440` and `3.10` keep their
//! spelling. Built from parser events in order to support merge keys and to bound alias expansion.

use serde_json::{Map, Value};
use std::collections::BTreeMap;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle;

const DEPTH_MAX: usize = 32;
const ALIASED_BYTES_MAX: usize = 1 << 20;

type Expand<'a> = &'a mut dyn FnMut(&str) -> Result<String, String>;

/// Reads the first document. `expand` is applied to each scalar value.
pub fn parse(text: &str, expand: Expand<'_>) -> Result<Value, String> {
    let mut loader = Loader {
        parser: Parser::new_from_str(text),
        expand,
        anchors: BTreeMap::new(),
        aliased_bytes: 0,
        line: 1,
    };
    let value = loader.value(0).map_err(|problem| format!("line {}: {problem}", loader.line))?;
    Ok(value.unwrap_or_default())
}

/// The entries of a mapping; none for any other value.
pub fn entries(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value))
}

/// The items of a list, or a single value as a list of one.
pub fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}

/// A mapping, or a list of `KEY` and `KEY=VALUE`.
pub fn pairs(value: &Value) -> Vec<(&str, Option<&str>)> {
    let listed = items(value)
        .iter()
        .filter_map(Value::as_str)
        .map(|item| item.split_once('=').map_or((item, None), |(key, value)| (key, Some(value))));
    entries(value).map(|(key, value)| (key, value.as_str())).chain(listed).collect()
}

pub fn text(value: &Value) -> Result<&str, String> {
    value.as_str().ok_or_else(|| "expected a single value".into())
}

pub fn is_true(value: &Value) -> bool {
    value.as_str().is_some_and(|text| ["true", "yes", "on"].contains(&text.to_lowercase().as_str()))
}

struct Loader<'a> {
    parser: Parser<std::str::Chars<'a>>,
    expand: Expand<'a>,
    anchors: BTreeMap<usize, Value>,
    aliased_bytes: usize,
    line: usize,
}

impl Loader<'_> {
    fn event(&mut self) -> Result<Event, String> {
        let next = self.parser.next_token();
        self.line = next.as_ref().map_or_else(|error| error.marker().line(), |(_, marker)| marker.line());
        next.map(|(event, _)| event).map_err(|error| error.info().to_owned())
    }

    /// `None` at the end of the enclosing list or document.
    fn value(&mut self, depth: usize) -> Result<Option<Value>, String> {
        if depth > DEPTH_MAX {
            return Err(format!("nested deeper than {DEPTH_MAX} levels"));
        }

        let (anchor, value) = match self.event()? {
            Event::StreamStart | Event::DocumentStart => return self.value(depth),
            Event::Alias(anchor) => return self.alias(anchor).map(Some),
            Event::Scalar(text, TScalarStyle::Plain, anchor, _) if matches!(&*text, "" | "~" | "null") => {
                (anchor, Value::Null)
            }
            Event::Scalar(text, _, anchor, _) => (anchor, Value::String((self.expand)(&text)?)),
            Event::SequenceStart(anchor, _) => (
                anchor,
                std::iter::from_fn(|| self.value(depth + 1).transpose()).collect::<Result<Value, _>>()?,
            ),
            Event::MappingStart(anchor, _) => (anchor, self.mapping(depth + 1)?),
            _ => return Ok(None),
        };

        if anchor != 0 {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(Some(value))
    }

    fn alias(&mut self, anchor: usize) -> Result<Value, String> {
        let value = self.anchors.get(&anchor).ok_or("an alias refers to itself")?;
        self.aliased_bytes += value.to_string().len();
        if self.aliased_bytes > ALIASED_BYTES_MAX {
            return Err("aliases expand to more than 1 MiB".into());
        }
        Ok(value.clone())
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, String> {
        let mut map = Map::new();
        loop {
            match self.event()? {
                Event::MappingEnd => break,
                Event::Scalar(key, ..) if map.contains_key(&key) => {
                    return Err(format!("duplicate key {key:?}"));
                }
                Event::Scalar(key, ..) => map.insert(key, self.value(depth)?.unwrap_or_default()),
                _ => return Err("a key must be text".into()),
            };
        }

        let merged = map.remove("<<").unwrap_or_default();
        for (key, value) in items(&merged).iter().flat_map(entries) {
            map.entry(key).or_insert_with(|| value.clone());
        }

        Ok(map.into())
    }
}
