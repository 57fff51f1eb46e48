//! A deployment file that records the outcome of each key while it is read. A key that no reader takes is reported as
//! lost, so none can be dropped silently. Start at [`Document::root`].

use super::Error;
use super::lines::{Lines, item_path, key_path};
use crate::compose::syntax::yaml::{self, Reader};
use crate::compose::{KeyReport, Outcome};
use nodectl_model::syntax::text::check_values;
use serde::Serialize;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use toml::de::{DeTable, DeValue};

/// The outcome of a key, with its place.
#[derive(Clone, Debug, Serialize)]
pub struct Key {
    pub file: String,
    pub line: usize,
    #[serde(flatten)]
    pub report: KeyReport,
}

pub(super) struct Document {
    file: String,
    root: Value,
    lines: Lines,
    /// By path. The outcomes of a table also account for the keys inside it.
    outcomes: RefCell<BTreeMap<String, Vec<Outcome>>>,
    /// Outcomes that account for no key, such as that of a default.
    remarks: RefCell<Vec<Key>>,
}

/// A value of a document, which may be absent. Reading it counts as keeping it, and a wrong type is refused.
#[derive(Clone)]
pub(super) struct Node<'a> {
    document: &'a Document,
    path: String,
    pub value: &'a Value,
}

impl Key {
    pub(super) fn with(&self, outcome: Outcome) -> Self {
        Self { report: KeyReport::new(&self.report.key, outcome), ..self.clone() }
    }
}

impl Document {
    pub fn toml(file: &str, text: &str) -> Result<Self, Error> {
        check_values(text, |text| toml::from_str::<Value>(text).ok())?;
        let mut root = toml::from_str(text).map_err(|error| Error::of_toml(text, &error))?;
        keep_decimals(&mut root, &DeValue::Table(DeTable::parse_recoverable(text).0.into_inner()));
        Ok(Self::new(file, root, Lines::of_toml(text)))
    }

    pub fn yaml(file: &str, text: &str) -> Result<Self, Error> {
        let parse = |text: &str| Reader::default().parse(text, &mut |text| Ok(text.to_owned()));
        check_values(text, |text| parse(text).ok())?;
        let mut documents = parse(text)?;
        documents.retain(|document| !document.is_null());
        if documents.len() > 1 {
            return Err(Error::Yaml("it has several YAML documents; join them".into()));
        }
        Ok(Self::new(file, documents.pop().unwrap_or_default(), Lines::of_yaml(text)))
    }

    pub fn json(file: &str, text: &str) -> Result<Self, Error> {
        check_values(text, |text| serde_json::from_str::<Value>(text).ok())?;
        let document = Self::new(file, serde_json::from_str(text)?, Lines::of_yaml(text));
        let repeated = document.lines.repeated.iter().map(|path| {
            document.key(path, Outcome::Changed("it occurs twice, and the last value is used".into()))
        });
        document.remarks.borrow_mut().extend(repeated);
        Ok(document)
    }

    fn new(file: &str, root: Value, lines: Lines) -> Self {
        Self { file: file.to_owned(), root, lines, outcomes: RefCell::default(), remarks: RefCell::default() }
    }

    pub fn root(&self) -> Node<'_> {
        Node { document: self, path: String::new(), value: &self.root }
    }

    /// The outcomes of all keys.
    pub fn keys(&self) -> Vec<Key> {
        let mut keys = self.remarks.borrow().clone();
        self.collect(&self.root(), false, &mut keys);
        keys
    }

    fn collect(&self, node: &Node<'_>, is_covered: bool, keys: &mut Vec<Key>) {
        let outcomes = self.outcomes.borrow();
        let own = outcomes.get(&node.path).map_or(&[][..], Vec::as_slice);
        let shown = own.iter().filter(|outcome| own.len() == 1 || **outcome != Outcome::Kept);
        keys.extend(shown.map(|outcome| self.key(&node.path, outcome.clone())));

        let is_covered = is_covered || !own.is_empty();
        let was_entered = [".", "["].iter().any(|separator| {
            let start = format!("{}{separator}", node.path);
            outcomes.range(start.clone()..).next().is_some_and(|(path, _)| path.starts_with(&start))
        });
        let children = node.children();
        if was_entered || node.path.is_empty() {
            children.iter().for_each(|child| self.collect(child, is_covered, keys));
        } else if !is_covered {
            let outcome = match node.has_no_values() {
                true => Outcome::Kept,
                false => {
                    Outcome::Unsupported("nodectl does not know this key here, so it has no effect".into())
                }
            };
            keys.push(self.key(&node.path, outcome));
        }
    }

    fn key(&self, path: &str, outcome: Outcome) -> Key {
        Key { file: self.file.clone(), line: self.lines.of(path), report: KeyReport::new(path, outcome) }
    }
}

/// Replaces each decimal number by its text, because a version such as 3.10 is not 3.1.
fn keep_decimals(value: &mut Value, written: &DeValue<'_>) {
    match (value, written) {
        (Value::Object(entries), DeValue::Table(table)) => {
            for (key, written) in table.iter() {
                if let Some(value) = entries.get_mut::<str>(key.get_ref()) {
                    keep_decimals(value, written.get_ref());
                }
            }
        }
        (Value::Array(items), DeValue::Array(list)) => {
            for (value, written) in items.iter_mut().zip(list.iter()) {
                keep_decimals(value, written.get_ref());
            }
        }
        (value, DeValue::Float(number)) => *value = number.as_str().into(),
        _ => {}
    }
}

