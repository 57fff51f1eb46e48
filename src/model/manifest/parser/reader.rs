//! Generic TOML table reader that collects errors with their line numbers.
//!
//! Reading continues after an error, so that the user sees all errors at once.

use super::cache::Cache;
use crate::app::config::{check_name, check_value};
use crate::app::secret::SecretRef;
use crate::ids::SecretName;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// One error: `nodectl.toml:7: unknown key "cout" in [process.web]: did you mean "count"?`
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}:{line}: {message}")]
pub struct ManifestError {
    pub file: String,
    /// From 1.
    pub line: usize,
    /// The dotted key, `process.web.count`; empty for an error about the whole file.
    pub key: String,
    pub message: String,
}

const UNKNOWN_KEY: &str = "unknown key";

impl ManifestError {
    pub(crate) fn is_unknown_key(&self) -> bool {
        self.message.starts_with(UNKNOWN_KEY)
    }
}

/// The text being read and the errors found so far.
pub(super) struct Reader<'a> {
    file: &'a str,
    text: &'a str,
    /// The byte offset of each line.
    lines: Vec<usize>,
    errors: RefCell<Vec<ManifestError>>,
    /// References to secrets, with line and key. Their existence is checked later.
    mentions: RefCell<Vec<(SecretName, usize, String)>>,
    /// The number of errors beyond `TOLD_MAX`.
    omitted: Cell<usize>,
    cache: Rc<Cache>,
}

/// The most errors reported. Deduplication is quadratic, so a garbage file needs a limit.
const TOLD_MAX: usize = 100;

impl<'a> Reader<'a> {
    pub fn new(file: &'a str, text: &'a str) -> Self {
        let starts = text.bytes().enumerate().filter(|(_, byte)| *byte == b'\n').map(|(at, _)| at + 1);
        let lines = std::iter::once(0).chain(starts).collect();
        Self {
            file,
            text,
            lines,
            errors: RefCell::default(),
            mentions: RefCell::default(),
            omitted: Cell::default(),
            cache: Rc::default(),
        }
    }

    /// A reader of the same text with its own errors and mentions, for one environment.
    pub fn for_variant(&self) -> Self {
        Self { cache: Rc::clone(&self.cache), ..Self::new(self.file, self.text) }
    }

    /// `None` after a syntax error: the document may then be nonsense, so further errors would mislead.
    pub fn parse_toml(&self) -> Option<DeTable<'a>> {
        let (document, faults) = DeTable::parse_recoverable(self.text);
        for fault in &faults {
            let line = self.line_at(fault.span().map_or(0, |span| span.start));
            self.error(line, "", || {
                format!("not valid TOML: {}", fault.message().trim().replace('\n', ", "))
            });
        }
        faults.is_empty().then(|| document.into_inner())
    }

    /// The 1-based line of a byte offset.
    pub fn line_at(&self, offset: usize) -> usize {
        self.lines.partition_point(|start| *start <= offset)
    }

    pub fn error(&self, line: usize, key: &str, message: impl FnOnce() -> String) {
        let mut errors = self.errors.borrow_mut();
        if errors.len() >= TOLD_MAX {
            self.omitted.set(self.omitted.get() + 1);
            return;
        }

        let error =
            ManifestError { file: self.file.to_owned(), line, key: key.to_owned(), message: message() };
        if !errors.contains(&error) {
            errors.push(error);
        }
    }

    /// The secrets that were named.
    pub fn mentions(&self) -> Vec<(SecretName, usize, String)> {
        self.mentions.borrow().clone()
    }

    pub fn has_errors(&self) -> bool {
        !self.errors.borrow().is_empty()
    }

    /// The errors in file order.
    pub fn into_errors(self) -> Vec<ManifestError> {
        let mut errors = self.errors.into_inner();
        errors.sort_by_key(|error| error.line);
        if self.omitted.get() > 0 {
            let line = errors.last().map_or(1, |error| error.line);
            let message = format!("and {} more errors", self.omitted.get());
            errors.push(ManifestError { file: self.file.to_owned(), line, key: String::new(), message });
        }
        errors
    }
}

