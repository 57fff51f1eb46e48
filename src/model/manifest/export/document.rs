//! A TOML document that keeps the order of its keys, which is part of a spec for `where` and `prefer`.

use crate::syntax::quantity::Span;
use std::fmt::{self, Display, Write};
use std::time::Duration;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use toml_writer::{ToTomlValue, TomlKeyBuilder, TomlStringBuilder, WriteTomlKey};

/// Tables that get one line for each entry, since the parser orders entries by their lines.
const DOTTED: [&str; 4] = ["env", "where", "cluster", "prefer"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Text(String),
    /// A number or a boolean, as it is written.
    Literal(String),
    List(Vec<Value>),
    Table(Table),
    /// The value of a key that a manifest leaves out. Only plans show it; see [`Table::without_defaults`].
    Default(Box<Value>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(pub Vec<(String, Value)>);

impl Value {
    /// Reads one TOML value.
    pub fn parse(text: &str) -> Option<Self> {
        let line = format!("value = {text}");
        let document = DeTable::parse(&line).ok()?;
        let table = document.get_ref();
        table.get("value").filter(|_| table.len() == 1).map(|value| Self::read(value, &line))
    }

    fn read(value: &Spanned<DeValue<'_>>, text: &str) -> Self {
        match value.get_ref() {
            DeValue::String(string) => Self::Text(string.to_string()),
            DeValue::Array(items) => Self::List(items.iter().map(|item| Self::read(item, text)).collect()),
            DeValue::Table(table) => {
                let mut entries: Vec<_> = table.iter().collect();
                entries.sort_by_key(|(key, _)| key.span().start);
                let entries =
                    entries.iter().map(|(key, value)| (key.get_ref().to_string(), Self::read(value, text)));
                Self::Table(Table(entries.collect()))
            }
            _ => Self::Literal(text.get(value.span()).unwrap_or_default().to_owned()),
        }
    }

    pub fn texts<T: Display>(items: impl IntoIterator<Item = T>) -> Self {
        Self::List(items.into_iter().map(|item| Self::Text(item.to_string())).collect())
    }

    pub fn tables(items: impl IntoIterator<Item = Table>) -> Self {
        Self::List(items.into_iter().map(Self::Table).collect())
    }

    /// The exact size, in the unit that gives the smallest number.
    pub fn size(bytes: u64) -> Self {
        const UNITS: [(&str, u64); 8] = [
            ("TiB", 1 << 40),
            ("TB", 1_000_000_000_000),
            ("GiB", 1 << 30),
            ("GB", 1_000_000_000),
            ("MiB", 1 << 20),
            ("MB", 1_000_000),
            ("KiB", 1 << 10),
            ("kB", 1_000),
        ];
        let fitting = UNITS.into_iter().find(|(_, size)| bytes > 0 && bytes.is_multiple_of(*size));
        let (unit, size) = fitting.unwrap_or(("B", 1));
        Self::Text(format!("{}{unit}", bytes / size))
    }

    pub fn as_table(&self) -> Option<&Table> {
        match self {
            Self::Table(table) => Some(table),
            _ => None,
        }
    }

    pub fn is_text(&self, wanted: &str) -> bool {
        matches!(self, Self::Text(text) if text == wanted)
    }

    /// Whether it is an empty list or table.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Text(_) | Self::Literal(_) | Self::Default(_) => false,
            Self::List(items) => items.is_empty(),
            Self::Table(table) => table.0.is_empty(),
        }
    }

    /// Applies [`Table::without_defaults`] to every table in it.
    pub fn without_defaults(self) -> Self {
        match self {
            Self::List(items) => Self::List(items.into_iter().map(Self::without_defaults).collect()),
            Self::Table(table) => Self::Table(table.without_defaults()),
            other => other,
        }
    }

    fn is_default(&self) -> bool {
        matches!(self, Self::Default(_))
    }

    /// The tables of a list that can be written as `[[KEY]]`.
    fn as_sections(&self) -> Option<Vec<&Table>> {
        let Self::List(items) = self else { return None };
        items.iter().map(Self::as_table).collect::<Option<Vec<_>>>().filter(|tables| !tables.is_empty())
    }
}

