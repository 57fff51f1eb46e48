//! Generates the OpenAPI 3.1 document from the proto descriptors and their comments.

use super::{BASE, public_services};
use crate::auth::table::is_read_only;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Map, Value, json};

type Schemas = Map<String, Value>;

pub(super) fn document() -> Value {
    let (mut paths, mut schemas, mut tags) = (Map::new(), Schemas::new(), Vec::new());
    for service in public_services() {
        tags.push(
            json!({"name": service.name(), "description": comment(&service.parent_file(), service.path())}),
        );
        for method in service.methods() {
            paths.insert(
                format!("{BASE}{}/{}", service.name(), method.name()),
                operations(&method, &mut schemas),
            );
        }
    }

    let error =
        json!({"type": "object", "properties": {"code": {"type": "string"}, "message": {"type": "string"}}});
    schemas.insert("Error".into(), json!({"type": "object", "properties": {"error": error}}));

    json!({
        "openapi": "3.1.0",
        "info": {"title": "nodectl", "version": env!("CARGO_PKG_VERSION")},
        "security": [{"token": []}],
        "tags": tags,
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    })
}

fn operations(method: &MethodDescriptor, schemas: &mut Schemas) -> Value {
    let service = method.parent_service();
    let output = json!({"schema": reference(&method.output(), schemas)});
    let success = if method.is_server_streaming() {
        json!({
            "description": "A stream, with one message in each line or event.",
            "content": {"application/x-ndjson": output, "text/event-stream": output},
        })
    } else {
        json!({"description": "The reply.", "content": {"application/json": output}})
    };

    let error = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}});
    let common = json!({
        "tags": [service.name()],
        "description": comment(&method.parent_file(), method.path()),
        "responses": {"200": success, "default": {"description": "An error.", "content": error}},
    });
    let id = format!("{}_{}", service.name(), method.name());
    let body_type = if method.is_client_streaming() { "application/x-ndjson" } else { "application/json" };

    let mut item = json!({"post": common});
    item["post"]["operationId"] = json!(id);
    item["post"]["requestBody"]["content"][body_type]["schema"] = reference(&method.input(), schemas);

    if is_read_only(service.full_name(), method.name()) {
        item["get"] = common;
        item["get"]["operationId"] = json!(id + "_get");
        item["get"]["parameters"] = Value::Array(parameters("", &method.input(), schemas));
    }

    item
}

fn parameters(prefix: &str, message: &MessageDescriptor, schemas: &mut Schemas) -> Vec<Value> {
    let mut all = Vec::new();
    for field in message.fields() {
        let name = format!("{prefix}{}", field.name());
        match field.kind() {
            Kind::Message(_) if field.is_list() || field.is_map() => {}
            Kind::Message(inner) => all.extend(parameters(&format!("{name}."), &inner, schemas)),
            _ => all.push(json!({"name": name, "in": "query", "schema": field_schema(&field, schemas)})),
        }
    }

    all
}

/// Adds the message and those that it uses to `schemas`.
fn reference(message: &MessageDescriptor, schemas: &mut Schemas) -> Value {
    let name = message.full_name().trim_start_matches("nodectl.v1.");
    if !schemas.contains_key(name) {
        // The placeholder ends the recursion for a message that contains itself.
        schemas.insert(name.to_owned(), Value::Null);
        let properties: Schemas =
            message.fields().map(|field| (field.name().to_owned(), field_schema(&field, schemas))).collect();
        let description = comment(&message.parent_file(), message.path());
        schemas.insert(
            name.to_owned(),
            json!({"type": "object", "description": description, "properties": properties}),
        );
    }

    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn field_schema(field: &FieldDescriptor, schemas: &mut Schemas) -> Value {
    let mut schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = kind_schema(entry.map_entry_value_field().kind(), schemas);
            json!({"type": "object", "additionalProperties": values})
        }
        kind if field.is_list() => json!({"type": "array", "items": kind_schema(kind, schemas)}),
        kind => kind_schema(kind, schemas),
    };

    let mut description = comment(&field.parent_file(), field.path());
    if let Some(oneof) = field.containing_oneof().filter(|oneof| !oneof.is_synthetic()) {
        let names: Vec<_> = oneof.fields().map(|field| field.name().to_owned()).collect();
        description += &format!(" Only one of {} is set.", names.join(", "));
    }
    if !description.is_empty() {
        schema["description"] = json!(description.trim());
    }

    schema
}

fn kind_schema(kind: Kind, schemas: &mut Schemas) -> Value {
    match kind {
        Kind::Bool => json!({"type": "boolean"}),
        Kind::String => json!({"type": "string"}),
        Kind::Bytes => json!({"type": "string", "contentEncoding": "base64"}),
        Kind::Double | Kind::Float => json!({"type": "number"}),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => json!({"type": "integer", "format": "int32"}),
        Kind::Uint32 | Kind::Fixed32 => json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => json!({"type": "string", "pattern": "^-?[0-9]+$"}),
        Kind::Uint64 | Kind::Fixed64 => json!({"type": "string", "pattern": "^[0-9]+$"}),
        Kind::Enum(values) => {
            let names: Vec<_> = values.values().map(|value| value.name().to_owned()).collect();
            json!({"type": "string", "enum": names})
        }
        Kind::Message(message) => reference(&message, schemas),
    }
}

fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text =
        locations.find(|location| location.path == path).map_or("", |location| location.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