/// The keys that a table may have.
pub(crate) struct Keys {
    pub known: &'static [&'static str],
    /// Keys that a later version will understand: refused by name, never ignored.
    pub later: &'static [&'static str],
    /// Keys that belong in another table, with that table's name.
    pub elsewhere: &'static [(&'static [&'static str], &'static str)],
}

/// Key names from other platforms, with their equivalents here.
const ELSEWHERE_CALLED: &[(&str, &str)] = &[
    ("replicas", "count"),
    ("instances", "count"),
    ("scale", "count"),
    ("cmd", "command"),
    ("workdir", "working_dir"),
    ("mem", "memory"),
    ("ports", "port"),
    ("expose", "port"),
    ("internal_port", "port"),
    ("environment", "env"),
    ("healthcheck", "health"),
    ("processes", "process"),
    ("routes", "route"),
    ("name", "app"),
    ("domain", "host"),
    ("kill_signal", "signal"),
    ("kill_timeout", "grace"),
];

/// Keys that people look for and that do not exist, with the way to the same end.
const ALTERNATIVES: &[(&[&str], &str)] = &[
    (&["sidecar", "sidecars", "containers"], "write a [[process.NAME.sidecar]] for each"),
    (
        &["pre_start", "prestart", "init_containers"],
        "write a [[process.NAME.sidecar]] with once = true, or release_command in [deploy] for one run in each deploy",
    ),
    (&["metrics"], "write metrics = \"/metrics\" in a [process.NAME]"),
];
/// The same for keys of [`Keys::later`], which other tables do have.
const ALTERNATIVES_OF_LATER: &[(&[&str], &str)] = &[
    (&["config"], "write config at the top level"),
    (&["cron"], "write a [[job]] with a schedule"),
    (&["domains"], "write a [[route]] with hosts"),
    (&["image"], "write a [[process.NAME.sidecar]], or deploy the other image as an app of its own"),
    (&["protocol"], "write protocol in a [[route]]"),
    (&["secret"], "write NAME = { secret = \"name\" } in [env]"),
    (&["tmpfs"], "write volumes = [{ tmpfs = \"64MB\", path = \"/tmp\" }]"),
    (&["volume", "volumes"], "write volumes in a [process.NAME]"),
];

/// A table and its location, such as `in [process.web]`.
pub(super) struct Section<'a> {
    pub reader: &'a Reader<'a>,
    table: &'a DeTable<'a>,
    /// `in [process.web]`, `at the top level`.
    place: String,
    /// `process.web`; empty at the top.
    path: String,
    pub line: usize,
}

impl<'a> Section<'a> {
    pub fn top(reader: &'a Reader<'a>, table: &'a DeTable<'a>) -> Self {
        Section { reader, table, place: "at the top level".into(), path: String::new(), line: 1 }
    }

    /// Reports every unknown key, with a suggestion.
    pub fn check_keys(&self, keys: &Keys) {
        for (key, _) in self.table {
            let name = key.get_ref().as_ref();
            if keys.known.contains(&name) {
                continue;
            }

            let message = || {
                if keys.later.contains(&name) {
                    let advice =
                        alternative(ALTERNATIVES_OF_LATER, name).or_else(|| alternative(ALTERNATIVES, name));
                    format!("{name:?} {} is not supported yet: {}", self.place, advice.unwrap_or("remove it"))
                } else {
                    format!("{UNKNOWN_KEY} {name:?} {}: {}", self.place, hint(name, keys))
                }
            };
            self.reader.error(self.reader.line_at(key.span().start), &self.path_of(name), message);
        }
    }