impl Table {
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value)
    }

    /// The value of `key`, which is added with `default` if it is absent.
    pub fn entry(&mut self, key: &str, default: Value) -> &mut Value {
        let at = self.0.iter().position(|(name, _)| name == key).unwrap_or_else(|| {
            self.0.push((key.to_owned(), default));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }

    pub fn remove(&mut self, key: &str) -> Option<Value> {
        let at = self.0.iter().position(|(name, _)| name == key)?;
        Some(self.0.remove(at).1)
    }

    pub fn put(&mut self, key: &str, value: impl Into<Value>) {
        *self.entry(key, Value::List(Vec::new())) = value.into();
    }

    pub fn put_some(&mut self, key: &str, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.put(key, value);
        }
    }

    /// Records the value that applies because the manifest leaves out `key`.
    pub fn put_default(&mut self, key: &str, value: impl Into<Value>) {
        self.put(key, Value::Default(Box::new(value.into())));
    }

    /// Leaves a value out of the manifest if it is the default.
    pub fn put_unless<T: PartialEq + Into<Value>>(&mut self, key: &str, value: T, default: T) {
        if value == default { self.put_default(key, value) } else { self.put(key, value) }
    }

    /// Leaves out an empty list or table. A table that has only defaults is a default itself.
    pub fn put_filled(&mut self, key: &str, value: impl Into<Value>) {
        match value.into() {
            value if value.is_empty() => {}
            Value::Table(table) if table.0.iter().all(|(_, value)| value.is_default()) => {
                self.put_default(key, table);
            }
            value => self.put(key, value),
        }
    }

    /// The table as a manifest has it.
    pub fn without_defaults(self) -> Self {
        let stated = self.0.into_iter().filter(|(_, value)| !value.is_default());
        Self(stated.map(|(key, value)| (key, value.without_defaults())).collect())
    }

    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.put(key, value);
        self
    }

    /// Writes the table at `path` with its header, followed by the tables in it that get headers of their own.
    fn write_section(&self, out: &mut String, path: &[&str], header: &str) -> fmt::Result {
        let has_header = |key: &str, value: &Value| match path {
            [] => value.as_table().is_some() || value.as_sections().is_some(),
            ["process"] => value.as_table().is_some(),
            ["process", _] => key == "sidecar" && value.as_sections().is_some(),
            ["job"] => key == "action" && value.as_sections().is_some(),
            _ => false,
        };
        let (sections, lines): (Vec<_>, Vec<_>) =
            self.0.iter().partition(|(key, value)| has_header(key, value));

        if !lines.is_empty() || sections.is_empty() || header.contains("[[") {
            out.push_str(header);
        }
        for (key, value) in lines {
            match value.as_table().filter(|table| !table.0.is_empty() && DOTTED.contains(&key.as_str())) {
                Some(table) => table
                    .0
                    .iter()
                    .try_for_each(|(name, value)| writeln!(out, "{key}.{} = {value}", Key(name)))?,
                None => writeln!(out, "{} = {value}", Key(key))?,
            }
        }

        for (key, value) in sections {
            let path = [path, &[key.as_str()]].concat();
            let name = path.iter().map(|key| Key(key).to_string()).collect::<Vec<_>>().join(".");
            if let Some(table) = value.as_table() {
                table.write_section(out, &path, &format!("\n[{name}]\n"))?;
            }
            for table in value.as_sections().unwrap_or_default() {
                table.write_section(out, &path, &format!("\n[[{name}]]\n"))?;
            }
        }
        Ok(())
    }
}

/// As a whole document.
impl Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write_section(&mut text, &[], "")?;
        f.write_str(&text)
    }
}

/// On one line.
impl Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => write_quoted(f, text),
            Self::Literal(text) => f.write_str(text),
            Self::Default(value) => write!(f, "{value}"),
            Self::List(items) => {
                write!(f, "[{}]", items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
            }
            Self::Table(table) if table.0.is_empty() => f.write_str("{}"),
            Self::Table(table) => {
                let entries = table.0.iter().map(|(key, value)| format!("{} = {value}", Key(key)));
                write!(f, "{{ {} }}", entries.collect::<Vec<_>>().join(", "))
            }
        }
    }
}

struct Key<'a>(&'a str);

impl Display for Key<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match TomlKeyBuilder::new(self.0).as_unquoted() {
            Some(key) => key.write_toml_key(f),
            None => write_quoted(f, self.0),
        }
    }
}

/// Also escapes the controls above 0x7f, which TOML allows, but which a terminal that shows an export would obey.
fn write_quoted(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    for character in TomlStringBuilder::new(text).as_basic().to_toml_value().chars() {
        if character.is_control() {
            write!(f, "\\u{:04X}", u32::from(character))?;
        } else {
            f.write_char(character)?;
        }
    }
    Ok(())
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<Duration> for Value {
    fn from(duration: Duration) -> Self {
        Self::Text(Span(duration).to_string())
    }
}

impl From<Table> for Value {
    fn from(table: Table) -> Self {
        Self::Table(table)
    }
}

macro_rules! literals {
    ($($type:ty),+) => {$(
        impl From<$type> for Value {
            fn from(value: $type) -> Self {
                Self::Literal(value.to_string())
            }
        }
    )+};
}
literals!(bool, u8, u16, u32, u64);

impl<K: ToString, V: Into<Value>> FromIterator<(K, V)> for Table {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(entries.into_iter().map(|(key, value)| (key.to_string(), value.into())).collect())
    }
}
