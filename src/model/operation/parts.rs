//! Stores an operation that outgrows one setting in several. Since level 8.
//!
//! ```text
//! operation/active/TENANT/ID       3                 the number of parts, in place of the operation
//! operation/part/TENANT/ID/0000    {"id":"3fa9…      consecutive pieces of its JSON
//! ```
//!
//! The first setting is written with every change, so its version guards the parts too.

use super::{ACTIVE, FINISHED, Operation, RECORD_BYTES_MAX};
use crate::ClusterState;
use crate::app::secret::VALUE_BYTES_MAX;
use crate::cluster::records::OPERATION;
use crate::cluster::settings::{Setting, SettingChange};
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use std::collections::BTreeMap;
use std::fmt;

pub const PARTS: &str = "operation/part/";

/// The value of an operation's first setting.
pub enum Stored {
    Whole(Box<Operation>),
    Parts(u64),
}

impl Operation {
    /// The value of its first setting, and the changes to its parts.
    pub(super) fn split<S>(&self, state: &ClusterState) -> (String, Vec<SettingChange<S>>) {
        let json = serde_json::to_string(self).expect("an operation has a JSON form");
        let is_split = json.len() > RECORD_BYTES_MAX;
        let parts = if is_split { pieces(&json) } else { BTreeMap::new() };

        let prefix = format!("{}/", self.key(PARTS));
        let mut changes = Vec::new();
        for (name, _) in state.settings_under(&prefix).filter(|(name, _)| !parts.contains_key(*name)) {
            changes.push(SettingChange::remove(format!("{prefix}{name}")));
        }
        for (name, piece) in &parts {
            changes.push(SettingChange::set(format!("{prefix}{name}"), *piece));
        }

        let first = if is_split { parts.len().to_string() } else { json.clone() };
        (first, changes)
    }
}

impl ClusterState {
    /// The operation whose first setting this is, unless it is unreadable. `name` is `TENANT/ID`.
    pub(super) fn read_operation(&self, name: &str, setting: &Setting) -> Option<Operation> {
        let operation = match setting.readable(&OPERATION)? {
            Stored::Whole(operation) => *operation,
            Stored::Parts(count) => self.join_parts(name, count).ok()?,
        };
        Some(Operation { version: setting.version, ..operation })
    }

    /// The error of the parts of the active operation at `key`. `None` for any other setting.
    pub(crate) fn problem_of_parts(&self, key: &str, setting: &Setting) -> Option<serde_json::Error> {
        let name = key.strip_prefix(ACTIVE)?;
        self.join_parts(name, setting.value.parse().ok()?).err()
    }

    /// The keys of the parts whose operation is gone.
    pub(super) fn orphaned_parts(&self) -> impl Iterator<Item = String> {
        let exists =
            |name: &str| [ACTIVE, FINISHED].iter().any(|it| self.setting(&format!("{it}{name}")).is_some());
        let orphans = self
            .settings_under(PARTS)
            .filter(move |(key, _)| !key.rsplit_once('/').is_some_and(|(name, _)| exists(name)));
        orphans.map(|(key, _)| format!("{PARTS}{key}"))
    }

    fn join_parts(&self, name: &str, count: u64) -> serde_json::Result<Operation> {
        let parts = (0..count).zip(self.settings_under(&format!("{PARTS}{name}/")));
        serde_json::from_str(&parts.map(|(_, (_, part))| part.value.as_str()).collect::<String>())
    }
}

/// Pieces that each fit into a setting, by the ends of their keys.
fn pieces(mut text: &str) -> BTreeMap<String, &str> {
    let mut pieces = BTreeMap::new();
    while !text.is_empty() {
        let mut end = text.len().min(VALUE_BYTES_MAX);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        pieces.insert(format!("{:04}", pieces.len()), &text[..end]);
        text = &text[end..];
    }
    pieces
}

/// Written out, because an untagged enum cannot read the 128-bit ids of an operation.
impl<'de> Deserialize<'de> for Stored {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StoredVisitor)
    }
}

struct StoredVisitor;

impl<'de> Visitor<'de> for StoredVisitor {
    type Value = Stored;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an operation, or the number of its parts")
    }

    fn visit_u64<E: de::Error>(self, count: u64) -> Result<Stored, E> {
        Ok(Stored::Parts(count))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Stored, A::Error> {
        Box::<Operation>::deserialize(MapAccessDeserializer::new(map)).map(Stored::Whole)
    }
}
