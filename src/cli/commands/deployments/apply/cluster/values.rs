//! The values of the cluster file. Each has one normal form, so that `"1GB"` and `"1000MB"` do not differ.

use crate::failure::Failure;
use nodectl_model::app::backup::{format_period, parse_period};
use nodectl_model::syntax::quantity::{parse_bytes, parse_cpu_milli, parse_duration};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use toml::Value;

/// A string, a whole number or a boolean.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value")]
pub struct Text(pub String);

/// As [`Text`], or a list, whose items are joined with commas.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value")]
pub struct Joined(pub String);

/// Bytes.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub struct Size(pub u64);

/// Thousandths of a core.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub struct Cpu(pub u64);

/// Milliseconds.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub struct Period(pub u64);

impl TryFrom<Value> for Text {
    type Error = Failure;

    fn try_from(value: Value) -> Result<Self, Failure> {
        match value {
            Value::String(text) => Ok(Self(text)),
            Value::Integer(number) => Ok(Self(number.to_string())),
            Value::Boolean(flag) => Ok(Self(flag.to_string())),
            // As a number, 1.10 would lose its zero.
            other => Err(invalid(format!("must be text in quotes; its type is {}", other.type_str()))),
        }
    }
}

impl TryFrom<Value> for Joined {
    type Error = Failure;

    fn try_from(value: Value) -> Result<Self, Failure> {
        let items = match value {
            Value::Array(items) => items,
            single => vec![single],
        };
        let texts = items.into_iter().map(|item| Text::try_from(item).map(|text| text.0));
        Ok(Self(texts.collect::<Result<Vec<String>, Failure>>()?.join(",")))
    }
}

impl TryFrom<Value> for Size {
    type Error = Failure;

    fn try_from(value: Value) -> Result<Self, Failure> {
        let Text(text) = Text::try_from(value)?;
        if text == "0" { Ok(Self(0)) } else { parse_bytes(&text).map(Self).map_err(invalid) }
    }
}

impl TryFrom<Value> for Cpu {
    type Error = Failure;

    fn try_from(value: Value) -> Result<Self, Failure> {
        let text = match value {
            Value::Float(cores) => cores.to_string(),
            other => Text::try_from(other)?.0,
        };
        parse_cpu_milli(&text).map(Self).map_err(invalid)
    }
}

impl TryFrom<Value> for Period {
    type Error = Failure;

    fn try_from(value: Value) -> Result<Self, Failure> {
        let Text(text) = Text::try_from(value)?;
        let period = parse_period(&text).map_or_else(|| parse_duration(&text), Ok).map_err(invalid)?;
        match u64::try_from(period.as_millis()) {
            Ok(0) | Err(_) => Err(invalid(format!("{text:?} is out of range"))),
            Ok(period_ms) => Ok(Self(period_ms)),
        }
    }
}

impl From<Size> for String {
    fn from(Size(bytes): Size) -> Self {
        const UNITS: [(&str, u64); 4] =
            [("GiB", 1 << 30), ("GB", 1_000_000_000), ("MiB", 1 << 20), ("MB", 1_000_000)];
        let exact = UNITS.into_iter().find(|(_, size)| bytes.is_multiple_of(*size));
        let (unit, size) = exact.unwrap_or(("B", 1));
        format!("{}{unit}", bytes / size)
    }
}

impl From<Cpu> for String {
    fn from(Cpu(milli): Cpu) -> Self {
        if milli.is_multiple_of(1000) { (milli / 1000).to_string() } else { format!("{milli}m") }
    }
}

impl From<Period> for String {
    fn from(Period(period_ms): Period) -> Self {
        format_period(Duration::from_millis(period_ms))
    }
}

fn invalid(problem: String) -> Failure {
    Failure::new(format!("the value {problem}"))
}