impl<'a> Node<'a> {
    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Whether it is absent, or a list or table without values.
    pub fn is_empty(&self) -> bool {
        match self.value {
            Value::Array(items) => items.is_empty(),
            Value::Object(entries) => entries.is_empty(),
            other => other.is_null(),
        }
    }

    pub fn get(&self, key: &str) -> Self {
        self.expect_table();
        Self { document: self.document, path: key_path(&self.path, key), value: &self.value[key] }
    }

    /// The value under `key`, or the value itself if it is written without a table.
    pub fn short_or(&self, key: &str) -> Self {
        if self.value.is_object() { self.get(key) } else { self.clone() }
    }

    /// This key or, if it is absent, its other spelling.
    pub fn or(self, other: Self) -> Self {
        if self.is_set() || !other.is_set() { self } else { other }
    }

    pub fn entries(&self) -> Vec<(&'a str, Self)> {
        self.expect_table();
        yaml::entries(self.value).map(|(key, _)| (key, self.get(key))).collect()
    }

    /// The items of a list, or a single value as a list of one.
    pub fn items(&self) -> Vec<Self> {
        match self.value {
            Value::Null => Vec::new(),
            Value::Array(_) => self.children(),
            _ => vec![self.clone()],
        }
    }

    /// A string, number or boolean, exactly as it is.
    pub fn text(&self) -> Option<String> {
        self.keep();
        match self.value {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            Value::Array(_) | Value::Object(_) => self.refused("must be a single value"),
            other => Some(other.to_string()),
        }
    }

    /// Text without the spaces around it. `None` if that is empty.
    pub fn string(&self) -> Option<String> {
        Some(self.text()?.trim().to_owned()).filter(|text| !text.is_empty())
    }

    pub fn required(&self) -> Option<String> {
        self.string().or_else(|| self.refused("is required"))
    }

    pub fn strings(&self) -> Vec<String> {
        self.items().iter().filter_map(Self::text).collect()
    }

    pub fn number(&self) -> Option<u64> {
        let number = self.string()?.parse::<u32>().ok();
        number.map(u64::from).or_else(|| self.refused("must be a whole number"))
    }

    pub fn port(&self) -> Option<u16> {
        let port = self.string()?.parse().ok().filter(|port| *port != 0);
        port.or_else(|| self.refused("must be a port from 1 to 65535"))
    }

    pub fn flag(&self) -> Option<bool> {
        match self.string()?.to_lowercase().as_str() {
            "true" | "yes" | "on" => Some(true),
            "false" | "no" | "off" => Some(false),
            _ => self.refused("must be true or false"),
        }
    }

    pub fn keep(&self) {
        self.record(Outcome::Kept);
    }

    /// The app works without it, or gets it in another way.
    pub fn change(&self, detail: impl Into<String>) {
        self.record(Outcome::Changed(detail.into()));
    }

    /// The app lacks something.
    pub fn lose(&self, detail: impl Into<String>) {
        self.record(Outcome::Unsupported(detail.into()));
    }

    /// Prevents the conversion, also if the key is absent.
    pub fn refuse(&self, reason: impl Into<String>) {
        let outcome = Outcome::Refused(reason.into());
        if self.is_empty() { self.remark(outcome) } else { self.record(outcome) }
    }

    pub fn refuse_if_set(&self, reason: &str) {
        self.record(Outcome::Refused(reason.to_owned()));
    }

    pub fn refused<T>(&self, reason: impl Into<String>) -> Option<T> {
        self.refuse(reason);
        None
    }

    /// Reports on the key even if it is absent, and leaves the keys inside it to be read.
    pub fn remark(&self, outcome: Outcome) {
        self.document.remarks.borrow_mut().push(self.place().with(outcome));
    }

    pub fn place(&self) -> Key {
        self.document.key(&self.path, Outcome::Kept)
    }

    fn record(&self, outcome: Outcome) {
        if self.is_empty() {
            return;
        }
        let mut outcomes = self.document.outcomes.borrow_mut();
        let own = outcomes.entry(self.path.clone()).or_default();
        if !own.contains(&outcome) {
            own.push(outcome);
        }
    }

    fn has_no_values(&self) -> bool {
        let children = self.children();
        self.is_empty() || (!children.is_empty() && children.iter().all(Self::has_no_values))
    }

    fn expect_table(&self) {
        if !self.is_empty() && !self.value.is_object() {
            self.refuse("must have keys and values");
        }
    }

    fn children(&self) -> Vec<Self> {
        let child = |path, value| Self { document: self.document, path, value };
        match self.value {
            Value::Array(items) => items
                .iter()
                .enumerate()
                .map(|(index, item)| child(item_path(&self.path, index), item))
                .collect(),
            other => {
                yaml::entries(other).map(|(key, value)| child(key_path(&self.path, key), value)).collect()
            }
        }
    }
}
