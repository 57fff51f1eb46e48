//! The gRPC API, flags, JSON fields and metrics of the previous release may only gain entries.

use super::{PREVIOUS, Release, deploy_shop};
use crate::harness::{BINARY, Node, get, on_own_network, text};
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;

fn assert_keeps(release: Release, baseline: &str, current: &BTreeSet<String>) {
    let released = fs::read_to_string(release.fixture(baseline)).unwrap();
    let missing: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
    assert!(missing.is_empty(), "in {baseline} of {}, but gone: {missing:#?}", release.version);
}

/// A field, an enum value or a method.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    owner: String,
    name: String,
    type_name: String,
    shape: String,
}

fn members(descriptors: &[u8]) -> BTreeSet<Member> {
    let mut all = BTreeSet::new();
    for file in FileDescriptorSet::decode(descriptors).unwrap().file {
        let package = format!(".{}", file.package());
        add_types(&mut all, &package, &file.message_type, &file.enum_type);
        for service in &file.service {
            all.extend(service.method.iter().map(|method| Member {
                owner: format!("{package}.{}", service.name()),
                name: method.name().into(),
                type_name: method.output_type().into(),
                shape: format!(
                    "{:?}",
                    (method.input_type(), method.client_streaming(), method.server_streaming())
                ),
            }));
        }
    }

    all
}

fn add_types(
    all: &mut BTreeSet<Member>,
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
) {
    for message in messages {
        let owner = format!("{scope}.{}", message.name());
        all.extend(message.field.iter().map(|field| {
            let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
            let shape = format!("{:?}", (field.number(), field.label(), field.r#type(), oneof));
            Member {
                owner: owner.clone(),
                name: field.name().into(),
                type_name: field.type_name().into(),
                shape,
            }
        }));
        add_types(all, &owner, &message.nested_type, &message.enum_type);
    }

    for values in enums {
        all.extend(values.value.iter().map(|value| Member {
            owner: format!("{scope}.{}", values.name()),
            name: value.name().into(),
            type_name: String::new(),
            shape: value.number().to_string(),
        }));
    }
}

#[test]
fn proto_fields_and_methods_are_only_added() {
    let current = members(nodectl_proto::DESCRIPTORS);
    let released = members(&fs::read(PREVIOUS.fixture("descriptors.bin")).unwrap());
    let missing: Vec<_> = released.difference(&current).collect();
    assert!(missing.is_empty(), "changed or removed since {}: {missing:#?}", PREVIOUS.version);
}

#[test]
fn commands_and_flags_are_only_added() {
    let released = fs::read_to_string(PREVIOUS.fixture("flags.txt")).unwrap();
    for line in released.lines() {
        let (command, flags) = line.split_once(':').unwrap();
        let output = std::process::Command::new(BINARY)
            .args(command.split(' ').skip(1))
            .arg("--help")
            .output()
            .unwrap();
        assert!(output.status.success(), "{command}: {}", text(&output.stderr));

        let help = text(&output.stdout);
        let options = help.split("\nExample").next().unwrap();
        let words: BTreeSet<&str> = options.split(|c: char| !c.is_alphanumeric() && c != '-').collect();
        for flag in flags.split_whitespace() {
            assert!(words.contains(flag), "{command} lost {flag}");
        }
    }
}

fn add_fields(all: &mut BTreeSet<String>, path: &str, value: &Value) {
    for (key, inner) in value.as_object().into_iter().flatten() {
        all.insert(format!("{path}.{key}"));
        add_fields(all, &format!("{path}.{key}"), inner);
    }
    for item in value.as_array().into_iter().flatten() {
        add_fields(all, &format!("{path}[]"), item);
    }
}

/// tests/cli holds the output to its golden files; this holds the golden files to the release.
#[test]
fn json_fields_are_only_added() {
    let mut fields = BTreeSet::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/golden")).unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap();
        let Some(name) = name.strip_suffix("-json.txt") else { continue };
        let golden = fs::read_to_string(entry.path()).unwrap();
        for (start, _) in golden.match_indices("\n{").chain(golden.match_indices("\n[")) {
            if let Some(Ok(value)) = serde_json::Deserializer::from_str(&golden[start..]).into_iter().next() {
                add_fields(&mut fields, &format!("{name} "), &value);
            }
        }
    }
    assert_keeps(PREVIOUS, "json-fields.txt", &fields);
}

/// Checks the JSON of the commands that have no golden file. `server` runs on the data of `release`.
#[cfg(target_arch = "x86_64")]
pub(super) fn assert_keeps_json_output(release: Release, server: &Node) {
    let released = fs::read_to_string(release.fixture("json-output.txt")).unwrap();
    let commands: BTreeSet<&str> = released.lines().map(|line| line.rsplit_once(' ').unwrap().0).collect();

    let mut fields = BTreeSet::new();
    for command in commands {
        add_fields(
            &mut fields,
            &format!("{command} "),
            &server.json(&command.split(' ').collect::<Vec<_>>()),
        );
    }

    assert_keeps(release, "json-output.txt", &fields);
}

#[test]
fn metrics_and_labels_are_only_added() {
    on_own_network(|| {
        let node = Node::start();
        deploy_shop(&node);
        assert_eq!(get("shop.localhost", "/").unwrap().status, 200);
        let mut metrics = BTreeSet::new();
        for line in node.ok(&["cluster", "metrics"]).lines() {
            let name = line.split(['{', ' ']).next().unwrap();
            metrics.insert(line.strip_prefix("# ").unwrap_or(name).to_owned());
            let labels = line.split(['{', ',']).filter_map(|pair| pair.split_once('='));
            metrics.extend(labels.map(|(label, _)| format!("{name} {label}")));
        }
        assert_keeps(PREVIOUS, "metrics.txt", &metrics);
    });
}
