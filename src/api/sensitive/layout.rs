//! Reads the marks from the descriptors, and rewrites encoded messages by them.
//!
//! Only the paths to marked fields are opened. Everything else, such as the instances of a large
//! status, is copied without being decoded.

use super::HIDDEN;
use super::partial::{self, Rewrite};
use crate::schema::POOL;
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind};
use std::collections::BTreeMap;
use std::sync::LazyLock;

pub(super) static LAYOUTS: LazyLock<Layouts> = LazyLock::new(|| Layouts::new(&POOL));

/// The number of the value in a map's entry.
const MAP_VALUE: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    Sensitive,
    PartlySensitive,
}

/// By full name, the messages that contain a marked field at any depth.
#[derive(Default)]
pub(super) struct Layouts(BTreeMap<String, Layout>);

#[derive(Default)]
struct Layout {
    fields: BTreeMap<u32, Treatment>,
    partial: Option<Rewrite>,
    /// The entry of a marked map of text. An empty value is not encoded, but must look like any other.
    adds_map_value: bool,
}

enum Treatment {
    Replace,
    /// For a type that cannot hold the placeholder.
    Omit,
    /// A message of this type.
    Open(String),
}

impl Layouts {
    fn new(pool: &DescriptorPool) -> Self {
        let mut layouts = Self::default();
        for (field, mark) in marked_fields(pool) {
            layouts.add_mark(&field, mark);
        }

        while layouts.add_containers(pool) {}
        layouts
    }

    pub fn has_marked_fields(&self, message_type: &str) -> bool {
        self.0.contains_key(message_type)
    }

    /// `message`, which is of `message_type`, with its marked fields hidden.
    pub fn hide(&self, message_type: &str, message: &[u8]) -> Result<Vec<u8>, DecodeError> {
        let Some(layout) = self.0.get(message_type) else { return Ok(message.to_vec()) };
        let rewritten = layout.partial.map(|rewrite| rewrite(message)).transpose()?;

        let (mut rest, mut out) = (rewritten.as_deref().unwrap_or(message), Vec::new());
        while !rest.is_empty() {
            let from_key = rest;
            let (number, wire_type) = decode_key(&mut rest)?;
            let from_value = rest;
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;

            match layout.fields.get(&number) {
                None => out.extend_from_slice(&from_key[..from_key.len() - rest.len()]),
                Some(Treatment::Replace) => encoding::string::encode(number, &HIDDEN.to_owned(), &mut out),
                Some(Treatment::Omit) => {}
                Some(Treatment::Open(inner_type)) => {
                    let mut inner = &from_value[..from_value.len() - rest.len()];
                    decode_varint(&mut inner)?;
                    encoding::bytes::encode(number, &self.hide(inner_type, inner)?, &mut out);
                }
            }
        }

        if layout.adds_map_value {
            encoding::string::encode(MAP_VALUE, &HIDDEN.to_owned(), &mut out);
        }
        Ok(out)
    }

    /// A partly sensitive field without a rule is hidden whole.
    fn add_mark(&mut self, field: &FieldDescriptor, mark: Mark) {
        let rule = partial::rule(field.full_name()).filter(|_| mark == Mark::PartlySensitive);
        let kind = field.kind();
        if let Some(entry) = kind.as_message().filter(|_| field.is_map() && rule.is_none()) {
            let layout = self.0.entry(entry.full_name().to_owned()).or_default();
            layout.fields.insert(MAP_VALUE, Treatment::Omit);
            layout.adds_map_value = entry.map_entry_value_field().kind() == Kind::String;
            return;
        }

        let layout = self.0.entry(field.parent_message().full_name().to_owned()).or_default();
        if rule.is_some() {
            layout.partial = rule;
        } else {
            let treatment = if kind == Kind::String { Treatment::Replace } else { Treatment::Omit };
            layout.fields.insert(field.number(), treatment);
        }
    }

    /// Adds the fields whose types have a layout. Returns whether any was new.
    fn add_containers(&mut self, pool: &DescriptorPool) -> bool {
        let mut has_grown = false;
        for message in pool.all_messages() {
            for field in message.fields() {
                let Kind::Message(inner) = field.kind() else { continue };
                if self.has_marked_fields(inner.full_name()) {
                    let layout = self.0.entry(message.full_name().to_owned()).or_default();
                    layout.fields.entry(field.number()).or_insert_with(|| {
                        has_grown = true;
                        Treatment::Open(inner.full_name().to_owned())
                    });
                }
            }
        }

        has_grown
    }
}

/// The fields that viewers do not receive in full.
pub(super) fn marked_fields(pool: &DescriptorPool) -> Vec<(FieldDescriptor, Mark)> {
    let mut marked = Vec::new();
    for message in pool.all_messages() {
        for field in message.fields() {
            if option(&field, "sensitive") == Some(true) {
                marked.push((field, Mark::Sensitive));
            } else if option(&field, "partly_sensitive") == Some(true) {
                marked.push((field, Mark::PartlySensitive));
            }
        }
    }

    marked
}

/// The value of a field option of `options.proto`, if the field has it.
pub(super) fn option(field: &FieldDescriptor, name: &str) -> Option<bool> {
    let options = field.options();
    let (_, value) = options.extensions().find(|(extension, _)| extension.name() == name)?;
    value.as_bool()
}
