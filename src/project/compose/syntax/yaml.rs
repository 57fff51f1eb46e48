//! YAML as a JSON tree in which every scalar is a string, so that `0440` and `3.10` keep their
//! spelling. Built from parser events in order to support merge keys and to bound alias expansion.

use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle;

const DEPTH_MAX: usize = 32;
/// For all the files of a project together, by [`weight`].
const COPIED_BYTES_MAX: usize = 64 << 20;

/// A mapping has the extra key `MARK` + `KEY` if `KEY` is tagged `!reset` or `!override`.
pub const MARK: char = '\0';

type Expand<'a> = &'a mut dyn FnMut(&str) -> Result<String, String>;

/// The state that the files of a project share.
#[derive(Default)]
pub struct Reader {
    copied_bytes: usize,
    /// Variables with a number that Compose would spell differently, such as `3.10` or `022`.
    pub numbers: BTreeSet<String>,
    /// `<<` may name a list, as in Coolify's YAML library. The mapping's own entries follow it as `KEY=VALUE`.
    pub merges_lists: bool,
}

/// The reason that a text cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("line {line}: {problem}")]
    Syntax { line: usize, problem: String },
    #[error("{0}")]
    TooLarge(String),
}

impl Reader {
    /// Reads every document. `expand` is applied to each scalar value.
    pub fn parse(&mut self, text: &str, expand: Expand<'_>) -> Result<Vec<Value>, ParseError> {
        let mut text = text.to_owned();
        while let Some(corrected) = super::indentation::correct(&text) {
            self.count(16 * corrected.len()).map_err(ParseError::TooLarge)?;
            text = corrected;
        }

        let parser = Parser::new_from_str(&text);
        let mut loader = Loader { reader: self, parser, expand, anchors: BTreeMap::new(), line: 1 };
        loader.documents().map_err(|problem| ParseError::Syntax { line: loader.line, problem })
    }

    /// Clones a value, within the limit for the project.
    pub fn copy(&mut self, value: &Value) -> Result<Value, String> {
        self.count_value(value)?;
        Ok(value.clone())
    }

    pub fn count_value(&mut self, value: &Value) -> Result<(), String> {
        self.count(weight(value, 0))
    }

    pub fn count(&mut self, bytes: usize) -> Result<(), String> {
        self.copied_bytes = self.copied_bytes.saturating_add(bytes);
        if self.copied_bytes > COPIED_BYTES_MAX {
            return Err("aliases, extends, include and env_file expand to more than 64 MiB".into());
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("line {line}: no-break space; use a plain space, or \\u00a0 in double quotes")]
pub struct NoBreakSpace {
    line: usize,
}

/// A no-break space is common in text copied from a web page. YAML would take it as part of a key or a word.
pub fn check_spaces(content: &str) -> Result<(), NoBreakSpace> {
    let has_one = |line: &str| line.chars().take_while(|c| *c != '#').any(|c| c == '\u{a0}');
    content.lines().position(has_one).map_or(Ok(()), |index| Err(NoBreakSpace { line: index + 1 }))
}

/// The entries of a mapping; none for any other value.
pub fn entries(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let all = value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value));
    all.filter(|(key, _)| !key.starts_with(MARK))
}

pub fn entries_mut(value: &mut Value) -> impl Iterator<Item = (&str, &mut Value)> {
    let all = value.as_object_mut().into_iter().flatten().map(|(key, value)| (key.as_str(), value));
    all.filter(|(key, _)| !key.starts_with(MARK))
}

/// The items of a list, or a single value as a list of one.
pub fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}

/// The strings among [`items`].
pub fn strings(value: &Value) -> impl Iterator<Item = &str> {
    items(value).iter().filter_map(Value::as_str)
}

pub fn text(value: &Value) -> Result<&str, String> {
    value.as_str().ok_or_else(|| "expected a single value".into())
}

pub fn is_true(value: &Value) -> bool {
    value.as_str().is_some_and(|text| ["true", "yes", "y", "on"].contains(&text.to_lowercase().as_str()))
}

/// Removes a key of a mapping, and returns its value or null.
pub fn take(mapping: &mut Value, key: &str) -> Value {
    mapping.as_object_mut().and_then(|map| map.remove(key)).unwrap_or_default()
}

/// About the memory that a value takes. Aliases can nest deeper than the text does, which exceeds any limit.
fn weight(value: &Value, depth: usize) -> usize {
    let inner = |value: &Value| weight(value, depth + 1);
    let content = match value {
        _ if depth > DEPTH_MAX => usize::MAX,
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(inner).fold(0, usize::saturating_add),
        Value::Object(map) => map
            .iter()
            .map(|(key, value)| inner(value).saturating_add(key.len()))
            .fold(512, usize::saturating_add),
        _ => 0,
    };
    content.saturating_add(64)
}

struct Loader<'a, 'b> {
    reader: &'a mut Reader,
    parser: Parser<std::str::Chars<'a>>,
    expand: Expand<'b>,
    anchors: BTreeMap<usize, Value>,
    line: usize,
}

impl Loader<'_, '_> {
    fn documents(&mut self) -> Result<Vec<Value>, String> {
        let mut documents = Vec::new();
        loop {
            match self.event()? {
                Event::StreamEnd => return Ok(documents),
                Event::StreamStart | Event::DocumentStart | Event::DocumentEnd => {}
                event => documents.push(self.value(event, 0)?),
            }
        }
    }

