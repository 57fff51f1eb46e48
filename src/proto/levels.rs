//! Finds the feature level that an encoded command needs.
//!
//! A field or enum value is gated by a trailing comment in its proto file:
//!
//! ```text
//! optional string user = 21; // since level 2
//! ```
//!
//! The comments are read from the compiled descriptors. A test below fails when a
//! replicated message gains a field without one.

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// A message's field or an enum's value.
#[derive(Debug)]
pub struct Member {
    pub name: String,
    pub level: u32,
    /// The full name of a field's message or enum type; otherwise empty.
    type_name: String,
}

/// The first field or enum value in an encoded `Command` that needs more than `level`.
pub fn first_above(command: &[u8], level: u32) -> Option<&'static Member> {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        Schema::new(&FileDescriptorSet::decode(super::DESCRIPTORS).expect("build.rs wrote valid descriptors"))
    });
    SCHEMA.first_above(".nodectl.v1.Command", command, level)
}

/// Members by their type's full name and their number.
#[derive(Default)]
struct Schema {
    messages: BTreeMap<String, BTreeMap<i32, Member>>,
    enums: BTreeMap<String, BTreeMap<i32, Member>>,
}

/// Levels by source path. A path alternates the field numbers below, from descriptor.proto, with indexes.
type Levels<'a> = BTreeMap<&'a [i32], u32>;
const FILE_MESSAGES: i32 = 4;
const FILE_ENUMS: i32 = 5;
const MEMBERS: i32 = 2;
const NESTED_MESSAGES: i32 = 3;
const NESTED_ENUMS: i32 = 4;

impl Schema {
    fn new(files: &FileDescriptorSet) -> Self {
        let mut schema = Self::default();
        for file in &files.file {
            let locations = file.source_code_info.iter().flat_map(|info| &info.location);
            let levels: Levels<'_> = locations
                .filter_map(|at| Some((&at.path[..], parse_level(at.trailing_comments())?)))
                .collect();
            let package = format!(".{}", file.package());
            for (index, message) in (0..).zip(&file.message_type) {
                schema.add_message(&package, message, &[FILE_MESSAGES, index], &levels);
            }
            for (index, values) in (0..).zip(&file.enum_type) {
                schema.add_enum(&package, values, &[FILE_ENUMS, index], &levels);
            }
        }

        schema
    }

    fn add_message(&mut self, scope: &str, message: &DescriptorProto, path: &[i32], levels: &Levels<'_>) {
        let name = format!("{scope}.{}", message.name());
        for (index, nested) in (0..).zip(&message.nested_type) {
            self.add_message(&name, nested, &[path, &[NESTED_MESSAGES, index]].concat(), levels);
        }
        for (index, nested) in (0..).zip(&message.enum_type) {
            self.add_enum(&name, nested, &[path, &[NESTED_ENUMS, index]].concat(), levels);
        }

        let fields = (0..).zip(&message.field).map(|(index, field)| {
            let name = format!("{}.{}", message.name(), field.name());
            let level = member_level(levels, path, index);
            (field.number(), Member { name, level, type_name: field.type_name().into() })
        });
        self.messages.insert(name, fields.collect());
    }

    fn add_enum(&mut self, scope: &str, values: &EnumDescriptorProto, path: &[i32], levels: &Levels<'_>) {
        let members = (0..).zip(&values.value).map(|(index, value)| {
            let level = member_level(levels, path, index);
            (value.number(), Member { name: value.name().into(), level, type_name: String::new() })
        });
        self.enums.insert(format!("{scope}.{}", values.name()), members.collect());
    }

    /// `bytes` were encoded by this binary, so they are well formed and every field is known.
    fn first_above(&self, type_name: &str, mut bytes: &[u8], level: u32) -> Option<&Member> {
        if let Some(values) = self.enums.get(type_name) {
            let numbers = std::iter::from_fn(|| decode_varint(&mut bytes).ok());
            return numbers
                .filter_map(|number| values.get(&(number as i32)))
                .find(|value| value.level > level);
        }

        let fields = self.messages.get(type_name)?;
        std::iter::from_fn(|| next_field(&mut bytes)).find_map(|(number, value)| {
            let field = fields.get(&number)?;
            if field.level > level { Some(field) } else { self.first_above(&field.type_name, value, level) }
        })
    }
}

