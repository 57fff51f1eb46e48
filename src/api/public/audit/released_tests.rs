//! Holds the methods of version 0.3 to the rules and audit entries in `tests/fixtures/rpc-policy.txt`.
//!
//! That table was printed by the hand-written tables which the options in `proto/` replaced. Change a line
//! only to change the policy of a released method.

use super::subject::{self, Subject};
use crate::auth::table;
use bytes::Bytes;
use nodectl_model::ClusterState;
use nodectl_proto::policy::{self, Effect};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, MethodDescriptor, Value,
};

const DESCRIPTORS: &[u8] = include_bytes!("../../../../tests/fixtures/release-0.3/descriptors.bin");
const EXPECTED: &str = include_str!("../../../../tests/fixtures/rpc-policy.txt");

/// A way to fill a request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Sample {
    Empty,
    /// Each text is its field's name, and each bool is true.
    Plain,
    /// Each text has a password, a value and a query, and each bool is false.
    Secret,
}

#[test]
fn released_methods_keep_their_rules_and_audit_entries() {
    let mut lines = Vec::new();
    for method in methods(DESCRIPTORS) {
        let (service, name) = (method.parent_service().full_name().to_owned(), method.name());
        let path = format!("{}/{name}", method.parent_service().name());
        let effect = policy::audit(&path).map_or(Effect::Command, |audit| audit.effect);
        let rule = table::rule(&service, name).map(|rule| (rule.requires, rule.is_read_only));
        lines.push(format!("{path} {rule:?} {:?} {effect:?}", table::allowed(&service, name)));

        for (sample, request) in requests(&method) {
            let subject = subject::of_request(&path, &request, &ClusterState::default());
            lines.extend(subject.map(|subject| format!("  {sample:?}:{}", describe(&subject))));
        }
    }

    for (line, expected) in lines.iter().zip(EXPECTED.lines()) {
        assert_eq!(line, expected);
    }
    assert_eq!(lines.len(), EXPECTED.lines().count());
}

fn methods(descriptors: &[u8]) -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(descriptors).unwrap();
    let mut methods: Vec<_> = pool.services().flat_map(|service| Vec::from_iter(service.methods())).collect();
    methods.sort_by_key(|method| method.full_name().to_owned());
    methods
}

fn requests(method: &MethodDescriptor) -> [(Sample, Bytes); 3] {
    [Sample::Empty, Sample::Plain, Sample::Secret]
        .map(|sample| (sample, filled(&method.input(), sample, 4).encode_to_vec().into()))
}

/// The fields that are set. An entry has no repeated spaces, so they do not count.
fn describe(subject: &Subject) -> String {
    let Subject { tenant, defaults_to_cluster, app, target, is_whole_scope, detail, token, task, user } =
        subject;
    assert!(token.is_none() && task.is_none(), "the state is empty");
    let user = user.clone().unwrap_or_default();

    let mut line = String::new();
    for (name, text) in
        [("tenant", tenant), ("app", app), ("target", target), ("detail", detail), ("user", &user)]
    {
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        if !text.is_empty() {
            line += &format!(" {name}={text:?}");
        }
    }
    for (name, is_set) in [(" whole_scope", is_whole_scope), (" defaults_to_cluster", defaults_to_cluster)] {
        line += if *is_set { name } else { "" };
    }
    line
}

/// Of the cases of a `oneof`, `Plain` has the first and `Secret` the last.
fn filled(descriptor: &MessageDescriptor, sample: Sample, depth: u32) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields().filter(|_| sample != Sample::Empty && depth > 0) {
        let has_case =
            field.containing_oneof().is_some_and(|oneof| oneof.fields().any(|it| message.has_field(&it)));
        if (has_case && sample == Sample::Plain) || field.kind().as_message() == Some(descriptor) {
            continue;
        }

        let value = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let key: MapKey = value(&entry.map_entry_key_field(), sample, depth).into_map_key().unwrap();
                Value::Map([(key, value(&entry.map_entry_value_field(), sample, depth))].into())
            }
            _ if field.is_list() => Value::List(vec![value(&field, sample, depth)]),
            _ => value(&field, sample, depth),
        };
        message.set_field(&field, value);
    }
    message
}

fn value(field: &FieldDescriptor, sample: Sample, depth: u32) -> Value {
    match field.kind() {
        Kind::String if field.name() == "text" => {
            Value::String("app = 'shop'\nimage = 'ann:pw@shop:1'".into())
        }
        Kind::String if sample == Sample::Plain => Value::String(field.name().into()),
        Kind::String => Value::String(format!("ann:pw@{}/a=pw?q", field.name())),
        Kind::Bool => Value::Bool(sample == Sample::Plain),
        Kind::Uint32 => Value::U32(field.number()),
        Kind::Uint64 => Value::U64(u64::from(field.number()) * 1000),
        Kind::Enum(_) => Value::EnumNumber(1),
        Kind::Message(inner) => Value::Message(filled(&inner, sample, depth - 1)),
        other => Value::default_value(&other),
    }
}
