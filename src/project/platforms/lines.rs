//! Finds the line of each key in a TOML, YAML or JSON text, by the key's path.

use std::collections::BTreeMap;
use toml::de::{DeTable, DeValue};
use yaml_rust2::parser::{Event, Parser};

/// Every key stores its own path, so a long one would take memory without limit.
const PATH_CHARS_MAX: usize = 300;

#[derive(Default)]
pub(super) struct Lines {
    by_path: BTreeMap<String, usize>,
    /// The paths that occur twice, which only JSON allows.
    pub repeated: Vec<String>,
}

/// A mapping or list that the YAML parser is inside of.
struct Level {
    path: String,
    /// The next index, in a list.
    index: Option<usize>,
    /// The path of the key whose value comes next, in a mapping.
    key: Option<String>,
}

/// Such as `services[0].name`.
pub(super) fn key_path(parent: &str, key: &str) -> String {
    let dot = if parent.is_empty() { "" } else { "." };
    parent.chars().chain(dot.chars()).chain(key.chars()).take(PATH_CHARS_MAX).collect()
}

pub(super) fn item_path(parent: &str, index: usize) -> String {
    format!("{parent}[{index}]")
}

impl Lines {
    pub fn of_toml(text: &str) -> Self {
        let ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let (document, _) = DeTable::parse_recoverable(text);
        let mut lines = Self::default();
        lines.add_toml(String::new(), 0, &DeValue::Table(document.into_inner()), &ends);
        lines
    }

    /// Also for JSON. After a syntax error, the remaining keys have no line.
    pub fn of_yaml(text: &str) -> Self {
        let text = text.replace('\t', " ");
        let mut parser = Parser::new_from_str(&text);
        let mut lines = Self::default();
        let mut levels = Vec::<Level>::new();
        while let Ok((event, marker)) = parser.next_token() {
            match &event {
                Event::StreamEnd => break,
                Event::MappingEnd | Event::SequenceEnd => _ = levels.pop(),
                Event::MappingStart(..) | Event::SequenceStart(..) => {
                    let path = lines.add_yaml(levels.last_mut(), "", marker.line());
                    let index = matches!(event, Event::SequenceStart(..)).then_some(0);
                    levels.push(Level { path, index, key: None });
                }
                Event::Scalar(text, ..) => _ = lines.add_yaml(levels.last_mut(), text, marker.line()),
                Event::Alias(_) => _ = lines.add_yaml(levels.last_mut(), "", marker.line()),
                _ => {}
            }
        }
        lines
    }

    /// The line of a key, or else of the nearest key above it.
    pub fn of(&self, mut path: &str) -> usize {
        loop {
            match (self.by_path.get(path), path.rfind(['.', '['])) {
                (Some(line), _) => return *line,
                (None, Some(end)) => path = &path[..end],
                (None, None) => return 1,
            }
        }
    }

    fn add_toml(&mut self, path: String, offset: usize, value: &DeValue<'_>, ends: &[usize]) {
        match value {
            DeValue::Table(table) => {
                for (key, value) in table.iter() {
                    self.add_toml(key_path(&path, key.get_ref()), key.span().start, value.get_ref(), ends);
                }
            }
            DeValue::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.add_toml(item_path(&path, index), item.span().start, item.get_ref(), ends);
                }
            }
            _ => {}
        }
        self.by_path.insert(path, 1 + ends.partition_point(|end| *end < offset));
    }

    /// Records the next key or value of a level, and returns its path.
    fn add_yaml(&mut self, level: Option<&mut Level>, text: &str, line: usize) -> String {
        let Some(level) = level else { return String::new() };
        if let Some(path) = level.key.take() {
            return path;
        }

        let path = match &mut level.index {
            Some(index) => {
                *index += 1;
                item_path(&level.path, *index - 1)
            }
            None => level.key.insert(key_path(&level.path, text)).clone(),
        };
        if self.by_path.insert(path.clone(), line).is_some() {
            self.repeated.push(path.clone());
        }
        path
    }
}