fn member_level(levels: &Levels<'_>, path: &[i32], index: i32) -> u32 {
    levels.get(&[path, &[MEMBERS, index]].concat()[..]).copied().unwrap_or(1)
}

fn parse_level(comment: &str) -> Option<u32> {
    comment.split(';').find_map(|mark| mark.trim().strip_prefix("since level ")?.parse().ok())
}

/// Splits off one field: its number, and its value without a length prefix.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(i32, &'a [u8])> {
    let (number, wire_type) = decode_key(bytes).ok()?;
    let start = *bytes;
    skip_field(wire_type, number, bytes, DecodeContext::default()).ok()?;
    let mut value = &start[..start.len() - bytes.len()];
    if wire_type == WireType::LengthDelimited {
        decode_varint(&mut value).ok()?;
    }
    Some((number as i32, value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;
    use std::collections::BTreeSet;

    const RELEASE_0_8: &[u8] = include_bytes!("../../tests/fixtures/release-0.8/descriptors.bin");

    fn schema(descriptors: &[u8]) -> Schema {
        Schema::new(&FileDescriptorSet::decode(descriptors).unwrap())
    }

    fn members<'a>(schema: &'a Schema, name: &str) -> Option<&'a BTreeMap<i32, Member>> {
        schema.messages.get(name).or(schema.enums.get(name))
    }

    /// The members of `released`'s replicated messages whose level is wrong in `current`. A released member
    /// keeps its level, and any other needs a level above the release's.
    fn wrongly_gated<'a>(current: &'a Schema, released: &Schema, released_level: u32) -> Vec<&'a str> {
        let (mut pending, mut seen, mut wrong) = (vec![".nodectl.v1.Command"], BTreeSet::new(), Vec::new());
        while let Some(name) = pending.pop() {
            let Some(old) = members(released, name).filter(|_| seen.insert(name)) else { continue };
            pending.extend(old.values().map(|member| member.type_name.as_str()));

            for (number, member) in members(current, name).unwrap() {
                let is_right =
                    old.get(number).map_or(member.level > released_level, |old| old.level == member.level);
                if !is_right {
                    wrong.push(member.name.as_str());
                }
            }
        }
        wrong
    }

    #[test]
    fn replicated_fields_added_after_the_previous_release_need_a_higher_level() {
        let current = schema(crate::DESCRIPTORS);

        assert_eq!(wrongly_gated(&current, &schema(RELEASE_0_8), 8), [""; 0], "needs `// since level 9`");
    }

    #[test]
    fn a_new_field_at_a_released_level_and_a_changed_level_are_reported() {
        let mut changed = schema(RELEASE_0_8);
        let fields = changed.messages.get_mut(".nodectl.v1.Command").unwrap();
        fields.get_mut(&4).unwrap().level = 9;
        for (number, level) in [(901, 1), (902, 8), (903, 9)] {
            fields.insert(number, Member { name: format!("level_{level}"), level, type_name: String::new() });
        }

        let wrong = wrongly_gated(&changed, &schema(RELEASE_0_8), 8);

        assert_eq!(wrong, ["Command.audit_entries", "level_1", "level_8"]);
    }

    #[test]
    fn nested_fields_and_enum_values_are_found() {
        let mut schema = schema(crate::DESCRIPTORS);
        schema.enums.get_mut(".nodectl.v1.Timing").unwrap().get_mut(&1).unwrap().level = 3;
        schema.messages.get_mut(".nodectl.v1.InitCluster").unwrap().get_mut(&1).unwrap().level = 2;

        let init = v1::InitCluster { cluster_id: "7".into(), timing: v1::Timing::Wan.into() };
        let action = Some(v1::command::Action::InitCluster(init));
        let bytes =
            v1::Command { at_ms: 300, by: "test".into(), action, ..Default::default() }.encode_to_vec();
        let found =
            |level| schema.first_above(".nodectl.v1.Command", &bytes, level).map(|member| &*member.name);
        assert_eq!([1, 2, 3].map(found), [Some("InitCluster.cluster_id"), Some("TIMING_WAN"), None]);
    }
}