    fn event(&mut self) -> Result<Event, String> {
        let next = self.parser.next_token();
        self.line = next.as_ref().map_or_else(|error| error.marker().line(), |(_, marker)| marker.line());
        next.map(|(event, _)| event).map_err(|error| error.info().to_owned())
    }

    /// Reads the value that starts with `event`.
    fn value(&mut self, event: Event, depth: usize) -> Result<Value, String> {
        if depth > DEPTH_MAX {
            return Err(format!("nested deeper than {DEPTH_MAX} levels"));
        }

        let is_plain = matches!(event, Event::Scalar(_, TScalarStyle::Plain, ..)) && tag(&event) != "str";
        let (anchor, value) = match event {
            Event::Alias(anchor) => return self.alias(anchor),
            Event::Scalar(text, _, anchor, _) => match text.as_str() {
                "" | "~" | "null" | "Null" | "NULL" if is_plain => (anchor, Value::Null),
                "True" | "TRUE" | "False" | "FALSE" if is_plain => (anchor, text.to_lowercase().into()),
                _ => (anchor, Value::String((self.expand)(&text)?)),
            },
            Event::SequenceStart(anchor, _) => (anchor, self.sequence(depth + 1)?),
            Event::MappingStart(anchor, _) => (anchor, self.mapping(depth + 1)?),
            _ => return Err("expected a value".into()),
        };

        if anchor != 0 {
            self.anchors.insert(anchor, self.reader.copy(&value)?);
        }
        Ok(value)
    }

    fn alias(&mut self, anchor: usize) -> Result<Value, String> {
        self.reader.copy(self.anchors.get(&anchor).ok_or("an alias refers to itself")?)
    }

    fn sequence(&mut self, depth: usize) -> Result<Value, String> {
        let mut list = Vec::new();
        loop {
            let event = self.event()?;
            if event == Event::SequenceEnd {
                return Ok(list.into());
            }

            let is_reset = tag(&event) == "reset";
            let item = self.value(event, depth)?;
            list.extend((!is_reset).then_some(item));
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, String> {
        let mut map = Map::new();
        while let Some(key) = self.key()? {
            if map.contains_key(&key) {
                return Err(format!("duplicate key {key:?}"));
            }

            let event = self.event()?;
            let (is_reset, is_override) = (tag(&event) == "reset", tag(&event) == "override");
            if let Event::Scalar(number, TScalarStyle::Plain, _, None) = &event
                && !key.contains(char::is_lowercase)
                && is_respelled(number)
            {
                self.reader.numbers.insert(key.clone());
            }

            let value = self.value(event, depth)?;
            if is_reset || is_override {
                map.insert(format!("{MARK}{key}"), Value::Null);
            }
            if !is_reset {
                map.insert(key, value);
            }
        }

        let merged = map.remove("<<").unwrap_or_default();
        if self.reader.merges_lists && merged.is_array() && strings(&merged).next().is_some() {
            let line = |(key, value): (String, Value)| {
                value.as_str().map_or(key.clone(), |it| format!("{key}={it}"))
            };
            return Ok(items(&merged)
                .iter()
                .cloned()
                .chain(map.into_iter().map(line).map(Value::from))
                .collect());
        }

        for merged in items(&merged) {
            for (key, value) in merged.as_object().ok_or("<< needs a mapping, or a list of mappings")? {
                map.entry(key).or_insert_with(|| value.clone());
            }
        }

        Ok(map.into())
    }

    /// `None` at the end of the mapping.
    fn key(&mut self) -> Result<Option<String>, String> {
        let key: Value = match self.event()? {
            Event::MappingEnd => return Ok(None),
            Event::Scalar(key, _, 0, _) => key.into(),
            Event::Scalar(key, _, anchor, _) => {
                self.anchors.insert(anchor, key.as_str().into());
                key.into()
            }
            Event::Alias(anchor) => self.alias(anchor)?,
            _ => Value::Null,
        };
        let key = key.as_str().filter(|key| !key.contains(MARK)).ok_or("a key must be text")?;
        Ok(Some(key.to_owned()))
    }
}

fn tag(event: &Event) -> &str {
    match event {
        Event::Scalar(.., Some(tag))
        | Event::SequenceStart(_, Some(tag))
        | Event::MappingStart(_, Some(tag)) => &tag.suffix,
        _ => "",
    }
}

/// Whether the text is a YAML number that does not print as it is written.
fn is_respelled(text: &str) -> bool {
    let digits = text.trim_start_matches(['+', '-']).replace('_', "");
    let has_radix = |prefix: &str, radix: u32| {
        digits.strip_prefix(prefix).is_some_and(|rest| u64::from_str_radix(rest, radix).is_ok())
    };
    if let Ok(number) = text.parse::<i64>() {
        return number.to_string() != text;
    }

    let is_number = digits.starts_with(|c: char| c.is_ascii_digit() || c == '.') && !text.starts_with('_');
    let decimal = text.replace('_', "").parse::<f64>().ok().filter(|_| is_number);
    has_radix("0x", 16) || has_radix("0o", 8) || decimal.is_some_and(|number| number.to_string() != text)
}
