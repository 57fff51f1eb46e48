//! Builds request messages from a JSON body or a query string.

use super::response::Error;
use crate::MESSAGE_BYTES_MAX;
use crate::middleware::lists::ITEMS_MAX;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, ReflectMessage, Value};
use serde_json::{Value as Json, json};
use std::time::Duration;
use tonic::body::Body;

/// The deepest request message has about six levels.
const DEPTH_MAX: usize = 32;
/// Each parsed message takes far more memory than its JSON.
const MESSAGES_MAX: usize = 1000;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn read_body(body: Body) -> Result<Bytes, Error> {
    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, MESSAGE_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Error::too_large()),
        Ok(Err(error)) => Err(Error::invalid(format!("could not read the body: {error}"))),
        Err(_) => Err(Error::invalid("the body did not arrive within 60 s")),
    }
}

/// Returns at least one message. An empty body is `{}`, and a client stream is a sequence of objects.
pub(super) fn from_body(method: &MethodDescriptor, body: &[u8]) -> Result<Vec<DynamicMessage>, Error> {
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    let shape = measure(body);
    if shape.commas > ITEMS_MAX {
        return Err(Error::invalid(format!("the body has more than {ITEMS_MAX} fields and list items")));
    }
    if shape.depth > DEPTH_MAX {
        return Err(Error::invalid(format!("the body is nested more than {DEPTH_MAX} levels deep")));
    }

    let input = method.input();
    let mut parser = serde_json::Deserializer::from_slice(body);
    let mut messages = Vec::new();
    while parser.end().is_err() {
        if !messages.is_empty() && !method.is_client_streaming() {
            return Err(Error::invalid("the body must be one JSON object"));
        }
        if messages.len() == MESSAGES_MAX {
            return Err(Error::invalid(format!("the body has more than {MESSAGES_MAX} messages")));
        }
        let message = DynamicMessage::deserialize(input.clone(), &mut parser);
        messages.push(message.map_err(|error| invalid(&input, &error.to_string()))?);
    }

    if messages.is_empty() {
        messages.push(DynamicMessage::new(input));
    }
    Ok(messages)
}

/// Parameters name fields, such as `app=shop` or `key.app=shop`. A list repeats its parameter.
pub(super) fn from_query(input: &MessageDescriptor, query: &str) -> Result<DynamicMessage, Error> {
    let mut root = json!({});
    for (name, text) in form_urlencoded::parse(query.as_bytes()) {
        let (mut object, mut message) = (&mut root, Some(input.clone()));
        let mut leaf = None;
        for part in name.split('.') {
            let field =
                message.and_then(|of| of.get_field_by_name(part).or_else(|| of.get_field_by_json_name(part)));
            let field = field.ok_or_else(|| invalid(input, &format!("unrecognized field name '{name}'")))?;
            message = field.kind().as_message().cloned();
            if message.is_some() && (field.is_list() || field.is_map()) {
                return Err(Error::invalid(format!("{name} cannot be given in a query: use POST")));
            }
            object = &mut object[field.name()];
            leaf = Some(field);
        }
        let Some(field) = leaf else { continue };

        let value = match (field.kind(), &*text) {
            (Kind::Bool, "" | "1" | "true") => json!(true),
            (Kind::Bool, "0" | "false") => json!(false),
            (Kind::Message(_), _) => {
                return Err(Error::invalid(format!("{name} is an object: use {name}.FIELD")));
            }
            // The JSON mapping accepts numbers as strings.
            _ => json!(text),
        };

        match object {
            Json::Array(list) => list.push(value),
            _ if field.is_list() => *object = json!([value]),
            _ => *object = value,
        }
    }

    let text = root.to_string();
    DynamicMessage::deserialize(input.clone(), &mut serde_json::Deserializer::from_slice(text.as_bytes()))
        .map_err(|error| invalid(input, &error.to_string()))
}

/// Applies `Last-Event-ID`, which is `INDEX-SUB`, to a request that can resume.
pub(super) fn resume(message: &mut DynamicMessage, id: &str) -> Result<(), Error> {
    if id.is_empty() || message.descriptor().get_field_by_name("after_sub").is_none() {
        return Ok(());
    }
    let position = id.split_once('-').and_then(|(index, sub)| index.parse().ok().zip(sub.parse().ok()));
    let (index, sub) =
        position.ok_or_else(|| Error::invalid("Last-Event-ID must be the id of an event, such as 42-0"))?;
    message.set_field_by_name("after_index", Value::U64(index));
    message.set_field_by_name("after_sub", Value::U32(sub));
    Ok(())
}

fn invalid(input: &MessageDescriptor, cause: &str) -> Error {
    let cause = &cause[..cause.floor_char_boundary(500)];
    let mut text = format!("invalid {}: {cause}", input.name());
    if cause.contains("unrecognized field") {
        let names: Vec<_> = input.fields().map(|field| field.name().to_owned()).collect();
        text += &format!("; {} has the fields [{}]", input.name(), names.join(", "));
    }
    Error::invalid(text)
}

/// The measures of a JSON text that decide the cost of parsing it.
#[derive(Default)]
struct Shape {
    /// The deepest nesting of arrays and objects.
    depth: usize,
    /// The separators between fields and between list items.
    commas: usize,
}

fn measure(json: &[u8]) -> Shape {
    let mut shape = Shape::default();
    let mut current = 0usize;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if in_string => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' if !in_string => shape.commas += 1,
            b'[' | b'{' if !in_string => current += 1,
            b']' | b'}' if !in_string => current = current.saturating_sub(1),
            _ => {}
        }
        shape.depth = shape.depth.max(current);
    }

    shape
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_is_refused_and_commas_in_text_are_not_counted() {
        let method = crate::schema::method("ProjectRollouts/Start").unwrap();
        let is_accepted = |body: Json| from_body(&method, body.to_string().as_bytes()).is_ok();
        assert!(is_accepted(json!({"services": vec![json!({}); 20_000]})));
        assert!(!is_accepted(json!({"services": vec![json!({}); 20_002]})));
        assert!(is_accepted(json!({"project": "\",".repeat(30_000)})));
    }
}