    pub fn get(&self, key: &str) -> Option<Field<'a>> {
        let (name, value) = self.table.get_key_value(key)?;
        Some(self.field(name, value))
    }

    /// In the order of their lines.
    pub fn fields(&self) -> Vec<Field<'a>> {
        let mut fields: Vec<_> = self.table.iter().map(|(name, value)| self.field(name, value)).collect();
        fields.sort_by_key(|field| field.line);
        fields
    }

    /// `in [process.web]`.
    pub fn place(&self) -> &str {
        &self.place
    }

    pub fn fail(&self, message: String) {
        self.reader.error(self.line, &self.path, || message);
    }

    fn field(&self, name: &'a Spanned<toml::de::DeString<'a>>, value: &'a Spanned<DeValue<'a>>) -> Field<'a> {
        let key = name.get_ref().as_ref();
        Field {
            reader: self.reader,
            key,
            place: self.place.clone(),
            path: self.path_of(key),
            line: self.reader.line_at(name.span().start),
            value,
        }
    }

    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }
}

fn alternative(table: &[(&[&str], &'static str)], name: &str) -> Option<&'static str> {
    table.iter().find(|(names, _)| names.contains(&name)).map(|(_, advice)| *advice)
}

fn hint(name: &str, keys: &Keys) -> String {
    if let Some(advice) = alternative(ALTERNATIVES, name) {
        return advice.to_owned();
    }
    if let Some((_, table)) = keys.elsewhere.iter().find(|(names, _)| names.contains(&name)) {
        return format!("it belongs in {table}");
    }

    let candidates = || keys.known.iter().chain(keys.later).copied();
    let called = ELSEWHERE_CALLED.iter().find(|(other, _)| *other == name).map(|(_, ours)| *ours);
    let called = called.filter(|ours| keys.known.contains(ours));
    match called.or_else(|| crate::syntax::suggest::nearest(name, candidates())) {
        Some(suggestion) => format!("did you mean {suggestion:?}?"),
        None => format!("known keys are {}", keys.known.join(", ")),
    }
}

/// The contents of `[env]`.
#[derive(Default)]
pub(super) struct Env {
    pub values: BTreeMap<String, String>,
    pub secrets: BTreeMap<String, SecretRef>,
}

/// One key and its value.
pub(super) struct Field<'a> {
    reader: &'a Reader<'a>,
    pub key: &'a str,
    place: String,
    path: String,
    pub line: usize,
    value: &'a Spanned<DeValue<'a>>,
}

impl<'a> Field<'a> {
    pub fn cache(&self) -> &Cache {
        &self.reader.cache
    }

    /// `"count" in [process.web] {message}`.
    pub fn fail(&self, message: impl std::fmt::Display) {
        let describe = || format!("{:?} {} {message}", self.key, self.place);
        self.reader.error(self.line, &self.path, describe);
    }

    fn wrong_type<T>(&self, expected: &str) -> Option<T> {
        self.fail(format_args!("must be {expected}; it is {}", type_name(self.value.get_ref())));
        None
    }

    pub fn is_table(&self) -> bool {
        self.value.get_ref().is_table()
    }

    /// `example` is in TOML syntax: `"shop"`.
    pub fn string(&self, description: &str, example: &str) -> Option<&'a str> {
        match self.value.get_ref() {
            DeValue::String(text) => Some(text),
            _ => self.wrong_type(&format!("{description} in quotes, such as {example}")),
        }
    }

    pub fn boolean(&self) -> Option<bool> {
        match self.value.get_ref() {
            DeValue::Boolean(value) => Some(*value),
            _ => self.wrong_type("true or false"),
        }
    }

    pub fn integer(&self, range: RangeInclusive<u64>, example: u64) -> Option<u64> {
        let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let (digits, radix): (&str, u32) = match self.value.get_ref() {
            DeValue::Integer(number) => (number.as_str(), number.radix()),
            DeValue::String(text) if is_digits(text) => (text, 10),
            _ => return self.wrong_type(&format!("a whole number, such as {example}")),
        };

        let number = self.as_written();
        // Wide enough that no 64-bit number in a file can wrap into the range.
        match i128::from_str_radix(digits, radix) {
            Ok(n) if n >= i128::from(*range.start()) && n <= i128::from(*range.end()) => {
                u64::try_from(n).ok()
            }
            _ => {
                self.fail(format_args!("must be from {} to {}; it is {number}", range.start(), range.end()));
                None
            }
        }
    }

    /// A quantity in quotes.
    pub fn quantity<T>(
        &self,
        description: &str,
        example: &str,
        parse: fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        let text = self.string(description, example)?;
        parse(text).map_err(|message| self.fail(message)).ok()
    }

    /// The value as text, for numbers that may be written with or without quotes.
    pub fn number_text(&self) -> Option<String> {
        match self.value.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().to_owned()),
            DeValue::Float(number) => Some(number.as_str().to_owned()),
            _ => None,
        }
    }

    /// The location of this field's table in error messages: `in [process.web] where`.
    pub fn inside(&self) -> String {
        format!("{} {}", self.place, self.key)
    }

    pub fn is_list(&self) -> bool {
        self.value.get_ref().is_array()
    }

    pub fn is_string(&self) -> bool {
        self.value.get_ref().is_str()
    }

    /// A value that is compared as text: `"ssd"`, `2`, `true`.
    pub fn scalar_text(&self) -> Option<String> {
        match self.value.get_ref() {
            DeValue::Boolean(value) => Some(value.to_string()),
            DeValue::Float(_) => None,
            _ => self.number_text(),
        }
    }

    /// A string, or a list of them.
    pub fn strings(&self, description: &str, example: &str) -> Option<Vec<String>> {
        let DeValue::Array(items) = self.value.get_ref() else {
            return self.string(description, example).map(|text| vec![text.to_owned()]);
        };
        let text = |item: &Spanned<DeValue<'_>>| item.get_ref().as_str().map(str::to_owned);
        match items.iter().map(text).collect() {
            Some(texts) => Some(texts),
            None => self.wrong_type(&format!("{description} in quotes, such as {example}")),
        }
    }

    /// The items of a list, or the value itself if it is not a list.
    pub fn elements(&self) -> Vec<Field<'a>> {
        let field = |value: &'a Spanned<DeValue<'a>>| Field {
            reader: self.reader,
            key: self.key,
            place: self.place.clone(),
            path: self.path.clone(),
            line: self.reader.line_at(value.span().start),
            value,
        };
        match self.value.get_ref() {
            DeValue::Array(items) => items.iter().map(field).collect(),
            _ => vec![field(self.value)],
        }
    }

    /// Reports that the value has the wrong type.
    pub fn wrong<T>(&self, expected: &str) -> Option<T> {
        self.wrong_type(expected)
    }

    pub fn is_integer(&self) -> bool {
        self.value.get_ref().is_integer()
    }

    /// A list of words, or a command line in one string. May be empty.
    pub fn words(&self) -> Option<Vec<String>> {
        let items = match self.value.get_ref() {
            DeValue::Array(items) => items,
            DeValue::String(line) => return Some(super::shell_words(line)),
            _ => {
                return self
                    .wrong_type("a string or a list of strings, such as [\"/app/server\", \"--verbose\"]");
            }
        };

        let mut words = Vec::new();
        for item in items {
            let DeValue::String(word) = item.get_ref() else {
                self.fail(format_args!(
                    "must be a list of strings: item {} is {}",
                    words.len() + 1,
                    type_name(item.get_ref())
                ));
                return None;
            };
            words.push(word.to_string());
        }

        Some(words)
    }

    /// The value exactly as the file spells it.
    pub fn as_written(&self) -> &'a str {
        self.reader.text.get(self.value.span()).unwrap_or_default()
    }

    /// A program and its arguments.
    pub fn command(&self) -> Option<Vec<String>> {
        let words = self.words()?;
        let total: usize = words.iter().map(String::len).sum();
        if words.first().is_none_or(String::is_empty) {
            self.fail("must name a program, such as [\"/app/server\"]; it is empty");
        } else if words.iter().any(|word| word.contains('\0')) {
            self.fail("must not contain a NUL character");
        } else if total > COMMAND_BYTES_MAX {
            self.fail(format_args!("is longer than {COMMAND_BYTES_MAX} bytes"));
        } else {
            return Some(words);
        }

        None
    }

    /// A table, `[like.this]` or `{ inline }`. `place` names it in error messages.
    pub fn section(&self, place: String, example: &str) -> Option<Section<'a>> {
        match self.value.get_ref() {
            DeValue::Table(table) => {
                Some(Section { reader: self.reader, table, place, path: self.path.clone(), line: self.line })
            }
            _ => self.wrong_type(&format!("a table, such as {example}")),
        }
    }

    /// A list of tables, `[[route]]`.
    pub fn sections(&self, location: &str, example: &str) -> Option<Vec<Section<'a>>> {
        let expected = format!("a list of tables, each written {example}");
        let DeValue::Array(items) = self.value.get_ref() else { return self.wrong_type(&expected) };

        let mut sections = Vec::new();
        for (at, item) in items.iter().enumerate() {
            let DeValue::Table(table) = item.get_ref() else { return self.wrong_type(&expected) };
            sections.push(Section {
                reader: self.reader,
                table,
                place: location.to_owned(),
                path: format!("{}.{at}", self.path),
                line: self.reader.line_at(item.span().start),
            });
        }

        Some(sections)
    }

    /// The environment: names to strings, or to secrets.
    pub fn env(&self, location: String) -> Option<Env> {
        let section = self.section(location, "{ LOG_LEVEL = \"info\" }")?;
        let mut env = Env::default();
        for field in section.fields() {
            if let DeValue::Table(table) = field.value.get_ref()
                && table.contains_key("secret")
            {
                if let Some(secret) = field.env_secret() {
                    env.secrets.insert(field.key.to_owned(), SecretRef::newest(secret));
                }
            } else if let Some(value) = field.env_value() {
                env.values.insert(field.key.to_owned(), value);
            }
        }

        Some(env)
    }

    /// `{ secret = "db-password" }`
    fn env_secret(&self) -> Option<SecretName> {
        const KEYS: Keys = Keys {
            known: &["secret"],
            later: &[],
            elsewhere: &[(&["file", "path"], "secrets = [{ … }] of a process")],
        };
        check_name(self.key).map_err(|problem| self.fail(problem)).ok()?;
        let section = self.section(self.inside(), "{ secret = \"db-password\" }")?;
        section.check_keys(&KEYS);
        section.get("secret")?.secret()
    }

    /// The name of a secret.
    pub fn secret(&self) -> Option<SecretName> {
        let name = self.string("a secret name", "\"db-password\"")?;
        let secret = SecretName::new(name)
            .map_err(|error| self.fail(format_args!("is not a valid secret name: {error}")))
            .ok()?;
        self.reader.mentions.borrow_mut().push((secret.clone(), self.line, self.path.clone()));
        Some(secret)
    }

    fn env_value(&self) -> Option<String> {
        if let Err(problem) = check_name(self.key) {
            self.fail(problem);
            return None;
        }

        let text = match self.value.get_ref() {
            DeValue::String(text) => text.to_string(),
            // As written, so that 3.10 stays 3.10; only TOML's digit separators are dropped.
            DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {
                self.as_written().replace('_', "")
            }
            DeValue::Array(_) | DeValue::Table(_) => return self.wrong_type("a string, such as \"info\""),
        };
        check_value(self.key, &text).map_err(|problem| self.fail(problem)).ok()?;

        Some(text)
    }
}

/// A quarter of what the kernel gives to arguments and environment together by default.
const COMMAND_BYTES_MAX: usize = 512 * 1024;

fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "a number",
        DeValue::Float(_) => "a number with a fraction",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}
